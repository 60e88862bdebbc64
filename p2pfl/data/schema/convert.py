"""Converts a peer's dataset to the schema that the members of its run have agreed on."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import msgspec
import torch
from torch.nn import functional

from p2pfl.data.examples import NO_CLASS, Data, Examples
from p2pfl.data.feature_ranges import with_features
from p2pfl.data.schema.agreement import classes_are_compatible, find_renamed_classes, pair_values
from p2pfl.data.schema.differences import (
    class_differences,
    find_differences,
    join_reasons,
    recode_advice,
)
from p2pfl.data.schema.numeral_codes import numeral_codes, with_codes_as_numbers
from p2pfl.data.schema.own_schema import declared_units
from p2pfl.data.schema.packed_scales import with_packed_scales
from p2pfl.data.schema.scale_check import (
    ScaleFinding,
    UnitCheck,
    check_scales,
    constant_column_notes,
    describe_findings,
    finding_remedies,
)
from p2pfl.data.schema.schema import (
    AgreedSchema,
    InputColumnSchema,
    PeerSchema,
    TensorSchema,
    TextSchema,
    decode_features,
    disclosable_classes,
    with_column_digest,
    with_names,
    without_guesses,
)
from p2pfl.data.tables.declarations.specification import (
    MISSING,
    CategoricalColumn,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
)
from p2pfl.data.text.encoding import decode_text_preprocessing, is_text_preprocessing
from p2pfl.data.text.vocabulary import PADDING, UNKNOWN
from p2pfl.errors import DataError, SchemaMismatch
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names, pluralize
from p2pfl.specs.matching import find_name, respell

_RESIZE_BATCH_SIZE = 256


@dataclass(frozen=True)
class ConvertedData:
    """A dataset converted to the agreed schema, with notes for the user about the conversion."""

    data: Data
    notes: tuple[str, ...] = ()


def convert_to_schema(data: Data, common: AgreedSchema, units: UnitCheck | None = None) -> ConvertedData:
    """Convert a dataset's inputs, classes and regression targets to the agreed schema.

    Args:
        units: How to compare the values of a table with the agreed scales, or None not to compare them.

    Raises:
        DataError: If the dataset is incompatible with the schema. The message describes the difference.
    """
    if isinstance(common, TablePreprocessing):
        return _convert_table(data, common, units)
    if isinstance(common, TextSchema) or is_text_preprocessing(data.preparation):
        return _convert_texts(data, common)
    if data.preparation.get("kind") == "table":
        raise DataError("this peer has tabular data, but the network trains on images or arrays")
    if common.shape and common.shape != data.input_shape:
        data = _resize_dataset(data, common)
    data, feature_notes = with_features(data, decode_features(common))
    data, class_notes = _align_classes(data, common.labels)
    return ConvertedData(data, feature_notes + class_notes)


def _convert_texts(data: Data, common: TensorSchema | TextSchema) -> ConvertedData:
    if not isinstance(common, TextSchema):
        raise DataError("this peer has text data, but the network trains on images or arrays")
    if not is_text_preprocessing(data.preparation):
        raise DataError(
            "the network trains on text, but this peer's data is not text. Use a folder of .txt files as the data."
        )
    local_form, agreed_form = decode_text_preprocessing(data.preparation), common.form
    if local_form.predicts != agreed_form.predicts:
        raise DataError(
            f"this peer predicts the {local_form.predicts} of a text, but the network predicts the "
            f"{agreed_form.predicts}"
        )
    if local_form.fingerprint != agreed_form.fingerprint:
        raise DataError(
            "this peer uses a different vocabulary than the network. Use the same vocabulary file on all peers (for "
            "example, --data notes/:vocabulary=words.txt), or the built-in vocabulary on all peers."
        )
    words = len(local_form.load_vocabulary().words) + agreed_form.buckets
    parts = [
        part.with_tensors(
            _pad_or_truncate(part.inputs.where(part.inputs < words, UNKNOWN), agreed_form.length, PADDING),
            part.targets if data.labels else _pad_or_truncate(part.targets, agreed_form.length, NO_CLASS),
        )
        for part in (data.train, data.test)
    ]
    preprocessing = msgspec.to_builtins(msgspec.structs.replace(agreed_form, words=local_form.words))
    converted = replace(
        data, train=parts[0], test=parts[1], input_shape=(agreed_form.length,), preparation=preprocessing
    )
    return ConvertedData(*_align_classes(converted, common.labels))


def _pad_or_truncate(rows: torch.Tensor, length: int, pad_value: int) -> torch.Tensor:
    """Truncate or pad each row of word IDs to `length`."""
    return functional.pad(rows[:, :length], (0, max(0, length - rows.shape[1])), value=pad_value)


def _align_classes(data: Data, labels: tuple[str, ...]) -> tuple[Data, tuple[str, ...]]:
    """Map the dataset's classes to the network's class indices, or raise `DataError` if they do not overlap."""
    if errors := _class_errors(data, labels):
        raise DataError(f"this peer{errors[0]}")
    return renumber_classes(replace(data, labels=respell(data.labels, labels)), labels)


def _class_errors(data: Data, labels: tuple[str, ...]) -> list[str]:
    own, frequent = (respell(names, labels) for names in (data.labels, disclosable_classes(data)))
    if classes_are_compatible(own, labels) or classes_are_compatible(frequent, labels):
        return []
    schema = PeerSchema("array", data.task, own, target=str(data.preparation.get("target", "")))
    return [found.describe("the network") for found in class_differences(schema, labels, "this peer")]


def check_class_names(data: Data, labels: tuple[str, ...]) -> None:
    """Raise `SchemaMismatch` if the classes that a run lacks seem to be its own classes under other names."""
    if not set(respell(data.labels, labels)) - set(labels) or data.train.targets.is_floating_point():
        return
    own = respell(disclosable_classes(data), labels)
    if find_renamed_classes([labels, own], is_table=data.preparation.get("kind") == "table"):
        schema = PeerSchema("array", data.task, own, target=str(data.preparation.get("target", "")))
        for found in class_differences(schema, labels, "this peer"):
            raise SchemaMismatch(f"this peer{found.describe('the network')}")


def renumber_classes(data: Data, labels: tuple[str, ...]) -> tuple[Data, tuple[str, ...]]:
    """Renumber the classes to match `labels`, and move the samples of all other classes to `left_out`.

    Returns the converted dataset and, if there are such samples, a note for the user.

    Raises:
        DataError: If no training sample remains.
    """
    if data.labels == labels:
        return data, ()
    if data.train.targets.is_floating_point():  # the classes of a stream are not known in advance
        if labels[: len(data.labels)] != data.labels:
            raise DataError(
                f"the classes of an IterableDataset cannot be renumbered to the network's classes "
                f"({format_names(labels)}). Use the class indices from 0 on all peers."
            )
        return replace(data, labels=labels, outputs=len(labels)), ()

    # The unknown classes are numbered after those of the network.
    unknown = tuple(label for label in data.labels if label not in labels)
    index_by_label = {label: index for index, label in enumerate(labels + unknown)}
    new_indices = torch.tensor([index_by_label[label] for label in data.labels])

    def renumber_and_split(part: Examples) -> tuple[Examples, Examples]:
        """Return the renumbered samples of the network's classes, and those of the unknown classes."""
        part = part.with_targets(new_indices[part.targets])
        is_known = part.targets < len(labels)
        return part.subset(torch.nonzero(is_known)[:, 0]), part.subset(torch.nonzero(~is_known)[:, 0])

    train, dropped_train = renumber_and_split(data.train)
    test, dropped_test = renumber_and_split(data.test)
    if not len(train):
        raise DataError(
            f"this peer has no training samples of the network's classes ({format_names(labels)}). Its data has the "
            f"classes {format_names(data.labels)}. Use the same class names on all peers."
        )

    dropped_count = len(dropped_train) + len(dropped_test)
    note = f"dropped {pluralize(dropped_count, 'sample')} whose class the network does not use: {format_names(unknown)}"
    if advice := recode_advice(str(data.preparation.get("target", "")), pair_values(data.labels, labels), "this peer"):
        note += f". {advice}"
    left_out = replace(data, train=dropped_train, test=dropped_test, labels=labels + unknown) if dropped_count else None
    converted = replace(data, train=train, test=test, labels=labels, outputs=len(labels), left_out=left_out)
    return converted, (note,) if dropped_count else ()


