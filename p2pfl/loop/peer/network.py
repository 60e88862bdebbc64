"""Runs the peer of a user's loop in a thread, and takes it through the rounds."""

import asyncio
import atexit
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from tempfile import NamedTemporaryFile

import torch
from torch import nn

from p2pfl.errors import NetworkError, UsageError
from p2pfl.live.peer import Peer
from p2pfl.live.result import Result, mark_stopped
from p2pfl.loop.final_scores import held_out_names, with_logged_values
from p2pfl.loop.finishing import share_remaining_training
from p2pfl.loop.keywords import result_for_loop
from p2pfl.loop.learner import LoopLearner
from p2pfl.loop.member import LoopMember, RunState, SiteData
from p2pfl.loop.output import LoopOutput
from p2pfl.loop.pace import Pace
from p2pfl.loop.report import count_rounds_since, report_common_model, report_other_weights
from p2pfl.loop.settings import NEIGHBOR_WAIT_S
from p2pfl.loop.weighting.site import SiteWeighting
from p2pfl.printable import without_period
from p2pfl.protocol.loop_roster import LoopNotice
from p2pfl.protocol.mean_request import MeanLayout, MeanRequest, Sums
from p2pfl.protocol.messages.rounds import EQUAL_WEIGHT
from p2pfl.protocol.peer.newcomer import RUN_ENDED_ERROR
from p2pfl.runtime.run_sync import LoopThread
from p2pfl.setting_references import LOOP
from p2pfl.telemetry.run_folder.endings import EndReason
from p2pfl.vectors.wire import round_to_dtypes

_SILENT_WAIT_S = 3.0  # a longer wait for the result is reported
_NOTICE_WAIT_S = 15.0  # a longer wait for notices is reported
_LEAVE_S = 10.0  # time allowed for notifying the other peers


@dataclass(frozen=True)
class MemberSetup:
    """The parts of a `NetworkMember`. `p2pfl.gossip` describes `out`, `page` and `result_wait_s`."""

    model: nn.Module
    peer: Peer
    learner: LoopLearner
    output: LoopOutput
    out: Path | str | None
    page: int | str | None
    result_wait_s: float
    is_encrypted: bool


