"""Updates a module's parameters from their gradients with a built-in or a `torch.optim` optimizer."""

from collections.abc import Callable, Mapping
from itertools import groupby
from operator import itemgetter

import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from p2pfl.errors import ModelError, suppress_warnings
from p2pfl.learning.learner import OptimizerFactory, ScheduleFactory
from p2pfl.learning.modules import check_single_optimizer
from p2pfl.learning.step import optimizer_state
from p2pfl.learning.step.closures import ClosureUse, counting_first_pass, find_closure_use, take_step
from p2pfl.optimization.optimizer import OptimizerConfig
from p2pfl.vectors.layout import ModelLayout
from p2pfl.vectors.state import State


class ModuleOptimizer:
    """A common interface to built-in and `torch.optim` optimizers that keeps their state across steps and rounds.

    Attributes:
        torch_optimizer: The `torch.optim` optimizer, or None if a built-in optimizer is used.
        resets: Whether every round starts with a new optimizer. The learning rate schedule continues.
        max_grad_norm: The norm to which the gradient of each batch is clipped, or 0 for no clipping.
    """

    def __init__(
        self,
        model: nn.Module,
        stepping: OptimizerConfig,
        optimizer: OptimizerFactory | None = None,
        schedule: ScheduleFactory | None = None,
        *,
        scales_loss: bool = False,
        resets: bool = False,
        max_grad_norm: float = 0.0,
    ) -> None:
        """Create the optimizer and the learning rate scheduler.

        `allocate_state` must be called before the first step.

        Args:
            model: The module. The parameters that currently require gradients are trained.
            stepping: The built-in optimizer and its learning rates. Not used if `optimizer` is provided.
            optimizer: A function that creates a `torch.optim` optimizer. See `TorchLearner`.
            schedule: A function that creates a learning rate scheduler. See `TorchLearner`.
            scales_loss: Whether to scale the loss so that small gradients do not vanish in float16.

        Raises:
            ModelError: The optimizer or the scheduler cannot be used.
        """
        self._model = model
        self._trainable = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        self._stepping = stepping
        self._lr = stepping.lr_at(0)
        self._lr_factor = 1.0
        self.resets = resets
        self.max_grad_norm = max_grad_norm
        self._optimizer_factory = optimizer
        self._schedule_factory = schedule
        self.torch_optimizer = self._create_torch_optimizer()
        self._closure_use = ClosureUse.NONE if self.torch_optimizer is None else find_closure_use(self.torch_optimizer)
        # The initial learning rate of each parameter group, if the recipe's schedule applies to this optimizer.
        self._initial_lrs = (
            [group["lr"] for group in self.torch_optimizer.param_groups]
            if stepping.optimizer.own and self.torch_optimizer and schedule is None
            else []
        )
        self._schedule = (
            schedule(self.torch_optimizer) if schedule is not None and self.torch_optimizer is not None else None
        )
        self._check_usable(scales_loss)
        self._scaler = torch.amp.GradScaler(next(model.parameters()).device.type) if scales_loss else None
        self._rounds_scheduled = 0
        self._builtin_state: dict[str, torch.Tensor] = {}  # see `initial_builtin_state`
        self._state_views: list[list[torch.Tensor]] = []  # views of these tensors for each trainable parameter

    def _create_torch_optimizer(self) -> torch.optim.Optimizer | None:
        if self._optimizer_factory is not None:
            check_single_optimizer(self._optimizer_factory)
            optimizer = self._optimizer_factory(list(self._model.parameters()))
            check_single_optimizer(optimizer)
            return optimizer
        custom_factory = self._stepping.optimizer.own
        return None if custom_factory is None else custom_factory(list(self._trainable.values()), self._stepping.lr)

    def _check_usable(self, scales_loss: bool) -> None:
        if self.torch_optimizer is None:
            return
        optimized = {id(parameter) for group in self.torch_optimizer.param_groups for parameter in group["params"]}
        if optimized.isdisjoint(map(id, self._model.parameters())):
            raise ModelError(
                "the optimizer does not update any parameter of the model that is trained. Create it from the "
                "parameters that the optimizer function receives."
            )
        if self.needs_closure and scales_loss:
            raise ModelError(
                f"{type(self.torch_optimizer).__name__} needs a closure, which the gradient scaling of float16 does "
                "not support. Use bfloat16 for mixed precision."
            )
        if isinstance(self._schedule, ReduceLROnPlateau) and self._schedule.mode != "min":
            raise ModelError("ReduceLROnPlateau receives the training loss of each round. Create it with mode='min'.")

    def allocate_state(self, layout: ModelLayout, device: torch.device) -> None:
        """Allocate the state of the built-in optimizer as flat vectors with the given layout."""
        if self.torch_optimizer is None:
            self._builtin_state = initial_builtin_state(self._stepping, self._model, layout, device)
            views = [layout.views(self._builtin_state[name]) for name in self._stepping.optimizer.remembers]
            self._state_views = [[views_by_name[name] for name in self._trainable] for views_by_name in views]

    @property
    def needs_closure(self) -> bool:
        """Whether the optimizer evaluates the loss several times per step, as SAM and LBFGS do."""
        return self._closure_use is not ClosureUse.NONE

    @property
    def has_custom_schedule(self) -> bool:
        """Whether the learning rate scheduler is a custom class, which may have arbitrary side effects."""
        return self._schedule is not None and not type(self._schedule).__module__.startswith("torch.")

    @property
    def follows_loss(self) -> bool:
        """Whether the learning rate scheduler reacts to the training loss."""
        return isinstance(self._schedule, ReduceLROnPlateau)

    def start_round(self, round: int) -> None:
        """Set the learning rate for a round, advancing the scheduler to that round if there is one."""
        if self.resets:
            self._renew()
        self._lr = self._stepping.lr_at(round) * self._lr_factor
        if self.torch_optimizer is not None:
            for group, initial_lr in zip(self.torch_optimizer.param_groups, self._initial_lrs, strict=False):
                group["lr"] = initial_lr * (self._lr / self._stepping.lr)
        while self._schedule is not None and not self.follows_loss and self._rounds_scheduled < round:
            with suppress_warnings(".*lr_scheduler.step"):  # a peer that joins late has not taken a step yet
                self._schedule.step()
            self._rounds_scheduled += 1

    def _renew(self) -> None:
        """Replace the optimizer with a new one. Clearing `state` would miss what a custom optimizer keeps elsewhere."""
        self.reset_state()
        previous, optimizer = self.torch_optimizer, self._create_torch_optimizer()
        if previous is None or optimizer is None or optimizer is previous:
            return
        self.torch_optimizer = optimizer
        if self._schedule is not None and self._schedule_factory is not None:
            progress = self._schedule.state_dict()
            self._schedule = self._schedule_factory(optimizer)
            self._schedule.load_state_dict(progress)
            for group, previous_group in zip(optimizer.param_groups, previous.param_groups, strict=True):
                group["lr"] = previous_group["lr"]
        elif self._lr_factor != 1:
            for group in optimizer.param_groups:
                group["lr"] *= self._lr_factor

    def set_loss_scale(self, state: Mapping[str, float]) -> None:
        """Replace entries of the `state_dict` of the `GradScaler` that float16 uses."""
        assert self._scaler is not None
        self._scaler.load_state_dict({**self._scaler.state_dict(), **state})

    def lower_lr(self, factor: float) -> float:
        """Multiply the learning rate of this and all later rounds by `factor`, and return the new rate."""
        self._lr_factor, self._lr = self._lr_factor * factor, self._lr * factor
        if self.torch_optimizer is None:
            return self._lr
        for group in self.torch_optimizer.param_groups:
            group["lr"] *= factor
        return float(self.torch_optimizer.param_groups[0]["lr"])

    def end_round(self, loss: float) -> None:
        """Report the round's mean training loss to the scheduler, and free the gradients.

        They take as much memory as the model, and averaging needs that memory.
        """
        if isinstance(self._schedule, ReduceLROnPlateau):
            self._schedule.step(loss)
        self._zero_grad()
        if self.resets:  # so that checkpoints need not store the state
            self.reset_state()

    def minimize(
        self, compute_loss: Callable[[], torch.Tensor], proximal_term: Callable[[], torch.Tensor] | None = None
    ) -> torch.Tensor:
        """Take one optimizer step on the sum of the loss and the proximal term, and return the loss before the step."""
        if proximal_term is not None and isinstance(self.torch_optimizer, torch.optim.SparseAdam):
            raise ModelError("SparseAdam rejects the dense gradient of prox. Use Adam, or remove prox.")
        losses: list[torch.Tensor] = []
        scaled_optimizer = None if self._scaler is None else self.as_torch_optimizer()

        def closure() -> torch.Tensor:
            self._zero_grad()
            loss = compute_loss()
            objective = loss if proximal_term is None else loss + proximal_term()
            scaled = objective if self._scaler is None else self._scaler.scale(objective)
            scaled.backward()  # type: ignore[no-untyped-call]  # not annotated in torch
            if self.max_grad_norm:
                if self._scaler is not None and scaled_optimizer is not None:
                    self._scaler.unscale_(scaled_optimizer)
                self._clip_gradients()
            losses.append(loss.detach().sum() if loss.ndim else loss.detach())
            return objective

        if self.needs_closure:
            is_sam = self._closure_use is not ClosureUse.EVERY_GRADIENT
            step_closure = counting_first_pass(closure, self._model) if is_sam else closure
            take_step(self.torch_optimizer, self._closure_use, step_closure)
            return losses[0]
        closure()
        if self._scaler is None or scaled_optimizer is None:
            self.step()
        else:
            self._scaler.step(scaled_optimizer)
            self._scaler.update()
        return losses[0]

    def _clip_gradients(self) -> None:
        """Clip the gradients as `clip_grad_norm_` does, which rejects sparse ones."""
        gradients = [parameter.grad for parameter in self._trainable.values() if parameter.grad is not None]
        norm = nn.utils.get_total_norm([each.coalesce().values() if each.is_sparse else each for each in gradients])
        factor = (self.max_grad_norm / (norm + 1e-6)).clamp(max=1.0)
        for gradient in gradients:
            gradient.mul_(factor)

    def _zero_grad(self) -> None:
        if self.torch_optimizer is not None:
            self.torch_optimizer.zero_grad()
        else:  # without an existing gradient, the next backward pass can store its result without a copy
            for parameter in self._trainable.values():
                parameter.grad = None

    def step(self) -> None:
        """Update the parameters from their gradients. As in `torch.optim`, those without a gradient are skipped."""
        if self.torch_optimizer is not None:
            self.torch_optimizer.step()
            return
        optimizer = self._stepping.optimizer
        with torch.no_grad():
            if not optimizer.plain:
                self._stateful_step()
                return
            decay_factor = optimizer.keep(self._lr)
            for parameter in self._trainable.values():
                if parameter.grad is not None:
                    if decay_factor != 1:
                        parameter.mul_(decay_factor)
                    parameter.add_(parameter.grad, alpha=-self._lr)

    def _stateful_step(self) -> None:
        """Apply the built-in optimizer to each group of parameters that have taken the same number of steps."""
        steps, skipped = int(self._builtin_state["steps"].add_(1)), self._builtin_state[optimizer_state.SKIPPED_KEY]
        updates = []
        for index, (parameter, missed) in enumerate(zip(self._trainable.values(), skipped.tolist(), strict=True)):
            if parameter.grad is None:
                skipped[index] += 1
                continue
            if not parameter.is_contiguous():  # the fused kernels need contiguous tensors
                parameter.data = parameter.data.contiguous()
            updates.append((steps - missed, index, parameter.data, parameter.grad.to_dense().contiguous()))
        for count, group in groupby(sorted(updates), key=itemgetter(0)):
            _, indices, parameters, gradients = zip(*group, strict=True)
            state = [[views[index] for index in indices] for views in self._state_views]
            self._stepping.optimizer.step(parameters, gradients, state, self._lr, [count])

    def state_after_first_step(self) -> State:
        """Take a step with zero gradients, so that a `torch.optim` optimizer allocates its state, and return the state.

        Raises:
            ModelError: The state does not consist of tensors of a fixed size.
        """
        if self.follows_loss:
            raise ModelError("the state of ReduceLROnPlateau does not consist of tensors of a fixed size")
        if self.resets:
            self.reset_state()
            return self.state()

        def zero_loss() -> torch.Tensor:
            for parameter in self._trainable.values():
                parameter.grad = torch.zeros_like(parameter)
            return torch.zeros(())

        try:
            take_step(self.torch_optimizer, self._closure_use, zero_loss)
        except (RuntimeError, ArithmeticError) as error:  # for example, SparseAdam rejects dense gradients
            raise ModelError(f"the state of {type(self.torch_optimizer).__name__} has no known size") from error
        return self.state()

    def as_torch_optimizer(self) -> torch.optim.Optimizer:
        """Return the optimizer as a `torch.optim.Optimizer`, so that Opacus can wrap it."""
        if self.torch_optimizer is None:
            return _TorchOptimizerAdapter(list(self._trainable.values()), self.step)
        if not self.resets:
            return self.torch_optimizer
        parameters = [parameter for group in self.torch_optimizer.param_groups for parameter in group["params"]]
        return _TorchOptimizerAdapter(parameters, self.step)  # reaches the optimizers of later rounds too

    def reset_state(self) -> None:
        """Reset the optimizer state, which is stale once the model has been replaced."""
        if self.torch_optimizer is not None:
            for optimizer in (self.torch_optimizer, *optimizer_state.wrapped_optimizers(self.torch_optimizer)):
                optimizer.state.clear()
        for values in self._builtin_state.values():
            values.zero_()

    def state(self) -> State:
        """Return a copy of the optimizer state, the scheduler state and the module's integer buffers.

        Raises:
            ModelError: The state cannot be serialized.
        """
        components = self.torch_optimizer, self._schedule, self._rounds_scheduled
        return optimizer_state.capture_state(self._model, *components, self._builtin_state)

    def restore(self, state: State) -> None:
        """Restore a saved state, or raise `ModelError` if it belongs to a different optimizer, scheduler or module."""
        components = self.torch_optimizer, self._schedule
        self._rounds_scheduled = optimizer_state.restore_state(state, self._model, *components, self._builtin_state)


def initial_builtin_state(
    stepping: OptimizerConfig, model: nn.Module, layout: ModelLayout, device: torch.device
) -> dict[str, torch.Tensor]:
    """Return the state of a built-in optimizer before its first step, which is empty for plain SGD."""
    state = stepping.optimizer.begin(layout.size, layout.torch_dtype, device)
    skipped = torch.zeros(sum(parameter.requires_grad for parameter in model.parameters()), dtype=torch.int64)
    return {**state, optimizer_state.SKIPPED_KEY: skipped} if state else {}


class _TorchOptimizerAdapter(torch.optim.Optimizer):
    """An adapter that exposes a step function as a `torch.optim.Optimizer`."""

    def __init__(self, parameters: list[nn.Parameter], step: Callable[[], None]) -> None:
        super().__init__(parameters, {})
        self._step = step

    def step(self, closure: object = None) -> None:  # type: ignore[override]  # callers never pass a closure
        self._step()
