"""Trains any module for many peers on a GPU. The peers take turns in a few lanes, which run at the same time.

A lane only computes a gradient. Everything else, such as drawing the batches and the optimizer's step, takes one call
for all lanes. The trainer waits for the GPU once per round, to read the losses.
"""

import gc
import math
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.data.nested import map_tensors, tensors_in
from p2pfl.learning.devices import free_memory_bytes, to_device
from p2pfl.learning.step_correction import step_corrector
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.batch_plan import BatchPlan
from p2pfl.simulation.training.batches import max_batch_size
from p2pfl.simulation.training.blocks import equal_block_size, slice_step_correction, train_longest_first
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.simulation.training.gpu.lanes import create_lanes
from p2pfl.simulation.training.gpu.loss_scales import LossScales
from p2pfl.simulation.training.gpu.replica import LaneTensors, Replica
from p2pfl.simulation.training.gpu.samples import DeviceSamples
from p2pfl.torch_fallbacks import copy_each
from p2pfl.vectors.layout import ModelLayout
from p2pfl.vectors.row_views import Vectors, row_index

_MAX_LANES = 32  # PyTorch has no more streams
_USABLE_MEMORY = 0.5  # of the free memory; the rest is for mixing, evaluation and the libraries' workspaces
_MODEL_COPIES = 5  # per lane: the weights, the gradient, a step correction, and the gradients of a step and its graph
_ACTIVATION_COPIES = 4  # the activations and their gradients, for a step and for its graph
_ROW_ALIGNMENT = 128  # elements; a lane then gets the same kernels as a learner, whose vector is aligned
_CLIPPING_EPSILON = 1e-6  # as in `clip_grad_norm_`


