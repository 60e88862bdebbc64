"""Attaches notices and means to the peer of a user's loop, and adds the missing members to its result."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

from p2pfl.errors import BudgetError
from p2pfl.extensions.loops.protocol import LoopExchange
from p2pfl.live.extension import LiveExtension, RunState
from p2pfl.live.result import Result
from p2pfl.printable import format_names
from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.membership.table import is_active
from p2pfl.protocol.participant import Tick
from p2pfl.protocol.peer.core import PeerCore


class LiveLoops(LiveExtension):
    """The live part of a user's loop."""

    def __init__(self, run: RunState) -> None:
        super().__init__(run)
        self._protocol: LoopExchange | None = None
        self._logged_means: set[tuple[object, ...]] = set()

    def attach(self, core: PeerCore) -> None:
        roster = getattr(self.run.config.training.model, "roster", None)
        if isinstance(roster, LoopRoster):
            from p2pfl.extensions.loops.meanings import MeaningExchange  # other peers need not load these
            from p2pfl.extensions.loops.means.protocol import MeanExchange

            roster.wake_peer = partial(self._wake, asyncio.get_running_loop())
            core.attach(partial(MeaningExchange, roster))  # first, so that this notice precedes the epoch's
            self._protocol = core.attach(partial(LoopExchange, roster))
            core.attach(partial(MeanExchange, roster, self._release_mean))

    def _release_mean(self, description: str, summed: int) -> None:
        """Pass a value through the release gate. Equal calls with the same recipients share one entry of the log."""
        gate = self.run.gate
        if gate is None:
            return
        recipients = {member.peer: member.name for member in self.run.other_members() if is_active(member)}
        if reason := gate.refusal():
            raise BudgetError(reason)
        if withheld := [name for peer, name in recipients.items() if gate.withholds(peer)]:
            raise BudgetError(f"a mean reaches all members, but the release gate excludes {format_names(withheld)}.")
        entry = (description, summed, *recipients)
        if recipients and entry not in self._logged_means:
            contents = f"its values and weights for means of {description}"
            gate.release("scores", recipients, columns=contents, summed=summed, public=True)
            self._logged_means.add(entry)

    def _wake(self, event_loop: asyncio.AbstractEventLoop) -> None:
        with suppress(RuntimeError):  # the event loop has ended with the run
            event_loop.call_soon_threadsafe(self.run.driver.handle, Tick())

    def on_result(self, result: Result) -> Result:
        outcome = dict(result.common_model)
        if self._protocol is None or not outcome.get("agreed"):
            return result
        missing = dict(self._protocol.find_missing(outcome["round"], outcome["contributors"]))
        outcome["missing"] = sorted(missing)
        outcome["contributors"] = [name for name in outcome["contributors"] if name not in missing]
        outcome["finished_early"] = sorted(
            name
            for name, notice in missing.items()
            if notice.is_finished and not notice.is_distinct and 0 < notice.shared < outcome["round"]
        )
        extras = {"common_model": outcome, "site_weights": self._protocol.describe_weights(missing)}
        return replace(result, extras={**result.extras, **extras})


EXTENSION = LiveLoops
