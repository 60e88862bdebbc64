"""Tests for `p2pfl doctor`: individual checks, probes over loopback, and complete diagnoses of hosts with faults."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.doctor.compatibility import check_network_tags, check_protocol_versions
from p2pfl.doctor.inbound import check_inbound
from p2pfl.doctor.machine import check_descriptor_limit, check_home_folder, check_ports, report_exposed_paths
from p2pfl.doctor.multicast import MulticastResult, check_multicast, parse_packet
from p2pfl.doctor.nics import Nic, check_membership_limit, check_nics, list_nics
from p2pfl.live.probes.findings import Finding
from p2pfl.live.probes.reachability import (
    PeerProbeResult,
    check_reachability,
    parse_date_header,
    probe_peer,
)
from p2pfl.network.addresses.proxy import Proxy
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.paths.reachability import Reachability
from p2pfl.network.transport import Link, TransportHandlers
from p2pfl.storage.keys.network_keys import create_network, exposed_paths, key_path
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.doctor_host import start_member
from tests.support.internet import PROXY_PASSWORD, internet, internet_blocker
from tests.support.messages import mentions
from tests.support.namespaces import Host, lan, namespace_blocker
from tests.support.platforms import needs_permission_bits

KEY, OTHER_KEY = NetworkKey("home", bytes(range(32))), NetworkKey("home", bytes(32))
LOCAL_TAGS = ("",)  # the default tag of a PeerProbeResult
ETH = Nic("eth0", ("10.0.0.1",))
LO = Nic("lo", ("127.0.0.1", "::1"), multicast=False)
DOCKER = Nic("docker0", ("172.17.0.1",))
in_namespaces = [
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]


def codes(findings: list[Finding]) -> list[str]:
    """Return the codes of the findings, with the codes of notes in parentheses."""
    return [finding.code if finding.level == "problem" else f"({finding.code})" for finding in findings]


@pytest.mark.parametrize(
    ("nics", "expected"),
    [
        ((ETH, LO), []),
        ((LO,), ["no interface"]),
        ((), ["no interface"]),
        ((LO, DOCKER), ["only virtual interfaces"]),
        ((LO, DOCKER, ETH), []),
        ((Nic("eth0", ("10.0.0.1",), up=False), LO), ["no interface", "(interface down)"]),
        ((Nic("eth0", ("10.0.0.1",), carrier=False), LO), ["no interface", "(no carrier)"]),
        ((Nic("eth0", ("10.0.0.1",), multicast=False), LO), ["no multicast"]),
        ((Nic("wg0", ("10.8.0.1",), multicast=False), ETH, LO), []),
        ((Nic("eth0", ("fe80::1", "fd00::1")), LO), ["(IPv6 only)"]),
        ((Nic("eth0", (), up=True), ETH), []),
    ],
)
def test_check_nics_reports_unusable_interfaces(nics: tuple[Nic, ...], expected: list[str]) -> None:
    assert codes(check_nics(nics)) == expected


@pytest.mark.parametrize(("lan_hosts", "expected"), [({"10.0.0.2"}, []), (set(), ["multicast blocked"] * 2)])
def test_silent_vpn_is_no_problem_beside_a_healthy_lan(lan_hosts: set[str], expected: list[str]) -> None:
    vpn = Nic("tun0", ("10.8.0.1",), is_point_to_point=True)
    results = {ETH.name: MulticastResult(own=True, hosts=lan_hosts), vpn.name: MulticastResult(own=True)}
    assert codes(check_multicast([ETH, vpn], results, 1)) == expected


def test_low_multicast_membership_limit_suggests_sysctl() -> None:
    assert check_membership_limit(20, 20) == check_membership_limit(50, None) == []
    [finding] = check_membership_limit(25, 20)
    assert mentions(finding.text, "25 network interfaces", "multicast", "20")
    assert finding.mend.startswith("run 'sysctl -w net.ipv4.igmp_max_memberships=64'")


@pytest.mark.parametrize(
    ("nic", "result", "reached", "expected"),
    [
        (ETH, MulticastResult(own=True, hosts={"10.0.0.2"}), 0, []),
        (ETH, MulticastResult(own=False), 0, ["own not heard"]),
        (ETH, MulticastResult(own=False, hosts={"10.0.0.2"}), 0, ["own not heard"]),
        (ETH, MulticastResult(own=True), 0, ["(nobody heard)"]),  # an empty LAN is not a fault
        (ETH, MulticastResult(own=True), 1, ["multicast blocked"]),
        (ETH, MulticastResult(own=True, peers={"a": 2}), 0, ["(nobody else)"]),
        (LO, MulticastResult(own=True), 0, []),
        (DOCKER, MulticastResult(own=False), 0, []),
        (Nic("eth0", ("10.0.0.1",), multicast=False), MulticastResult(), 0, []),  # already reported by check_nics
    ],
)
def test_check_multicast_classifies_received_packets(
    nic: Nic, result: MulticastResult, reached: int, expected: list[str]
) -> None:
    assert codes(check_multicast((nic,), {nic.name: result}, reached)) == expected


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ((PeerProbeResult("10.0.0.2:7470", "a", tcp="open", member=True, clock_off_s=2.0),), []),
        ((PeerProbeResult("10.0.0.2:7470", "a", tcp="open", member=True, clock_off_s=-7200.0),), ["(clock)"]),
        ((PeerProbeResult("10.0.0.2:7470", "a", tcp="silent"),), ["firewall"]),
        (
            (
                PeerProbeResult("10.0.0.2:7470", "a", tcp="silent"),
                PeerProbeResult("10.0.0.3:7470", "a", tcp="open", member=True),
            ),
            [],
        ),
        ((PeerProbeResult("10.0.0.2:7470", "a", tcp="closed"),), ["nobody listens"]),
        (
            (PeerProbeResult("alicee.lan:7470", tcp="unknown name", why="it cannot be resolved: mend it"),),
            ["unknown name"],
        ),
        ((PeerProbeResult("10.0.0.1:7470", tcp="closed"),), ["own address"]),
        ((PeerProbeResult("10.0.0.1:7470", tcp="open", member=True),), ["(own address)"]),
        # another local peer, discovered by multicast
        ((PeerProbeResult("10.0.0.1:7470", "a", tcp="open", member=True),), []),
        # reported by check_network_tags instead
        ((PeerProbeResult("10.0.0.2:7470", "a", tcp="open", symptom="other network"),), []),
        ((PeerProbeResult("10.0.0.2:7470", tcp="open", symptom="other network"),), ["not a member"]),
        (
            (
                PeerProbeResult(
                    "10.0.0.2:7470", "a", tcp="open", why="the remote end only supports TLS versions older than 1.3"
                ),
            ),
            ["not a member"],
        ),
        ((PeerProbeResult("10.0.0.2:7470", "a", "other", tcp="open", why="this machine has no network key"),), []),
        (
            (
                PeerProbeResult("10.0.0.2:7470", "a", "other", tcp="silent"),
                PeerProbeResult("10.0.0.3:1", "b", "other", tcp="closed"),
            ),
            [],
        ),
        ((PeerProbeResult("10.0.0.2:7470", "a", "other", tcp="open", member=True, clock_off_s=99.0),), ["(clock)"]),
    ],
)
def test_check_reachability_classifies_probe_results(answers: tuple[PeerProbeResult, ...], expected: list[str]) -> None:
    assert codes(check_reachability(answers, LOCAL_TAGS, {"10.0.0.1"})) == expected


@pytest.mark.parametrize(
    ("reachability", "expected", "fact"),
    [
        (None, [], ""),
        (Reachability(("203.0.113.7",), ("203.0.113.7:7470",), True), [], ""),
        (Reachability(("203.0.113.7",), (), False), ["(behind NAT)"], "203.0.113.7"),
        (Reachability(("203.0.113.7",), (), False, "gate:3128"), ["(behind proxy)"], "gate:3128"),
        (Reachability(("10.0.0.1",), (), False), ["(incoming blocked)"], "firewall"),
    ],
)
def test_check_inbound_names_cause(reachability: Reachability | None, expected: list[str], fact: str) -> None:
    findings = check_inbound(reachability, {"10.0.0.1"})
    assert codes(findings) == expected
    assert all(mentions(finding.text, fact, "Dialing out is enough") for finding in findings)


@pytest.mark.parametrize(("host", "fact"), [("203.0.113.7", "router"), ("172.31.254.7", "private")])
def test_silent_address_at_another_site_gets_no_firewall_command(host: str, fact: str) -> None:
    [finding] = check_reachability([PeerProbeResult(f"{host}:7470")], LOCAL_TAGS)
    assert mentions(finding.mend, fact)
    assert "ufw" not in finding.mend


def test_firewall_fix_includes_commands_with_port() -> None:
    [finding] = check_reachability([PeerProbeResult("10.0.0.2:7471", "a", tcp="silent")], LOCAL_TAGS)
    assert finding.place == "10.0.0.2:7471"
    assert "ufw allow 7471/tcp" in finding.mend
    assert "protocol=tcp localport=7471" in finding.mend
    assert "firewall-cmd --add-port=7471/tcp" in finding.mend


def test_unresolvable_host_name_is_not_reported_as_firewall(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    [finding] = check_reachability([asyncio.run(probe_peer("alicee.lan:7470", []))], LOCAL_TAGS)
    assert (finding.code, finding.place) == ("unknown name", "alicee.lan:7470")
    assert mentions(finding.text, "--peer", "alicee.lan", "resolved")
    assert mentions(finding.mend, "spelling", "IP address")
    assert not mentions(finding.text, "spelling")


@pytest.mark.parametrize(("status", "fix"), [(403, "administrator"), (407, "HTTPS_PROXY"), (502, "running")])
def test_proxy_error_is_split_into_problem_and_fix(monkeypatch: pytest.MonkeyPatch, status: int, fix: str) -> None:
    error = Proxy("proxy.example:3128")._status_error(status, 7470)
    monkeypatch.setattr("p2pfl.live.probes.reachability.proxy_for", AsyncMock(return_value=True))
    monkeypatch.setattr("p2pfl.live.probes.reachability.open_socket", AsyncMock(side_effect=error))
    [finding] = check_reachability([asyncio.run(probe_peer("10.0.0.2:7470", []))], LOCAL_TAGS)
    assert mentions(finding.text, "proxy.example:3128")
    assert mentions(finding.mend, fix)


def test_clock_offset_is_reported_with_its_effect() -> None:
    [finding] = check_reachability(
        [PeerProbeResult("10.0.0.2:7470", tcp="open", member=True, clock_off_s=86400.0)], LOCAL_TAGS
    )
    assert mentions(finding.text, "clock", "86400 s ahead", "approvals")


@pytest.mark.parametrize(
    ("tags", "network", "present", "former", "expected"),
    [
        (["t1"], None, {"t1": "home"}, {}, []),
        (["t1"], "home", {"t1": "home"}, {}, []),
        (["t2"], None, {"t1": "home"}, {}, ["(foreign network)"]),
        (["t1", "t2"], "home", {"t1": "home"}, {}, ["(foreign network)"]),
        (["t2"], "home", {"t1": "home"}, {}, ["other key"]),
        (["t0"], "home", {"t1": "home"}, {"t0": "home"}, ["(former key)"]),
        (["home"], "home", {"t1": "home"}, {}, ["insecure network"]),
        ([], "home", {}, {}, ["no key"]),
        ([], "home", {"t1": "home"}, {}, []),
    ],
)
def test_check_network_tags_reports_key_mismatches(
    tags: list[str], network: str | None, present: dict[str, str], former: dict[str, str], expected: list[str]
) -> None:
    candidates = [PeerCandidate(f"p{number}", tag, ("10.0.0.2:1",)) for number, tag in enumerate(tags)]
    assert codes(check_network_tags(candidates, network, present, former)) == expected


def test_unsupported_protocol_versions_are_problems() -> None:
    findings = check_protocol_versions({"a": 1, "b": 2, "c": 3, "d": 4, "e": None}, (2, 3))
    assert [(finding.level, finding.code, finding.place) for finding in findings] == [
        ("problem", "old version", "a"),
        ("problem", "new version", "d"),
    ]


def test_low_descriptor_limit_is_problem() -> None:
    assert check_descriptor_limit(None) == check_descriptor_limit(1024) == []
    [finding] = check_descriptor_limit(64)
    assert finding.code == "few descriptors"
    assert "64 files" in finding.text
    assert "ulimit -n 4096" in finding.mend


def test_port_in_use_is_reported_with_fallback_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            free = probe.getsockname()[1]
        [finding] = check_ports((port, free), "127.0.0.1")
        assert finding.level == "note"
        assert mentions(finding.text, f"port {port}", "in use", free)
        [finding] = check_ports((port, port), "127.0.0.1")
        assert (finding.level, finding.code) == ("problem", "no free port")
    assert check_ports((port,), "127.0.0.1") == []


@needs_permission_bits
def test_world_writable_home_folder_is_problem(tmp_path: Path) -> None:
    folder = tmp_path / "p2pfl"
    assert check_home_folder(folder) == []  # the folder does not exist yet
    folder.mkdir(mode=0o700)
    assert check_home_folder(folder) == []
    folder.chmod(0o777)
    [finding] = check_home_folder(folder)
    assert (finding.code, finding.mend) == ("folder of others", f"chmod 700 {folder}")
    file = tmp_path / "file"
    file.touch()
    assert codes(check_home_folder(file)) == ["no access"]


@needs_permission_bits
def test_world_readable_key_is_reported() -> None:
    create_network("home")
    assert report_exposed_paths(*exposed_paths("home")) == []
    path = key_path("home")
    path.chmod(0o644)
    [finding] = report_exposed_paths(*exposed_paths("home"))
    assert (finding.code, finding.place, finding.mend) == ("exposed key", str(path), f"chmod 600 {path}")


def test_parse_date_header_returns_date_or_none() -> None:
    head = b"HTTP/1.1 200 OK\r\ndate: Mon, 23 Nov 2026 20:00:00 GMT\r\n\r\n"
    assert parse_date_header(head) == datetime(2026, 11, 23, 20, tzinfo=UTC)
    assert parse_date_header(b"HTTP/1.1 200 OK\r\n\r\n") is None
    assert parse_date_header(b"HTTP/1.1 200 OK\r\nDate: soon\r\n\r\n") is None


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_parsers_never_raise_on_arbitrary_bytes(data: bytes) -> None:
    parse_date_header(data)
    parse_date_header(b"Date: " + data)
    parse_packet(data)
    parse_packet(b"\0\0\x84\0\0\0\0\x03\0\0\0\0" + data)


def test_list_nics_finds_loopback_interface() -> None:
    nics = {nic.name: nic for nic in list_nics()}
    loopback = [nic for nic in nics.values() if nic.is_loopback]
    assert loopback
    assert loopback[0].up
    assert not loopback[0].is_usable


@asynccontextmanager
async def serving(key: NetworkKey | None) -> AsyncIterator[str]:
    """Serve as a member of the key's network, or without encryption if `key` is None, and yield the address."""

    async def accept(link: Link) -> None:
        await link.close("nothing to say")

    credentials = None if key is None else TlsCredentials(Identity(bytes(range(32))), KeyRing(key))
    transport = HttpTransport(("127.0.0.1",), 0, credentials=credentials)
    service = TransportHandlers(accept, lambda token, peer: None, lambda token, peer, size: None, lambda: b"{}")
    async with transport.serve(service):
        yield f"127.0.0.1:{transport.port}"


