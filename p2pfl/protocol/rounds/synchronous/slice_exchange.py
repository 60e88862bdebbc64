"""Holds the state of one round's exchange by slices: the owners, their offers, and the contributors to each slice."""

import hashlib
import math
from collections.abc import Collection
from dataclasses import replace

from p2pfl.averaging.mixing.divergence import DIVERGENCE_NORM_FACTOR, may_have_diverged
from p2pfl.averaging.mixing.slices import AveragedSlices
from p2pfl.protocol.messages import ModelOffer, SliceHeader
from p2pfl.protocol.participant import AverageSlice, SliceAveraged, Trained
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.round_state import RoundState, is_norm_excessive
from p2pfl.types import PeerId


def header_of(offer: ModelOffer) -> SliceHeader:
    assert offer.slice is not None  # an exchange by slices accepts no other offers
    return offer.slice


class SliceExchange:
    """One peer's state in the two phases of an exchange by slices.

    Attributes:
        owners: The members that take part, in seat order. The i-th one averages slice i.
        parts: The first phase, which collects the other owners' parts of this peer's slice.
        averages: The second phase, which collects the other averaged slices, or None until it starts.
        early_averages: The offers of averaged slices that arrived before the second phase.
    """

    _averaging_since: float  # set when the first phase ends
    _own_average: SliceAveraged  # set when the second phase starts

    def __init__(self, me: PeerId, owners: tuple[PeerId, ...], parts: RoundState) -> None:
        self._me = me
        self._indices = {peer: index for index, peer in enumerate(owners)}
        digest = hashlib.sha256(" ".join(owners).encode()).digest()[:16]
        self._header = SliceHeader(digest, len(owners), self._indices[me])
        self.owners = owners
        self.others = tuple(peer for peer in owners if peer != me)
        self.parts = parts
        self.averages: RoundState | None = None
        self.early_averages: dict[PeerId, ModelOffer] = {}

    @property
    def trained(self) -> Trained:
        assert self.parts.trained is not None  # slices are only sent and averaged after training
        return self.parts.trained

    @property
    def _local_contributors(self) -> list[PeerId]:
        return [peer for peer in self.owners if peer == self._me or peer in self.parts.received]

    # Offers

    def part_header(self, receiver: PeerId) -> SliceHeader:
        """Describe this peer's part of a receiver's slice."""
        assert self.trained.sliced is not None
        return SliceHeader(
            self._header.owners,
            self._header.count,
            self._indices[receiver],
            norm=self.trained.norm,
            parameter_norm=self.trained.sliced.parameter_norm,
        )

    def average_header(self, receiver: PeerId) -> SliceHeader:
        """Describe this peer's averaged slice to a receiver."""
        contributors = self._local_contributors
        distance = None
        if receiver in contributors and len(contributors) > 1:
            distance = self._own_average.distances[contributors.index(receiver)]
        indices = tuple(self._indices[peer] for peer in contributors)
        return SliceHeader(self._header.owners, self._header.count, self._header.index, indices, distance=distance)

    def matches(self, peer: PeerId, offer: ModelOffer) -> bool:
        """Return whether an offer is for the same owners, and names the slice that its sender owes this peer."""
        header = offer.slice
        if header is None or peer not in self._indices or offer.view != self.parts.view.digest:
            return False
        if (header.owners, header.count) != (self._header.owners, self._header.count):
            return False
        if not header.is_average:
            return header.index == self._header.index
        return header.index == self._indices[peer] and max(header.contributors) < header.count

    # Bad values

    def has_suspicious_norms(self) -> bool:
        """Return whether the checks of whole models might leave one out, judging by the announced norms."""
        own = self.part_header(self._me)
        headers = [own, *map(header_of, self.parts.offers.values())]
        if any(is_norm_excessive(header.norm, own.norm, self.trained.vector.shape[0]) for header in headers):
            return True
        return may_have_diverged([header.parameter_norm for header in headers])

    @property
    def max_average_norm(self) -> float:
        """A bound on the norm of an averaged slice, which allows for members whose part was not offered."""
        norms = [self.trained.norm, *(header_of(offer).norm for offer in self.parts.offers.values())]
        return DIVERGENCE_NORM_FACTOR * max(norms)

    # Averaging

    def build_average(self, prepared: Prepared, now: float) -> AverageSlice:
        """Return the effect that averages the parts that have arrived.

        All members adopt the result. Giving a missing member's weight to the owner would therefore shift the network's
        average, so the weights are normalized over the contributors.
        """
        self._averaging_since = now
        contributors = self._local_contributors
        all_counts = self.parts.sample_counts(prepared.rules)
        counts = [all_counts[self.parts.view.positions[peer]] for peer in contributors]
        weights = tuple(count / sum(counts) for count in counts)
        self.parts.weight_by_samples(prepared.rules)
        return AverageSlice(self._header, self.parts.build_mix(), contributors.index(self._me), weights)

    def start_second_phase(self, event: SliceAveraged, now: float) -> RoundState:
        """Return the state that collects the averaged slices. Its deadline also counts from the start of the round."""
        self._own_average = event
        state = self.parts.without_shares()
        state.neighbors = replace(state.neighbors, sources=tuple(filter(self.awaits_average, self.others)))
        state.phase = "gathering"
        state.is_second_phase = True
        state.averaging_s = now - self._averaging_since
        state.ready_at = self.parts.accepted_at | self.parts.received_at
        state.arrivals_s.append(now - state.start_time)
        self.averages = state
        return state

    def awaits_average(self, peer: PeerId) -> bool:
        """Return whether a peer's slice is worth waiting for. A peer that has missed one deadline gets no second."""
        if peer not in self._indices:
            return False
        return peer in self.early_averages or peer in self.parts.received or peer in self.parts.failed_peers

    # The result

    def _arrived_headers(self) -> dict[PeerId, SliceHeader]:
        assert self.averages is not None
        headers = {peer: header_of(self.averages.offers[peer]) for peer in self.averages.received}
        return {**headers, self._me: self.average_header(self._me)}

    def result(self) -> AveragedSlices:
        assert self.averages is not None
        vectors = {**self.averages.received, self._me: self._own_average.vector}
        distances = [header.distance for header in self._arrived_headers().values()]
        known = sorted(distance for distance in distances if distance is not None and 0 <= distance < math.inf)
        return AveragedSlices(
            tuple(map(vectors.get, self.owners)), sum(known) if len(known) == len(self.owners) else None
        )

    def lost_owners(self) -> Collection[PeerId]:
        """Return the owners whose averaged slice has not arrived."""
        arrived = self._arrived_headers()
        return [peer for peer in self.others if peer not in arrived]

    def contributors(self) -> tuple[set[PeerId], set[PeerId]]:
        """Return the full contributors to this peer's model, and the members that are only in some slices.

        A full contributor has delivered its slice, and is in every slice that does not just keep the local values.
        """
        headers = self._arrived_headers()
        groups = [{self.owners[index] for index in header.contributors} for header in headers.values()]
        full = set(headers).intersection(*(group for group in groups if group != {self._me}))
        return full, set[PeerId]().union(*groups) - full
