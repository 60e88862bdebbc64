"""Merges the schemas of all members of a run into one agreed schema.

The result is a pure function of the reported schemas in seat order. A member with incompatible data is rejected with a
message that names the differing columns or classes, and the other members continue. If no compatible group has a
majority, the correct schema is unknown, so all members are rejected until one of them changes its data.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import TypeAlias

import msgspec
from msgspec.structs import replace

from p2pfl.data.scales import Scale
from p2pfl.data.schema.agreement import merge_column, unify_columns
from p2pfl.data.schema.differences import (
    Difference,
    class_differences,
    classes_are_compatible,
    describe_width,
    find_differences,
    is_finite_number,
    join_reasons,
)
from p2pfl.data.schema.schema import (
    AgreedSchema,
    InputColumnSchema,
    PeerSchema,
    TensorSchema,
    TextSchema,
    decode_peer_schema,
    encode_schema,
    with_names,
)
from p2pfl.data.schema.spelling import unify_spellings
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.specification import MISSING, CategoricalColumn, NumericColumn, TablePreprocessing
from p2pfl.errors import ProtocolError
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.masks import MIN_SENDERS_FOR_TOTALS
from p2pfl.protocol.schema_types import SchemaAgreement
from p2pfl.protocol.starting.schema_agreement import UNSPECIFIED_SCHEMA
from p2pfl.specs.matching import match_key

_MIN_MEMBERS_FOR_SUM = (
    1 + MIN_SENDERS_FOR_TOTALS
)  # with only two members, each could derive the other's values from the sum

_MemberSchemas: TypeAlias = Mapping[int, PeerSchema]  # schemas by member index


@lru_cache(maxsize=32)  # `merge_schemas` is called again after every lobby event
def merge_schemas(
    reports: tuple[tuple[str, bytes], ...], sums: bool = False, *, classes: tuple[str, ...] = ()
) -> SchemaAgreement:
    """Merge the members' schemas into a common schema, and reject members whose data is incompatible.

    Args:
        reports: The name and encoded schema of each member, in seat order. Release 0.1.0 has an empty schema.
        sums: Whether column scales may be computed from a sum over the members' rows.
        classes: The classes that the network is configured to predict. If empty, they are derived from the members'
            classes.
    """
    names = [name for name, _ in reports]
    reported: dict[int, PeerSchema] = {}
    refused: dict[int, str] = {}
    for index, (_, schema) in enumerate(reports):
        try:
            if schema not in (b"", UNSPECIFIED_SCHEMA):
                reported[index] = decode_peer_schema(schema)
        except ProtocolError:
            refused[index] = (
                " sent a data schema that this release of p2pfl cannot read. Update the peer that runs the older "
                "release."
            )
    earlier = [names[index] for index, schema in reported.items() if not schema.matches_spelling]
    is_current = not earlier and all(schema for _, schema in reports)
    unify = partial(unify_schemas, classes=classes) if is_current else dict
    # Repeat all checks after each rejection, so that the result stays the same once the rejected member has left.
    members, rejections = unify(reported), []
    while rejected := _incompatible_members(members, classes, checks_units=is_current):
        rejections.append(rejected)
        members = unify({index: reported[index] for index in members if index not in rejected})
    agreement = _build_agreement(members, sums, classes, has_units=is_current) if members else SchemaAgreement()
    explained = _explain(unify(reported), names, [set(members), *reversed(rejections)], classes)
    remarks = explained.remarks
    if earlier:
        remarks += (
            f"an earlier release of p2pfl runs on {format_names(earlier)}, so names of columns, classes and categories "
            "must match exactly, and declared units are not compared. Update p2pfl there.",
        )
    return dataclasses.replace(
        agreement,
        is_merged=agreement.is_merged or any(members[index].classes != reported[index].classes for index in members),
        refused=refused | dict(explained.refused),
        remarks=remarks,
        differences=explained.differences,
    )


def unify_schemas(members: _MemberSchemas, classes: Sequence[str] = ()) -> dict[int, PeerSchema]:
    """Give all schemas the same spelling: that of `classes`, of a binding schema, or else of the lowest seat."""
    order = sorted(members, key=lambda index: not members[index].decided)
    schemas = [members[index] for index in order]
    tables = unify_columns(
        [[*(column.to_column() for column in schema.columns), Column(name=schema.target)] for schema in schemas]
    )
    labels = unify_spellings([classes, *(schema.classes for schema in schemas)])[1:]
    all_names, unified = [*dict.fromkeys(column.name for table in tables for column in table)], {}
    for index, schema, table, own_labels in zip(order, schemas, tables, labels, strict=True):
        columns = tuple(
            replace(column, name=spelled.name, categories=spelled.categories)
            for column, spelled in zip(schema.columns, table, strict=False)
        )
        by_column = {key: with_names(getattr(schema, key), all_names) for key in ("scales", "kept", "units")}
        unified[index] = replace(schema, classes=own_labels, columns=columns, target=table[-1].name, **by_column)
    return dict(sorted(unified.items()))


def _build_agreement(members: _MemberSchemas, sums: bool, classes: tuple[str, ...], has_units: bool) -> SchemaAgreement:
    """Return the common schema of compatible members, or the request for the scales that it still lacks."""
    first = next(iter(members.values()))
    decided = next((schema for schema in members.values() if schema.decided), None)
    if first.kind != "table":
        source = decided or first
        labels = classes or (
            source.classes if decided else merge_classes([member_schema.classes for member_schema in members.values()])
        )
        if source.form is not None:
            differ = any((schema.classes, schema.form) != (labels, source.form) for schema in members.values())
            return SchemaAgreement(encode_schema(TextSchema(labels, source.form)), differ)
        common: AgreedSchema = TensorSchema(first.task, labels, source.shape)
        others = [
            TensorSchema(member_schema.task, member_schema.classes, member_schema.shape)
            for member_schema in members.values()
        ]
        return SchemaAgreement(encode_schema(common), any(other != common for other in others))
    scale_plan = _plan_scales(members, decided, sums)
    if scale_plan.to_sum or scale_plan.to_request:
        requested = {index: tuple(columns) for index, columns in scale_plan.to_request.items()}
        return SchemaAgreement(b"", True, scale_plan.to_sum, tuple(members) if scale_plan.to_sum else (), requested)
    table = _build_table_preprocessing(members, decided, scale_plan.scales)
    # A unit exempts a column from the check of its values, so a single member's word is not enough.
    declared = {
        name: [each.units[name] for each in members.values() if name in each.units] for name in scale_plan.scales
    }
    units = tuple((name, each[0]) for name, each in declared.items() if has_units and len(each) > 1)
    return SchemaAgreement(
        encode_schema(replace(table, labels=classes or table.labels, units=units or msgspec.UNSET)), True
    )


def merge_classes(sets: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the union of the members' class lists.

    If all lists are identical, their order is preserved. Otherwise, numeric labels are sorted by value and other labels
    alphabetically.
    """
    if len(set(sets)) == 1:
        return sets[0]
    return tuple(sorted({label for labels in sets for label in labels}, key=_label_sort_key))


