"""Tests for `p2pfl demo` with real processes and mDNS on loopback: complete, interrupted and killed runs."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

import psutil
import pytest
import torch

import p2pfl
from p2pfl.cli import app
from p2pfl.data.sources.load import load_data
from p2pfl.events import Listening, PeerJoined, RoundFinished
from p2pfl.live.processes.pool import (
    BaselineJob,
    ChildResult,
    LabelCounts,
    PeerProcessPool,
    PeerSpec,
    consensus_distance_from_files,
    run_jobs,
)
from p2pfl.runtime.signals import HANGUP
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support import forked, programs, stepped_demo
from tests.support.messages import line_mentions, mentions
from tests.support.namespaces import lan, namespace_blocker
from tests.support.page_client import EventStreamClient
from tests.support.platforms import needs_posix_signals, needs_pty
from tests.support.slack import SLACK

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 60.0 * SLACK
ORPHAN_TIMEOUT_S = 15.0 * SLACK  # a child allows itself five seconds to shut down gracefully

SUMMARY_KEYS = {
    "peers",
    "encrypted",
    "rounds",
    "topology",
    "algorithm",
    "seed",
    "wall_s",
    "accuracy",
    "alone",
    "pooled",
    "consensus_distance",
    "bytes_sent",
    "bytes_received",
    "failures",
}
METRICS_HEADER = (
    "round,step,peer,steps,wall_time_s,simulated_time_s,train_loss,test_loss,test_accuracy,consensus_distance,"
    "neighbor_distance,neighbors,bytes_sent,bytes_received,train_s,wait_s,mix_s"
)
NAMES = ["alice", "bob", "carol", "dave", "erin"]
SHORT_RUN = ("--no-baselines", "--steps", "5", "--rounds", "2")


def demo_command(*arguments: str, python: str = sys.executable) -> list[str]:
    return [python, "-m", "p2pfl.cli.app", "demo", *arguments]


def environment(**overrides: str) -> dict[str, str]:
    inherited = {key: value for key, value in os.environ.items() if key not in ("COLUMNS", "NO_COLOR", "FORCE_COLOR")}
    return {**inherited, "PYTHONPATH": str(ROOT), **overrides}


def wait_until(condition: Callable[[], bool], within_s: float, what: str) -> None:
    """Wait until the condition is true, and fail after `within_s` seconds."""
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {within_s:g} s waiting until {what}"
        threading.Event().wait(0.05)


def have_exited(processes: list[psutil.Process]) -> bool:
    """Return whether all processes have exited. Zombies count as exited."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                return False
    return True


class DemoProcess:
    """A demo that runs in its own process group and whose output is read line by line."""

    def __init__(self, *arguments: str, folder: Path | None = None) -> None:
        self.process = subprocess.Popen(
            demo_command(*arguments),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(COLUMNS="200"),
            start_new_session=True,
            cwd=folder,
        )
        self.descendants: list[psutil.Process] = []

    def read_until(self, text: str) -> None:
        """Read the output up to the first line that contains `text`."""
        assert self.process.stdout is not None
        watchdog = threading.Timer(TIMEOUT_S, self.process.kill)
        watchdog.start()
        try:
            for line in self.process.stdout:
                if text in line:
                    return
        finally:
            watchdog.cancel()
        raise AssertionError(
            f"the demo exited without printing {text!r}: {self.process.stderr and self.process.stderr.read()}"
        )

    def find_descendants(self) -> None:
        """Record the descendant processes, so that they can be checked after they are orphaned."""
        self.descendants = psutil.Process(self.process.pid).children(recursive=True)

    def peers(self) -> list[psutil.Process]:
        """Return the peer processes, which are the children of the fork server."""
        return [process for child in psutil.Process(self.process.pid).children() for process in child.children()]

    def is_importing(self) -> bool:
        """Return whether the fork server has started to load torch."""
        for process in psutil.Process(self.process.pid).children():
            with suppress(psutil.Error):
                if any("torch" in mapped.path for mapped in process.memory_maps()):
                    return True
        return False

    def rest(self) -> tuple[int, str, str]:
        """Wait for the exit, and return the status and the unread stdout and stderr."""
        out, err = self.process.communicate(timeout=TIMEOUT_S)
        return self.process.returncode, out, err


