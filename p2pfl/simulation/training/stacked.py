"""Trains dense networks for a block of peers at once, with a handwritten backward pass on tensors [peers, …].

When the call overhead of a step exceeds its arithmetic, training a block of peers together amortizes the overhead.
Unless the optimizer is stateful, the weight gradient is never materialized: a single matrix product adds it to the
weights. Smaller batches are padded with samples of weight 0, and peers that have finished their steps are skipped.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.learning.devices import free_memory_bytes, is_gpu, to_device, widest_float_dtype
from p2pfl.learning.step_correction import StepCorrector
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.batch_plan import BatchLayout, BatchPlan
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.simulation.training.blocks import (
    cheap_block_size,
    equal_block_size,
    has_small_rounds,
    slice_step_correction,
    train_longest_first,
)
from p2pfl.simulation.training.dense_layers import ACTIVATION_BACKWARD, ACTIVATION_FORWARD, DenseLayer
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.simulation.training.gpu.samples import DeviceSamples
from p2pfl.simulation.training.optimizer_state import BlockOptimizerState
from p2pfl.simulation.training.parameter_stack import ParameterStack
from p2pfl.vectors.row_views import Vectors

_MAX_BLOCK_PEERS = 32  # maximum peers per block, unless their rounds are cheap
_MIN_BLOCK_PEERS = 8  # preferred minimum in a large network: smaller blocks repeat too much overhead
_MIN_MANY_PEERS = 16  # in a smaller network, blocks of the preferred size would leave a second worker idle
_MAX_BLOCK_BYTES = 4 << 20  # size limit for a block's parameters plus the inputs of one step, to stay in the CPU cache
_EFFICIENT_BLOCK_BYTES = 1 << 20  # the same size from which a step's arithmetic outweighs its call overhead
_MAX_SINGLE_WORKER_STEPS = 256  # total steps per round up to which a second worker does not pay off
_STEPS_PER_CHUNK = 16  # number of steps whose targets and scores are buffered together
_GPU_MEMORY_FACTOR = 32  # free bytes per byte of a block; it has about 16 copies of its models, with Adam's state


def stacked_block_size(problem: Problem, layers: Sequence[DenseLayer]) -> int:
    """Return the number of peers to train together in one block.

    The number depends only on the problem, so results are bit-identical for any number of workers.
    """
    dtype = torch.float64 if problem.recipe.dtype == "float64" else torch.float32
    model_bytes = _parameter_count(layers) * dtype.itemsize
    peer_bytes = model_bytes + problem.recipe.batch_size * layers[0].inputs * dtype.itemsize
    if problem.peers < _MIN_MANY_PEERS and not has_small_rounds(problem):
        return max(1, min(problem.peers, _EFFICIENT_BLOCK_BYTES // peer_bytes))
    has_few_steps = (
        sum(steps_per_round(problem.recipe, len(part)) for part in problem.parts) <= _MAX_SINGLE_WORKER_STEPS
    )
    max_peers = (
        problem.peers if has_few_steps else max(_MIN_BLOCK_PEERS, problem.peers // 16)
    )  # leave enough blocks for several workers
    cheap_peers = cheap_block_size(problem, forward_cost(problem, dtype), model_bytes)
    preferred_peers = max(min(max_peers, _MAX_BLOCK_PEERS), cheap_peers)
    return max(1, min(_MAX_BLOCK_BYTES // peer_bytes, preferred_peers))


def _gpu_block_size(problem: Problem, layers: Sequence[DenseLayer], dtype: torch.dtype, device: torch.device) -> int:
    sample_elements = layers[0].inputs + sum(layer.outputs for layer in layers) + _STEPS_PER_CHUNK * layers[-1].outputs
    peer_bytes = (_parameter_count(layers) + problem.recipe.batch_size * sample_elements) * dtype.itemsize
    return equal_block_size(problem.peers, free_memory_bytes(device) // (_GPU_MEMORY_FACTOR * peer_bytes))


def _parameter_count(layers: Sequence[DenseLayer]) -> int:
    return sum(layer.outputs * (layer.inputs + layer.bias) for layer in layers)


_ActivationForward: TypeAlias = Callable[[torch.Tensor], torch.Tensor]
_ActivationBackward: TypeAlias = Callable[[torch.Tensor, torch.Tensor], object]


@dataclass(frozen=True)
class _StackedLayer:
    """The parameters and buffers of one dense layer, stacked over a block of peers."""

    weights: torch.Tensor  # [peers, outputs, inputs]
    bias: torch.Tensor | None  # [peers, outputs, 1]
    # update targets: the weights and bias, or buffers for their gradients
    update_targets: tuple[torch.Tensor, torch.Tensor | None]
    outputs: torch.Tensor  # [peers, outputs, batch]
    gradient: torch.Tensor  # gradient of the loss with respect to the outputs
    activate: _ActivationForward
    activation_backward: _ActivationBackward

    def first_peers(self, peers: int) -> "_StackedLayer":
        """Return a view of this layer that contains only the first `peers` peers."""
        weights, bias = self.update_targets
        return _StackedLayer(
            self.weights[:peers],
            None if self.bias is None else self.bias[:peers],
            (weights[:peers], None if bias is None else bias[:peers]),
            self.outputs[:peers],
            self.gradient[:peers],
            self.activate,
            self.activation_backward,
        )

    def forward(self, inputs: torch.Tensor, outputs: torch.Tensor) -> torch.Tensor:
        """Compute the layer's pre-activation outputs for the inputs `inputs` [peers, inputs, batch]."""
        if self.bias is None:
            return torch.bmm(self.weights, inputs, out=outputs)
        return torch.baddbmm(self.bias, self.weights, inputs, out=outputs)

    def accumulate_gradient(self, gradient: torch.Tensor, inputs_t: torch.Tensor, decay_factor: float) -> None:
        """Multiply the layer's update targets by `decay_factor`, and add the parameter gradients to them.

        `gradient` is the gradient with respect to the layer's outputs, and must already be scaled.
        """
        weights, bias = self.update_targets
        weights.baddbmm_(gradient, inputs_t, beta=decay_factor)
        if bias is not None:
            if decay_factor == 0:
                bias.zero_()  # unlike multiplying by 0, this also clears NaN
            elif decay_factor != 1:
                bias.mul_(decay_factor)
            bias.add_(gradient.sum(2, keepdim=True))


