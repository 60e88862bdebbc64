"""Reports the position of a peer in a run: its state, round and model, and its distance from the other members."""

from collections.abc import Sequence

from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.extension.review import AttachedExtensions
from p2pfl.protocol.messages import (
    RunDescriptor,
    Settings,
)
from p2pfl.protocol.peer.round_factory import RoundMachine
from p2pfl.protocol.peer.run_members import RunMembers
from p2pfl.protocol.rounds.model_history import ModelHistory, RoundModel
from p2pfl.protocol.rounds.pairwise.round import PairwiseRounds
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.starting.lobby import Lobby
from p2pfl.vectors.layout import Vector


class RunPosition:
    """A peer's state and round, and the values that follow from them. Only `Lifecycle` changes the state."""

    def __init__(
        self, lobby: Lobby, members: RunMembers, history: ModelHistory, extensions: Sequence[ProtocolExtension]
    ) -> None:
        self._lobby = lobby
        self._members = members
        self._history = history
        self._extensions = extensions
        self._rounds_before_gap: int | None = None  # set while the model is from before some skipped rounds
        self.attached = AttachedExtensions(extensions)
        self.rounds: RoundMachine | None = None  # None until the peer enters a run
        self.state = "lobby"

    @property
    def round(self) -> int:
        """The index of the current round, or of the next round if none is in progress."""
        if self.rounds is not None:
            return self.rounds.round
        return self._lobby.prepared.round if self._lobby.prepared else 0

    @property
    def model(self) -> Vector | None:
        """The parameter vector with which the current round starts, or None if no model has been built."""
        if self.rounds is not None:
            return self.rounds.model
        return self._lobby.prepared.vector if self._lobby.prepared else None

    @property
    def rounds_done(self) -> int:
        """The number of completed rounds, as shown to users.

        With overlap, the last round only counts as complete after the final model exchange that follows it.
        """
        rules = self._lobby.prepared.rules if self._lobby.prepared is not None else None
        if rules is None or not 0 < rules.timetable.final_exchange <= self.round:
            return self.round
        is_in_final_exchange = isinstance(self.rounds, SynchronousRound) and self.rounds.is_in_progress
        return rules.rounds - 1 if is_in_final_exchange else rules.rounds

    @property
    def final_round_count(self) -> int:
        """The number of rounds to report if the peer stops now.

        Skipped rounds count only once the model has caught up, or the run has finished.
        """
        if self.rounds is None or self.rounds.finished or self._rounds_before_gap is None:
            return self.rounds_done
        return self._rounds_before_gap

    @property
    def final_model(self) -> RoundModel | None:
        """The model to end the run with, which has no local training since the last averaging, or None before a run."""
        if self.rounds is None or self.rounds.model is None:
            return self.attached.final_model()  # such as the result of a run that ended before this peer resumed it
        if isinstance(self.rounds, PairwiseRounds):
            return RoundModel(self.rounds.model, self.rounds_done)
        vector = self.rounds.model if self.rounds.average is None else self.rounds.average
        return self.attached.final_model() or RoundModel(vector, self._history.round)

    @property
    def settings(self) -> Settings:
        """The training settings of the run or, before it starts, the settings that the peers have requested."""
        return self._lobby.running.settings if self._lobby.running is not None else (self._lobby.target_settings or {})

    def is_far_behind(self) -> bool:
        """Return whether most members are so many rounds ahead that this peer should adopt their model and rejoin."""
        if isinstance(self.rounds, PairwiseRounds):
            return False  # pairwise exchanges do not require peers to be in the same round
        return self.state == "running" and self._members.is_far_behind(self.round)

    def record_suspension(self, suspended_s: float, now: float) -> None:
        """Record that this process has resumed after being suspended for `suspended_s` seconds."""
        self._members.record_suspension(suspended_s, now)
        for extension in self._extensions:
            extension.on_woken(suspended_s, now)

    def fell_behind_while_suspended(self, now: float) -> bool:
        """Return whether a few members advanced many rounds while this peer and most others were suspended."""
        in_rounds = self.state == "running" and not isinstance(self.rounds, PairwiseRounds)
        return in_rounds and self._members.fell_behind_while_suspended(self.round, now)

    def earliest_change_round(self) -> int:
        """Return the first round in which a membership change announced now can take effect."""
        return self._members.earliest_change_round(self.round, joining=self.state == "joining")

    def max_change_round(self) -> int:
        """Return the highest round for which another peer can plausibly have announced a membership change."""
        return self._members.max_change_round(self.round, is_outside_run=self.state in ("lobby", "joining", "finished"))

    def max_first_round(self, reported_run: RunDescriptor | None = None) -> int | None:
        """Return the highest round that this peer accepts as its first round, or None if it is not waiting for one.

        In the lobby, the record that makes this peer an initial member may arrive with the run description, before
        `Start`.

        Args:
            reported_run: The run description in the message that is being processed, if any.
        """
        running = self._lobby.running or reported_run
        if self.state == "lobby" and running is not None:
            return self._members.acceptable_start_round(running)
        return self._members.max_first_round(self.round) if self.state == "joining" else None
