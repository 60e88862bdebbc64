"""Averages the members' final models in a few rounds without training or compression.

The rounds follow a Base-k graph, which reaches the exact average of n models in at most 2 logₖ n + 2 rounds. Small
models use groups of four, which saves rounds. Large models use pairs, so that a member holds only the model that it
sends and the one that it receives. As in training, the weight of a missing model goes to the peer itself.

To weight the members by their samples, the same rounds average the sample counts nᵢ and the products nᵢ xᵢ. A member
keeps and sends their ratio, which ends as Σ nᵢ xᵢ / Σ nᵢ, and is an average of models even if a member fails.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from math import fsum

from p2pfl.averaging.mixing.kernel import mix
from p2pfl.extensions.agreement.consensus.notices import State, Status, Tag, join_tags, short_digest, split_tags
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.extensions.agreement.runs.weights import SharedWeights, is_near
from p2pfl.extensions.agreement.stages.transfers import NamedModel, Transfers
from p2pfl.graphs.mixing import mixing_weights
from p2pfl.graphs.schedules import base
from p2pfl.protocol.participant import Compute, Effect
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

_GROUP_SIZE = 4
_LARGE_MODEL_BYTES = 1 << 23
_LINK_WAIT_S = 10.0  # time allowed for a link to a neighbor
_OFFER_WAIT_S = 60.0  # time allowed for a linked neighbor's offer
_MEMORY_WAIT_S = 10.0  # time spent waiting for the previous round's memory, before more is used


def prefers_pairs(model_bytes: int) -> bool:
    """Return whether memory matters more than the number of rounds."""
    return model_bytes >= _LARGE_MODEL_BYTES


def _neighbor_weights(closers: tuple[Tag, ...], me: Tag, group_size: int) -> list[dict[Tag, float]]:
    """Return the mixing weights of a member's neighbors in each closing round."""
    schedule = base(len(closers), k=group_size - 1)  # the Base graph with at most k neighbors per round
    rounds_to_exact_average = schedule.settled_after or 0
    node = closers.index(me)
    rounds = []
    for round in range(rounds_to_exact_average):
        by_node = mixing_weights(schedule.at(round), node)
        rounds.append({closers[other]: weight for other, weight in by_node.items() if other != node})
    return rounds


def _weight_by_examples(weights: dict[Tag, float], models: Mapping[Tag, NamedModel]) -> tuple[dict[Tag, float], float]:
    """Scale mixing weights by the models' sample counts, if all have one. Also return the count of their average."""
    if not all(model.examples for model in models.values()):
        return weights, 0.0
    scaled = {tag: weight * models[tag].examples for tag, weight in weights.items()}
    total = fsum(scaled.values())
    return {tag: part / total for tag, part in scaled.items()}, total


@dataclass(frozen=True)
class ClosingNeighbor:
    """A present member that has a model to average."""

    peer: PeerId
    status: Status
    is_linked: bool

    def has_completed(self, round: int) -> bool:
        """Return whether the neighbor has completed a closing round."""
        return self.status.phase == "closed" or (self.status.closing_round or 0) > round

    def is_working_before(self, round: int) -> bool:
        """Return whether the neighbor is linked, and still busy with an earlier closing round."""
        current = self.status.closing_round
        return self.is_linked and current is not None and current < round