@dataclass(frozen=True)
class _ChunkWeights:
    """The weights of the samples in a chunk of steps, which depend only on the sizes of the batches."""

    active: list[int]  # number of peers that take each step
    weights: torch.Tensor  # [steps, peers, 1, batch]
    is_padding: torch.Tensor | None  # with the same shape, or None if all batches are full


def _parameter_shapes(layers: Sequence[DenseLayer]) -> list[tuple[int, int]]:
    """Return the shapes of the layers' weights and biases, in the order of the model's flat parameter vector."""
    shapes = [[(layer.outputs, layer.inputs), *([(layer.outputs, 1)] * layer.bias)] for layer in layers]
    return [shape for layer_shapes in shapes for shape in layer_shapes]


class _DenseStack(ParameterStack):
    """The stacked parameters and training buffers for blocks with a fixed number of peers and maximum batch size."""

    def __init__(
        self,
        layers: Sequence[DenseLayer],
        peers: int,
        width: int,
        dtype: torch.dtype,
        device: torch.device,
        optimizer_state: BlockOptimizerState | None,
    ) -> None:
        """Allocate the buffers. `optimizer_state` is the block's optimizer state, or None for a stateless optimizer."""

        def zeros(*shape: int) -> torch.Tensor:
            return torch.zeros(shape, dtype=dtype, device=device)

        super().__init__(_parameter_shapes(layers), peers, dtype, device)
        self.optimizer_state = optimizer_state
        self.gradients = [] if optimizer_state is None else [torch.zeros_like(values) for values in self.tensors]
        num_outputs = layers[-1].outputs
        self.inputs = zeros(peers, width, layers[0].inputs)
        self.scores = zeros(_STEPS_PER_CHUNK, peers, num_outputs, width)
        self.targets = zeros(_STEPS_PER_CHUNK, peers, num_outputs, width)
        parameters, update_targets = iter(self.tensors), iter(self.gradients or self.tensors)
        self._layers = [
            _StackedLayer(
                next(parameters),
                next(parameters) if layer.bias else None,
                (next(update_targets), next(update_targets) if layer.bias else None),
                zeros(peers, layer.outputs, width),
                zeros(peers, layer.outputs, width),
                ACTIVATION_FORWARD[layer.activation],
                ACTIVATION_BACKWARD[layer.activation],
            )
            for layer in layers
        ]

    def first_peers(self, peers: int) -> tuple[torch.Tensor, list[_StackedLayer]]:
        """Return views of the inputs [peers, batch, inputs] and of the layers for the first `peers` peers."""
        if peers == self.inputs.shape[0]:
            return self.inputs, self._layers
        return self.inputs[:peers], [layer.first_peers(peers) for layer in self._layers]


