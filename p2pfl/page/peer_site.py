"""Defines the site that shows the progress of one running peer, for `p2pfl start` and `p2pfl.gossip`."""

from msgspec.structs import replace

from p2pfl.page.runs.event_feed import EventFeed
from p2pfl.page.runs.member_metrics import describe_results, parse_peer_results
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.server import SingleRunSite
from p2pfl.storage.open_pages import OpenPage
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.summary import PeerSummary


class PeerSite(SingleRunSite):
    """The site of one peer.

    Attributes:
        run_view: The state that the page shows.
        feed: The event sink that updates the page.
        record: The page's description for `p2pfl page`, without an address.
    """

    def __init__(self, name: str, network: str) -> None:
        self.run_view = RunView("peer", kind="peer", me=0, title=f"{name} in network {network}", state="starting")
        self.run_view.update_peer(0, name=name, state="starting", round=0, me=True)
        super().__init__(self.run_view)
        self.feed = EventFeed(self.run_view)
        self.record = OpenPage(address="", kind="peer", name=name, network=network)

    def show_result(self, summary: PeerSummary, commands: list[str]) -> None:
        """Mark the run as finished or stopped, and show its scores, its verdict and the follow-up commands."""
        state = "stopped" if summary["stopped_by"] or summary["error"] else "finished"
        outcome = replace(read_outcome(summary, {}), baselines={})  # the baseline is part of the verdict
        results = describe_results(outcome, lambda name: 0)
        self.run_view.update_run(state=state, next=commands, **results, **parse_peer_results(summary))
