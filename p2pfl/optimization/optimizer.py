"""Implements the built-in optimizers as elementwise functions that update parameters from gradients.

The optimizer state is passed in, so the same function updates one live peer's model or a batch of simulated models of
shape [peers, …]. The optimizers use the same kernels as `torch.optim` and give the same results. They avoid that
package because creating its first optimizer imports the compiler, which takes seconds and 150 MB.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch

Tensors: TypeAlias = Sequence[Tensor]  # one tensor per model parameter
# Arguments: parameters, gradients, optimizer state, learning rate, and the 1-based step number of each peer.
StepFunction: TypeAlias = Callable[[Tensors, Tensors, Sequence[Tensors], float, Sequence[int]], None]


@dataclass(frozen=True)
class Optimizer:
    """A configured optimizer whose state is stored by the caller.

    Attributes:
        name: Spec string that creates this optimizer, including all options.
        step: Function that updates the parameters and the optimizer state in place. All tensors are contiguous. They
            belong to one peer, or have shape [peers, …] with one step number per peer in the last argument.
        remembers: Names of the state tensors stored for each parameter, which are initialized to zero.
        decay: Weight decay. A stateless optimizer computes x ← (1 − lr · decay) x − lr · gradient.
        momentum: Whether the optimizer uses momentum.
        adaptive: Whether the optimizer rescales gradients adaptively, as Adam does.
        own: Factory that creates a `torch.optim` or custom optimizer from the parameters and a learning rate. If set,
            it is used instead of `step`.
        gradient_gain: The limit of a step's length, in units of lr · gradient, if the gradient stays constant. It is
            None if the optimizer has no such factor or if the factor is unknown.
    """

    name: str
    step: StepFunction
    remembers: tuple[str, ...] = ()
    decay: float = 0.0
    momentum: bool = False
    adaptive: bool = False
    own: "Callable[[Sequence[torch.nn.Parameter], float], torch.optim.Optimizer] | None" = None
    gradient_gain: float | None = None

    @property
    def plain(self) -> bool:
        """Whether the optimizer is the built-in SGD without momentum."""
        return not self.remembers and self.own is None

    def begin(self, size: int, dtype: "torch.dtype", device: "torch.device") -> dict[str, Tensor]:
        """Return the initial optimizer state for a model with `size` elements.

        The state includes a `steps` counter of shape [1]. It is empty for a stateless optimizer.
        """
        if not self.remembers:
            return {}
        vectors = {name: torch.zeros(size, dtype=dtype, device=device) for name in self.remembers}
        return {**vectors, "steps": torch.zeros(1, dtype=torch.int64)}

    def keep(self, lr: float) -> float:
        """Return the factor by which weight decay multiplies the parameters in one plain SGD step."""
        return 1 - lr * self.decay


def sgd(momentum: float = 0.0, nesterov: bool = False, weight_decay: float = 0.0) -> Optimizer:
    """Stochastic gradient descent, with optional momentum and weight decay.

    The update is v ← μ v + g, x ← x − η v, with gradient g, learning rate η and `momentum` μ. `weight_decay` λ adds λ x
    to g, and `nesterov` enables Nesterov momentum. Momentum speeds up training: momentum=0.9 makes steps up to 10 times
    larger.

    Source: Sutskever, Martens, Dahl and Hinton, "On the importance of initialization and momentum in deep learning",
        ICML 2013.
    """
    _check_option_ranges("sgd", below_one={"momentum": momentum}, not_negative={"weight_decay": weight_decay})
    if nesterov and not momentum:
        raise RecipeError("optimizer sgd: nesterov=true requires momentum. Use sgd:momentum=0.9,nesterov=true.")

    def step(
        parameters: Tensors, gradients: Tensors, state: Sequence[Tensors], lr: float, steps: Sequence[int]
    ) -> None:
        velocities = state[0] if momentum else ()
        _step_sgd(
            parameters, gradients, velocities, lr=lr, momentum=momentum, nesterov=nesterov, weight_decay=weight_decay
        )

    name = f"sgd:momentum={momentum},nesterov={str(nesterov).lower()},weight_decay={weight_decay}"
    state_names = ("velocity",) if momentum else ()
    return Optimizer(name, step, state_names, weight_decay, momentum=bool(momentum), gradient_gain=1 / (1 - momentum))


def adam(beta1: float = 0.9, beta2: float = 0.999, eps: float = 1e-8, weight_decay: float = 0.0) -> Optimizer:
    """Adam, which scales each step by the gradient magnitude. A learning rate of 0.001 suits most models.

    The update is m ← β₁ m + (1 − β₁) g, v ← β₂ v + (1 − β₂) g², x ← x − η m̂ / (√v̂ + ε), with gradient g and learning
    rate η. m̂ and v̂ are the bias-corrected moments. The options have the same meaning as in `torch.optim.Adam`.

    Source: Kingma and Ba, "Adam: a method for stochastic optimization", ICLR 2015, algorithm 1.
    """
    return _make_adam("adam", beta1, beta2, eps, weight_decay)


def adamw(beta1: float = 0.9, beta2: float = 0.999, eps: float = 1e-8, weight_decay: float = 0.01) -> Optimizer:
    """Adam with decoupled weight decay, the usual optimizer for transformers.

    The options have the same meaning as in `torch.optim.AdamW`.

    Source: Loshchilov and Hutter, "Decoupled weight decay regularization", ICLR 2019, algorithm 2.
    """
    return _make_adam("adamw", beta1, beta2, eps, weight_decay)


def _make_adam(name: str, beta1: float, beta2: float, eps: float, weight_decay: float) -> Optimizer:
    _check_option_ranges(name, {"beta1": beta1, "beta2": beta2}, {"eps": eps, "weight_decay": weight_decay})
    if not eps:
        raise RecipeError(f"optimizer {name}: eps=0 causes a division by zero when a gradient is 0. Use eps=1e-8.")

    def step(
        parameters: Tensors, gradients: Tensors, state: Sequence[Tensors], lr: float, steps: Sequence[int]
    ) -> None:
        tensor_lists: Sequence[Tensors] = [parameters, gradients, *state]
        if len(set(steps)) == 1:
            counts = [steps[0]] * len(parameters)
        else:  # the bias correction differs between peers
            tensor_lists = [[row for values in tensors for row in values.unbind()] for tensors in tensor_lists]
            counts = list(steps) * len(parameters)
        step_parameters, step_gradients, means, squares = tensor_lists
        _step_adam(
            step_parameters,
            step_gradients,
            means,
            squares,
            counts,
            lr=lr,
            beta1=beta1,
            beta2=beta2,
            eps=eps,
            weight_decay=weight_decay,
            decoupled=name == "adamw",
        )

    spec = f"{name}:beta1={beta1},beta2={beta2},eps={eps},weight_decay={weight_decay}"
    return Optimizer(spec, step, ("mean", "square"), weight_decay, momentum=True, adaptive=True)


def _check_option_ranges(name: str, below_one: dict[str, float], not_negative: dict[str, float]) -> None:
    """Raise `RecipeError` if an optimizer option is outside its valid range."""
    for option, value in below_one.items():
        if not 0 <= value < 1:
            raise RecipeError(
                f"optimizer {name}: {option} must be at least 0 and less than 1, got {value:g}. Use, for example, "
                f"{option}=0.9."
            )
    for option, value in not_negative.items():
        if value < 0:
            raise RecipeError(f"optimizer {name}: {option} must not be negative, got {value:g}")


@dataclass(frozen=True)
class OptimizerConfig:
    """An optimizer together with its base learning rate and its learning rate schedule.

    Attributes:
        optimizer: Optimizer that takes the local steps.
        lr: Base learning rate.
        lr_at: Function that returns the learning rate of a given round.
    """

    optimizer: Optimizer
    lr: float
    lr_at: Callable[[int], float]

    @classmethod
    def plain(cls, lr: float) -> "OptimizerConfig":
        """Return a configuration for plain SGD with a constant learning rate."""
        return cls(sgd(), lr, lambda round: lr)


def _step_sgd(
    parameters: Sequence[Tensor],
    gradients: Sequence[Tensor],
    velocities: Sequence[Tensor],
    *,
    lr: float,
    momentum: float,
    nesterov: bool,
    weight_decay: float,
) -> None:
    """Apply one SGD step to the parameters in place.

    `velocities` is empty if there is no momentum.
    """
    settings = {"lr": lr, "momentum": momentum, "nesterov": nesterov, "weight_decay": weight_decay}
    # The velocity is initialized to zero, so the first step needs no special handling.
    fixed_settings = {"dampening": 0.0, "maximize": False, "is_first_step": False}
    if _try_fused_kernel(
        "_fused_sgd_", list(parameters), list(gradients), list(velocities), **settings, **fixed_settings
    ):
        return
    for index, (x, gradient) in enumerate(zip(parameters, gradients, strict=True)):
        update = gradient.add(x, alpha=weight_decay)
        if momentum:
            velocity = velocities[index].mul_(momentum).add_(update)
            update = update.add_(velocity, alpha=momentum) if nesterov else velocity
        x.sub_(update, alpha=lr)


def _step_adam(
    parameters: Sequence[Tensor],
    gradients: Sequence[Tensor],
    means: Sequence[Tensor],
    squares: Sequence[Tensor],
    steps: Sequence[int],
    *,
    lr: float,
    beta1: float,
    beta2: float,
    eps: float,
    weight_decay: float,
    decoupled: bool,
) -> None:
    """Apply one Adam step to the parameters in place, or an AdamW step if `decoupled` is true.

    `steps` contains the step number of each parameter tensor.
    """
    device = parameters[0].device
    counts = {step: torch.full((), float(step), device=device) for step in set(steps)}
    tensors: tuple[Any, ...] = (
        list(parameters),
        list(gradients),
        list(means),
        list(squares),
        [],
        [counts[step] for step in steps],
    )
    settings = {"lr": lr, "beta1": beta1, "beta2": beta2, "weight_decay": weight_decay, "eps": eps}
    name = "_fused_adamw_" if decoupled else "_fused_adam_"
    if _try_fused_kernel(name, *tensors, **settings, amsgrad=False, maximize=False):
        return
    for x, gradient, mean, square, step in zip(parameters, gradients, means, squares, steps, strict=True):
        if decoupled:
            x.mul_(1 - lr * weight_decay)
        effective_gradient = gradient if decoupled else gradient.add(x, alpha=weight_decay)
        mean.lerp_(effective_gradient, 1 - beta1)
        square.mul_(beta2).addcmul_(effective_gradient, effective_gradient, value=1 - beta2)
        denominator = square.sqrt().div_(math.sqrt(1 - beta2**step)).add_(eps)
        x.addcdiv_(mean, denominator, value=-lr / (1 - beta1**step))


def _try_fused_kernel(name: str, *tensors: Any, **settings: Any) -> bool:
    """Call a fused `torch.optim` kernel by name and return whether it exists and accepts the arguments.

    These kernels are private PyTorch APIs. If the PyTorch version or device lacks a kernel, or its signature differs,
    the call fails before modifying anything. The caller then falls back to slower unfused operations.
    """
    kernel = getattr(torch, name, None)
    if kernel is None:
        return False
    try:
        kernel(*tensors, **settings)
    except NotImplementedError, TypeError:
        return False
    return True
