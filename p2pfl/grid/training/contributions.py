"""Determines which owners have contributed to each owner's model.

Each owner records the rounds in which it averaged with each partner, and the proposer combines these reports.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from p2pfl.events import Finished, PeerGone, PeerJoined, RoundFinished, RunEvent, ShareReceived, ShareRejected
from p2pfl.grid.messages.training import MAX_SPANS, AveragingHistory, ProposalStatus
from p2pfl.specs import spec_has_name
from p2pfl.types import PeerId, Setting

_Spans = Sequence[tuple[float, float]]  # (first, last) ranges of rounds


def uses_pairwise_averaging(settings: Mapping[str, Setting]) -> bool:
    """Return whether a run uses asynchronous pairwise averaging, where owners' round numbers are unrelated."""
    return spec_has_name(str(settings.get("algorithm", "")), "pairwise")


def _is_left_out(share: ShareReceived, rejection: ShareRejected) -> bool:
    """Return whether a later rejection means that the average lacks all or part of the model of a share's sender."""
    if rejection.round != share.round:
        return False
    if share.slice_index is None:
        return rejection.reason in ("absurd norm", "exploded")  # other reasons concern a further offer
    return rejection.reason != "second share"  # a slice counts only if the rest of the exchange succeeds


class AveragingCounter:
    """A counter of the rounds in which one owner averaged with, or missed, each other owner's model.

    Attributes:
        averaged: The counts so far, by partner. It stays None for a resumed run whose earlier rounds were not counted.
    """

    def __init__(self, averaged: dict[PeerId, AveragingHistory] | None, *, is_static: bool = False) -> None:
        """Create a counter that continues from the counts in `averaged`.

        Args:
            is_static: Whether the neighbors are the same in every round. If so, every round without a known partner's
                model counts as a miss.
        """
        self.averaged = averaged
        self._is_static = is_static
        self._missed = Counter({other: count.missed for other, count in (averaged or {}).items()})
        self._disconnected = set(self._missed)  # after a restart, partners count as disconnected until they reconnect
        self._expected: set[PeerId] = set()  # partners whose model is expected in the current round
        self._received: dict[PeerId, ShareReceived] = {}  # each partner's latest share that is not yet averaged

    def handle_event(self, event: RunEvent) -> None:
        """Update the per-partner counts of averaged and missed models from an event of the local peer.

        A received model counts as averaged once its round ends with averaging. Any other expected model counts as
        missed, as does one that is in only some slices of the average.
        """
        match event:
            case PeerGone(other=other):
                self._disconnected.add(other)
            case PeerJoined(other=other):
                self._disconnected.discard(other)
            case ShareReceived(other=other):
                self._received[other] = event
                self._expected.add(other)
                self._disconnected.discard(other)
            case ShareRejected(other=other, reason=reason) if reason != "late":  # already counted if late
                self._expected.add(other)
                if other in self._received and _is_left_out(self._received[other], event):
                    del self._received[other]
            case RoundFinished(neighbors=neighbors, missing=missing):
                if missing >= neighbors:
                    self._received.clear()  # no averaging took place, for example because secure aggregation failed
                partners = set(self.averaged or ()) if self._is_static else set()
                self._missed.update((self._expected | self._disconnected | partners) - self._received.keys())
                self._record_received()
            case Finished(reason="rounds"):  # pairwise averaging also exchanges models after the last round
                self._record_received()

    def _record_received(self) -> None:
        received = self._received
        self._received = {}
        self._expected = set()
        if self.averaged is None:
            return
        counts = {other: (count.rounds, count.spans) for other, count in self.averaged.items()}
        for other, share in received.items():
            round = share.round
            self._missed[other] //= 2
            rounds, spans = counts.get(other, (0, ()))
            if spans and round == spans[-1][1] + 1:
                counts[other] = rounds + 1, (*spans[:-1], (spans[-1][0], round))
            elif not spans or round > spans[-1][1]:  # a resumed run may repeat a round
                counts[other] = rounds + 1, (*spans, (round, round))[-MAX_SPANS:]
        self.averaged = {other: AveragingHistory(*count, self._missed[other]) for other, count in counts.items()}


