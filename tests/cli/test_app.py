"""Tests for the command line as a whole: one-line errors that suggest a fix, and the help output."""

import importlib
import json
import os
import re
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import torch
from typer.main import get_command

from p2pfl.cli import app
from p2pfl.cli.options.checks import parse_part
from p2pfl.cli.options.run_folders import create_run_folder, prepare_run_folder
from p2pfl.cli.output.printing import format_bytes
from p2pfl.errors import TopologyError, UnusedInput, UsageError
from p2pfl.printable import format_percent
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.telemetry.run_folder.summary import mean_and_worst
from tests.support import programs
from tests.support.commands import run_command
from tests.support.messages import mentions
from tests.support.platforms import PARENT_IS_A_FILE

Run = Callable[..., tuple[int, str, str]]

ROOT = Path(__file__).resolve().parents[2]
FAULTY_MODELS = """
from torch import nn

def empty(shape, outputs):
    return nn.Flatten()

def normed(shape, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 8), nn.BatchNorm1d(8), nn.Linear(8, outputs))

def wrong(shape, outputs):
    raise ValueError("no such thing\\nas this")
"""


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Run:
    """Return a function that runs `p2pfl …` in-process, giving (status, stdout, stderr).

    The command runs in a temporary folder, on a machine with one network.
    """
    create_network("home")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "faulty_models.py").write_text(FAULTY_MODELS, encoding="utf-8")
    sys.modules.pop("faulty_models", None)
    importlib.invalidate_caches()

    def run(*arguments: str) -> tuple[int, str, str]:
        return run_command(monkeypatch, capsys, *arguments)

    return run


def usage_error(run: Run, *arguments: str) -> str:
    """Assert that the command fails with a one-line usage error, and return that line."""
    status, _, err = run(*arguments)
    assert status == 2, err
    assert err.startswith("p2pfl: ")
    assert err.count("\n") == 1
    assert "Traceback" not in err
    return err


def start_error(run: Run, *arguments: str) -> str:
    """Return the error with which a single peer on loopback fails to start."""
    single_peer_flags = ("--interface", "127.0.0.1", "--device", "cpu", "--min-peers", "1", "--rounds", "1")
    network = f"n-{uuid.uuid4().hex[:12]}"
    create_network(network)
    return usage_error(run, "start", "--network", network, *single_peer_flags, *arguments)


def run_subprocess(*arguments: str, **environment: str) -> "subprocess.CompletedProcess[str]":
    """Run `p2pfl …` in a separate process."""
    return programs.python("-m", "p2pfl.cli.app", *arguments, env={**os.environ, **environment}, within_s=60)


# Errors detected before anything starts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["demo", "--topology", "rng"], ("topology", "'rng'", "'ring'")),
        (["demo", "--topology", "torus", "--peers", "7"], ("6 or 8", "'ring'")),
        (["demo", "--topology", "random-regular:k=9", "--peers", "5"], ("random-regular",)),
        (["demo", "--topology", "random-regular:j=2"], ("'j'",)),
        (["demo", "--topology", "offices.toml"], ("topology file", "'offices.toml'", "bundled")),
        (["demo", "--epochs", "1", "--steps", "1"], ("--epochs", "--steps")),
        (["demo", "--rounds", "0"], ("--rounds 0", "1 or more")),
        (["propose", "--data", "x", "--rounds", "0"], ("--rounds 0", "1 or more")),
        (["demo", "--lr", "0"], ("lr", "> 0.0")),
        (["demo", "--lr", "nan"], ("lr", "> 0.0")),
        (["demo", "--lr", "inf"], ("lr", "finite")),
        (["demo", "--rounds", "99999999999999999999"], ("rounds", "<= 2147483648")),
        (["demo", "--out", "held"], ("held", "already", "--out")),
        (["demo", "--out", "file/run"], (PARENT_IS_A_FILE, "--out")),
        (["start", "--topology", "rng"], ("'ring'",)),
        (["start", "--part", "6/5"], ("--part 6/5", "1 to 5")),
        (["start", "--part", "0/5"], ("--part 0/5", "1 to 5")),
        (["start", "--part", "abc"], ("I/N", "2/5")),
        (["start", "--alpha", "1"], ("--part I/N",)),
        (["start", "--epochs", "1", "--steps", "1"], ("--epochs", "--steps")),
        (["start", "--out", "held"], ("held", "--resume", "--out")),
        (["start", "--resume"], ("--resume", "--out")),
        (["start", "--interface", "nope0"], ("interface", "'nope0'")),
        (["start", "--device", "abacus"], ("device", "'abacus'", "cpu")),
        (["start", "--peer", "nowhere"], ("'nowhere'", "host:port")),
        (["start", "--name", "x" * 65, "--interface", "127.0.0.1"], ("name", "1 to 64")),
    ],
)
def test_invalid_option_gives_one_line_error_with_fix(
    run: Run, tmp_path: Path, arguments: list[str], facts: tuple[str, ...]
) -> None:
    (tmp_path / "held").mkdir()
    (tmp_path / "held" / "events.jsonl").write_text("{}\n")
    (tmp_path / "file").touch()
    assert mentions(usage_error(run, *arguments), *facts)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has CUDA")
