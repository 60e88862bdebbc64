"""Tests for `p2pfl start --service`: the installed unit, and the exit statuses that control restarts."""

import json
import os
import plistlib
import signal
import subprocess
import sys
import time
from pathlib import Path, PurePosixPath
from types import SimpleNamespace

import pytest
import torch

from p2pfl.cli.app import main
from p2pfl.cli.options.service import SERVICE_ENV_VAR, exit_status, install_and_report
from p2pfl.cli.peer.start_output import PeerPrinter
from p2pfl.errors import TrainingError, UsageError
from p2pfl.events import Listening, RunEvent
from p2pfl.learning.models.named import build_model
from p2pfl.live.state.peer_files import PeerFiles
from p2pfl.service import install as service
from p2pfl.service.units import ServiceSpec, launchd_plist, service_name, systemd_unit
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_files import CheckpointMetadata
from p2pfl.vectors.layout import module_layout
from tests.support.messages import naming
from tests.support.platforms import IS_WINDOWS, needs_service_manager

pytestmark = pytest.mark.slow

SPEC_WITH_SPECIAL_CHARACTERS = ServiceSpec(
    name="p2pfl-lab-ann",
    description="p2pfl: ann, 100 %",
    command=("/opt/my $venv/p2pfl", "start", "--data", 'my $HOME "x" 5%h a\\n', "", ";"),
    working_directory=PurePosixPath("/srv/a b%h"),
    environment={"P2PFL_HOME": '/h $HOME %h "q"'},
)


def test_systemd_unit_escapes_special_characters() -> None:
    """The expected unit was verified with `systemd --test` of version 252."""
    assert (
        systemd_unit(SPEC_WITH_SPECIAL_CHARACTERS, system=False)
        == r"""[Unit]
Description=p2pfl: ann, 100 %%
StartLimitIntervalSec=0

[Service]
Type=exec
WorkingDirectory=/srv/a b%%h/
Environment="P2PFL_HOME=/h $HOME %%h \"q\""
ExecStart="/opt/my $venv/p2pfl" "start" "--data" "my $$HOME \"x\" 5%%h a\\n" "" ";"
Restart=always
RestartSec=30
RestartPreventExitStatus=0 2
SuccessExitStatus=143
KillMode=mixed
OOMPolicy=continue
TimeoutStopSec=120

[Install]
WantedBy=default.target
"""
    )


def test_system_unit_waits_for_network() -> None:
    lines = systemd_unit(SPEC_WITH_SPECIAL_CHARACTERS, system=True).splitlines()
    assert "After=network-online.target remote-fs.target" in lines
    assert lines[-1] == "WantedBy=multi-user.target"


def test_launchd_plist_restarts_on_failure_and_preserves_arguments() -> None:
    plist = plistlib.loads(launchd_plist(SPEC_WITH_SPECIAL_CHARACTERS, PurePosixPath("/log")).encode())
    assert plist == {
        "Label": "p2pfl-lab-ann",
        "ProgramArguments": list(SPEC_WITH_SPECIAL_CHARACTERS.command),
        "WorkingDirectory": "/srv/a b%h",
        "EnvironmentVariables": {"P2PFL_HOME": '/h $HOME %h "q"'},
        "StandardOutPath": "/log",
        "StandardErrorPath": "/log",
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ThrottleInterval": 30,
        "ExitTimeOut": 120,
        "ProcessType": "Interactive",
    }


def test_line_break_in_command_is_rejected() -> None:
    with pytest.raises(UsageError, match=naming(r"'a\nb'", "line break")):
        ServiceSpec("p2pfl-x", "x", ("/p2pfl", "a\nb"), Path("/"))


def test_service_names_are_ascii_and_unique() -> None:
    assert service_name("lab", "ann") == "p2pfl-lab-ann"
    names = {service_name("lab", name) for name in ("小明", "小红", "ann b", "ann/b", "ann-b")}
    assert len(names) == 5
    assert all(name.isascii() and " " not in name and "/" not in name for name in names)