@dataclass(frozen=True)
class Contributions:
    """The graph of which owners averaged their models in which rounds, built from the owners' status reports.

    An owner can contribute to a model directly or through other owners, as in a ring. Some rounds are not covered by a
    report, because an owner is offline or has no record of them. Exchanges in these rounds are assumed to have
    succeeded, so only reported gaps count.

    Attributes:
        statuses: The latest status of each owner.
        offline: The offline owners, whose status may be outdated.
        settings: The settings of the proposal.
    """

    statuses: Mapping[PeerId, ProposalStatus]
    offline: Collection[PeerId]
    settings: Mapping[str, Setting]

    def is_complete(self, min_owners: int, model_owner: PeerId | None = None) -> bool:
        """Return whether the active owners stayed connected, and the final model includes every owner who trained.

        Args:
            min_owners: The minimum number of owners who must have contributed to the final model.
            model_owner: The owner whose model was downloaded. By default, the best finished model is checked.
        """
        finished = [owner for owner, status in self.statuses.items() if status.state == "done"]
        return all(self._active_owners <= self._connected_owners(owner) for owner in self._active_owners) and any(
            not self.missing_contributors(owner) and len(self.contributors(owner)) >= min_owners
            for owner in (finished if model_owner is None else [model_owner])
        )

    def missing_contributors(self, owner: PeerId) -> set[PeerId]:
        """Return the owners who trained but did not contribute to the given owner's model."""
        return self._trained_owners - self.contributors(owner)

    def contributors(self, owner: PeerId) -> set[PeerId]:
        """Return the owners whose training contributed to the given owner's model, including that owner.

        An owner who left early counts if its model ever arrived. An owner who trains to the end counts only if it is
        still connected through working links, because the network has otherwise split into separate groups.
        """
        return self._trace_contributors(owner) - (self._active_owners - self._connected_owners(owner))

    @cached_property
    def _active_owners(self) -> set[PeerId]:
        """The owners who have finished training or are known to be training now."""
        return {
            owner
            for owner, status in self.statuses.items()
            if status.state == "done" or (status.state == "running" and owner not in self.offline)
        }

    @cached_property
    def _trained_owners(self) -> set[PeerId]:
        return self._active_owners | {owner for owner, status in self.statuses.items() if status.round}

    def _trace_contributors(self, owner: PeerId) -> set[PeerId]:
        """Return the owners whose updates reached the given owner's model, directly or indirectly.

        The exchanges are traced backward in time, because an owner only passes on updates received in earlier rounds.
        """
        is_ordered = not uses_pairwise_averaging(self.settings)
        reached: set[PeerId] = set()
        last_sent = {owner: math.inf}  # last round in which each owner sent a model whose updates reached `owner`
        while last_sent:
            receiver = max(last_sent, key=last_sent.__getitem__)
            round_limit = last_sent.pop(receiver)
            reached.add(receiver)
            for source, spans in self._exchanges[receiver].items():
                rounds = [min(last, round_limit - 1) for first, last in spans if first < round_limit]
                if rounds and source not in reached:
                    last_sent[source] = max(*rounds, last_sent.get(source, 0)) if is_ordered else math.inf
        return reached

    def _connected_owners(self, owner: PeerId) -> set[PeerId]:
        """Return the owners that are connected to the given owner by a path of working links."""
        reached, frontier = {owner}, {owner}
        while frontier and len(reached) < len(self.statuses):
            frontier = {source for receiver in frontier for source in self._working_links[receiver]} - reached
            reached |= frontier
        return reached

    @cached_property
    def _working_links(self) -> dict[PeerId, set[PeerId]]:
        """For each owner, the partners whose models it received over a link that is not reported as broken."""
        return {
            owner: self._exchanges[owner].keys()
            - {source for source, count in (status.averaged or {}).items() if count.is_broken}
            for owner, status in self.statuses.items()
        }

    @cached_property
    def _exchanges(self) -> dict[PeerId, dict[PeerId, _Spans]]:
        """For each owner, the ranges of rounds in which it averaged with each other owner's model."""
        unreported = {other for other in self.offline if self.statuses[other].state in ("approved", "running")}
        exchanges: dict[PeerId, dict[PeerId, _Spans]] = {}
        for owner, status in self.statuses.items():
            if status.averaged is None:
                exchanges[owner] = dict.fromkeys(self._trained_owners | unreported, ((0, math.inf),))
                continue
            spans_by_source = exchanges[owner] = {
                other: history.spans for other, history in status.averaged.items() if other in self.statuses
            }
            for source in self._trained_owners | unreported if owner in unreported else ():
                source_status = self.statuses[source]
                are_partners = (
                    source in status.averaged or source_status.averaged is None or owner in source_status.averaged
                )
                first_round = (
                    status.round if are_partners else max(status.round, source_status.round)
                )  # first unreported round
                if first_round < status.rounds:
                    spans_by_source[source] = (*spans_by_source.get(source, ()), (first_round, math.inf))
        return exchanges