@contextmanager
def running_demo(*arguments: str, folder: Path | None = None) -> Iterator[DemoProcess]:
    """Start a demo, and kill it and all of its processes on exit."""
    program = DemoProcess(*arguments, folder=folder)
    try:
        yield program
    finally:
        with suppress(psutil.NoSuchProcess):
            program.descendants += psutil.Process(program.process.pid).children(recursive=True)
        for process in program.descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        program.process.kill()
        program.process.communicate()


# Default settings


@dataclass(frozen=True)
class DefaultRun:
    """The results of the demo run with default settings."""

    summary: dict[str, Any]
    stderr: str
    folder: Path
    run: p2pfl.Run


@pytest.fixture(scope="module")
def default_run(tmp_path_factory: pytest.TempPathFactory) -> DefaultRun:
    folder = tmp_path_factory.mktemp("whole") / "run"
    process = programs.python(
        *demo_command("--json", "--out", str(folder))[1:], within_s=4 * TIMEOUT_S, env=environment()
    )
    assert process.returncode == 0, process.stderr
    return DefaultRun(json.loads(process.stdout), process.stderr, folder, p2pfl.load_run(folder))


@pytest.mark.system
@pytest.mark.computes
def test_collaborative_training_beats_local_only_training(default_run: DefaultRun) -> None:
    summary = default_run.summary
    assert summary["accuracy"]["mean"] >= 0.94
    assert summary["accuracy"]["worst"] >= 0.93
    assert 0.50 <= summary["alone"]["mean"] <= 0.75
    assert summary["alone"]["worst"] < summary["alone"]["mean"]
    assert summary["pooled"]["mean"] >= 0.92
    assert summary["failures"] == {}


@pytest.mark.system
@pytest.mark.computes
def test_summary_has_documented_keys_and_consistent_values(default_run: DefaultRun) -> None:
    assert set(default_run.summary) >= SUMMARY_KEYS
    settings = {key: default_run.summary[key] for key in ("peers", "rounds", "topology", "algorithm", "seed")}
    assert settings == {"peers": 5, "rounds": 40, "topology": "ring", "algorithm": "gradient-tracking", "seed": 0}
    assert default_run.summary == default_run.run.summary
    accuracies = default_run.summary["by_peer"]
    assert list(accuracies) == NAMES
    assert default_run.summary["accuracy"]["mean"] == pytest.approx(sum(accuracies.values()) / 5)
    assert default_run.summary["accuracy"]["worst"] == min(accuracies.values())


@pytest.mark.system
@pytest.mark.computes
def test_progress_prints_one_line_per_round_on_stderr(default_run: DefaultRun) -> None:
    assert (
        len(
            re.findall(
                r"^round \d+/40  training loss \d\.\d{3}  test accuracy \d+\.\d %", default_run.stderr, re.MULTILINE
            )
        )
        == 40
    )


@pytest.mark.system
@pytest.mark.computes
def test_metrics_have_one_row_per_peer_and_round(default_run: DefaultRun) -> None:
    metrics = default_run.run.metrics
    assert ",".join(metrics.columns) == METRICS_HEADER
    assert sorted(zip(metrics["peer"], metrics["round"], strict=True)) == [(n, r) for n in NAMES for r in range(40)]
    assert metrics["bytes_received"].sum() == default_run.summary["bytes_received"]
    last = metrics[metrics["round"] == 39].set_index("peer")["test_accuracy"]
    assert last.to_dict() == pytest.approx(default_run.summary["by_peer"])
    assert (metrics.sort_values("round").groupby("peer")["step"].last() == metrics.groupby("peer")["steps"].sum()).all()


@pytest.mark.system
@pytest.mark.computes
def test_model_is_sent_once_per_edge_and_round(default_run: DefaultRun) -> None:
    edges = default_run.run.edges
    assert list(edges.columns) == ["round", "from", "to", "bytes"]
    ring = {(NAMES[i], NAMES[(i + step) % 5]) for i in range(5) for step in (1, 4)}
    shares = sorted(zip(edges["round"], edges["from"], edges["to"], strict=True))
    assert shares == sorted((round, a, b) for round in range(40) for a, b in ring)
    assert edges["bytes"].sum() == default_run.summary["bytes_received"] == default_run.summary["bytes_sent"]


@pytest.mark.system
@pytest.mark.computes
def test_partitions_are_skewed_and_cover_training_set(default_run: DefaultRun) -> None:
    partition = default_run.run.partition
    assert list(partition.columns) == ["peer", "label", "count"]
    assert partition["count"].sum() == 8000
    by_label = partition.groupby("label")["count"].sum()
    training = load_data("mnist10k").train.targets
    assert by_label.to_dict() == {str(digit): int((training == digit).sum()) for digit in range(10)}
    counts = partition.pivot_table(index="peer", columns="label", values="count")
    assert (counts.max(axis=1) > 2 * counts.mean(axis=1)).all()


