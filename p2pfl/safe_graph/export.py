"""Converts a scientist's PyTorch module or loss function into a safe graph.

The module is traced once with `torch.export`. Operations on the allowlist are kept intact, which is fastest. Other
operations are decomposed into simpler ones.
"""

import io
import logging
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stderr
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import fx, nn
from torch.export import Dim, ExportedProgram

from p2pfl.errors import ModelError, ProtocolError, suppress_warnings
from p2pfl.safe_graph.graph import SafeGraph
from p2pfl.safe_graph.replacements import suggest_replacement
from p2pfl.safe_graph.shape_inference import find_cross_sample_call
from p2pfl.safe_graph.translation import GraphTranslator, is_in_place, operation_name, unsupported_calls
from p2pfl.torch_fallbacks import is_batch_norm

Loss: TypeAlias = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
_TRACE_BATCH_SIZE = 3  # batch size for tracing; PyTorch treats a size of 0 or 1 as a constant


def export(model: nn.Module, example: torch.Tensor) -> tuple[SafeGraph, dict[str, torch.Tensor]]:
    """Trace a PyTorch module and return its safe graph and its initial weights.

    Args:
        model: The module to export, which is not modified. Parameters that do not require gradients stay frozen.
        example: An input batch in the format of the owners' data, of shape [samples, …]. Its values and batch size do
            not matter.

    Raises:
        ModelError: PyTorch cannot trace the model, or the model uses an operation that is not allowed. The message
            gives the location and a fix.
    """
    for name, module in model.named_modules():
        if is_batch_norm(module):
            raise ModelError(
                f"{name or 'the model'} is a {type(module).__name__}, which mixes the samples of a batch. Use "
                "GroupNorm instead."
            )
    if not example.ndim or not len(example):
        raise ModelError(
            "the example input contains no samples. Pass a tensor of shape [samples, …] with at least one sample."
        )
    inputs = example[:1].expand(_TRACE_BATCH_SIZE, *example.shape[1:]).clone()
    with _training_mode(model):
        program = _trace(model, (inputs,), ({0: Dim.AUTO},))
    translation, graph = _translate(program, dict(model.named_parameters(remove_duplicate=False)))
    mixing_index = find_cross_sample_call(graph)
    if mixing_index is not None:
        problem = (
            f"{graph.calls[mixing_index].operation}{_source_location(translation.nodes[mixing_index])} may mix "
            "samples of a batch"
            if mixing_index < len(graph.calls)
            else "the model's output does not have one row per sample"
        )
        raise ModelError(
            f"{problem}, but data owners need per-sample gradients to protect each sample. Make forward() process each "
            "row of its input independently."
        )
    return graph, translation.weights


def export_loss(loss: Loss, outputs: torch.Tensor | None = None, targets: torch.Tensor | None = None) -> SafeGraph:
    """Trace a loss function of (outputs, targets) that returns the mean loss, and return its safe graph.

    Args:
        outputs, targets: Example arguments. If omitted, class indices are tried as targets first, and then float
            targets with the same shape as the outputs.

    Raises:
        ModelError: The loss cannot be exported (see `export`), or it contains its own tensors.
    """
    if outputs is not None and targets is not None:
        pairs = [(outputs, targets)]
    else:
        example_outputs = torch.linspace(0.1, 0.9, _TRACE_BATCH_SIZE * 10).view(_TRACE_BATCH_SIZE, 10)
        pairs = [(example_outputs, torch.arange(_TRACE_BATCH_SIZE)), (example_outputs, example_outputs.clone())]
    for attempt, pair in enumerate(pairs, 1):
        try:
            program = _trace(_Function(loss), pair, tuple(dict.fromkeys(range(p.ndim), Dim.AUTO) for p in pair))
            translation, graph = _translate(program, {})
        except ModelError:
            if attempt == len(pairs):
                raise
        else:
            if translation.weights:
                raise ModelError(
                    "the loss contains its own tensors, which cannot be sent to the data owners; leave out class "
                    "weights"
                )
            return graph
    raise AssertionError("unreachable: the last attempt returns or raises")


