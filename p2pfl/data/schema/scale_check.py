"""Detects numeric columns whose unit or codes differ from the network's. It runs locally, and needs only the scales."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import repeat

import numpy as np

from p2pfl.data.examples import Data
from p2pfl.data.scales import KeptScale, Scale, scale_mismatch, units_may_differ
from p2pfl.data.schema.agreement import format_options, pair_values, recode_options
from p2pfl.data.schema.own_schema import declared_units, local_scales, summable_values
from p2pfl.data.schema.schema import column_scales
from p2pfl.data.schema.units import (
    Values,
    find_factor,
    find_factor_in_mixture,
    is_far_off,
    scale_of_others,
    usual_factor,
)
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.specification import NumericColumn, TablePreprocessing
from p2pfl.printable import printable, shell_quote
from p2pfl.specs.matching import match_key, respell

_MAX_CODES = 5  # a column of at most this many consecutive integers is taken to hold codes
_MAX_DESCRIBED = 10


@dataclass(frozen=True)
class UnitCheck:
    """What a peer knows about the agreed scales when it compares its values with them.

    Attributes:
        summed_rows: For each column whose scale comes from a sum, the number of values. They may include this peer's.
        is_strict: Whether to report every suspect column. Otherwise, only values that are far off are reported.
    """

    summed_rows: Mapping[str, int] = field(default_factory=dict)
    is_strict: bool = True


@dataclass(frozen=True)
class ScaleFinding:
    """A column that seems to have another unit or other codes. It has local statistics, so it must not be sent.

    Attributes:
        factor: The estimated factor to the others' unit, if there is one.
        recoding: The others' code for each local code, if the column holds codes.
        current_factor: The factor that the column was read with.
    """

    column: str
    own: Scale
    others: Scale
    factor: float | None = None
    recoding: Mapping[str, str] = field(default_factory=dict)
    current_factor: float = 1.0

    @property
    def is_larger(self) -> bool:
        """Whether the local mean is above the others'."""
        return self.own[0] > self.others[0]

    def describe(self, prefix: str = "") -> str:
        """Return the difference and the option that converts the column, which names it as `prefix` + its name."""
        if self.recoding:
            codes, others = (", ".join(names) for names in (self.recoding, self.recoding.values()))
            return (
                f"column {self.column!r} has the codes {codes}, but the others seem to use {others}. If they mean the "
                f"same, add {self.conversion_options(prefix)}."
            )
        return (
            f"column {self.column!r} has mean {self.own[0]:.3g} (std {self.own[1]:.3g}), but mean {self.others[0]:.3g} "
            f"(std {self.others[1]:.3g}) in the network. If the units differ, add {self._conversion(prefix)}."
        )

    @property
    def _usual_factor(self) -> tuple[float, str] | None:
        return None if self.factor is None else usual_factor(self.column, self.factor)

    def conversion_options(self, prefix: str = "") -> str:
        """Return the options that convert the column, or "" if the factor is unknown. They replace the current one."""
        name = prefix + self.column
        if self.recoding:
            return recode_options(name, self.recoding)
        usual = self._usual_factor
        return format_options("--factor", {name: f"{usual[0] * self.current_factor:g}"}) if usual else ""

    def _conversion(self, prefix: str) -> str:
        """Return the advice on how to convert the column's unit."""
        if usual := self._usual_factor:
            option = self.conversion_options(prefix)
            return f"{option} ({usual[1]})" if usual[1] else option
        option = format_options("--factor", {prefix + self.column: "NUMBER"})
        if self.factor is None:
            return f"{option} or convert the column in the file"
        return f"{option} with a number near {self.factor * self.current_factor:.2g}"


def describe_findings(findings: Sequence[ScaleFinding], lines: Sequence[str] = ()) -> list[str]:
    """Return a line for each finding, or else the given lines, and one with the options that confirm them all."""
    if not findings:
        return []
    lines = lines or [finding.describe() for finding in findings]
    confirmation = f"If the values are right as they are, confirm that with {_confirmation_options(findings)}."
    return [*map(printable, (*lines[:_MAX_DESCRIBED], confirmation))]


def finding_remedies(findings: Sequence[ScaleFinding], prefixes: Sequence[str] = ()) -> dict[str, str]:
    """Return the options that convert all columns, if they are known, and those that confirm all columns.

    Args:
        prefixes: What precedes the column's name in the conversion of each finding.
    """
    if not findings:
        return {}
    conversions = [*map(ScaleFinding.conversion_options, findings, prefixes or repeat(""), strict=False)]
    remedies = {"to convert the values": " ".join(conversions)} if all(conversions) else {}
    return remedies | {"to keep the values": _confirmation_options(findings)}


def _confirmation_options(findings: Sequence[ScaleFinding]) -> str:
    options = []
    for column, factor in {finding.column: finding.current_factor for finding in findings}.items():
        options.append(f"--factor {shell_quote(f'{column}=1')}")
        if factor != 1:  # the last factor of a column applies
            options.append(f"--factor {shell_quote(f'{column}={factor}')}")
    return " ".join(options)


