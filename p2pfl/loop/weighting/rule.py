"""Computes a site's adaptive weight: its rows × q^1.5, but at most the rows of the largest site.

q is the norm of the site's gradient at the shared model, relative to the largest site's. It is smoothed, is at least 1,
and never falls. A site whose data the model has learned from the others therefore counts by its rows, and cannot make
the model memorize them. A site with data of its own kind counts more.
"""

from collections.abc import Sequence
from math import exp, log

from p2pfl.protocol.loop_roster import GradientReading, LoopNotice
from p2pfl.protocol.messages.rounds import EQUAL_WEIGHT

_EXPONENT = 1.5
_UNLEARNED_RATIO = 2.0  # of the coherences; about 1 for similar data, and 3 for classes that the model lacks
_UNSMOOTHED_ROUNDS = 2  # the first reading is of the initial model, which suits no site


class AdaptiveWeight:
    """The q of one site."""

    def __init__(self) -> None:
        self._log_units: dict[tuple[int, int], float] = {}  # by the rows and the first round of a largest site
        self._readings = 0
        self._sum_log_coherence = 0.0  # relative to the largest site
        self._smoothed_log_q = 0.0
        self._highest_log_q = 0.0

    def update(self, own: LoopNotice, others: Sequence[LoopNotice]) -> None:
        """Compare the site's latest reading with that of the largest site."""
        largest = find_largest(own, others)
        if not own.gradients or (reference := _closest_reading(largest, own.gradients[-1].round)) is None:
            return
        reading = own.gradients[-1]
        self._readings += 1
        self._sum_log_coherence += log(reading.coherence) - log(reference.coherence)
        key = (largest.rows, largest.first_round)
        log_unit = self._log_units.setdefault(key, _log_unit(reading, reference))
        log_coherence = self._sum_log_coherence / self._readings
        if log_unit > 0 and log_coherence > log(_UNLEARNED_RATIO):
            # After a warm start or a late join, unlearned data has more noise too.
            log_unit = max(0.0, log_unit - log_coherence)
        log_q = log(reading.norm) - log(reference.norm) - log_unit
        self._smoothed_log_q = log_q if self._readings <= _UNSMOOTHED_ROUNDS else (self._smoothed_log_q + log_q) / 2
        self._highest_log_q = max(self._highest_log_q, self._smoothed_log_q)

    def weight(self, own: LoopNotice, others: Sequence[LoopNotice]) -> int:
        """Return the site's weight for its next offer."""
        size, *other_sizes = _sizes([own, *others])
        if not (own.gradients and size):
            return EQUAL_WEIGHT
        log_weight = min(log(size) + _EXPONENT * self._highest_log_q, log(max([size, *other_sizes])))
        return max(EQUAL_WEIGHT + 1, round(exp(log_weight)))


def find_largest(own: LoopNotice, others: Sequence[LoopNotice]) -> LoopNotice:
    """Return the first of the largest sites."""
    notices = [own, *others]
    sizes = _sizes(notices)
    return notices[sizes.index(max(sizes))]


def _log_unit(reading: GradientReading, reference: GradientReading) -> float:
    """Return the log of the factor between two sites' losses, which scales their noise too."""
    log_ratio = log(reading.noise) - log(reference.noise)
    includes_signal = reading.coherence == 1  # as with a batch that holds all rows
    return log_ratio - log(reference.coherence) if includes_signal else log_ratio


def _sizes(notices: Sequence[LoopNotice]) -> list[int]:
    """Return the sites' rows, or else their batches, or else zeros."""
    rows = [notice.rows for notice in notices]
    batches = [notice.epoch.batches if notice.epoch else 0 for notice in notices]
    return next(filter(all, (rows, batches)), [0] * len(notices))


def _closest_reading(notice: LoopNotice, round: int) -> GradientReading | None:
    return min(notice.gradients, key=lambda reading: abs(reading.round - round), default=None)