def probe_member(remote_key: NetworkKey | None, *local_keys: NetworkKey) -> PeerProbeResult:
    async def program() -> PeerProbeResult:
        async with serving(remote_key) as address:
            return await probe_peer(address, [TlsCredentials(Identity(bytes(32)), KeyRing(key)) for key in local_keys])

    return asyncio.run(program())


@pytest.mark.slow
def test_probe_recognizes_member_and_measures_clock_offset() -> None:
    result = probe_member(KEY, NetworkKey("lab", bytes(32)), KEY)
    assert (result.tcp, result.member, result.insecure) == ("open", True, False)
    assert result.clock_off_s is not None
    assert abs(result.clock_off_s) < 30
    assert check_reachability([result], LOCAL_TAGS) == []


@pytest.mark.slow
def test_probe_with_different_key_is_rejected() -> None:
    result = probe_member(KEY, OTHER_KEY)
    assert (result.tcp, result.member) == ("open", False)
    assert "another network" in result.why
    assert result.symptom == "other network"
    assert codes(check_reachability([result], LOCAL_TAGS)) == ["not a member"]


def test_probe_without_key_reports_missing_key() -> None:
    result = probe_member(KEY)
    assert (result.tcp, result.member) == ("open", False)
    assert mentions(result.why, "no network key")


