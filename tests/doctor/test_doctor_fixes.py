"""Tests that the doctor's suggested fixes can be run as printed, and that harmless conditions are only notes."""

import re
import shlex
import socket
from pathlib import Path

import pytest
import typer

from p2pfl.cli.app import app
from p2pfl.doctor.compatibility import check_network_tags
from p2pfl.doctor.diagnosis import Diagnosis, _load_key_rings, remote_probe_results
from p2pfl.doctor.machine import check_home_folder, check_ports, is_reachable_by_others, report_exposed_paths
from p2pfl.doctor.multicast import MulticastResult, check_multicast
from p2pfl.doctor.nics import Nic
from p2pfl.live.probes.findings import Finding
from p2pfl.live.probes.reachability import PeerProbeResult, check_reachability
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.storage.keys.network_keys import create_network, exposed_paths, key_path
from tests.support.messages import mentions
from tests.support.platforms import needs_permission_bits

ETH = Nic("eth0", ("10.0.0.1",))
FINDINGS_WITH_COMMANDS: tuple[Finding, ...] = (
    *check_network_tags([PeerCandidate("p" * 26, "t2", ())], "home", {"t1": "home"}, {}),
    *check_network_tags([PeerCandidate("p" * 26, "t2", ())], None, {}, {}),
    *check_network_tags([PeerCandidate("p" * 52, "open", ())], None, {}, {}),
    *check_network_tags([], "home", {}, {}),
    *check_reachability([PeerProbeResult("10.0.0.2:7470", tcp="open", why="of another network")], ()),
)


def test_suggested_p2pfl_commands_are_valid() -> None:
    command = typer.main.get_command(app)
    lines = re.findall(r"p2pfl ([a-z]+(?: [^,;:`'(]+)?)", "; ".join(finding.mend for finding in FINDINGS_WITH_COMMANDS))
    suggestions = [line.split() for line in lines]
    assert ["network", "join", "--replace", "FILE"] in suggestions
    assert ["network", "create", "home"] in suggestions
    for words in suggestions:
        group, rest = command, words
        while hasattr(group, "commands"):
            group, rest = group.commands[rest[0]], rest[1:]
        group.make_context("p2pfl", list(rest))  # raises if an argument is missing or an option is unknown


def test_unencrypted_network_is_distinguished_from_missing_key() -> None:
    [missing_key] = check_network_tags([PeerCandidate("p" * 26, "t2", ())], None, {}, {})
    [unencrypted] = check_network_tags([PeerCandidate("p" * 52, "open", ())], None, {}, {})
    assert (missing_key.level, unencrypted.level) == ("note", "note")
    assert mentions(missing_key.text, "1", "key", "not")
    assert mentions(unencrypted.text, "1", "unencrypted")


def test_empty_lan_is_only_note() -> None:
    [finding] = check_multicast((ETH,), {"eth0": MulticastResult(own=True)}, 0)
    assert finding.level == "note"
    assert mentions(finding.mend, "--peer HOST:PORT")


def test_multicast_fix_names_local_network_permission_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    for result in (MulticastResult(own=True), MulticastResult(own=False)):
        [finding] = check_multicast((ETH,), {"eth0": result}, 0)
        assert "System Settings > Privacy & Security > Local Network" in finding.mend


def test_remote_probe_results_exclude_all_local_addresses() -> None:
    nic = Nic("eth0", ("10.0.0.1", "fd00::1", "fe80::1"))
    local = [PeerProbeResult(address, tcp="open") for address in ("10.0.0.1:1", "[fd00::1]:1", "[fe80::1%eth0]:1")]
    remote = [PeerProbeResult("[fe80::2%eth0]:1", tcp="open")]
    assert remote_probe_results([*local, *remote, PeerProbeResult("10.0.0.9:1")], (nic,)) == remote


@pytest.mark.parametrize(
    ("answers", "facts"),
    [
        ([], ("no problem", "No peer", "answered")),
        ([PeerProbeResult("10.0.0.1:1", tcp="open", member=True)], ("no problem", "No peer")),
        ([PeerProbeResult("10.0.0.2:1", tcp="open", why="of another network")], ("no problem", "No peer")),
        (
            [PeerProbeResult(address, "ann", tcp="open", member=True) for address in ("10.0.0.2:1", "[fd00::2]:1")]
            + [PeerProbeResult("10.0.0.2:1", tcp="open", member=True)],
            ("no problem", "1 peer"),
        ),
        (
            [PeerProbeResult(address, tcp="open", member=True) for address in ("10.0.0.2:1", "10.0.0.3:1")],
            ("no problem", "2 peers"),
        ),
    ],
)
def test_verdict_claims_only_what_was_tested(answers: list[PeerProbeResult], facts: tuple[str, ...]) -> None:
    verdict = Diagnosis((ETH,), {}, (), tuple(answers), ()).verdict
    assert mentions(verdict, *facts)
    assert "were not tested" in verdict


def test_port_in_use_needs_no_fix() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        [finding] = check_ports((taken.getsockname()[1], 0), "127.0.0.1")
    assert (finding.level, finding.mend) == ("note", "")


@needs_permission_bits
def test_chmod_fix_works_for_path_with_special_characters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = tmp_path / "Application Support; p2pfl"
    monkeypatch.setenv("P2PFL_HOME", str(home))
    create_network("home")
    folder, key = home / "networks" / "home", key_path("home")
    key.chmod(0o644)
    folder.chmod(0o777)
    home.chmod(0o777)
    findings = list(dict.fromkeys([*check_home_folder(home), *report_exposed_paths(*exposed_paths("home"))]))
    assert sorted(finding.place for finding in findings) == sorted(
        map(str, (home, folder, key))
    )  # each path is reported once
    for finding in findings:
        words = shlex.split(finding.mend)
        assert words[0] == "chmod"
        Path(words[2]).chmod(int(words[1], 8))
    assert [*check_home_folder(home), *report_exposed_paths(*exposed_paths("home"))] == []


@needs_permission_bits
def test_readable_key_in_private_folder_is_only_note(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "closed"))
    create_network("home")
    key_path("home").chmod(0o644)
    assert not is_reachable_by_others(key_path("home"))
    assert is_reachable_by_others(Path("/etc/hostname"))
    [finding] = report_exposed_paths(*exposed_paths("home"))
    assert (finding.level, finding.code) == ("note", "exposed key")


@pytest.mark.parametrize("content", [b"{", b"\xff", b'{"key": "no token"}'])
def test_damaged_key_file_is_named_with_fix(content, tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "this is damaged. Or not"))
    create_network("home")
    path = key_path("home").with_name("ring.json")
    path.write_bytes(content)
    _, [finding] = _load_key_rings("home")
    assert (finding.code, finding.place) == ("damaged file", str(path))
    assert finding.mend.startswith("restore")


def test_network_folder_with_invalid_name_is_named_with_fix(tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path))
    (tmp_path / "networks" / "home copy").mkdir(parents=True)
    _, [finding] = _load_key_rings(None)
    assert finding.place == str(tmp_path / "networks")
    assert finding.mend.startswith("rename")
