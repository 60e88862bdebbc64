"""Creates optimizers and learning rate schedules from spec strings of the form `NAME[:key=value,…]`.

To add one, write a function that has annotated parameters with defaults, and register it here. Specs received from
other peers are safe to use, because nothing is imported and no file is read.

Custom functions are looked up in `plugins` and follow the conventions of `torch.optim`. An optimizer function takes
the model's parameters and returns an optimizer. A schedule takes the round and returns a learning rate multiplier.
"""

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pfl.averaging.algorithms.algorithm import Algorithm
from p2pfl.errors import RecipeError, UnusedInput
from p2pfl.lazy_torch import torch
from p2pfl.optimization import schedules
from p2pfl.optimization.optimizer import Optimizer, adam, adamw, sgd
from p2pfl.optimization.schedules import LrSchedule
from p2pfl.printable import pluralize
from p2pfl.specs import create_from_spec, parse, parse_name, plugins
from p2pfl.specs.calling import seeded
from p2pfl.specs.signatures import read_signature

OPTIMIZERS: Mapping[str, Callable[..., Optimizer]] = {"sgd": sgd, "adam": adam, "adamw": adamw}
SCHEDULES: Mapping[str, Callable[..., LrSchedule]] = {
    "constant": schedules.constant,
    "inverse-sqrt": schedules.inverse_sqrt,
    "inverse": schedules.inverse,
    "cosine": schedules.cosine,
    "steps": schedules.steps,
    "milestones": schedules.milestones,
}
_SCHEDULE_LABEL = "learning rate schedule"
_VARYING_RATE_WARNING = (
    "the optimizer function returns different learning rates from call to call. p2pfl also calls it for trials, so the "
    "order of the calls does not identify a peer. For one rate per peer, pass each peer's optimizer to "
    "LocalNetwork.add."
)
DEFAULT_LR_BY_OPTIMIZER: Mapping[str, float] = {"adam": 0.001, "adamw": 0.001}  # other optimizers use the SGD default


@plugins.cache_per_revision(64)
def make_optimizer(spec: str) -> Optimizer:
    """Create the optimizer described by a spec string, `NAME[:key=value,…]` or `FUNCTION[:key=value,…]`.

    Raises:
        RecipeError: If the name or an option is unknown, or an option value is invalid.
        UsageError: If the spec is malformed.
    """
    function_and_options = plugins.split_function_spec(spec) if parse_name(spec) not in OPTIMIZERS else None
    if function_and_options is None:
        return create_from_spec("optimizer", spec, OPTIMIZERS)
    function = plugins.get_function("optimizer", function_and_options[0])
    first_parameter = next(iter(read_signature(function).parameters), None)
    if first_parameter is None:
        raise RecipeError(
            f"optimizer function {function_and_options[0]} takes no arguments. Its first argument must be the model's "
            "parameters."
        )

    rates_by_call: dict[object, set[str]] = {}  # the learning rates that calls with equal arguments have returned

    def make(parameters: "Sequence[torch.nn.Parameter]", lr: float) -> "torch.optim.Optimizer":
        lr = getattr(function, "keywords", {}).get("lr", lr)  # `functools.partial` may have set its own
        arguments: dict[str, Any] = {first_parameter: parameters, "lr": lr}
        result: object = create_from_spec("optimizer", spec, {}, **arguments)
        if not isinstance(result, torch.optim.Optimizer):
            raise RecipeError(
                f"optimizer function {function_and_options[0]} must return a torch.optim.Optimizer, got "
                f"{type(result).__name__}. p2pfl trains with one optimizer. For several, use p2pfl.gossip in your loop."
            )
        rates = rates_by_call.setdefault((lr, *(parameter.shape for parameter in parameters)), set())
        was_consistent = len(rates) == 1
        rates.add(str([group.get("lr") for group in result.param_groups]))
        if was_consistent and len(rates) > 1:
            warnings.warn(_VARYING_RATE_WARNING, UnusedInput, stacklevel=2)
        return result

    return Optimizer(spec, _unused_step, own=make)


def _unused_step(*arguments: object) -> None:
    """Raise `NotImplementedError`, as a placeholder step for custom optimizers that have their own `step` method."""
    raise NotImplementedError