def test_probe_recognizes_unencrypted_peer() -> None:
    result = probe_member(None, KEY)
    assert (result.member, result.insecure) == (True, True)


def test_probe_recognizes_other_program_on_port() -> None:
    async def program() -> PeerProbeResult:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(1)
            writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
            writer.close()

        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            return await probe_peer(f"127.0.0.1:{port}", [TlsCredentials(Identity(bytes(32)), KeyRing(KEY))])

    answer = asyncio.run(program())
    assert (answer.tcp, answer.member, answer.why) == ("open", False, "another program is listening on this port")
    assert codes(check_reachability([answer], LOCAL_TAGS)) == ["other program"]


def test_probe_reports_closed_port() -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    assert asyncio.run(probe_peer(address, [])).tcp == "closed"


# Complete diagnoses


def run_doctor(host: Host, *arguments: str, seconds: float = 2.5, proxy: str = "") -> tuple[int, dict[str, Any]]:
    """Run `p2pfl doctor --json` on a host, and return its exit status and report."""
    command = [sys.executable, "-m", "p2pfl.cli.app", "doctor", "--json", "--seconds", str(seconds), *arguments]
    process = host.start(
        command, stdout=subprocess.PIPE, text=True, env={**os.environ, "https_proxy": proxy, "HTTPS_PROXY": proxy}
    )
    out, _ = process.communicate(timeout=60)
    return process.returncode, json.loads(out)


