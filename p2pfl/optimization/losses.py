"""Creates loss functions from spec strings of the form `NAME[:key=value,…]`.

To add a loss, write a function that has annotated parameters with defaults, and register it here. Specs received from
other peers are safe to use, because nothing is imported. A custom loss is looked up in `plugins`. It takes outputs
and targets and returns the mean loss.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch
from p2pfl.specs import create_from_spec, parse, parse_name, plugins
from p2pfl.specs.signatures import read_signature

LossFunction: TypeAlias = Callable[[Tensor, Tensor], Tensor]  # (outputs, targets) -> mean loss
AUTO = "auto"  # choose the loss from the targets, or use the loss that the model computes
BALANCED = "balanced"  # weight the classes inversely to their numbers of samples
_POISSON_FLOOR = 1e-3  # as a fraction of the mean


@dataclass(frozen=True)
class NamedLoss:
    """A loss function identified by its spec string, so that another process can recreate it."""

    spec: str

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of the model outputs with respect to the targets.

        Raises:
            RecipeError: If the loss does not support these outputs or targets.
        """
        return _resolve_loss(self.spec)(outputs, targets)

    @property
    def custom_function(self) -> Callable[..., Any] | None:
        """The user's function that the spec names, or None for a built-in loss."""
        reference = None if parse_name(self.spec) in LOSSES else plugins.split_function_spec(self.spec)
        return None if reference is None else plugins.get_function("loss", reference[0])

    @property
    def plain(self) -> LossFunction | None:
        """The equivalent `torch.nn.functional` loss, or None if there is none.

        Some simulation engines have a faster training step for these losses.
        """
        same: dict[str, LossFunction] = {
            "cross-entropy": torch.nn.functional.cross_entropy,
            "mse": torch.nn.functional.mse_loss,
        }
        return same.get(self.spec)


def named_loss(spec: str) -> NamedLoss | None:
    """Return the loss function described by a spec string, or None for `auto`.

    Raises:
        RecipeError: If the name or an option is unknown, or an option value is invalid.
        UsageError: If the spec is malformed.
    """
    if spec == AUTO:
        return None
    _resolve_loss(spec)
    return NamedLoss(spec)


def loss_for_model(model: str) -> NamedLoss | None:
    """Return the loss that suits a built-in model better than the default, if there is one."""
    mean = parse(model).options.get("log") if model.startswith("tabm:") else None
    return None if mean is None else NamedLoss(f"poisson:mean={mean}")


def parse_class_weights(spec: str, *, is_private: bool) -> dict[str, float]:
    """Return the weights by class name in `NAME=WEIGHT,…`, or no weights for `balanced` and the empty string.

    Raises:
        RecipeError: If the spec is malformed, or is `balanced` in a run with differential privacy.
    """
    if spec == BALANCED and is_private:
        raise RecipeError(
            "class_weight balanced uses the number of samples in each class, which differential privacy does not "
            "cover. State the weights instead, such as --class-weight yes=5."
        )
    weights: dict[str, float] = {}
    for entry in spec.split(",") if spec not in ("", BALANCED) else ():
        name, _, text = (part.strip() for part in entry.rpartition("="))
        weight = float(text) if re.fullmatch(r"[0-9]{1,9}|[0-9]{0,9}\.[0-9]+", text) else 0.0
        if not name or name in weights or not weight:
            raise RecipeError(
                f"class_weight has the invalid entry {entry!r}. Use balanced, or name each class at most once with a "
                "decimal weight above 0, such as yes=5,no=1."
            )
        weights[name] = weight
    return weights


def cross_entropy(smoothing: float = 0.0) -> LossFunction:
    """Cross-entropy loss for classification, with optional label smoothing.

    `smoothing` is the fraction of each target's probability that is spread over all classes.
    """
    if not 0 <= smoothing < 1:
        raise RecipeError(f"loss cross-entropy: smoothing must be at least 0 and less than 1, got {smoothing:g}")

    def loss_function(outputs: Tensor, targets: Tensor) -> Tensor:
        if targets.is_floating_point() or outputs.ndim < 2:
            raise RecipeError(
                "loss cross-entropy needs class labels, but these are regression targets. Use --loss mse, mae or huber."
            )
        return torch.nn.functional.cross_entropy(outputs, _class_labels(outputs, targets), label_smoothing=smoothing)

    return loss_function


