"""Defines the schema of a dataset's inputs and outputs, in the form that peers exchange.

Two datasets with identical tensor shapes can still differ in column order, classes or scaling. Peers therefore agree on
one schema before training (see the merge module) and convert their data to it (see the convert module).
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from math import isfinite
from types import MappingProxyType
from typing import Literal, TypeAlias, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Data, Task
from p2pfl.data.scales import Scale, round_scale
from p2pfl.data.schema.spelling import respell
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.specification import (
    CategoricalColumn,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
)
from p2pfl.data.text.encoding import NEXT_WORD, TextPreprocessing, decode_text_preprocessing
from p2pfl.errors import DataError, ProtocolError

MIN_ROWS_TO_DISCLOSE = 10  # rarer categories and classes are not disclosed, because they could identify individuals
MAX_SCHEMA_BYTES = 1 << 16  # maximum size of an encoded schema
_MAX_COLUMNS_BYTES = (
    MAX_SCHEMA_BYTES * 3 // 4
)  # fits about 800 columns; the rest is reserved for other members' additions

_Value = TypeVar("_Value")


class InputColumnSchema(msgspec.Struct, frozen=True, array_like=True):
    """The schema of one input column of a table."""

    name: str
    categories: tuple[str, ...] | None = None  # None for a numeric column
    constant: bool = False  # whether all rows have the same value, so that the scale is unknown

    def to_column(self) -> Column:
        kind: Literal["number", "category"] = "number" if self.categories is None else "category"
        return Column(name=self.name, kind=kind, categories=self.categories)


class PeerSchema(msgspec.Struct, frozen=True, omit_defaults=True):
    """The schema of one peer's dataset, as reported to the other peers.

    Attributes:
        kind: The type of data. Samples of kind "image" or "array" are tensors of a fixed shape, and samples of kind
            "text" are word sequences.
        task: Classification or regression.
        classes: The class names, or the class indices as strings. Empty for regression.
        shape: The (channels, height, width) of images.
        columns: The input columns of a table.
        target: The name of the column to predict.
        scales: The mean and standard deviation of the columns that other peers requested from this peer.
        kept: The scales that members of the network agreed on earlier.
        dealt: Whether every member has the full file and trains on one partition, so that nothing in the file is secret
            from the other members.
        decided: Whether this schema is binding for all members, because the user supplied the preprocessing or is
            resuming an earlier run.
        many: Whether the columns were replaced by one digest column, see `with_column_digest`.
        form: The text encoding. The words of a custom vocabulary are omitted and represented by its fingerprint.
        units: The units that the user declared, by column.
        matches_spelling: Whether the peer matches names regardless of their spelling, and compares units. Earlier
            releases do not, and all members must then merge the schemas as those releases do.
    """

    kind: Literal["table", "image", "array", "text"]
    task: Task
    classes: tuple[str, ...] = ()
    shape: tuple[int, ...] = ()
    columns: tuple[InputColumnSchema, ...] = ()
    target: str = ""
    scales: dict[str, Scale] = {}
    kept: dict[str, Scale] = {}
    dealt: bool = False
    decided: bool = False
    many: bool = False
    form: TextPreprocessing | None = None
    units: dict[str, str] = {}
    matches_spelling: bool = False


class TensorSchema(msgspec.Struct, frozen=True, tag_field="kind", tag="tensors"):
    """The agreed schema for image or array data. Tabular data uses `TablePreprocessing` instead."""

    task: Task
    labels: tuple[str, ...] = ()
    shape: tuple[int, ...] = ()  # (channels, height, width) of images


class TextSchema(msgspec.Struct, frozen=True, tag_field="kind", tag="texts"):
    """The agreed schema for text data."""

    labels: tuple[str, ...]
    form: TextPreprocessing


AgreedSchema: TypeAlias = TablePreprocessing | TensorSchema | TextSchema  # a schema that the peers have agreed on


def encode_schema(schema: PeerSchema | AgreedSchema) -> bytes:
    """Serialize a schema to JSON for transmission, so that equal schemas produce identical bytes."""
    return msgspec.json.encode(schema)


def without_scales(common: AgreedSchema) -> AgreedSchema:
    """Return a copy of the schema with all means reset to 0, all standard deviations to 1, and no units."""
    if not isinstance(common, TablePreprocessing):
        return common
    return TablePreprocessing(_columns_without_scales(common), common.target, common.task, common.labels)


def _columns_without_scales(table: TablePreprocessing) -> tuple[NumericColumn | CategoricalColumn, ...]:
    return tuple(
        msgspec.structs.replace(column, mean=0.0, std=1.0) if isinstance(column, NumericColumn) else column
        for column in table.columns
    )


def with_column_digest(table: TablePreprocessing) -> TablePreprocessing:
    """Replace all columns of a table schema with one placeholder column that is named after their hash.

    This is used for tables that have too many columns to transmit. Two placeholders are equal only if the original
    columns are equal.
    """
    columns = _columns_without_scales(table)
    digest = hashlib.blake2b(msgspec.json.encode(columns), digest_size=8).hexdigest()
    return msgspec.structs.replace(table, columns=(CategoricalColumn(f"{len(columns)} columns, {digest}", ()),))


def decode_peer_schema(encoded: bytes) -> PeerSchema:
    """Decode the dataset schema that another peer reported, or raise `ProtocolError` if it is malformed."""
    try:
        schema = msgspec.json.decode(encoded, type=PeerSchema)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", f"invalid data schema: {error}") from error
    scales = (*schema.scales.values(), *schema.kept.values())
    if not all(isfinite(mean) and isfinite(std) and std > 0 for mean, std in scales):
        raise ProtocolError("malformed message", "the data schema contains an invalid mean or standard deviation")
    return schema


def decode_agreed_schema(encoded: bytes) -> AgreedSchema:
    """Decode the schema that the peers agreed on, or raise `ProtocolError` if it is malformed."""
    try:
        common: AgreedSchema = msgspec.json.decode(encoded, type=AgreedSchema)
        if isinstance(common, TablePreprocessing):
            decode_table_preprocessing(msgspec.to_builtins(common))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, DataError) as error:
        raise ProtocolError("malformed message", f"invalid data schema: {error}") from error
    return common


def build_peer_schema(
    data: Data,
    columns: Collection[str] = (),
    *,
    kept: Mapping[str, Scale] = MappingProxyType({}),
    summed: Mapping[str, Scale] = MappingProxyType({}),
    decided: bool = False,
    dealt: bool = False,
    public: bool = False,
) -> PeerSchema:
    """Build the schema of a dataset, limited to the information that may be disclosed to other peers.

    Args:
        data: The dataset as it was loaded.
        columns: The columns whose scales to include. If `decided` is true, all scales are included.
        kept: The scales that the members agreed on earlier.
        summed: The scales that the members just computed from a sum, including columns that this peer lacks.
        decided: Whether this schema is binding for all members, see `PeerSchema`.
        dealt: Whether every member has the full file, see `PeerSchema`.
        public: Whether the schema was declared explicitly (see `public_schema`). If so, it is reported in full, without
            counting samples.
    """
    disclose_all = decided or dealt or public
    kind = data.preparation.get("kind")
    if kind == "text":
        form = msgspec.structs.replace(decode_text_preprocessing(data.preparation), words="")
        classes = data.labels if disclose_all else disclosable_classes(data)
        return PeerSchema("text", data.task, classes, decided=decided, form=form, matches_spelling=True)
    if kind != "table":
        # The classes of `chats` are the built-in vocabulary, which also numbers its inputs, so none may be left out.
        are_classes_public = kind == NEXT_WORD or all(map(str.isdecimal, data.labels))
        classes = data.labels if disclose_all or are_classes_public else disclosable_classes(data)
        shape = data.input_shape if kind == "image" else ()
        return PeerSchema(
            "image" if shape else "array", data.task, classes, shape, decided=decided, matches_spelling=True
        )
    table = decode_table_preprocessing(data.preparation)
    is_too_wide = len(encode_schema(without_scales(table))) > _MAX_COLUMNS_BYTES
    if is_too_wide:
        table = with_column_digest(table)
    own_scales = column_scales(table)
    requested, kept = respell([*columns], [*own_scales]), with_names(kept, [*own_scales])
    scales = {
        name: scale if disclose_all else round_scale(scale)
        for name, scale in own_scales.items()
        if decided or name in requested
    }
    classes = table.labels if disclose_all else disclosable_classes(data)
    agreed_scales = {**with_names(summed, [*own_scales]), **{name: kept[name] for name in own_scales if name in kept}}
    column_schemas = _disclosable_columns(data, table, disclose_all)
    return PeerSchema(
        "table",
        table.task,
        classes,
        (),
        column_schemas,
        table.target,
        scales,
        agreed_scales,
        dealt,
        decided,
        is_too_wide,
        units={} if public or is_too_wide else declared_units(data),
        matches_spelling=True,
    )


def with_names(by_column: Mapping[str, _Value], names: Sequence[str]) -> dict[str, _Value]:
    """Return the mapping with its keys spelled as in `names`."""
    return dict(zip(respell([*by_column], names), by_column.values(), strict=True))


def declared_units(data: Data) -> dict[str, str]:
    """Return the units that the user declared for a table's numeric columns."""
    names, columns = numeric_column_names(data), data.train.rows.schema.columns if data.train.rows else ()
    units = with_names({column.name: column.unit for column in columns if column.unit}, [*names])
    return {name: unit for name, unit in units.items() if name in names}