def test_unavailable_device_error_lists_available_devices(run: Run) -> None:
    assert mentions(usage_error(run, "start", "--device", "cuda"), "device", "'cuda'", "cpu")


# Errors detected during startup


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["--data", "mnist10"], ("'mnist10'", "mnist10k")),
        (["--data", "rows.csv"], ("rows.csv", "width, height, price")),
        (["--data", "rows.csv", "--target", "prise"], ("price",)),
        (["--data", "gone.csv"], ("does not exist",)),
        (["--data", "broken.npz"], ("broken.npz", "cannot read")),
        (["--data", "empty"], ("empty", "no images", "subfolder")),
        (["--data", "faulty_models:nothing"], ("no function", "'nothing'")),
        (["--model", "mpl"], ("'mpl'", "mlp")),
        (["--model", "mlp:width=3"], ("mlp", "'width'", "hidden, dropout")),
        (["--model", "cnn:hidden=many"], ("hidden=128",)),
        (["--model", "no_such_package:model"], ("module", "'no_such_package'")),
        (["--model", "faulty_models:empty"], ("no parameters",)),
        (["--model", "faulty_models:normed", "--buffers", "refuse"], ("--buffers mix",)),
        (["--init", "gone.safetensors"], ("does not exist", "gone.safetensors")),
        (["--init", "rows.csv"], ("rows.csv", "not a valid model file")),
        (["--lr", "1e9", "--steps", "5"], ("nan", "round 1", "--lr")),
    ],
)
def test_invalid_data_or_model_gives_one_line_error_with_fix(
    run: Run, tmp_path: Path, arguments: list[str], facts: tuple[str, ...]
) -> None:
    (tmp_path / "rows.csv").write_text("width,height,price\n" + "".join(f"{i},2,3\n" for i in range(20)))
    (tmp_path / "broken.npz").write_text("not a zip file")
    (tmp_path / "empty").mkdir()
    assert mentions(start_error(run, "--out", "run", *arguments), *facts)


@pytest.mark.slow
def test_failed_start_can_be_retried_with_same_folder(run: Run, tmp_path: Path) -> None:
    start_error(run, "--out", "run", "--model", "mpl")
    assert not (tmp_path / "run").exists()
    assert "mpl" in start_error(run, "--out", "run", "--model", "mpl")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["--data", "mnist10"], ("'mnist10'", "mnist10k")),
        (["--model", "faulty_models:normed", "--buffers", "refuse"], ("--buffers mix",)),
        (["--model", "faulty_models:wrong"], ("ValueError: no such thing as this (",)),
        (["--lr", "1e9"], ("--lr",)),
    ],
)
def test_demo_reports_error_of_its_peers_once(
    run: Run, tmp_path: Path, arguments: list[str], facts: tuple[str, ...]
) -> None:
    small = ("demo", "--peers", "2", "--rounds", "1", "--no-baselines", "--out", "run")
    assert mentions(usage_error(run, *small, *arguments), *facts)
    trained = "--lr" in arguments
    assert (tmp_path / "run" / "summary.json").exists() is trained


