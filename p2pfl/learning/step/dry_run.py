"""Runs a model and its loss on one batch to report mismatches before the peer starts waiting for other peers."""

import traceback
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any

import torch
from torch import nn

from p2pfl.data.examples import NO_CLASS, Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.nested import describe_tensors, tensors_in
from p2pfl.errors import DataError, ModelError, P2pflError
from p2pfl.learning.devices import is_device_mismatch
from p2pfl.learning.learner import as_class_indices, is_classification
from p2pfl.learning.modules import copy_module, graph_nodes, is_reentrant, preserve_rng_state, try_gradient
from p2pfl.learning.step.evaluation import Evaluator
from p2pfl.learning.step.flat_module import UnsharedTensorSnapshot
from p2pfl.learning.step.loss import BatchLoss, InputConversion
from p2pfl.learning.token_ids import has_token_id_cast
from p2pfl.printable import pluralize, without_period
from p2pfl.recipe.user_code.loading import error_location_for_object
from p2pfl.types import Buffers
from p2pfl.vectors.layout import find_tensor, module_layout

# Pairs of a layer's size attribute and a template that describes the input that the layer expects.
_EXPECTED_INPUT_TEMPLATES = (
    ("in_features", "[…, {}]"),
    ("in_channels", "[batch, {}, …]"),
    ("num_features", "[batch, {}, …]"),
    ("normalized_shape", "[…, {}]"),
    ("input_size", "[…, {}]"),
    ("num_embeddings", "integers from 0 to below {} (not uint8, which is reserved for pixels)"),
)


@dataclass(frozen=True)
class DryRun:
    """What one training batch has shown about a model.

    Attributes:
        modifies_frozen: Whether the forward pass modifies parameters that have `requires_grad=False`, as a teacher
            network that tracks its student does.
        maps_tensor_to_tensor: Whether the model takes one tensor and returns one tensor, from which the loss follows.
        returns_loss: Whether the model computes its own loss.
        loss_parameters: The ids of the tensors that the loss was differentiated for.
        is_reentrant: Whether the model uses reentrant checkpointing.
    """

    modifies_frozen: bool = False
    maps_tensor_to_tensor: bool = True
    returns_loss: bool = False
    loss_parameters: frozenset[int] = frozenset()
    is_reentrant: bool = False


def try_first_batch(
    step: BatchLoss,
    train: Examples | None,
    test: Examples | None,
    batch_size: int,
    *,
    buffers: Buffers = "refuse",
    labels: Sequence[str] = (),
) -> DryRun:
    """Check that the model, the data and the loss are compatible by training and evaluating a copy of the model.

    If the model only accepts converted inputs, `step.conversion` is set. Conversions cover token ids stored as floats,
    measurements stored as integers, and grayscale images without a channel dimension.

    Args:
        step: The model and its loss, with the dtype and device used for training.
        buffers: The recipe's setting for buffers that change during training.
        labels: The class names, if class indices were assigned from this peer's data only.

    Raises:
        ModelError: The model does not accept the inputs. The message includes the expected shape.
        DataError: The targets do not match the outputs.
    """
    try:
        trial = step.for_model(copy_module(step.model))
    except Exception:  # a custom module can raise any exception, and still train without being copied
        return DryRun()
    result = DryRun()
    with preserve_rng_state(step.device):
        if train is not None:
            result = _try_training(trial, train, batch_size, buffers, labels)
        if test is not None:
            _try_evaluation(trial, test, batch_size, labels)
    step.conversion = trial.conversion
    return result


def trial_batch(examples: Examples, batch_size: int) -> tuple[Any, Any]:
    """Return a batch of samples from all over a dataset, or raise `DataError` if the dataset cannot be read."""
    try:
        return examples.batch(
            torch.linspace(0, len(examples) - 1, min(batch_size, len(examples)), dtype=torch.float64).long()
        )
    except P2pflError:
        raise
    except Exception as error:  # a custom dataset can raise any exception
        raise DataError(f"reading a batch of samples failed: {type(error).__name__}: {error}") from error


