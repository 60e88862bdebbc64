"""Attaches the exchange of work reports to a live peer."""

from functools import partial

from p2pfl.extensions.pacing.protocol import WorkReports
from p2pfl.live.extension import LiveExtension
from p2pfl.protocol.peer.core import PeerCore


class LivePacing(LiveExtension):
    """The live part of the pacing."""

    def attach(self, core: PeerCore) -> None:
        core.attach(partial(WorkReports, lambda: self.run.driver.step_count))


EXTENSION = LivePacing