@pytest.mark.exhaustive
def test_demo_child_processes_add_no_error_output(tmp_path: Path) -> None:
    process = run_subprocess("demo", "--model", "mpl", "--out", str(tmp_path / "run"))
    assert process.returncode == 2
    assert process.stderr.startswith("p2pfl: ")
    assert mentions(process.stderr, "model", "'mpl'")
    assert process.stderr.count("\n") == 1
    assert process.stdout.count("\n") == 1
    assert mentions(process.stdout, "5 peers", "mnist10k", "ring")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_port_in_use_is_reported(run: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = str(server.getsockname()[1])
        assert mentions(start_error(run, "--port", port), port, "in use", "--port")


@pytest.mark.exhaustive
def test_wait_timeout_without_peers_is_reported(run: Run) -> None:
    message = start_error(run, "--min-peers", "2", "--wait", "1")
    assert mentions(message, "no peer", "1 s", "--peer HOST:PORT")


def test_repeated_input_warning_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    for _ in range(2):
        app._show_warning(UnusedInput("weights of far.csv do not count"), UnusedInput, "far.csv", 1)
    assert capsys.readouterr().err == "p2pfl: weights of far.csv do not count\n"


# Tracebacks, usage errors and help


@pytest.mark.exhaustive
def test_debug_shows_traceback() -> None:
    for arguments in (("--debug", "demo", "--topology", "rng"), ("demo", "--topology", "rng", "--debug")):
        process = run_subprocess(*arguments)
        assert process.returncode != 0
        assert "Traceback" in process.stderr
        assert process.stderr.rstrip().splitlines()[-1].startswith("p2pfl.errors.TopologyError: ")


LATE_FAILURE_ALGORITHM = """
from p2pfl import Algorithm

def late():
    def update(local, own, mixed, memory):
        calls.append(1)
        if len(calls) > 30:
            raise RuntimeError("too late")
        return mixed[0], memory

    calls = []
    return Algorithm("late", begin=lambda model: {}, send=lambda local, memory: (local.after,), update=update)
"""


@pytest.mark.slow
def test_custom_code_error_is_reported_with_file_and_line(run: Run, tmp_path: Path) -> None:
    (tmp_path / "late.py").write_text(LATE_FAILURE_ALGORITHM)
    small = ("--data", "quadratic", "--peers", "4", "--steps", "1", "--rounds", "20", "--engine", "event")
    status, _, err = run("simulate", "--algorithm", "late.py:late", *small, "--out", "late")
    assert (status, err.splitlines()[-1]) == (
        1,
        "p2pfl: late.py, line 8: RuntimeError: too late (add --debug to see the traceback)",
    )


def test_debug_raises_original_error(run: Run) -> None:
    with pytest.raises(TopologyError):
        run("--debug", "demo", "--topology", "rng")


@pytest.mark.parametrize("arguments", [["--nonsense"], ["demo", "--nonsense"], ["start", "--part"], ["dmeo"]])
def test_unknown_option_is_usage_error(run: Run, arguments: list[str]) -> None:
    status, out, err = run(*arguments)
    assert (status, out) == (2, "")
    assert "Error" in err
    assert "Traceback" not in err


def list_commands() -> list[list[str]]:
    """Return the words that invoke each command."""
    leaves: list[list[str]] = []

    def walk(command: object, words: list[str]) -> None:
        children = getattr(command, "commands", {})
        for name, child in children.items():
            walk(child, [*words, name])
        if not children:
            leaves.append(words)

    walk(get_command(app.app), [])
    return leaves


def test_main_commands_are_registered() -> None:
    names = {words[0] for words in list_commands()}
    assert {"demo", "start", "network", "peers", "evaluate", "predict", "bench"} <= names


@pytest.mark.sampled(4)
@pytest.mark.parametrize("words", list(list_commands()), ids=" ".join)
def test_command_help_shows_example(run: Run, words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    status, out, err = run(*words, "--help")
    assert (status, err) == (0, "")
    assert re.search(r"Examples?:", out)
    assert re.search(rf"^ *p2pfl {' '.join(words)}( |$)", out, re.MULTILINE)
    assert "\\[" not in out
    assert "Args:" not in out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "defaults"),
    [
        (
            "demo",
            [
                "5",
                "15",
                "ring",
                "0.3, or 0 with --target or text data",
                "mnist10k",
                "mlp",
                "1",
                "0.1",
                "32",
                "0",
                "runs/demo-…",
                "True",
            ],
        ),
        (
            "start",
            [
                "the host name",
                "this machine's only one",
                "mnist10k",
                "refuse",
                "15",
                "2",
                "all",
                "auto",
                "runs/NETWORK-…",
            ],
        ),
    ],
)
def test_help_shows_defaults(run: Run, words: str, defaults: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    shown = re.findall(r"\[default: (.*?)\]", run(words, "--help-all")[1])
    assert set(defaults) <= set(shown)


@pytest.mark.exhaustive
def test_help_is_shown_without_command() -> None:
    process = run_subprocess()
    assert process.returncode == 2
    assert "Get started: p2pfl demo" in process.stdout + process.stderr


def test_version_is_one_line_whether_installed_or_not(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    import importlib.metadata

    monkeypatch.setattr(importlib.metadata, "version", lambda name: "1.2.3" if name == "p2pfl" else "")
    assert run("--version") == (0, "p2pfl 1.2.3\n", "")

    def missing(name: str) -> str:
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "version", missing)
    status, out, err = run("--version")
    assert (status, out.count("\n"), err) == (0, 1, "")
    assert mentions(out, "p2pfl", "without being installed")


@pytest.mark.exhaustive
@pytest.mark.parametrize("arguments", [("--help",), ("demo", "--help"), ("start", "--help"), ("--version",)])
def test_help_imports_no_heavy_library(arguments: tuple[str, ...]) -> None:
    script = f"""
import sys
from p2pfl.cli import app
sys.argv = ["p2pfl", *{arguments!r}]
try:
    app.main()
except SystemExit:
    heavy = ("torch", "pandas", "scipy", "networkx", "numpy", "aiohttp", "zeroconf")
    print([name for name in heavy if name in sys.modules])
"""
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert process.stdout.splitlines()[-1] == "[]"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "words",
    [
        "algorithm list",
        "algorithm show gossip",
        "recipe new x.toml",
        "topology list",
        "topology compare ring torus --peers 8",
        "network create home",
        "network list",
        "dataset list",
        "requests",
        "runs",
        "log",
        "policy explain",
        "peers --seconds 0 --peer 127.0.0.1:PORT",
    ],
)
def test_commands_without_training_do_not_import_torch(words: str, tmp_path: Path) -> None:
    server = HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler)  # not a peer, so it responds with an error
    server_thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    server_thread.start()
    words = words.replace("PORT", str(server.server_port))
    script = f"""
import sys
from p2pfl.cli import app
sys.argv = ["p2pfl", *{words.split()!r}]
try:
    app.main()
except SystemExit as end:
    print(end.code, [name for name in ("torch", "pandas", "matplotlib") if name in sys.modules])
"""
    home = {**os.environ, "P2PFL_HOME": str(tmp_path)}
    run_options = {"env": home, "cwd": tmp_path, "timeout": 60}
    try:
        process = subprocess.run(
            [sys.executable, "-c", script], capture_output=True, text=True, check=True, **run_options
        )
    finally:
        server.shutdown()
        server_thread.join()
        server.server_close()
    assert process.stdout.splitlines()[-1] == "0 []"


