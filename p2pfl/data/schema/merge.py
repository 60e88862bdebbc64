"""Merges the schemas of all members of a run into one agreed schema.

The result is a pure function of the reported schemas in seat order. A member with incompatible data is rejected with a
message that names the differing columns or classes, and the other members continue. If no compatible group has a
majority, the correct schema is unknown, so all members are rejected until one of them changes its data.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import lru_cache

from msgspec.structs import replace

from p2pfl.data.feature_ranges import alignment_notes
from p2pfl.data.schema.agreement import (
    classes_are_compatible,
    find_renamed_classes,
    group_by_classes,
    pair_values,
    unify_columns,
)
from p2pfl.data.schema.common_schema import MemberSchemas, build_agreement, columns_by_name, common_column_names
from p2pfl.data.schema.differences import (
    Difference,
    class_differences,
    describe_width,
    find_differences,
    join_reasons,
)
from p2pfl.data.schema.schema import (
    AUTO_TRAITS,
    InputColumnSchema,
    PeerSchema,
    decode_features,
    decode_peer_schema,
    with_names,
)
from p2pfl.data.schema.second_version import (
    blocking_members,
    has_additions,
    outdated_members,
    with_common_version,
)
from p2pfl.data.tables.declarations.column import Column
from p2pfl.errors import ProtocolError
from p2pfl.printable import format_names
from p2pfl.protocol.schema_types import SchemaAgreement
from p2pfl.protocol.starting.schema_agreement import UNSPECIFIED_SCHEMA
from p2pfl.specs.matching import match_key, unify_spellings


@lru_cache(maxsize=32)  # `merge_schemas` is called again after every lobby event
def merge_schemas(
    reports: tuple[tuple[str, bytes], ...], sums: bool = False, *, classes: tuple[str, ...] = ()
) -> SchemaAgreement:
    """Merge the members' schemas into a common schema, and reject members whose data is incompatible.

    Args:
        reports: The name and encoded schema of each member, in seat order.
        sums: Whether column scales may be computed from a sum over the members' rows.
        classes: The classes that the network is configured to predict. If empty, they are derived from the members'
            classes.
    """
    names = [name for name, _ in reports]
    own_schemas, refused = _decode_reports(reports)
    reported = _with_network_decisions(own_schemas, has_classes=bool(classes))

    # Repeat all checks after each rejection, so that the result stays the same once the rejected member has left.
    members = unify_schemas(reported, classes)
    rejections = []
    while rejected := _incompatible_members(members, classes):
        rejections.append(rejected)
        members = unify_schemas({index: reported[index] for index in members if index not in rejected}, classes)
    agreement = build_agreement(members, sums, classes) if members else SchemaAgreement()

    # Add the messages for the rejected members, and the remarks about the accepted ones.
    tiers = [set(members), *reversed(rejections)]
    explained = _explain(unify_schemas(reported, classes), names, tiers, classes)
    feature_remarks = alignment_notes([decode_features(schema) for schema in members.values()])
    return dataclasses.replace(
        agreement,
        is_merged=agreement.is_merged or any(members[index].classes != reported[index].classes for index in members),
        refused=refused | dict(explained.refused),
        remarks=(*explained.remarks, *feature_remarks, *_version_remarks(own_schemas, names)),
        differences=explained.differences,
        differing_members=explained.differing_members,
    )


def _decode_reports(reports: Sequence[tuple[str, bytes]]) -> tuple[dict[int, PeerSchema], dict[int, str]]:
    """Return the usable schemas, and the reasons for rejecting the others, each by member index."""
    schemas: dict[int, PeerSchema] = {}
    refused: dict[int, str] = {}
    for index, (_, encoded) in enumerate(reports):
        try:
            if encoded not in (b"", UNSPECIFIED_SCHEMA):
                schemas[index] = decode_peer_schema(encoded)
        except ProtocolError:
            refused[index] = " sent a data schema that this peer cannot read. Update both to the same release of p2pfl."
    for index in outdated_members(schemas):
        del schemas[index]
        refused[index] = (
            " lacks version 2 of the encoding, which the network's model uses. Start it with --encoding-version 2."
        )
    return schemas, refused


def _version_remarks(members: MemberSchemas, names: Sequence[str]) -> list[str]:
    """Return a remark if members with version 1 of the encoding keep others from using what version 2 adds."""
    blocking = [names[index] for index in blocking_members(members)]
    if not blocking or not any(schema.is_auto and has_additions(schema) for schema in members.values()):
        return []
    remark = (
        f"the network uses version 1 of the encoding for the sake of {format_names(blocking)}, so it ignores free "
        "text and the time of day, and may predict negative values. Start a new run with --encoding-version 2."
    )
    return [remark]


def _with_network_decisions(members: MemberSchemas, *, has_classes: bool) -> dict[int, PeerSchema]:
    """Decide for all members whether the encoding of `auto` applies, and whether an open task is a regression."""
    is_auto = any(schema.is_auto for schema in members.values())
    decided = {}
    for index, schema in members.items():
        own = replace(
            schema, columns=schema.columns + schema.dates, is_auto=is_auto, is_small=is_auto and schema.is_small
        )
        own = own if is_auto or schema.decided else own.without_traits(AUTO_TRAITS[1:])
        alike = [other for other in members.values() if match_key(other.target) == match_key(schema.target)]
        is_regression = schema.open_task and not has_classes and _is_quantity(alike, is_auto)
        decided[index] = replace(own, task="regression", classes=()) if is_regression else own
    return with_common_version(_with_numerals_as_text(decided) if is_auto else decided)


def _with_numerals_as_text(members: dict[int, PeerSchema]) -> dict[int, PeerSchema]:
    """Turn codes that are listed as numbers into hashed text, unless a member can only read them as numbers."""
    numbers = {
        match_key(column.name)
        for schema in members.values()
        for column in schema.columns
        if column.categories is None and column.name not in schema.numeral_codes
    }

    def convert(column: InputColumnSchema) -> InputColumnSchema:
        if column.categories is not None or match_key(column.name) in numbers:
            return column
        return InputColumnSchema(column.name, (), traits=("is_code",))

    return {index: replace(schema, columns=tuple(map(convert, schema.columns))) for index, schema in members.items()}


def _is_quantity(schemas: Sequence[PeerSchema], is_auto: bool) -> bool:
    """Return whether a target that some members may read either way is a quantity.

    A small sample can hide a quantity, but hardly feign one. With `auto`, one member's evidence therefore decides.
    """
    fixed = [schema.task for schema in schemas if not schema.open_task]
    if is_auto:
        return "classification" not in fixed and any("regression" in (each.task, each.open_task) for each in schemas)
    return "classification" not in fixed and 2 * len(fixed) >= len(schemas)


def unify_schemas(members: MemberSchemas, classes: Sequence[str] = ()) -> dict[int, PeerSchema]:
    """Give all schemas the same spelling: that of `classes`, of a binding schema, or else of the lowest seat."""
    order = sorted(members, key=lambda index: not members[index].decided)  # binding schemas come first
    schemas = [members[index] for index in order]
    own_tables = []
    for schema in schemas:
        inputs = [column.to_column() for column in schema.columns]
        own_tables.append([*inputs, Column(name=schema.target)])
    tables = unify_columns(own_tables)
    _, *labels = unify_spellings([classes, *(schema.classes for schema in schemas)])
    all_names = [*dict.fromkeys(column.name for table in tables for column in table)]

    # Write the common spellings back, also into the fields that are keyed by column name.
    unified = {}
    for index, schema, table, own_labels in zip(order, schemas, tables, labels, strict=True):
        *inputs, target = table
        columns = tuple(
            replace(column, name=spelled.name, categories=spelled.categories)
            for column, spelled in zip(schema.columns, inputs, strict=False)
        )
        by_column = {key: with_names(getattr(schema, key), all_names) for key in ("scales", "kept", "units", "codes")}
        unified[index] = replace(schema, classes=own_labels, columns=columns, target=target.name, **by_column)
    return dict(sorted(unified.items()))


# Compatibility checks


def _incompatible_members(members: MemberSchemas, classes: Sequence[str]) -> set[int]:
    """Return the members that fail the first check that any member fails."""

    def minority(describe: Callable[[PeerSchema], Hashable]) -> set[int]:
        return _minority({index: describe(schema) for index, schema in members.items()})

    contents = {}
    units = {}
    for index, schema in members.items():
        contents[index] = {column.name: column.contents for column in schema.columns}
        units[index] = {name: match_key(unit) for name, unit in schema.units.items()}
    return (
        minority(lambda schema: schema.kind if schema.kind in ("table", "text") else "")
        or minority(lambda schema: schema.form and schema.form.predicts)
        or minority(lambda schema: schema.form and schema.form.fingerprint)
        or minority(lambda schema: (schema.task, schema.target))
        or minority(describe_width)
        or _minority_in_any_column(contents)
        or _members_with_renamed_columns(members)
        or _members_with_other_classes(members, classes)
        or _minority_in_any_column(units)
    )


def _minority_in_any_column(properties: Mapping[int, Mapping[str, Hashable]]) -> set[int]:
    """Return the members that differ from the majority in a property of a column, such as its type."""
    rejected: set[int] = set()
    for name in dict.fromkeys(name for own in properties.values() for name in own):
        rejected |= _minority(
            {index: own[name] for index, own in properties.items() if index not in rejected and name in own}
        )
    return rejected


def _members_with_renamed_columns(members: MemberSchemas) -> set[int]:
    """Return the members that both lack a common column and have an extra column, which suggests a renamed column."""
    decided = next((schema for schema in members.values() if schema.decided), None)
    common_names = set(common_column_names([*members.values()] if decided is None else [decided]))
    columns = columns_by_name(members)
    return {
        index
        for index, own in columns.items()
        if (lacking := common_names - own.keys())
        and any(lacking & other.keys() and own.keys() - other.keys() for other in columns.values())
    }


def _members_with_other_classes(members: MemberSchemas, configured_classes: Sequence[str]) -> set[int]:
    """Return the members whose classes are incompatible with the network's, or seem to have other names."""
    if configured_classes:
        return {
            index
            for index, own in members.items()
            if not classes_are_compatible(own.classes, configured_classes)
            or pair_values(own.classes, configured_classes)
        }
    if len(members) > 1 and len({label for member_schema in members.values() for label in member_schema.classes}) == 1:
        return set(members)
    groups = group_by_classes({index: schema.classes for index, schema in members.items()})
    incompatible = _minority({index: min(group) for group in groups for index in group})
    if incompatible or all(schema.decided for schema in members.values()):  # an earlier run has accepted the names
        return incompatible
    is_table = all(schema.kind == "table" for schema in members.values())
    renamed = find_renamed_classes([schema.classes for schema in members.values()], is_table=is_table)
    return _minority({index: position in renamed for position, index in enumerate(members)})


