"""Trains dense networks one peer at a time with a handwritten backward pass (the matrix engine's fastest path).

A core's cache holds the weights of only a few peers, so each peer is trained for a full round before the next. Autograd
is not used. Unless the optimizer is stateful, the weight gradient is never materialized: a single matrix product adds
it to the weights, scaled by the learning rate.

Each bias is stored as a column of its layer's weights and is multiplied by a row of ones, so it needs no separate
operation. Activations are stored in preallocated buffers with the layout [features, batch], which makes products with
few outputs twice as fast.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import torch
from torch import nn

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.learning.learner import default_loss
from p2pfl.learning.step_correction import StepCorrector, split_step_correction
from p2pfl.optimization.losses import NamedLoss
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.batches import InputGatherer, iter_index_chunks, max_chunk_size, steps_per_round
from p2pfl.vectors.row_views import Vectors

Activation: TypeAlias = Literal["relu", "tanh", "sigmoid", "none"]

_ROW_ALIGNMENT = 8  # buffer rows are padded to a multiple of this many floats, to align with vector registers
_ACTIVATION_NAMES: dict[type[nn.Module], Activation] = {nn.ReLU: "relu", nn.Tanh: "tanh", nn.Sigmoid: "sigmoid"}
ACTIVATION_FORWARD: dict[Activation, Callable[[torch.Tensor], torch.Tensor]] = {
    "relu": torch.relu_,
    "tanh": torch.tanh_,
    "sigmoid": torch.sigmoid_,
    "none": lambda values: values,
}
_aten: Any = torch.ops.aten  # the kernels that autograd uses, called here with preallocated outputs
ACTIVATION_BACKWARD: dict[Activation, Callable[[torch.Tensor, torch.Tensor], object]] = {
    "relu": lambda gradient, output: _aten.threshold_backward.grad_input(gradient, output, 0, grad_input=gradient),
    "tanh": lambda gradient, output: _aten.tanh_backward.grad_input(gradient, output, grad_input=gradient),
    "sigmoid": lambda gradient, output: _aten.sigmoid_backward.grad_input(gradient, output, grad_input=gradient),
    "none": lambda gradient, output: None,
}


@dataclass(frozen=True)
class DenseLayer:
    """The description of a fully connected layer: outputs = activation(weight · inputs + bias)."""

    inputs: int
    outputs: int
    bias: bool
    activation: Activation


def extract_dense_layers(module: nn.Module, problem: Problem) -> tuple[DenseLayer, ...] | str:
    """Return the module's layers if it is a plain dense network, or else a string that explains why it is not."""
    loss = problem.loss
    loss = loss.plain or loss if isinstance(loss, NamedLoss) else loss
    if loss is not None and loss not in (default_loss, nn.functional.cross_entropy, nn.functional.mse_loss):
        return "the model is trained with a custom loss function"
    if not all(parameter.requires_grad for parameter in module.parameters()):
        return "the model has frozen parameters"
    inputs = problem.data.train.inputs
    is_flat = inputs.ndim == 2
    layers: list[DenseLayer] = []
    seen_ids: set[int] = set()
    for layer in _flatten_layers(module):
        if isinstance(layer, str):
            return layer
        if isinstance(layer, nn.Flatten):
            is_flat = is_flat or not layers
        elif isinstance(layer, nn.Linear):
            if not is_flat or layer.in_features != (layers[-1].outputs if layers else inputs[0].numel()):
                return "the model has a Linear layer whose input is not a flat vector of the expected size"
            if id(layer.weight) in seen_ids or (layer.bias is not None and id(layer.bias) in seen_ids):
                return "the model has tied weights"
            seen_ids |= {id(layer.weight), id(layer.bias)}
            layers.append(DenseLayer(layer.in_features, layer.out_features, layer.bias is not None, "none"))
        elif not layers or layers[-1].activation != "none":
            return "the model has an activation that does not directly follow a Linear layer"
        else:
            last = layers[-1]
            layers[-1] = DenseLayer(last.inputs, last.outputs, last.bias, _ACTIVATION_NAMES[type(layer)])
    if not layers or layers[-1].activation != "none":
        return "the model does not end with a Linear layer"
    targets = problem.data.train.targets
    if targets.is_floating_point() and (loss is nn.functional.cross_entropy or targets.shape[1] != layers[-1].outputs):
        return "the model is trained with a custom loss function"
    if not targets.is_floating_point() and loss is nn.functional.mse_loss:
        return "the model is trained with a custom loss function"
    return tuple(layers)