@pytest.mark.parametrize(
    ("manager", "usage_status", "retry_status"),
    [(None, 2, 2), ("systemd", 2, 1), ("launchd", 0, 1)],
)
def test_retryable_errors_have_distinct_exit_status_in_service(
    monkeypatch: pytest.MonkeyPatch, manager: str | None, usage_status: int, retry_status: int
) -> None:
    monkeypatch.delenv(SERVICE_ENV_VAR, raising=False)
    if manager:
        monkeypatch.setenv(SERVICE_ENV_VAR, manager)
    assert exit_status(TrainingError("")) == retry_status
    assert status_of("start", "--part", "3/2") == usage_status
    assert status_of("start", "--interface", "not-there-yet") == retry_status
    assert status_of("start", "--insecure", "--data", "/not/mounted/yet.csv") == retry_status


@pytest.mark.parametrize(("manager", "status"), [(None, 0), ("systemd", 143), ("launchd", 143)])
def test_service_stopped_by_signal_exits_with_restart_status(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, manager: str | None, status: int
) -> None:
    def end(view: PeerPrinter, event: RunEvent) -> None:
        if isinstance(event, Listening):
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(PeerPrinter, "handle_event", end)
    if manager:
        monkeypatch.setenv(SERVICE_ENV_VAR, manager)
    assert status_of("start", "--insecure", "--data", "digits", "--out", str(tmp_path / "run")) == status