def left_out_note(data: Data) -> str:
    """Return advice on the classes that the network does not use, or "". A model card shows it, so it names none."""
    if data.left_out is None:
        return ""
    return (
        f"The model lacks {len(data.left_out.labels) - len(data.labels)} of this site's classes, "
        f"so it is wrong on {pluralize(len(data.left_out.test), 'test row')}. A peer does not disclose a class with "
        f"fewer than {MIN_ROWS} rows. To keep such classes, list all classes with --classes (classes= in "
        "Python)."
    )


def _resize_dataset(data: Data, common: TensorSchema) -> Data:
    """Convert the dataset's images to the agreed size and number of channels."""
    channels, height, width = common.shape
    parts = [
        part.with_tensors(_resize_images(part.inputs, channels, height, width), part.targets)
        for part in (data.train, data.test)
    ]
    preprocessing = {**data.preparation, "channels": channels, "height": height, "width": width}
    return replace(data, train=parts[0], test=parts[1], input_shape=common.shape, preparation=preprocessing)


def _resize_images(images: torch.Tensor, channels: int, height: int, width: int) -> torch.Tensor:
    resized = torch.empty((len(images), channels, height, width), dtype=images.dtype)
    weights = torch.tensor([0.299, 0.587, 0.114]).view(1, 3, 1, 1)  # RGB-to-grayscale weights of ITU-R BT.601
    for start in range(0, len(images), _RESIZE_BATCH_SIZE):
        part = images[start : start + _RESIZE_BATCH_SIZE].float()
        if part.shape[1] == 3 and channels == 1:
            part = (part * weights).sum(1, keepdim=True)
        part = functional.interpolate(part, (height, width), mode="bilinear", antialias=True)
        resized[start : start + _RESIZE_BATCH_SIZE] = part.round().clamp(0, 255).expand(-1, channels, -1, -1)
    return resized


