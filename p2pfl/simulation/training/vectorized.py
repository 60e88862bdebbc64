"""Trains an arbitrary module for many peers at once with `torch.func`, by stacking the peers' parameters."""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cached_property
from math import ceil

import numpy as np
import numpy.typing as npt
import torch
from torch.func import functional_call

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.learning.learner import default_loss
from p2pfl.learning.step_correction import StepCorrector
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import participants
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.batch_plan import BatchGroup, BatchLayout, BatchPlan
from p2pfl.simulation.training.blocks import cheap_block_size, group_into_blocks, slice_step_correction
from p2pfl.simulation.training.forward_cost import ForwardCost, forward_cost
from p2pfl.simulation.training.function_overrides import has_convolutions, image_layout, plain_vmap_mode, vmap_mode
from p2pfl.simulation.training.optimizer_state import BlockOptimizerState
from p2pfl.simulation.training.parameter_stack import ParameterStack
from p2pfl.simulation.training.quiet_vmap import quiet_vmap
from p2pfl.simulation.training.traced import TracedStep, trace_step
from p2pfl.torch_fallbacks import add_each, scale_each
from p2pfl.vectors.layout import ModelLayout
from p2pfl.vectors.row_views import Vectors, row_range

_MAX_BLOCK_BYTES = 3 << 20  # limit for a block's parameters and input batches, so that they fit in the CPU cache
_MAX_ACTIVATION_BYTES = 16 << 20  # limit for the activations of a block's forward pass, for the same reason
_CALL_OVERHEAD_BYTES = 64 << 10  # bytes that take as long to write as the overhead of one call, which a block amortizes
_EFFICIENT_BLOCK_PEERS = 8  # larger blocks save so little overhead that more blocks for more workers are preferred
_MAX_BLOCK_PEERS = 64  # maximum number of peers per block, unless their rounds are cheap
# steps of one shape per run from which tracing pays off: a trace costs as much as this many torch.func calls
_MIN_STEPS_FOR_TRACING = 400


