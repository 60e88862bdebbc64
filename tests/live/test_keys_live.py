"""Tests for identities, key rotation, bans and secret leakage among live peers with separate home folders."""

import asyncio
import base64
import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from p2pfl.cli import app
from p2pfl.errors import Unreachable
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import TransportLimits, fetch_status
from p2pfl.storage.files.home import network_folder
from p2pfl.storage.keys.identities import local_peer_ids, lock_identity, running_peers
from p2pfl.storage.keys.known_peers import KnownPeer, load_known_peers
from p2pfl.storage.keys.network_keys import create_network, join_network, key_path, load_key_ring, store_ring
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support import live as live_processes
from tests.support.live import LOOPBACK, Live, LiveProcess
from tests.support.messages import mentions
from tests.support.slack import SLACK

NAMES = ("a", "b", "c")
KEY_CHANGE_TIMEOUT_S = 5.0 * SLACK  # the key ring on disk is polled every two seconds, and the change must then spread
LINK_RENEWAL_S = KEY_CHANGE_TIMEOUT_S + TransportLimits().retired_key_grace_s  # time until all links use the new key


def run_peer_with_home(argument: tuple[str, dict[str, Any]]) -> None:
    """Run `run_scalar_peer` with a separate home folder."""
    os.environ["P2PFL_HOME"], spec = argument
    asyncio.run(live_processes.run_scalar_peer(**spec))


class Homes:
    """A home folder for each simulated machine. The first machine creates the network, and the others join by token."""

    def __init__(self, live: Live, folder: Path) -> None:
        self.live, self.folder = live, folder
        with self.at("a"):
            self.first = create_network(live.network).key
        for name in NAMES[1:]:
            with self.at(name):
                join_network(self.first.token)

    @contextmanager
    def at(self, name: str) -> Iterator[None]:
        """Use the home folder of the given machine inside the `with` block."""
        before = os.environ["P2PFL_HOME"]
        os.environ["P2PFL_HOME"] = str(self.folder / name)
        try:
            yield
        finally:
            os.environ["P2PFL_HOME"] = before

    def ring(self, name: str) -> KeyRing:
        """Return the key ring stored on the given machine."""
        with self.at(name):
            ring = load_key_ring(self.live.network)
        assert ring is not None
        return ring

    def peer(self, name: str, /, **settings: Any) -> LiveProcess:
        """Start a peer on the given machine that trains until it is stopped."""
        shared = {"rounds": 0, "steps": 4, "min_peers": len(NAMES), "topology": "complete", "step_s": 0.1}
        spec = {"name": name, "network": self.live.network, "interface": LOOPBACK, **shared, **settings}
        return self.live.fork(name, run_peer_with_home, (str(self.folder / name), spec))


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., dict[str, Any]]:
    """Return a function that runs `p2pfl … --json` in this process and returns the parsed output."""

    def run(*arguments: str) -> dict[str, Any]:
        monkeypatch.setattr(sys, "argv", ["p2pfl", *arguments, "--json"])
        with pytest.raises(SystemExit) as exit_info:
            app.main()
        out, err = capsys.readouterr()
        assert (exit_info.value.code, err) == (0, "")
        return dict(json.loads(out))

    return run


def is_admitted(address: str, key: NetworkKey) -> bool:
    """Return whether a new identity with this key is admitted at an address."""
    credentials = TlsCredentials(Identity(os.urandom(32)), KeyRing(key))
    try:
        return b"network" in asyncio.run(fetch_status(address, 5.0, credentials))
    except Unreachable:
        return False


def stop_peers(processes: list[LiveProcess]) -> None:
    for process in processes:
        process.signal(signal.SIGTERM)
    for process in processes:
        assert process.wait_for_exit() == 0, process.output_tail()


@pytest.mark.exhaustive
@pytest.mark.fault(39)
def test_rotated_key_reaches_all_peers_without_missed_rounds(
    live: Live, tmp_path: Path, command: Callable[..., dict[str, Any]]
) -> None:
    homes = Homes(live, tmp_path)
    peers = [homes.peer(name) for name in NAMES]
    live.wait_for_event(peers, "RoundFinished", round=2)
    wrong_key = NetworkKey(live.network, os.urandom(32))
    assert [is_admitted(peer.address, homes.first) for peer in peers] == [True] * 3
    assert [is_admitted(peer.address, wrong_key) for peer in peers] == [False] * 3

    with homes.at("a"):
        output = command("network", "rotate", live.network)
    assert output["running"] == {"a": True}
    new_key = homes.ring("a").key
    assert new_key != homes.first
    live.wait_until(
        "all peers have the new key",
        lambda: all(homes.ring(name).key == new_key for name in NAMES),
        within_s=KEY_CHANGE_TIMEOUT_S,
    )
    rotation_round = max(peer.rounds()[-1] for peer in peers)
    assert [is_admitted(peer.address, new_key) for peer in peers] == [True] * 3
    # A peer that was briefly offline is still admitted until the former key is retired.
    assert [is_admitted(peer.address, homes.first) for peer in peers] == [True] * 3
    for name in NAMES:
        with homes.at(name):
            assert command("network", "retire", live.network)["retired"] == 1
    live.wait_until(
        "the former key is rejected",
        lambda: not any(is_admitted(peer.address, homes.first) for peer in peers),
        within_s=KEY_CHANGE_TIMEOUT_S,
    )
    assert [is_admitted(peer.address, new_key) for peer in peers] == [True] * 3
    # Links that were opened with the retired key are reopened, without losing a share.
    start_time = monotonic()
    live.wait_until(
        "all peers still train after the links with the former key are closed",
        lambda: all(peer.find_events("RoundFinished")[-1]["at"] > start_time + LINK_RENEWAL_S for peer in peers),
        within_s=2 * LINK_RENEWAL_S,
    )
    live.wait_for_event(peers, "RoundFinished", round=rotation_round + 5)

    for peer in peers:
        assert peer.rounds() == list(range(len(peer.rounds())))
        assert {event["missing"] for event in peer.find_events("RoundFinished")} == {0}
        assert not peer.find_events("PeerGone")
    stop_peers(peers)