def problems(report: dict[str, Any]) -> list[tuple[str, str]]:
    return [(finding["code"], finding["place"]) for finding in report["findings"] if finding["level"] == "problem"]


@contextmanager
def lan_with_member() -> Any:
    """Yield a host to diagnose, a second host that runs a member of its network, and the network's token."""
    token = create_network("home").key.token
    with lan(2) as (local, remote):
        start_member(remote, token, 7470)
        yield local, remote, token


@pytest.mark.namespaces
@pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker()))
class TestHosts:
    """Diagnoses on a LAN of up to two hosts, with one fault at a time."""

    def test_healthy_lan_has_no_findings(self) -> None:
        with lan_with_member() as (local, remote, _):
            status, report = run_doctor(local, "--network", "home")
            assert report["findings"] == []
            assert (status, report["healthy"]) == (0, True)
            [eth0] = [item for item in report["interfaces"] if item["name"] == "eth0"]
            assert eth0["own_heard"]
            assert remote.address in eth0["machines_heard"]
            assert len(eth0["peers_heard"]) == 1
            answer = next(item for item in report["answers"] if item["address"] == f"{remote.address}:7470")
            assert (answer["tcp"], answer["member"]) == ("open", True)
            assert report["reachability"]["is_dialable"]

    @pytest.mark.exhaustive
    @pytest.mark.fault(6)
    def test_blocked_multicast_is_detected_when_peer_is_reachable(self) -> None:
        with lan_with_member() as (local, remote, _):
            remote.set_multicast("off")  # the member receives no multicast queries
            local.set_multicast("off")  # the doctor receives no multicast announcements
            status, report = run_doctor(local, "--network", "home", "--peer", f"{remote.address}:7470")
            [eth0] = [item for item in report["interfaces"] if item["name"] == "eth0"]
            assert (eth0["own_heard"], eth0["machines_heard"]) == (True, [])  # the fault took effect
            assert problems(report) == [("multicast blocked", "eth0")]
            assert mentions(report["findings"][0]["text"], "other machines respond", "blocks multicast")
            assert status == 1

    @pytest.mark.exhaustive
    def test_interface_without_multicast_is_detected(self) -> None:
        with lan_with_member() as (local, _, _):
            local.run("ip", "link", "set", "eth0", "multicast", "off")
            status, report = run_doctor(local, seconds=1.0)
            assert ("no multicast", "eth0") in problems(report)
            assert status == 1

    @pytest.mark.exhaustive
    def test_firewall_is_detected(self) -> None:
        with lan_with_member() as (local, remote, _):
            remote.run("nft", "add table inet wall")
            remote.run("nft", "add chain inet wall in { type filter hook input priority 0; }")
            remote.run("nft", "add rule inet wall in tcp dport 7470 counter drop")
            status, report = run_doctor(local)
            # the fault took effect
            assert "counter packets 0 " not in remote.run("nft", "list", "table", "inet", "wall")
            [(code, place)] = problems(report)
            assert (code, place.rpartition(":")[2]) == ("firewall", "7470")
            assert status == 1

    @pytest.mark.exhaustive
    def test_announced_port_without_listener_is_detected(self) -> None:
        token = create_network("home").key.token
        with lan(2) as (local, remote):
            start_member(remote, token, 7470, announced_port=7999)
            _, report = run_doctor(local)
            assert [(code, place.rpartition(":")[2]) for code, place in problems(report)] == [
                ("nobody listens", "7999")
            ]

    @pytest.mark.exhaustive
    def test_same_network_name_with_different_key_is_detected(self) -> None:
        create_network("home")
        with lan(2) as (local, remote):
            start_member(remote, OTHER_KEY.token, 7470)
            status, report = run_doctor(local, "--network", "home")
            assert problems(report) == [("other key", f"tag {OTHER_KEY.tag}")]
            assert status == 1

    @pytest.mark.exhaustive
    @pytest.mark.fault(7)
    def test_disabled_interface_is_detected(self) -> None:
        with lan(1) as (local,):
            local.set_link("down")
            status, report = run_doctor(local, seconds=0.5)
            assert problems(report) == [("no interface", "this machine")]
            assert sum(mentions(finding["text"], "no network interface") for finding in report["findings"]) == 1
            assert "(interface down)" in codes([Finding(**finding) for finding in report["findings"]])
            assert status == 1


