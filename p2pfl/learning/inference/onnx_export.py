"""Exports a saved model to ONNX together with its preprocessing, and checks the result against `predict`."""

import contextlib
import io
import json
from collections.abc import Iterator
from typing import Any

import msgspec
import numpy as np
import pandas as pd
import torch
from PIL.Image import fromarray
from torch import nn
from torch.onnx.ops import symbolic

from p2pfl.data.images.decoding import prepare_image
from p2pfl.data.tables.declarations.reading_rules import ReadingRules
from p2pfl.data.tables.declarations.specification import InputColumn
from p2pfl.data.tables.encoding import preprocessing
from p2pfl.data.tables.encoding.features import list_features
from p2pfl.data.tables.encoding.preprocessing import NumericColumn, TablePreprocessing
from p2pfl.data.tables.encoding.words import WORD_PATTERN, word_buckets
from p2pfl.errors import MissingExtra, ModelError, suppress_warnings
from p2pfl.learning.decision import decide
from p2pfl.learning.inference import predict
from p2pfl.learning.inference.onnx_runtime import import_onnxruntime
from p2pfl.learning.inference.predictor import Prediction, class_probabilities
from p2pfl.printable import printable
from p2pfl.runtime.resources import available_cores
from p2pfl.specs.matching import unused_name

try:
    onnxruntime = import_onnxruntime()
    from onnxscript import ir
except ImportError as error:
    raise MissingExtra("onnx", "the packages for ONNX export, which need Python 3.14,") from error

_TOLERANCE = 1e-5
_LETTER_CASES = (str, str.lower, str.upper, str.title, str.capitalize)  # ONNX needs a key for each spelling
_LOWERCASE, _TOKENIZER = "StringNormalizer", "Tokenizer"
_SAMPLE_TEXTS = (" It works,  and 2 more: größer 好评!", " ".join(map(str, range(200))))
_PILLOW_ONE = 1 << 22  # Pillow resizes with fixed-point weights of this precision
_ADVICE = "To write only the model card, add --card-only. The model still works with p2pfl.load_model."


