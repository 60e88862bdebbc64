"""Describes a peer's own dataset for the other peers, limited to what it may disclose."""

from collections.abc import Collection, Mapping
from math import hypot, log2
from types import MappingProxyType

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from p2pfl.data.examples import Data
from p2pfl.data.feature_ranges import feature_indices
from p2pfl.data.scales import KeptScale, Scale, round_scale
from p2pfl.data.schema.code_check import summarize_codes
from p2pfl.data.schema.numeral_codes import numeral_codes, with_codes_as_numbers
from p2pfl.data.schema.packed_scales import pack_scales
from p2pfl.data.schema.schema import (
    MAX_COLUMNS_BYTES,
    MAX_SCHEMA_BYTES,
    SCARCE,
    CodeSummary,
    InputColumnSchema,
    PeerSchema,
    column_scales,
    disclosable_classes,
    encode_features,
    encode_schema,
    with_column_digest,
    with_names,
    without_guesses,
    without_scales,
)
from p2pfl.data.tables.declarations.specification import (
    MISSING,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
)
from p2pfl.data.text.encoding import NEXT_WORD, decode_text_preprocessing
from p2pfl.limits import MIN_ROWS
from p2pfl.protocol.schema_types import CLASS_COUNT
from p2pfl.specs.matching import respell
from p2pfl.types import ENCODING_VERSION

_MAX_SUMMARY_BYTES = MAX_SCHEMA_BYTES // 8
_SMALL_SITE_ROWS = 100  # with fewer rows, a mean is uncertain by over a tenth of a standard deviation


def build_peer_schema(
    data: Data,
    columns: Collection[str] = (),
    *,
    kept: Mapping[str, KeptScale] = MappingProxyType({}),
    decided: bool = False,
    dealt: bool = False,
    public: bool = False,
    is_sent: bool = True,
) -> PeerSchema:
    """Build the schema of a dataset, limited to the information that may be disclosed to other peers.

    Args:
        data: The dataset as it was loaded.
        columns: The columns whose scales to include. If `decided` is true, all scales are included.
        kept: The scales that the members agreed on earlier.
        decided: Whether this schema is binding for all members, see `PeerSchema`.
        dealt: Whether every member has the full file, see `PeerSchema`.
        public: Whether the schema was declared explicitly (see `public_schema`). If so, it is reported in full, without
            counting samples.
        is_sent: Whether the schema must fit into a message.
    """
    disclose_all = decided or dealt or public
    kind = data.preparation.get("kind")
    base = PeerSchema("array", data.task, decided=decided)
    if kind == "table":
        base = replace(base, dealt=dealt, units={} if public else declared_units(data))
        # Members with `auto` decide together whether to hash such codes. Other models list them as categories.
        numerals = numeral_codes(data) if data.encoding_version and not decided else ()
        schema = _table_schema(base, with_codes_as_numbers(data, numerals), columns, kept, disclose_all, is_sent)
        schema = _with_second_version(schema, data)
        if public or schema.many:
            return schema
        group = "".join(data.train.rows.schema.names("group")) if data.train.rows else ""
        return replace(schema, numeral_codes=numerals, codes=_code_summaries(data), group=group)

    # The classes of `chats` are the built-in vocabulary, which also numbers its inputs, so none may be left out.
    are_classes_public = kind == NEXT_WORD or (kind != "text" and all(map(str.isdecimal, data.labels)))
    base = replace(base, classes=data.labels if disclose_all or are_classes_public else disclosable_classes(data))
    if kind == "text":
        form = decode_text_preprocessing(data.preparation)
        return replace(base, kind="text", form=replace(form, words="", buckets=form.buckets if decided else 0))
    if kind == "image":
        return replace(base, kind="image", shape=data.input_shape)
    return replace(base, features=encode_features(feature_indices(data.preparation, data.input_shape)))