def _flatten_layers(module: nn.Module) -> list[nn.Module | str]:
    """Return the module's layers in order, with nested `nn.Sequential` containers flattened.

    A layer that has hooks or an unsupported type is replaced by a string that describes the problem.
    """
    has_hooks = any(getattr(module, name) for name in vars(module) if name.endswith("_hooks"))
    if has_hooks:
        return ["the model has hooks"]
    if type(module) is nn.Sequential:
        return [layer for child in module for layer in _flatten_layers(child)]
    if type(module) is nn.Identity or (type(module) is nn.Dropout and module.p == 0):
        return []
    if type(module) is nn.Flatten and (module.start_dim, module.end_dim) != (1, -1):
        return ["the model has a Flatten layer with non-default dimensions"]
    is_supported = type(module) in (nn.Flatten, nn.Linear, *_ACTIVATION_NAMES)
    return [module if is_supported else f"the model contains a module of type {type(module).__name__}"]


@dataclass(frozen=True)
class _HiddenBuffers:
    """The hidden-layer buffers for one batch size. Entry k of each list belongs to the outputs of layer k."""

    inputs: list[torch.Tensor]  # [padded outputs, batch] inputs of the next layer, including the row of ones
    outputs: list[torch.Tensor]  # views of `inputs` without the padding rows
    gradients: list[torch.Tensor]
    last_gradient: torch.Tensor


_ForwardStep: TypeAlias = tuple[torch.Tensor, torch.Tensor, torch.Tensor, Callable[[torch.Tensor], torch.Tensor]]
# The tensors for one layer's backward step: update target (weights or gradient buffer), transposed weights, transposed
# inputs, outputs of the previous layer, their gradient, and the backward function of the activation.
_BackwardStep: TypeAlias = tuple[
    torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor, Callable[[torch.Tensor, torch.Tensor], object]
]


@dataclass(frozen=True)
class _BatchSlot:
    """The precomputed buffer views that a training step needs for one batch."""

    forward: tuple[_ForwardStep, ...]  # (weights, inputs, outputs, activation) of each hidden layer
    last_layer: tuple[torch.Tensor, torch.Tensor]  # (weights, inputs) of the output layer
    scores: torch.Tensor  # [outputs, batch]
    targets: torch.Tensor  # [outputs, batch]
    gradient: torch.Tensor  # gradient of the loss with respect to the scores
    backward: tuple[_BackwardStep, ...]  # backward steps from the last layer to the second (see `_step`)
    first_layer: tuple[
        torch.Tensor, torch.Tensor, torch.Tensor
    ]  # first layer: update target, output gradient, inputs [batch, inputs]
    divisor: float  # divisor that turns the summed gradient into the gradient of the mean loss


