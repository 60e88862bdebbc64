"""Computes a site's weight: its share of each class's rows, summed over the classes. Without classes, its rows."""

from collections import Counter
from collections.abc import Mapping, Sequence

from p2pfl.protocol.loop_roster import LoopNotice
from p2pfl.protocol.messages.rounds import EQUAL_WEIGHT

_LEAST_CLASS_ROWS = 20  # a smaller class counts as if it had these, so that a few stray labels gain no weight


def site_weight(class_rows: Mapping[int, int], own: LoopNotice, others: Sequence[LoopNotice]) -> int:
    """Return the weight for a site's next offer. `class_rows` includes the classes that its notice leaves out.

    The unit is rows, so that a site whose classes are not known yet has a comparable weight.
    """
    notices = [own, *others]
    sizes = _sizes(notices)
    if not sizes[0]:
        return EQUAL_WEIGHT
    weight: float = sizes[0]
    counted = [(size, notice) for size, notice in zip(sizes, notices, strict=True) if notice.class_rows]
    if own.class_rows:  # targets that hardly repeat may be whole amounts
        totals = _add_up([class_rows, *(notice.class_rows for notice in others)])
        weight = _sum_shares(class_rows, totals) * _rows_per_share(counted)
    return max(EQUAL_WEIGHT + 1, round(weight))


def _rows_per_share(counted: Sequence[tuple[int, LoopNotice]]) -> float:
    """Return the unit of the weights. It follows from the notices alone, so all sites have the same one."""
    disclosed = _add_up([notice.class_rows for _, notice in counted])
    rare_rows = max(0, sum(notice.rows for _, notice in counted) - disclosed.total())
    shares = _sum_shares(disclosed, disclosed) + rare_rows / _LEAST_CLASS_ROWS
    return sum(size for size, _ in counted) / shares


def _sum_shares(class_rows: Mapping[int, int], totals: Mapping[int, int]) -> float:
    return sum(rows / max(_LEAST_CLASS_ROWS, totals[number]) for number, rows in class_rows.items())


def _add_up(class_rows: Sequence[Mapping[int, int]]) -> Counter[int]:
    totals: Counter[int] = Counter()
    for rows in class_rows:
        totals.update(rows)
    return totals


def _sizes(notices: Sequence[LoopNotice]) -> list[int]:
    """Return the sites' rows, or else their batches, or else zeros."""
    rows = [notice.rows for notice in notices]
    batches = [notice.epoch.batches if notice.epoch else 0 for notice in notices]
    return next(filter(all, (rows, batches)), [0] * len(notices))