def _table_schema(
    base: PeerSchema,
    data: Data,
    columns: Collection[str],
    kept: Mapping[str, KeptScale],
    disclose_all: bool,
    is_sent: bool,
) -> PeerSchema:
    """Return `base` with the columns, classes and scales of a table.

    Args:
        columns: The columns whose scales were requested.
        kept: The scales that the members agreed on earlier.
        disclose_all: Whether rare values and exact scales may be reported too.
    """
    from p2pfl.data.tables.encoding.samples import is_task_open, with_task

    # A target that may be either classes or a quantity is reported with its classes, and keeps its scale.
    open_task = None
    if is_task_open(data) and not base.decided:
        open_task = data.task
        own_scales = local_scales(data)
        data = with_task(data, "classification")
    else:
        own_scales = column_scales(decode_table_preprocessing(data.preparation))

    # A table with too many columns for one message reports only a digest of them.
    table = decode_table_preprocessing(data.preparation)
    is_too_wide = is_sent and len(encode_schema(without_scales(table))) > MAX_COLUMNS_BYTES
    if is_too_wide:
        if base.decided or any(name != table.target for name in columns):
            base = replace(base, packed_scales=_packed_scales(data, table, disclose_all))
        table = with_column_digest(table)
        own_scales = {name: scale for name, scale in own_scales.items() if name == table.target}

    requested = respell([*columns], [*own_scales])
    kept = with_names(kept, [*own_scales])
    schemas = _disclosable_columns(data, table, disclose_all)
    if len(data.train) >= MIN_ROWS:  # the mean of a few cells would reveal them
        for column in schemas:
            if SCARCE in column.traits:
                own_scales[column.name] = _magnitude(own_scales[column.name])
    disclosed_scales = {}
    for name, scale in own_scales.items():
        if base.decided or name in requested:
            disclosed_scales[name] = scale if disclose_all else round_scale(scale)

    schema = replace(
        base,
        kind="table",
        task=table.task,
        classes=table.labels if disclose_all else disclosable_classes(data),
        columns=tuple(column for column in schemas if column.contents != "dates"),
        dates=tuple(column for column in schemas if column.contents == "dates"),
        target=table.target,
        scales=disclosed_scales,
        kept={name: kept[name] for name in own_scales if name in kept},
        open_task=open_task,
        is_small=not disclose_all and len(data.train) < _SMALL_SITE_ROWS,
    )
    if is_too_wide:
        return replace(schema, many=True, units={})
    return schema


def _packed_scales(data: Data, table: TablePreprocessing, disclose_all: bool) -> str:
    """Return the scales of all numeric inputs of a very wide table, with no more detail than any other table's."""
    columns = without_guesses(table).columns
    scales = {column.name: (column.mean, column.std) for column in columns if isinstance(column, NumericColumn)}
    if disclose_all or not scales:
        return pack_scales([*scales.values()], columns)
    typical_std = float(np.median([std for _, std in scales.values()]))
    for column in _disclosable_columns(data, table, disclose_all=False):
        if SCARCE in column.traits and len(data.train) >= MIN_ROWS:
            scales[column.name] = _magnitude(scales[column.name])
        elif column.constant:  # it may vary at other members, which cannot add their scale
            scales[column.name] = scales[column.name][0], typical_std
    return pack_scales([*map(round_scale, scales.values())], columns)


def _with_second_version(schema: PeerSchema, data: Data) -> PeerSchema:
    """Return a table's schema with what version 2 of the encoding adds, in fields that version 1 ignores."""
    schema = replace(schema, encoding_version=data.encoding_version or ENCODING_VERSION)
    if schema.decided:
        return replace(schema, target_shape="skewed" if data.preparation.get("is_skewed") else "")
    rows = data.train.rows
    if rows is None or data.encoding_version < 2:
        return schema
    from p2pfl.data.tables.encoding.second_version import target_shape

    columns = [column for column in schema.columns if not column.has_only_words]
    texts = [column for column in schema.columns if column.has_only_words]
    dates = []
    for column in schema.dates:
        if "from_text" in column.traits:  # version 1 hashes such dates as codes
            traits = tuple("is_code" if trait == "is_date" else trait for trait in column.traits)
            columns.append(InputColumnSchema(column.name, (), traits=traits))
        else:
            dates.append(column)
    is_numeric = schema.task == "regression" or schema.open_task
    return replace(
        schema,
        columns=tuple(columns),
        dates=tuple(dates),
        texts=tuple(texts),
        spare_texts=() if schema.many else rows.spare_texts,
        target_shape=target_shape(rows.frame[rows.schema.names("target")[0]]) if is_numeric else "",
    )


def _code_summaries(data: Data) -> dict[str, CodeSummary]:
    """Summarize the hashed columns. If the summaries are too large, they lose their codes, and then are left out."""
    if (rows := data.train.rows) is None:
        return {}
    hashed = [column.name for column in decode_table_preprocessing(data.preparation).columns if column.is_code]
    full = {name: summarize_codes(rows, name) for name in respell(hashed, [*rows.table.columns]) if name in rows.table}
    short = {name: CodeSummary(summary.formats) for name, summary in full.items()}
    return next((each for each in (full, short) if len(msgspec.json.encode(each)) <= _MAX_SUMMARY_BYTES), {})


