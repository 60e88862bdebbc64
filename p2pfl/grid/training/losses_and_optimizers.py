"""Defines the loss functions and optimizers that a training proposal may select."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias

from p2pfl.errors import UsageError
from p2pfl.specs import parse
from p2pfl.types import Setting

if TYPE_CHECKING:
    import torch
    from torch import nn

    from p2pfl.grid.catalog.schemas import Schema
    from p2pfl.learning.learner import Loss, OptimizerFactory

LOSSES = ("cross-entropy", "mean-squared-error", "binary-cross-entropy")
# The supported options of each optimizer, with their defaults.
OPTIMIZERS: Mapping[str, Mapping[str, float]] = {
    "sgd": {"momentum": 0.0, "weight_decay": 0.0},
    "adam": {"beta1": 0.9, "beta2": 0.999, "weight_decay": 0.0},
}
# Default settings for differentially private training on a table, used with Adam. Columns whose values cover only a
# small part of their declared range make SGD diverge at any useful learning rate, whereas Adam tolerates them. The
# values were tuned on tables of a few hundred rows with two owners.
_PRIVATE_TABLE_DEFAULTS: Mapping[str, Setting] = {"lr": 0.05, "epochs": 3}
_OptimizerBuilder: TypeAlias = "Callable[[Sequence[nn.Parameter]], torch.optim.Optimizer]"


def default_optimizer_and_settings(
    schema: "Schema", settings: Mapping[str, Setting]
) -> tuple[str, Mapping[str, Setting]]:
    """Return the default optimizer for a model other than `auto`, and the settings merged with matching defaults.

    Differentially private training on a table uses Adam unless a learning rate is given. All other runs use SGD.
    """
    if not schema.columns or "lr" in settings or not (settings.get("epsilon") or settings.get("noise")):
        return "sgd", settings
    defaults = {
        key: value for key, value in _PRIVATE_TABLE_DEFAULTS.items() if key != "epochs" or "steps" not in settings
    }
    return "adam", {**defaults, **settings}


def get_loss(name: str) -> "Loss":
    """Return the mean-reduced loss function with the given name, or raise `UsageError` if it is unknown."""
    from torch import nn

    match name:
        case "cross-entropy":
            return nn.functional.cross_entropy
        case "mean-squared-error":
            return lambda output, target: nn.functional.mse_loss(output, target.to(output.dtype).view_as(output))
        case "binary-cross-entropy":
            return lambda output, target: nn.functional.binary_cross_entropy_with_logits(
                output, target.to(output.dtype).view_as(output)
            )
    raise UsageError(f"unknown loss {name!r}. Choose one of {', '.join(LOSSES)}, or pass a function.")


def parse_optimizer_options(optimizer: str) -> dict[str, float]:
    """Parse an optimizer specification `NAME_PATTERN[:key=value,…]` and return its options, including defaults.

    Raises:
        UsageError: If the optimizer or an option is invalid.
    """
    spec = parse(optimizer)
    defaults = OPTIMIZERS.get(spec.name)
    if defaults is None:
        raise UsageError(f"unknown optimizer {spec.name!r}. Choose one of {', '.join(OPTIMIZERS)}.")
    options = dict(defaults)
    for key, text in spec.options.items():
        if key not in defaults:
            raise UsageError(f"optimizer {spec.name} has no option {key!r}. Its options are {', '.join(defaults)}.")
        try:
            value = float(text)
        except ValueError:
            value = -1.0
        if not 0 <= value < 1:  # also rejects NaN
            raise UsageError(
                f"{key}={text} is invalid for optimizer {spec.name}. Use a number that is at least 0 and less than 1."
            )
        options[key] = value
    return options


def get_optimizer_factory(optimizer: str, lr: float) -> "OptimizerFactory | None":
    """Return a factory for the specified optimizer, or None for plain SGD, which the learner implements.

    Raises:
        UsageError: If the optimizer specification is invalid.
    """
    options = parse_optimizer_options(optimizer)
    if not any(options.values()):
        return None
    if parse(optimizer).name == "sgd":
        return _sgd_factory(lr, options)
    return _adam_factory(lr, options)


def _sgd_factory(lr: float, options: Mapping[str, float]) -> _OptimizerBuilder:
    def make(parameters: "Sequence[nn.Parameter]") -> "torch.optim.Optimizer":
        import torch

        return torch.optim.SGD(parameters, lr, momentum=options["momentum"], weight_decay=options["weight_decay"])

    return make


def _adam_factory(lr: float, options: Mapping[str, float]) -> _OptimizerBuilder:
    def make(parameters: "Sequence[nn.Parameter]") -> "torch.optim.Optimizer":
        import torch

        betas = (options["beta1"], options["beta2"])
        return torch.optim.Adam(parameters, lr, betas=betas, weight_decay=options["weight_decay"])

    return make
