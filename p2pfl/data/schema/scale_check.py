"""Detects numeric columns whose unit or codes differ from the network's. It runs locally, and needs only the scales."""

from collections.abc import Iterator, Mapping
from math import log
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.examples import Data
from p2pfl.data.scales import Scale, scale_mismatch
from p2pfl.data.schema.agreement import pair_values
from p2pfl.data.schema.differences import recode_advice
from p2pfl.data.schema.own_schema import declared_units, local_scales, summable_values
from p2pfl.data.schema.schema import column_scales
from p2pfl.data.tables.declarations.specification import NumericColumn, TablePreprocessing
from p2pfl.printable import printable, shell_quote
from p2pfl.specs.matching import respell

_CONVERSIONS = {"lb to kg": 0.4536, "kg to lb": 2.2046, "inches to cm": 2.54, "cm to inches": 0.3937}
_MAX_CODES = 5  # a column of at most this many consecutive integers is taken to hold codes


class ScaleFinding(NamedTuple):
    """A column whose values do not fit the agreed scale. The text has local statistics, so it must not be sent."""

    column: str
    text: str
    is_error: bool = False


def check_scales(data: Data, common: TablePreprocessing) -> Iterator[ScaleFinding]:
    """Compare each numeric column of a table with the agreed scale, unless both declare the same unit for it."""
    scales = local_scales(data)
    agreed_scales = column_scales(common)
    unitless = {
        each.name for each in common.columns if isinstance(each, NumericColumn) and (each.is_date or each.is_code)
    }
    columns = summable_values(data, scales)
    units = declared_units(data)
    agreed_units = dict(common.units or ())
    factors = {column.name: column.factor for column in data.train.rows.schema.columns} if data.train.rows else {}
    for own_name, name in zip(scales, respell([*scales], [*agreed_scales]), strict=True):
        if name not in agreed_scales or name in unitless or (name in agreed_units and own_name in units):
            continue  # `find_differences` compares the declared units
        local = scales[own_name]
        agreed = agreed_scales[name]
        values = columns[own_name]
        if not len(values):
            continue
        mismatch = scale_mismatch(values, local, agreed, is_declared="columns" not in data.measured)
        factor = factors.get(own_name, 1.0)
        advice = _coding_advice(name, values, agreed)
        if mismatch and not advice:
            advice = _unit_advice(name, local[0], agreed, factor)
        if advice:
            text = (
                f"column {name!r} has mean {local[0]:.3g} (std {values.std():.3g}) on this peer, but mean "
                f"{agreed[0]:.3g} (std {agreed[1]:.3g}) in the network. {advice}"
            )
            yield ScaleFinding(name, printable(text), mismatch == "error")


def fitting_scales(data: Data, scales: Mapping[str, Scale]) -> dict[str, Scale]:
    """Return the scales from an earlier run, except for columns whose values no longer fit, as after a new unit."""
    own = local_scales(data) if scales else {}
    values = summable_values(data, own.keys() & scales.keys())
    return {
        name: scale
        for name, scale in scales.items()
        if name not in values or not scale_mismatch(values[name], own[name], scale)
    }


def _coding_advice(name: str, values: npt.NDArray[np.float64], agreed: Scale) -> str:
    """Return advice if a column holds a few codes that cannot yield the agreed scale, whatever their frequencies."""
    codes = np.unique(values.round(4)) + 0.0  # turns -0.0 into 0.0
    mean, std = agreed
    if (values == values[0]).all() and abs(values[0] - mean) > 3 * std:
        return f"If its only value stands for 'not measured', start this peer with --ignore {shell_quote(name)}."
    if not 1 < len(codes) <= _MAX_CODES or (codes != round(codes[0]) + np.arange(len(codes))).any():
        return ""  # only a few consecutive integers count as codes

    # An agreed mean outside the range of the codes suggests that the other peers count from another number.
    is_too_wide = std > 0.68 * (codes[-1] - codes[0])  # the limit is half the range, before rounding
    names = [f"{code:g}" for code in codes]
    if not codes[0] <= mean <= codes[-1] and not (is_too_wide and std > len(codes) / 2):
        shift = np.floor(mean - codes[0]) if mean < codes[0] else np.ceil(mean - codes[-1])
        shifted = [f"{code + shift:g}" for code in codes]
        advice = recode_advice(name, pair_values(names, shifted, is_suspect=True), "this peer")
        return f"Its codes are {', '.join(names)}, but other peers seem to use {', '.join(shifted)}. {advice}"
    if is_too_wide and len(values) >= 50 and std < len(codes) / 2:
        return f"Its codes are {', '.join(names)}, but another peer has other values. Align the codes with --recode."
    return ""


def _unit_advice(name: str, mean: float, agreed: Scale, current: float) -> str:
    """Return advice on converting a column, with the usual factor that is closest to the ratio of the means."""
    factors = _CONVERSIONS | {f"a factor of {10.0**power:g}": 10.0**power for power in (-3, -2, -1, 1, 2, 3)}
    ratio = agreed[0] / mean if agreed[0] * mean > 0 else 1.0
    conversion = min(factors, key=lambda key: abs(log(factors[key] / ratio)))
    is_close = abs(log(factors[conversion] / ratio)) < 0.15
    # --factor replaces the current factor.
    option = shell_quote(f"{name}={factors[conversion] * current:g}" if is_close else f"{name}=NUMBER")
    if is_close and conversion in _CONVERSIONS:
        option += f" ({conversion})"
    return (
        f"If the units differ, convert the column with --factor {option}. "
        "If they are the same, declare that unit for the column in the --preparation file of each peer."
    )