class DenseTrainer:
    """A `BlockTrainer` that trains dense networks one peer at a time, without autograd."""

    def __init__(
        self,
        problem: Problem,
        layers: Sequence[DenseLayer],
        dtype: torch.dtype,
        device: torch.device,
        learner_states: LearnerStateTable | None = None,
    ) -> None:
        """Allocate the training buffers. `learner_states` holds the peers' optimizer state, if there is any."""
        recipe = problem.recipe
        train = problem.data.train
        self._recipe = recipe
        self._parts = [torch.from_numpy(part) for part in problem.parts]
        self._layers = layers
        self._dtype = dtype
        self._device = device
        self._targets = train.targets
        self._is_classification = not train.targets.is_floating_point()
        self._batch_size = min(recipe.batch_size, max_chunk_size(recipe, problem.parts) + 1)  # no batch needs more rows
        chunk_size = max_chunk_size(recipe, self._parts)
        slots = -(-chunk_size // self._batch_size)
        num_outputs = layers[-1].outputs
        self._gatherer = InputGatherer(train, chunk_size, dtype, device)
        self._preconverted = self._gatherer.preconvert_inputs(_padded_width(layers[0]))
        if self._preconverted is not None:
            self._preconverted[:, layers[0].inputs :] = _bias_padding(layers[0], self._preconverted)
        self._inputs = self._zeros(slots * self._batch_size, _padded_width(layers[0]))
        self._inputs[:, layers[0].inputs :] = _bias_padding(layers[0], self._inputs)
        self._scores = self._zeros(slots, num_outputs, self._batch_size)
        self._labels = torch.zeros(slots * self._batch_size, dtype=torch.int64, device=device)
        if self._is_classification:
            self._dense_targets = self._zeros(slots, num_outputs, self._batch_size)
        else:
            self._regression_targets = self._zeros(slots * self._batch_size, num_outputs)
            self._dense_targets = self._regression_targets.view(slots, self._batch_size, num_outputs).transpose(1, 2)
        self._class_indices = torch.arange(num_outputs, device=device).view(1, num_outputs, 1)
        self._weights = [self._zeros(layer.outputs, _padded_width(layer)) for layer in layers]
        self._optimizer_config = recipe.optimizer_config
        self._learner_states = learner_states
        is_stateless = self._optimizer_config.optimizer.plain
        self._state_buffers = [
            [torch.zeros_like(w) for w in self._weights] for _ in self._optimizer_config.optimizer.remembers
        ]
        # The update target of each layer is its weights, or a gradient buffer if the optimizer is stateful.
        self._update_targets = self._weights if is_stateless else [torch.zeros_like(weight) for weight in self._weights]
        # The next three values are set for each round (see `_step`).
        self._lr = 0.0
        self._decay_factor = 0.0
        self._gradient_scale = 1.0
        self._steps = 0  # optimizer step count of the current peer
        self._hidden_by_size: dict[int, _HiddenBuffers] = {}
        self._full_slots = [self._make_slot(index, self._batch_size) for index in range(slots)]

    @property
    def peers_per_block(self) -> int:
        """The number of peers per block. Peers are trained separately, so this value affects only speed."""
        return 1

    def train(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None = None
    ) -> list[float]:
        self._lr = self._optimizer_config.lr_at(round)
        if self._optimizer_config.optimizer.plain:
            self._decay_factor, self._gradient_scale = self._optimizer_config.optimizer.keep(self._lr), -self._lr
        with torch.inference_mode():
            peer_arguments = zip(peers, rows, split_step_correction(steering, len(peers)), strict=True)
            return [self._train_peer(round, *arguments) for arguments in peer_arguments]

    def _train_peer(self, round: int, peer: int, row: torch.Tensor, steering: StepCorrection | None) -> float:
        parameter_pairs = self._pair_views(row, self._weights)
        state_pairs = self._optimizer_state_views(peer)
        for buffer, view in (*parameter_pairs, *state_pairs):
            buffer.copy_(view)
        apply_correction = (
            None
            if steering is None
            else StepCorrector(steering, [buffer for buffer, _ in parameter_pairs], self._parameter_views)
        )
        part = self._parts[peer]
        total = 0.0
        for indices in iter_index_chunks(self._recipe, part, str(peer), round):
            self._load_samples(indices)
            full_batches, remainder = divmod(len(indices), self._batch_size)
            for slot in self._full_slots[:full_batches]:
                self._step(slot)
                if apply_correction is not None:
                    apply_correction()
            if full_batches:
                total += self._sum_batch_losses(self._scores[:full_batches], 0, self._batch_size)
            if remainder:
                slot = self._make_slot(full_batches, remainder)
                self._step(slot)
                if apply_correction is not None:
                    apply_correction()
                total += self._sum_batch_losses(slot.scores.unsqueeze(0), full_batches, remainder)
        for buffer, view in (*parameter_pairs, *state_pairs):
            view.copy_(buffer)
        if self._learner_states is not None and state_pairs:
            self._learner_states.optimizer_tensor("steps")[peer] = self._steps
        return total / steps_per_round(self._recipe, len(part))

    def _optimizer_state_views(self, peer: int) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Load a peer's step count, and pair each optimizer state buffer with its storage between rounds."""
        names = self._optimizer_config.optimizer.remembers
        if not names:
            return []
        assert self._learner_states is not None  # a stateful optimizer requires stored state
        self._steps = int(self._learner_states.optimizer_tensor("steps")[peer])
        rows = [self._learner_states.optimizer_tensor(name)[peer] for name in names]
        return [
            pair
            for row, buffers in zip(rows, self._state_buffers, strict=True)
            for pair in self._pair_views(row, buffers)
        ]

    def _load_samples(self, indices: torch.Tensor) -> None:
        """Copy the inputs and targets of the selected samples into the batch buffers."""
        count = len(indices)
        if self._preconverted is not None:
            torch.index_select(self._preconverted, 0, indices, out=self._inputs[:count])
        else:
            self._gatherer.gather(indices, self._inputs[:count, : self._layers[0].inputs])
        targets = self._targets[indices]
        if self._is_classification:
            self._labels[:count] = targets
            torch.eq(self._labels.view(-1, 1, self._batch_size), self._class_indices, out=self._dense_targets)
        else:
            self._regression_targets[:count] = targets

    def _step(self, slot: _BatchSlot) -> None:
        for weight, layer_inputs, outputs, activate in slot.forward:
            activate(torch.mm(weight, layer_inputs, out=outputs))
        gradient = slot.gradient
        decay_factor = self._decay_factor
        scale = self._gradient_scale / slot.divisor
        torch.mm(*slot.last_layer, out=slot.scores)
        if self._is_classification:
            torch.softmax(slot.scores, 0, out=gradient).sub_(slot.targets)
        else:
            torch.sub(slot.scores, slot.targets, out=gradient)
        for update_target, weight_t, inputs_t, outputs, input_gradient, activation_backward in slot.backward:
            torch.mm(weight_t, gradient, out=input_gradient)
            update_target.addmm_(gradient, inputs_t, beta=decay_factor, alpha=scale)
            activation_backward(input_gradient, outputs)
            gradient = input_gradient
        update_target, gradient, x = slot.first_layer
        update_target.addmm_(gradient, x, beta=decay_factor, alpha=scale)
        if self._state_buffers:
            self._steps += 1
            self._optimizer_config.optimizer.step(
                self._weights, self._update_targets, self._state_buffers, self._lr, [self._steps]
            )

    def _sum_batch_losses(self, scores: torch.Tensor, first_slot: int, size: int) -> float:
        """Return the sum of the mean batch losses for `scores` [batches, outputs, size], from slot `first_slot`."""
        count = len(scores)
        if self._is_classification:
            start = first_slot * self._batch_size
            labels = self._labels[start : start + count * size].view(count, 1, size)
            return -float(torch.log_softmax(scores, 1).gather(1, labels).mean(dim=(1, 2)).sum())
        return float(
            (scores - self._dense_targets[first_slot : first_slot + count, :, :size]).square_().mean(dim=(1, 2)).sum()
        )

    def _pair_views(
        self, row: torch.Tensor, buffers: Sequence[torch.Tensor]
    ) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Pair the weight and bias views of each layer buffer with the matching views of a peer's flat vector."""
        pairs, offset = [], 0
        for layer, weight in zip(self._layers, buffers, strict=True):
            size = layer.inputs * layer.outputs
            pairs.append((weight[:, : layer.inputs], row[offset : offset + size].view(layer.outputs, layer.inputs)))
            offset += size
            if layer.bias:
                pairs.append((weight[:, layer.inputs], row[offset : offset + layer.outputs]))
                offset += layer.outputs
        return pairs

    def _parameter_views(self, row: torch.Tensor) -> list[torch.Tensor]:
        return [view for _, view in self._pair_views(row, self._weights)]

    def _make_slot(self, index: int, size: int) -> _BatchSlot:
        start = index * self._batch_size
        x = self._inputs[start : start + size]
        hidden = self._hidden_buffers(size)
        weights = self._weights
        layers = self._layers
        layer_inputs = [x.t(), *hidden.inputs]
        activations = [layer.activation for layer in layers]
        divisor = size if self._is_classification else size * layers[-1].outputs / 2
        return _BatchSlot(
            tuple(
                (weights[k], layer_inputs[k], hidden.outputs[k], ACTIVATION_FORWARD[activations[k]])
                for k in range(len(layers) - 1)
            ),
            (weights[-1], layer_inputs[-1]),
            self._scores[index, :, :size],
            self._dense_targets[index, :, :size],
            hidden.last_gradient,
            tuple(
                (
                    self._update_targets[k],
                    weights[k].t()[: layers[k].inputs],
                    layer_inputs[k].t(),
                    hidden.outputs[k - 1],
                    hidden.gradients[k - 1],
                    ACTIVATION_BACKWARD[activations[k - 1]],
                )
                for k in range(len(layers) - 1, 0, -1)
            ),
            (self._update_targets[0], [*hidden.gradients, hidden.last_gradient][0], x),
            divisor,
        )

    def _hidden_buffers(self, size: int) -> _HiddenBuffers:
        if size not in self._hidden_by_size:
            inputs, outputs = [], []
            for layer, next_layer in zip(self._layers[:-1], self._layers[1:], strict=True):
                buffer = self._zeros(_padded_width(next_layer), size)
                buffer[layer.outputs :] = _bias_padding(next_layer, buffer.t()).unsqueeze(1)
                inputs.append(buffer)
                outputs.append(buffer[: layer.outputs])
            gradients = [torch.empty_like(output) for output in outputs]
            last_gradient = self._zeros(self._layers[-1].outputs, size)
            self._hidden_by_size[size] = _HiddenBuffers(inputs, outputs, gradients, last_gradient)
        return self._hidden_by_size[size]

    def _zeros(self, *shape: int) -> torch.Tensor:
        return torch.zeros(shape, dtype=self._dtype, device=self._device)


def _padded_width(layer: DenseLayer) -> int:
    """Return the number of columns in a layer's weight buffer: inputs, one bias column, and zero padding."""
    return math.ceil((layer.inputs + layer.bias) / _ROW_ALIGNMENT) * _ROW_ALIGNMENT


def _bias_padding(layer: DenseLayer, buffer: torch.Tensor) -> torch.Tensor:
    """Return the padding that follows a layer's inputs: a one for the bias column, if any, and then zeros."""
    padding = torch.zeros(buffer.shape[1] - layer.inputs, dtype=buffer.dtype, device=buffer.device)
    padding[: int(layer.bias)] = 1
    return padding