class CapturedTrainer:
    """A `BlockTrainer` for the problems that `capture_trial.capture_failure` accepts.

    Attributes:
        loss_scales: The peers' loss scales if they train in float16, or else None.
    """

    def __init__(
        self, problem: Problem, dtype: torch.dtype, device: torch.device, learner_states: LearnerStateTable
    ) -> None:
        """Copy the samples to the GPU, and build the lanes."""
        recipe = problem.recipe
        self._problem = problem
        self._optimizer_config = recipe.optimizer_config
        self._learner_states = learner_states
        self._layout = recipe.model_layout(problem.build_as(dtype))
        self._samples = DeviceSamples(problem.data.train, device)
        self._batch_plan = BatchPlan(problem, skips_single_samples=bool(self._layout.buffers))
        self._steps = [problem.steps(peer) for peer in range(problem.peers)]
        self._minimum_buffers = _minimum_buffers(self._layout).to(device)
        self.loss_scales = LossScales(problem.peers) if recipe.mixed_precision == "float16" else None

        count = self._lane_count = _count_lanes(problem, self._layout, device)
        size = self._layout.size
        padded_size = math.ceil(size / _ROW_ALIGNMENT) * _ROW_ALIGNMENT
        self._vectors = torch.zeros(count, padded_size, dtype=dtype, device=device)[:, :size]
        self._gradients = torch.zeros(count, padded_size, dtype=dtype, device=device)[:, :size]
        self._loss_sums = self._vectors.new_zeros(count)
        self._scales = self._vectors.new_ones(count)
        self._stored_buffers = learner_states.buffers_of_all()
        self._buffers = {name: rows[:count].clone() for name, rows in self._stored_buffers.items()}
        width = max_batch_size(recipe, problem.parts)
        self._batches = self._first_batches(width, device)

        replicas = [Replica(problem, self._lane_tensors(lane)) for lane in range(count)]
        self._module = replicas[0].module
        self._lanes = create_lanes([replica.step for replica in replicas], device)
        self._lanes.run([width] * count)  # so that the first real step is captured, and verified as such
        self._spans = _spans(self._layout, replicas[0].trained_names or ())
        self._trained_parts = [[vector[span] for span in self._spans] for vector in self._vectors]
        self._gradient_parts = [[gradient[span] for span in self._spans] for gradient in self._gradients]

    def _first_batches(self, width: int, device: torch.device) -> Any:
        """Return the tensors from which the lanes read their batches, each filled with the same valid samples."""
        count = self._lane_count
        largest_part = max(self._problem.parts, key=len)
        samples = torch.from_numpy(largest_part[:width]).repeat(count).to(self._samples.device)
        return map_tensors(
            lambda values: torch.unflatten(to_device(values, device), 0, (count, width)), self._samples.batch(samples)
        )

    def _lane_tensors(self, lane: int) -> LaneTensors:
        return LaneTensors(
            self._vectors[lane],
            self._gradients[lane],
            {name: rows[lane] for name, rows in self._buffers.items()},
            map_tensors(lambda values: values[lane], self._batches),
            self._loss_sums[lane],
            None if self.loss_scales is None else self._scales[lane],
        )

    @property
    def peers_per_block(self) -> int:
        return self._problem.peers

    def train(
        self,
        round: int,
        peers: Sequence[int],
        rows: Vectors,
        steering: StepCorrection | None = None,
        steps: Sequence[int] | None = None,
    ) -> list[float]:
        """Train the peers' vectors in place, which may be on the CPU, and return their mean training losses.

        `steps` optionally overrides the recipe's number of gradient steps for each peer.
        """
        steps_by_peer = dict(zip(peers, steps or [self._steps[peer] for peer in peers], strict=True))
        train = partial(self._train_sorted, round, steps_by_peer)
        return train_longest_first(train, list(steps_by_peer.values()), peers, rows, steering)

    def _train_sorted(
        self,
        round: int,
        steps_by_peer: dict[int, int],
        peers: Sequence[int],
        rows: Vectors,
        steering: StepCorrection | None,
    ) -> list[float]:
        steps = [steps_by_peer[peer] for peer in peers]
        is_usual = all(count == self._steps[peer] for peer, count in steps_by_peer.items())
        layout, planned_indices = self._batch_plan.batches(round, peers, None if is_usual else steps)
        indices = torch.from_numpy(planned_indices).to(self._samples.device)
        loss_sums = self._loss_sums.new_empty(len(peers))
        for start in range(0, len(peers), self._lane_count):
            turn = slice(start, start + self._lane_count)
            members = peers[turn]
            stored = self._load(round, members, rows[turn])
            vectors = self._vectors[: len(members)]
            correction = slice_step_correction(steering, turn)
            with step_corrector(correction, vectors, self._module, self._layout.frozen) as apply_correction:
                for step, batch_sizes in enumerate(layout.sizes[: steps[start], turn].tolist()):
                    active = [lane for lane, size in enumerate(batch_sizes) if size]
                    self._compute_gradients(members, indices[step, turn], batch_sizes)
                    self._update(round, members, active)
                    if apply_correction is not None:
                        apply_correction(active)
            self._store(stored, rows[turn])
            loss_sums[turn] = self._loss_sums[: len(members)]
        return layout.mean_losses(loss_sums.tolist())

    def _load(self, round: int, peers: Sequence[int], rows: Vectors) -> slice | torch.Tensor:
        """Put peers into the first lanes, and return the index of their stored state."""
        count = len(peers)
        _copy_vectors(self._vectors[:count], rows)
        if self._layout.buffers:
            self._vectors[:count, -len(self._minimum_buffers) :].clamp_(min=self._minimum_buffers)
        self._loss_sums.zero_()
        seed = self._problem.recipe.seed
        self._lanes.seed([derive_seed(seed, "training", str(peer), round) for peer in peers])
        index = row_index(peers)
        stored = index if isinstance(index, slice) else torch.tensor(index).to(self._vectors.device, non_blocking=True)
        if self._buffers:
            lane_buffers = [buffers[:count] for buffers in self._buffers.values()]
            copy_each(lane_buffers, [buffers[stored] for buffers in self._stored_buffers.values()])
        return stored

    def _store(self, stored: slice | torch.Tensor, rows: Vectors) -> None:
        count = len(rows)
        _copy_vectors(rows, self._vectors[:count])
        for name, buffers in self._stored_buffers.items():
            buffers[stored] = self._buffers[name][:count]

    def _compute_gradients(self, peers: Sequence[int], indices: torch.Tensor, batch_sizes: list[int]) -> None:
        """Compute the gradients of the first lanes for the samples `indices` [peers, width]."""
        count, width = indices.shape
        batch = self._samples.batch(indices.flatten())
        for slots, values in zip(tensors_in(self._batches), tensors_in(batch), strict=True):
            slots[:count, :width] = torch.unflatten(values, 0, (count, width))
        if self.loss_scales is not None:
            self._scales[:count] = self.loss_scales.of_peers(peers)
        self._lanes.run(batch_sizes)

    def _update(self, round: int, peers: Sequence[int], lanes: list[int]) -> None:
        """Apply the optimizer's step in the given lanes."""
        gradients = self._gradients[: len(peers)]
        if self.loss_scales is not None:
            is_finite = gradients.div_(self._scales[: len(peers), None]).isfinite().all(dim=1).tolist()
            for lane in lanes:
                self.loss_scales.update(peers[lane], is_finite[lane])
            lanes = [lane for lane in lanes if is_finite[lane]]
        if max_norm := self._problem.recipe.max_grad_norm:
            norms = torch.linalg.vector_norm(gradients, dim=1, keepdim=True)
            factors = (max_norm / (norms + _CLIPPING_EPSILON)).clamp(max=1.0)
            for span in self._spans:  # the other columns must stay 0, even if a factor is NaN
                gradients[:, span] *= factors
        optimizer = self._optimizer_config.optimizer
        states = [self._learner_states.optimizer_tensor(name) for name in optimizer.remembers]
        for step_number, group in self._count_step(peers, lanes).items():
            optimizer.step(
                [part for lane in group for part in self._trained_parts[lane]],
                [part for lane in group for part in self._gradient_parts[lane]],
                [[state[peers[lane], span] for lane in group for span in self._spans] for state in states],
                self._optimizer_config.lr_at(round),
                [step_number],
            )

    def _count_step(self, peers: Sequence[int], lanes: list[int]) -> dict[int, list[int]]:
        """Count a step of the peers in the given lanes, and group the lanes by the step's number, if it matters."""
        optimizer = self._optimizer_config.optimizer
        groups = defaultdict(list)
        counts = None if optimizer.plain else self._learner_states.optimizer_tensor("steps").numpy()
        for lane in lanes:
            step_number = 1
            if counts is not None:
                counts[peers[lane], 0] += 1
                step_number = int(counts[peers[lane], 0]) if optimizer.adaptive else 1
            groups[step_number].append(lane)
        return groups