@pytest.mark.fault(39)
def test_banned_peer_is_excluded_and_does_not_get_new_key(
    live: Live, tmp_path: Path, command: Callable[..., dict[str, Any]]
) -> None:
    homes = Homes(live, tmp_path)
    peers = a, b, c = [homes.peer(name) for name in NAMES]
    live.wait_for_event(peers, "RoundFinished", round=2)
    with homes.at("a"):
        live.wait_until("a has stored its known peers", lambda: len(load_known_peers(live.network)) == 2)
        output = command("network", "ban", live.network, "c")
    assert (output["banned"], output["running"]) == (c.id, {"a": True})
    new_key = homes.ring("a").key
    live.wait_until("b has the new key", lambda: homes.ring("b").key == new_key, within_s=KEY_CHANGE_TIMEOUT_S)
    live.wait_for_event([a, b], "PeerGone", other=c.id)
    last = max(a.rounds()[-1], b.rounds()[-1])
    live.wait_for_event([a, b], "RoundFinished", round=last + 5)
    live.wait_for_event([a, b], "ViewTaken", members=["a", "b"])

    assert [homes.ring(name).banned for name in "ab"] == [{c.id}] * 2
    assert homes.ring("c").keys == (homes.first,)
    for peer in (a, b):
        assert peer.rounds() == list(range(len(peer.rounds())))
        assert not is_admitted(peer.address, homes.first)  # the banned peer would need this key for a new identity
    live.wait_until("c exits with an error", lambda: c.has_event("Failed"))
    assert mentions(c.find_events("Failed")[0]["text"], "banned", repr(live.network))
    stop_peers([a, b])


@pytest.mark.exhaustive
def test_peer_offline_during_key_change_gets_explanation(
    live: Live, tmp_path: Path, command: Callable[..., dict[str, Any]]
) -> None:
    homes = Homes(live, tmp_path)
    first = [homes.peer(name, min_peers=2) for name in "ab"]
    live.wait_for_event(first, "RoundFinished", round=1)
    with homes.at("b"):
        live.wait_until("b has stored its known peers", lambda: len(load_known_peers(live.network)) == 1)
    b = first[1]
    stop_peers([b])
    with homes.at("a"):
        command("network", "rotate", live.network)
        command("network", "retire", live.network)
        live.wait_until("the new key is in use", lambda: running_peers(live.network)[0].tag != homes.first.tag)
        live.wait_until(
            "the former key is rejected",
            lambda: not is_admitted(first[0].address, homes.first),
            within_s=KEY_CHANGE_TIMEOUT_S,
        )
    returning = homes.peer("b", min_peers=2, wait_s=8.0 * SLACK)
    live.wait_until("a records the rejection", lambda: first[0].has_event("Refusal", reason="former key"))
    live.wait_until(
        "b warns about the key",
        lambda: any("use another key" in warning["text"] for warning in returning.find_events("Warned")),
    )
    live.wait_until("b times out", lambda: returning.has_event("Failed"))
    assert mentions(returning.find_events("Failed")[0]["text"], "no peer", "found")
    assert mentions(returning.find_events("Failed")[0]["text"], f"p2pfl network token {live.network}")
    stop_peers([first[0]])


def test_key_rotated_while_stopped_is_distributed_by_next_run(
    live: Live, tmp_path: Path, command: Callable[..., dict[str, Any]]
) -> None:
    homes = Homes(live, tmp_path)
    with homes.at("a"):
        assert command("network", "rotate", live.network)["running"] == {}
    peers = [homes.peer(name, min_peers=2) for name in "ab"]
    live.wait_for_event(peers, "RoundFinished", round=1)
    live.wait_until(
        "b has the new key", lambda: homes.ring("b").key == homes.ring("a").key, within_s=KEY_CHANGE_TIMEOUT_S
    )
    assert homes.ring("b").former == (homes.first,)
    assert homes.ring("b").key != homes.first
    with homes.at("b"):
        live.wait_until("b has stored its known peers", lambda: len(load_known_peers(live.network)) == 1)
        assert load_known_peers(live.network) == (KnownPeer(peers[0].id, "a", (peers[0].address,)),)
    stop_peers(peers)