# A successful start


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("insecure", [False, True], ids=["encrypted", "insecure"])
def test_single_peer_saves_summary_that_it_prints(run: Run, tmp_path: Path, insecure: bool) -> None:
    settings = ("--min-peers", "1", "--rounds", "2", "--steps", "3", "--part", "1/40", "--seed", "3")
    network_flags = (
        ("--insecure", "--network", f"n-{uuid.uuid4().hex[:12]}") if insecure else ("--interface", "127.0.0.1")
    )
    status, out, err = run(
        "start", *settings, *network_flags, "--device", "cpu", "--name", "alice", "--out", "run", "--json"
    )
    summary = json.loads(out)
    assert status == 0
    assert ("INSECURE: traffic is not encrypted" in err) is insecure
    assert summary["encrypted"] is not insecure
    assert summary["network"] == (
        network_flags[-1] if insecure else "home"
    )  # the only network with a key on this machine
    assert ("at 127.0.0.1:" in err) is True
    assert summary == json.loads((tmp_path / "run" / "summary.json").read_text(encoding="utf-8"))
    assert (summary["peers"], summary["rounds"], summary["seed"], summary["failures"]) == (1, 2, 3, {})
    assert (tmp_path / "run" / "models" / "alice.safetensors").exists()


# Options


def test_parse_part_is_one_based() -> None:
    assert parse_part("1/1") == (1, 1)
    assert parse_part("2/5") == (2, 5)


@pytest.mark.parametrize("text", ["", "/", "2/", "/5", "2", "-1/5", "1.0/5", "2 of 5", "²/5", "1/5/5"])
def test_parse_part_rejects_malformed_text(text: str) -> None:
    with pytest.raises(UsageError, match="--part"):
        parse_part(text)


def test_percentages_and_sizes_are_formatted_readably() -> None:
    assert [format_percent(None), format_percent(0.98765), format_percent(1.0)] == ["–", "98.8 %", "100.0 %"]
    assert [format_bytes(1234), format_bytes(99_999), format_bytes(1_234_567)] == ["1.2 kB", "100.0 kB", "1.2 MB"]
    assert mean_and_worst([]) is None
    assert mean_and_worst([0.5, 1.0]) == {"mean": 0.75, "worst": 0.5}


def test_file_named_runs_is_reported(run: Run) -> None:
    Path("runs").touch()
    assert mentions(usage_error(run, "demo"), PARENT_IS_A_FILE, "--out")


def test_runs_started_in_same_second_get_distinct_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time, "strftime", lambda _: "20260102-030405")
    folders = [create_run_folder("demo") for _ in range(3)]
    assert [folder.as_posix() for folder in folders] == [
        f"runs/demo-20260102-030405{suffix}" for suffix in ("", "-2", "-3")
    ]
    assert all(folder.is_dir() for folder in folders)
    assert prepare_run_folder(tmp_path / "own") == tmp_path / "own"