def common_column_names(members: Sequence[PeerSchema]) -> tuple[str, ...]:
    """Return the names of the columns that at least half of the members have, in order of first appearance."""
    count = Counter(column.name for schema in members for column in schema.columns)
    return tuple(name for name, member_count in count.items() if 2 * member_count >= len(members))


# Compatibility checks


def _incompatible_members(members: _MemberSchemas, classes: Sequence[str], *, checks_units: bool) -> set[int]:
    """Return the members that fail the first check that any member fails. All releases must use the same order."""

    def minority(describe: Callable[[PeerSchema], Hashable]) -> set[int]:
        return _minority({index: describe(schema) for index, schema in members.items()})

    columns = _columns_by_name(members)
    is_numeric = {index: {name: own[name].categories is None for name in own} for index, own in columns.items()}
    units = {index: {name: match_key(unit) for name, unit in each.units.items()} for index, each in members.items()}
    return (
        minority(lambda schema: schema.kind if schema.kind in ("table", "text") else "")
        or minority(lambda schema: schema.form and schema.form.predicts)
        or minority(lambda schema: schema.form and schema.form.fingerprint)
        or minority(lambda schema: (schema.task, schema.target))
        or minority(describe_width)
        or _minority_in_any_column(is_numeric)
        or _members_with_renamed_columns(members)
        or _members_with_other_classes(members, classes)
        or _minority_in_any_column(units if checks_units else {})
    )