def _minority(groups: Mapping[int, Hashable]) -> set[int]:
    """Given the group of each member, return the members outside the majority group, or all if there is no majority."""
    sizes = Counter(groups.values())
    return {index for index, group in groups.items() if 2 * sizes[group] <= len(groups)}


def _explain(
    members: MemberSchemas, names: Sequence[str], tiers: Sequence[set[int]], classes: Sequence[str]
) -> SchemaAgreement:
    """Return the reasons of the rejected members, and the remarks about the others.

    The members are ranked, and every fix is addressed to the lower-ranked of two, so that they never swap their names.

    Args:
        tiers: The accepted members, followed by the groups of rejected members, from the last rejected to the first.
    """
    accepted = tiers[0]
    order = _rank_members(members, tiers)
    all_classes = [*dict.fromkeys(label for schema in members.values() for label in schema.classes)]

    def compare(index: int, other: int) -> list[Difference]:
        reference = replace(members[other], classes=()) if classes else members[other]
        return [*find_differences(members[index], reference, names[index], all_classes)]

    def choose_reference(index: int, higher: Sequence[int]) -> int:
        """Return the first member that a rejected member conflicts with, or else the first member of all."""
        if index not in accepted:
            for other in higher:
                if any(found.is_error for found in compare(index, other)):
                    return other
        return order[0]

    reasons: dict[int, list[str]] = {}
    references: set[int] = set()  # the members that an error refers to
    for position, index in enumerate(order):
        reasons[index] = []
        if classes and index not in accepted:
            for found in class_differences(members[index], classes, names[index]):
                reasons[index].append(found.describe("the network"))
        other = choose_reference(index, order[:position])
        for found in compare(index, other):
            if index in accepted and found.is_error:
                continue  # a third member can link two lists of classes
            reasons[index].append(found.describe(names[other]))
            if found.is_error:
                references.add(other)

    refused = {}
    for index in sorted(set(order) - accepted):
        if not reasons[index] and index not in references and len(members[index].classes) == 1:
            reasons[index].append(
                " has only one class, and all other members have the same class, so there is nothing to classify"
            )
        refused[index] = join_reasons(reasons[index])
    differing = tuple(index for index, reason in refused.items() if reason)
    differences = tuple(names[index] + refused[index] for index in differing)
    remarks = (names[index] + reason for index in order if index in accepted for reason in reasons[index])
    return SchemaAgreement(
        refused=refused, remarks=tuple(remarks), differences=differences, differing_members=differing
    )


def _rank_members(members: MemberSchemas, tiers: Sequence[set[int]]) -> list[int]:
    """Order the members by tier. In a tier, a binding schema comes first, then the most common, then the widest."""
    votes = Counter((schema.classes, frozenset(schema.columns)) for schema in members.values())

    def rank(index: int) -> tuple[int, ...]:
        own = members[index]
        return not own.decided, -votes[own.classes, frozenset(own.columns)], -len(own.columns), index

    return [index for tier in tiers for index in sorted(tier, key=rank)]
