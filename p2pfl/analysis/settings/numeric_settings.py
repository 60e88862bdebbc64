"""Extracts numbers from the values of a setting, so that runs can be sorted and plotted by them."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from p2pfl.errors import P2pflError
from p2pfl.specs import ParsedSpec, parse

_INFINITY_LABELS = {"alpha": "iid", "epsilon": "none"}  # settings in which 0 means infinity, with its label


@dataclass(frozen=True)
class NumericSetting:
    """The numeric interpretation of a setting's values.

    Attributes:
        name: The name of the quantity, such as "lr", or "ratio of top-k" if it is an option inside the values.
        by_value: The number for each value, keyed by the value as a string. It is infinite if the setting uses 0 for
            infinity.
        infinity_label: The label for an infinite value.
    """

    name: str
    by_value: Mapping[str, float]
    infinity_label: str = ""

    @property
    def is_log_spaced(self) -> bool:
        """Whether the numbers are spaced more evenly on a logarithmic axis than on a linear one."""
        finite = sorted({value for value in self.by_value.values() if math.isfinite(value)})
        if len(finite) < 2 or finite[0] <= 0 or finite[-1] < 3 * finite[0]:
            return False
        return _gap_ratio([math.log(value) for value in finite]) < _gap_ratio(finite)


def parse_numeric_setting(setting: str, values: Sequence[Any]) -> NumericSetting | None:
    """Parse a setting's values as numbers, or return None if they are not numeric or are all equal.

    The number may also be a single option inside the values, as in `top-k:ratio=.1`.
    """
    texts = list(dict.fromkeys(map(str, values)))
    infinity_label = _INFINITY_LABELS.get(setting, "")
    parsed = [_parse_finite_float(text) for text in texts]
    if None not in parsed:
        by_value = {
            t: math.inf if infinity_label and not x else x for t, x in zip(texts, parsed, strict=True) if x is not None
        }
        return NumericSetting(setting, by_value, infinity_label) if len(set(by_value.values())) > 1 else None
    try:
        specs = [parse(text) for text in texts]
    except P2pflError:
        return None
    return _parse_varying_option(texts, specs)


def _parse_varying_option(texts: Sequence[str], specs: Sequence[ParsedSpec]) -> NumericSetting | None:
    """Return the numbers of the one option in which the specs differ, or None if there is no such option."""
    if len({spec.name for spec in specs}) > 1 or len({tuple(sorted(spec.options)) for spec in specs}) > 1:
        return None
    varying_options = [key for key in specs[0].options if len({spec.options[key] for spec in specs}) > 1]
    if len(varying_options) != 1:
        return None
    parsed = {
        text: _parse_finite_float(spec.options[varying_options[0]]) for text, spec in zip(texts, specs, strict=True)
    }
    by_value = {text: value for text, value in parsed.items() if value is not None}
    return NumericSetting(f"{varying_options[0]} of {specs[0].name}", by_value) if len(by_value) == len(texts) else None


def _parse_finite_float(text: str) -> float | None:
    try:
        value = float(text)
    except ValueError:
        return None
    return value if math.isfinite(value) else None


def _gap_ratio(values: Sequence[float]) -> float:
    """Return the ratio of the largest to the smallest gap between consecutive values."""
    gaps = [b - a for a, b in pairwise(values)]
    return max(gaps) / min(gaps)