def _minority_in_any_column(properties: Mapping[int, Mapping[str, Hashable]]) -> set[int]:
    """Return the members that differ from the majority in a property of a column, such as its type."""
    rejected: set[int] = set()
    for name in dict.fromkeys(name for own in properties.values() for name in own):
        rejected |= _minority(
            {index: own[name] for index, own in properties.items() if index not in rejected and name in own}
        )
    return rejected


def _members_with_renamed_columns(members: _MemberSchemas) -> set[int]:
    """Return the members that both lack a common column and have an extra column, which suggests a renamed column."""
    decided = next((schema for schema in members.values() if schema.decided), None)
    common_names = set(common_column_names([*members.values()] if decided is None else [decided]))
    columns = _columns_by_name(members)
    return {
        index
        for index, own in columns.items()
        if (lacking := common_names - own.keys())
        and any(lacking & other.keys() and own.keys() - other.keys() for other in columns.values())
    }


def _members_with_other_classes(members: _MemberSchemas, configured_classes: Sequence[str]) -> set[int]:
    """Return the members whose classes are incompatible with the configured classes or with the majority's.

    Class lists that overlap, directly or transitively, count as one group.
    """
    if configured_classes:
        return {index for index, own in members.items() if not classes_are_compatible(own.classes, configured_classes)}
    if len(members) > 1 and len({label for member_schema in members.values() for label in member_schema.classes}) == 1:
        return set(members)
    groups: list[set[int]] = []
    for index, schema in members.items():
        overlapping = [
            group
            for group in groups
            if any(classes_are_compatible(schema.classes, members[member].classes) for member in group)
        ]
        groups = [group for group in groups if group not in overlapping] + [{index}.union(*overlapping)]
    return _minority({index: min(group) for group in groups for index in group})


def _minority(groups: Mapping[int, Hashable]) -> set[int]:
    """Given the group of each member, return the members outside the majority group, or all if there is no majority."""
    sizes = Counter(groups.values())
    return {index for index, group in groups.items() if 2 * sizes[group] <= len(groups)}


def _explain(
    members: _MemberSchemas, names: Sequence[str], tiers: Sequence[set[int]], classes: Sequence[str]
) -> SchemaAgreement:
    """Return the reasons of the rejected members, and the remarks about the others.

    The members are ranked, and every fix is addressed to the lower-ranked of two, so that they never swap their names.

    Args:
        tiers: The accepted members, followed by the groups of rejected members, from the last rejected to the first.
    """
    votes = Counter((schema.classes, frozenset(schema.columns)) for schema in members.values())

    def rank(index: int) -> tuple[int, ...]:
        own = members[index]  # an earlier release lacks the options that resolve a difference
        return (
            not own.decided,
            own.matches_spelling,
            -votes[own.classes, frozenset(own.columns)],
            -len(own.columns),
            index,
        )

    def compare(index: int, other: int) -> list[Difference]:
        reference = replace(members[other], classes=()) if classes else members[other]
        return [*find_differences(members[index], reference, names[index])]

    order = [index for tier in tiers for index in sorted(tier, key=rank)]
    reasons: dict[int, list[str]] = {index: [] for index in order}
    references: set[int] = set()
    for position, index in enumerate(order):
        if classes:
            reasons[index] += (
                found.describe("the network") for found in class_differences(members[index], classes, names[index])
            )
        # A rejected member is compared with the first one that it conflicts with, and any other with the first of all.
        conflicts = (other for other in order[:position] if any(found.is_error for found in compare(index, other)))
        other = order[0] if index in tiers[0] else next(conflicts, order[0])
        for found in compare(index, other):
            if index not in tiers[0] or not found.is_error:  # a third member can link two lists of classes
                reasons[index].append(found.describe(names[other]))
                references |= {other} if found.is_error else set()
    for index in set(order) - tiers[0] - references:
        reasons[index] = reasons[index] or [
            " has only one class, and all other members have the same class, so there is nothing to classify"
        ]
    refused = {index: join_reasons(reasons[index]) for index in sorted(set(order) - tiers[0])}
    differences = (names[index] + reason for index, reason in refused.items() if reason)
    remarks = (names[index] + reason for index in order if index in tiers[0] for reason in reasons[index])
    return SchemaAgreement(refused=refused, remarks=tuple(remarks), differences=tuple(differences))


