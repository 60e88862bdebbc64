"""Defines the schema of a dataset's inputs and outputs, in the form that peers exchange.

Two datasets with identical tensor shapes can still differ in column order, classes or scaling. Peers therefore agree on
one schema before training (see the merge module) and convert their data to it (see the convert module).
"""

import hashlib
from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Annotated, Literal, TypeAlias

import msgspec
import torch
from msgspec import UNSET, UnsetType

from p2pfl.data.examples import Data, Task
from p2pfl.data.scales import KeptScale, Scale
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.specification import (
    CategoricalColumn,
    InputColumn,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
)
from p2pfl.data.text.encoding import TextPreprocessing
from p2pfl.errors import DataError, ProtocolError
from p2pfl.limits import MIN_ROWS
from p2pfl.specs.matching import respell

MAX_SCHEMA_BYTES = 1 << 16  # maximum size of an encoded schema
MAX_COLUMNS_BYTES = MAX_SCHEMA_BYTES * 3 // 4  # fits about 800 columns, and leaves room for other members' additions

# The fields of an encoded column that only `auto` sets, and those among them that version 2 of its encoding adds.
SECOND_TRAITS = ("has_time", "from_text", "has_words", "is_long")
AUTO_TRAITS = ("is_date", "marks_gaps", "is_code", *SECOND_TRAITS)
SCARCE = "scarce"  # the trait of a numeric column with too few values to take part in a sum

# The lowest index of a LIBSVM file's features, and their number.
FeatureRange: TypeAlias = tuple[Literal[0, 1], Annotated[int, msgspec.Meta(gt=0, le=10**10)]]


class InputColumnSchema(msgspec.Struct, frozen=True, array_like=True):
    """The schema of one input column of a table."""

    name: str
    categories: tuple[str, ...] | None = None  # None for a numeric column
    constant: bool = False  # whether all rows have the same value, so that the scale is unknown
    traits: tuple[str, ...] = ()  # `SCARCE`, and the names of the `AUTO_TRAITS` that apply
    gap_codes: tuple[float, ...] = ()  # see `NumericColumn`

    @classmethod
    def of(cls, column: InputColumn) -> "InputColumnSchema":
        """Return the schema of an encoded column, with all of its categories."""
        traits = tuple(trait for trait in AUTO_TRAITS if getattr(column, trait, False))
        if isinstance(column, NumericColumn):
            return cls(column.name, traits=traits, gap_codes=column.gap_codes)
        return cls(column.name, column.categories, traits=traits)

    @property
    def contents(self) -> Literal["numbers", "dates", "text"]:
        return "text" if self.categories is not None else "dates" if "is_date" in self.traits else "numbers"

    @property
    def has_only_words(self) -> bool:
        return "has_words" in self.traits and "is_code" not in self.traits and not self.categories

    def to_column(self) -> Column:
        kind: Literal["number", "category"] = "number" if self.categories is None else "category"
        return Column(name=self.name, kind=kind, categories=self.categories)


class CodeSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a peer discloses about a hashed column. At least 10 patients have each entry.

    Attributes:
        formats: The usual spellings, such as A##.# for E11.9.
        codes: The most frequent codes, if they cover most rows. Two sites with the same codes then share an entry.
    """

    formats: tuple[str, ...] = ()
    codes: tuple[str, ...] = ()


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
        is_auto: Whether the peer asks for the encoding of `auto`.
        dates: The input columns that hold dates. They follow `columns` in the agreed schema.
        open_task: The task that the peer guesses for a target of a few whole numbers, which `task` reports as classes.
        is_small: Whether another member's scales are preferable, because the peer has few rows.
        sums_classes: Whether the peer contributes the size of each class to a secure sum.
        codes: A summary of each hashed column. It is only used for warnings.
        numeral_codes: The columns that are listed as numbers, but that the peer would rather hash as text.
        group: The name of the column that groups the rows, and is therefore not an input. It is only used for messages.
        encoding_version: The newest encoding of `auto` that the peer can use for its table. The following fields, and
            the `SECOND_TRAITS`, count only if all members can use version 2, or if a binding schema has it.
        texts: The input columns of which only the words are used.
        spare_texts: The names of the ignored columns that the peer can use if another member does.
        target_shape: "nonnegative" if the target is never negative, or "skewed" if it also has a long tail.
        features: The indices of the inputs in a LIBSVM file.
        packed_scales: With `many`, the scales of all columns if they were requested. See the module `packed_scales`.
        summed_rows: In a binding schema, the value that `NetworkFacts` had in the earlier run.
    """

    kind: Literal["table", "image", "array", "text"]
    task: Task
    classes: tuple[str, ...] = ()
    shape: tuple[int, ...] = ()
    columns: tuple[InputColumnSchema, ...] = ()
    target: str = ""
    scales: dict[str, Scale] = {}
    kept: dict[str, KeptScale] = {}
    dealt: bool = False
    decided: bool = False
    many: bool = False
    form: TextPreprocessing | None = None
    units: dict[str, str] = {}
    is_auto: bool = False
    dates: tuple[InputColumnSchema, ...] = ()
    open_task: Task | None = None
    is_small: bool = False
    sums_classes: bool = False
    codes: dict[str, CodeSummary] = {}
    numeral_codes: tuple[str, ...] = ()
    group: str = ""
    encoding_version: int = 1
    texts: tuple[InputColumnSchema, ...] = ()
    spare_texts: tuple[str, ...] = ()
    target_shape: str = ""
    features: FeatureRange | UnsetType = UNSET
    packed_scales: str = ""
    summed_rows: tuple[Annotated[int, msgspec.Meta(ge=0)], ...] = ()

    def without_traits(self, unwanted: Sequence[str]) -> "PeerSchema":
        """Return the schema without some traits of its columns."""
        columns = (
            msgspec.structs.replace(column, traits=tuple(trait for trait in column.traits if trait not in unwanted))
            for column in self.columns
        )
        return msgspec.structs.replace(self, columns=tuple(columns))


class NetworkFacts(msgspec.Struct, frozen=True, omit_defaults=True):
    """Further keys of an encoded agreed schema, which do not affect the encoding.

    Attributes:
        is_auto: Whether the network uses the encoding and the current choices of `auto`.
        class_counts: The number of training samples of each class over the members, if a secure sum has yielded them.
        has_split_classes: Whether each initial member's table lacks a class of another. Only set for `auto`.
        summed_rows: The number of values behind each of the `column_scales`, or 0 if it is not from a sum.
    """

    is_auto: bool = False
    class_counts: tuple[Annotated[int, msgspec.Meta(ge=0)], ...] = ()
    has_split_classes: bool = False
    summed_rows: tuple[Annotated[int, msgspec.Meta(ge=0)], ...] = ()


class TensorSchema(msgspec.Struct, frozen=True, tag_field="kind", tag="tensors"):
    """The agreed schema for image or array data. Tabular data uses `TablePreprocessing` instead."""

    task: Task
    labels: tuple[str, ...] = ()
    shape: tuple[int, ...] = ()  # (channels, height, width) of images
    features: FeatureRange | UnsetType = UNSET  # only if all members have LIBSVM files


class TextSchema(msgspec.Struct, frozen=True, tag_field="kind", tag="texts"):
    """The agreed schema for text data."""

    labels: tuple[str, ...]
    form: TextPreprocessing


AgreedSchema: TypeAlias = TablePreprocessing | TensorSchema | TextSchema  # a schema that the peers have agreed on


def encode_schema(schema: PeerSchema | AgreedSchema, facts: NetworkFacts | None = None) -> bytes:
    """Serialize a schema to JSON for transmission, so that equal schemas produce identical bytes."""
    if isinstance(schema, TablePreprocessing):
        columns = (each for column in schema.columns for each in (column, *_gap_placeholder(column)))
        schema = msgspec.structs.replace(schema, columns=tuple(columns))
    return msgspec.json.encode(msgspec.to_builtins(schema) | msgspec.to_builtins(facts or {}))


def _gap_placeholder(column: InputColumn) -> list[InputColumn]:
    """Return a column that stands for the input that marks gaps. Stored schemas and their digests have it."""
    marks_gaps = isinstance(column, NumericColumn) and column.marks_gaps
    return [CategoricalColumn(f"{column.name} (is empty)", ("yes",))] if marks_gaps else []


def encode_features(indices: range) -> FeatureRange | UnsetType:
    """Return the field `features` of a schema. An empty range stands for data that is not from a LIBSVM file."""
    return (1 if indices.start else 0, len(indices)) if indices else UNSET


def decode_features(schema: PeerSchema | TensorSchema) -> range:
    """Return the indices in the field `features` of a schema, or an empty range."""
    first, count = schema.features or (0, 0)
    return range(first, first + count)


