"""Tests for averaging through a real relay process, among members that are never online at the same time."""

import hashlib
import http.client
import json
import os
import secrets
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from p2pfl.errors import ProtocolError
from p2pfl.privacy.aggregation.ckks import CIPHERTEXT_BYTES, CkksKey
from p2pfl.privacy.aggregation.homomorphic import encrypted_size_bytes
from p2pfl.privacy.provenance import Provenance
from p2pfl.privacy.sealing import unseal_message
from p2pfl.relay.messages import (
    RelayGroup,
    RoundOpening,
    RoundSecret,
    SignedItem,
    address_from_key,
    authorization_header,
    card_path,
    decode,
    derive_exchange_key,
    opening_path,
    sign_item,
)
from p2pfl.relay.store import MAX_GROUPS, MAX_STORED_ROUNDS, RelayStore
from p2pfl.storage.keys.identities import load_or_create_identity
from p2pfl.storage.keys.network_keys import create_network, join_network
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata, read_vector, save_model
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KEY_BYTES, NetworkKey
from p2pfl.vectors.layout import ModelLayout
from tests.support.commands import run_command
from tests.support.live import LOOPBACK, Live, LiveProcess
from tests.support.messages import line_mentions, mentions
from tests.support.platforms import KILLED_STATUS, SIGKILL

SIZE = 10_000
LAYOUT = ModelLayout((("weight", (SIZE,)),), "float32")
NAMES = ("alice", "bob", "carol")


class Relay:
    """A relay process whose home folder contains no network key."""

    def __init__(self, live: Live, home: Path, *flags: str) -> None:
        live.home = home
        self._live = live
        self._arguments = ("relay", "--host", LOOPBACK, *flags)
        self._port = "0"
        self.folder = home / "relay"
        self.start()

    def start(self) -> None:
        """Start the relay, reusing its port after a restart."""
        self.process: LiveProcess = self._live.command("relay", *self._arguments, "--port", self._port, fork=False)
        self._live.wait_until("the relay is listening", lambda: self.process.output_contains("has no decryption key"))
        self.address = self.process.out[0].partition("listening at ")[2].split()[0]
        self._port = self.address.rpartition(":")[2]

    def kill(self) -> None:
        self.process.signal(SIGKILL)
        assert self.process.wait_for_exit() == KILLED_STATUS


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Live]:
    with Live(tmp_path_factory.mktemp("live")) as live:
        yield live


@pytest.fixture(scope="module")
def relay(live: Live, tmp_path_factory: pytest.TempPathFactory) -> Relay:
    """Return a relay that all tests share. Each test uses a separate group."""
    return Relay(live, tmp_path_factory.mktemp("relay"))


@dataclass
class Member:
    """A member with a separate home folder, which connects, performs its next step and exits."""

    name: str
    home: Path
    group: str
    run: Callable[..., tuple[int, str, str]]
    vector: torch.Tensor

    def run_average(self, relay: Relay, *flags: str) -> tuple[int, str, str]:
        model = self.home / "model.safetensors"
        save_model(model, self.vector, LAYOUT, ModelMetadata(provenance=Provenance((f"run of {self.name}",))))
        arguments = ["relay", "average", str(model), "--at", relay.address, "--members", "3", "--name", self.name]
        return self.run(self.home, *arguments, "--out", str(self.out), *flags)

    def advance(self, relay: Relay, *flags: str) -> dict[str, Any]:
        code, out, err = self.run_average(relay, "--json", *flags)
        assert code == 0, err
        return dict(json.loads(out))

    def expect_error(self, relay: Relay, *flags: str) -> str:
        code, out, err = self.run_average(relay, "--json", *flags)
        assert (code, out) == (2, "")
        return err.splitlines()[-1]

    @property
    def out(self) -> Path:
        return self.home / "average.safetensors"

    @property
    def average(self) -> np.ndarray:
        return read_vector(self.out, LAYOUT).numpy()


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """Return a function that runs `p2pfl` in-process with a home folder and returns (status, stdout, stderr)."""

    def run(home: Path, *arguments: str) -> tuple[int, str, str]:
        monkeypatch.setenv("P2PFL_HOME", str(home))
        monkeypatch.setenv("COLUMNS", "200")
        return run_command(monkeypatch, capsys, *arguments)

    return run


@pytest.fixture
def members(
    tmp_path: Path, run: Callable[..., tuple[int, str, str]], monkeypatch: pytest.MonkeyPatch
) -> tuple[Member, ...]:
    key = NetworkKey("clinics", secrets.token_bytes(KEY_BYTES))
    generator = torch.Generator().manual_seed(1)
    created = []
    for name in NAMES:
        monkeypatch.setenv("P2PFL_HOME", str(tmp_path / name))
        join_network(key.token)
        created.append(
            Member(name, tmp_path / name, RelayGroup(key).address, run, torch.randn(SIZE, generator=generator))
        )
    return tuple(created)