def numeric_column_values(data: Data, columns: Collection[str]) -> dict[str, npt.NDArray[np.float64]]:
    """Return the training values of the given numeric columns in their original units.

    A column that the table lacks maps to an empty array.
    """
    table = decode_table_preprocessing(data.preparation)
    own_names = respell([*columns], [*column_scales(table)])
    values: dict[str, npt.NDArray[np.float64]] = {name: np.zeros(0) for name in own_names}
    offset = 0
    for column in table.columns:
        if isinstance(column, NumericColumn) and column.name in values:
            values[column.name] = data.train.inputs[:, offset].double().numpy() * column.std + column.mean
        offset += 1 if isinstance(column, NumericColumn) else len(column.categories)
    if table.task == "regression" and table.target in values:
        values[table.target] = data.train.targets[:, 0].double().numpy() * table.target_std + table.target_mean
    return {name: values[own_name] for name, own_name in zip(columns, own_names, strict=True)}


def numeric_column_names(data: Data) -> frozenset[str]:
    """Return the names of a table's numeric columns, including a regression target, or an empty set for other data."""
    return frozenset(
        column_scales(decode_table_preprocessing(data.preparation)) if data.preparation.get("kind") == "table" else ()
    )


def column_scales(table: TablePreprocessing) -> dict[str, Scale]:
    """Return the (mean, standard deviation) of each numeric column of a table, including a regression target."""
    scales = {column.name: (column.mean, column.std) for column in table.columns if isinstance(column, NumericColumn)}
    if table.task == "regression":
        scales[table.target] = table.target_mean, table.target_std
    return scales


