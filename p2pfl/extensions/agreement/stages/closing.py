"""Averages the members' final models in a few rounds without training or compression.

The rounds follow a Base-k graph, which reaches the exact average of n models in at most 2 logₖ n + 2 rounds. Small
models use groups of four, which saves rounds. Large models use pairs, so that a member holds only the model that it
sends and the one that it receives. As in training, the weight of a missing model goes to the peer itself.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from p2pfl.averaging.mixing.kernel import mix
from p2pfl.extensions.agreement.consensus.notices import State, Status, Tag, join_tags, short_digest, split_tags
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.extensions.agreement.runs.weights import SharedWeights, is_near
from p2pfl.extensions.agreement.stages.transfers import NamedModel, Transfers
from p2pfl.graphs.mixing import mixing_weights
from p2pfl.graphs.schedules import base
from p2pfl.protocol.participant import Compute, Effect
from p2pfl.types import PeerId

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
            if all(present[tag].has_completed(round) for tag in self._mixing[round] if tag in present):
                del self._models[round]
                transfers.discard(self._model_name(round, self._me))

    def advance(self, transfers: Transfers, present: Mapping[Tag, ClosingNeighbor], now: float) -> list[Effect]:
        """Download the current round's models, and average them."""
        if self._is_mixing or self.result is not None or self._waits_for_memory(now):
            return []
        self._round_timer.start_if_stopped(now)
        mixing = self._mixing[self.round]
        is_waiting = False
        for tag in mixing:
            if tag in present:
                is_waiting |= self._request_and_keep_waiting(transfers, tag, present[tag], now)
        if is_waiting:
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

    def _request_and_keep_waiting(self, transfers: Transfers, tag: Tag, neighbor: ClosingNeighbor, now: float) -> bool:
        """Ask for a neighbor's model of the current round, and return whether to keep waiting for it."""
        name = self._model_name(self.round, tag)
        if name in transfers.received or name in transfers.unavailable or neighbor.peer in transfers.withholding:
            return False
        transfers.request(name, [neighbor.peer], now)
        if neighbor.is_working_before(self.round):  # its downloads may take long, and have their own limits
            self._round_timer.restart(now)
        wait_s = _OFFER_WAIT_S if neighbor.is_linked else _LINK_WAIT_S
        return transfers.is_downloading(name) or now < self._round_timer.deadline(wait_s)

    def _prepare_received(self, own: NamedModel, received: Mapping[Tag, NamedModel]) -> Mapping[Tag, NamedModel]:
        """Return the received models that may be averaged, after filling in this peer's local tensors in place."""
        # A member that has restarted may offer the model of another round.
        received = {tag: model for tag, model in received.items() if model.round == own.round}
        for model in received.values():
            self._weights.copy_private(own.vector, model.vector)
        if self._is_robust:
            received = {tag: model for tag, model in received.items() if is_near(model.vector, own.vector)}
        return received

    def _average(self, own: NamedModel, mixing: Mapping[Tag, float], received: Mapping[Tag, NamedModel]) -> NamedModel:
        """Return the weighted average of this peer's model and the usable received ones, as a new `NamedModel`.

        To save memory, the average overwrites the vector of a received model.
        """
        received = self._prepare_received(own, received)
        if not received:
            return NamedModel(own.vector, own.round, own.contributors)  # only a new object counts as a new offer
        own_weight = 1 - sum(mixing[tag] for tag in received)
        terms = {self._me: (own_weight, own.vector)}
        terms |= {tag: (mixing[tag], model.vector) for tag, model in received.items()}
        # Members that add in the same order get the same bits, and need not download the result.
        # The sum of only two terms is the same in either order.
        order = sorted(terms, key=self._closers.index) if len(terms) > 2 else list(terms)
        first_weight, first = terms[order[0]]
        last_received = max(received, key=order.index)
        out = received[last_received].vector
        mix(first, first_weight, [terms[tag] for tag in order[1:]], out)
        self._weights.round_to_dtypes(out)
        self._weights.copy_private(own.vector, out)
        contributors = (tag for model in (own, *received.values()) for tag in split_tags(model.contributors))
        return NamedModel(out, own.round, join_tags(contributors))

    def _on_averaged(self, model: NamedModel) -> None:
        """Complete the current closing round, whose average is the input to the next."""
        self.round += 1
        self._models[self.round] = model
        self._is_mixing = False
        self._round_timer.stop()
