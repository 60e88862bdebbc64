"""Builds the common schema of compatible members, or requests the scales and class counts that it still lacks."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import replace

from p2pfl.data.feature_ranges import common_indices
from p2pfl.data.scales import Scale
from p2pfl.data.schema.agreement import merge_classes, merge_column
from p2pfl.data.schema.schema import (
    AUTO_TRAITS,
    SCARCE,
    AgreedSchema,
    InputColumnSchema,
    NetworkFacts,
    PeerSchema,
    TensorSchema,
    TextSchema,
    column_scales,
    decode_features,
    encode_features,
    encode_schema,
)
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.specification import (
    MISSING,
    CategoricalColumn,
    NumericColumn,
    TablePreprocessing,
    with_dates_last,
)
from p2pfl.data.text.encoding import CLASS, WORD_BUCKETS
from p2pfl.privacy.aggregation.masks import MIN_SENDERS_FOR_TOTALS
from p2pfl.protocol.schema_types import CLASS_COUNT, SchemaAgreement

MAX_COUNTED_CLASSES = 100  # among more classes, such as words, some are always rare
_MIN_MEMBERS_FOR_SUM = 1 + MIN_SENDERS_FOR_TOTALS  # each of two members could derive the other's values from the sum

MemberSchemas: TypeAlias = Mapping[int, PeerSchema]  # schemas by member index


def build_agreement(members: MemberSchemas, sums: bool, classes: tuple[str, ...]) -> SchemaAgreement:
    """Return the common schema of compatible members, or a request for the scales or class counts that it lacks.

    Args:
        sums: Whether scales and class counts may be computed from a sum over the members' rows.
        classes: The classes that the network is configured to predict, or () to merge those of the members.
    """
    schemas = [*members.values()]
    first = schemas[0]
    decided = next((schema for schema in schemas if schema.decided), None)  # a schema that is binding for all members
    deciding_schemas = [decided] if decided else schemas
    labels = classes or merge_classes([schema.classes for schema in deciding_schemas])
    text_form = (decided or first).form

    # Tables, texts and tensors each have their own kind of common schema.
    common: AgreedSchema
    summed_rows: tuple[int, ...] = ()
    if first.kind == "table":
        plan = _plan_scales(members, decided, sums)
        if plan.to_sum or plan.to_request:
            return _request_scales(members, plan)
        table = _build_table_preprocessing(members, decided, plan.scales)
        units = _shared_units(schemas, plan.scales) or msgspec.UNSET
        common = replace(table, labels=labels, units=units, packed_scales=plan.packed_scales or msgspec.UNSET)
        if decided is not None:
            summed_rows = decided.summed_rows
        elif plan.summed_rows:
            summed_rows = tuple(plan.summed_rows.get(name, 0) for name in column_scales(table))
        is_merged = True
    elif text_form is not None:
        is_hashed = first.is_auto and text_form.predicts == CLASS and not decided
        common = TextSchema(labels, replace(text_form, buckets=WORD_BUCKETS) if is_hashed else text_form)
        is_merged = any((schema.classes, schema.form) != (labels, text_form) for schema in schemas)
    else:
        common, is_merged = _merge_tensor_schemas(schemas, decided, labels)

    # Request a sum of the class counts, unless they are known from an earlier agreement.
    count_names = [CLASS_COUNT + label for label in labels]
    senders = tuple(index for index, schema in members.items() if schema.sums_classes and labels)
    counts = _kept_counts(schemas, count_names)
    if counts is None and sums and len(senders) >= _MIN_MEMBERS_FOR_SUM and len(labels) <= MAX_COUNTED_CLASSES:
        return SchemaAgreement(b"", is_merged, dict.fromkeys(count_names, senders), senders)
    if counts is None or not senders:
        counts = ()

    is_auto_table = first.is_auto and first.kind == "table"
    has_split_classes = is_auto_table and are_classes_split([set(schema.classes) for schema in schemas])
    facts = NetworkFacts(first.is_auto, counts, has_split_classes, summed_rows)
    return SchemaAgreement(encode_schema(common, facts), is_merged)


def _request_scales(members: MemberSchemas, plan: "_ScalePlan") -> SchemaAgreement:
    """Return the request for the scales that are still unknown."""
    requested = {index: tuple(columns) for index, columns in plan.to_request.items()}
    return SchemaAgreement(b"", True, plan.to_sum, tuple(members) if plan.to_sum else (), requested)


def _shared_units(schemas: Sequence[PeerSchema], columns: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """Return the name and unit of each column for which at least two members declare a unit.

    A unit exempts a column from the check of its values, so a single member's word is not enough.
    """
    units = []
    for name in columns:
        declared = [schema.units[name] for schema in schemas if name in schema.units]
        if len(declared) > 1:
            units.append((name, declared[0]))
    return tuple(units)


def _merge_tensor_schemas(
    schemas: Sequence[PeerSchema], decided: PeerSchema | None, labels: tuple[str, ...]
) -> tuple[TensorSchema, bool]:
    """Return the common schema of images or arrays, and whether it differs from that of any member."""
    indices = common_indices([decode_features(schema) for schema in schemas])
    if indices and decided:
        indices = decode_features(decided)
    common = TensorSchema(schemas[0].task, labels, (decided or schemas[0]).shape, encode_features(indices))
    for schema in schemas:
        features = schema.features if indices else msgspec.UNSET
        if TensorSchema(schema.task, schema.classes, schema.shape, features) != common:
            return common, True
    return common, False


def _kept_counts(schemas: Sequence[PeerSchema], names: Sequence[str]) -> tuple[int, ...] | None:
    """Return the class counts of an earlier secure sum, or None if no member has all of them."""
    for schema in schemas:
        if schema.kept.keys() >= {*names}:
            return tuple(max(0, int(schema.kept[name][0])) for name in names)
    return None


def are_classes_split(classes_by_member: Sequence[set[str]]) -> bool:
    """Return whether every member lacks a class that another member has."""
    all_classes = set[str]().union(*classes_by_member)
    return all_classes not in classes_by_member


def common_column_names(members: Sequence[PeerSchema]) -> tuple[str, ...]:
    """Return the names of the columns that at least half of the members have, in order of first appearance."""
    count = Counter(column.name for schema in members for column in schema.columns)
    return tuple(name for name, member_count in count.items() if 2 * member_count >= len(members))


@dataclass
class _ScalePlan:
    """The known scales of the numeric columns, and the sources from which to obtain the remaining scales."""

    scales: dict[str, Scale] = field(default_factory=dict)
    summed_rows: dict[str, int] = field(default_factory=dict)
    packed_scales: str = ""
    to_sum: dict[str, tuple[int, ...]] = field(default_factory=dict)  # indices of the members that have each column
    to_request: dict[int, list[str]] = field(default_factory=dict)


def _plan_scales(members: MemberSchemas, decided: PeerSchema | None, sums: bool) -> _ScalePlan:
    """Determine the scale (mean and standard deviation) of each numeric column, or how to obtain it.

    A previously agreed scale is preferred. The next choice is the scale of the combined rows of three or more members.
    The last choice is the scale of the first member whose column varies, and that has enough values.
    """
    if decided is not None:
        return _ScalePlan(dict(decided.scales), packed_scales=decided.packed_scales)
    plan = _ScalePlan()
    owner = min(members, key=lambda index: members[index].is_small)
    if members[owner].many and members[owner].columns:
        plan.packed_scales = members[owner].packed_scales
        if not plan.packed_scales:
            plan.to_request[owner] = [members[owner].columns[0].name]
    for name, by_member in _numeric_columns(members).items():
        # Without a sum, the scale comes from the `owner`, whose drawbacks are least serious. The worst is listed first.
        drawbacks = {
            index: (own.constant, SCARCE in own.traits, members[index].is_small) for index, own in by_member.items()
        }
        owner = min(drawbacks, key=drawbacks.__getitem__)
        senders = tuple(index for index, own in by_member.items() if SCARCE not in own.traits)
        agreed_scale = next((schema.kept[name] for schema in members.values() if name in schema.kept), None)
        if scale := agreed_scale or members[owner].scales.get(name):
            plan.scales[name] = scale[0], scale[1]
            if agreed_scale is not None and len(agreed_scale) > 2:
                plan.summed_rows[name] = int(agreed_scale[2])
        elif sums and len(senders) >= _MIN_MEMBERS_FOR_SUM and not any(members[index].dealt for index in by_member):
            plan.to_sum[name] = senders
        else:
            plan.to_request.setdefault(owner, []).append(name)
    return plan


def _numeric_columns(members: MemberSchemas) -> dict[str, dict[int, InputColumnSchema]]:
    """Return each member's description of the numeric inputs and of a regression target, by column name."""
    columns = columns_by_name(members)
    numeric = {}
    for name in common_column_names([*members.values()]):
        by_member = {index: own[name] for index, own in columns.items() if name in own}
        if all(column.categories is None for column in by_member.values()):
            numeric[name] = by_member
    first = next(iter(members.values()))
    if first.task == "regression":
        numeric[first.target] = dict.fromkeys(members, InputColumnSchema(first.target))
    return numeric