def _convert_table(data: Data, common: TablePreprocessing, units: UnitCheck | None) -> ConvertedData:
    """Encode a table with the agreed preprocessing, or raise `DataError` if it does not fit."""
    if data.preparation.get("kind") != "table":
        raise DataError(
            f"the network trains on a table with the target column {common.target!r}, but this peer's data is not a "
            "table"
        )
    from p2pfl.data.tables.encoding.samples import encode_dataset, with_task

    as_numbers = with_codes_as_numbers(data, numeral_codes(data))
    if common.columns == with_column_digest(decode_table_preprocessing(as_numbers.preparation)).columns:
        data = as_numbers
    data = with_codes_as_numbers(data, common.numeric_columns)
    is_own_task = data.task == common.task
    data = with_task(data, common.task)
    local = decode_table_preprocessing(data.preparation)
    is_too_wide = common.columns == with_column_digest(local).columns
    if is_too_wide:
        columns = without_guesses(local).columns
        columns = with_packed_scales(columns, common.packed_scales) if common.packed_scales else columns
        common = msgspec.structs.replace(common, columns=columns, packed_scales=msgspec.UNSET)
    if local == common and is_own_task:
        return ConvertedData(data)
    if common.is_skewed and _has_negative_targets(data, local):
        raise DataError(
            f"this peer has negative values of the target {common.target!r}, but the network's model predicts none. "
            "Correct or remove these rows, or start a new run together with this peer."
        )
    local = _respell_table(_with_texts_as_agreed(data, local, common), common)
    _check_table_fits(data, local, common, [*check_scales(data, common, units)] if units else [])
    constant_notes = tuple(constant_column_notes(data, common))
    with_own_classes = msgspec.structs.replace(common, labels=data.labels)
    data, notes = _align_classes(
        replace(encode_dataset(data, with_own_classes), preparation=msgspec.to_builtins(common)), common.labels
    )
    notes += tuple(_unknown_category_notes(local, common))
    notes += constant_notes
    if not is_own_task:
        notes += (f"the network uses the target {common.target!r} for {common.task}. To change that, add --task.",)
    missing_columns = _columns_only_in(common, local)
    if missing_columns:
        notes += (
            "this peer's table lacks these columns, so it trains with their values treated as missing: "
            f"{format_names(missing_columns)}",
        )
    unused = _columns_only_in(local, common)
    if unused:
        reason = "the table is too wide for words" if is_too_wide else "fewer than half of the members can use them"
        notes += (f"these columns are ignored because {reason}: {format_names(unused)}",)
    return ConvertedData(data, notes)


def _check_table_fits(
    data: Data, local: TablePreprocessing, common: TablePreprocessing, findings: Sequence[ScaleFinding]
) -> None:
    """Raise `DataError` if the columns, classes or scales of a table conflict with the agreed ones."""
    own = _describe_table(local, with_names(declared_units(data), local.numeric_columns))
    differences = find_differences(own, _describe_table(common, dict(common.units or ())), "this peer")
    reasons = [found.describe("the network") for found in differences if found.is_error]
    if local.task == common.task:
        reasons += _class_errors(data, common.labels)
    if reasons or findings:
        lines = [f"this peer{join_reasons(reasons)}"] if reasons else []
        refusal = (
            f" left, because it seems to use another unit or other codes in column "
            f"{format_names([repr(finding.column) for finding in findings])}. Start it again with the option that it "
            "has printed, to convert or confirm the column."
        )
        may_send = bool(findings) and "columns" in data.measured
        error = SchemaMismatch("\n".join([*lines, *describe_findings(findings)]), refusal if may_send else "")
        raise error.resolved_by({} if reasons else finding_remedies(findings))
    if not common.width:
        raise DataError(
            "no input column is usable, because every category is too rare to be disclosed to other peers. Declare "
            "the categories explicitly, for example with --column city=oslo,rome."
        )


