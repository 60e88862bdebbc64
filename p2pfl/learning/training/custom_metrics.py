"""Computes user-defined metrics on copies of the models, so that the results of the run stay bit-identical."""

import math
import numbers
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import nn

from p2pfl.errors import P2pflError, UsageError, suppress_warnings
from p2pfl.learning.modules import copy_module, preserve_rng_state
from p2pfl.recipe.user_code.loading import error_location_in_folder, import_user_function
from p2pfl.specs import did_you_mean_suffix, is_function_reference, split_names
from p2pfl.specs.calling import describe_unknown_inputs, required_parameters, seeded
from p2pfl.specs.signatures import read_signature

MetricFunction: TypeAlias = Callable[..., Any]
MetricFunctions: TypeAlias = (
    str | MetricFunction | Sequence[str | MetricFunction] | Mapping[str, MetricFunction]
)  # forms that users pass
ArgumentProviders: TypeAlias = Mapping[str, Callable[[], Any]]  # providers of metric arguments, by parameter name

# Valid names for a metric function's first parameter, each with a description of its argument for messages.
FIRST_PARAMETERS: Mapping[str, str] = {
    "model": "each peer's model",
    "models": "a list of all models",
    "average": "the average of all models",
    "outputs": "each peer's model outputs on the test set",
}
EXTRA_PARAMETERS = ("targets", "test", "train", "round")  # additional parameters (`targets` requires `outputs`)
_SIMULATION_PARAMETERS = ("rounds", "peer", "peers", "seed", "memory")  # passed only if they have no default
SINGLE_PEER_KINDS = ("model", "outputs")  # first parameters that a single peer can provide
SINGLE_PEER_HINT = "but a live peer has only its local model. Use 'p2pfl simulate' to compute this metric."
_OUTPUT_PARAMETERS = ("outputs", "targets")


@dataclass(frozen=True)
class CustomMetric:
    """A user-defined metric function and the arguments that it takes.

    Attributes:
        name: The name of the metric's column, unless the function returns a dict of named values.
        gets: The kind of the function's first argument, which is a key of `FIRST_PARAMETERS`.
        parameters: The names of the arguments, in the order in which they are passed.
        keywords: The names of the further arguments, which are passed by name.
        plain: Whether the function was provided in a mapping and takes (outputs, targets) under other names.
    """

    name: str
    gets: str
    parameters: tuple[str, ...]
    function: MetricFunction
    plain: bool = False
    keywords: tuple[str, ...] = ()

    def measure(self, given: ArgumentProviders, call: tuple[object, ...] = ()) -> dict[str, float]:
        """Call the metric function with gradients enabled, and restore the random generator states afterwards.

        Args:
            call: The round and the peer, from which a simulation seeds the global generators.

        Returns:
            The metric values by column name. A result of None becomes NaN.

        Raises:
            UsageError: The function did not return a number, or it raised an exception. The message of an exception
                includes the file and line.
        """
        if problem := describe_unknown_inputs((*self.parameters, *self.keywords), given):
            raise UsageError(f"metric {self.name}: {problem}")
        conversion_warning_filter = suppress_warnings(
            "Converting a tensor with requires_grad"
        )  # emitted by float(norm), for example
        seeding = seeded("metric", self.name, *call)
        with preserve_rng_state(torch.device("cpu")), seeding, torch.enable_grad(), conversion_warning_filter:
            try:
                arguments = [given[name]() for name in self.parameters]
                result = self.function(*arguments, **{name: given[name]() for name in self.keywords})
            except P2pflError as error:
                raise UsageError(f"metric {self.name}: {error}") from error
            except Exception as error:  # a custom function can raise any exception
                raise UsageError(
                    f"metric {self.name}: {_error_location(self.function, error)}{_format_exception(error)}"
                ) from error
        if not isinstance(result, Mapping):
            return {self.name: self._to_float(result, self.name)}
        return {str(key): self._to_float(value, str(key)) for key, value in result.items()}

    def _to_float(self, value: object, name: str) -> float:
        if value is None:
            return math.nan
        if isinstance(value, torch.Tensor) and value.numel() == 1:
            value = value.item()
        if isinstance(value, numbers.Real) or (getattr(value, "ndim", None) == 0 and hasattr(value, "item")):
            return float(value)  # type: ignore[arg-type]  # a zero-dimensional NumPy array
        type_description = (
            f"tensor of shape {list(value.shape)}" if isinstance(value, torch.Tensor) else type(value).__name__
        )
        key_description = "" if name == self.name else f" for the key {name!r}"
        raise UsageError(
            f"metric {self.name} returned a {type_description}{key_description}. It must return a number or a dict "
            "that maps names to numbers."
        )