@pytest.mark.system
@pytest.mark.computes
def test_saved_recipe_matches_run(default_run: DefaultRun) -> None:
    recipe = default_run.run.recipe
    assert recipe == p2pfl.Recipe(alpha=0.3, min_peers=5, algorithm="gradient-tracking", lr=0.4, steps=20, rounds=40)


@pytest.mark.system
@pytest.mark.computes
def test_saved_models_reach_accuracy_in_summary(default_run: DefaultRun) -> None:
    assert default_run.run.peers == tuple(NAMES)
    test = load_data("mnist10k").test
    inputs, targets = test.batch(torch.arange(len(test)))
    assert len(targets) == 2000
    with torch.inference_mode():
        accuracies = {n: (default_run.run.model(n)(inputs).argmax(1) == targets).double().mean().item() for n in NAMES}
    assert accuracies == pytest.approx(default_run.summary["by_peer"], abs=1e-3)  # the thread count affects rounding


@pytest.mark.system
@pytest.mark.computes
def test_consensus_distance_matches_saved_models(default_run: DefaultRun) -> None:
    models = [default_run.run.model(name) for name in NAMES]
    stack = torch.stack([torch.cat([p.detach().reshape(-1) for p in model.parameters()]) for model in models]).double()
    distance = float((stack - stack.mean(0)).square().sum() / 5)
    assert distance > 0
    assert default_run.summary["consensus_distance"] == pytest.approx(distance)


@pytest.mark.system
@pytest.mark.computes
def test_all_events_are_recorded(default_run: DefaultRun) -> None:
    events = default_run.run.events
    assert sum(isinstance(event, RoundFinished) for event in events) == 200
    assert sum(isinstance(event, Listening) for event in events) == 5
    assert sum(isinstance(event, PeerJoined) for event in events) >= 20
    assert not any("127.0.0.1" not in a for e in events if isinstance(e, Listening) for a in e.addresses)


# Console output


@pytest.mark.exhaustive
def test_piped_output_is_plain_text(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    command = demo_command("--peers", "2", *SHORT_RUN, "--out", str(folder))[1:]
    process = programs.python(*command, within_s=TIMEOUT_S, env=environment(COLUMNS="60"))
    assert (process.returncode, process.stderr) == (0, "")
    assert not re.search(r"[^\n -~–…×]", process.stdout)
    first, second = process.stdout.splitlines()[:2]
    assert len(first.rstrip()) <= 60
    assert mentions(f"{first} {second}", "2 peers", "mnist10k", "topology ring")
    assert [line[:9] for line in process.stdout.splitlines() if line.startswith("round")] == ["round 1/2", "round 2/2"]
    assert f"  p2pfl evaluate {folder}/models/alice.safetensors --data mnist10k\n" in process.stdout
    assert f"  p2pfl analyze {folder}\n" in process.stdout
    assert p2pfl.load_run(folder).recipe.steps == 5
    assert set(p2pfl.load_run(folder).metrics["steps"]) == {5}


@pytest.mark.exhaustive
@needs_pty
def test_output_fits_narrow_terminal_without_color(tmp_path: Path) -> None:
    master, slave = os.openpty()
    command = demo_command("--peers", "3", *SHORT_RUN, "--out", str(tmp_path / "run"), python=forked.python())
    # CI prevents opening a browser
    env = environment(COLUMNS="40", LINES="24", TERM="xterm-256color", NO_COLOR="1", CI="1")
    with subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave, env=env, close_fds=True) as process:
        os.close(slave)
        output = bytearray()
        with suppress(OSError):  # raised on Linux when the other end is closed
            while data := os.read(master, 65536):
                output += data
        os.close(master)
        assert process.wait(TIMEOUT_S) == 0
    text = output.decode()
    assert "Traceback" not in text
    assert "\x1b[2K" in text  # the table was redrawn in place
    assert not re.search(r"\x1b\[[\d;]*3[0-8][;m]", text)
    lines = re.sub(r"\x1b\[[?\d;]*[A-Za-z]", "", text).replace("\r", "\n").split("\n")
    wrapped_lines = [line for line in lines if not re.search("  p2pfl |^page: ", line)]  # lines to copy are not wrapped
    assert max(len(line) for line in wrapped_lines) <= 40
    assert any(re.match(r"carol +done +2/2", line) for line in wrapped_lines)
    assert any("100 %" in line for line in wrapped_lines)