def _build_table_preprocessing(
    members: MemberSchemas, decided: PeerSchema | None, scales: Mapping[str, Scale]
) -> TablePreprocessing:
    """Build the table preprocessing that all members use to convert their rows to model inputs."""
    schemas = [decided] if decided is not None else [*members.values()]
    columns: list[NumericColumn | CategoricalColumn] = []
    column_maps = columns_by_name(dict(enumerate(schemas))).values()
    for name in common_column_names(schemas):
        own = [column_map[name] for column_map in column_maps if name in column_map]
        traits = {trait: True for column in own for trait in column.traits if trait in AUTO_TRAITS}
        if name in scales:
            numeric = NumericColumn(name, *scales[name], **_fields_of(NumericColumn, traits))
            gap_codes = sorted({code for column in own for code in column.gap_codes})
            columns.append(replace(numeric, gap_codes=tuple(gap_codes)))
            continue
        versions = [column.to_column() for column in own]
        if len(own) < len(column_maps):  # a member without the column has only missing values
            versions.append(Column(name=name, kind="category", categories=(MISSING,)))
        categories: tuple[str, ...] = ()
        if decided is not None:  # weights may depend on the order
            categories = own[0].categories or ()
        elif "has_words" not in traits:  # a small site may take its few sentences for categories
            categories = merge_column(versions).categories or ()
        columns.append(CategoricalColumn(name, categories, **_fields_of(CategoricalColumn, traits)))
    ordered = with_dates_last(columns) if all(schema.encoding_version > 1 for schema in schemas) else tuple(columns)

    # Only a regression target has a scale, and can be skewed.
    first = schemas[0]
    mean, std = 0.0, 1.0
    is_skewed = False
    if first.task == "regression":
        mean, std = scales.get(first.target, (mean, std))
        shapes = [schema.target_shape for schema in schemas]
        is_skewed = all(shapes) and "skewed" in shapes
    return TablePreprocessing(ordered, first.target, first.task, (), mean, std, is_skewed=is_skewed or msgspec.UNSET)


def _fields_of(column_type: type[msgspec.Struct], traits: Mapping[str, bool]) -> dict[str, Any]:
    return {name: value for name, value in traits.items() if name in column_type.__struct_fields__}


def columns_by_name(members: MemberSchemas) -> dict[int, dict[str, InputColumnSchema]]:
    return {index: {column.name: column for column in schema.columns} for index, schema in members.items()}
