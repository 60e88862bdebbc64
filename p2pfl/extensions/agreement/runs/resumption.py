"""Decides what a peer that resumes a run with a common model does in the lobby.

    gathering ──the end is known──▶ fetching ──▶ saving ──▶ serving ──more rounds are requested──▶ continuing

A peer whose folder has the agreed model begins with "serving" or "continuing". A run can start in "gathering", which
resumes it, and in "serving" and "continuing", which start its successor.
"""

from functools import partial
from typing import Literal, TypeAlias

from p2pfl.events import Told
from p2pfl.extensions.agreement.consensus.notices import (
    Record,
    State,
    Status,
    Tag,
    split_tags,
    tag_of,
)
from p2pfl.extensions.agreement.consensus.own_sums import may_reveal_one_model
from p2pfl.extensions.agreement.consensus.proposals import DISTANT_RESULT, REVEALING_RESULT
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.extensions.agreement.runs.config import SEARCH_S, AgreementConfig
from p2pfl.extensions.agreement.runs.handover import ResultReceiver, ResultSender
from p2pfl.extensions.agreement.runs.records import ResumedFolder, RunEnd
from p2pfl.extensions.agreement.runs.weights import is_near
from p2pfl.printable import format_names
from p2pfl.protocol.participant import Compute, Effect, Emit
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.vectors.layout import Vector

ResumeStage: TypeAlias = Literal["gathering", "fetching", "saving", "serving", "continuing"]
HELP_ADVICE = "If the run has ended, ask a member to run p2pfl start --resume on its folder, or to send its model file."
_LOBBY_MARGIN_S = 1.0
_STAY_S = 2.0  # time for others that have missed the end to ask a peer that has just saved the result