class ClosingRounds:
    """One member's closing rounds.

    Attributes:
        neighbors: The members that this one exchanges models with in any round.
        round: The number of completed rounds.
    """

    def __init__(
        self, state: State, me: Tag, model: NamedModel, weights: SharedWeights, *, is_robust: bool, in_pairs: bool
    ) -> None:
        closers = split_tags(state.closers)
        self._in_pairs = in_pairs and len(closers) >= _GROUP_SIZE  # with fewer members, pairs would save no memory
        self._mixing = _neighbor_weights(closers, me, group_size=2 if self._in_pairs else _GROUP_SIZE)
        # Prefixes the model names, so that only members with the same schedule exchange models.
        self._id = short_digest(state.run, closers, "pairs") if self._in_pairs else short_digest(state.run, closers)
        self._closers = closers
        self._me = me
        self._weights = weights
        self._is_robust = is_robust
        self._models = {0: model}  # by the round that starts with them
        self._round_timer = WaitTimer()
        self._memory_timer = WaitTimer()
        self._is_mixing = False
        self.neighbors = sorted({tag for row in self._mixing for tag in row})
        self.round = 0

    @property
    def result(self) -> NamedModel | None:
        """The average, once all rounds are complete."""
        round_count = len(self._mixing)
        return self._models.get(round_count)

    @property
    def _retained_rounds(self) -> list[int]:
        """The completed rounds whose models are kept only for neighbors. The peer keeps its first model anyway."""
        return [round for round in self._models if 0 < round < self.round]

    def _model_name(self, round: int, owner: Tag) -> str:
        """Return the name by which a member's input to a closing round is requested."""
        return f"{self._id}-{round}-{owner}"

    def model_for(self, name: str, receiver: Tag) -> NamedModel | None:
        """Return this member's model with a name, if the receiver is a neighbor in its round."""
        for round, row in enumerate(self._mixing):
            if receiver in row and name == self._model_name(round, self._me):
                return self._models.get(round)
        return None

    def discard_delivered(self, transfers: Transfers, present: Mapping[Tag, ClosingNeighbor]) -> None:
        """Free the models of the rounds that their present receivers have completed."""
        for round in self._retained_rounds:
            receivers = [present[tag] for tag in self._mixing[round] if tag in present]
            if all(receiver.has_completed(round) for receiver in receivers):
                del self._models[round]
                transfers.discard(self._model_name(round, self._me))

    def advance(self, transfers: Transfers, present: Mapping[Tag, ClosingNeighbor], now: float) -> list[Effect]:
        """Download the current round's models, and average them."""
        if self._is_mixing or self.result is not None or self._waits_for_memory(now):
            return []
        self._round_timer.start_if_stopped(now)
        mixing = self._mixing[self.round]
        neighbors = {tag: present[tag] for tag in mixing if tag in present}
        awaited = self._request_models(transfers, neighbors, now)
        if awaited:
            return []
        self._is_mixing = True
        names = {tag: self._model_name(self.round, tag) for tag in mixing}
        received = {tag: transfers.received.pop(name) for tag, name in names.items() if name in transfers.received}
        return [Compute(partial(self._average, self._models[self.round], mixing, received), self._on_averaged)]

    def _waits_for_memory(self, now: float) -> bool:
        """Return whether to delay the next round in pairs until earlier models are freed. The wait has a timeout."""
        is_retaining = self._in_pairs and bool(self._retained_rounds)
        self._memory_timer.run_while(is_retaining, now)
        return is_retaining and now < self._memory_timer.deadline(_MEMORY_WAIT_S)

    def _request_models(self, transfers: Transfers, neighbors: Mapping[Tag, ClosingNeighbor], now: float) -> list[Tag]:
        """Ask for the current round's missing models, and return the neighbors that are still worth waiting for."""
        awaited = []
        for tag, neighbor in neighbors.items():
            name = self._model_name(self.round, tag)
            is_refused = name in transfers.unavailable or neighbor.peer in transfers.withholding
            if name in transfers.received or is_refused:
                continue
            transfers.request(name, [neighbor.peer], now)
            is_behind = neighbor.is_working_before(self.round)
            if is_behind:  # its downloads for the earlier round may take long, and have their own timeouts
                self._round_timer.restart(now)
            wait_s = _OFFER_WAIT_S if neighbor.is_linked else _LINK_WAIT_S
            if transfers.is_downloading(name) or now < self._round_timer.deadline(wait_s):
                awaited.append(tag)
        return awaited

    def _prepare_received(self, own: NamedModel, received: Mapping[Tag, NamedModel]) -> Mapping[Tag, NamedModel]:
        """Return the received models that may be averaged, after filling in this peer's local tensors in place."""
        # A member that has restarted may offer the model of another round.
        same_round = {tag: model for tag, model in received.items() if model.round == own.round}
        for model in same_round.values():
            self._weights.copy_private(own.vector, model.vector)
        if self._is_robust:
            return {tag: model for tag, model in same_round.items() if is_near(model.vector, own.vector)}
        return same_round

    def _average(self, own: NamedModel, mixing: Mapping[Tag, float], received: Mapping[Tag, NamedModel]) -> NamedModel:
        """Return the weighted average of this peer's model and the usable received ones, as a new `NamedModel`."""
        usable = self._prepare_received(own, received)
        if not usable:
            return replace(own)  # only a new object counts as a new offer
        models = {self._me: own, **usable}
        weights = {tag: mixing[tag] for tag in usable}
        weights[self._me] = 1 - sum(weights.values())
        weights, examples = _weight_by_examples(weights, models)
        average = self._weighted_sum(weights, models)
        self._weights.round_to_dtypes(average)
        self._weights.copy_private(own.vector, average)
        contributors = (tag for model in models.values() for tag in split_tags(model.contributors))
        return NamedModel(average, own.round, join_tags(contributors), examples)

    def _weighted_sum(self, weights: Mapping[Tag, float], models: Mapping[Tag, NamedModel]) -> Vector:
        """Return the weighted sum of the models. To save memory, it overwrites the last received one."""
        terms = {tag: (weights[tag], model.vector) for tag, model in models.items()}
        senders = models.keys() - {self._me}
        first, *rest = self._summation_order(senders)
        first_weight, first_vector = terms[first]
        last_sender = max(senders, key=self._closers.index)
        out = models[last_sender].vector
        mix(first_vector, first_weight, [terms[tag] for tag in rest], out)
        return out

    def _summation_order(self, senders: Collection[Tag]) -> list[Tag]:
        """Order this member and the senders so that all get the same bits, and need not download the result."""
        members = [self._me, *senders]
        if len(members) == 2:  # the sum of two terms is the same in either order
            return members
        return sorted(members, key=self._closers.index)

    def _on_averaged(self, model: NamedModel) -> None:
        """Complete the current closing round, whose average is the input to the next."""
        self.round += 1
        self._models[self.round] = model
        self._is_mixing = False
        self._round_timer.stop()