@pytest.mark.fault(11)
def test_second_process_with_same_identity_exits_and_names_file(live: Live, tmp_path: Path) -> None:
    path = tmp_path / "alice.json"
    settings = (
        "--identity",
        str(path),
        "--data",
        "tests.support.live:row_one",
        "--model",
        "tests.support.live:small_model",
        "--rounds",
        "0",
    )
    first = live.start("a", *settings)
    live.wait_until("a is listening", lambda: first.output_contains("is listening in network"))
    new_key = live.start("b", *settings)
    assert new_key.wait_for_exit() == 2, new_key.output_tail()
    (line,) = new_key.err
    assert mentions(line, "identity", path, "in use")
    stop_peers([first])


@pytest.mark.fault(54)
def test_cloned_machine_takes_new_identity_and_trains_with_original(live: Live, tmp_path: Path) -> None:
    homes = Homes(live, tmp_path)
    with homes.at("a"), lock_identity(live.network, "pi") as lock:
        original_id = lock.identity.peer
    shutil.rmtree(tmp_path / "b")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    peers = [homes.peer(name, name="pi", seat=name, min_peers=2, rounds=1) for name in "ab"]
    assert [peer.wait_for_exit() for peer in peers] == [0, 0]
    ids_by_machine = []
    for name in "ab":
        with homes.at(name):
            ids_by_machine.append(local_peer_ids(live.network))
            # the former identity is retained, so that its runs can be resumed
            lock_identity(live.network, "pi", peer=original_id).release()
    assert [ids["pi"] for ids in ids_by_machine].count(original_id) == 1  # exactly one machine has a new identity


def encodings_of(secret: bytes) -> set[bytes]:
    """Return the encodings in which a secret could appear."""
    texts = {
        base64.b32encode(secret),
        base64.b64encode(secret),
        base64.urlsafe_b64encode(secret),
        secret.hex().encode(),
    }
    return {secret, *(form for text in texts for form in (text.rstrip(b"="), text.rstrip(b"=").lower()))}


def test_secrets_appear_in_no_run_file_output_or_argument(
    live: Live, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = live.key
    live.home = tmp_path / "joins"
    monkeypatch.setenv("P2PFL_HOME", str(live.home))
    token = tmp_path / "token"
    token.write_text(key.token + "\n")
    token.chmod(0o600)
    settings = (
        "--data",
        "tests.support.live:row_one",
        "--model",
        "tests.support.live:small_model",
        "--rounds",
        "3",
        "--steps",
        "2",
        "--verbose",
    )
    join_flags = ("--join", str(token), "--log-json", str(tmp_path / "log.jsonl"))
    peers = [live.start("a", *settings, *join_flags, fork=False)]
    live.wait_until("a has joined", lambda: peers[0].output_contains("is listening in network"))
    peers.append(live.start("b", *settings))
    seen_by_ps = [Path(f"/proc/{peers[0].pid}/{what}").read_bytes() for what in ("cmdline", "environ")]
    assert b"--join" in seen_by_ps[0]
    for peer in peers:
        assert peer.wait_for_exit() == 0, peer.output_tail()

    secrets = {key.secret, *(lock_identity(live.network, name).identity.secret for name in "ab")}
    assert len(secrets) == 3
    forms = set().union(*map(encodings_of, secrets)) | {key.token.encode(), key.token.partition(":")[2].encode()}
    written = [
        path for path in (tmp_path / "a", tmp_path / "b", tmp_path / "log.jsonl") for path in (path, *path.rglob("*"))
    ]
    files = {path: path.read_bytes() for path in written if path.is_file()}
    assert {path.name for path in files} >= {"events.jsonl", "summary.json", "recipe.toml", "log.jsonl"}
    outputs = {peer.name: "\n".join((*peer.out, *peer.err)).encode() for peer in peers}
    assert all(outputs.values())
    for content in (*files.values(), *outputs.values(), *seen_by_ps):
        assert not any(form in content for form in forms)
    # Positive control: the search does find the secrets in the files that should contain them.
    assert any(form in key_path(live.network).read_bytes() for form in forms)
    assert any(form in (network_folder(live.network) / "identities" / "a.json").read_bytes() for form in forms)


def test_too_many_bans_to_announce_do_not_prevent_startup(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path))
    ids = frozenset(Identity(number.to_bytes(2, "big") * 16).peer for number in range(300))
    store_ring(KeyRing(NetworkKey("home", bytes(32)), 1, (), ids))
    warnings: list[str] = []

    async def start() -> None:
        access = NetworkAccess(
            "home", "a", key=None, identity=None, encrypted=True, use_stored_identity=True, warn=warnings.append
        )
        watching = asyncio.create_task(access.watch_keys(lambda change: None, lambda: ()))
        done, _ = await asyncio.wait({watching}, timeout=0.1)
        assert not done
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
        access.release()

    asyncio.run(start())
    assert len(warnings) == 1
    assert mentions(warnings[0], "300", "banned", "256")