@plugins.cache_per_revision(64)
def make_lr_schedule(spec: str) -> LrSchedule:
    """Create the learning rate schedule described by a spec string, `NAME[:key=value,…]` or a custom function."""
    function_and_options = plugins.split_function_spec(spec) if parse_name(spec) not in SCHEDULES else None
    if function_and_options is None:
        return create_from_spec("lr_schedule", spec, SCHEDULES)
    parameters = list(read_signature(plugins.get_function(_SCHEDULE_LABEL, function_and_options[0])).parameters)
    if not parameters:
        raise RecipeError(
            f"learning rate schedule {function_and_options[0]} takes no arguments. Its first argument must be the "
            "zero-based round number."
        )

    def factor(round: int, rounds: int) -> float:
        arguments: dict[str, Any] = {"rounds": rounds, parameters[0]: round}
        result: object = create_from_spec(_SCHEDULE_LABEL, spec, {}, seeding=seeded("schedule", round), **arguments)
        try:
            multiplier = float(result)  # type: ignore[arg-type]  # also accepts NumPy and PyTorch scalars
        except TypeError, ValueError:
            multiplier = math.nan
        if not 0 < multiplier < math.inf:
            raise RecipeError(
                f"learning rate schedule {function_and_options[0]} returned {result!r} for round {round}. It must "
                "return a finite factor greater than 0."
            )
        return multiplier

    return factor


def needs_fixed_rounds(spec: str) -> bool:
    """Return whether a valid spec names a built-in schedule that depends on the run's number of rounds."""
    if parse_name(spec) == "milestones":
        return min(schedules.parse_milestones(parse(spec).options.get("at", schedules.DEFAULT_MILESTONES))) < 1
    return parse_name(spec) == "cosine"


def long_warmup_warning(spec: str, rounds: int) -> str:
    """Return a warning if a valid spec's warmup lasts until its first milestone or the end of the run, or else "".

    Args:
        rounds: The number of rounds of the run, or 0 if it is unlimited.
    """
    if parse_name(spec) not in ("cosine", "milestones"):
        return ""
    options = parse(spec).options
    warmup = int(float(options.get("warmup", 0)))  # a valid spec may write 100 as 1e2
    limits = [(rounds, "the run ends")] if rounds else []
    if parse_name(spec) == "milestones":
        for point in schedules.parse_milestones(options.get("at", schedules.DEFAULT_MILESTONES)):
            position = round(point * rounds, 9) if point < 1 else point  # 0.07 * 100 is slightly more than 7
            limits.append((math.ceil(position), "its first milestone comes"))
    limit, event = min(limits, key=lambda entry: entry[0], default=(0, ""))
    if not 0 < limit <= warmup:
        return ""
    advice = f"Set its option warmup to at most {limit - 1}."
    if limit == 1:
        advice = "Remove its options warmup and first." if "first" in options else "Remove its option warmup."
    return (
        f"lr_schedule warms up for {pluralize(warmup, 'round')}, but {event} after {pluralize(limit, 'round')}, so "
        f"training never uses the full learning rate. {advice}"
    )


def optimizer_incompatibility(
    optimizer_name: str, selected_optimizer: Optimizer, algorithm_name: str, algorithm: Algorithm
) -> str:
    """Return an error message if the algorithm is incompatible with the optimizer, or an empty string otherwise."""
    if algorithm.accelerated and selected_optimizer.momentum:
        return (
            f"algorithm {algorithm_name} has built-in momentum, which the optimizer's momentum would amplify. Use "
            "--optimizer sgd without momentum, or use --algorithm gossip."
        )
    if algorithm.balanced and selected_optimizer.adaptive:
        return (
            f"algorithm {algorithm_name} does not work with optimizer {optimizer_name}: it corrects for gradient "
            f"differences between peers, but {optimizer_name} rescales each peer's gradients differently. Use "
            "--optimizer sgd (momentum is allowed) or --algorithm gossip."
        )
    return ""


def ignores_lr(spec: str) -> bool:
    """Return whether a spec names a function that has a fixed learning rate, or no parameter to receive one."""
    function_and_options = plugins.split_function_spec(spec) if parse_name(spec) not in OPTIMIZERS else None
    if function_and_options is None:
        return False
    function = plugins.get_function("optimizer", function_and_options[0])
    if "lr" in getattr(function, "keywords", {}):
        return True
    others = list(read_signature(function).parameters.values())[1:]
    return all(other.name != "lr" and other.default is not other.empty for other in others)


def optimizer_default_lr(spec: str) -> float | None:
    """Return the optimizer's default learning rate, or None if it uses the same default as SGD."""
    return DEFAULT_LR_BY_OPTIMIZER.get(parse_name(spec))