class VectorizedTrainer:
    """A `BlockTrainer` that trains a block of peers at once with `torch.func.vmap`."""

    def __init__(
        self,
        problem: Problem,
        dtype: torch.dtype,
        device: torch.device,
        *,
        block_size: int | None = None,
        unoptimized: bool = False,
        learner_states: LearnerStateTable | None = None,
    ) -> None:
        """Set up vectorized training. Only `trial.trial_failure` shows whether it is correct for the module.

        Args:
            block_size: The maximum number of peers per block, or None to choose it for the CPU.
            unoptimized: Whether to use `torch.func` without further optimization, except for convolutions. The
                results are then usually bit-identical to a learner's. Otherwise, frequent steps are traced (see
                `trace_step`).
            learner_states: The peers' optimizer state. It is only needed to call `train` with a stateful optimizer.

        Raises:
            ValueError: The module has buffers that are part of its vector, and `unoptimized` is set.
        """
        self._problem = problem
        self._dtype, self._device = dtype, device
        self._module = problem.build_as(dtype).to(device).train()
        self._layout: ModelLayout = problem.recipe.model_layout(self._module)
        if self._layout.buffers and unoptimized:
            raise ValueError("the model has buffers that may change during training")
        self._loss = problem.batch_loss(self._module).loss or default_loss
        self._trainable_names = [name for name, p in self._module.named_parameters() if p.requires_grad]
        self._constants = dict(self._module.named_buffers())
        for name, _ in self._layout.tensors:
            self._constants.pop(name, None)
        # BatchNorm counts its batches in the shared module. After each step, the count moves to the peers' own rows.
        self._batch_counts = [
            (count.zero_(), learner_states.buffers_of_all()[name])
            for name, count in self._constants.items()
            if name.endswith("num_batches_tracked") and learner_states and name in learner_states.buffers_of_all()
        ]
        self._image_layout = image_layout(self._module, dtype, device)
        self._mode = (
            plain_vmap_mode() if unoptimized and not has_convolutions(self._module) else vmap_mode(self._image_layout)
        )
        self._losses = quiet_vmap(self._compute_loss)
        self._traces: dict[tuple[int, int], TracedStep | None] = {}
        self._block_size = block_size
        self._batch_plan = BatchPlan(problem, skips_single_samples=bool(self._layout.buffers))
        self._traced_shapes = set() if unoptimized or self._layout.buffers else self._shapes_to_trace()
        names, shapes = zip(*self._layout.tensors, strict=True)
        self._stack = ParameterStack(shapes, self.peers_per_block, dtype, device)
        self._tensors = dict(zip(names, self._stack.tensors, strict=True))
        self._trainable_indices = [names.index(name) for name in self._trainable_names]
        self._optimizer_config = problem.recipe.optimizer_config
        self._optimizer_state: BlockOptimizerState | None = None
        if learner_states is not None and not self._optimizer_config.optimizer.plain:
            self._optimizer_state = BlockOptimizerState(
                self._optimizer_config.optimizer, learner_states, shapes, self.peers_per_block, dtype, device
            )

    @property
    def peers_per_block(self) -> int:
        """The number of peers per block, which is independent of the worker count so that results are reproducible."""
        if self._block_size is not None:
            return min(self._block_size, self._problem.peers)
        return self._peers_fitting_cache

    @cached_property
    def _peers_fitting_cache(self) -> int:
        """The number of peers whose parameters, inputs and activations fit in the CPU cache together."""
        train, size = self._problem.data.train, self._problem.recipe.batch_size
        batch_bytes = size * train.first_input.numel() * self._dtype.itemsize
        max_peers = _MAX_BLOCK_BYTES // (self._layout.vector_bytes + batch_bytes)
        cost, peers = self._forward_cost, self._problem.peers
        activation_peers = (_MAX_ACTIVATION_BYTES + _CALL_OVERHEAD_BYTES * cost.tensors) // max(1, cost.bytes)
        parallel_peers = min(_MAX_BLOCK_PEERS, max(_EFFICIENT_BLOCK_PEERS, peers // 8))
        if peers <= min(max_peers, activation_peers, self._cheap_block_size):
            return peers
        fitting = max(1, min(max_peers, activation_peers, max(parallel_peers, self._cheap_block_size)))
        blocks = 2 * ceil(peers / (2 * fitting))  # an even number, so that two workers finish together
        return max(ceil(peers / blocks), min(2, fitting, peers))  # a block of one saves nothing

    @cached_property
    def _forward_cost(self) -> ForwardCost:
        return forward_cost(self._problem, self._dtype)

    @cached_property
    def _cheap_block_size(self) -> int:
        return cheap_block_size(self._problem, self._forward_cost, self._layout.vector_bytes)

    @property
    def is_faster_than_learners(self) -> bool:
        """Whether blocks, tracing or the memory layout outweigh the overhead of `vmap`."""
        return self.peers_per_block > 1 or bool(self._traced_shapes) or self._image_layout == torch.channels_last

    def train(
        self,
        round: int,
        peers: Sequence[int],
        rows: Vectors,
        steering: StepCorrection | None = None,
        steps: Sequence[int] | None = None,
    ) -> list[float]:
        """Train the peers' flat parameter vectors in place, block by block, and return their mean training losses.

        `steps` optionally overrides the recipe's number of gradient steps for each peer.
        """
        if 0 < len(peers) <= self.peers_per_block:
            return self._train_block(round, peers, rows, steering, steps)
        losses: list[float] = []
        for start in range(0, len(peers), self.peers_per_block):
            block = slice(start, start + self.peers_per_block)
            block_correction = slice_step_correction(steering, block)
            losses += self._train_block(
                round, peers[block], rows[block], block_correction, None if steps is None else steps[block]
            )
        return losses

    def _train_block(
        self,
        round: int,
        peers: Sequence[int],
        rows: Vectors,
        steering: StepCorrection | None,
        steps: Sequence[int] | None,
    ) -> list[float]:
        """Train one block of peers for a round, and return each peer's mean training loss."""
        self._stack.load(rows)
        if self._optimizer_state is not None:
            self._optimizer_state.load(peers)
        self._lr = self._optimizer_config.lr_at(round)
        tensors = {name: row_range(values, 0, len(peers)) for name, values in self._tensors.items()}
        for name in filter(lambda name: name.endswith("running_var"), tensors):
            tensors[name].clamp_(min=0)  # see `clamp_running_variances`
        apply_correction = (
            None
            if steering is None
            else StepCorrector(steering, self._trainable_tensors(tensors), self._trainable_views)
        )
        layout, indices = self._batch_plan.batches(round, peers, steps)
        totals = self._take_steps(peers, layout, indices, tensors, apply_correction)
        self._stack.store(rows)
        if self._optimizer_state is not None:
            self._optimizer_state.store(peers)
        return layout.mean_losses(totals.tolist())

    def _take_steps(
        self,
        peers: Sequence[int],
        layout: BatchLayout,
        indices: npt.NDArray[np.int64],
        tensors: Mapping[str, torch.Tensor],
        apply_correction: StepCorrector | None,
    ) -> torch.Tensor:
        """Train the peers on the batches `indices` [steps, peers, width], and return the sums of their losses."""
        totals = torch.zeros(len(peers), dtype=self._dtype, device=self._device)
        for step, groups in enumerate(layout.groups):
            for group in groups:
                self._step_group(tensors, group, indices[step], totals)
                self._count_batches(peers, group.members)
            if apply_correction is not None:
                apply_correction(layout.active[step])
        return totals

    def _count_batches(self, peers: Sequence[int], selected: Sequence[int]) -> None:
        for count, counts in self._batch_counts:
            counts[[peers[k] for k in selected]] += count
            count.zero_()

    def _trainable_tensors(self, tensors: Mapping[str, torch.Tensor]) -> list[torch.Tensor]:
        return [tensors[name] for name in self._trainable_names]

    def _trainable_views(self, rows: torch.Tensor) -> list[torch.Tensor]:
        return self._trainable_tensors(self._layout.views(rows))

    def _step_group(
        self, stack: Mapping[str, torch.Tensor], group: BatchGroup, indices: npt.NDArray[np.int64], totals: torch.Tensor
    ) -> None:
        """Run one training step for a group of the block's peers, given the block's batches [peers, width]."""
        selected = group.members
        first, last = selected[0], selected[-1] + 1
        if last - first == len(selected):  # consecutive peers can be sliced without copying
            inputs, targets = self._load_batches(indices[first:last, : group.size])
            parameters = {name: row_range(values, first, last) for name, values in stack.items()}
            row_range(totals, first, last).add_(self._step(parameters, selected, inputs, targets))
            return
        inputs, targets = self._load_batches(indices[selected, : group.size])
        index = torch.tensor(selected, device=self._device)
        parameters = {name: values[index] for name, values in stack.items()}
        totals[index] += self._step(parameters, selected, inputs, targets)
        for name, values in parameters.items():
            stack[name][index] = values

    def _load_batches(self, indices: npt.NDArray[np.int64]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the inputs and the targets [peers, batch size, …] of the samples `indices` [peers, batch size]."""
        inputs, targets = self._problem.data.train.batch(torch.from_numpy(indices.ravel()))
        inputs = inputs.to(self._device, self._dtype)
        targets = targets.to(self._device, self._dtype if targets.is_floating_point() else targets.dtype)
        return torch.unflatten(inputs, 0, indices.shape), torch.unflatten(targets, 0, indices.shape)

    def _step(
        self, stack: Mapping[str, torch.Tensor], selected: Sequence[int], inputs: torch.Tensor, targets: torch.Tensor
    ) -> torch.Tensor:
        """Apply one optimizer step to the stacked parameters [k, …] in place, and return the losses [k].

        `selected` contains the indices of the k peers within the block.
        """
        trainable, frozen = self._split_trainable(stack)
        decay_factor = self._optimizer_config.optimizer.keep(self._lr)
        trace = self._get_traced_step((len(selected), inputs.shape[1]), trainable, frozen, inputs, targets)
        if trace is not None:
            with torch.inference_mode():
                other_inputs = [*frozen.values(), inputs, targets]
                if self._optimizer_state is None:
                    return trace.step(list(trainable.values()), other_inputs, self._lr, decay_factor)
                traced_gradients, losses = trace.gradients(list(trainable.values()), other_inputs)
                self._stateful_optimizer_step(self._optimizer_state, trainable, traced_gradients, selected)
                return losses
        *gradients, losses = self._gradients(trainable, frozen, inputs, targets)
        if self._optimizer_state is not None:
            self._stateful_optimizer_step(self._optimizer_state, trainable, gradients, selected)
            return losses
        if decay_factor != 1:
            scale_each(list(trainable.values()), decay_factor)
        add_each(list(trainable.values()), gradients, alpha=-self._lr)
        return losses

    def _gradients(
        self,
        trainable: Mapping[str, torch.Tensor],
        frozen: Mapping[str, torch.Tensor],
        inputs: torch.Tensor,
        targets: torch.Tensor,
    ) -> tuple[torch.Tensor, ...]:
        """Return the peers' gradients [k, …] for each trainable tensor, followed by their losses [k]."""
        leaves = {name: values.detach().requires_grad_() for name, values in trainable.items()}
        with torch.set_grad_enabled(True):
            losses = self._losses({**leaves, **frozen}, inputs, targets)
            return *torch.autograd.grad(losses.sum(), list(leaves.values()), materialize_grads=True), losses.detach()

    def _stateful_optimizer_step(
        self,
        optimizer_state: BlockOptimizerState,
        trainable: Mapping[str, torch.Tensor],
        gradients: Sequence[torch.Tensor],
        selected: Sequence[int],
    ) -> None:
        """Update the trainable parameters of the selected peers with a stateful optimizer."""
        optimizer_state.step(
            list(trainable.values()),
            [gradient.contiguous() for gradient in gradients],
            selected,
            self._lr,
            self._trainable_indices,
        )

    def _shapes_to_trace(self) -> set[tuple[int, int]]:
        """Return the (number of peers, batch size) pairs that occur often enough to be worth tracing.

        The result depends only on the problem, so that runs are bit-for-bit reproducible.
        """
        problem, recipe = self._problem, self._problem.recipe
        blocks = group_into_blocks(problem.peers, self.peers_per_block)
        if recipe.participation < 1 and len(blocks) == 1:  # every round has the same number of participants
            blocks = [np.flatnonzero(participants(recipe, problem.peers, 0)).tolist()]
        uses: Counter[tuple[int, int]] = Counter()
        for block in blocks:
            for groups in self._batch_plan.layout(block).groups:
                uses.update((len(group.members), group.size) for group in groups)
        min_uses = _MIN_STEPS_FOR_TRACING
        if self._cheap_block_size == problem.peers:  # a trace saves most of such a round, so it pays off sooner
            min_uses //= 2
        return {shape for shape, count in uses.items() if count * recipe.rounds >= min_uses}

    def _get_traced_step(
        self,
        shape: tuple[int, int],
        trainable: Mapping[str, torch.Tensor],
        frozen: Mapping[str, torch.Tensor],
        inputs: torch.Tensor,
        targets: torch.Tensor,
    ) -> TracedStep | None:
        """Return the cached traced step for this shape, or None if tracing is not worthwhile or fails."""
        if shape not in self._traced_shapes:
            return None
        if shape not in self._traces:

            def gradients(*tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
                trainable_inputs = dict(zip(trainable, tensors, strict=False))
                frozen_inputs = dict(zip(frozen, tensors[len(trainable) :], strict=False))
                return self._gradients(trainable_inputs, frozen_inputs, *tensors[-2:])

            try:
                trace = trace_step(gradients, list(trainable.values()), [*frozen.values(), inputs, targets])
            except Exception:  # tracing can fail even if torch.func works, so fall back to the slower untraced step
                trace = None
            self._traces[shape] = trace
        return self._traces[shape]

    def _split_trainable(
        self, tensors: Mapping[str, torch.Tensor]
    ) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
        """Split named tensors into trainable and frozen tensors."""
        trainable = {name: tensors[name] for name in self._trainable_names}
        return trainable, {name: values for name, values in tensors.items() if name not in trainable}

    def _compute_loss(
        self, tensors: Mapping[str, torch.Tensor], inputs: torch.Tensor, targets: torch.Tensor
    ) -> torch.Tensor:
        with self._mode:
            outputs = functional_call(self._module, {**tensors, **self._constants}, (inputs,))
            return self._loss(outputs, targets)