class _Function(nn.Module):
    def __init__(self, function: Loss) -> None:
        super().__init__()
        self._function = function

    def forward(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return self._function(outputs, targets)


@contextmanager
def _training_mode(model: nn.Module) -> Iterator[None]:
    """Temporarily put a model in training mode, so that dropout is traced. The graph disables it in evaluation."""
    previous_modes = {module: module.training for module in model.modules()}
    model.train()
    try:
        yield
    finally:
        for module, training in previous_modes.items():
            module.training = training


def _trace(model: nn.Module, inputs: tuple[torch.Tensor, ...], dynamic_shapes: tuple[Any, ...]) -> ExportedProgram:
    try:
        with suppress_warnings(), _suppress_trace_output():  # PyTorch emits warnings about its own internals
            return torch.export.export(model, inputs, dynamic_shapes=dynamic_shapes)
    except Exception as error:  # both user code and PyTorch can raise any exception
        raise ModelError(
            f"PyTorch cannot trace the model{_error_location(error)}: {_explain_trace_error(error)}"
        ) from error


@contextmanager
def _suppress_trace_output() -> Iterator[None]:
    """Suppress the hundreds of lines that PyTorch prints when it fails to trace a program."""
    log = logging.getLogger("torch.fx.experimental.symbolic_shapes")
    was_disabled, log.disabled = log.disabled, True
    try:
        with redirect_stderr(io.StringIO()):
            yield
    finally:
        log.disabled = was_disabled


def _error_location(error: BaseException) -> str:
    """Describe the file and line of user code that raised an error, or return an empty string if unknown."""
    library_prefixes = (str(Path(torch.__file__).parent), str(Path(__file__).parent), "<")
    frames = [
        frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith(library_prefixes)
    ]
    frames = [frame for frame in frames if "/contextlib.py" not in frame.filename]
    if not frames or frames[-1].name in ("export", _trace.__name__):
        return ""
    return f" at {Path(frames[-1].filename).name}, line {frames[-1].lineno}, `{frames[-1].line}`"


def _explain_trace_error(error: BaseException) -> str:
    text = f"{type(error).__name__} {error}"
    if "DataDependent" in text or "data-dependent" in text:
        return (
            "its control flow depends on tensor values, but a graph must run the same operations for every input. "
            "Use torch.where instead of if, and avoid .item(), .tolist() and nonzero()."
        )
    if "fake tensor" in text:
        return "it modifies stored tensors in place. Use only out-of-place operations in forward()."
    return str(error).strip().partition("\n")[0][:200] or type(error).__name__


def _translate(program: ExportedProgram, parameters: Mapping[str, nn.Parameter]) -> tuple[GraphTranslator, SafeGraph]:
    if unsupported_calls(program):
        program = _decompose_unsupported(program)
    translation = GraphTranslator(program, parameters)
    graph = translation.build_graph()
    try:
        return translation, SafeGraph.of_json(graph.to_json())
    except ProtocolError as error:
        raise ModelError(f"cannot convert the model to a safe graph: {error}") from error


def _decompose_unsupported(program: ExportedProgram) -> ExportedProgram:
    """Decompose the operations that are not on the allowlist. Raise `ModelError` if any of them remains."""
    for _ in range(3):  # a decomposition can itself contain unsupported operations
        nodes = unsupported_calls(program)
        if not nodes:
            return program
        unsupported_targets = {node.target for node in nodes}
        if any(isinstance(target, torch._ops.HigherOrderOperator) for target in unsupported_targets):
            break  # decomposing a no_grad block would enable gradients inside it
        decompositions = torch.export.default_decompositions()
        table = {target: decompositions[target] for target in unsupported_targets if target in decompositions}
        if not table and not any(map(is_in_place, nodes)):
            break  # decomposition would have no effect
        program = program.run_decompositions(table)
    remaining_nodes = unsupported_calls(program)
    if remaining_nodes:
        name = operation_name(remaining_nodes[0])
        raise ModelError(
            f"the operation {name}{_source_location(remaining_nodes[0])} is not allowed in a safe graph. "
            f"{suggest_replacement(name)}"
        )
    return program


def _source_location(node: fx.Node) -> str:
    """Describe the file and line of user code that produced an FX node, or return an empty string if unknown."""
    lines = str(node.meta.get("stack_trace", "")).strip().splitlines()
    user_frames = [
        index for index, line in enumerate(lines) if line.lstrip().startswith("File ") and "/torch/" not in line
    ]
    if not user_frames:
        return ""
    file, line = lines[user_frames[-1]].split(", ")[:2]
    return f" ({Path(file.strip().removeprefix('File ').strip(chr(34))).name}, {line})"