class StackedTrainer:
    """A `BlockTrainer` that trains dense networks for a block of peers at once, without autograd."""

    def __init__(
        self,
        problem: Problem,
        layers: Sequence[DenseLayer],
        dtype: torch.dtype,
        device: torch.device,
        learner_states: LearnerStateTable | None = None,
    ) -> None:
        """Set up block training. `learner_states` has the peers' optimizer state, if the optimizer has any."""
        self._optimizer_config, self._learner_states = problem.recipe.optimizer_config, learner_states
        self._lr, self._decay_factor = 0.0, 0.0  # set for each round (see `_StackedLayer.accumulate_gradient`)
        self._steps = [steps_per_round(problem.recipe, len(part)) for part in problem.parts]
        self._layers = layers
        self._dtype, self._device = dtype, device
        train = problem.data.train
        self._samples = DeviceSamples(train, device)
        if is_gpu(device):
            self._peers_per_block = _gpu_block_size(problem, layers, dtype, device)
        else:
            self._peers_per_block = stacked_block_size(problem, layers)
        self._targets = to_device(train.targets, device)
        self._is_classification = not train.targets.is_floating_point()
        self._class_indices = torch.arange(layers[-1].outputs, device=device).view(-1, 1)
        # The number of loss terms averaged per sample, and the constant factor in the derivative of the loss.
        self._terms_per_sample, self._derivative_factor = (1, 1) if self._is_classification else (layers[-1].outputs, 2)
        self._batch_plan = BatchPlan(problem)
        self._total_dtype = widest_float_dtype(device)
        self._stacks: dict[tuple[int, int], _DenseStack] = {}

    @property
    def peers_per_block(self) -> int:
        return self._peers_per_block

    def train(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None = None
    ) -> list[float]:
        if len(peers) <= self._peers_per_block:
            return self._train_block(round, peers, rows, steering)
        losses: list[float] = []
        for start in range(0, len(peers), self._peers_per_block):
            block = slice(start, start + self._peers_per_block)
            losses += self._train_block(round, peers[block], rows[block], slice_step_correction(steering, block))
        return losses

    def _train_block(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None
    ) -> list[float]:
        steps = [self._steps[peer] for peer in peers]
        return train_longest_first(partial(self._train_sorted, round), steps, peers, rows, steering)

    def _train_sorted(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None
    ) -> list[float]:
        """Train peers that are sorted by their number of steps, in descending order."""
        self._lr = self._optimizer_config.lr_at(round)
        if self._optimizer_config.optimizer.plain:
            self._decay_factor = self._optimizer_config.optimizer.keep(self._lr)
        layout, indices = self._batch_plan.batches(round, peers)
        with torch.inference_mode():
            stack = self._get_stack(len(peers), indices.shape[2])
            stack.load(rows)
            if stack.optimizer_state is not None:
                stack.optimizer_state.load(peers)
            apply_correction = None if steering is None else StepCorrector(steering, stack.tensors, stack.views)
            totals = self._take_steps(layout, indices, stack, apply_correction)
            stack.store(rows)
            if stack.optimizer_state is not None:
                stack.optimizer_state.store(peers)
        return layout.mean_losses(totals.tolist())

    def _take_steps(
        self,
        layout: BatchLayout,
        indices: npt.NDArray[np.int64],
        stack: _DenseStack,
        apply_correction: StepCorrector | None,
    ) -> torch.Tensor:
        """Train a block on the batches `indices` [steps, peers, width], and return the sums [peers] of its losses."""
        totals = []
        for start in range(0, len(indices), _STEPS_PER_CHUNK):
            chunk_indices = torch.from_numpy(indices[start : start + _STEPS_PER_CHUNK]).to(self._samples.device)
            chunk = self._chunk_weights(layout.sizes[start : start + _STEPS_PER_CHUNK], indices.shape[2])
            targets = self._targets[chunk_indices]
            dense_targets = self._encode_targets(stack, targets)
            scales = chunk.weights * ((-self._lr if stack.optimizer_state is None else 1.0) * self._derivative_factor)
            for k, count in enumerate(chunk.active):
                self._step(stack, k, count, chunk_indices[k, :count].flatten(), scales[k, :count])
                if apply_correction is not None:
                    apply_correction(range(count))
            totals.append(self._sum_batch_losses(stack.scores[: len(chunk_indices)], targets, dense_targets, chunk))
        return reduce(torch.add, totals)

    def _chunk_weights(self, sizes: npt.NDArray[np.int64], width: int) -> _ChunkWeights:
        is_sample = np.arange(width) < sizes[:, :, None]
        values = np.where(is_sample, 1 / np.maximum(sizes, 1)[:, :, None] / self._terms_per_sample, 0)
        weights = torch.from_numpy(values).to(self._device, self._dtype).unsqueeze(2)
        is_padding = None if is_sample.all() else weights == 0
        return _ChunkWeights(np.count_nonzero(sizes, axis=1).tolist(), weights, is_padding)

    def _step(self, stack: _DenseStack, k: int, count: int, indices: torch.Tensor, scale: torch.Tensor) -> None:
        """Run training step `k` of the current chunk for the first `count` peers of the block.

        `scale` has shape [count, 1, batch] and multiplies the loss gradient of each sample.
        """
        x, layers = stack.first_peers(count)
        x.copy_(self._samples.inputs(indices).reshape(x.shape))
        layer_inputs = [x.transpose(1, 2)]
        for layer in layers[:-1]:
            layer_inputs.append(layer.activate(layer.forward(layer_inputs[-1], layer.outputs)))
        scores = layers[-1].forward(layer_inputs[-1], stack.scores[k, :count])
        targets, gradient = stack.targets[k, :count], layers[-1].gradient
        if self._is_classification:
            torch.softmax(scores, 1, out=gradient).sub_(targets)
        else:
            torch.sub(scores, targets, out=gradient)
        gradient.mul_(scale)
        for layer, previous_layer, values in zip(layers[:0:-1], layers[-2::-1], layer_inputs[:0:-1], strict=True):
            torch.bmm(layer.weights.transpose(1, 2), gradient, out=previous_layer.gradient)
            layer.accumulate_gradient(gradient, values.transpose(1, 2), self._decay_factor)
            gradient = previous_layer.gradient
            previous_layer.activation_backward(gradient, values)
        layers[0].accumulate_gradient(gradient, x, self._decay_factor)
        if stack.optimizer_state is not None:
            tensor_indices, active = range(len(stack.tensors)), slice(count)
            parameters, gradients = (
                [values[active] for values in tensors] for tensors in (stack.tensors, stack.gradients)
            )
            stack.optimizer_state.step(parameters, gradients, range(count), self._lr, tensor_indices)

    def _encode_targets(self, stack: _DenseStack, targets: torch.Tensor) -> torch.Tensor:
        """Return the one-hot labels or regression targets in a buffer [steps, peers, outputs, batch]."""
        dense_targets = stack.targets[: len(targets)]
        if self._is_classification:
            return torch.eq(targets.unsqueeze(2), self._class_indices, out=dense_targets)
        return dense_targets.copy_(targets.transpose(2, 3))

    def _sum_batch_losses(
        self, scores: torch.Tensor, targets: torch.Tensor, dense_targets: torch.Tensor, chunk: _ChunkWeights
    ) -> torch.Tensor:
        """Return each peer's sum of mean batch losses over a chunk, ignoring padding even if its loss is NaN."""
        if self._is_classification:
            losses = torch.log_softmax(scores, 2).gather(2, targets.unsqueeze(2)).neg_()
        else:
            losses = (scores - dense_targets).square_().sum(dim=2, keepdim=True)
        losses.mul_(chunk.weights)
        if chunk.is_padding is not None:
            losses.masked_fill_(chunk.is_padding, 0)
        return losses.sum(dim=(0, 2, 3), dtype=self._total_dtype)

    def _get_stack(self, peers: int, width: int) -> _DenseStack:
        key = (peers, width)
        if key not in self._stacks:
            # One stack may take much of the memory, and each block may have another batch size.
            if self._peers_per_block == 1 or is_gpu(self._device):
                self._stacks.clear()
            optimizer_state = None
            if self._learner_states is not None and not self._optimizer_config.optimizer.plain:
                arguments = self._optimizer_config.optimizer, self._learner_states, _parameter_shapes(self._layers)
                optimizer_state = BlockOptimizerState(*arguments, peers, self._dtype, self._device)
            self._stacks[key] = _DenseStack(self._layers, *key, self._dtype, self._device, optimizer_state)
        return self._stacks[key]