def _try_training(
    trial: BatchLoss, examples: Examples, batch_size: int, buffers: Buffers, labels: Sequence[str]
) -> DryRun:
    """Run the forward pass, the loss and the gradient on one batch, and explain a failure in the user's terms."""
    model = trial.model.train()
    inputs, targets = trial.prepare(*trial_batch(examples, batch_size))
    frozen = {name: parameter.clone() for name, parameter in model.named_parameters() if not parameter.requires_grad}
    snapshot = UnsharedTensorSnapshot(model, module_layout(model, buffers))
    outputs = run_with_conversions(trial, inputs, targets)
    snapshot.check()
    _check_targets(trial, outputs, targets, examples.classes, labels)
    try:
        loss = trial.compute(outputs, inputs, targets)
    except P2pflError as error:
        if trial.loss is None:
            raise
        raise _loss_error(outputs, targets, error) from error
    except Exception as error:  # a custom loss can raise any exception
        raise _loss_error(outputs, targets, error) from error
    if problem := _describe_invalid_loss(loss, outputs):
        name = getattr(trial.loss, "spec", getattr(trial.loss, "__name__", type(trial.loss).__name__))
        raise DataError(f"the loss function {name} {problem}")
    has_nan_targets = isinstance(examples, LazyExamples) and examples.has_nan_targets
    if has_nan_targets and trial.loss is None and loss.isnan():
        raise DataError("some targets are NaN. Remove these samples, or pass a loss function that ignores them.")
    try:
        try_gradient(loss, model)
    except Exception as error:  # a custom module can raise any exception
        if len(frozen) < len(list(model.parameters())):
            raise ModelError(f"the gradient of the loss cannot be computed: {_first_error_line(error)}") from error
    return DryRun(
        modifies_frozen=any(not torch.equal(find_tensor(model, name), values) for name, values in frozen.items()),
        maps_tensor_to_tensor=(
            not trial.passes_targets and all(isinstance(part, torch.Tensor) for part in (inputs, outputs, targets))
        ),
        returns_loss=trial.own_loss(outputs, targets) is not None,
        loss_parameters=frozenset(id(node.variable) for node in graph_nodes(loss) if hasattr(node, "variable")),
        is_reentrant=is_reentrant(loss),
    )


def _try_evaluation(trial: BatchLoss, examples: Examples, batch_size: int, labels: Sequence[str]) -> None:
    evaluator = Evaluator(trial, examples, batch_size)
    inputs, targets = trial.prepare(*trial_batch(examples, evaluator.safe_batch_size))
    trial.model.eval()
    _check_targets(trial, run_with_conversions(trial, inputs, targets), targets, examples.classes, labels)
    try:
        evaluator.detect_mode()
    except P2pflError:
        raise
    except Exception as error:  # a custom module or loss can raise any exception
        raise ModelError(f"the test loss cannot be computed in evaluation mode: {_first_error_line(error)}") from error


def run_with_conversions(step: BatchLoss, inputs: Any, targets: Any) -> Any:
    """Run the model on a prepared batch and return its outputs. If it needs converted inputs, set `step.conversion`.

    Raises:
        ModelError, DataError: The model does not accept the inputs.
    """
    model = step.model
    if has_token_id_cast(model) and not _is_integer_valued(inputs):
        raise DataError(
            "the model expects token ids, but the inputs are not integers. Store token ids as int64, because uint8 "
            "inputs are treated as pixels."
        )
    try:
        return step.forward(inputs, targets)
    except Exception as error:  # a custom module can raise any exception
        for conversion in _candidate_conversions(model, inputs) if step.conversion is None else ():
            with suppress(Exception):  # only the original error is reported
                outputs = step.forward(conversion(inputs), targets)
                step.conversion = conversion
                return outputs
        given_targets = f" with targets {describe_tensors(targets)}" if step.passes_targets else ""
        hint = (
            ". If one of the keys is the target, name it 'label'."
            if isinstance(inputs, dict) and targets is None
            else ""
        )
        raise ModelError(
            f"{error_location_for_object(model, error)}the model failed on an input batch of {describe_tensors(inputs)}"
            f"{given_targets}{_describe_failed_layer(model, error)}: {without_period(_first_error_line(error))}{hint}"
        ) from error


def _describe_failed_layer(model: nn.Module, error: Exception) -> str:
    """Describe the expected and actual input of the innermost layer in an error's traceback, if its size is known."""
    if is_device_mismatch(error):  # the shape is not the cause
        return ""
    names = {id(layer): name for name, layer in model.named_modules()}
    calls = [frame.f_locals for frame, _ in traceback.walk_tb(error.__traceback__)]
    call = next((call for call in reversed(calls) if id(call.get("self")) in names and call.get("args")), None)
    for attribute, template in _EXPECTED_INPUT_TEMPLATES if call is not None else ():
        assert call is not None
        layer, size = call["self"], getattr(call["self"], attribute, None)
        if size is not None:
            size = ", ".join(map(str, size)) if isinstance(size, tuple) else size
            subject = f"layer {names[id(layer)]!r}" if names[id(layer)] else "model"
            return (
                f". The {subject} ({type(layer).__name__}) expects {template.format(size)} but received "
                f"{describe_tensors(call['args'][0])}"
            )
    return ""


