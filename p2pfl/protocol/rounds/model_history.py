"""Records which round a peer's weights are from, and whose models went into them."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf

from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

_REMEMBERED_ROUNDS = 1024


@dataclass(frozen=True, eq=False)
class RoundModel:
    """A model, and the number of rounds that were complete when it was averaged."""

    vector: Vector
    round: int
    is_smoothed: bool = False  # whether it is a moving average, which also contains the models of earlier rounds
    unsmoothed: Vector | None = None  # with secure aggregation, the plain average of the round of a moving average


@dataclass(frozen=True)
class SumOrigin:
    """The senders of a secure sum, and the number of rounds that were complete with it."""

    round: int
    senders: tuple[PeerId, ...]


@dataclass(frozen=True)
class SumGroup:
    """The rounds whose secure sums had the same senders. This form keeps checkpoints small."""

    senders: tuple[PeerId, ...]
    rounds: tuple[int, ...]


class ModelHistory:
    """The origin of a peer's models.

    Attributes:
        round: The round that the current weights are from. It is behind the peer's round after skipped rounds.
        rounds_alone: The number of consecutive latest rounds in which the peer averaged with nobody.
        discarded_rounds: The number of such rounds that were lost because the peer took over a member's model.
        diverged_round: The latest round whose average lacks this peer's training because it has diverged, or 0.
        unscored_rounds: With `stop_after`, the ranges of zero-based rounds that the peer has not compared with its best
            round, because it was absent.
        downloaded: The last model that the peer has taken over from a member, until it averages another.
        last_complete_sum: The average of the latest secure sum that had all of its senders. An average without this
            peer's update does not count, because it can differ from a neighbor's by exactly that update.
        private_sum: The latest sum with all of its senders, if divergence or noise has kept it from becoming
            `last_complete_sum`. The peer could still subtract it from a result.
        partial_sums: The rounds in which the peer recovered a secure sum without some of its senders.
        is_indispensable: Whether the peer has finished a secure run early, and later rounds would undo its training.
        idle_rounds: See `LoopRoster.idle_rounds`.
    """

    def __init__(self) -> None:
        self.round = self.rounds_alone = 0
        self.discarded_rounds = 0
        self.diverged_round = 0
        self.unscored_rounds: tuple[tuple[int, int], ...] = ()
        self.is_indispensable = False
        self.idle_rounds = 0
        self.downloaded: Vector | None = None
        self.partial_sums: list[int] = []
        self._senders: dict[int, tuple[PeerId, ...]] = {}
        self._sums: dict[int, SumOrigin] = {}  # never pruned, because the result may be from any round
        self._rounds_without_own: set[int] = set()
        self.last_complete_sum: RoundModel | None = None
        self.private_sum: SumOrigin | None = None
        self._first_incomplete_sum = inf

    def begin(self, round: int) -> None:
        """Record the round of the peer's first model. The senders of a checkpoint's model are unknown."""
        self.round, self._first_incomplete_sum = round, 0 if round else inf

    def record(
        self, model: RoundModel, senders: tuple[PeerId, ...], *, is_complete_sum: bool | None, includes_own: bool = True
    ) -> None:
        """Record a round's averaged model.

        Args:
            is_complete_sum: None without secure aggregation.
            includes_own: False if this peer's training has diverged, or some slices were averaged without its part.
        """
        if not includes_own:
            self._rounds_without_own = (self._rounds_without_own & self._senders.keys()) | {model.round}
        self.round = model.round
        self._senders[model.round] = senders
        self.downloaded = None
        self.rounds_alone = 0 if senders else self.rounds_alone + 1
        if len(self._senders) > _REMEMBERED_ROUNDS:
            del self._senders[next(iter(self._senders))]
        if is_complete_sum and includes_own:
            self.last_complete_sum = model
        elif is_complete_sum is not None:
            self._first_incomplete_sum = min(self._first_incomplete_sum, model.round)

    def record_sum(self, origin: SumOrigin, *, is_complete: bool) -> None:
        """Record a secure sum that the peer has unmasked, even if it has not used it. Call `record` first."""
        self._sums[origin.round] = origin
        if not is_complete:
            self.partial_sums.append(origin.round)
            return
        may_be_offered = self.last_complete_sum is not None and self.last_complete_sum.round == origin.round
        self.private_sum = None if may_be_offered else origin

    def find_sum(self, round: int) -> SumOrigin | None:
        """Return the secure sum that the peer has unmasked in a round."""
        return self._sums.get(round)

    def group_sums(self) -> tuple[SumGroup, ...]:
        """Return all secure sums, grouped by their senders."""
        rounds_by_senders: dict[tuple[PeerId, ...], list[int]] = {}
        for origin in self._sums.values():
            rounds_by_senders.setdefault(tuple(sorted(origin.senders)), []).append(origin.round)
        return tuple(SumGroup(senders, tuple(rounds)) for senders, rounds in rounds_by_senders.items())

    def restore_origins(self, sums: Mapping[int, SumOrigin]) -> None:
        """Recall the senders of the secure sums from before a restart, by round."""
        self._sums.update(sorted(sums.items()))

    def discard_rounds_alone(self) -> None:
        """Record that a member's model replaces the current one."""
        self.discarded_rounds += self.rounds_alone
        self.rounds_alone = 0

    def count_rounds_after(self, round: int) -> int:
        """Return the number of later rounds that this peer has trained, as far as it remembers."""
        return sum(trained > round for trained in self._senders)

    def senders(self, round: int) -> tuple[PeerId, ...]:
        """Return the other peers whose models this peer averaged into its model of a round, as far as it remembers."""
        return self._senders.get(round, ())

    def contributors(self, round: int, me: PeerId) -> tuple[PeerId, ...]:
        """Return the senders of a round, and this peer unless the model lacks all or part of its training."""
        if round not in self._senders and round in self._sums:  # other peers compare their sums with this list
            return (me, *self._sums[round].senders)
        return self.senders(round) if round in self._rounds_without_own else (me, *self.senders(round))

    def restore_sum(self, model: RoundModel, senders: tuple[PeerId, ...]) -> None:
        """Recall the last complete secure sum from before a restart."""
        self.last_complete_sum = model
        self._senders[model.round] = senders

    def of_complete_sums(self, model: RoundModel) -> RoundModel | None:
        """Return a model that reveals no single peer's training: the given one, its round's sum, or the last sum."""
        if model.is_smoothed and model.round < self._first_incomplete_sum:
            return model
        is_incomplete = model.round in self.partial_sums or model.round in self._rounds_without_own
        if model.unsmoothed is not None and self.senders(model.round) and not is_incomplete:
            return RoundModel(model.unsmoothed, model.round)
        return self.last_complete_sum