def without_scales(common: AgreedSchema) -> AgreedSchema:
    """Return a copy of the schema with all means reset to 0, all standard deviations to 1, and no units."""
    if not isinstance(common, TablePreprocessing):
        return common
    return TablePreprocessing(_columns_without_scales(common), common.target, common.task, common.labels)


def have_same_meaning(first: AgreedSchema, second: AgreedSchema) -> bool:
    """Return whether two schemas are equal except in scales, and in features that only one of them states."""
    if (
        isinstance(first, TensorSchema)
        and isinstance(second, TensorSchema)
        and not (first.features and second.features)
    ):
        first, second = (msgspec.structs.replace(each, features=UNSET) for each in (first, second))
    return without_scales(first) == without_scales(second)


def _columns_without_scales(table: TablePreprocessing) -> tuple[NumericColumn | CategoricalColumn, ...]:
    return tuple(
        msgspec.structs.replace(column, mean=0.0, std=1.0, gap_codes=())
        if isinstance(column, NumericColumn)
        else column
        for column in table.columns
    )


def without_guesses(table: TablePreprocessing) -> TablePreprocessing:
    """Return a table without the encodings that depend on a site's rows, which `auto` adds."""
    columns = (
        NumericColumn(column.name, column.mean, column.std, column.is_date)
        if isinstance(column, NumericColumn)
        else CategoricalColumn(column.name, column.categories, column.is_code)
        for column in table.columns
        if not InputColumnSchema.of(column).has_only_words
    )
    return msgspec.structs.replace(table, columns=tuple(columns))


def with_column_digest(table: TablePreprocessing) -> TablePreprocessing:
    """Replace all columns of a table schema with one placeholder column that is named after their hash.

    This is used for tables that have too many columns to transmit. Two placeholders are equal only if the original
    columns are equal.
    """
    columns = _columns_without_scales(without_guesses(table))
    digest = hashlib.blake2b(msgspec.json.encode(columns), digest_size=8).hexdigest()
    return msgspec.structs.replace(table, columns=(CategoricalColumn(f"{len(columns)} columns, {digest}", ()),))


def decode_peer_schema(encoded: bytes) -> PeerSchema:
    """Decode the dataset schema that another peer reported, or raise `ProtocolError` if it is malformed."""
    try:
        schema = msgspec.json.decode(encoded, type=PeerSchema)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", f"invalid data schema: {error}") from error
    scales = (*schema.scales.values(), *schema.kept.values())
    if not all(len(scale) in (2, 3) and all(map(isfinite, scale)) and min(scale[1:]) > 0 for scale in scales):
        raise ProtocolError("malformed message", "the data schema contains an invalid mean or standard deviation")
    return schema


def decode_agreed_schema(encoded: bytes) -> AgreedSchema:
    """Decode the schema that the peers agreed on, or raise `ProtocolError` if it is malformed."""
    try:
        common: AgreedSchema = msgspec.json.decode(encoded, type=AgreedSchema)
        if isinstance(common, TablePreprocessing):
            placeholders = {each for column in common.columns for each in _gap_placeholder(column)}
            columns = tuple(column for column in common.columns if column not in placeholders)
            common = decode_table_preprocessing(msgspec.to_builtins(msgspec.structs.replace(common, columns=columns)))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, DataError) as error:
        raise ProtocolError("malformed message", f"invalid data schema: {error}") from error
    return common


def decode_network_facts(encoded: bytes) -> NetworkFacts:
    """Decode the facts in an agreed schema, which may be empty, or raise `ProtocolError` if they are malformed."""
    try:
        return msgspec.json.decode(encoded or b"{}", type=NetworkFacts)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", f"invalid data schema: {error}") from error


def decode_summed_rows(encoded: bytes) -> dict[str, int]:
    """Return the number of values behind each scale of an agreed schema that comes from a sum."""
    common = decode_agreed_schema(encoded)
    names = column_scales(common) if isinstance(common, TablePreprocessing) else ()
    return {name: rows for name, rows in zip(names, decode_network_facts(encoded).summed_rows, strict=False) if rows}


def with_names[Value](by_column: Mapping[str, Value], names: Sequence[str]) -> dict[str, Value]:
    """Return the mapping with its keys spelled as in `names`."""
    return dict(zip(respell([*by_column], names), by_column.values(), strict=True))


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
    frequent = tuple(label for label, count in zip(data.labels, rows, strict=True) if count >= MIN_ROWS)
    return frequent if len(frequent) > 1 else data.labels
