"""Extracts the model transfers and training times from the events of a live run, on one common clock."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

import numpy as np

from p2pfl.errors import DataError
from p2pfl.events import Listening, RoundFinished, RunEvent, ShareReceived, Started, StateChanged
from p2pfl.types import PeerId

_MAX_ROUNDS = 12  # only the last rounds are used, because clocks drift apart and networks change
_MIN_WAIT_S = 0.005  # a download that starts this long after its round has waited for the offer
_REPEAT = "Repeat a few rounds with --topology complete --wait-for-all, and without overlap or pairwise averaging."


@dataclass(frozen=True)
class Download:
    """A model transfer, with the times at which its first and its last byte left the sender."""

    sender: int
    receiver: int
    start_s: float
    end_s: float
    bytes: int


@dataclass(frozen=True)
class Observations:
    """What a live run shows about its network. Peers are numbered in the order of `names`.

    Attributes:
        steps: Each peer's steps per round.
        compute_s: Each peer's time per round for training, averaging and evaluation.
        model_bytes: The size of a whole model in transit, even if the downloads are slices.
    """

    names: Sequence[str]
    rounds: int
    downloads: Sequence[Download]
    latency_s: float
    steps: Sequence[int]
    compute_s: Sequence[float]
    model_bytes: float


def observe_run(events: Iterable[RunEvent]) -> Observations:
    """Return the observations in the events of all peers of a run, or raise `DataError` if they do not suffice."""
    logs, names = _group_by_peer(events)
    peers = _members(logs, names)
    reports = [{e.round: e for e in logs[peer] if isinstance(e, RoundFinished)} for peer in peers]
    rounds = _complete_rounds(reports)
    received = _received_shares(logs, peers, rounds)
    if not received or not all(event.seconds for _, _, event in received):
        raise DataError(f"the run recorded no download times. {_REPEAT}")

    # Convert each download from the receiver's clock to the common one, and exclude the latency at both ends.
    offsets, latency_s = _align_clocks([logs[peer] for peer in peers], received)
    downloads = []
    for sender, receiver, event in received:
        received_s = event.time_s - offsets[receiver]
        requested_s = received_s - event.seconds
        margin_s = min(latency_s, event.seconds / 4)
        downloads.append(Download(sender, receiver, requested_s + margin_s, received_s - margin_s, event.bytes))

    # Describe each peer's training by its median round.
    steps = []
    compute_s = []
    for report in reports:
        measured = [report[number] for number in rounds]
        steps.append(max(1, round(median(event.steps for event in measured))))
        compute_s.append(median(event.train_s + event.mix_s for event in measured))

    model_bytes = median(event.model_bytes or event.bytes for _, _, event in received)
    ordered_names = [names[peer] for peer in peers]
    return Observations(ordered_names, len(rounds), downloads, latency_s, steps, compute_s, model_bytes)


def _group_by_peer(events: Iterable[RunEvent]) -> tuple[Mapping[PeerId, Sequence[RunEvent]], dict[PeerId, str]]:
    """Return each peer's events since its last start, and each peer's name."""
    logs: defaultdict[PeerId, list[RunEvent]] = defaultdict(list)
    names: dict[PeerId, str] = {}
    for event in events:
        if isinstance(event, Listening):
            names[event.peer] = event.name
        elif logs[event.peer] and isinstance(event, Started) and event.time_s < logs[event.peer][-1].time_s:
            logs[event.peer].clear()  # a restarted peer has a new clock
        logs[event.peer].append(event)
    return logs, names


def _received_shares(
    logs: Mapping[PeerId, Sequence[RunEvent]], peers: Sequence[PeerId], rounds: set[int]
) -> list[tuple[int, int, ShareReceived]]:
    """Return the sender's index, the receiver's index and the event of each download in the given rounds."""
    index = {peer: position for position, peer in enumerate(peers)}
    received = []
    for peer in peers:
        for event in logs[peer]:
            if isinstance(event, ShareReceived) and event.round in rounds and event.other in index:
                received.append((index[event.other], index[peer], event))
    return received


def _members(logs: Mapping[PeerId, Sequence[RunEvent]], names: Mapping[PeerId, str]) -> list[PeerId]:
    """Return the members in the order of their seats, or raise `DataError` if the folder of one is missing."""
    starts = [event for log in logs.values() for event in log if isinstance(event, Started)]
    if not starts:
        raise DataError("these folders contain no live run that has started. Pass the run folder of every peer.")
    start = max(starts, key=lambda event: len(event.members))
    if start.settings.get("overlap"):
        raise DataError(f"with overlap, the times of a run cannot be compared between peers. {_REPEAT}")
    peers = list(start.ids or names)  # simulated peers have no IDs in this event
    if missing := [name for peer, name in zip(peers, start.members, strict=False) if peer not in names]:
        raise DataError(f"the run folder of {', '.join(missing)} is missing. Copy it here, and pass it as well.")
    if len({names[peer] for peer in peers}) < len(names):
        raise DataError("these folders are from several runs or memberships. Pass one folder for each peer of one run.")
    return peers


def _complete_rounds(reports: Sequence[Mapping[int, RoundFinished]]) -> set[int]:
    """Return the last rounds in which every model arrived. The first round also opens connections, and is omitted."""
    common = sorted(set.intersection(*map(set, reports)))
    complete = [number for number in common[1:] if not any(each[number].missing for each in reports)]
    if len(common) < 2:
        raise DataError(f"the peers have finished fewer than two rounds together. {_REPEAT}")
    if not complete:
        raise DataError(f"models were missing in every round, so the slowest links cannot be measured. {_REPEAT}")
    return set(complete[-_MAX_ROUNDS:])


def _align_clocks(
    logs: Sequence[Sequence[RunEvent]], received: Sequence[tuple[int, int, ShareReceived]]
) -> tuple[list[float], float]:
    """Return the offset of each peer's clock, and the latency.

    A peer that is waiting starts a download when the offer arrives. The time since the sender's offer is then the
    latency plus the difference between the two clocks, which gives one linear equation per link.
    """
    times = [{(e.state, e.round): e.time_s for e in log if isinstance(e, StateChanged)} for log in logs]
    delays: defaultdict[tuple[int, int], list[float]] = defaultdict(list)
    for sender, receiver, event in received:
        start_s = event.time_s - event.seconds
        offered_s = times[sender].get(("gathering", event.round))
        if offered_s is not None and start_s > times[receiver].get(("training", event.round), np.inf) + _MIN_WAIT_S:
            delays[sender, receiver].append(start_s - offered_s)

    # The unknowns are the offset of each clock, followed by the latency.
    equations = np.zeros((len(delays) + 1, len(logs) + 1))
    for row, (sender, receiver) in enumerate(delays):
        equations[row, [sender, receiver, -1]] = -1, 1, 1
    equations[-1, -1] = 1e-3  # the latency is taken as 0 if the links do not determine it
    if np.linalg.matrix_rank(equations) < len(logs):
        raise DataError(f"the peers' clocks cannot be compared in this run. {_REPEAT}")
    shortest_delays = [min(link_delays) for link_delays in delays.values()]
    *offsets, latency_s = np.linalg.lstsq(equations, [*shortest_delays, 0.0], rcond=None)[0].tolist()
    return offsets, max(0.0, latency_s)
