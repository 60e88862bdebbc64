"""Derives the schema of a saved model, and names the differences between that schema and a dataset."""

from collections.abc import Mapping

import msgspec

from p2pfl.data.examples import Data
from p2pfl.data.feature_ranges import feature_indices
from p2pfl.data.schema.numeral_codes import with_codes_as_numbers
from p2pfl.data.schema.schema import (
    InputColumnSchema,
    TensorSchema,
    TextSchema,
    column_scales,
    disclosable_classes,
    encode_features,
    encode_schema,
)
from p2pfl.data.tables.declarations.specification import (
    CategoricalColumn,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
)
from p2pfl.data.text.encoding import decode_text_preprocessing
from p2pfl.printable import format_names, printable
from p2pfl.specs.matching import find_name, match_key
from p2pfl.storage.models.model_metadata import ModelMetadata

_MAX_NAMES = 20


def saved_schema(model: ModelMetadata) -> bytes:
    """Return the encoded schema that a model was trained for, or raise `DataError` if its description is invalid."""
    kind = model.preparation["kind"]
    if kind == "table":
        return encode_schema(decode_table_preprocessing(model.preparation))
    if kind == "text":
        form = msgspec.structs.replace(decode_text_preprocessing(model.preparation), words="")
        return encode_schema(TextSchema(model.labels, form))
    shape = model.input_shape if kind == "image" else ()
    features = encode_features(feature_indices(model.preparation, model.input_shape))
    return encode_schema(
        TensorSchema("regression" if model.task == "regression" else "classification", model.labels, shape, features)
    )


def without_rare_categories(model: ModelMetadata) -> ModelMetadata:
    """Return a model's metadata with placeholders for its rare categories, whose values then count as unknown."""
    if not model.rare_categories:
        return model
    table = decode_table_preprocessing(model.preparation)
    columns = []
    for column in table.columns:
        if isinstance(column, CategoricalColumn):
            rare = model.rare_categories.get(column.name, ())
            placeholders = {name: f"(rare {number})" for number, name in enumerate(rare, 1)}
            categories = tuple(placeholders.get(name, name) for name in column.categories)
            column = msgspec.structs.replace(column, categories=categories)
        columns.append(column)
    hidden = msgspec.json.encode(msgspec.structs.replace(table, columns=tuple(columns)))
    preparation = model.preparation | {"columns": msgspec.json.decode(hidden)["columns"]}
    return msgspec.structs.replace(model, preparation=preparation, rare_categories=msgspec.UNSET)


def is_other_task(model: ModelMetadata, data: Data) -> bool:
    """Return whether a model for images, arrays or texts is to learn as many new classes as it has, by position."""
    is_disjoint = not any(find_name(label, model.labels) for label in data.labels)
    return model.preparation["kind"] != "table" and is_disjoint and len(model.labels) == len(data.labels) > 0


def schema_differences(model: ModelMetadata, data: Data, *, exact: bool) -> list[str]:
    """Return a phrase for each difference except in scales. Unless `exact`, omit those that conversion removes."""
    model_kind, data_kind = _kind_of(model.preparation), _kind_of(data.preparation)
    differences = _differ("the type of data", model_kind, data_kind) + _differ("the task", model.task, data.task)
    has_new_class = any(not find_name(label, model.labels) for label in disclosable_classes(data))
    if has_new_class or exact:
        model_classes = format_names(model.labels, _MAX_NAMES)
        differences += _differ("the classes", model_classes, format_names(data.labels, _MAX_NAMES))
    if model_kind == data_kind == "table":
        differences += _table_differences(model, data, exact=exact)
    elif exact:
        differences += _differ("the input shape", model.input_shape, data.input_shape)
        model_features = feature_indices(model.preparation, model.input_shape)
        data_features = feature_indices(data.preparation, data.input_shape)
        if model_features and data_features:
            differences += _differ("the lowest index of a feature", model_features.start, data_features.start)
    return differences


def _kind_of(preparation: Mapping[str, object]) -> str:
    """Return the type of data that a preprocessing is for. Images count as arrays."""
    return str(preparation.get("kind")).replace("image", "array")


def _table_differences(model: ModelMetadata, data: Data, *, exact: bool) -> list[str]:
    """Return a phrase for each difference in the target and the columns. See `schema_differences`."""
    saved = decode_table_preprocessing(model.preparation)
    local = decode_table_preprocessing(with_codes_as_numbers(data, saved.numeric_columns).preparation)
    differences = _differ("the target", match_key(saved.target), match_key(local.target))
    saved_columns = {match_key(column.name): column for column in saved.columns}
    local_columns = {match_key(column.name): column for column in local.columns}
    lacking = [column.name for key, column in saved_columns.items() if key not in local_columns]
    extra = [column.name for key, column in local_columns.items() if key not in saved_columns]
    if lacking and (extra or exact):
        differences.append(f"the data lacks the columns {format_names(lacking, _MAX_NAMES)}")
    if extra and (lacking or exact):
        differences.append(f"the model lacks the columns {format_names(extra, _MAX_NAMES)}")
    for key, column in saved_columns.items():
        if key not in local_columns:
            continue
        in_model = _describe_contents(column, exact=exact)
        in_data = _describe_contents(local_columns[key], exact=exact)
        if exact and in_model == in_data:
            in_model, in_data = _describe_traits(column), _describe_traits(local_columns[key])
        differences += _differ(f"column {column.name!r}", in_model, in_data)
    return differences


def _describe_traits(column: NumericColumn | CategoricalColumn) -> str:
    return " and ".join(InputColumnSchema.of(column).traits) or "plain"


def encoding_differences(model: ModelMetadata, data: Data) -> tuple[list[str], list[str]]:
    """Return a phrase if two tables have their columns in another order, and one for each column with another scale."""
    if not model.preparation["kind"] == data.preparation.get("kind") == "table":
        return [], []
    saved = decode_table_preprocessing(model.preparation)
    local = decode_table_preprocessing(data.preparation)

    saved_names = [match_key(column.name) for column in saved.columns]
    local_names = [match_key(column.name) for column in local.columns]
    is_reordered = saved_names != local_names and sorted(saved_names) == sorted(local_names)
    order_differences = ["the columns are in another order"] if is_reordered else []

    local_scales = _describe_scales(local)
    scale_differences: list[str] = []
    for name, saved_scale in _describe_scales(saved).items():
        if name in local_scales:
            scale_differences += _differ(f"column {name!r}", saved_scale, local_scales[name])
    return order_differences, scale_differences


def _describe_scales(table: TablePreprocessing) -> dict[str, str]:
    """Return the mean and standard deviation of each numeric column as text, by the `match_key` of its name."""
    return {match_key(name): f"mean {mean:.6g}, std {std:.6g}" for name, (mean, std) in column_scales(table).items()}


def _describe_contents(column: NumericColumn | CategoricalColumn, *, exact: bool) -> str:
    if isinstance(column, CategoricalColumn):
        return format_names(column.categories, _MAX_NAMES) if exact else "text"
    return "numbers"


def _differ(subject: str, in_model: object, in_data: object) -> list[str]:
    if in_model == in_data:
        return []
    return [printable(f"{subject}: {in_model} in the model, {in_data} here")]
