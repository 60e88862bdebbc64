"""Tests for `p2pfl peers` against real peers and other servers on 127.0.0.1."""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import torch
from aiohttp import web
from rich.console import Console
from torch import nn

from p2pfl.cli.peer.peers import _print_peers
from p2pfl.events import Listening, RunEvent
from p2pfl.live.access.list_peers import NO_ANSWER, NOT_A_PEER, ListedPeer, merge_duplicates
from p2pfl.live.access.reported_status import ReportedStatus, parse_status
from p2pfl.live.peer import Peer
from p2pfl.network.discovery.candidates import Announcement, ignore
from p2pfl.network.discovery.mdns import MdnsDiscovery
from p2pfl.printable import printable
from p2pfl.protocol.messages import AdmissionRecord
from p2pfl.storage.keys.network_keys import create_network, load_key_ring
from tests.support.commands import run_command
from tests.support.messages import mentions
from tests.support.strict_warnings import WARNING_ACTION

LOOPBACK = "127.0.0.1"
STATUS = {"name": "eve", "id": "e" * 52, "network": "n", "round": 3, "state": "training", "extra": [1]}

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `p2pfl` in-process and returns (status, stdout, stderr)."""

    def run(*arguments: str) -> tuple[int, str, str]:
        return run_command(monkeypatch, capsys, *arguments)

    return run


@pytest.fixture
def network() -> str:
    """Return a unique network name, so that concurrent tests do not discover each other."""
    return f"n-{uuid.uuid4().hex[:12]}"


@asynccontextmanager
async def running_peer(network: str, insecure: bool = False) -> AsyncIterator[Peer]:
    """Run a peer that waits for a second peer. Its network key is stored on this machine."""
    if not insecure:
        create_network(network, exist_ok=True)
    listening = asyncio.Event()

    def sink(event: RunEvent) -> None:
        if isinstance(event, Listening):
            listening.set()

    examples = (torch.zeros(8, 2), torch.zeros(8, dtype=torch.int64))
    where = {"network": network, "insecure": insecure, "interface": LOOPBACK}
    peer = Peer("alice", nn.Linear(2, 2), examples, **where, device="cpu", sinks=(sink,))
    task = asyncio.create_task(peer.run())
    try:
        async with asyncio.timeout(10):
            await listening.wait()
        yield peer
    finally:
        peer.stop()
        async with asyncio.timeout(10):
            await task


@asynccontextmanager
async def fake_server(answer: bytes, status: int = 200) -> AsyncIterator[str]:
    """Run a server that sends the same response to every request, and yield its address."""

    async def handle(_: web.Request) -> web.Response:
        return web.Response(body=answer, status=status)

    server = web.Server(handle)
    listener = await asyncio.get_running_loop().create_server(server, LOOPBACK, 0)
    try:
        yield f"{LOOPBACK}:{listener.sockets[0].getsockname()[1]}"
    finally:
        listener.close()
        await server.shutdown(1.0)


@asynccontextmanager
async def silent_server() -> AsyncIterator[str]:
    """Run a server that accepts connections but never responds, and yield its address."""
    listener = await asyncio.get_running_loop().create_server(asyncio.Protocol, LOOPBACK, 0)
    try:
        yield f"{LOOPBACK}:{listener.sockets[0].getsockname()[1]}"
    finally:
        listener.close()


def query_peer(run: Run, address: str, *more: str) -> dict[str, Any]:
    code, out, _ = run("peers", "--seconds", "0", "--peer", address, "--json", *more)
    assert code == 0
    (peer,) = json.loads(out)["peers"]
    return dict(peer)


def query_fake_server(run: Run, answer: bytes, status: int = 200) -> dict[str, Any]:
    async def scenario() -> dict[str, Any]:
        async with fake_server(answer, status) as address:
            return await asyncio.to_thread(query_peer, run, address)

    return asyncio.run(scenario())


# Peers


@pytest.mark.exhaustive
@pytest.mark.parametrize("insecure", [False, True], ids=["encrypted", "insecure"])
def test_peer_found_by_mdns_and_address_is_listed_once(run: Run, network: str, insecure: bool) -> None:
    async def scenario() -> tuple[tuple[int, str, str], Peer]:
        async with running_peer(network, insecure) as peer:
            (address,) = peer._run.transport.addresses
            arguments = ["peers", "--seconds", "1", "--interface", LOOPBACK, "--network", network, "--json"]
            return await asyncio.to_thread(run, *arguments, "--peer", address), peer

    (code, out, _), peer = asyncio.run(scenario())
    assert code == 0
    (row,) = json.loads(out)["peers"]
    assert row["name"] == "alice"
    assert row["id"] == peer.id
    assert row["network"] == network
    assert row["state"] == "waiting"
    assert row["round"] == 0
    assert row["answered"] is True
    assert row["encrypted"] is not insecure
    assert [address.rpartition(":")[0] for address in row["addresses"]] == [LOOPBACK]


@pytest.mark.exhaustive
def test_non_member_learns_only_peer_count(run: Run, network: str, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> tuple[list[tuple[int, str, str]], Peer, str]:
        async with running_peer(network) as peer:
            (address,) = peer._run.transport.addresses
            with monkeypatch.context() as patch:
                patch.setenv("P2PFL_HOME", str(home.parent / "stranger"))
                discovered = await asyncio.to_thread(run, "peers", "--interface", LOOPBACK, "--json")
                queried = await asyncio.to_thread(run, "peers", "--seconds", "0", "--peer", address, "--json")
                return [discovered, queried], peer, address

    (discovered, queried), peer, address = asyncio.run(scenario())
    # Peers of concurrent tests may also be on the loopback interface.
    assert json.loads(discovered[1])["strangers"] >= 1
    assert re.search(r"\b[1-9]\d* peers?\b.*\bkey\b", discovered[2])
    (row,) = json.loads(queried[1])["peers"]
    assert (row["name"], row["id"], row["network"], row["answered"]) == ("", "", "", False)
    assert row["addresses"] == [address]
    ring = load_key_ring(network)
    assert ring is not None
    for text in (*discovered[1:], *queried[1:]):
        assert not any(word in text for word in ("alice", network, peer.id, ring.key.tag, ring.key.alias(peer.id)))


@pytest.mark.exhaustive
def test_piped_output_is_plain_and_fits_width(network: str) -> None:
    command = [sys.executable, "-W", WARNING_ACTION, "-m", "p2pfl.cli.app", "peers", "--seconds", "3"]
    command += ["--interface", LOOPBACK, "--network", network]

    def run_outside() -> "subprocess.CompletedProcess[str]":
        environment = {**os.environ, "NO_COLOR": "1", "COLUMNS": "60", "PYTHONPATH": os.pathsep.join(sys.path)}
        return subprocess.run(command, capture_output=True, text=True, timeout=30, env=environment)

    async def scenario() -> tuple["subprocess.CompletedProcess[str]", str]:
        async with running_peer(network) as peer:
            return await asyncio.to_thread(run_outside), peer.id

    result, peer_id = asyncio.run(scenario())
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""
    assert "\x1b" not in result.stdout
    assert max(map(len, result.stdout.splitlines())) <= 60
    assert result.stdout.count("alice") > 1  # too narrow for one table, so each part repeats the name
    assert peer_id[:8] in result.stdout
    assert peer_id not in result.stdout


def listen_until_found(monkeypatch: pytest.MonkeyPatch, tag: str) -> None:
    """Make the command listen until an announcement arrives. A fixed time would race with the announcement."""

    async def discover(seconds, interface, warn):
        found = asyncio.Event()
        async with MdnsDiscovery(tag, lambda _: found.set(), warn, interface=interface) as discovery:
            await asyncio.wait_for(found.wait(), 30)
            return discovery.candidates()

    monkeypatch.setattr("p2pfl.network.discovery.mdns.discover_peers", discover)


@pytest.mark.exhaustive
def test_announced_peer_with_wrong_address_is_listed_as_no_answer(run: Run, network: str, monkeypatch) -> None:
    listen_until_found(monkeypatch, network)

    async def scenario() -> tuple[int, str, str]:
        async with (
            fake_server(json.dumps(STATUS).encode()) as address,
            MdnsDiscovery(network, ignore, ignore, interface=LOOPBACK) as discovery,
        ):
            await discovery.announce(Announcement("f" * 52, network, (address,)))
            return await asyncio.to_thread(run, "peers", "--interface", LOOPBACK, "--network", network, "--json")

    code, out, _ = asyncio.run(scenario())
    assert code == 0
    (row,) = json.loads(out)["peers"]
    assert (row["id"], row["name"], row["state"], row["answered"]) == ("f" * 52, "", NO_ANSWER, False)


@pytest.mark.system
@pytest.mark.fault(12)
def test_impostor_without_key_is_not_listed_by_name(run: Run, network: str, monkeypatch) -> None:
    ring = create_network(network)
    listen_until_found(monkeypatch, ring.key.tag)
    alias = ring.key.alias("v" * 52)  # anyone on the LAN can observe this alias

    async def scenario() -> tuple[int, str, str]:
        async with (
            fake_server(json.dumps({**STATUS, "id": "v" * 52, "network": network}).encode()) as address,
            MdnsDiscovery(ring.key.tag, ignore, ignore, interface=LOOPBACK) as discovery,
        ):
            await discovery.announce(Announcement(alias, ring.key.tag, (address,)))
            return await asyncio.to_thread(run, "peers", "--interface", LOOPBACK, "--network", network, "--json")

    code, out, _ = asyncio.run(scenario())
    assert code == 0
    (row,) = json.loads(out)["peers"]
    assert (row["id"], row["name"], row["answered"]) == (alias, "", False)


def test_network_flag_excludes_other_networks(run: Run) -> None:
    async def scenario() -> tuple[int, str, str]:
        async with fake_server(json.dumps(STATUS).encode()) as address:
            return await asyncio.to_thread(
                run, "peers", "--seconds", "0", "--peer", address, "--network", "home", "--json"
            )

    code, out, err = asyncio.run(scenario())
    assert code == 0
    assert json.loads(out) == {"peers": [], "strangers": 0}
    assert err == "p2pfl: no peer of network 'home' was found. Other networks found: n.\n"


# Servers that are not peers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "status"),
    [
        (b"<html>", 200),
        (b"\xff\xfe", 200),
        (b'{"x":' + b"[" * 60_000, 200),
        (json.dumps({**STATUS, "name": "x" * 129}).encode(), 200),
        (json.dumps({**STATUS, "round": 10**30}).encode(), 200),
        (b"{}", 200),
        (json.dumps(STATUS).encode(), 404),
    ],
    ids=["html", "bytes", "deep", "long name", "large round", "empty", "not found"],
)
def test_invalid_status_response_is_listed_as_not_a_peer(run: Run, answer: bytes, status: int) -> None:
    row = query_fake_server(run, answer, status)
    assert (row["state"], row["answered"], row["name"], row["round"]) == (NOT_A_PEER, False, "", None)


def test_control_characters_in_status_are_removed(run: Run) -> None:
    status = {**STATUS, "name": "\x1b[31m[red]ev\ne", "state": "\u202e[/]x\x07"}

    async def scenario() -> tuple[int, str, str]:
        async with fake_server(json.dumps(status).encode()) as address:
            return await asyncio.to_thread(run, "peers", "--seconds", "0", "--peer", address)

    code, out, _ = asyncio.run(scenario())
    assert code == 0
    assert "[31m[red]ev e" in out
    assert "[/]x" in out
    assert not {"\x1b", "\x07", "\u202e"} & set(out)


def test_closed_port_is_listed_as_no_answer(run: Run) -> None:
    row = query_peer(run, f"{LOOPBACK}:1")
    assert (row["addresses"], row["state"], row["answered"]) == ([f"{LOOPBACK}:1"], NO_ANSWER, False)


@pytest.mark.exhaustive
def test_silent_server_times_out(run: Run) -> None:
    async def scenario() -> dict[str, Any]:
        async with silent_server() as address, asyncio.timeout(6):
            return await asyncio.to_thread(query_peer, run, address)

    assert asyncio.run(scenario())["state"] == NO_ANSWER


def test_unresolvable_host_is_listed_as_unknown_name(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    assert query_peer(run, "alicee.lan:7470")["state"] == "unknown name"


# No peers and invalid arguments


@pytest.mark.slow
def test_no_peers_gives_empty_list_and_hint(run: Run, network: str) -> None:
    code, out, err = run("peers", "--seconds", "0.1", "--interface", LOOPBACK, "--network", network, "--json")
    assert code == 0
    assert json.loads(out)["peers"] == []
    assert err.startswith("p2pfl: no peer ")
    assert err.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["--seconds", "0"], ("no address", "--peer")),
        (["--seconds", "nan"], ("0 to 3600",)),
        (["--seconds", "-1"], ("0 to 3600",)),
        (["--peer", "localhost"], ("host:port",)),
        (["--interface", "nope0"], ("nope0",)),
    ],
)
def test_invalid_arguments_print_one_line_and_exit_with_status_2(
    run: Run, arguments: list[str], facts: tuple[str, ...]
) -> None:
    code, out, err = run("peers", *arguments)
    assert (code, out) == (2, "")
    assert err.count("\n") == 1
    assert mentions(err, *facts)


# Parsing and formatting


def test_status_requires_only_name_and_id() -> None:
    assert parse_status(b'{"name": "a", "id": "b"}') == ReportedStatus(name="a", id="b")
    assert parse_status(b'{"name": "a"}') is None


def test_isolated_peer_is_marked_alone() -> None:
    out = StringIO()
    alone = ListedPeer("ann", "1", ("10.0.0.1:1",), "home", "mlp", 2, "training", True, isolated=True)
    _print_peers([alone, replace(alone, name="ben", isolated=False)], Console(file=out, width=150), {})
    _, ann, ben = out.getvalue().splitlines()
    assert "training, ALONE" in ann
    assert "ALONE" not in ben


def test_admitted_column_shows_inviter_if_known() -> None:
    out = StringIO()
    ann = ListedPeer("ann", "1", ("10.0.0.1:1",), "home", "mlp", 2, "training", True)
    admission = AdmissionRecord("2", "ben", "1", "ann\x1b[31m", b"", 864000, "code")
    _print_peers([ann, replace(ann, name="ben", id="2")], Console(file=out, width=180), {"2": [admission]})
    heading, first, second = out.getvalue().splitlines()
    assert "admitted" in heading
    assert " – " in first
    assert re.search(r"by ann\[31m, 1\d Jan 1970", second)


def test_printable_keeps_letters_of_all_scripts() -> None:
    assert printable("Zoë 李\t\r\n\x00\x9b\u200f!") == "Zoë 李   !"  # line breaks become spaces


def test_merge_duplicates_lists_responding_peers_once_and_first() -> None:
    by_mdns = ListedPeer("a", "1", ("10.0.0.1:1", "10.0.0.2:1"), "n", "mlp", 2, "training", True)
    by_address = ListedPeer("a", "1", ("10.0.0.3:1",), "n", "mlp", 2, "training", True)
    stale = ListedPeer("", "1", ("10.0.0.9:1",), "n", "", None, NO_ANSWER, False)
    unidentified = ListedPeer("", "", ("10.0.0.2:1",), "", "", None, NO_ANSWER, False)
    silent = ListedPeer("", "2", ("10.0.0.4:1",), "n", "", None, NO_ANSWER, False)
    both = ListedPeer("a", "1", ("10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"), "n", "mlp", 2, "training", True)
    assert merge_duplicates([silent, by_mdns, stale, unidentified, by_address]) == [both, silent]