class NetworkMember(LoopMember):
    """The member in the process that is the site's peer."""

    def __init__(self, setup: MemberSetup) -> None:
        super().__init__(setup.learner.roster)
        self._setup = setup
        self._peer = setup.peer
        self._learner = setup.learner
        self._output = setup.output
        self._lock = threading.Lock()
        self._thread: LoopThread | None = None
        self._error: BaseException | None = None
        self._weighting: SiteWeighting | None = None
        self._stopped_by = ""
        self._is_last_average_unchanged = False  # whether the loop has ended without training after its last average

    def join(self) -> None:
        self.is_open = True
        self._output.open(self.resources, self._peer.network, self._setup.out, self._setup.page)
        self._thread = LoopThread("p2pfl-loop", self._run_peer)
        atexit.register(self.leave)
        self._learner.wait_for_round()
        if self._learner.has_ended:
            raise self._error or NetworkError(RUN_ENDED_ERROR)
        self._update_state()

    def start_weighting(self, data: SiteData) -> None:
        if self.roster.own.weighting or self.roster.unweighted_reason:
            return
        if self.state.needs_examples:
            self.roster.publish(weighting="examples", weight=data.rows)
        elif self.roster.chosen_weighting == "peers":
            self.roster.publish(weighting="peers", weight=EQUAL_WEIGHT)
        elif not data.may_adapt():
            self.roster.publish(weighting="unavailable", weight=EQUAL_WEIGHT)
        else:
            self._weighting = SiteWeighting(self.roster, data)

    def count_classes(self, batch: object) -> None:
        if self._weighting is not None:
            self._weighting.classes.add(batch)

    def wait_for_others(self, is_ready: Callable[[LoopNotice], bool]) -> None:
        def are_ready() -> bool:
            is_compared = self.roster.compared_meaning == self.roster.meaning
            return is_compared and all(map(is_ready, self.roster.others))

        self.roster.wake_peer()
        self._wait_until(lambda: self.roster.has_all_notices and are_ready(), _NOTICE_WAIT_S)
        if not are_ready():
            self._output.tell("waiting for the other loops to start training, to agree on the length of an epoch")
            self._wait_until(are_ready, NEIGHBOR_WAIT_S)
        if not (are_ready() or self._learner.has_ended):
            self._output.warn(
                f"another loop has not started training within {NEIGHBOR_WAIT_S:g} s, so its epochs may have another "
                "length. Load the data before the block."
            )
        self._update_state()

    def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not (condition() or self._learner.has_ended) and time.monotonic() < deadline:
            self._learner.wait_for_news(deadline)

    def average(self, steps: int, gain: float) -> None:
        self._end_round(steps, gain)
        if self._learner.round == 1 and self.roster.has_switched and not self._learner.has_ended:
            self._end_round(0, 1.0)  # the first round had the recipe's topology, so its average lacks some members
        self._update_state()
        if self._learner.has_ended:
            self._disconnect("")
            if self.is_agreed:  # that model lacks this loop's remaining steps
                self.result = None
                self._error = NetworkError("the other peers have ended the run")
            self._output.warn(f"the loop continues alone, and will not end with the common model: {self._cause}")
        elif self.roster.lost_site and (path := self._save_weights()):
            raise UsageError(f"{self.roster.lost_site} This site's `state_dict` so far is saved in {path}.")

    def _save_weights(self) -> str:
        """Return the path of a new file with the model's weights, or an empty string if none can be written."""
        with suppress(OSError, RuntimeError):  # PyTorch reports a full disk as the latter
            with NamedTemporaryFile(prefix="stopped-", suffix=".pt", dir=self._setup.out or ".", delete=False) as file:
                torch.save(self._setup.model.state_dict(), file)
            return file.name
        return ""

    def _end_round(self, steps: int, gain: float) -> None:
        round = self._learner.round
        weighting = self._weighting
        if weighting is not None:
            weighting.end_round()
        self.roster.publish(trained=round + 1.0)
        self._learner.end_round(steps, gain=gain)
        if weighting is not None and not self._learner.has_ended:
            weighting.start_round()

    def add_up(self, layout: MeanLayout, sums: Sums) -> Sums:
        request = MeanRequest(self.state.round, layout, sums)
        self.roster.mean_request = request
        self.roster.wake_peer()
        self._wait_until(lambda: request.is_answered, inf)  # the protocol has the deadlines
        if request.totals is None:
            raise request.error or NetworkError(f"mean() has no result, because the peer has left: {self._cause}")
        return request.totals

    def _update_state(self) -> None:
        if self.roster.refusal is not None:
            raise self.roster.refusal
        learner = self._learner
        self.state = RunState(
            learner.round,
            self.roster.others,
            is_distinct=learner.drift.is_distinct,
            has_overlap=bool(learner.recipe.overlap),
            needs_examples=learner.recipe.weighting == "examples",
            is_robust=self.roster.is_robust,
            is_complete=self.roster.is_complete,
        )

    def finish(self, pace: Pace) -> None:
        self._is_last_average_unchanged = not pace.steps
        self._learner.record_scores(self._learner.logged.means(), self._learner.round, is_of_average=not pace.steps)
        if self._weighting is not None and pace.steps:
            self._weighting.end_round()
        try:
            self._wait_for_result(pace)
        except KeyboardInterrupt:  # lets the script save its model; a second Ctrl-C still raises
            self._output.tell("the script continues after the block. Press Ctrl-C again to stop it.")
            self._disconnect("Ctrl-C ended the wait", "interrupted")
        self._adopt_result()
        self._output.show_shared_scores()

    def _wait_for_result(self, pace: Pace) -> None:
        wait_s = self._setup.result_wait_s
        deadline = time.monotonic() + wait_s
        share_remaining_training(self._learner, pace, deadline, self._report_standing_in)
        if time.monotonic() < deadline:
            self._learner.release_models()  # the closing rounds need the memory
            self._learner.close()
            self._learner.wait_for_round(min(deadline, time.monotonic() + _SILENT_WAIT_S))
        if not self._learner.has_ended and time.monotonic() < deadline:
            self._output.tell("the loop has ended. Waiting for the common model.")
            self._learner.wait_for_round(deadline)
        if self._learner.has_ended:
            self._disconnect("")
        else:
            self._disconnect(f"the wait exceeded result_wait_s = {wait_s:g}", "quorum timeout")

    def _report_standing_in(self) -> None:
        self._output.tell(
            "the loop has ended, and its last weights stay in the averages that other sites still need. Keep this "
            "process running."
        )

    def _adopt_result(self) -> None:
        """Put the agreed model into the user's module, and say what the module holds."""
        result = self.result
        if result is not None and result.vector is not None and self.is_agreed:
            round_to_dtypes(self._learner.layout, result.vector)  # the agreed hash is that of the rounded weights
            self.roster.last_shared = result.vector
            if self._is_barely_trained(result):
                cause = (
                    f"secure averaging ended with the shorter loops, after round {result.common_model['round']} of "
                    f"{result.round}, so the common model lacks most of this loop's training"
                )
                self.result = report_other_weights(result, self._output, "the model keeps its own weights", cause)
                self.show_result()
                return
            self._learner.write(result.vector, "result")
            report_common_model(result, self._output)
        elif result is None or result.common_model.get("required"):
            self._output.warn(
                f"the model keeps its own weights, and is not the common model: {without_period(self._cause)}. "
                "peer.shared_state_dict() returns the last weights that were shared."
            )

    def _is_barely_trained(self, result: Result) -> bool:
        """Return whether the common model of a secure run, which must be a sum, is too early to replace the own one."""
        shared_rounds: int = result.common_model["round"]
        factor = 2 if self._learner.drift.is_opposed else 1  # the own weights then lack much more
        return bool(self._learner.recipe.secure) and count_rounds_since(result, shared_rounds) > factor * shared_rounds

    def leave(self, cause: str = "") -> None:
        self._disconnect(cause)

    def _disconnect(self, cause: str, code: EndReason = "loop left") -> None:
        with self._lock:
            if not self.is_open:
                return
            self.is_open = False
            self._stopped_by = cause
            atexit.unregister(self.leave)
            with self.resources:
                if self._thread is not None:
                    self._thread.close(_LEAVE_S)
                self._learner.release_models()
                if self.result is not None:
                    result = self._with_last_values(self.result)
                    self.result = mark_stopped(result, code, cause) if cause else result
                self.show_result()

    def _with_last_values(self, result: Result) -> Result:
        """Add the values that were logged since the last average. They may be scores of the final weights."""
        values = self._learner.logged.pop_means()
        scores = held_out_names(values) if self._is_last_average_unchanged else []
        if scores and result.vector is not None and not self._learner.weights.differs_from(result.vector):
            return with_logged_values(result, values, scores)
        return with_logged_values(result, values)

    def show_result(self) -> None:
        if self.result is not None:
            self._output.show_result(self._peer, self.result, encrypted=self._setup.is_encrypted)

    @property
    def _cause(self) -> str:
        """Why the peer has no common model."""
        cause = self.result.common_model.get("cause") if self.result is not None else None
        return str(self._stopped_by or self._error or cause or "the peer was stopped")

    # In the peer's thread

    async def _run_peer(self, stopped: asyncio.Event, ready: Callable[[], None]) -> None:
        def stop(_: object) -> None:
            self._peer.stop(self._stopped_by)
            self._learner.close()  # second, or the other peers would take this for a regular end of the loop

        waiting = asyncio.create_task(stopped.wait())
        waiting.add_done_callback(stop)
        ready()
        try:
            with LOOP.rendering_errors():
                self.result = replace(result_for_loop(await self._peer.run()), model=self._setup.model)
        except Exception as error:  # raised or reported in the loop's thread
            self._error = self._error or error
        finally:
            self._learner.end()
