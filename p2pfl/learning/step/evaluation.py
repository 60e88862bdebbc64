"""Evaluates a module on a dataset, in batches that need no more memory than training does."""

import math
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import nn

from p2pfl.data.examples import Batch, Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.model_call import extract_logits
from p2pfl.data.nested import concatenate, describe_tensors, map_tensors, tensors_in
from p2pfl.errors import UsageError
from p2pfl.learning.learner import Evaluation, Metric
from p2pfl.learning.modules import has_only_known_layers, preserve_rng_state
from p2pfl.learning.step.class_scores import score_classes
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.printable import without_period
from p2pfl.vectors.layout import is_half

_MAX_BATCH_SIZE = 1000
_MAX_ACTIVATION_BYTES = 32 << 20  # batches grow beyond the training batch size only while they need less than this
_MAX_JOINED_BYTES = 32 << 20  # outputs up to this size are joined, since a loss may compare samples with each other
_MAX_CACHED_BYTES = 256 << 20  # the largest dataset whose prepared batches may be kept
_MAX_PERPLEXITY = 1e30


class _Scored(NamedTuple):
    outputs: Any
    inputs: Any
    targets: Any
    size: int
    loss: torch.Tensor | None = None  # set if the loss is not computed from `outputs`


class Evaluator:
    """An evaluator that computes the loss, accuracy and additional metrics of a module on one dataset.

    Attributes:
        safe_batch_size: The training batch size, or the batch size of the dataset's DataLoader if that is smaller.
    """

    def __init__(
        self, step: BatchLoss, examples: Examples, batch_size: int, eval_batch_size: int = 0, *, caches: bool = False
    ) -> None:
        """Set up the evaluation.

        Args:
            step: The wrapper that runs the module and computes its loss.
            batch_size: The training batch size.
            eval_batch_size: The evaluation batch size, or 0 to choose one. See `evaluated_at_once` of `TorchLearner`.
            caches: Whether to keep the prepared batches if that is safe, which is faster but takes memory.
        """
        self._step = step
        self._examples = examples
        self._caches = caches
        loader_batch_size = examples.loader.batch_size if isinstance(examples, LazyExamples) else 0
        self.safe_batch_size = min(batch_size, loader_batch_size or batch_size)
        self._fixed_batch_size = eval_batch_size
        self._is_predictable = not isinstance(examples, LazyExamples) and has_only_known_layers(step.model)
        self._vocabulary_sizes = {m.num_embeddings for m in step.model.modules() if isinstance(m, nn.Embedding)}
        self._cached: list[Batch] | None = None
        self._needs_gradients = self._needs_training_mode = self._loss_reads_model = False
        self._is_mode_known = self._is_predictable

    def __call__(self, metrics: Mapping[str, Metric]) -> Evaluation:
        """Evaluate the module.

        Args:
            metrics: Functions of all outputs and targets, which they receive on the CPU. A metric named "accuracy"
                replaces the default accuracy. A metric that returns None is omitted.
        """
        if not self._is_mode_known:
            with preserve_rng_state(self._step.device, seed=0), torch.no_grad():
                self.detect_mode()
        self._step.model.eval()
        loss_sum = 0.0
        weights = 0
        correct = 0
        scored = 0
        predicts_words = False
        kept = []
        # With a fixed seed, the same weights give the same results even if the model or the dataset is random.
        runs_no_user_code = self._is_predictable and _is_built_in_loss(self._step.loss)
        with nullcontext() if runs_no_user_code else preserve_rng_state(self._step.device, seed=0), torch.no_grad():
            for part in self._joined_batches():
                loss = float(self._step.compute(*part[:3]) if part.loss is None else part.loss)
                classes = score_classes(self._step, part.outputs, part.targets, loss)
                weight = part.size if classes is None else classes.scored
                if weight:
                    loss_sum += loss * weight
                    weights += weight
                if classes is not None:
                    correct += classes.correct
                    scored += classes.scored
                    predicts_words |= classes.sequence_classes in self._vocabulary_sizes
                if metrics:
                    kept.append(self._for_metrics(part))
            scores = _compute_metrics(metrics, kept)
        mean_loss = loss_sum / weights if weights else math.nan
        if predicts_words and mean_loss < math.log(_MAX_PERPLEXITY):
            scores.setdefault("perplexity", math.exp(mean_loss))
        accuracy = scores.pop("accuracy", correct / scored if scored else None)
        return Evaluation(mean_loss if math.isfinite(mean_loss) else None, accuracy, scores)

    @cached_property
    def _batch_size(self) -> int:
        """The training batch size, or more samples if the memory that they need is known to be small."""
        examples, size = self._examples, self.safe_batch_size
        if self._fixed_batch_size or not self._is_predictable:
            self._caches = False
            return self._fixed_batch_size or size
        inputs, targets = self._step.prepare(*examples.batch(torch.arange(1)))
        original, activations = inputs.clone(), [inputs]
        layers = [layer for layer in self._step.model.modules() if not [*layer.children()]]
        hooks = [layer.register_forward_hook(lambda _, __, output: activations.append(output)) for layer in layers]
        try:
            activations.append(self._step.forward(inputs, targets))
        finally:
            for hook in hooks:
                hook.remove()
        self._caches &= torch.equal(inputs, original) and len(examples) * inputs.nbytes <= _MAX_CACHED_BYTES
        sample_bytes = sum(tensor.nbytes for tensor in tensors_in(activations))
        return max(size, min(_MAX_BATCH_SIZE, _MAX_ACTIVATION_BYTES // max(1, sample_bytes)))

    def _prepared_batches(self) -> Iterator[Batch]:
        if self._cached is None:
            batches = self._examples.batches(torch.arange(len(self._examples)), self._batch_size)
            if isinstance(self._examples, LazyExamples) and self._examples.is_stream:
                batches = self._examples.limit_to_length(batches)
            prepared = (Batch(*self._step.prepare(inputs, targets), size) for inputs, targets, size in batches)
            if not self._caches:
                return prepared
            self._cached = list(prepared)
        return iter(self._cached)

    def _joined_batches(self) -> Iterator[_Scored]:
        """Run the module on every batch, and join consecutive batches as long as their outputs are small."""
        pending: list[_Scored] = []
        pending_shapes = None
        for batch in self._prepared_batches():
            part = self._forward(batch)
            batch_bytes = sum(tensor.nbytes for tensor in tensors_in(part.outputs))
            shapes = None if self._fixed_batch_size else _sample_shapes(part)
            if pending and not (shapes and shapes == pending_shapes and len(pending) * batch_bytes < _MAX_JOINED_BYTES):
                yield _join(pending)
                pending = []
            pending.append(part if part.targets is None else part._replace(inputs=None))
            pending_shapes = shapes
        if pending:
            yield _join(pending)

    def _forward(self, batch: Batch) -> _Scored:
        step = self._step
        with torch.set_grad_enabled(self._needs_gradients):
            outputs = step.forward(batch.inputs, batch.targets)
            if self._needs_training_mode:
                with _training_outputs(step.model):
                    loss: torch.Tensor | None = step(batch.inputs, batch.targets)
            elif self._needs_gradients or self._loss_reads_model:
                loss = step.compute(outputs, batch.inputs, batch.targets).detach()
                outputs = map_tensors(torch.Tensor.detach, outputs)
            else:
                loss = step.own_loss(outputs, batch.targets)
        return _Scored(outputs, *batch, loss)

    def detect_mode(self) -> None:
        """Run the first batch, to find the conditions under which the loss can be computed.

        Some models differentiate inside `forward`. Others, such as detection models, return what the loss needs only
        in training mode.
        """
        self._step.model.eval()
        batch, errors = next(self._prepared_batches()), []
        for self._needs_gradients, self._needs_training_mode in ((False, False), (True, False), (False, True)):
            try:
                part = self._forward(batch)
                if part.loss is None:
                    self._loss_reads_model = self._changes_with_next_batch(part, self._step.compute(*part[:3]))
            except Exception as error:  # a custom module can raise any exception
                errors.append(error)
            else:
                self._is_mode_known = True
                return
        raise errors[0]

    def _changes_with_next_batch(self, part: _Scored, loss: torch.Tensor) -> bool:
        """Return whether the loss uses values that the model keeps from its latest forward pass."""
        if self._step.loss is None:
            return False
        try:
            self._step.forward(*self._step.prepare(*self._examples.batch(torch.tensor([len(self._examples) - 1]))))
            return not torch.allclose(self._step.compute(*part[:3]), loss, equal_nan=True)
        except Exception:  # a custom module or loss can raise any exception
            return True

    def _for_metrics(self, part: _Scored) -> _Scored:
        """Return what metric functions receive. For a model that also returns its loss, these are the logits."""
        outputs = part.outputs
        if self._step.own_loss(outputs, part.targets) is not None or hasattr(outputs, "logits"):
            outputs = outputs if (logits := extract_logits(outputs)) is None else logits
        targets = part.inputs if part.targets is None else part.targets
        return _Scored(map_tensors(_to_cpu, outputs), None, map_tensors(_to_cpu, targets), part.size)


def _is_built_in_loss(loss: object) -> bool:
    """Return whether a loss is the default or one of PyTorch's, which draw no random numbers."""
    if isinstance(loss, nn.Module):
        return has_only_known_layers(loss)
    return loss is None or loss is vars(nn.functional).get(getattr(loss, "__name__", ""))


def _to_cpu(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to("cpu", torch.float32 if is_half(tensor.dtype) else tensor.dtype)


def _sample_shapes(part: _Scored) -> list[torch.Size] | None:
    """Return the shapes of one sample's output and targets, or None if the batch cannot be joined with others."""
    is_plain = isinstance(part.outputs, torch.Tensor | tuple | list) or type(part.outputs) in (dict, OrderedDict)
    if part.loss is not None or part.targets is None or not is_plain:
        return None
    shapes = [tensor.shape for tensor in tensors_in((part.outputs, part.targets))]
    return [shape[1:] for shape in shapes] if all(shape[:1] == (part.size,) for shape in shapes) else None


def _join(parts: list[_Scored]) -> _Scored:
    if len(parts) == 1:
        return parts[0]
    outputs, _, targets, sizes, _ = zip(*parts, strict=True)
    return _Scored(concatenate(outputs, sizes), None, concatenate(targets, sizes), sum(sizes))


def _compute_metrics(metrics: Mapping[str, Metric], parts: list[_Scored]) -> dict[str, float]:
    if not parts:
        return {}
    joined = _join(parts)
    scores = {}
    for name, metric in metrics.items():
        try:
            if (value := metric(joined.outputs, joined.targets)) is not None:
                scores[name] = float(value)
        except (ValueError, TypeError, RuntimeError, IndexError) as error:
            raise UsageError(
                f"metric {name} failed: {without_period(error)}. It receives the raw outputs "
                f"{describe_tensors(joined.outputs)} and the targets {describe_tensors(joined.targets)}, and must "
                "return one number."
            ) from error
    return scores


@contextmanager
def _training_outputs(model: nn.Module) -> Iterator[None]:
    """Switch a model's own code to training mode, but not its PyTorch layers, and undo any change to its buffers."""
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
    for layer in model.modules():
        layer.training = not type(layer).__module__.startswith(("torch.nn.", "torchvision.ops."))
    try:
        yield
    finally:
        model.eval()
        for buffer, saved in buffers:
            buffer.copy_(saved)