@pytest.mark.exhaustive
@pytest.mark.namespaces
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
def test_nat_and_proxy_are_named_across_sites() -> None:
    token = create_network("home").key.token
    with internet() as net, ThreadPoolExecutor(4) as pool:
        hub, north, west = net.public_host(443), net.site().host, net.proxied_site().host
        start_member(hub, token, 443)
        proxy = west.environment["HTTPS_PROXY"]
        cases = [
            (north, 443, "", ["(behind NAT)"]),
            (north, 7470, "", ["firewall", "no reachable member"]),
            (west, 443, proxy, ["(behind proxy)"]),
            (west, 443, proxy.replace(PROXY_PASSWORD, f"{PROXY_PASSWORD}0"), ["proxy"]),
        ]
        runs = [
            pool.submit(run_doctor, host, "--peer", f"{hub.address}:{port}", seconds=0.1, proxy=url)
            for host, port, url, _ in cases
        ]
        for run, (*_, expected) in zip(runs, cases, strict=True):
            _, report = run.result()
            found = codes([Finding(**finding) for finding in report["findings"]])
            assert [code for code in found if "port" not in code] == expected  # two runs share each host's ports
            assert PROXY_PASSWORD not in json.dumps(report)


@pytest.mark.exhaustive
@pytest.mark.namespaces
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
def test_direction_in_which_large_packets_are_lost_is_named() -> None:
    token = create_network("home").key.token
    with internet() as net, ThreadPoolExecutor(2) as pool:
        hub, runs = net.public_host(443), {}
        start_member(hub, token, 443)
        for direction, side in (("to", "oifname"), ("from", "iifname")):
            site = net.site()
            for host in (hub, site.host):
                host.run("ip", "link", "set", "eth0", "gso_max_size", "1400", "gso_max_segs", "1")
            chain = f'type filter hook forward priority -10; {side} "wan" meta length > 1400 drop;'
            site.router.run("nft", f"table ip hole {{ chain through {{ {chain} }}; }}")
            runs[direction] = pool.submit(run_doctor, site.host, "--peer", f"{hub.address}:443", seconds=0.1)
        for direction, run in runs.items():
            [problem] = [finding for finding in run.result()[1]["findings"] if finding["level"] == "problem"]
            assert problem["code"] == "large packets"
            assert f"KiB {direction} this peer" in problem["text"]