def check_scales(data: Data, common: TablePreprocessing, check: UnitCheck) -> Iterator[ScaleFinding]:
    """Compare each numeric column of a table with the agreed scale, unless the user has confirmed its unit."""
    scales = local_scales(data)
    agreed_scales = column_scales(common)
    unitless = {
        each.name for each in common.columns if isinstance(each, NumericColumn) and (each.is_date or each.is_code)
    }
    columns = summable_values(data, scales)
    units = declared_units(data)
    agreed_units = dict(common.units or ())
    described = data.train.rows.schema.columns if data.train.rows else ()
    readings = dict(zip(respell([column.name for column in described], [*scales]), described, strict=True))
    for own_name, name in zip(scales, respell([*scales], [*agreed_scales]), strict=True):
        reading = readings.get(own_name) or Column(name=own_name)
        has_agreed_unit = name in agreed_units and own_name in units  # `find_differences` compares the declared units
        if name not in agreed_scales or name in unitless or has_agreed_unit or reading.confirmed:
            continue
        agreed = agreed_scales[name]
        if "columns" in data.measured:
            yield from check_values(name, columns[own_name], agreed, check, reading.factor)
        elif units_may_differ(scales[own_name], agreed):  # the rows may be private, so only the declaration counts
            yield ScaleFinding(name, scales[own_name], agreed, current_factor=reading.factor)


def check_values(
    name: str, values: Values, agreed: Scale, check: UnitCheck, current_factor: float = 1.0
) -> Iterator[ScaleFinding]:
    """Yield at most one finding for a column. A sum hides a wrong unit, so the values are first taken out of it."""
    if not len(values):
        return
    own = float(values.mean()), float(values.std())
    others = scale_of_others(values, agreed, check.summed_rows.get(name, 0)) if check.is_strict else None
    for reference in filter(None, (others, agreed)):
        factor = find_factor(name, values, reference)
        if check.is_strict and reference is agreed:
            factor = factor or find_factor_in_mixture(name, values, agreed)
        recoding = _shifted_codes(values, reference)
        if check.is_strict and (factor or recoding):
            yield ScaleFinding(name, own, reference, factor, recoding, current_factor)
            return
    for reference in filter(None, (others, agreed)):
        if is_far_off(values, reference):
            yield ScaleFinding(name, own, reference, _ratio_of_sizes(own, reference), {}, current_factor)
            return


def _ratio_of_sizes(own: Scale, reference: Scale) -> float | None:
    """Return the ratio of the means, unless the spreads contradict it, as they do for units with an offset."""
    if own[0] * reference[0] <= 0:
        return None
    ratio = reference[0] / own[0]
    return ratio if 1 / 3 < ratio * own[1] / reference[1] < 3 else None


def _shifted_codes(values: Values, reference: Scale) -> dict[str, str]:
    """Return the others' code for each code of a column, if the others seem to count from another number."""
    codes = np.unique(values.round(4)) + 0.0  # turns -0.0 into 0.0
    if not 1 < len(codes) <= _MAX_CODES or (codes != round(codes[0]) + np.arange(len(codes))).any():
        return {}  # only a few consecutive integers count as codes
    mean, std = reference
    has_further_codes = std > 0.7 * (codes[-1] - codes[0])  # the limit is half the range, before rounding
    if codes[0] - 1e-4 <= mean <= codes[-1] + 1e-4 or has_further_codes:
        return {}
    shift = np.floor(mean - codes[0]) if mean < codes[0] else np.ceil(mean - codes[-1])
    return pair_values([f"{code:g}" for code in codes], [f"{code + shift:g}" for code in codes], is_suspect=True)


def constant_column_notes(data: Data, common: TablePreprocessing) -> Iterator[str]:
    """Yield a note for each column whose only value is far from the agreed mean."""
    agreed_scales = column_scales(common)
    for name, values in summable_values(data, agreed_scales).items():
        mean, std = agreed_scales[name]
        if len(values) and (values == values[0]).all() and abs(values[0] - mean) > 3 * std:
            yield printable(
                f"column {name!r} is always {values[0]:.3g}, but has mean {mean:.3g} (std {std:.3g}) in the network. "
                f"If that value stands for 'not measured', start this peer with --ignore {shell_quote(name)}."
            )


def fitting_scales(data: Data, scales: Mapping[str, KeptScale]) -> dict[str, KeptScale]:
    """Return the scales from a sum, except for columns whose values do not fit, as after a new unit.

    A scale may come from another table with a column of that name, in any spelling.
    """
    own = local_scales(data) if scales else {}
    spellings = {match_key(name): name for name in own}
    columns = {name: name if name in own else spellings.get(match_key(name)) for name in scales}
    values = summable_values(data, own.keys() & columns.values())
    return {
        name: scale
        for name, scale in scales.items()
        if (column := columns[name]) is None or not scale_mismatch(values[column], own[column], (scale[0], scale[1]))
    }