@pytest.mark.exhaustive
def test_average_survives_relay_crash_and_repeated_commands(relay: Relay, members: tuple[Member, ...]) -> None:
    alice, bob, carol = members
    assert [member.advance(relay)["done"] for member in (alice, alice, bob)] == [False, False, False]
    first = carol.advance(relay)  # the last member to upload a key can upload its model immediately
    assert (first["keys"], first["sent"]) == (list(NAMES), ["carol"])
    relay.kill()
    assert mentions(alice.expect_error(relay), "start", "p2pfl relay")
    relay.start()
    assert alice.advance(relay)["sent"] == ["alice", "carol"]
    assert alice.advance(relay)["sent"] == ["alice", "carol"]
    assert carol.advance(relay)["bytes_sent"] == 0
    last = bob.advance(relay)
    assert last["done"]
    assert [member.advance(relay)["done"] for member in (alice, carol, bob)] == [True, True, True]
    mean = np.mean([member.vector.numpy().astype(np.float64) for member in members], 0)
    assert np.abs(bob.average - mean).max() < 1e-6
    assert np.array_equal(alice.average, bob.average)
    assert np.array_equal(carol.average, bob.average)
    assert last["predicted"]["bytes"] == last["measured"]["bytes"]
    assert 0 < last["bytes_sent"] - last["measured"]["bytes"] < 100  # the provenance
    assert last["bytes_sent"] <= 15 * 4 * SIZE
    assert [path.name for path in relay.folder.parent.iterdir()] == ["relay"]  # the relay stores no network key


def test_output_reports_remaining_risks_and_cost(relay: Relay, members: tuple[Member, ...]) -> None:
    code, out, _ = members[0].run_average(relay)
    assert code == 0
    assert line_mentions(out, "other members collude")
    assert "estimated cost: 10,000 parameters take 40 kB, or 328 kB encrypted (8.2 times" in out
    assert mentions(out.splitlines()[-1], "alice", "keys", "2 more", "again")
    assert any(mentions(line, "other members collude") for line in relay.process.out)


def start_round(relay: Relay, members: tuple[Member, ...]) -> Path:
    """Upload all keys and carol's model, and return the relay's folder for that round."""
    for member in members:
        member.advance(relay)
    return relay.folder / members[0].group / "rounds" / "1"


