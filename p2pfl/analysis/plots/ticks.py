"""Places and formats axis ticks for publication: few, round values whose labels do not overlap."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
from matplotlib.axis import Axis, XAxis
from matplotlib.ticker import (
    FixedLocator,
    Formatter,
    FuncFormatter,
    Locator,
    LogLocator,
    MaxNLocator,
    NullFormatter,
    NullLocator,
    ScalarFormatter,
)

_TICK_STEPS = (1, 2, 5, 10)
_MAX_TICKS = 6  # labeled ticks per axis
_PLAIN_RANGE = (1e-3, 1e5)  # range of values that are formatted without a power of ten
_MAX_VALUE_TICKS = 5  # up to this many distinct values each get their own tick
_MAX_MINOR_TICK_RATIO = 1e4  # largest high / low ratio of an axis that has minor ticks within each decade
_MIN_TICK_SPACING = 0.1  # minimum distance between ticks, as a fraction of the range
_MIN_RELATIVE_RANGE = 0.01  # minimum range of an axis, as a fraction of its values
_DIGIT_WIDTH_EM = 0.6  # width of a digit, relative to the font size


def set_linear_ticks(axis: Axis, integer: bool = False) -> None:
    """Place ticks at round values on a linear axis, using only integers if `integer` is set."""
    axis.set_major_locator(
        _LinearTickLocator(axis, steps=_TICK_STEPS, integer=integer, min_n_ticks=1 if integer else 2)
    )
    if type(axis.get_major_formatter()) is ScalarFormatter:
        axis.set_major_formatter(_LinearTickFormatter())
    _update_limits(axis)


def set_value_ticks(axis: Axis, data: npt.ArrayLike) -> None:
    """Place ticks at 0 and at each distinct data value, or at round values if these are too many or too close."""
    distinct = np.unique(np.round(np.append(data, 0.0), 6))
    if len(distinct) > _MAX_VALUE_TICKS or np.diff(distinct).min(initial=1.0) < _MIN_TICK_SPACING * np.ptp(distinct):
        set_linear_ticks(axis)
    else:
        axis.set_major_locator(FixedLocator(list(distinct)))
        axis.set_major_formatter(FuncFormatter(lambda value, _: format_tick(float(f"{value:.3g}"))))


def set_log_scale(axis: Axis, axis_break: tuple[float, float] | None = None) -> None:
    """Make an axis logarithmic with ticks at round values, even if it spans less than a decade.

    Args:
        axis_break: The position that represents 0, which a logarithmic axis cannot show, and the smallest nonzero
            value. An axis break is drawn between the two.
    """
    if isinstance(axis, XAxis):
        axis.axes.set_xscale("log")
    else:
        axis.axes.set_yscale("log")
    axis.set_major_locator(_LogTickLocator(axis, axis_break))
    axis.set_major_formatter(_LogTickFormatter(axis, axis_break))
    axis.set_minor_locator(_MinorLogTickLocator(axis) if axis_break is None else NullLocator())
    axis.set_minor_formatter(NullFormatter())
    _update_limits(axis)
    if axis_break is not None and isinstance(axis, XAxis):
        zero, first = axis_break
        slash: dict[str, Any] = {"marker": [(-1, -2), (1, 2)], "markersize": 5, "color": "black", "linestyle": "none"}
        for fraction in (0.47, 0.53):
            position = zero * (first / zero) ** fraction
            axis.axes.plot(position, 0, transform=axis.axes.get_xaxis_transform(), clip_on=False, **slash)


def log_tick_values(low: float, high: float, max_ticks: int = _MAX_TICKS) -> list[float]:
    """Return up to `max_ticks` round tick values in [low, high] for a log axis, and at least two if possible."""
    first, last = math.floor(math.log10(low)), math.ceil(math.log10(high))
    for factors in ((1, 2, 5), (1, 3), (1,)):
        ticks = [f * 10.0**power for power in range(first, last + 1) for f in factors if low <= f * 10.0**power <= high]
        if 2 < len(ticks) <= max_ticks or (factors == (1,) and len(ticks) > 1):
            return ticks[:: math.ceil(len(ticks) / max_ticks)]
    for bins in range(max(1, max_ticks - 1), _MAX_TICKS + 1):
        candidates = MaxNLocator(nbins=bins, steps=_TICK_STEPS).tick_values(low, high)
        if ticks := [float(value) for value in candidates if low <= value <= high]:
            return ticks[:: math.ceil(len(ticks) / max_ticks)]
    return []


def format_tick(value: float, plain: bool = True) -> str:
    """Format a tick label as a plain number, or as math text with a power of ten if `plain` is False."""
    if plain:
        return f"{value:.10g}".replace("-", "−")
    power = math.floor(math.log10(abs(value)) + 1e-9)
    factor = round(value / 10.0**power, 6)
    times = "" if factor == 1 else rf"{factor:g} \times "
    return rf"$\mathdefault{{{times}10^{{{power}}}}}$"


def _update_limits(axis: Axis) -> None:
    """Let the axis's new locator choose the limits, unless they are fixed."""
    axis.axes.autoscale_view(scalex=isinstance(axis, XAxis), scaley=not isinstance(axis, XAxis))