def _candidate_conversions(model: nn.Module, inputs: Any) -> Iterator[InputConversion]:
    """Yield candidate input conversions that change the dtype, the shape, or both."""
    if not isinstance(inputs, torch.Tensor):
        return
    casts: list[InputConversion] = [_identity]
    reshapes: list[InputConversion] = [_identity]
    if not inputs.is_floating_point():
        casts.append(partial(torch.Tensor.to, dtype=next((p.dtype for p in model.parameters()), torch.float32)))
    elif _is_integer_valued(inputs):
        casts.append(torch.Tensor.long)
    if inputs.ndim == 3:
        reshapes.append(partial(torch.unsqueeze, dim=1))  # a grayscale image without a channel dimension
    for reshape, cast in product(reshapes, casts):
        if (reshape, cast) != (_identity, _identity):
            yield partial(_convert_inputs, reshape=reshape, cast=cast)


def _identity(inputs: torch.Tensor) -> torch.Tensor:
    return inputs


def _convert_inputs(inputs: torch.Tensor, reshape: InputConversion, cast: InputConversion) -> Any:
    return reshape(cast(inputs))


def _is_integer_valued(inputs: Any) -> bool:
    return not isinstance(inputs, torch.Tensor) or not inputs.is_floating_point() or torch.equal(inputs, inputs.round())


def _loss_error(outputs: Any, targets: Any, error: Exception) -> DataError:
    return DataError(
        f"the loss function failed on outputs {describe_tensors(outputs)} and targets {describe_tensors(targets)}: "
        f"{_first_error_line(error)}"
    )


def _describe_invalid_loss(loss_value: Any, outputs: Any) -> str:
    """Describe why the result of a custom loss function cannot be used for training, or return "" if it can."""
    if not isinstance(loss_value, torch.Tensor):
        return f"returns a {type(loss_value).__name__} instead of a scalar tensor"
    if loss_value.numel() != 1:
        return f"returns {describe_tensors(loss_value)} instead of a scalar. Reduce the result with .mean()."
    if any(tensor.requires_grad for tensor in tensors_in(outputs)) and not loss_value.requires_grad:
        return (
            "returns a value that has no gradient. Remove calls such as detach() and item(), and avoid "
            "non-differentiable operations such as counting correct predictions."
        )
    return ""


def _check_targets(step: BatchLoss, outputs: Any, targets: Any, num_classes: int, labels: Sequence[str]) -> None:
    """Raise an error if the number of outputs does not match the class names, or the targets for the default loss."""
    if not isinstance(outputs, torch.Tensor) or not isinstance(targets, torch.Tensor) or not outputs.ndim:
        return
    if outputs.ndim == 2 and 0 < len(labels) < outputs.shape[1]:
        raise DataError(
            f"the model has {pluralize(outputs.shape[1], 'output')}, but the local data contains only the classes "
            f"{', '.join(labels)}. Use integer class indices that are the same on all peers, or specify the model by "
            "name so that the peers agree on the classes automatically."
        )
    if step.loss is not None:
        return
    targets = as_class_indices(outputs, targets)
    if not is_classification(outputs, targets):
        if outputs.numel() != targets.numel():
            expected = list(outputs.shape)
            raise DataError(
                f"the targets of a batch are {describe_tensors(targets)}, which does not match the model's output "
                f"shape {expected}"
            )
        return
    num_outputs, required_outputs = outputs.shape[1], max(num_classes, 1 + int(targets.max()))
    if int(targets.where(targets != NO_CLASS, 0).min()) < 0:
        raise DataError(
            f"the class index {int(targets.where(targets != NO_CLASS, 0).min())} is negative. Number the classes "
            "starting at 0, or pass a loss function with ignore_index."
        )
    if required_outputs <= num_outputs:
        return
    if num_outputs == 1:
        fix = (
            f"Give the model {required_outputs} outputs. For two classes, you can instead pass a single-output loss "
            "such as binary_cross_entropy_with_logits with loss="
        )
    elif required_outputs == num_outputs + 1 and int(targets.min()) > 0:
        fix = "Class indices start at 0, so subtract 1 from the targets"
    else:
        fix = f"Give the model {required_outputs} outputs"
    raise DataError(
        f"the targets contain class indices up to {required_outputs - 1}, but the model has "
        f"{pluralize(num_outputs, 'output')}. {fix}."
    ).fixed_by("loss" if num_outputs == 1 else "")


def _first_error_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0]