class Resumption:
    """The state of a resumed peer until it enters a run.

    Attributes:
        end: The end of the resumed run, once this peer knows it.
        result: The agreed model, once this peer has it.
        wait_message: What the user has been told about the current wait.
        is_over: Whether the peer should leave. Unless it has `result`, `problem` is the reason.
    """

    def __init__(
        self,
        config: AgreementConfig,
        folder: ResumedFolder,
        components: PeerComponents,
        sender: ResultSender,
        receiver: ResultReceiver,
    ) -> None:
        self._config = config
        self._folder = folder
        self._components = components
        self._result_sender = sender
        self._result_receiver = receiver
        self._wait_timer = WaitTimer()
        self.wait_message = ""
        self.has_read_disk = False
        self._is_computing = False
        self._has_reported_successor = False
        self.stage: ResumeStage = "gathering"
        self.end: RunEnd | None = None
        self.result: RoundModel | None = None
        self.is_over = False
        self.problem = ""
        if folder.end is not None:  # an earlier process has saved the result, whose weights are loaded later
            self.end = sender.add(folder.end, model=None)
            self._on_saved(is_saved=True)
        self._had_all_signatures = self.end is not None and len(self.end.unsigned) == 0

    @property
    def has_obtained_result(self) -> bool:
        """Whether the peer has the result of the resumed run. Until then, it takes part in no other run."""
        return self.stage in ("serving", "continuing")

    def update(self, state: State | None, missing: str, now: float) -> list[Effect]:
        """Do the work of the current stage: wait for members, or load, download or serve the result.

        Args:
            state: The latest agreed state that a present member knows.
            missing: The members that are needed to resume the run, or an empty string if enough are present.
        """
        if self.stage == "gathering" and (end := self._find_end(state)) is not None:
            self.end = end
            self._enter_stage("fetching")
        self._wait_timer.start_if_stopped(now)
        if self.stage == "gathering":
            return self._wait_for_missing_members(missing, now)
        is_model_built = self._components.lobby.prepared is not None
        if self._is_computing or not is_model_built:
            return []
        assert self.end is not None  # every other stage follows the end
        return self._update_after_end(self.end, now)

    def _update_after_end(self, end: RunEnd, now: float) -> list[Effect]:
        """Take the next step for a finished run: look for its result on disk, download it, or offer it to others."""
        if not self.has_read_disk:
            self._is_computing = True
            return [Compute(partial(self._read_disk, end.record), self._on_loaded)]
        if self.stage == "fetching":
            return self._fetch(end, now)
        model = None if self.result is None else self.result.vector
        self.end = self._result_sender.add(end, model)  # returns the end with the signatures collected so far
        return self._serve(self.end, now) if self.stage == "serving" else []

    def _enter_stage(self, stage: ResumeStage) -> None:
        """Switch to a stage, and reset the timeout and the message of the current wait."""
        self.stage = stage
        self._restart_wait()

    def _restart_wait(self) -> None:
        """Count the timeout from the next update, and allow a new message about the wait."""
        self._wait_timer.stop()
        self.wait_message = ""

    def _report_once(self, text: str) -> list[Effect]:
        """Show a message, unless one has already been shown in the current stage."""
        if self.wait_message:
            return []
        self.wait_message = text
        return [Emit(Told(peer=self._components.table.me.peer, text=text))]

    def _give_up(self, problem: str) -> None:
        self.is_over = True
        self.problem = problem

    def _has_timed_out(self, now: float) -> bool:
        return self._wait_timer.has_run_for(max(SEARCH_S, self._config.quorum_wait_s), now)

    def _find_end(self, state: State | None) -> RunEnd | None:
        """Return the end of the resumed run, if it is stored, announced by a peer, or implied by the agreed state."""
        run = self._folder.run
        for stored in self._result_sender.ends.values():
            if stored.lineage.includes(run.lineage.id):
                return stored
        if self._result_receiver.end is not None:
            return self._result_receiver.end
        if state is None or state.record is None or state.record.run != run.lineage.id:
            return None
        voters = frozenset(split_tags(state.voters))
        return RunEnd(run.lineage, state, state.record.round, run.names, voters, planned_rounds=run.planned_rounds)

    def _wait_for_missing_members(self, missing: str, now: float) -> list[Effect]:
        """Wait for the members that `missing` describes. Report a long wait, and give up at the timeout."""
        if missing == "" or now < self._wait_timer.deadline(SEARCH_S):
            return []
        if self._has_timed_out(now):
            self._give_up("too few members have resumed the run")
        return self._report_once(
            f"resuming needs {missing}, and at least --min-peers. Waiting up to {self._config.quorum_wait_s:g} s. "
            f"{HELP_ADVICE} To continue with fewer members, add --no-common-model and lower --min-peers."
        )

    # Obtaining the result

    def _read_disk(self, record: Record) -> Vector | None:
        """Return the result from the run folder or from the stored votes, if it is there."""
        if self._folder.end is not None:
            model = self._verify(record, self._config.load_result())
            if model is not None:
                return model
        return self._config.load_kept_weights(record)

    def _verify(self, record: Record, model: Vector | None, near: Vector | None = None) -> Vector | None:
        """Return the model if it has the record's hash and is close to `near`, if that is given. Otherwise None."""
        if model is None or self._config.weights.digest(model) != record.hash:
            return None
        return model if near is None or is_near(model, near) else None

    def _on_loaded(self, model: Vector | None) -> None:
        """Finish an attempt to load the result, and keep the model if there is one."""
        assert self.end is not None
        self._is_computing = False
        self.has_read_disk = True
        if model is not None:
            self.result = RoundModel(model, self.end.record.round)

    def _on_downloaded(self, model: Vector | None) -> None:
        """Keep the downloaded result, or give up if it has failed verification."""
        self._on_loaded(model)
        if model is None:
            self._give_up(DISTANT_RESULT)

    def _fetch(self, end: RunEnd, now: float) -> list[Effect]:
        """Take the next step toward the result: save it, verify its download, or request it until the timeout."""
        receiver = self._result_receiver
        prepared = self._components.lobby.prepared
        assert prepared is not None  # only called once the model is built
        if receiver.end is not None:
            end = end.combined_with(receiver.end)
            self.end = end
        if self.result is not None:
            self._enter_stage("saving")
            self._is_computing = True
            return [Compute(partial(self._config.record_and_save, self.result.vector, end), self._on_saved)]
        model = receiver.take_model()
        if model is not None:
            self._is_computing = True
            # In a robust run the sender may be dishonest, so the result must also be near this peer's own model.
            near = prepared.vector if prepared.rules.is_robust else None
            return [Compute(partial(self._verify, end.record, model, near), self._on_downloaded)]
        if prepared.rules.secure and self._would_reveal_one_model(end.record):
            self._give_up(REVEALING_RESULT)
            return []
        return self._request_result(now)

    def _request_result(self, now: float) -> list[Effect]:
        """Ask the members for the result. Report a long wait, and give up at the timeout."""
        self._result_receiver.request(now)
        if self._result_receiver.is_busy or now < self._wait_timer.deadline(SEARCH_S):
            return []
        if self._has_timed_out(now):
            self._give_up("the run has ended, but no member has sent its model")
        return self._report_once(
            f"the run has ended, but no member that may send its model is present. Waiting up to "
            f"{self._config.quorum_wait_s:g} s. Ask a member to run p2pfl start --resume on its folder."
        )

    def _would_reveal_one_model(self, record: Record) -> bool:
        """Return whether the result would show this peer one member's model, given the sums before its restart."""
        run = self._folder.run
        me = self._components.table.me.peer
        status = Status(record.run, "lobby", partial_sums=run.partial_sums)
        return may_reveal_one_model(record, me, {tag_of(me): status}, run.sums_by_round().get(record.round))

    def _on_saved(self, is_saved: bool) -> None:
        """Sign the result if it was saved. Then continue training if the user has asked for that, or else serve it."""
        assert self.end is not None
        self._is_computing = False
        if is_saved:
            self.end = self.end.signed_by(self._components.config.member.identity)
        self._enter_stage("continuing" if self._folder.asks_for_more(self.end) else "serving")

    # Serving the result

    @property
    def is_successor_requested(self) -> bool:
        """Whether another peer asks for rounds after the end."""
        contacts = self._components.separation.contacts.values()
        if any(contact.standing.phase != "serving" and not contact.is_bridge for contact in contacts):
            return True  # a linked member that does not just serve the result is there to train
        return any(map(self._components.starter.asks_to_continue, self._components.lobby.ready_messages))

    def _serve(self, end: RunEnd, now: float) -> list[Effect]:
        """Stay for the members that lack the result, and for one that may ask for more rounds."""
        if self.is_successor_requested:
            return self._wait_for_successor(end)
        self._has_reported_successor = False
        came_only_for_result = self._folder.end is None  # its folder lacked the result when it was resumed
        if came_only_for_result:
            may_leave = self._wait_timer.has_run_for(_STAY_S, now)
            self.is_over = (may_leave and not self._result_sender.is_busy) or self._has_timed_out(now)
            return []
        return self._wait_for_members(end, now)

    def _wait_for_successor(self, end: RunEnd) -> list[Effect]:
        """Wait without a timeout for the new run that a member has asked for, and report that once."""
        self._restart_wait()
        if self._has_reported_successor:
            return []
        self._has_reported_successor = True
        text = (
            "a member asks for more rounds, so this peer takes part in a new run. The common model of the "
            f"finished run will be kept in the folder models/round-{end.rounds}."
        )
        return [Emit(Told(peer=self._components.table.me.peer, text=text))]

    def _wait_for_members(self, end: RunEnd, now: float) -> list[Effect]:
        """Report whom this serving peer waits for, and set `is_over` once nobody needs it or its time is up."""
        lobby = self._components.lobby
        assert lobby.prepared is not None  # only called once the model is built
        if self._had_all_signatures:  # every member had already saved the result when this process started
            is_needed = self._components.table.active_count < lobby.prepared.rules.min_peers
            purpose = "a member that asks for more rounds"
        else:
            is_needed = bool(end.unsigned)
            purpose = f"{list_members(end.unsigned, end.names)}, which may lack the model"
        must_stay = is_needed or self._result_sender.is_busy or now < self._wait_timer.deadline(_STAY_S)
        self.is_over = not must_stay or self._is_near_lobby_deadline(now) or self._has_timed_out(now)
        return self._report_once(
            f"the run has ended, and its common model stays as it is. Waiting up to {self._config.quorum_wait_s:g} s "
            f"for {purpose}. Press Ctrl-C to exit. To train further, add --rounds "
            f"with more than {max(end.rounds, end.planned_rounds)}."
        )

    def _is_near_lobby_deadline(self, now: float) -> bool:
        """Return whether the lobby is about to time out, which would make this peer fail with an error."""
        deadline = self._components.lobby.wait_until
        return deadline is not None and now + _LOBBY_MARGIN_S >= deadline


def list_members(tags: list[Tag], names: dict[Tag, str]) -> str:
    return format_names(sorted(names.get(tag, tag) for tag in tags))
