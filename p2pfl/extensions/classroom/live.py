"""Attaches held runs to a live peer, and computes the scores that it shares."""

import asyncio
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from msgspec import structs

from p2pfl.errors import BudgetError
from p2pfl.events import ScoreShared
from p2pfl.extensions.classroom import scores
from p2pfl.extensions.classroom.protocol import RunControl, RunRole, SharedScores
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.driver.driver import RunOutcome
from p2pfl.live.extension import LiveExtension
from p2pfl.live.final_model import final_result
from p2pfl.live.result import Result, mark_stopped
from p2pfl.live.state.config import PeerConfig
from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.runtime.tasks import run_with_graceful_stop
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.types import PeerId

_NO_LOOP_SCORE = (
    "share_scores has found no score. It shares values from before the end of the block or the trainer's last step, "
    "whose names start with test, val or eval."
)


class Classroom(LiveExtension):
    """The live part of held runs and shared scores."""

    control: RunControl | None = None

    @classmethod
    def configure(cls, config: PeerConfig) -> PeerConfig:
        model, part = config.training.model, None
        if isinstance(model, LearnerBuilder):
            part = model.part  # as requested; the first number is 0 if the partition is dealt
            model.part = config.checkpoint.part if config.checkpoint and part and not part[0] else part
        return replace(config, options={**config.options, "part": part})

    def attach(self, core: PeerCore) -> None:
        part, checkpoint = self.options["part"], self.run.config.checkpoint
        dealt = checkpoint.part if checkpoint is not None and checkpoint.part else (0, 0)
        role = RunRole(
            holds=self.options["hold"],
            deals_part=part is not None and not part[0],
            part=dealt[0],
            parts=(part[1] or dealt[1]) if part else 0,
        )
        self.control = core.attach(partial(RunControl, role))
        core.attach(SharedScores)

    async def run_beside(self) -> None:
        core = self.run.core
        driver = self.run.driver
        me = self.run.access.peer
        assert core is not None
        async with asyncio.TaskGroup() as group:
            group.create_task(scores.receive_scores(core, driver, me))
            group.create_task(scores.leave_after_final_scores(core, driver, me))
            if self.options["share_scores"]:
                group.create_task(scores.share_scores(core, driver, self._release_scores, partial(self._score, core)))

    def on_checkpoint(self, saved: CheckpointContents) -> CheckpointContents:
        return replace(saved, metadata=structs.replace(saved.metadata, part=self.control and self.control.part))

    def on_result(self, result: Result) -> Result:
        if self.control is None or self.control.status.state != "ended":
            return result
        return mark_stopped(result, "ended by opener", f"the opener, {self.control.status.opener}")

    def _release_scores(self, members: Sequence[PeerId]) -> None:
        """Pass the test scores through the release gate, with the members that are not logged as recipients yet."""
        run, gate = self.run, self.run.gate
        is_private = run.recipe is not None and bool(run.recipe.privacy)
        is_restricted = is_private or bool(run.config.release.gate)
        if is_restricted or (gate and gate.refusal()):
            raise BudgetError("they would bypass the privacy budget or policy of its data. Remove --share-scores.")
        if gate is not None and (recipients := {peer: "" for peer in members if peer != run.access.peer}):
            gate.release("scores", recipients, public=True)

    async def _score(self, core: PeerCore) -> ScoreShared:
        """Return the last round's score. After the run, return the final one, and train alone if that is fast."""
        from p2pfl.extensions.verdict.live import VerdictExtension

        run, verdict = self.run, self.run.extensions["verdict"]
        roster = getattr(run.config.training.model, "roster", None)
        if isinstance(roster, LoopRoster):
            score = scores.to_loop_score(roster, core.is_ready_to_leave)
            if score.is_final and not score.metric:
                run.warn(_NO_LOOP_SCORE)
            return score
        last, is_final = run.history[-1] if run.history else None, core.is_ready_to_leave
        if last is None or not is_final:
            return scores.to_score(last, None, is_final)
        while not run.driver.is_idle:  # noqa: ASYNC110 (rare: the opener has ended the run during a training step)
            await asyncio.sleep(0.1)
        outcome = RunOutcome(core.final_round_count, "", failures=dict(run.driver.reporter.failures))
        stopped, deadline = threading.Event(), time.monotonic() + scores.MAX_ALONE_S

        def compare() -> ScoreShared:
            assert isinstance(verdict, VerdictExtension)
            result = final_result(run, outcome)
            with verdict.comparison.warning_on_error():
                if self.options["alone"] is not False and last.train_s * result.round < scores.MAX_ALONE_S:
                    verdict.comparison.add_alone(lambda: stopped.is_set() or time.monotonic() > deadline)
            run.result = replace(result, verdict=verdict.comparison.verdict())
            return scores.to_score(last, run.result.verdict, is_final)

        return await run_with_graceful_stop(asyncio.to_thread(compare), stopped.set)


EXTENSION = Classroom
