"""Serves the web page that shows the progress of the peer run by `p2pfl start`."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console

from p2pfl.cli.options.page import check_page_options, serve_page, wait_until_closed
from p2pfl.events import RunEvent, Sink, Started, Told
from p2pfl.storage.run_layout import METRICS_FILE
from p2pfl.telemetry.run_folder.summary import PeerSummary

if TYPE_CHECKING:
    from p2pfl.live.peer import Peer
    from p2pfl.page.inference.client import InferenceClient
    from p2pfl.page.peer_site import PeerSite


class PeerPage:
    """The web page of one peer. This base class stands for --no-page, and does nothing.

    Attributes:
        address: The secret URL of the page (see `cli.options.page.serve_page`), or an empty string if no page is
            served.
        sinks: The event sinks that update the page. Empty if no page is served.
    """

    address = ""
    sinks: tuple[Sink, ...] = ()

    def attach_run(self, peer: "Peer", folder: Path, label_counts: Callable[[], Mapping[str, int]]) -> None:
        """Show the run folder on the page, and enable predictions and the buttons of a held run.

        Args:
            label_counts: A function that returns the number of samples per label. It is called after the run starts.
        """

    def show_result(self, summary: PeerSummary, commands: list[str]) -> None:
        """Mark the run as finished or stopped on the page, and show its verdict and the follow-up commands."""

    def wait_until_closed(self, console: Console) -> None:
        """Keep serving the page if it is open, so that the user can read the verdict and try the model."""


class _ServedPeerPage(PeerPage):
    """The web page that shows the progress of one peer."""

    def __init__(self, site: "PeerSite", address: str) -> None:
        self.address = address
        self.sinks = (self._handle_event,) if address else ()
        self._site = site
        self._view = site.run_view
        self._inference_client: InferenceClient | None = None
        self._label_counts: Callable[[], Mapping[str, int]] = dict
        self._earlier_metrics: Path | None = None
        self._peer: Peer | None = None

    def attach_run(self, peer: "Peer", folder: Path, label_counts: Callable[[], Mapping[str, int]]) -> None:
        from p2pfl.page.inference.client import InferenceClient

        self._view.update_run(state="waiting", folder=str(folder), verdict="")
        self._earlier_metrics = folder / METRICS_FILE if peer.resumed_from else None
        self._peer, self._label_counts = peer, label_counts
        self._view.orders = {"start": peer.start_run, "end": peer.end_run}
        self._site.models = self._inference_client = InferenceClient(folder)

    def show_result(self, summary: PeerSummary, commands: list[str]) -> None:
        self._site.show_result(summary, commands)

    def wait_until_closed(self, console: Console) -> None:
        wait_until_closed(console, self._view)

    def close(self) -> None:
        """Stop the inference worker that serves the page's prediction requests."""
        if self._inference_client is not None:
            self._inference_client.close()

    def _handle_event(self, event: RunEvent) -> None:
        self._site.feed(event)
        if self._peer is not None and ((status := self._peer.run_status).state or isinstance(event, Told)):
            self._view.update_run(control=asdict(status) if status.is_opener and status.state != "ended" else None)
        if isinstance(event, Started):  # use a thread, because millions of samples or rounds take long to read
            threading.Thread(target=self._show_data_and_history, args=(event.round,), daemon=True).start()

    def _show_data_and_history(self, first_round: int) -> None:
        from p2pfl.page.runs.run_tables import MetricsTableReader

        if self._earlier_metrics is not None:
            self._view.mark_resumed(first_round)
            MetricsTableReader(self._earlier_metrics, self._view, lambda name: 0).read()
        self._view.set_class_counts(0, self._label_counts())


@contextmanager
def serve_peer_page(
    console: Console, name: str, network: str, page: str | None, no_page: bool, allow_host: Sequence[str] | None = None
) -> Iterator[PeerPage]:
    """Serve a peer's web page inside the `with` block, as configured by --page, --no-page and --allow-host.

    Raises:
        UsageError: --page is malformed or conflicts with --no-page.
        NetworkError: The page cannot be served at the --page address.
    """
    if no_page:
        check_page_options(page, no_page, allow_host)
        yield PeerPage()
        return
    from p2pfl.page.peer_site import PeerSite

    site = PeerSite(name, network)
    with serve_page(console, site, site.record, page, allow_host=allow_host) as address:
        served_page = _ServedPeerPage(site, address)
        try:
            yield served_page
        finally:
            served_page.close()