# Web page

EARLY_PAGE_SCRIPT = """
import sys, urllib.request
from p2pfl.cli import app
from p2pfl.cli.demo import command as demo
from p2pfl.live.processes import pool
from p2pfl.storage.open_pages import list_open_pages

def check(**settings):
    page = urllib.request.urlopen(list_open_pages()[0].address).read()
    print(b"p2pfl" in page, "torch" in sys.modules)
    raise SystemExit

demo.validate_settings, pool.start_fork_server = check, lambda: None
app.main()
"""


@pytest.mark.exhaustive
def test_page_responds_before_torch_is_imported(tmp_path: Path) -> None:
    command = [sys.executable, "-c", EARLY_PAGE_SCRIPT, "demo", "--page", "0"]
    env = environment(P2PFL_HOME=str(tmp_path / "home"))
    process = subprocess.run(command, capture_output=True, text=True, env=env, cwd=tmp_path, check=True)
    hint, loaded = process.stdout.splitlines()
    assert mentions(hint, "address", "p2pfl page")
    assert loaded == "True False"
    assert not list((tmp_path / "runs").iterdir())  # no run was started


@pytest.mark.exhaustive
@needs_pty
def test_page_shows_progress_and_stays_available_until_ctrl_c(tmp_path: Path) -> None:
    master, slave = os.openpty()
    small = ("--peers", "2", "--steps", "5", "--rounds", "2", "--out", str(tmp_path / "run"))
    command = [forked.python(), "-m", stepped_demo.__name__, str(tmp_path), "demo", *small]
    env = environment(CI="1", COLUMNS="200", P2PFL_HOME=str(tmp_path / "home"))  # CI prevents opening a browser
    with subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave, env=env) as process:
        os.close(slave)
        run: dict[str, Any] = {}
        peers: dict[str, Any] = {}
        states: dict[tuple[str, bool], None] = {}  # ordered set of (state, has a headline)
        with os.fdopen(master, encoding="utf-8", errors="replace", newline="") as screen:
            address = next(line.split()[1] for line in screen if line.startswith("page: "))
            stays = threading.Event()
            reader = threading.Thread(target=read_to_end, args=(screen, stays))
            reader.start()
            stream = EventStreamClient(address, "runs/demo")
            while run.get("state") != "finished":
                update = stream.data()
                run |= update.get("run", {})
                peers |= update.get("peers", {})
                states[run["state"], bool(run.get("headline"))] = None
                stepped_demo.seen_file(tmp_path, run).touch()
            assert stays.wait(TIMEOUT_S)
            assert process.poll() is None
            process.send_signal(signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 0
            stream.close()
            reader.join()
    assert list(states) == [("starting", False), ("running", False), ("running", True), ("finished", False)]
    assert [peers[index]["name"] for index in ("0", "1")] == ["alice", "bob"]
    assert sum(sum(peer["classes"].values()) for peer in peers.values()) == 8000
    summary = p2pfl.load_run(tmp_path / "run").summary
    assert run["results"]["together"] == summary["accuracy"]
    assert list(run["results"]["alone_by_peer"].values()) == list(summary["alone_by_peer"].values())


def read_to_end(screen: TextIO, stays: threading.Event) -> None:
    """Read a terminal until it is closed, and set `stays` when the demo reports that the page stays available."""
    with suppress(OSError):  # raised on Linux when the other end is closed
        for line in screen:
            if "It stays available" in line:
                stays.set()


@pytest.mark.exhaustive
def test_traffic_is_proportional_to_number_of_edges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    summaries = {}
    for topology in ("ring", "complete"):
        out = str(tmp_path / topology)
        monkeypatch.setattr(
            sys, "argv", ["p2pfl", "demo", "--peers", "4", "--topology", topology, *SHORT_RUN, "--json", "--out", out]
        )
        with suppress(SystemExit):
            app.main()
        summaries[topology] = json.loads(capsys.readouterr().out)
    ring, complete = summaries["ring"], summaries["complete"]
    assert ring["failures"] == complete["failures"] == {}
    assert ring["bytes_sent"] > 0
    assert complete["bytes_sent"] / ring["bytes_sent"] == 6 / 4
    assert complete["consensus_distance"] < 1e-6 < ring["consensus_distance"]
    assert (complete["alone"], complete["pooled"]) == (None, None)


# Interruptions


@pytest.mark.exhaustive
def test_killed_parent_leaves_no_orphans(tmp_path: Path) -> None:
    with running_demo("--peers", "3", "--rounds", "2000", "--no-baselines", "--out", str(tmp_path / "run")) as program:
        program.read_until("round 2/")
        program.find_descendants()
        assert len(program.descendants) >= 4
        assert not have_exited(program.descendants)
        program.process.kill()
        wait_until(lambda: have_exited(program.descendants), ORPHAN_TIMEOUT_S, "all processes of the demo have exited")


@pytest.mark.exhaustive
@needs_posix_signals
@pytest.mark.parametrize("number", [signal.SIGINT, HANGUP])
def test_signal_stops_all_processes_and_keeps_results(tmp_path: Path, number: signal.Signals) -> None:
    with running_demo("--peers", "3", "--rounds", "2000", "--no-baselines", "--out", str(tmp_path / "run")) as program:
        program.read_until("round 2/")
        program.find_descendants()
        os.killpg(program.process.pid, number)
        status, _, err = program.rest()
        assert (status, err) == (130, "")
        wait_until(lambda: have_exited(program.descendants), ORPHAN_TIMEOUT_S, "all processes of the demo have exited")
    run = p2pfl.load_run(tmp_path / "run")
    assert run.recipe.rounds == 2000
    assert len(run.metrics) >= 6
    assert len(run.edges) >= 12
    assert sum(isinstance(event, RoundFinished) for event in run.events) == len(run.metrics)
    assert run.peers == ("alice", "bob", "carol")
    assert run.summary["stopped"]
    assert 2 <= run.summary["rounds"] < 2000


@pytest.mark.exhaustive
@needs_posix_signals
def test_ctrl_c_during_startup_prints_nothing(tmp_path: Path) -> None:
    with running_demo("--peers", "2", *SHORT_RUN, "--out", str(tmp_path / "run")) as program:
        program.read_until("2 peers")  # the fork server now imports torch
        wait_until(program.is_importing, TIMEOUT_S, "the fork server is importing torch")
        program.find_descendants()
        os.killpg(program.process.pid, signal.SIGINT)
        assert program.process.wait(ORPHAN_TIMEOUT_S) == 130
        wait_until(lambda: have_exited(program.descendants), 2 * ORPHAN_TIMEOUT_S, "the fork server has exited")
        assert program.rest() == (130, "", "")


@pytest.mark.exhaustive
def test_remaining_peers_finish_after_one_is_killed(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    settings = ("--peers", "3", "--rounds", "30", "--steps", "20", "--no-baselines")
    with running_demo(*settings, "--out", str(folder)) as program:
        program.read_until("round 2/30")
        victims = program.peers()
        assert len(victims) == 3
        victims[-1].kill()
        status, out, err = program.rest()
    assert (status, err) == (0, "")
    killed = re.findall(
        r"^(\w+): the child process ended with signal 9\. The other peers continue\.$", out, re.MULTILINE
    )
    assert len(killed) == 1
    assert "round 30/30" in out
    run = p2pfl.load_run(folder)
    assert sorted([*run.summary["by_peer"], *killed]) == NAMES[:3]
    assert run.summary["accuracy"]["worst"] == min(run.summary["by_peer"].values())
    assert run.summary["consensus_distance"] == pytest.approx(0.0, abs=1e-6)  # two peers reach exact consensus
    rounds = run.metrics.groupby("peer")["round"].max().to_dict()
    assert rounds.pop(killed[0]) < 29
    assert set(rounds.values()) == {29}


@pytest.mark.exhaustive
def test_peer_killed_before_first_round_aborts_demo(tmp_path: Path) -> None:
    loading = "open('loading', 'w').close(); threading.Event().wait(600)"  # longer than any test timeout
    (tmp_path / "slow_data.py").write_text(f"import threading\n\ndef rows():\n    {loading}\n")
    settings = ("--peers", "2", "--no-baselines", "--data", "slow_data:rows", "--out", "run")
    with running_demo(*settings, folder=tmp_path) as program:
        wait_until((tmp_path / "loading").exists, TIMEOUT_S, "a peer loads its data")
        program.peers()[-1].kill()
        status, _, err = program.rest()
    assert status == 2
    assert re.fullmatch(r"p2pfl: (alice|bob): .*\bsignal 9\b.*\n", err)


# Without multicast


@pytest.mark.exhaustive
@pytest.mark.namespaces
@pytest.mark.skipif(namespace_blocker() is not None, reason=namespace_blocker() or "")
def test_demo_falls_back_to_addresses_without_multicast(tmp_path: Path) -> None:
    limit = "echo 0 > /proc/sys/net/ipv4/igmp_max_memberships && exec"
    command = demo_command("--peers", "3", *SHORT_RUN, "--out", str(tmp_path / "run"), python=forked.python())
    with lan(1) as (host,):
        process = host.start(
            ["sh", "-c", f'{limit} "$@"', "sh", *command],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(COLUMNS="200"),
        )
        out, err = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, err) == (0, "")
    assert line_mentions(out, "mDNS", "5 s", "by address")
    assert "round 2/2" in out
    assert p2pfl.load_run(tmp_path / "run").summary["failures"] == {}


def make_spec(index: int, folder: Path, **overrides: Any) -> PeerSpec:
    settings: dict[str, Any] = {"rounds": 2, "steps": 3, "min_peers": 2, "alpha": 0.3}
    fields: dict[str, Any] = {"name": NAMES[index], "seat": str(index), "network": f"p-{folder.name}-{os.getpid()}"}
    fields |= {"data": "mnist10k", "part": (index + 1, 2), "settings": settings, "out": str(folder)}
    return PeerSpec(**{**fields, **overrides})


@pytest.mark.exhaustive
def test_peers_without_mdns_connect_by_address(tmp_path: Path) -> None:
    messages: dict[int, list[Any]] = {}
    with PeerProcessPool() as processes:
        first, second = (processes.launch(make_spec(index, tmp_path, mdns=False)) for index in range(2))
        while processes.has_children:
            for number, message in processes.poll_messages(0.1):
                messages.setdefault(number, []).append(message)
                if number == first and isinstance(message, Listening):
                    processes.send_command(second, "peer", message.addresses[0])
        processes.send_command(first, "stop")  # has no effect, since the peer has exited
    for number in (first, second):
        assert sum(isinstance(message, RoundFinished) and message.neighbors == 1 for message in messages[number]) == 2
        (result,) = (message for message in messages[number] if isinstance(message, ChildResult))
        assert result.error == ""
        assert result.accuracy is not None
    counts = [
        message.counts for number in (first, second) for message in messages[number] if isinstance(message, LabelCounts)
    ]
    assert sum(sum(count.values()) for count in counts) == 8000
    distance = consensus_distance_from_files([tmp_path / "models" / f"{name}.safetensors" for name in NAMES[:2]])
    assert distance == pytest.approx(0.0, abs=1e-6)  # two peers reach exact consensus
    assert consensus_distance_from_files([tmp_path / "models" / "nobody.safetensors"]) is None


@pytest.mark.slow
def test_job_results_are_ordered_and_include_errors(tmp_path: Path) -> None:
    counts: list[int] = []
    with PeerProcessPool() as processes:
        jobs = [
            BaselineJob(spec=make_spec(0, tmp_path)),
            BaselineJob(spec=make_spec(1, tmp_path, data="mnist10")),
            BaselineJob(spec=make_spec(1, tmp_path), pooled=True),
        ]
        alone, failed, pooled = run_jobs(processes, jobs, 2, counts.append)
    assert counts == [1, 2, 3]
    assert (failed.kind, failed.accuracy) == ("DataError", None)
    assert "Did you mean mnist10k?" in failed.error
    assert alone.accuracy is not None
    assert pooled.accuracy is not None
    assert alone.accuracy != pooled.accuracy
    (saved_model,) = (tmp_path / "alone").iterdir()  # saved for later comparison with the collaborative model
    assert saved_model.name == f"{NAMES[0]}.safetensors"
    assert read_model_metadata(saved_model).peer == NAMES[0]


@pytest.mark.slow
def test_closing_pool_stops_its_processes(tmp_path: Path) -> None:
    with PeerProcessPool() as processes:
        number = processes.launch(make_spec(0, tmp_path, settings={"min_peers": 2, "rounds": 0}))
        pid = processes.pid(number)
        assert pid is not None
        child = psutil.Process(pid)
        assert child.is_running()
        close_time = time.monotonic()
    assert have_exited([child])
    assert time.monotonic() - close_time < 4.0 * SLACK  # the child exited before the grace period ended