class _Pipeline(nn.Module):
    """A model from raw columns or pixels to its answers. PyTorch has no strings, so they are traced as integers."""

    def __init__(self, model: predict.SavedModel, table: TablePreprocessing | None, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.module = model.build(shape, len(model.facts.labels) or 1)
        self.facts = model.facts
        self.table = table
        self.shape = shape

    def forward(self, raw: list[torch.Tensor]) -> tuple[torch.Tensor, ...]:
        inputs = _encode(raw, self.table) if self.table else _resize(raw[0].permute(0, 3, 1, 2), *self.shape[1:]) / 255
        outputs = self.module(inputs.to(next(self.parameters()).dtype)).double()
        if self.facts.task == "regression":
            std, mean = outputs.new_tensor((self.table.target_std, self.table.target_mean) if self.table else (1, 0))
            return (outputs.flatten(1).squeeze(1) * std + mean,)
        probabilities, labels = outputs.softmax(1), [*self.facts.labels]
        index = decide(probabilities, self.facts.decision_weights)
        return _look_up(index, keys_int64s=[*range(len(labels))], values_strings=labels), probabilities


def _look_up(keys: torch.Tensor, **table: Any) -> torch.Tensor:
    """Trace a lookup from strings to integers or back. An unknown string becomes -1."""
    return symbolic("ai.onnx.ml::LabelEncoder", [keys], table, dtype=keys.dtype, shape=keys.shape, version=2)


def _encode(columns: list[torch.Tensor], table: TablePreprocessing) -> torch.Tensor:
    """Encode columns like `encode_inputs`."""
    texts = [(values, each.word_slots) for values, each in zip(columns, table.columns, strict=True) if each.word_slots]
    words = [word_buckets(_word_keys(*text), index).float() for index, text in enumerate(texts)]
    if table.width == table.word_width:
        return torch.cat(words, 1)
    features, start = _encode_features(columns, table), table.width - table.hashed_width
    return torch.cat([features[:, :start], *words, features[:, start:]], 1) if words else features


def _word_keys(texts: torch.Tensor, slots: int) -> torch.Tensor:
    """Return the hashes of the first `slots` words of each text, padded with zeros to the shape [rows, slots].

    This is `word_keys` of the table encoding, expressed in ONNX operators.
    """
    # The number of words is unknown while tracing, so declare one per row. `_convert` later removes this shape.
    placeholder_shape = (texts.shape[0], 1)
    tokenizer_options: dict[str, Any] = {"mark": 0, "mincharnum": 1, "pad_value": "", "tokenexp": WORD_PATTERN}
    words = symbolic(
        f"com.microsoft::{_TOKENIZER}",
        [_lowercase(texts)],
        tokenizer_options,
        dtype=texts.dtype,
        shape=placeholder_shape,
        version=1,
    )
    hashes = _hash(words).long()

    # Padding and then cutting gives exactly `slots` columns for any number of words.
    padding = hashes.new_zeros(texts.shape[0], slots)
    return torch.cat([hashes, padding], dim=1)[:, :slots]


def _lowercase(texts: torch.Tensor) -> torch.Tensor:
    """Trace the ONNX operator that converts texts to lowercase."""
    options: dict[str, Any] = {"case_change_action": "LOWER", "locale": "C"}
    return symbolic(f"::{_LOWERCASE}", [texts], options, dtype=texts.dtype, shape=texts.shape)


def _hash(texts: torch.Tensor) -> torch.Tensor:
    """Trace `text_key` for texts in lowercase."""
    options: dict[str, Any] = {"positive": 0}
    return symbolic("com.microsoft::MurmurHash3", [texts], options, dtype=torch.int32, shape=texts.shape, version=1)


def _encode_features(columns: list[torch.Tensor], table: TablePreprocessing) -> torch.Tensor:
    """Trace `list_features`. Numbers are scaled in float64, because float32 cannot hold a timestamp."""
    cells: dict[tuple[int, bool], torch.Tensor] = {}
    positions_by_function: dict[Any, list[int]] = {}
    features = [*list_features(table)]
    for position, (function, source, _, _, uses_keys) in enumerate(features):
        positions_by_function.setdefault(function, []).append(position)
        if (source, uses_keys) not in cells:
            cells[source, uses_keys] = _to_numbers(columns[source], table.columns[source], uses_keys)
    stacked = torch.stack(list(cells.values()), 1)
    slots = {key: slot for slot, key in enumerate(cells)}
    parts = []
    for function, positions in positions_by_function.items():
        chosen = [features[position] for position in positions]
        a, b = torch.tensor([(each.a, each.b) for each in chosen], dtype=torch.float64).T
        parts.append(function(torch, stacked[:, [slots[each.column, each.uses_keys] for each in chosen]], a, b).float())
    return torch.cat(parts, 1)[:, np.argsort(np.concatenate([*positions_by_function.values()])).tolist()]


def _to_numbers(values: torch.Tensor, column: InputColumn, uses_keys: bool) -> torch.Tensor:
    """Trace the conversion of a raw column to the cells of a `Feature`."""
    if isinstance(column, NumericColumn):
        for code in column.gap_codes:
            values = values.masked_fill(values == values.new_tensor(code), torch.nan)
        return values
    if uses_keys and column.has_words:
        return _word_keys(values, column.word_slots).double().sum(1)
    if uses_keys:
        return _hash(_lowercase(values)).double()
    names = {spell(name) for name in column.categories for spell in _LETTER_CASES}
    numbers = pd.to_numeric(pd.Series(column.categories), errors="coerce").dropna().astype(float)
    names |= {format(number, style) for number in numbers for style in ("", ".15g", ".2f")}
    keys = sorted({"", *(key for name in names for key in (name, f" {name}", f"{name} ", f" {name} "))})
    indices = preprocessing.category_indices(pd.Series([key or None for key in keys]), column.categories)
    return _look_up(values, keys_strings=keys, values_int64s=indices.tolist()).double()


def _resize(pixels: torch.Tensor, height: int, width: int) -> torch.Tensor:
    """Resize like Pillow, which rounds after each axis. Newer versions start with the height if that shrinks most."""
    resized = _resize_rows(_resize_rows(pixels, width).mT, height).mT
    probe = fromarray(np.random.default_rng(0).integers(0, 256, (64, 16), dtype=np.uint8))
    if probe.resize((15, 15)) != probe.resize((15, 64)).resize((15, 15)):
        rows, columns = torch.full((), pixels.shape[2] - height), torch.full((), pixels.shape[3] - width)
        resized = _resize_rows(_resize_rows(pixels.mT, height).mT, width).where(rows > 2 * columns.clamp(0), resized)
    return resized.float()


def _resize_rows(pixels: torch.Tensor, size: int) -> torch.Tensor:
    """Resize the last dimension exactly like Pillow's bilinear filter, which ONNX's Resize does not match."""
    sources = torch.arange(pixels.shape[-1]).double().unsqueeze(1) + 0.5
    scale = (sources[-1] + 0.5) / size
    weights = (1 - (sources - (torch.arange(size).double() + 0.5) * scale).abs() / scale.clamp(min=1)).clamp(min=0)
    weights = (weights / weights.sum(0) * _PILLOW_ONE + 0.5).floor()
    # onnxruntime before 1.26 turns a MatMul here into a fused operation that it lacks for float64.
    return (torch.einsum("nchw,ws->nchs", pixels.double(), weights) / _PILLOW_ONE + 0.5).floor()


def export_onnx(model: predict.SavedModel) -> tuple[bytes, float]:
    """Return an ONNX file and its largest deviation from `predict` on random inputs, or raise `ModelError`."""
    facts = model.facts
    if (kind := facts.preparation.get("kind")) not in ("table", "image"):
        raise ModelError(f"only models of tables and images can be exported, and {model.name} is neither. {_ADVICE}")
    table = preprocessing.decode_table_preprocessing(facts.preparation) if kind == "table" else None
    if table is not None and isinstance(facts.reading, dict):
        try:
            table = msgspec.convert(facts.reading, ReadingRules).without_kept_codes(table)
        except msgspec.ValidationError as error:
            raise ModelError(f"{model.name} has invalid reading rules ({error}). {_ADVICE}") from error
    feeds, inputs = zip(*(_random_rows(table) if table else _random_images(model)), strict=True)
    expected = [predict.predict(model, torch.from_numpy(each), len(facts.labels), facts.task) for each in inputs]
    pipeline = _Pipeline(model, table, inputs[0].shape[1:]).eval()
    try:
        file = _convert(pipeline, feeds[0])
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = available_cores()
        session = onnxruntime.InferenceSession(file, options, providers=["CPUExecutionProvider"])
        results = [session.run(None, feed) for feed in feeds]
    except Exception as error:  # tracing runs the user's code, and the ONNX libraries have no common error type
        reason = printable(str(error.__cause__ or error).strip().partition("\n")[0][:200])
        hint = "If it is a custom model, check that it does not branch on its inputs or call len() on them."
        raise ModelError(f"cannot convert {model.name} to ONNX ({reason}). {hint} {_ADVICE}") from error
    deviation = np.max([_deviation(pipeline, *pair) for pair in zip(results, expected, strict=True)])
    if not deviation <= _TOLERANCE:
        raise ModelError(f"in ONNX, {model.name} differs from p2pfl predict by {deviation:.1g}. {_ADVICE}")
    return file, float(deviation)


def _convert(pipeline: _Pipeline, feed: dict[str, Any]) -> bytes:
    """Trace the pipeline on `feed`, an example array for each input name, and return the serialized ONNX model."""
    # PyTorch has no strings, so integer zeros stand in for a column of texts.
    example = [torch.tensor(np.zeros(len(each), int) if each.dtype == object else each) for each in feed.values()]
    dynamic_axes = {0: "batch"} if pipeline.table else {0: "batch", 1: "height", 2: "width"}
    sizes = [dynamic_axes] * len(feed)
    with suppress_warnings(), contextlib.redirect_stderr(io.StringIO()):  # a failed trace prints its graph
        program: Any = torch.onnx.export(pipeline, (example,), dynamic_shapes=(sizes,), opset_version=18, verbose=False)
    model = program.model
    _name_inputs_and_outputs(model.graph, feed)

    has_words = pipeline.table is not None and pipeline.table.word_width > 0
    for node in model.graph:
        if node.op_type in (_LOWERCASE, _TOKENIZER):
            node.outputs[0].dtype = ir.DataType.STRING
        for value in node.outputs:
            if has_words and not value.is_graph_output():
                value.shape = None  # it may derive from the placeholder shape in `_word_keys`

    ir.passes.common.NameFixPass()(model)  # a column may have the name of a tensor
    ir.passes.common.ClearMetadataAndDocStringPass()(model)  # the exporter records local paths and source code
    model.metadata_props["classes"] = json.dumps(pipeline.facts.labels)
    if pipeline.facts.protection:
        model.metadata_props["privacy"] = str(pipeline.facts.protection)
    return bytes(program.model_proto.SerializeToString())


def _name_inputs_and_outputs(graph: Any, feed: dict[str, Any]) -> None:
    """Name the inputs and outputs of a traced graph, and give the string type to text columns and the label."""
    is_classifier = len(graph.outputs) > 1
    preferred_names = ["label", "probabilities"] if is_classifier else ["value"]
    output_names = [unused_name(name, feed) for name in preferred_names]
    string_names = {name for name, values in feed.items() if values.dtype == object}
    if is_classifier:
        label_name, _ = output_names
        string_names.add(label_name)

    for value, name in zip([*graph.inputs, *graph.outputs], [*feed, *output_names], strict=True):
        value.name = name
        if name in string_names:
            value.dtype = ir.DataType.STRING


def _random_rows(table: TablePreprocessing) -> Iterator[tuple[dict[str, Any], Any]]:
    """Yield batches of rows with missing values and unknown categories, both raw and preprocessed."""
    random = np.random.default_rng(0)
    for rows in (3, 1, 64):
        feed = {
            column.name: np.where(random.random(rows) < 0.1, np.nan, random.normal(column.mean, column.std, rows))
            if isinstance(column, NumericColumn)
            else random.choice(
                np.array([*column.categories, "", "(Unknown)", *_SAMPLE_TEXTS * column.has_words], dtype=object), rows
            )
            for column in table.columns
        }
        yield feed, preprocessing.encode_inputs(pd.DataFrame(feed).mask(lambda frame: frame == ""), table)


def _random_images(model: predict.SavedModel) -> Iterator[tuple[dict[str, Any], Any]]:
    """Yield batches of images that are smaller than, as large as and larger than the model's, raw and preprocessed."""
    random = np.random.default_rng(0)
    shape = predict.input_image_shape(model)
    channels = shape.channels
    height = shape.height
    width = shape.width
    for batch in ((2, 5, 7), (3, height, width), (1, height + 9, width + 7), (1, 3 * height, width + 1)):
        pixels = random.integers(0, 256, (*batch, channels), dtype=np.uint8)
        images = map(fromarray, pixels if channels > 1 else pixels[..., 0])
        yield {"pixels": pixels}, np.stack([prepare_image(image, channels, height, width) for image in images])


def _deviation(pipeline: _Pipeline, outputs: list[Any], expected: list[Prediction]) -> Any:
    """Return the largest difference in probability, 1 for another label, or a regression's relative difference."""
    if len(outputs) == 1:
        std, mean = (pipeline.table.target_std, pipeline.table.target_mean) if pipeline.table else (1, 0)
        values = np.array([each["value"] for each in expected])
        return (np.abs((outputs[0] - mean) / std - values) / np.abs(values).clip(min=1)).max()
    probabilities = [class_probabilities(each, pipeline.facts.labels) for each in expected]
    return max(np.abs(outputs[1] - probabilities).max(), outputs[0].tolist() != [each["label"] for each in expected])