def status_of(*words: str) -> int | str | None:
    """Run a `p2pfl` command and return its exit status."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["p2pfl", *words])
        with pytest.raises(SystemExit) as exit_info:
            main()
    return exit_info.value.code


@pytest.fixture
def tools(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Simulate a non-root Linux user in an empty working directory, and return the only folder on PATH."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    if not IS_WINDOWS:
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
        monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(service, "_SYSTEMD_RUNTIME_DIR", tmp_path)
    (tmp_path / "bin").mkdir()
    return tmp_path / "bin"


def write_tool(folder: Path, name: str, script: str) -> None:
    (folder / name).write_text(f"#!/bin/sh\n{script}\n")
    (folder / name).chmod(0o755)


@needs_service_manager
def test_service_installs_start_command_with_absolute_paths(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], tools: Path, tmp_path: Path
) -> None:
    write_tool(tools, "systemctl", f'echo "$@" >> "{tmp_path}/calls"')
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    create_network("home")
    Path("rows.csv").write_text("a,b\n" + "1,2\n3,4\n5,6\n" * 9)
    argv = ["start", "--data", "rows.csv", "--target", "b", "--name", "ann", "--interface", "127.0.0.1", "--lr", "0.1"]
    status = status_of(*argv, "--service", "--json")
    out, err = capfd.readouterr()
    assert status == 0, err
    unit = tmp_path / "config/systemd/user/p2pfl-home-ann.service"
    instructions = json.loads(out)
    assert instructions.pop("to do", "loginctl enable-linger").startswith("loginctl enable-linger")
    assert instructions == {
        "service": "p2pfl-home-ann",
        "log": "journalctl --user -f -u p2pfl-home-ann.service",
        "stop": "systemctl --user stop p2pfl-home-ann.service",
        "restart": "systemctl --user restart p2pfl-home-ann.service",
        "remove": f"systemctl --user disable --now p2pfl-home-ann.service && rm {unit}",
    }
    gpu_lines = {'Environment="CUDA_VISIBLE_DEVICES="', 'Environment="CUDA_DEVICE_ORDER=PCI_BUS_ID"'}
    assert gpu_lines <= set(unit.read_text(encoding="utf-8").splitlines())
    (command,) = [line for line in unit.read_text(encoding="utf-8").splitlines() if line.startswith("ExecStart=")]
    work_dir = tmp_path / "work"
    assert command.partition('" "')[2] == (
        f'start" "--resume" "--out" "{work_dir}/runs/home-ann" "--network" "home" "--name" "ann" '
        f'"--interface" "127.0.0.1" "--data" "{work_dir}/rows.csv" "--target" "b" "--lr" "0.1"'
    )
    assert (tmp_path / "calls").read_text(encoding="utf-8").splitlines() == [
        "--user daemon-reload",
        "--user enable p2pfl-home-ann.service",
        "--user restart p2pfl-home-ann.service",
    ]


@needs_service_manager
def test_forward_service_keeps_options_and_proxy_without_password(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tools: Path, tmp_path: Path
) -> None:
    write_tool(tools, "systemctl", "")
    monkeypatch.setenv("https_proxy", "http://ann:sesame@proxy.example.org:3128")
    assert status_of("forward", "--name", "hub", "--port", "443", "--announce", "hub.example.org", "--service") == 0
    unit, output = (
        (tmp_path / "config/systemd/user/p2pfl-home-hub.service").read_text(encoding="utf-8"),
        capfd.readouterr().out,
    )
    assert '"forward" "--network" "home" "--name" "hub" "--port" "443" "--announce" "hub.example.org"\n' in unit
    assert "HTTPS_PROXY=http://proxy.example.org:3128" in unit
    assert "HTTPS_PROXY" in output
    assert "sesame" not in unit + output


@pytest.mark.parametrize("address", ["", "a b", "0.0.0.0", "[::]:443", "hub:0", "https://hub.example.org"])
def test_invalid_announced_address_installs_no_service(
    capfd: pytest.CaptureFixture[str], tools: Path, tmp_path: Path, address: str
) -> None:
    assert status_of("forward", "--announce", address, "--service") == 2
    assert "--announce" in capfd.readouterr().err
    assert not (tmp_path / "config").exists()


@needs_service_manager
def test_serve_installs_separate_owner_service(capfd: pytest.CaptureFixture[str], tools: Path, tmp_path: Path) -> None:
    write_tool(tools, "systemctl", "")
    create_network("home")
    assert status_of("serve", "--name", "ann", "--interface", "127.0.0.1", "--service", "--json") == 0
    assert json.loads(capfd.readouterr().out)["service"] == "p2pfl-home-ann-owner"
    unit = (tmp_path / "config/systemd/user/p2pfl-home-ann-owner.service").read_text(encoding="utf-8")
    assert '"serve" "--network" "home" "--name" "ann" "--interface" "127.0.0.1"\n' in unit


@pytest.mark.exhaustive
@needs_service_manager
def test_service_joined_by_code_uses_member_port_not_invitation_port(
    capfd: pytest.CaptureFixture[str], tools: Path, tmp_path: Path
) -> None:
    write_tool(tools, "systemctl", "")
    p2pfl, other = [sys.executable, "-m", "p2pfl.cli.app"], {**os.environ, "P2PFL_HOME": str(tmp_path / "other")}
    subprocess.run([*p2pfl, "network", "create", "home"], env=other, check=True, capture_output=True)
    command = [*p2pfl, "network", "invite", "--interface", "127.0.0.1", "--json"]
    with subprocess.Popen(command, env=other, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as inviting:
        try:
            assert inviting.stdout is not None
            invitation = json.loads(b"".join(iter(inviting.stdout.readline, b"}\n")) + b"}")
            join_arguments = ("--join", invitation["code"], "--peer", invitation["addresses"][0])
            assert status_of("serve", *join_arguments, "--name", "ann", "--interface", "127.0.0.1", "--service") == 0
        finally:
            inviting.kill()
    unit = (tmp_path / "config/systemd/user/p2pfl-home-ann-owner.service").read_text(encoding="utf-8")
    assert '"--peer" "127.0.0.1:7470"' in unit
    assert invitation["addresses"][0] not in unit


@needs_service_manager
def test_service_is_not_replaced_if_run_cannot_resume(
    capfd: pytest.CaptureFixture[str], tools: Path, tmp_path: Path
) -> None:
    write_tool(tools, "systemctl", f'echo "$@" >> "{tmp_path}/calls"')
    create_network("home")
    Path("rows.csv").write_text("a,b\n" + "1,2\n3,4\n5,6\n" * 9)
    run = PeerFiles(tmp_path / "work/runs/home-ann", "ann", pytest.fail)
    metadata = CheckpointMetadata(
        peer="a", seat="ann", name="ann", network="home", incarnation=0, round=3, settings={"lr": 0.2}
    )
    layout = module_layout(build_model("logistic", (2,), 1, seed=0))
    run.generations.write(CheckpointContents(metadata, torch.zeros(3)), layout)
    argv = ["start", "--data", "rows.csv", "--target", "b", "--name", "ann", "--interface", "127.0.0.1", "--service"]
    assert status_of(*argv, "--lr", "0.1") == 2
    assert "uses lr=0.2, but you requested lr=0.1" in capfd.readouterr().err
    assert not (tmp_path / "calls").exists()


def test_missing_service_manager_error_shows_command(tools: Path) -> None:
    from rich.console import Console

    with pytest.raises(UsageError, match=naming("systemd", "launchd", "start --resume")):
        install_and_report(Console(), "lab", "ann", ["start", "--resume"], json=False)


@needs_service_manager
def test_systemctl_failure_leaves_no_unit_file(tools: Path, tmp_path: Path) -> None:
    from rich.console import Console

    write_tool(tools, "systemctl", "echo Failed to connect to bus >&2; exit 1")
    with pytest.raises(
        UsageError, match=naming("systemctl --user daemon-reload", "Failed to connect to bus", "Log in")
    ):
        install_and_report(Console(), "lab", "ann", ["start"], json=False)
    assert list((tmp_path / "config/systemd/user").iterdir()) == []


@needs_service_manager
def test_failed_start_is_reported_and_not_retried(tools: Path, tmp_path: Path) -> None:
    """Like systemd, the fake `systemctl` detects a failed start only for a unit with `Type=exec`."""
    from rich.console import Console

    unit = tmp_path / "config/systemd/user/p2pfl-lab-ann.service"
    script = f"""
        echo "$@" >> "{tmp_path}/calls"
        [ "$2" = restart ] || exit 0
        while read -r line; do
            if [ "$line" = Type=exec ]; then echo "Job for $3 failed" >&2; exit 1; fi
        done < "{unit}"
    """
    write_tool(tools, "systemctl", script)
    pattern = naming(f"Job for {unit.name} failed", f"journalctl --user -u {unit.name}")
    with pytest.raises(UsageError, match=pattern) as raised:
        install_and_report(Console(), "lab", "ann", ["start"], json=False)
    assert "Log in" not in str(raised.value)
    assert (tmp_path / "calls").read_text(encoding="utf-8").splitlines()[-1] == f"--user disable --now {unit.name}"
    assert not unit.exists()


@needs_service_manager
def test_inactive_systemd_error_shows_command(monkeypatch: pytest.MonkeyPatch, tools: Path, tmp_path: Path) -> None:
    from rich.console import Console

    write_tool(tools, "systemctl", "echo System has not been booted with systemd. >&2; exit 1")
    monkeypatch.setattr(service, "_SYSTEMD_RUNTIME_DIR", tmp_path / "not there")
    with pytest.raises(UsageError, match=naming("booted with systemd", "start --resume")):
        install_and_report(Console(), "lab", "ann", ["start", "--resume"], json=False)


@needs_service_manager
def test_macos_service_is_replaced_after_old_one_exits(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], tools: Path, tmp_path: Path
) -> None:
    from rich.console import Console

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setenv("HOME", str(tmp_path))
    calls = tmp_path / "calls"
    write_tool(tools, "launchctl", f'echo "$1" >> "{calls}"; [ "$1" = bootout ] || read a b c d < "{tmp_path}/ended"')
    # Patch `time` only in the service module, because `subprocess` also sleeps while it waits for a program.
    fake_time = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: (tmp_path / "ended").write_text("1\n"))
    monkeypatch.setattr(service, "time", fake_time)
    install_and_report(Console(), "lab", "ann", ["start"], json=True)
    assert calls.read_text(encoding="utf-8").split() == ["bootout", "bootstrap", "bootstrap"]
    file = tmp_path / "Library/LaunchAgents/p2pfl-lab-ann.plist"
    assert plistlib.loads(file.read_bytes())["Label"] == "p2pfl-lab-ann"
    assert json.loads(capfd.readouterr().out)["remove"].endswith(f"; rm {file}")