def _magnitude(scale: Scale) -> Scale:
    """Return a scale that only shows the size of the values, within a factor of two."""
    return 0.0, 2.0 ** round(log2(hypot(*scale)))


def _disclosable_columns(data: Data, table: TablePreprocessing, disclose_all: bool) -> list[InputColumnSchema]:
    """Return the column schemas to disclose to other peers, omitting rare categories unless `disclose_all` is true."""
    if disclose_all:
        return [*map(InputColumnSchema.of, table.columns)]
    schemas = []
    values = summable_values(data, column_scales(table))
    for column, offset in table.offsets():
        schema = InputColumnSchema.of(column)
        if isinstance(column, NumericColumn):
            own = values[column.name]
            traits = (*schema.traits, SCARCE) if len(own) < MIN_ROWS else schema.traits
            schemas.append(replace(schema, constant=bool((own == own[0]).all()), traits=traits))
        else:
            rows = sum(
                part.inputs[:, offset : offset + column.width].sum(0).numpy() for part in (data.train, data.test)
            )
            frequent = np.array(column.categories, dtype=object)[rows >= MIN_ROWS]
            schemas.append(replace(schema, categories=tuple(frequent)))
    return schemas


def rare_categories(data: Data) -> dict[str, tuple[str, ...]]:
    """Return, by column, the categories that were found in a table, but in too few training rows to be disclosed."""
    if data.preparation.get("kind") != "table" or "columns" not in data.measured:
        return {}
    rare = {}
    for column, offset in decode_table_preprocessing(data.preparation).offsets():
        if isinstance(column, NumericColumn):
            continue
        counts = data.train.inputs[:, offset : offset + column.width].sum(0).tolist()
        rows = zip(column.categories, counts, strict=True)
        names = tuple(name for name, count in rows if count < MIN_ROWS and name != MISSING)
        if names:
            rare[column.name] = names
    return rare


def declared_units(data: Data) -> dict[str, str]:
    """Return the units that the user declared for a table's numeric columns."""
    names, columns = local_scales(data), data.train.rows.schema.columns if data.train.rows else ()
    units = with_names({column.name: column.unit for column in columns if column.unit}, [*names])
    return {name: unit for name, unit in units.items() if name in names}


def local_scales(data: Data) -> dict[str, Scale]:
    """Return the scales of a table's numeric columns and of a target that may be a quantity, or {} for other data."""
    if data.preparation.get("kind") != "table":
        return {}
    from p2pfl.data.tables.encoding.preprocessing import mean_and_std
    from p2pfl.data.tables.encoding.samples import is_task_open, sample_cells

    table = decode_table_preprocessing(with_codes_as_numbers(data, numeral_codes(data)).preparation)
    scales = column_scales(table)
    if table.labels and is_task_open(data):
        scales[table.target] = mean_and_std(table.target, sample_cells(data.train, table, table.names)[table.target])
    return scales


def summable_values(data: Data, columns: Collection[str]) -> dict[str, npt.NDArray[np.float64]]:
    """Return the training values of numeric columns in their original units, without empty cells.

    A column that the table lacks has no values. A name that starts with `CLASS_COUNT` yields 1 for each sample of that
    class, and 0 for the others. One call takes only names of one of the two kinds.
    """
    if not columns:
        return {}
    from p2pfl.data.tables.encoding.preprocessing import to_days
    from p2pfl.data.tables.encoding.samples import sample_cells, with_task

    if all(name.startswith(CLASS_COUNT) for name in columns):
        data = with_task(data, "classification")
        labels = np.array(respell([CLASS_COUNT + label for label in data.labels], [*columns]))
        return {name: (labels == name)[data.train.targets.numpy()].astype(np.float64) for name in columns}

    names = [*columns]
    data = with_codes_as_numbers(data, names)
    local = decode_table_preprocessing(data.preparation)
    cells = sample_cells(data.train, local, names)
    scales = with_names(column_scales(local), names)
    text_dates = respell([column.name for column in local.columns if getattr(column, "from_text", False)], names)
    cells = cells.assign(**{name: to_days(name, cells[name]) for name in text_dates if name in columns})
    values = {name: cells[name].dropna().to_numpy(np.float64) if name in cells else np.zeros(0) for name in columns}

    # Round the values to the precision of the standardized float32 inputs. See `validation_keys`.
    for name in values.keys() & scales.keys():
        mean, std = scales[name]
        values[name] = ((values[name] - mean) / std).astype(np.float32).astype(np.float64) * std + mean
    return values
