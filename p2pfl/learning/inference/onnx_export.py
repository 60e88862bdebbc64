"""Exports a saved model to ONNX together with its preprocessing, and checks the result against `predict`."""

import contextlib
import io
import json
from collections.abc import Iterator
from typing import Any, TypeAlias

import numpy as np
import pandas as pd
import torch
from PIL.Image import fromarray
from torch import nn

from p2pfl.data.images.decoding import prepare_image
from p2pfl.data.tables import preprocessing
from p2pfl.data.tables.preprocessing import NumericColumn, TablePreprocessing
from p2pfl.errors import MissingExtra, ModelError, suppress_warnings
from p2pfl.learning.decision import decide
from p2pfl.learning.inference import predict
from p2pfl.learning.inference.predictor import Prediction, class_probabilities
from p2pfl.printable import printable, without_period
from p2pfl.specs.matching import unused_name

try:
    import onnx
    import onnxruntime
    import onnxscript  # noqa: F401  # PyTorch's exporter needs it
    from onnx import TensorProto, helper
except ImportError as error:
    raise MissingExtra("onnx", "the packages for ONNX export") from error

_Case: TypeAlias = tuple[dict[str, Any], list[Prediction]]  # the inputs of the ONNX file, and what `predict` returns

TOLERANCE = 1e-5
_OPSET = 18
_PREFIX = "p2pfl/"  # keeps the names inside the graph apart from the column names
_CHECKED_ROWS = 64
_PILLOW_ONE = 1 << 22  # Pillow resizes with fixed-point weights of this precision