def disclosable_classes(data: Data) -> tuple[str, ...]:
    """Return the classes that have enough samples to be disclosed to other peers.

    If fewer than two classes have enough samples, all classes are returned.
    """
    if data.task != "classification" or not data.labels:
        return ()
    targets = torch.cat([data.train.targets, data.test.targets])
    rows = torch.bincount(targets, minlength=len(data.labels)).tolist()
    frequent = tuple(label for label, count in zip(data.labels, rows, strict=True) if count >= MIN_ROWS_TO_DISCLOSE)
    return frequent if len(frequent) > 1 else data.labels


def _disclosable_columns(data: Data, table: TablePreprocessing, disclose_all: bool) -> tuple[InputColumnSchema, ...]:
    """Return the column schemas to disclose to other peers, omitting rare categories unless `disclose_all` is true."""
    columns: list[InputColumnSchema] = []
    offset = 0
    for column in table.columns:
        if isinstance(column, CategoricalColumn):
            width = len(column.categories)
            rows = sum(part.inputs[:, offset : offset + width].sum(0) for part in (data.train, data.test))
            categories = [
                name
                for name, count in zip(column.categories, torch.as_tensor(rows).tolist(), strict=True)
                if disclose_all or count >= MIN_ROWS_TO_DISCLOSE
            ]
            columns.append(InputColumnSchema(column.name, tuple(categories)))
            offset += width
        else:
            values = data.train.inputs[:, offset]
            columns.append(InputColumnSchema(column.name, None, not disclose_all and bool((values == values[0]).all())))
            offset += 1
    return tuple(columns)
