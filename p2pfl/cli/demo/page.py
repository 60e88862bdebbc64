"""Serves the web page of a demo and updates it with the peers' status, data partitions and results."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from rich.console import Console

from p2pfl.cli.options.page import (
    is_shared,
    open_browser,
    print_address,
    serve_page,
    wait_until_closed,
    writes_to_terminal,
)
from p2pfl.demo.scenarios import Scenario
from p2pfl.errors import P2pflError
from p2pfl.events import RunEvent
from p2pfl.page.runs.event_feed import EventFeed
from p2pfl.page.runs.member_metrics import describe_results, parse_member_results, parse_privacy_results
from p2pfl.page.runs.run_view import RunView
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.summary import DemoSummary
from p2pfl.types import Setting

_DIGIT_DATASETS = ("mnist10k", "mnist", "digits")  # titled "handwritten digits", which is clearer to newcomers


class DemoPage:
    """The web page of a running demo.

    Attributes:
        words: Scenario-specific labels used by the page. They are saved in `summary.json` so that the page can show the
            finished demo later.
    """

    def __init__(self, names: Sequence[str], folder: Path, data: str, scenario: Scenario | None = None) -> None:
        """Create the page's initial state, before any peer has started.

        Args:
            names: Names of the peers, in seat order.
            scenario: Scenario that provides the page's title and labels, if any.
        """
        self._names = names
        self.words: dict[str, Any] = {}
        if scenario is not None:
            self.words = {"title": scenario.title, "member": scenario.member, "example": scenario.example}
            if scenario.elsewhere:
                self.words["elsewhere"] = scenario.elsewhere
            if scenario.classes:
                self.words["classes"] = dict(scenario.classes)
        self._view = RunView(
            "demo",
            kind="demo",
            title=scenario.title
            if scenario
            else f"Demo: {len(names)} peers learn {'handwritten digits' if data in _DIGIT_DATASETS else data}",
            words=self.words,
            state="starting",
            folder=str(folder),
            settings={"data": data},
        )
        self._folder = folder
        self._feed = EventFeed(self._view, names=names)

    @contextmanager
    def serve(
        self, console: Console, page: str | None, no_page: bool, allow_host: Sequence[str] | None = None
    ) -> Iterator[None]:
        """Serve the web page while the context is active, print its address, and open it in a browser if possible.

        Args:
            page: Value of --page. If None, the page is served only when the output is a terminal.
            no_page: Whether to disable the page.
            allow_host: Values of --allow-host.
        """
        from p2pfl.page.inference.client import InferenceClient
        from p2pfl.page.server import SingleRunSite
        from p2pfl.storage.open_pages import OpenPage

        page_record = OpenPage(address="", kind="demo", folder=str(self._folder.resolve()))
        is_requested = page is not None or writes_to_terminal(console)
        models = InferenceClient(self._folder)
        site = SingleRunSite(self._view, models)
        with (
            closing(models),
            serve_page(console, site, page_record, page, no_page or not is_requested, allow_host=allow_host) as address,
        ):
            print_address(console, address, is_shared(page, allow_host))
            if page is None:
                open_browser(console, address)
            try:
                yield
            except KeyboardInterrupt:
                self._view.update_run(state="stopped", headline="", left_s=None)
                raise
            except P2pflError as error:
                self._view.update_run(
                    state="stopped", headline=f"The demo failed: {error}", has_failed=True, left_s=None
                )
                raise

    def show_settings(self, settings: Mapping[str, Setting]) -> None:
        """Show the validated settings of the run on the page."""
        current = self._view.run_metadata()["settings"]
        self._view.update_run(settings={**current, **settings}, rounds=settings["rounds"])

    def handle_event(self, event: RunEvent) -> None:
        self._feed(event)

    def show_peer_failure(self, name: str, reason: str) -> None:
        """Show on the page that a peer's process exited unexpectedly, and the reason."""
        self._feed.mark_died(name, reason)

    def show_partition(self, name: str, classes: Mapping[str, int]) -> None:
        """Show on the page how many training samples of each class a peer has."""
        self._view.set_class_counts(self._names.index(name), classes)

    def show_baseline_progress(self, done: int, total: int) -> None:
        """Show on the page that the baselines are being trained, and how many of them have finished."""
        self._view.update_run(
            headline="Training together has finished. Now training baselines for comparison (each peer alone, and "
            f"one model on all data): {done} of {total} done.",
            left_s=None,
        )

    def show_results(self, summary: DemoSummary, commands: Sequence[str]) -> None:
        """Show the final results and the suggested next commands on the page."""
        peer_index = {name: index for index, name in enumerate(self._names)}.get
        metadata = describe_results(read_outcome(summary, {}), peer_index)
        if alone := summary["alone_by_peer"]:
            metadata["results"]["alone_by_peer"] = {peer_index(name): value for name, value in alone.items()}
        self._view.update_run(
            privacy=parse_privacy_results(summary),
            members=parse_member_results(summary, peer_index),
            state="stopped" if summary["stopped"] else "finished",
            headline="",
            next=list(commands),
            left_s=None,
            **metadata,
        )

    def wait_until_closed(self, console: Console) -> None:
        """Keep serving an open page after the demo has finished, until the user closes it or presses Ctrl-C."""
        wait_until_closed(console, self._view)
