"""Parses probability distributions for times and rates, such as `0.01` or `uniform:low=0.01,high=0.05`."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches

import numpy as np
import numpy.typing as npt

from p2pfl.errors import RecipeError, UsageError
from p2pfl.specs import parse

SampleFunction = Callable[[np.random.Generator, int], npt.NDArray[np.float64]]

DISTRIBUTION_OPTIONS: Mapping[str, tuple[str, ...]] = {
    "constant": ("value",),
    "uniform": ("low", "high"),
    "lognormal": ("median", "sigma"),
    "exponential": ("mean",),
    "stragglers": ("usual", "slow", "share"),
}  # the required options of each distribution
_EXAMPLES = (
    "0.01, uniform:low=0.01,high=0.05, lognormal:median=0.01,sigma=0.5, exponential:mean=0.01 or "
    "stragglers:usual=0.01,slow=0.1,share=0.1"
)


@dataclass(frozen=True)
class Distribution:
    """A probability distribution over non-negative numbers.

    Attributes:
        text: The specification string that was parsed.
        constant: The value of a constant distribution, or None if the distribution is random.
        sample: A function that takes a generator and a count n, and returns n samples.
    """

    text: str
    constant: float | None
    sample: SampleFunction


def parse_distribution(text: str, setting: str) -> Distribution:
    """Parse a probability distribution from a string such as "0.01" or "uniform:low=0.01,high=0.05".

    Args:
        setting: The name of the setting being parsed, for error messages.

    Raises:
        RecipeError: The distribution or an option is unknown, an option is missing, or a value is out of range.
    """
    constant = _parse_float(text.strip().removeprefix("constant:"))
    if constant is not None:
        if not (math.isfinite(constant) and constant >= 0):
            raise RecipeError(f"{setting} is {text!r}, but it must be a finite, non-negative number")
        return _constant_distribution(text, constant)
    try:
        spec = parse(text)
    except UsageError as error:
        raise RecipeError(
            f"{setting} is {text!r}, which is neither a number nor a distribution. Use a value such as {_EXAMPLES}."
        ) from error
    if spec.name not in DISTRIBUTION_OPTIONS:
        matches = get_close_matches(spec.name, DISTRIBUTION_OPTIONS, n=1)
        suggestion = f"Did you mean {matches[0]}? " if matches else ""
        raise RecipeError(
            f"{setting} is {text!r}, but there is no distribution {spec.name!r}. {suggestion}Use a value such as "
            f"{_EXAMPLES}."
        )
    required = DISTRIBUTION_OPTIONS[spec.name]
    if set(spec.options) != set(required):
        form = f"{spec.name}:" + ",".join(f"{key}=…" for key in required)
        raise RecipeError(
            f"{setting} is {text!r}, but the {spec.name} distribution takes exactly these options: "
            f"{', '.join(required)}. Use the form {form}."
        )
    values = []
    for key in required:
        value = _parse_float(spec.options[key])
        if value is None or not math.isfinite(value) or value < 0:
            raise RecipeError(f"{setting} is {text!r}, but the option {key} must be a finite, non-negative number")
        values.append(value)
    return _make_distribution(text, spec.name, values, setting)


def _make_distribution(text: str, name: str, values: list[float], setting: str) -> Distribution:
    """Validate and create a distribution, whose option `values` are in the order of `DISTRIBUTION_OPTIONS`."""
    match name:
        case "constant":
            [value] = values
            return _constant_distribution(text, value)
        case "uniform":
            low, high = values
            if high < low:
                raise RecipeError(f"{setting} is {text!r}, but the option high must be greater than or equal to low")
            return Distribution(text, None, lambda rng, n: rng.uniform(low, high, n))
        case "lognormal":
            median, sigma = values
            if not median:
                raise RecipeError(f"{setting} is {text!r}, but the option median must be greater than 0")
            return Distribution(text, None, lambda rng, n: rng.lognormal(math.log(median), sigma, n))
        case "stragglers":
            usual, slow, share = values
            if share > 1:
                raise RecipeError(
                    f"{setting} is {text!r}, but the option share (the fraction of stragglers) must be between 0 and 1"
                )
            return Distribution(text, None, lambda rng, n: np.where(rng.random(n) < share, slow, usual))
        case _:  # exponential
            [mean] = values
            return Distribution(text, None, lambda rng, n: rng.exponential(mean, n))


def _constant_distribution(text: str, value: float) -> Distribution:
    return Distribution(text, value, lambda rng, n: np.full(n, value))


def _parse_float(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None
