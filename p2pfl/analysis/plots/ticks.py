"""Selects Matplotlib's scales and tick locators for the small panels of a paper."""

import math
from typing import Any

from matplotlib.axis import Axis, XAxis
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter, SymmetricalLogLocator

_MAX_TICKS = 5  # on a logarithmic axis
_MIN_RELATIVE_RANGE = 0.01  # minimum range of an axis, as a fraction of its values


def set_linear_ticks(axis: Axis, integer: bool = False) -> None:
    """Place ticks at round values on a linear axis, using only integers if `integer` is set."""
    _widen_constant_range(axis)
    axis.set_major_locator(MaxNLocator("auto", steps=(1, 2, 5, 10), integer=integer, min_n_ticks=1 if integer else 2))


def set_log_scale(axis: Axis) -> None:
    """Make an axis logarithmic after its data has been plotted, with several labels even within one decade."""
    _set_scale(axis, "log")
    _widen_constant_range(axis)
    axis.set_minor_formatter(NullFormatter())  # the default labels within a decade overlap in a small panel
    low, high = sorted(axis.get_view_interval())
    ratio = high / low
    if ratio > 300:  # the powers of ten are enough
        return
    if ratio > 30:
        axis.set_major_locator(LogLocator(subs=(1, 3), numticks=_MAX_TICKS))
    elif ratio > 8:
        axis.set_major_locator(LogLocator(subs=(1, 2, 5), numticks=_MAX_TICKS))
    else:
        axis.set_major_locator(MaxNLocator(_MAX_TICKS - 1, steps=(1, 2, 5, 10)))
    axis.set_major_formatter("{x:g}")


def set_log_scale_from_zero(axis: Axis, smallest_positive: float) -> None:
    """Make an axis linear from 0 to the power of ten below `smallest_positive`, and logarithmic from there."""
    threshold = 10.0 ** math.floor(math.log10(smallest_positive))
    decades = math.log10(max(axis.get_data_interval()) / threshold)
    _set_scale(axis, "symlog", linthresh=threshold, linscale=max(1.0, decades / 3), subs=range(2, 10))
    locator = SymmetricalLogLocator(linthresh=threshold, base=10)
    locator.set_params(numticks=_MAX_TICKS)
    axis.set_major_locator(locator)


def _set_scale(axis: Axis, scale: str, **options: Any) -> None:
    if isinstance(axis, XAxis):
        axis.axes.set_xscale(scale, **options)
    else:
        axis.axes.set_yscale(scale, **options)


def _widen_constant_range(axis: Axis) -> None:
    """Widen the limits of nearly constant data, so that rounding error does not look like a trend."""
    low, high = axis.get_data_interval()
    if low > high:  # there is no data
        return
    middle = low / 2 + high / 2
    margin = _MIN_RELATIVE_RANGE * abs(middle) / 2
    axis.set_data_interval(min(low, middle - margin), max(high, middle + margin), ignore=True)
    is_horizontal = isinstance(axis, XAxis)
    axis.axes.autoscale_view(scalex=is_horizontal, scaley=not is_horizontal)
