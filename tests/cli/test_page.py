"""Tests for `p2pfl page` and for the web pages that other commands serve."""

import io
import json
import os
import re
import signal
import subprocess
import sys
import time
import webbrowser
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import takewhile
from pathlib import Path
from queue import SimpleQueue
from typing import Any, TextIO

import pytest
from rich.console import Console
from typer.testing import CliRunner

from p2pfl.cli.app import app
from p2pfl.cli.options import page as page_options
from p2pfl.cli.options.page import check_page_options, is_shared, open_browser, print_address, serve_page
from p2pfl.errors import NetworkError, UsageError
from p2pfl.page import server
from p2pfl.page.guard import launch_url, to_viewer_url
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.server import SingleRunSite
from p2pfl.storage.open_pages import OpenPage, list_open_pages
from tests.support import forked
from tests.support.messages import line_mentions, mentions
from tests.support.page_client import EventStreamClient, send_request
from tests.support.page_runs import write_run
from tests.support.platforms import needs_posix_signals, needs_pty
from tests.support.slack import SLACK

TIMEOUT_S = 60.0 * SLACK
ADDRESS = "http://127.0.0.1:8080/token/"
PAGE_RECORD = OpenPage(address="", kind="peer", name="ann", network="lab")


@contextmanager
def start_command(*arguments: str, folder: Path) -> Iterator["subprocess.Popen[str]"]:
    program = [forked.python(), "-m", "p2pfl.cli.app", *arguments]
    with subprocess.Popen(program, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@needs_posix_signals
def test_machine_page_lists_peer_pages_until_ctrl_c(tmp_path: Path) -> None:
    with (
        serve_page(Console(), SingleRunSite(RunView("peer")), PAGE_RECORD) as peers,
        start_command("page", "--no-open", "--interface", "127.0.0.1", folder=tmp_path) as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline() == f"ann in network lab:  {peers}\n"
        address = process.stdout.readline().rpartition("  ")[2].strip()
        home = EventStreamClient(address, "home")
        assert [peer["address"] for peer in home.data()["peers"]] == [peers]
        assert process.stdout.readline() == "Press Ctrl-C to stop serving the page.\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0
        home.close()
    assert list_open_pages() == []


@pytest.mark.slow
def test_ctrl_c_right_after_the_prompt_is_a_normal_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.cli.peer.page.open_browser", lambda *_: signal.raise_signal(signal.SIGINT))
    result = CliRunner().invoke(app, ["page", "--interface", "127.0.0.1"])
    assert (result.exit_code, list_open_pages()) == (0, [])
    assert "Press Ctrl-C" in result.output


def printed_lines(process: "subprocess.Popen[str]") -> list[str]:
    """Return the lines that `p2pfl page` prints before it is ready."""
    assert process.stdout is not None
    return list(takewhile(lambda line: "Ctrl-C" not in line, process.stdout))


SHARED = ("--page", "0", "--allow-host", "lab.example.org", "--no-open", "--interface", "127.0.0.1")


@pytest.mark.slow
def test_shared_page_of_named_folders_is_read_only(tmp_path: Path) -> None:
    for name in ("one", "two", "unshared"):
        write_run(tmp_path / "runs" / name, name)
    with (
        serve_page(Console(), SingleRunSite(RunView("peer")), PAGE_RECORD),
        start_command("page", "runs/one", "runs/two", *SHARED, folder=tmp_path) as process,
    ):
        (address,) = re.findall(r"http://\S+", "".join(printed_lines(process)))
        with closing(EventStreamClient(address, "home")) as stream:
            home = stream.data()
        assert home.keys() == {"runs", "sweeps", "more", "viewer"}
        assert {run["title"] for run in home["runs"]} == {"one", "two"}
        assert send_request(address, "desk/publish/look", "POST", b'{"path": "."}')[0] == 404
        assert send_request(address, f"runs/{home['runs'][0]['id']}/ask", "POST", b'{"models": true}')[0] == 403
        assert send_request(address, Host="lab.example.org")[0] == 200


@pytest.mark.slow
def test_shared_console_prints_a_viewer_and_an_owner_address(tmp_path: Path) -> None:
    with start_command("page", *SHARED, folder=tmp_path) as process:
        viewer, owner = printed_lines(process)
        assert ("read-only" in viewer, "owner" in owner) == (True, True)
        statuses = [
            send_request(line.split()[-1], "desk/publish/look", "POST", b'{"path": "."}')[0] for line in (viewer, owner)
        ]
        assert statuses == [403, 200]


@pytest.mark.parametrize(
    ("page", "allow_host", "shared"),
    [
        (None, None, False),
        ("8080", None, False),
        ("localhost:8080", None, False),
        ("[::1]:8080", None, False),
        ("8080", ["lab.example.org"], True),
        ("0.0.0.0:8080", None, True),
        ("[::]:8080", None, True),
        ("192.0.2.5:8080", None, True),
        ("trainer.lab.test:8080", None, True),
    ],
)
def test_is_shared(page: str | None, allow_host: list[str] | None, shared: bool) -> None:
    assert is_shared(page, allow_host) is shared


@pytest.mark.parametrize("name", ["", "*", "*.example.org", "https://lab.example.org", "lab:8443", "a..b", "a b"])
def test_allow_host_rejects_invalid_host_names(name: str) -> None:
    with pytest.raises(UsageError, match="--allow-host"):
        check_page_options("8080", allow_host=["lab.example.org", "[2001:db8::1]", name])


def test_allow_host_requires_page_port() -> None:
    check_page_options("8080", allow_host=["lab.example.org", "[2001:db8::1]", "bücher.example"])
    with pytest.raises(UsageError, match="--page"):
        check_page_options(None, allow_host=["lab.example.org"])


@pytest.mark.slow
def test_page_json_lists_running_pages(tmp_path: Path) -> None:
    with (
        serve_page(Console(), SingleRunSite(RunView("peer")), PAGE_RECORD, "0", allow_host=["lab"]) as address,
        start_command("page", "--json", folder=tmp_path) as process,
    ):
        (page,) = json.loads(process.communicate(timeout=TIMEOUT_S)[0])["pages"]
    assert (page["name"], page["network"], page["address"]) == ("ann", "lab", address)
    assert page["viewer_address"] == to_viewer_url(address)


@pytest.mark.exhaustive
@needs_posix_signals
def test_simulation_page_follows_run_until_stopped(tmp_path: Path) -> None:
    arguments = ("--data", "quadratic:dim=2", "--peers", "3", "--rounds", "1000000", "--page", "0", "--json")
    with start_command("simulate", *arguments, folder=tmp_path) as process:
        while not (pages := list_open_pages()) and process.poll() is None:
            time.sleep(0.05)  # polling interval
        address = pages[0].address
        with closing(EventStreamClient(address, "home")) as home:
            id = next(data["only"] for kind, data in home if kind == "data" and "only" in data)
        run_state: dict[str, Any] = {}
        with closing(EventStreamClient(address, f"runs/{id}")) as run:
            for kind, data in run:
                run_state |= data.get("run", {}) if kind == "data" else {}
                if run_state.get("round", 0) > 0 and "interrupted" not in run_state:
                    run_state["interrupted"] = True
                    process.send_signal(signal.SIGINT)
                if kind == "end":
                    break
        output, _ = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, address in output) == (0, False)
    assert run_state["state"] == "stopped"


def test_busy_port_is_error_only_if_page_was_requested(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    site = SingleRunSite(RunView("peer"))
    with server.serve_page(site) as address:
        port = address.split(":")[2].partition("/")[0]
        with pytest.raises(NetworkError, match="is already in use"), serve_page(Console(), site, PAGE_RECORD, port):
            pass
        monkeypatch.setenv("P2PFL_SERVICE", "systemd")  # a failing service would restart forever and never train
        with serve_page(Console(), site, PAGE_RECORD, port) as served_address:
            assert served_address == ""
        monkeypatch.delenv("P2PFL_SERVICE")
        monkeypatch.setattr(page_options, "_parse_page_address", lambda page: ("127.0.0.1", int(port)))
        with serve_page(Console(), site, PAGE_RECORD) as served_address:
            assert served_address == ""
    assert sum(mentions(line, "warning", "cannot serve", "port") for line in capsys.readouterr().out.splitlines()) == 2
    with serve_page(Console(), site, PAGE_RECORD, no_page=True) as served_address:
        assert (served_address, list_open_pages()) == ("", [])
    with (
        pytest.raises(UsageError, match="cannot be combined"),
        serve_page(Console(), site, PAGE_RECORD, "0", no_page=True),
    ):
        pass


def test_page_is_served_even_if_it_cannot_be_registered(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    home.write_text("")  # a file blocks the home folder
    with serve_page(Console(width=200), SingleRunSite(RunView("peer")), PAGE_RECORD) as address:
        assert send_request(address)[0] == 200
    assert line_mentions(capsys.readouterr().out, "warning", "p2pfl page", "not list")


class FakeBrowser:
    """A fake desktop browser that records the addresses it opens."""

    def __init__(self) -> None:
        self.opened: SimpleQueue[str] = SimpleQueue()

    def open(self, address: str) -> None:
        self.opened.put(address)


@pytest.fixture
def desktop(monkeypatch: pytest.MonkeyPatch) -> FakeBrowser:
    for name in ("CI", "SSH_CONNECTION", "SSH_TTY", "BROWSER"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("DISPLAY", ":0")
    browser = FakeBrowser()
    monkeypatch.setattr("webbrowser.get", lambda: browser)
    return browser


@pytest.fixture
def terminal() -> Iterator[tuple[Console, TextIO]]:
    """Yield a console that writes to a pseudo-terminal, and a stream of its output."""
    leader, follower = os.openpty()
    with open(follower, "w") as written, open(leader) as screen:  # noqa: PTH123
        yield Console(file=written, width=200), screen


@needs_pty
def test_browser_opens_only_from_interactive_terminal(desktop: FakeBrowser, terminal: tuple[Console, TextIO]) -> None:
    open_browser(terminal[0], ADDRESS)
    assert desktop.opened.get(timeout=20) == launch_url(ADDRESS)
    open_browser(Console(file=io.StringIO()), ADDRESS)  # not a terminal, as in a script
    assert desktop.opened.empty()


@pytest.mark.usefixtures("desktop")
@needs_pty
def test_background_browser_output_does_not_reach_terminal(
    terminal: tuple[Console, TextIO],
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    script = "import os, sys; print('Gtk', flush=True); os.replace(sys.argv[1], sys.argv[2])"
    (tmp_path / "begun").touch()
    arguments = [sys.executable, "-c", script, str(tmp_path / "begun"), str(tmp_path / "over"), "%s"]
    monkeypatch.setattr("webbrowser.get", lambda: webbrowser.BackgroundBrowser(arguments))
    open_browser(terminal[0], ADDRESS)
    deadline = time.monotonic() + TIMEOUT_S
    while not (tmp_path / "over").exists() and time.monotonic() < deadline:
        time.sleep(0.01)  # polling interval
    assert (tmp_path / "over").exists()
    assert capfd.readouterr() == ("", "")


@needs_pty
def test_shared_addresses_are_printed_only_to_a_terminal(terminal: tuple[Console, TextIO]) -> None:
    console, screen = terminal
    print_address(console, ADDRESS, shared=True, has_console=True)
    assert [screen.readline().split()[-1] for _ in range(2)] == [to_viewer_url(ADDRESS), ADDRESS]
    log = io.StringIO()
    print_address(Console(file=log), ADDRESS, shared=True, has_console=True)
    assert "p2pfl page" in log.getvalue()
    assert "http" not in log.getvalue()


@needs_pty
def test_ssh_session_prints_tunnel_command_and_opens_no_browser(
    desktop: FakeBrowser, terminal: tuple[Console, TextIO], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 50000 192.0.2.2 2222")
    monkeypatch.setenv("LOGNAME", "ann")
    console, screen = terminal
    print_address(console, ADDRESS)
    open_browser(console, ADDRESS)
    assert screen.readline() == f"page: {ADDRESS}\n"
    assert "ssh -C -N -L 8080:127.0.0.1:8080 -p 2222 ann@192.0.2.2" in screen.readline()
    assert desktop.opened.empty()
