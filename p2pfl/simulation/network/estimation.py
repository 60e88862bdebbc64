"""Estimates the limits of a network from the model transfers of a live run.

The candidates are each peer's uplink and downlink, the lines into and out of each group of well-connected peers, and
one medium for all. The highest rate that a candidate has carried is a lower bound on its capacity. A candidate explains
a link if that capacity, shared fairly, makes the link as slow as it was. It is a possible bottleneck if it explains
most of its links. Its limit counts as reached only if some link has no other explanation.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import pairwise
from statistics import median
from typing import TypeAlias

import numpy as np
from scipy.sparse.csgraph import connected_components

from p2pfl.simulation.network.file import AtLeast, Limit, NetworkFile, PeerEntry, SharedEntry
from p2pfl.simulation.network.limits import BYTES_PER_MB
from p2pfl.simulation.network.observations import Download, Observations

_Link: TypeAlias = tuple[int, int]
_Peers: TypeAlias = frozenset[int]

_EXPLAINED_FRACTION = 0.75  # of the observed duration, which the candidate alone must cause
_MOST_LINKS = 0.8
_SPEED_GAP = 1.5  # ratio of durations that separates fast links from slow ones
_MAX_GAPS, _MAX_WINDOW_STARTS = 3, 256
_MIN_DURATION_S, _MIN_LATENCIES = 0.05, 10  # shorter transfers measure overhead and TCP's slow start, not a limit


@dataclass(frozen=True, eq=False)
class _Candidate:
    """A set of links, the highest rate in bytes per second that they carried together, and how well it fits them.

    Attributes:
        fractions: For each link, the duration that this capacity alone would cause, relative to the observed one.
    """

    senders: _Peers
    receivers: _Peers
    rate: float
    fractions: dict[_Link, float]

    @property
    def explained(self) -> list[_Link]:
        """The links for which the candidate is a possible bottleneck."""
        links = [link for link, fraction in self.fractions.items() if fraction >= _EXPLAINED_FRACTION]
        return links if len(links) >= _MOST_LINKS * len(self.fractions) else []


def estimate_network(run: Observations) -> NetworkFile:
    """Return the network file that describes a live run."""
    everyone = frozenset(range(len(run.names)))
    by_link: defaultdict[_Link, list[Download]] = defaultdict(list)
    for download in run.downloads:
        by_link[download.sender, download.receiver].append(download)
    durations = {link: median(each.end_s - each.start_s for each in group) for link, group in by_link.items()}

    def examine(senders: _Peers, receivers: _Peers) -> _Candidate:
        downloads = [each for (i, j), group in by_link.items() if i in senders and j in receivers for each in group]
        return _examine(senders, receivers, sorted(downloads, key=lambda each: each.start_s))

    uplinks = [examine(frozenset({peer}), everyone) for peer in sorted(everyone)]
    downlinks = [examine(everyone, frozenset({peer})) for peer in sorted(everyone)]
    groups = (examine(*sides) for sides in dict.fromkeys(_group_sides(durations, everyone)))
    shared = [candidate for candidate in groups if candidate.explained]
    others = (*uplinks, *downlinks, *shared)
    measurable = {link for link, s in durations.items() if s > max(_MIN_DURATION_S, _MIN_LATENCIES * run.latency_s)}
    slow_links = [link for link in sorted(measurable) if all(c.fractions.get(link, 0) * _SPEED_GAP < 1 for c in others)]
    shared += [examine(frozenset({sender}), frozenset({receiver})) for sender, receiver in slow_links]
    explanations = Counter(link for candidate in (*uplinks, *downlinks, *shared) for link in candidate.explained)
    is_partial = len(by_link) < len(everyone) * (len(everyone) - 1)
    if len(slow_links) > 1:  # they may share a capacity that is not among the candidates
        measurable.difference_update(slow_links)
    for uplink, downlink in zip(uplinks, downlinks, strict=True):
        if uplink.explained and downlink.explained and 1 / _SPEED_GAP < uplink.rate / downlink.rate < _SPEED_GAP:
            explanations.update(uplink.explained + downlink.explained)  # a half-duplex connection would look the same

    def limit(candidate: _Candidate) -> Limit:
        mb_per_s = _rounded(candidate.rate / BYTES_PER_MB)
        is_reached = any(explanations[link] == 1 and link in measurable for link in candidate.explained)
        return mb_per_s if (is_reached and not is_partial) or not mb_per_s else AtLeast(mb_per_s)

    peers = {
        name: PeerEntry(limit(uplink), limit(downlink), _rounded(compute_s / steps), steps)
        for name, uplink, downlink, compute_s, steps in zip(
            run.names, uplinks, downlinks, run.compute_s, run.steps, strict=True
        )
    }
    entries = {}
    for candidate in shared:
        if not measurable.isdisjoint(candidate.fractions) or candidate.senders != everyone:
            senders, receivers = (
                tuple(run.names[i] for i in sorted(s)) for s in (candidate.senders, candidate.receivers)
            )
            name = "all peers" if senders == receivers else f"{_describe(senders)} to {_describe(receivers)}"
            if name in entries:
                name += "'"
            entries[name] = SharedEntry(limit(candidate), (), senders, receivers)
    model_mb = _rounded(run.model_bytes / BYTES_PER_MB)
    return NetworkFile(round(run.latency_s, 5), model_mb, True, is_partial, peers, entries)


def _group_sides(durations: dict[_Link, float], everyone: _Peers) -> Iterator[tuple[_Peers, _Peers]]:
    """Yield the senders and receivers of the common medium, and of the lines of each group joined by fast links."""
    yield everyone, everyone
    gaps = sorted(pairwise(sorted(durations.values())), key=lambda gap: gap[0] / gap[1])[:_MAX_GAPS]
    for fast_s in (fast_s for fast_s, slow_s in gaps if slow_s > _SPEED_GAP * fast_s):
        is_fast = np.zeros((len(everyone), len(everyone)), dtype=bool)
        for link, duration_s in durations.items():
            is_fast[link] = duration_s <= fast_s
        labels = connected_components(is_fast, connection="strong")[1]
        for label in np.unique(labels):
            group = frozenset(np.flatnonzero(labels == label).tolist())
            if 1 < len(group) < len(everyone) - 1:
                yield from ((group, everyone - group), (everyone - group, group))


def _examine(senders: _Peers, receivers: _Peers, downloads: Sequence[Download]) -> _Candidate:
    """Return the candidate that carried these downloads, which are sorted by their start."""
    rate = _peak_rate(downloads)
    fractions: defaultdict[_Link, list[float]] = defaultdict(list)
    for index, end_s in _replay(downloads, rate):
        each = downloads[index]
        fractions[each.sender, each.receiver].append((end_s - each.start_s) / (each.end_s - each.start_s))
    return _Candidate(senders, receivers, rate, {link: median(values) for link, values in fractions.items()})


def _peak_rate(downloads: Sequence[Download]) -> float:
    """Return the highest ratio of the bytes that were sent entirely within an interval to its length."""
    by_end = sorted(downloads, key=lambda each: each.end_s)
    starts, ends, sizes = (np.array([getattr(d, name) for d in by_end]) for name in ("start_s", "end_s", "bytes"))
    rates = (
        np.max(np.cumsum(sizes[starts >= start]) / (ends[starts >= start] - start))
        for start in np.unique(starts)[:: 1 + len(starts) // _MAX_WINDOW_STARTS]
    )
    return float(max(rates, default=0.0))


def _replay(downloads: Sequence[Download], rate: float) -> Iterator[tuple[int, float]]:
    """Yield the index and the end time of each download, if they start as observed and share only this rate."""
    now, served = 0.0, 0.0  # `served` grows by the bytes that each active download receives
    active: list[tuple[float, int]] = []
    for index, (start_s, size) in enumerate([*((each.start_s, each.bytes) for each in downloads), (np.inf, 0)]):
        while active and (end_s := now + (active[0][0] - served) * len(active) / rate) <= start_s:
            now, (served, finished) = end_s, heappop(active)
            yield finished, now
        served += (start_s - now) * rate / len(active) if active else 0.0
        now = start_s
        heappush(active, (served + size, index))


def _describe(names: Sequence[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")


def _rounded(value: float) -> float:
    return float(f"{value:.4g}")