def _unknown_category_notes(local: TablePreprocessing, common: TablePreprocessing) -> Iterator[str]:
    """Yield a note for each column whose categories the agreed preprocessing lacks entirely, or names differently."""
    agreed_categories = {
        column.name: column.categories
        for column in common.columns
        if isinstance(column, CategoricalColumn) and not column.is_hashed
    }
    for column in local.columns:
        if not isinstance(column, CategoricalColumn) or column.name not in agreed_categories:
            continue
        known = {*agreed_categories[column.name], MISSING}  # an unknown category is encoded like an empty cell
        unknown = [value for value in column.categories if value not in known]
        pairs = pair_values(column.categories, agreed_categories[column.name])
        if unknown and (pairs or known.isdisjoint({*column.categories} - {MISSING})):
            advice = recode_advice(column.name, pairs, "this peer")
            note = (
                f"column {column.name} contains categories that the network does not use and treats as unknown: "
                f"{format_names(unknown)}"
            )
            yield f"{note}. {advice}" if advice else note


def _columns_only_in(table: TablePreprocessing, other: TablePreprocessing) -> list[str]:
    other_names = {column.name for column in other.columns}
    return [column.name for column in table.columns if column.name not in other_names]


def _has_negative_targets(data: Data, local: TablePreprocessing) -> bool:
    rows = data.train.rows
    return rows is not None and not local.labels and bool((rows.frame[rows.schema.names("target")[0]] < 0).any())


def _with_texts_as_agreed(data: Data, local: TablePreprocessing, common: TablePreprocessing) -> TablePreprocessing:
    """Return `local` with the texts that the network uses, although this peer would ignore them or read dates."""
    agreed = [each.name for each in common.columns if isinstance(each, CategoricalColumn)]
    spare = data.train.rows.spare_texts if data.train.rows else ()
    from_text = [each.name for each in local.columns if isinstance(each, NumericColumn) and each.from_text]
    texts = {name: CategoricalColumn(name, ()) for name in (*from_text, *spare) if find_name(name, agreed)}
    return msgspec.structs.replace(local, columns=tuple(({each.name: each for each in local.columns} | texts).values()))


def _respell_table(local: TablePreprocessing, common: TablePreprocessing) -> TablePreprocessing:
    """Return `local` with its columns, target and categories spelled as in `common`, and in unchanged order."""
    *names, target = respell(local.names, common.names)
    categories = {column.name: column.categories for column in common.columns if isinstance(column, CategoricalColumn)}
    columns = tuple(
        msgspec.structs.replace(column, name=name)
        if isinstance(column, NumericColumn)
        else CategoricalColumn(name, respell(column.categories, categories.get(name, ())))
        for name, column in zip(names, local.columns, strict=True)
    )
    return msgspec.structs.replace(local, columns=columns, target=target)


def _describe_table(table: TablePreprocessing, units: dict[str, str]) -> PeerSchema:
    columns = tuple(map(InputColumnSchema.of, table.columns))
    return PeerSchema("table", table.task, columns=columns, target=table.target, units=units)


def validation_keys(samples: Examples, local: Data, converted: Data) -> Examples:
    """Return converted samples with the inputs whose hashes select the validation rows.

    A table's rows are hashed after rounding them at the local scale and then at the agreed one. Other rounding would
    change the validation rows of a stored run.
    """
    if local.preparation == converted.preparation or local.preparation.get("kind") != "table" or samples.rows is None:
        return samples
    from p2pfl.data.tables.encoding.preprocessing import decode_inputs, encode_inputs
    from p2pfl.data.tables.encoding.samples import sample_cells

    own, common = (decode_table_preprocessing(data.preparation) for data in (local, converted))
    if own.hashed_width or common.word_width:
        return samples
    cells = decode_inputs(encode_inputs(sample_cells(samples, own, own.names), own, "mean"), own)
    cells = cells.set_axis([*respell([*cells.columns], common.names)], axis=1)
    return samples.with_tensors(torch.from_numpy(encode_inputs(cells, common, "mean")), samples.targets)