def load_custom_metrics(
    functions: MetricFunctions | None,
    *,
    allowed_kinds: Sequence[str] = tuple(FIRST_PARAMETERS),
    unsupported_hint: str = "",
) -> tuple[CustomMetric, ...]:
    """Build custom metrics from functions, or from function names such as "mine.py:norm,mine.py:drift".

    A mapping assigns metric names to functions. Functions in a mapping may also take (outputs, targets) under any
    parameter names.

    Args:
        allowed_kinds: The allowed kinds of metrics, as keys of `FIRST_PARAMETERS`.
        unsupported_hint: The end of the error message for a metric whose kind is not allowed.

    Raises:
        UsageError: A function does not exist, or its parameter names are not recognized.
    """
    named_functions: list[tuple[str, MetricFunction, bool]] = []
    if isinstance(functions, Mapping):
        named_functions = [(name, function, True) for name, function in functions.items()]
    elif functions is not None:
        entries: Sequence[str | MetricFunction] = (
            [functions] if isinstance(functions, str) or callable(functions) else functions
        )
        for entry in entries:
            if isinstance(entry, str):
                named_functions += [
                    (text.rpartition(":")[2], _import_metric_function(text), False) for text in split_names(entry)
                ]
            else:
                named_functions.append((getattr(entry, "__name__", type(entry).__name__), entry, False))
    metrics = tuple(
        _metric_from_signature(name, function, allow_any_names) for name, function, allow_any_names in named_functions
    )
    for metric in metrics:
        if metric.gets not in allowed_kinds:
            raise UsageError(f"metric {metric.name} needs {FIRST_PARAMETERS[metric.gets]}, {unsupported_hint}")
    duplicates = [
        metric.name
        for index, metric in enumerate(metrics)
        if metric.name in {earlier.name for earlier in metrics[:index]}
    ]
    if duplicates:
        raise UsageError(f"two metrics are named {duplicates[0]}. Give each metric function a unique name.")
    return metrics


def copy_for_metrics(model: nn.Module) -> nn.Module:
    """Return a deep copy of the model in evaluation mode, or raise `UsageError` if it cannot be copied."""
    try:
        return copy_module(model).eval()
    except Exception as error:  # a custom module can raise any exception
        raise UsageError(
            f"custom metrics run on a copy of the model, but copying the model failed: {_format_exception(error)}"
        ) from error


def _import_metric_function(text: str) -> MetricFunction:
    if not is_function_reference(text):
        raise UsageError(f"metric {text!r} does not name a function. Use the form FILE.py:FUNCTION or MODULE:FUNCTION.")
    return import_user_function(text)


def _metric_from_signature(name: str, function: MetricFunction, allow_any_names: bool) -> CustomMetric:
    """Create a metric from a function, using its parameter names to determine which arguments it receives.

    Args:
        allow_any_names: Whether a function with unrecognized parameter names is assumed to take (outputs, targets).
    """
    try:
        parameters = list(read_signature(function).parameters.values())
    except TypeError, ValueError:  # some functions written in C have no signature
        parameters = []
    positional = [
        parameter
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    first_name = positional[0].name if positional else ""
    required = required_parameters(function)
    if first_name not in FIRST_PARAMETERS:
        kind = next((name for name in required if name in FIRST_PARAMETERS), None)
        if kind is not None and not describe_unknown_inputs(required, _available_inputs(kind)):
            return CustomMetric(name, kind, (), function, keywords=tuple(required))
        if allow_any_names:
            return CustomMetric(name, "outputs", _OUTPUT_PARAMETERS, function, plain=True)
        problem = (
            f"the first parameter has the unsupported name {first_name!r}"
            if first_name
            else "the function has no positional parameter"
        )
        suggestion = did_you_mean_suffix(first_name, FIRST_PARAMETERS) if first_name else ""
        choices = ", ".join(f"{key} ({text})" for key, text in FIRST_PARAMETERS.items())
        raise UsageError(
            f"metric {name}: {problem}{suggestion or '.'} The name of the first parameter selects the function's "
            f"input and must be one of: {choices}."
        )
    available = _available_inputs(first_name)
    if problem := describe_unknown_inputs(required, available):
        raise UsageError(f"metric {name}: {problem}")
    argument_names = [first_name]
    for parameter in positional[1:]:
        is_usual = parameter.name in EXTRA_PARAMETERS and parameter.name in available
        if not is_usual and parameter.name not in required:
            break  # all later positional parameters also have defaults
        argument_names.append(parameter.name)
    keywords = tuple(each for each in required if each not in argument_names)
    return CustomMetric(name, first_name, tuple(argument_names), function, keywords=keywords)


def _available_inputs(kind: str) -> list[str]:
    """Return the parameters that a metric can have, given the one of `FIRST_PARAMETERS` that it has."""
    names = [kind, *EXTRA_PARAMETERS, *_SIMULATION_PARAMETERS]
    if kind != "outputs":
        names.remove("targets")
    if kind not in SINGLE_PEER_KINDS:
        names.remove("peer")
    return names


def _error_location(function: MetricFunction, error: BaseException) -> str:
    code = getattr(function, "__code__", None)
    return error_location_in_folder(Path(code.co_filename).parent, error) if code is not None else ""


def _format_exception(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"