def _with_minimum_range(low: float, high: float) -> tuple[float, float]:
    """Widen the limits of nearly constant data, so that rounding error does not look like a trend."""
    middle = low / 2 + high / 2
    margin = _MIN_RELATIVE_RANGE * abs(middle) / 2
    return min(low, middle - margin), max(high, middle + margin)


def _fits_plain_notation(limits: Sequence[float]) -> bool:
    return _PLAIN_RANGE[0] <= min(limits) and max(limits) < _PLAIN_RANGE[1]


class _LinearTickLocator(MaxNLocator):
    """A locator that places as many ticks at round values as fit on a linear axis."""

    def __init__(self, axis: Axis, **settings: Any) -> None:
        super().__init__(**settings)
        self._target_axis = axis

    def nonsingular(self, v0: float, v1: float) -> tuple[float, float]:
        return _with_minimum_range(*super().nonsingular(v0, v1))

    def tick_values(self, vmin: float, vmax: float) -> Any:
        self.set_params(nbins=max(1, min(_MAX_TICKS + 1, self._target_axis.get_tick_space())))
        return super().tick_values(vmin, vmax)


class _LinearTickFormatter(ScalarFormatter):
    """A formatter that typesets only the common power of ten as math, because parsing math text is slow."""

    def get_offset(self) -> str:
        self.set_useMathText(True)
        try:
            return super().get_offset()
        finally:
            self.set_useMathText(False)


class _LogTickLocator(LogLocator):
    """A locator that places as many ticks at round values as fit on a logarithmic axis."""

    def __init__(self, axis: Axis, axis_break: tuple[float, float] | None) -> None:
        super().__init__()
        self._target_axis = axis
        self._axis_break = axis_break

    def nonsingular(self, v0: float, v1: float) -> tuple[float, float]:
        return _with_minimum_range(*super().nonsingular(v0, v1))

    def __call__(self) -> list[float]:
        low, high = _log_limits(self._target_axis, self._axis_break)
        left, right = sorted(self._target_axis.get_view_interval())
        fraction = math.log(high / low) / (math.log(right / left) or 1.0)  # less than 1 if the axis has a break
        digits = 4 if _fits_plain_notation((low, high)) else 6
        tick_space = (
            fraction * self._target_axis.get_tick_space()
        )  # counts labels that are three times the font size wide
        max_ticks = (
            min(_MAX_TICKS, int(tick_space * 3 / (_DIGIT_WIDTH_EM * digits + 1)))
            if isinstance(self._target_axis, XAxis)
            else min(_MAX_TICKS, int(tick_space))
        )
        ticks = log_tick_values(low, high, max(2, max_ticks))
        return ticks if self._axis_break is None else [self._axis_break[0], *ticks]


class _LogTickFormatter(Formatter):
    """A formatter that uses the same notation for all tick labels of a logarithmic axis."""

    def __init__(self, axis: Axis, axis_break: tuple[float, float] | None) -> None:
        self._target_axis = axis
        self._axis_break = axis_break
        self._tick_values: list[float] = []

    def format_ticks(self, values: Sequence[float]) -> list[str]:
        self._tick_values = list(values)
        return [self(value) for value in values]

    def __call__(self, x: float, pos: int | None = None) -> str:
        if self._axis_break is not None and math.isclose(x, self._axis_break[0]):
            return "0"
        plain = _fits_plain_notation(_log_limits(self._target_axis, self._axis_break))
        if plain and (decimals := _common_decimals(self._tick_values[self._axis_break is not None :])):
            return f"{x:.{decimals}f}"
        return format_tick(x, plain)


class _MinorLogTickLocator(Locator):
    """A locator for minor ticks at 1 to 9 times each power of ten, or only at the powers if there are many."""

    def __init__(self, axis: Axis) -> None:
        self._target_axis = axis

    def __call__(self) -> list[float]:
        low, high = sorted(self._target_axis.get_view_interval())
        factors = range(1, 10) if high / low < _MAX_MINOR_TICK_RATIO else (1,)
        powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)))
        return [factor * 10.0**power for power in powers for factor in factors if low <= factor * 10.0**power <= high]


def _common_decimals(ticks: Sequence[float]) -> int:
    """Return the common number of decimals for evenly spaced ticks (9.8, 10.0, 10.2), or 0 for other ticks."""
    steps = np.diff(ticks)
    if not len(steps) or ticks[-1] >= 5 * ticks[0] or not np.allclose(steps, steps[0]):
        return 0
    return max(len(f"{value:.10g}".partition(".")[2]) for value in ticks)


def _log_limits(axis: Axis, axis_break: tuple[float, float] | None) -> tuple[float, float]:
    """Return the limits of an axis, excluding the part to the left of an axis break."""
    low, high = sorted(axis.get_view_interval())
    return (low if axis_break is None else max(low, axis_break[1] * (axis_break[0] / axis_break[1]) ** 0.3)), high