class _Pipeline(nn.Module):
    """A model with the steps around it that PyTorch can express: resizing, the decision rule and the target's unit."""

    def __init__(self, model: predict.SavedModel, table: TablePreprocessing | None, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.module, self.facts = model.build(shape, len(model.facts.labels) or 1), model.facts
        self.table, self.shape = table, shape

    def forward(self, inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
        if self.table is None:
            inputs = _resize(_resize(inputs.permute(0, 3, 1, 2), self.shape[2]).mT, self.shape[1]).mT.float() / 255
        outputs = self.module(inputs.to(next(self.parameters()).dtype)).double()
        if self.facts.task != "regression":
            return decide(probabilities := outputs.softmax(1), self.facts.decision_weights), probabilities
        std, mean = outputs.new_tensor((self.table.target_std, self.table.target_mean) if self.table else (1, 0))
        return (outputs.flatten(1).squeeze(1) * std + mean,)


def _resize(pixels: torch.Tensor, size: int) -> torch.Tensor:
    """Resize the last dimension exactly like Pillow's bilinear filter, whose rounding ONNX's Resize does not match."""
    sources = torch.arange(pixels.shape[-1]).double().unsqueeze(1) + 0.5
    scale = (sources[-1] + 0.5) / size
    weights = (1 - (sources - (torch.arange(size).double() + 0.5) * scale).abs() / scale.clamp(min=1)).clamp(min=0)
    weights = (weights / weights.sum(0) * _PILLOW_ONE + 0.5).floor()
    return (pixels.double() @ weights / _PILLOW_ONE + 0.5).floor().clamp(max=255)


def export_onnx(model: predict.SavedModel) -> tuple[bytes, float]:
    """Return an ONNX file that takes raw columns or pixels, and its largest deviation from `predict` on test inputs.

    Raises:
        ModelError: The model cannot be exported, or the deviation exceeds `TOLERANCE`.
    """
    kind, advice = model.facts.preparation.get("kind"), "Add --card-only, and use the model through p2pfl.load_model."
    if kind not in ("table", "image") or not (model.facts.labels or model.facts.task == "regression"):
        raise ModelError(f"{model.name} was not trained on a table or on images, so it cannot be exported. {advice}")
    table = preprocessing.decode_table_preprocessing(model.facts.preparation) if kind == "table" else None
    cases = [*(_table_cases(model, table) if table else _image_cases(model))]
    image = None if table else predict.input_image_shape(model)
    shape = (image.channels, image.height, image.width) if image else (table.width if table else 0,)
    pipeline = _Pipeline(model, table, shape).eval()
    try:
        file = _convert(pipeline).SerializeToString()
        options = onnxruntime.SessionOptions()
        options.log_severity_level = 4  # errors are raised anyway
        session = onnxruntime.InferenceSession(file, options, providers=["CPUExecutionProvider"])
        deviation = np.max([_deviation(pipeline, session.run(None, feed), expected) for feed, expected in cases])
    except Exception as error:  # tracing runs the user's code, and the ONNX libraries have no common error type
        reason = printable(str(error.__cause__ or error).strip().partition("\n")[0][:200])
        raise ModelError(f"cannot convert {model.name} to ONNX: {without_period(reason)}. {advice}") from error
    if not deviation <= TOLERANCE:
        raise ModelError(f"in ONNX, {model.name} differs from p2pfl predict by {deviation:.1g}. {advice}")
    return file, float(deviation)


def _convert(pipeline: _Pipeline) -> onnx.ModelProto:
    table, labels = pipeline.table, pipeline.facts.labels
    example = torch.zeros(2, table.width) if table else torch.zeros(2, 37, 41, pipeline.shape[0], dtype=torch.uint8)
    sizes = dict(enumerate(["batch"] if table else ["batch", "height", "width"]))
    with suppress_warnings(), contextlib.redirect_stderr(io.StringIO()):  # a failed trace prints its graph
        program: Any = torch.onnx.export(
            pipeline, (example,), dynamo=True, dynamic_shapes=(sizes,), opset_version=_OPSET, verbose=False
        )
    model = onnx.compose.add_prefix(program.model_proto, _PREFIX)
    model.opset_import.append(helper.make_opsetid("ai.onnx.ml", 2))
    graph, nodes = model.graph, list[onnx.NodeProto]()

    def add(operation: str, *inputs: Any, output: str = "", **attributes: Any) -> str:
        """Append a node whose inputs are names or constants, and return the name of its output."""
        names = [
            each if isinstance(each, str) else add("Constant", value=onnx.numpy_helper.from_array(np.array(each)))
            for each in inputs
        ]
        output, domain = output or f"{_PREFIX}{len(nodes)}", "ai.onnx.ml" if operation == "LabelEncoder" else ""
        nodes.append(helper.make_node(operation, names, [output], domain=domain, **attributes))
        return output

    inner, features = graph.input.pop(), []
    for column in table.columns if table else ():
        is_number = isinstance(column, NumericColumn)
        dtype = TensorProto.DOUBLE if is_number else TensorProto.STRING  # float32 cannot hold a timestamp
        graph.input.append(helper.make_tensor_value_info(column.name, dtype, ["batch"]))
        cells = add("Unsqueeze", column.name, [1])
        if isinstance(column, NumericColumn):
            scaled = add("Div", add("Sub", cells, column.mean), column.std)
            encoded = add("Where", add("Less", add("Abs", scaled), np.inf), scaled, 0.0)
        else:
            keys, indices = _spellings(column.categories)
            index = add("LabelEncoder", cells, keys_strings=keys, values_int64s=indices, default_int64=-1)
            encoded = add("Equal", index, np.arange(len(column.categories)))
        features.append(add("Cast", encoded, to=TensorProto.FLOAT))
    if table:
        add("Concat", *features, axis=1, output=inner.name)
    else:
        graph.input.append(helper.make_value_info("pixels", inner.type))
        add("Identity", "pixels", output=inner.name)
    nodes += graph.node
    names = ["label", "probabilities"] if len(graph.output) > 1 else ["value"]
    for name, result in zip(names, graph.output, strict=True):
        source, result.name = result.name, unused_name(name, [each.name for each in graph.input])
        if name == "label":
            add("LabelEncoder", source, output=result.name, keys_int64s=[*range(len(labels))], values_strings=labels)
            result.type.tensor_type.elem_type = TensorProto.STRING
        else:
            add("Identity", source, output=result.name)
    graph.ClearField("node")
    graph.node.extend(nodes)
    _remove_stack_traces(graph)
    helper.set_model_props(model, {"classes": json.dumps(labels)})
    return model


def _remove_stack_traces(graph: onnx.GraphProto) -> None:
    """Remove the exporter's annotations, which contain local paths and source code."""
    for part in (graph, *graph.node, *graph.value_info, *graph.output, *graph.initializer):
        part.ClearField("metadata_props")
    for branch in (attribute.g for node in graph.node for attribute in node.attribute if attribute.HasField("g")):
        _remove_stack_traces(branch)


def _spellings(categories: tuple[str, ...]) -> tuple[list[str], list[int]]:
    """Return the usual spellings of the categories and of an empty cell, with the indices that `predict` gives them."""
    texts = {spell(name) for name in categories for spell in (str, str.lower, str.upper, str.title, str.capitalize)}
    numbers = pd.to_numeric(pd.Series(categories), errors="coerce").dropna().astype(float).astype(str)
    keys = sorted({*texts, *numbers, *numbers.str.removesuffix(".0"), ""})
    return keys, preprocessing.category_indices(pd.Series([key or None for key in keys]), categories).tolist()


def _table_cases(model: predict.SavedModel, table: TablePreprocessing) -> Iterator[_Case]:
    """Yield batches of random rows with missing values and unknown categories."""
    random = np.random.default_rng(0)
    for rows in (1, _CHECKED_ROWS):
        feed = {
            column.name: np.where(random.random(rows) < 0.1, np.nan, random.normal(column.mean, column.std, rows))
            if isinstance(column, NumericColumn)
            else random.choice(np.array([*column.categories, "", "(unknown)"], dtype=object), rows)
            for column in table.columns
        }
        inputs = preprocessing.encode_inputs(pd.DataFrame(feed).mask(lambda frame: frame == ""), table)
        yield feed, predict.predict_rows(model, torch.from_numpy(inputs), len(table.labels), table)


def _image_cases(model: predict.SavedModel) -> Iterator[_Case]:
    """Yield batches of random images in the model's size, in a larger one and in a smaller one."""
    random, shape = np.random.default_rng(0), predict.input_image_shape(model)
    for count, height, width in ((3, shape.height, shape.width), (1, 2 * shape.height + 1, 3 * shape.width), (2, 5, 7)):
        pixels = random.integers(0, 256, (count, height, width, shape.channels), dtype=np.uint8)
        images = [
            prepare_image(fromarray(each.squeeze()), shape.channels, shape.height, shape.width) for each in pixels
        ]
        inputs = torch.from_numpy(np.stack(images))
        yield {"pixels": pixels}, predict.predict(model, inputs, len(model.facts.labels), model.facts.task)


def _deviation(pipeline: _Pipeline, outputs: list[Any], expected: list[Prediction]) -> Any:
    """Return the largest difference in probability, or in value relative to its size or the target's spread."""
    if len(outputs) == 1:
        values, spread = (
            np.array([each["value"] for each in expected]),
            pipeline.table.target_std if pipeline.table else 1,
        )
        return np.max(np.abs(outputs[0] - values) / np.maximum(np.abs(values), spread))
    probabilities = [class_probabilities(each, pipeline.facts.labels) for each in expected]
    is_label_wrong = outputs[0].tolist() != [each["label"] for each in expected]
    return max(np.abs(outputs[1] - probabilities).max(), is_label_wrong)
