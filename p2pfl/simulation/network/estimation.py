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


class _MeasuredLinks:
    """The downloads of a run by link.

    Attributes:
        durations: The median duration of each link's downloads, in seconds.
    """

    def __init__(self, run: Observations) -> None:
        self.everyone = frozenset(range(len(run.names)))
        self._downloads: defaultdict[_Link, list[Download]] = defaultdict(list)
        for download in run.downloads:
            self._downloads[download.sender, download.receiver].append(download)
        self.durations: dict[_Link, float] = {}
        for link, downloads in self._downloads.items():
            self.durations[link] = median(each.end_s - each.start_s for each in downloads)

    @property
    def is_partial(self) -> bool:
        """Whether some pair of peers has no download."""
        return len(self.durations) < len(self.everyone) * (len(self.everyone) - 1)

    def measurable(self, latency_s: float) -> set[_Link]:
        """Return the links whose downloads take long enough to show a limit."""
        min_duration_s = max(_MIN_DURATION_S, _MIN_LATENCIES * latency_s)
        return {link for link, duration_s in self.durations.items() if duration_s > min_duration_s}

    def examine(self, senders: _Peers, receivers: _Peers) -> _Candidate:
        """Return the candidate that consists of all links from `senders` to `receivers`."""
        carried: list[Download] = []
        for (sender, receiver), downloads in self._downloads.items():
            if sender in senders and receiver in receivers:
                carried += downloads
        return _examine(senders, receivers, sorted(carried, key=lambda each: each.start_s))

    def shared_candidates(self) -> list[_Candidate]:
        """Return the common medium and the lines of groups, as far as they are possible bottlenecks."""
        candidates = []
        for senders, receivers in dict.fromkeys(_group_sides(self.durations, self.everyone)):
            candidate = self.examine(senders, receivers)
            if candidate.explained:
                candidates.append(candidate)
        return candidates


def estimate_network(run: Observations) -> NetworkFile:
    """Return the network file that describes a live run."""
    links = _MeasuredLinks(run)
    everyone = links.everyone

    # Collect the possible bottlenecks. A slow link that none of them explains gets a limit of its own.
    uplinks = [links.examine(frozenset({peer}), everyone) for peer in sorted(everyone)]
    downlinks = [links.examine(everyone, frozenset({peer})) for peer in sorted(everyone)]
    shared = links.shared_candidates()
    measurable = links.measurable(run.latency_s)
    slow_links = _unexplained_links(measurable, [*uplinks, *downlinks, *shared])
    for sender, receiver in slow_links:
        shared.append(links.examine(frozenset({sender}), frozenset({receiver})))
    if len(slow_links) > 1:  # they may share a capacity that is not among the candidates
        measurable.difference_update(slow_links)
    explanations = _count_explanations(uplinks, downlinks, shared)

    def limit(candidate: _Candidate) -> Limit:
        """Return a candidate's rate in MB/s, as a lower bound unless the run shows that it is the capacity."""
        mb_per_s = _rounded(candidate.rate / BYTES_PER_MB)
        is_reached = any(explanations[link] == 1 and link in measurable for link in candidate.explained)
        is_exact = is_reached and not links.is_partial
        return mb_per_s if is_exact or not mb_per_s else AtLeast(mb_per_s)

    peers = {}
    for index, name in enumerate(run.names):
        step_s = _rounded(run.compute_s[index] / run.steps[index])
        peers[name] = PeerEntry(
            upload_limit=limit(uplinks[index]),
            download_limit=limit(downlinks[index]),
            step_s=step_s,
            steps=run.steps[index],
        )

    entries = {}
    for candidate in shared:
        if candidate.senders == everyone and measurable.isdisjoint(candidate.fractions):
            continue
        senders = tuple(run.names[index] for index in sorted(candidate.senders))
        receivers = tuple(run.names[index] for index in sorted(candidate.receivers))
        name = "all peers" if senders == receivers else f"{_describe(senders)} to {_describe(receivers)}"
        if name in entries:
            name += "'"
        entries[name] = SharedEntry(limit(candidate), senders=senders, receivers=receivers)

    model_mb = _rounded(run.model_bytes / BYTES_PER_MB)
    return NetworkFile(
        latency_s=round(run.latency_s, 5),
        model_mb=model_mb,
        scalable=True,
        partial=links.is_partial,
        peers=peers,
        shared=entries,
    )


def _unexplained_links(links: set[_Link], candidates: Sequence[_Candidate]) -> list[_Link]:
    """Return the links that are much slower than any of the candidates would make them."""
    unexplained = []
    for link in sorted(links):
        if all(candidate.fractions.get(link, 0) * _SPEED_GAP < 1 for candidate in candidates):
            unexplained.append(link)
    return unexplained


def _count_explanations(
    uplinks: Sequence[_Candidate], downlinks: Sequence[_Candidate], shared: Sequence[_Candidate]
) -> Counter[_Link]:
    """Return the number of possible bottlenecks of each link."""
    explanations: Counter[_Link] = Counter()
    for candidate in (*uplinks, *downlinks, *shared):
        explanations.update(candidate.explained)
    for uplink, downlink in zip(uplinks, downlinks, strict=True):
        if uplink.explained and downlink.explained and 1 / _SPEED_GAP < uplink.rate / downlink.rate < _SPEED_GAP:
            explanations.update(uplink.explained + downlink.explained)  # a half-duplex connection would look the same
    return explanations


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
    starts = np.array([download.start_s for download in by_end])
    ends = np.array([download.end_s for download in by_end])
    sizes = np.array([download.bytes for download in by_end])

    # An interval runs from the start of one download to the end of another. The stride bounds the work.
    stride = 1 + len(starts) // _MAX_WINDOW_STARTS
    rates: list[float] = []
    for start in np.unique(starts)[::stride]:
        is_inside = starts >= start
        rates.append(np.max(np.cumsum(sizes[is_inside]) / (ends[is_inside] - start)))
    return float(max(rates, default=0.0))


def _replay(downloads: Sequence[Download], rate: float) -> Iterator[tuple[int, float]]:
    """Yield the index and the end time of each download, if they start as observed and share only this rate."""
    now = 0.0
    served = 0.0  # grows by the bytes that each active download receives
    active: list[tuple[float, int]] = []  # a heap of (value of `served` at which a download ends, its index)
    arrivals = [(each.start_s, each.bytes) for each in downloads]
    arrivals.append((np.inf, 0))  # lets all remaining downloads finish
    for index, (start_s, size) in enumerate(arrivals):
        while active and (end_s := now + (active[0][0] - served) * len(active) / rate) <= start_s:
            now = end_s
            served, finished = heappop(active)
            yield finished, now
        served += (start_s - now) * rate / len(active) if active else 0.0
        now = start_s
        heappush(active, (served + size, index))


def _describe(names: Sequence[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")


def _rounded(value: float) -> float:
    return float(f"{value:.4g}")