def _count_lanes(problem: Problem, layout: ModelLayout, device: torch.device) -> int:
    """Return the fewest lanes that train all peers in as few turns as the GPU's memory allows."""
    model_bytes = _MODEL_COPIES * layout.vector_bytes + sum(tensor.nbytes for tensor in layout.frozen.values())
    lane_bytes = model_bytes + _ACTIVATION_COPIES * forward_cost(problem, layout.torch_dtype).bytes
    gc.collect()  # an earlier trainer may still hold memory, and workspaces of the streams that the lanes will get
    fitting = int(_USABLE_MEMORY * free_memory_bytes(device) / lane_bytes)
    return equal_block_size(problem.peers, min(_MAX_LANES, fitting))


def _spans(layout: ModelLayout, names: Sequence[str]) -> list[slice]:
    """Return the parts of a vector that contain the named tensors, with adjacent tensors in one part."""
    spans: list[slice] = []
    selected = set(names)
    end = 0
    for name, shape in layout.tensors:
        start = end
        end += math.prod(shape)
        if name in selected:
            if spans and spans[-1].stop == start:
                start = spans.pop().start
            spans.append(slice(start, end))
    return spans


def _minimum_buffers(layout: ModelLayout) -> torch.Tensor:
    """Return the lower limit of each element of a vector's buffers. See `clamp_running_variances`."""
    minimums = torch.full((layout.size,), -math.inf, dtype=layout.torch_dtype)
    for name, view in layout.views(minimums).items():
        if name.endswith("running_var"):
            view.zero_()
    return minimums[parameter_element_count(layout) :]


def _copy_vectors(targets: Vectors, sources: Vectors) -> None:
    if isinstance(targets, torch.Tensor) and isinstance(sources, torch.Tensor):
        targets.copy_(sources)
    else:
        copy_each(list(targets), list(sources))