def test_member_cannot_decrypt_individual_model_stored_on_relay(
    relay: Relay, members: tuple[Member, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sum contains only carol's model, and bob has the decryption key."""
    path = start_round(relay, members)
    opening = decode(decode((path / "opening").read_bytes(), SignedItem).body, RoundOpening)
    monkeypatch.setenv("P2PFL_HOME", str(members[1].home))
    bob = load_or_create_identity("clinics", "bob")
    associated_data = hashlib.sha256(opening_path(members[1].group, 1).encode() + b"".join(opening.members)).digest()
    letter = unseal_message(
        opening.letter, opening.members.index(bob.public), derive_exchange_key(bob), associated_data
    )
    key = CkksKey(decode(letter, RoundSecret).secret.key)
    total = decode((path / "sum").read_bytes(), tuple[tuple[bytes, ...], bytes])[1]
    decrypted = key.decrypt(total)[:SIZE]
    assert abs(np.corrcoef(decrypted, members[2].vector.numpy())[0, 1]) < 0.1


def test_model_lost_by_relay_is_resent_byte_for_byte(relay: Relay, members: tuple[Member, ...]) -> None:
    carol, path = members[2], start_round(relay, members) / "sum"
    before = path.read_bytes()
    path.unlink()
    carol.vector = carol.vector + 1  # carol has trained further
    progress = carol.advance(relay)
    assert progress["other_model"]
    assert progress["bytes_sent"] > 8 * SIZE
    assert path.read_bytes() == before


def test_member_decrypts_only_one_sum_per_round(relay: Relay, members: tuple[Member, ...]) -> None:
    path = start_round(relay, members) / "sum"
    alice, bob, _ = members
    alice.advance(relay)
    bob.advance(relay)
    correct = path.read_bytes()
    names = decode(correct, tuple[tuple[bytes, ...], bytes])[0]
    for malformed in (b"<html>please log in</html>", bytes(CIPHERTEXT_BYTES), b"\xff" * encrypted_size_bytes(SIZE)):
        path.write_bytes(msgspec.msgpack.encode((names, malformed)))
        assert mentions(alice.expect_error(relay), "discarded")  # does not count as the round's one sum
    changed = bytearray(correct)
    changed[-CIPHERTEXT_BYTES] ^= 1
    path.write_bytes(changed)
    assert "no whole numbers" in alice.expect_error(relay)
    path.write_bytes(correct)
    assert mentions(alice.expect_error(relay), "another sum")
    assert not alice.out.exists()
    path.write_bytes(changed)
    assert mentions(bob.expect_error(relay), "another sum")  # bob has already decrypted the correct sum


def test_lost_round_is_reported(relay: Relay, members: tuple[Member, ...]) -> None:
    folder = start_round(relay, members)
    (folder / "opening").unlink()
    (folder / "sum").unlink()
    alice, _, carol = members
    assert mentions(carol.expect_error(relay), "deleted", "round 1", "--round")
    assert alice.advance(relay)["sent"] == ["alice"]  # alice never saw the round, so she reopens it
    assert mentions(carol.expect_error(relay), "another beginning")  # carol sends nothing under a different secret
    assert carol.advance(relay, "--round", "2")["sent"] == ["carol"]


def test_extra_member_error_lists_participants(relay: Relay, members: tuple[Member, ...]) -> None:
    start_round(relay, members)
    members[0].name = "mallory"
    assert mentions(members[0].expect_error(relay), "round 1", "alice, bob, carol")
    assert mentions(members[0].expect_error(relay, "--round", "2"), "keys", "alice, bob, carol, mallory")


def put(relay: Relay, url_path: str, body: bytes, **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection(relay.address, timeout=10)
    connection.request("PUT", f"/v1/{url_path}", body, headers)
    answer = connection.getresponse()
    try:
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def test_non_member_uploads_are_rejected(
    relay: Relay, members: tuple[Member, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The non-member knows the group address, as any eavesdropper does, but not the network key."""
    group, path = members[0].group, start_round(relay, members) / "sum"
    stranger, original_sum = Identity(secrets.token_bytes(32)), path.read_bytes()
    card = card_path(group, stranger.public)
    share = f"{group}/rounds/1/shares/{address_from_key(stranger.public)}"
    for url_path in (card, share, f"{group}/rounds/1/opening"):
        item = sign_item(url_path, bytes(CIPHERTEXT_BYTES if url_path == share else 100), stranger)
        assert put(relay, url_path, item.body) == (401, "not signed\n")
        assert put(relay, url_path, item.body, Authorization=authorization_header(item)) == (403, "a stranger\n")
    monkeypatch.setenv("P2PFL_HOME", str(members[0].home))
    alice = load_or_create_identity("clinics", "alice")
    url_path = f"{group}/rounds/1/shares/{address_from_key(alice.public)}"
    item = sign_item(url_path, bytes(CIPHERTEXT_BYTES), alice)
    for other in (
        f"{group}/rounds/2/shares/{address_from_key(alice.public)}",
        url_path,
    ):  # replayed at another path, then with a different body
        status, _ = put(relay, other, b"\0" * 7 + item.body[7:-1] + b"?", Authorization=authorization_header(item))
        assert status == 403
    assert (
        put(relay, url_path, b"", **{"Content-Length": str(1 << 40), "Authorization": authorization_header(item)})[0]
        == 413
    )
    with socket.create_connection(relay.address.split(":")) as connection:  # disconnects in the middle of the body
        head = f"PUT /v1/{url_path} HTTP/1.1\r\nHost: relay\r\nAuthorization: {authorization_header(item)}\r\n"
        connection.sendall(f"{head}Content-Length: {len(item.body)}\r\n\r\n".encode() + item.body[:1000])
    assert path.read_bytes() == original_sum
    assert len(list((relay.folder / group / "members").iterdir())) == 3
    assert members[0].advance(relay)["sent"] == ["alice", "carol"]
    assert not relay.process.output_contains("cannot access")


def test_replayed_upload_is_answered_without_reading_body(relay: Relay, members: tuple[Member, ...]) -> None:
    """The cards and the opening record are public, and so are their signatures."""
    folder = start_round(relay, members)
    opening = decode((folder / "opening").read_bytes(), SignedItem)
    items = {opening_path(members[0].group, 1): opening}
    for path in (relay.folder / members[0].group / "members").iterdir():
        items[f"{members[0].group}/members/{path.name}"] = decode(path.read_bytes(), SignedItem)
    assert len(items) == 4
    for url_path, item in items.items():
        headers = {"Content-Length": "1000", "Authorization": authorization_header(item)}
        assert put(relay, url_path, b"", **headers) == (200, "already uploaded\n")


def test_slow_small_uploads_do_not_block_models(
    relay: Relay, members: tuple[Member, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    start_round(relay, members)
    monkeypatch.setenv("P2PFL_HOME", str(members[2].home))
    carol = load_or_create_identity("clinics", "carol")
    with ExitStack() as stack:
        for number in range(2, 7):
            url_path = opening_path(members[2].group, number)
            head = f"PUT /v1/{url_path} HTTP/1.1\r\nHost: relay\r\nContent-Length: 1000\r\nExpect: 100-continue\r\n"
            waiting = stack.enter_context(socket.create_connection(relay.address.split(":"), timeout=10))
            waiting.sendall(
                f"{head}Authorization: {authorization_header(sign_item(url_path, b'', carol))}\r\n\r\n".encode()
            )
            assert waiting.recv(100).startswith(b"HTTP/1.1 100" if number < 6 else b"HTTP/1.1 503")
        assert members[0].advance(relay)["sent"] == ["alice", "carol"]


def test_relay_restricted_to_one_group_rejects_others(live: Live, tmp_path: Path, members: tuple[Member, ...]) -> None:
    relay = Relay(live, tmp_path / "closed", "--group", members[0].group)
    assert members[0].advance(relay)["keys"] == ["alice"]
    assert mentions(members[0].expect_error(relay, "--group", "other"), "operator", "--group")


def test_missing_extra_is_reported_in_one_line(
    relay: Relay, members: tuple[Member, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "tenseal", None)
    assert mentions(members[0].expect_error(relay), "not installed", 'pip install ".[privacy]"')


@pytest.mark.parametrize(
    ("flags", "facts"),
    [
        (["--members", "2"], ("--members", "3")),
        (["--at", "relay"], ("--at", "'relay'", "host:port")),
        (["--max-parameters", "9999"], ("--max-parameters", "9,999")),
        (["--weight", "1000000"], ("smaller weights",)),
    ],
)
def test_invalid_input_is_reported_in_one_line(
    relay: Relay, members: tuple[Member, ...], flags: list[str], facts: tuple[str, ...]
) -> None:
    assert mentions(members[0].expect_error(relay, *flags), *facts)


def test_invalid_model_uploads_no_key_and_does_not_block_average(relay: Relay, members: tuple[Member, ...]) -> None:
    alice, bob, carol = members
    good, alice.vector = alice.vector, alice.vector * torch.nan
    assert mentions(alice.expect_error(relay), "NaN", "infinite")
    assert bob.advance(relay)["keys"] == ["bob"]
    alice.vector = good
    for member in (alice, carol, alice, bob):
        member.advance(relay)
    carol.vector = carol.vector * torch.nan
    assert carol.advance(relay)["done"]


def test_unknown_groups_cannot_evict_active_groups_or_block_new_ones(tmp_path: Path) -> None:
    (tmp_path / "thesis").mkdir()  # unrelated content in the storage folder
    groups = [RelayGroup(NetworkKey("any", secrets.token_bytes(KEY_BYTES))) for _ in range(MAX_GROUPS + 4)]
    (with_round, recently_used, allowed), strangers = groups[:3], groups[3:]
    store = RelayStore(tmp_path, frozenset([allowed.address]))

    def admit(group: RelayGroup) -> None:
        store.add_card(group.address, bytes(32), sign_item("somewhere", b"", group.identity))
        os.utime(tmp_path / group.address, (groups.index(group),) * 2)  # old, increasing timestamps

    for group in (allowed, with_round, recently_used, *strangers[: MAX_GROUPS - 2]):
        admit(group)
    store.open_round(with_round.address, 1, sign_item("somewhere", b"", with_round.identity))
    assert len(store.get_cards(recently_used.address)) == 1
    for group in strangers[MAX_GROUPS - 2 :]:
        admit(group)
    remaining = {group.address for group in groups if store.get_cards(group.address)}
    assert remaining == {group.address for group in (allowed, with_round, recently_used, *strangers[-MAX_GROUPS + 2 :])}
    assert (tmp_path / "thesis").is_dir()


def test_replayed_old_rounds_do_not_evict_new_ones(tmp_path: Path) -> None:
    group, store = RelayGroup(create_network("home").key), RelayStore(tmp_path)
    opening = sign_item("somewhere", b"", group.identity)
    for number in range(1, MAX_STORED_ROUNDS + 3):
        assert store.open_round(group.address, number, opening)
    with pytest.raises(ProtocolError, match="Use --round 11"):
        store.open_round(group.address, 1, opening)
    assert not store.open_round(group.address, 5, opening)
    assert store.get_status(group.address, 2).opening is None
    assert store.get_status(group.address, 3).opening == opening


def test_average_has_the_provenance_of_all_models(relay, members):
    expected = Provenance(tuple(f"run of {name}" for name in NAMES))
    for member in (*members, *members, members[0]):
        member.advance(relay)
    assert read_model_metadata(members[0].out).origin == expected
    stored = [path.read_bytes() for path in (relay.folder / members[0].group).rglob("*") if path.is_file()]
    assert not any(b"run of" in content for content in stored)