def mse() -> LossFunction:
    """Mean squared error loss. Class labels are converted to one-hot targets."""
    return lambda outputs, targets: torch.nn.functional.mse_loss(outputs, _dense_targets(outputs, targets))


def mae() -> LossFunction:
    """Mean absolute error loss, which is less sensitive to outliers than mean squared error."""
    return lambda outputs, targets: torch.nn.functional.l1_loss(outputs, _dense_targets(outputs, targets))


def huber(delta: float = 1.0) -> LossFunction:
    """Huber loss, which is quadratic for errors up to `delta` and linear for larger errors."""
    if not delta > 0:
        raise RecipeError(f"loss huber: delta must be greater than 0, got {delta:g}")
    return lambda outputs, targets: torch.nn.functional.huber_loss(
        outputs, _dense_targets(outputs, targets), delta=delta
    )


def poisson(mean: float = 0.0) -> LossFunction:
    """Poisson deviance for a standardized target that is never negative. Like `mse`, it keeps predicted totals right.

    `mean` is the target's mean in standard deviations. For a skewed target, `auto` uses this loss and sets `mean`.
    """

    def loss_function(outputs: Tensor, targets: Tensor) -> Tensor:
        if not mean > 0 or not targets.is_floating_point():
            raise RecipeError(
                "loss poisson needs a regression target, and its mean divided by its standard deviation, as in "
                "poisson:mean=1.5. With --model auto and no --loss, a skewed target gets this loss."
            )
        predicted, true = 1 + outputs / mean, (1 + _dense_targets(outputs, targets) / mean).clamp(min=0)
        # Below the floor, the logarithm continues as a line, so that any model's predictions have a finite loss.
        floored = predicted.clamp(min=_POISSON_FLOOR)
        logarithm = floored.log() + (predicted - floored) / _POISSON_FLOOR
        deviance = torch.xlogy(true, true) - true * logarithm - true + predicted.abs()
        return 2 * mean**2 * deviance.mean()  # near the mean, this equals the squared error

    return loss_function


LOSSES: Mapping[str, Callable[..., LossFunction]] = {
    "cross-entropy": cross_entropy,
    "mse": mse,
    "mae": mae,
    "huber": huber,
    "poisson": poisson,
}


@plugins.cache_per_revision(64)
def _resolve_loss(spec: str) -> LossFunction:
    function_and_options = plugins.split_function_spec(spec) if parse_name(spec) not in LOSSES else None
    if function_and_options is None:
        return partial(_apply_builtin_loss, spec, create_from_spec("loss", spec, LOSSES, disabled_name=AUTO))
    function = plugins.get_function("loss", function_and_options[0])
    parameters = list(read_signature(function).parameters)
    if len(parameters) < 2:
        raise RecipeError(
            f"loss function {function_and_options[0]} must take two arguments, outputs and targets, but it takes "
            f"{len(parameters)}"
        )
    if not function_and_options[1]:
        return function

    def loss_function(outputs: Tensor, targets: Tensor) -> Tensor:
        arguments: dict[str, Any] = {parameters[0]: outputs, parameters[1]: targets}
        value: Tensor = create_from_spec("loss", spec, {}, seeding=nullcontext(), **arguments)  # the step is seeded
        return value

    return loss_function


def _apply_builtin_loss(spec: str, loss_function: LossFunction, outputs: object, targets: Tensor) -> Tensor:
    if not isinstance(outputs, Tensor) or (outputs.ndim == 3 and outputs.shape[:2] == targets.shape):
        raise RecipeError(
            f"loss {spec} cannot be used, because this model computes its own loss. Remove the --loss option."
        )
    return loss_function(outputs, targets)


def _class_labels(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the class labels as int64, removing a trailing dimension of size 1."""
    return (targets[:, 0] if targets.ndim == outputs.ndim == 2 and targets.shape[1] == 1 else targets).long()


def _dense_targets(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the targets as floats in the shape of the outputs, with class labels one-hot encoded."""
    if targets.is_floating_point() or outputs.ndim < 2 or outputs.shape[1] == 1:
        return targets.to(outputs.dtype).view_as(outputs)
    classes = _class_labels(outputs, targets).unsqueeze(1)
    class_indices = torch.arange(outputs.shape[1], device=outputs.device).view(1, -1, *(1,) * (outputs.ndim - 2))
    return (classes == class_indices).to(outputs.dtype)
