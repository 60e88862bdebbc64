"""Measures a loop's gradient in the first steps after each average, while its model is close to the shared one."""

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from math import ceil, sqrt

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from p2pfl.loop.optimizers import hooks
from p2pfl.loop.optimizers.structure import is_dense_float, parameters_of
from p2pfl.protocol.loop_roster import GradientReading

_STEPS = 4  # whose differences show the noise
_FIRST_STEPS = 2  # that give the norm, which falls quickly as the model fits the site's data
_REFERENCE_ROWS = 32
_MIN_NOISE_PART = 0.03  # of the squared norm; a loss without data has no noise
_MAX_SAMPLED_WEIGHTS = 1 << 16


class GradientMeter:
    """A step listener that reads a fixed sample of the gradients during the backward pass, before they are clipped."""

    def __init__(
        self, model: nn.Module, batch_rows: int, rows: int = 0, has_short_batch: Callable[[], bool] = lambda: False
    ) -> None:
        """Create a meter that has no hooks yet.

        Args:
            batch_rows: The rows in one backward pass, or 0 if that is unknown.
            rows: The rows of the site, or 0 if that is unknown.
            has_short_batch: Returns whether the current step includes a batch with far fewer rows.
        """
        self._rows = rows
        self._has_short_batch = has_short_batch
        self._has_skipped = False  # the previous step
        self._batch_rows = batch_rows or _REFERENCE_ROWS
        self._indices = _sample_indices([p for p in model.parameters() if p.requires_grad and is_dense_float(p)])
        self._handles: list[RemovableHandle] = []
        self._sums: dict[Tensor, Tensor] = {}  # of the backward passes since the latest step, by parameter
        self._passes: Counter[Tensor] = Counter()
        self._gradients: deque[Tensor] = deque(maxlen=_STEPS)  # short rounds include those of earlier ones
        self._step_rows = self._batch_rows
        self._optimizer_id = 0  # of the first optimizer that has stepped in this round
        self._steps = 0

    def start_round(self) -> None:
        """Measure the next steps."""
        self.stop()
        self._optimizer_id = 0
        self._steps = 0
        for parameter in self._indices:
            if parameter.requires_grad:
                hook = partial(self._add, parameter)
                handle = parameter.register_hook(hook)  # type: ignore[no-untyped-call]  # untyped in torch
                self._handles.append(handle)
        hooks.add_listener(self, is_first=True)  # another listener may end the round

    def stop(self) -> None:
        """Remove all hooks."""
        hooks.remove_listener(self)
        while self._handles:
            self._handles.pop().remove()
        self._sums.clear()
        self._passes.clear()

    def read(self, round: int) -> GradientReading | None:
        """Return the reading of the latest steps, or None if there are too few, none is new, or all are zero."""
        if len(self._gradients) < _STEPS or not self._steps:
            return None
        gradients = torch.stack(list(self._gradients)).double()
        squared_norms = gradients.square().sum(1)
        total = float(squared_norms.mean())
        first = float(squared_norms[:_FIRST_STEPS].mean())
        if not first:
            return None
        noise = float(gradients.diff(dim=0).square().sum(1).mean()) / 2
        # The rows that successive steps share have the same sampling error, which would pass for signal.
        new_rows_part = 1 - self._step_rows / self._rows if 0 < self._rows < 2 * self._step_rows else 1.0
        noise_part = min(1.0, noise / total / new_rows_part) if new_rows_part > 0 else 1.0
        # The noise falls with the rows of a step, but the signal does not.
        noise_factor = self._step_rows / _REFERENCE_ROWS
        scaled_total = 1 - noise_part + noise_part * noise_factor
        scaled_noise = max(noise_part * noise_factor, _MIN_NOISE_PART * scaled_total)
        coherence = sqrt(scaled_total / scaled_noise)
        return GradientReading(round, sqrt(first * scaled_total), sqrt(total * scaled_noise), coherence)

    def before_step(self, optimizer: Optimizer) -> None:
        """Do nothing, because a step with a closure contains its backward pass."""

    def after_step(self, optimizer: Optimizer) -> None:
        trained = [parameter for parameter in parameters_of(optimizer) if parameter in self._indices]
        if not trained:
            return
        self._optimizer_id = self._optimizer_id or id(optimizer)
        if id(optimizer) == self._optimizer_id:
            # The noise of a short batch would pass for unlearned data. With accumulation, every step may have one.
            self._has_skipped = self._has_short_batch() and not self._has_skipped
            if not self._has_skipped:
                self._record_step(trained)
        self._sums.clear()
        self._passes.clear()
        if self._steps == _STEPS:
            self.stop()

    def _record_step(self, trained: list[Tensor]) -> None:
        if not self._sums:  # the loop has set the gradients itself
            for parameter in trained:
                self._add(parameter, parameter.grad)
        sums = {parameter: self._sums[parameter].cpu() for parameter in trained if parameter in self._sums}
        if not sums:
            return
        parts = [sums.get(p, torch.zeros_like(indices, dtype=torch.float32)) for p, indices in self._indices.items()]
        gradient = torch.cat(parts) / hooks.loss_scale()
        if gradient.isfinite().all():
            self._gradients.append(gradient)
            self._step_rows = self._batch_rows * max(self._passes.values())
            self._steps += 1

    def _add(self, parameter: Tensor, gradient: Tensor | None) -> None:
        if gradient is not None:
            indices = self._indices[parameter].to(gradient.device)
            sample = gradient.detach().to_dense().flatten().index_select(0, indices).float()  # MPS lacks `take`
            self._sums[parameter] = sample + self._sums.get(parameter, 0)
            self._passes[parameter] += 1


def _sample_indices(parameters: list[nn.Parameter]) -> dict[Tensor, Tensor]:
    """Return the same fraction of each parameter's flat indices. All sites draw the same ones."""
    fraction = _MAX_SAMPLED_WEIGHTS / max(1, sum(parameter.numel() for parameter in parameters))
    if fraction >= 1:
        return {parameter: torch.arange(parameter.numel(), device="cpu") for parameter in parameters}
    draws = torch.Generator().manual_seed(0)
    return {
        parameter: torch.randint(
            parameter.numel(), (ceil(fraction * parameter.numel()),), generator=draws, device="cpu"
        )
        for parameter in parameters
    }