# Construction of the common schema for the accepted members


@dataclass
class _ScalePlan:
    """The known scales of the numeric columns, and the sources from which to obtain the remaining scales."""

    scales: dict[str, Scale] = field(default_factory=dict)
    to_sum: dict[str, tuple[int, ...]] = field(default_factory=dict)  # indices of the members that have each column
    to_request: dict[int, list[str]] = field(default_factory=dict)


def _plan_scales(members: _MemberSchemas, decided: PeerSchema | None, sums: bool) -> _ScalePlan:
    """Determine the scale (mean and standard deviation) of each numeric column, or how to obtain it.

    A previously agreed scale is preferred. The next choice is the scale of the combined rows of three or more members.
    The last choice is the scale of the first member whose column is not constant.
    """
    if decided is not None:
        return _ScalePlan(dict(decided.scales))
    plan = _ScalePlan()
    columns = _columns_by_name(members)
    first = next(iter(members.values()))
    numeric_columns = {
        name: {
            index: member_columns[name].constant for index, member_columns in columns.items() if name in member_columns
        }
        for name in common_column_names([*members.values()])
        if all(member_columns[name].categories is None for member_columns in columns.values() if name in member_columns)
    }
    if first.task == "regression":
        numeric_columns[first.target] = dict.fromkeys(members, False)
    for name, is_constant_by_member in numeric_columns.items():
        owner = next(
            (index for index, constant in is_constant_by_member.items() if not constant),
            next(iter(is_constant_by_member)),
        )
        agreed_scale = next((schema.kept[name] for schema in members.values() if name in schema.kept), None)
        if scale := agreed_scale or members[owner].scales.get(name):
            plan.scales[name] = scale
        elif (
            sums
            and len(is_constant_by_member) >= _MIN_MEMBERS_FOR_SUM
            and not any(members[index].dealt for index in is_constant_by_member)
        ):
            plan.to_sum[name] = tuple(is_constant_by_member)
        else:
            plan.to_request.setdefault(owner, []).append(name)
    return plan


def _build_table_preprocessing(
    members: _MemberSchemas, decided: PeerSchema | None, scales: Mapping[str, Scale]
) -> TablePreprocessing:
    """Build the table preprocessing that all members use to convert their rows to model inputs."""
    schemas = [decided] if decided is not None else [*members.values()]
    columns: list[NumericColumn | CategoricalColumn] = []
    column_maps = _columns_by_name(dict(enumerate(schemas))).values()
    for name in common_column_names(schemas):
        if name in scales:
            columns.append(NumericColumn(name, *scales[name]))
            continue
        own = [column_map[name].to_column() for column_map in column_maps if name in column_map]
        absent = [Column(name=name, kind="category", categories=(MISSING,))] * (len(own) < len(column_maps))
        columns.append(CategoricalColumn(name, merge_column(own + absent).categories or ()))
    first = schemas[0]
    labels = merge_classes([schema.classes for schema in schemas])
    mean, std = scales.get(first.target, (0.0, 1.0)) if first.task == "regression" else (0.0, 1.0)
    return TablePreprocessing(tuple(columns), first.target, first.task, labels, mean, std)


def _columns_by_name(members: _MemberSchemas) -> dict[int, dict[str, InputColumnSchema]]:
    return {index: {column.name: column for column in schema.columns} for index, schema in members.items()}


def _label_sort_key(label: str) -> tuple[bool, float, str]:
    return (False, float(label), label) if is_finite_number(label) else (True, 0.0, label)
