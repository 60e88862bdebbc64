"""Evaluates many dense networks at once. They share their inputs, so their first layers are one matrix product."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.learning.devices import is_gpu, widest_float_dtype
from p2pfl.learning.modules import perturbed_weights
from p2pfl.simulation.setup.engine_interface import PeerFloats
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.dense_layers import ACTIVATION_FORWARD, DenseLayer, extract_dense_layers
from p2pfl.vectors.chunks import chunk_size_on

_CHUNK_SAMPLES = 1024
_MAX_BLOCK_ACTIVATIONS = 1 << 19  # of a block's widest layer on one chunk, so that they stay in the CPU cache
_MAX_CACHED_BYTES = 64 << 20  # of the converted inputs, which every worker keeps
_TRIAL_SAMPLES = 8
_TRIAL_TOLERANCE = 1e-4  # relative to the largest output


class _Chunk(NamedTuple):
    inputs: torch.Tensor  # [features, samples]
    targets: torch.Tensor  # [1, samples] classes, or [outputs, samples] numbers
    weights: torch.Tensor  # [samples]


class DenseEvaluator:
    """An evaluator of the default loss and the accuracy, for models that `create_dense_evaluator` accepts.

    Attributes:
        block_size: The number of models in one product. Rounding depends on the blocks, so a caller that divides the
            models must cut at multiples of this number.
    """

    def __init__(
        self,
        layers: Sequence[DenseLayer],
        examples: Examples,
        weights: torch.Tensor,
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        """Set up the evaluation. `weights` [samples] are those of the samples in the loss, and sum to 1."""
        self._layers = layers
        self._examples = examples
        self._weights = weights
        self._dtype = dtype
        self._device = device
        self._is_classification = not examples.targets.is_floating_point()
        self._cached: list[_Chunk] | None = None
        widest = max(layer.outputs for layer in layers)
        self.block_size = max(
            1, chunk_size_on(device, _MAX_BLOCK_ACTIVATIONS) // (widest * min(len(examples), _CHUNK_SAMPLES))
        )

    @torch.no_grad()
    def evaluate(self, vectors: torch.Tensor) -> tuple[PeerFloats, PeerFloats]:
        """Return the loss and the accuracy of each of the models [models, size], with NaN where there is none."""
        vectors = vectors.to(self._device, self._dtype)
        totals = vectors.new_zeros(2, len(vectors), dtype=widest_float_dtype(self._device))  # read only at the end
        for chunk in self._chunks():
            for start in range(0, len(vectors), self.block_size):
                block = slice(start, start + self.block_size)
                outputs = self.forward(vectors[block], chunk.inputs)
                if self._is_classification:
                    targets = chunk.targets.expand(len(outputs), 1, -1)
                    sample_losses = outputs.log_softmax(1).gather(1, targets).neg_()
                    totals[1, block].add_((outputs.max(1).indices == chunk.targets).sum(1))
                else:
                    sample_losses = outputs.sub_(chunk.targets).square_().mean(1, keepdim=True)
                totals[0, block].add_(_weighted_sums(sample_losses, chunk.weights))
        losses, correct = totals.cpu().double().numpy()
        losses[~np.isfinite(losses)] = np.nan
        has_accuracy = self._is_classification and self._layers[-1].outputs > 1
        return losses, correct / len(self._weights) if has_accuracy else np.full(len(vectors), np.nan)

    def forward(self, vectors: torch.Tensor, inputs: torch.Tensor) -> torch.Tensor:
        """Return the outputs [models, outputs, samples] for the inputs [features, samples]."""
        values = inputs
        offset = 0
        for layer in self._layers:
            weights = vectors[:, offset : offset + layer.outputs * layer.inputs].view(len(vectors), layer.outputs, -1)
            offset += layer.outputs * layer.inputs
            if values is inputs:
                values = (weights.flatten(0, 1) @ inputs).view(len(vectors), layer.outputs, -1)
            else:
                values = torch.bmm(weights, values)
            if layer.bias:
                values += vectors[:, offset : offset + layer.outputs, None]
                offset += layer.outputs
            values = ACTIVATION_FORWARD[layer.activation](values)
        return values

    def _chunks(self) -> Iterator[_Chunk]:
        if self._cached is None:
            chunks = map(self._load, torch.split(torch.arange(len(self._weights)), _CHUNK_SAMPLES))
            if len(self._examples) * self._examples.first_input.numel() * self._dtype.itemsize > _MAX_CACHED_BYTES:
                return chunks
            self._cached = list(chunks)
        return iter(self._cached)

    def _load(self, indices: torch.Tensor) -> _Chunk:
        inputs, targets = self._examples.batch(indices)
        targets = targets.to(self._device, torch.int64 if self._is_classification else self._dtype)
        return _Chunk(
            inputs.to(self._device, self._dtype).flatten(1).T,
            targets.reshape(len(indices), -1).T.contiguous(),
            self._weights[indices].to(self._device, widest_float_dtype(self._device)),
        )


def _weighted_sums(losses: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return each model's weighted sum of the losses [models, 1, samples], in the dtype of the weights [samples]."""
    if is_gpu(losses.device):
        return losses[:, 0].to(weights.dtype) @ weights
    return torch.from_numpy(np.einsum("mis,s->m", losses.numpy(), weights.numpy()))


def create_dense_evaluator(
    problem: Problem, examples: Examples, dtype: torch.dtype, device: torch.device, weights: torch.Tensor | None = None
) -> DenseEvaluator | None:
    """Return an evaluator on `examples`, or None unless the model is a dense network with the default loss.

    Args:
        weights: The weight of each sample in the loss. The default is the mean.
    """
    train = problem.data.train
    is_lazy = isinstance(train, LazyExamples) or isinstance(examples, LazyExamples)
    if is_lazy or problem.of_object or problem.recipe.mixed_precision or problem.fast_path_mismatch:
        return None
    module = problem.build_as(dtype)
    layers = extract_dense_layers(module, problem)
    if isinstance(layers, str) or not has_plain_targets(examples, layers[-1].outputs):
        return None
    if problem.recipe.model_layout(module).size != sum(parameter.numel() for parameter in module.parameters()):
        return None
    if weights is None:
        weights = torch.full((len(examples),), 1 / len(examples), dtype=torch.float64, device="cpu")
    evaluator = DenseEvaluator(layers, examples, weights, dtype, device)
    inputs, targets = examples.batch(torch.arange(min(_TRIAL_SAMPLES, len(examples))))
    step = problem.batch_loss(module.eval())
    with torch.no_grad(), perturbed_weights(module):  # a last layer of zeros would hide all earlier layers
        expected = step.forward(*step.prepare(inputs, targets))
        vector = torch.nn.utils.parameters_to_vector(module.parameters())
        actual = evaluator.forward(vector[None], inputs.to(vector).flatten(1).T)[0].T
    is_same = (actual - expected).abs().max() <= _TRIAL_TOLERANCE * expected.abs().max()
    return evaluator if is_same else None


def has_plain_targets(examples: Examples, outputs: int) -> bool:
    """Return whether every sample has one valid class, or one number for each output."""
    targets = examples.targets
    if targets.is_floating_point():
        return targets.shape[1:] == (outputs,)
    return targets.ndim == 1 and bool(((targets >= 0) & (targets < outputs)).all())
