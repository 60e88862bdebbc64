"""Tests for the keys, identities and known peers that are stored in the p2pfl home folder.

Files are written atomically and are private to the user. Only one peer at a time can use an identity.
"""

import os
import subprocess
import sys
from pathlib import Path
from threading import Timer
from typing import Any

import pytest

from p2pfl.errors import UsageError
from p2pfl.storage.files.file_lock import FileLock
from p2pfl.storage.files.home import home as home_folder
from p2pfl.storage.keys.identities import (
    RunningLocalPeer,
    load_or_create_identity,
    local_peer_ids,
    lock_identity,
    renew_identities,
    running_peers,
)
from p2pfl.storage.keys.known_peers import KnownPeer, load_known_peers, store_known_peers
from p2pfl.storage.keys.network_keys import (
    RingWatch,
    create_network,
    default_network,
    exposed,
    join_network,
    key_path,
    load_key_ring,
    networks,
    remove_network,
    store_ring,
)
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.messages import mentions, naming
from tests.support.platforms import KILLED_STATUS, has_mode, needs_permission_bits, needs_symlinks

EVE = Identity(b"\x03" * 32).peer


def key(number: int, name: str = "home") -> NetworkKey:
    return NetworkKey(name, bytes([number]) * 32)


def run_in_subprocess(program: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)


# Networks and their keys


def test_home_folder_follows_environment_variable(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert home_folder() == home
    monkeypatch.setenv("P2PFL_HOME", "~/keys")
    assert home_folder() == Path.home() / "keys"
    monkeypatch.delenv("P2PFL_HOME")
    assert home_folder().name == "p2pfl"


def test_created_network_is_persisted(home: Path) -> None:
    assert networks() == []
    ring = create_network("lab")
    assert len(ring.key.secret) == 32
    assert (ring.name, ring.epoch, ring.former, ring.banned) == ("lab", 0, (), frozenset())
    other = create_network("home")
    assert other.key.secret != ring.key.secret
    assert (home / "networks" / "lab" / "key").read_text(encoding="utf-8") == ring.key.token + "\n"
    assert networks() == [other, ring]
    assert load_key_ring("lab") == ring
    assert load_key_ring("elsewhere") is None


def test_default_network_exists_only_with_single_network() -> None:
    assert default_network() is None
    create_network("clinics")
    assert default_network() == "clinics"
    create_network("lab")
    assert default_network() is None


def test_network_files_and_folders_are_private_to_user(home: Path) -> None:
    create_network("lab")
    lock_identity("lab", "alice").release()
    store_known_peers("lab", [KnownPeer(EVE, "eve", ("10.0.0.9:7470",))])
    folder = home / "networks" / "lab"
    files = sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())
    assert files == [".lock", "identities/.alice.json.lock", "identities/alice.json", "key", "peers.json", "ring.json"]
    assert all(has_mode(folder / name, 0o600) for name in files)
    assert all(has_mode(path, 0o700) for path in (home, home / "networks", folder, folder / "identities"))


def test_duplicate_network_name_is_rejected() -> None:
    ring = create_network("lab")
    with pytest.raises(UsageError, match=naming("network 'lab'", "already")) as caught:
        create_network("lab")
    assert "p2pfl network remove lab" in str(caught.value)
    assert create_network("lab", exist_ok=True) == ring
    assert load_key_ring("lab") == ring


@pytest.mark.parametrize("name", ["", "../lab", "a b", "a:b", ".hidden", "x" * 65])
def test_invalid_network_name_is_rejected(name: str, home: Path) -> None:
    with pytest.raises(UsageError, match=naming("not a valid", "network")):
        create_network(name)
    assert not home.exists()


def test_join_stores_key_and_is_idempotent(home: Path) -> None:
    ring = join_network(f"  {key(1).token.upper().replace('HOME', 'home')} \n")
    assert ring == KeyRing(key(1))
    store_ring(ring.rotated(key(2), banned=(EVE,)))
    assert join_network(key(2).token) == KeyRing(key(2), 1, (key(1),), frozenset({EVE}))


def test_join_with_conflicting_key_is_rejected() -> None:
    join_network(key(1).token)
    with pytest.raises(UsageError) as caught:
        join_network(key(2).token)
    assert mentions(caught.value, "network 'home'", "another key", "p2pfl network join --replace FILE")
    assert load_key_ring("home") == KeyRing(key(1))


def test_replacing_key_keeps_identities_and_bans() -> None:
    join_network(key(1).token)
    store_ring(KeyRing(key(1), 0, (), frozenset({EVE})))
    with lock_identity("home", "alice") as locked:
        alice = locked.identity.peer
    assert join_network(key(2).token, replace=True) == KeyRing(key(2), 0, (), frozenset({EVE}))
    assert local_peer_ids("home") == {"alice": alice}


def test_mistyped_token_is_not_echoed_in_error() -> None:
    token = key(1).token
    wrong = token[:-1] + ("a" if token[-1] != "a" else "b")
    with pytest.raises(UsageError, match="mistyped") as caught:
        join_network(wrong)
    assert not any(group in str(caught.value) for group in wrong.partition(":")[2].split("-"))


def test_folder_with_only_key_file_is_valid_network(home: Path) -> None:
    (home / "networks" / "home").mkdir(parents=True)
    (home / "networks" / "home" / "key").write_text(key(1).token + "\n")
    assert networks() == [KeyRing(key(1))]


def test_ring_is_stored_with_former_keys_and_bans() -> None:
    ring = KeyRing(key(2), 7, (key(1), key(0)), frozenset({EVE}))
    store_ring(ring)
    assert load_key_ring("home") == ring
    assert key_path("home").read_text(encoding="utf-8") == ring.token + "\n"
    store_ring(ring.without_former())
    assert load_key_ring("home") == KeyRing(key(2), 7, (), frozenset({EVE}))


def test_storing_older_ring_keeps_newer_one() -> None:
    newer, older = KeyRing(key(3), 2, (key(1),)), KeyRing(key(2), 1)
    store_ring(newer)
    assert store_ring(older) == newer == load_key_ring("home")


def test_ring_with_ban_outranks_newer_ring_without_it() -> None:
    newer, ban = KeyRing(key(3), 2, (key(1),)), KeyRing(key(2), 1, (), frozenset({EVE}))
    store_ring(newer)
    assert store_ring(ban) == ban == load_key_ring("home")


def test_retired_key_is_not_restored() -> None:
    ring = KeyRing(key(2), 2, (key(1),))
    store_ring(ring)
    store_ring(ring.without_former())
    assert store_ring(ring).former == ()


def test_join_token_carries_key_epoch() -> None:
    ring = create_network("home").rotated(key(2)).rotated(key(3))
    assert store_ring(ring).epoch == 2
    token = key_path("home").read_text(encoding="utf-8")
    remove_network("home")
    assert join_network(token) == KeyRing(key(3), 2)


def test_older_key_does_not_replace_newer_key() -> None:
    newer = KeyRing(key(3), 2)
    store_ring(newer)
    with pytest.raises(UsageError, match=naming("key version 1", "'home'", "version 2")):
        join_network(KeyRing(key(2), 1).token, replace=True)
    assert load_key_ring("home") == newer


def test_identity_can_be_loaded_while_locked() -> None:
    create_network("lab")
    created = load_or_create_identity("lab", "alice")
    with lock_identity("lab", "alice") as locked:
        assert locked.identity.public == load_or_create_identity("lab", "alice").public == created.public


def test_ring_watch_reports_changed_ring_once() -> None:
    ring = create_network("home")
    watch = RingWatch("home")
    assert watch.news() is None
    store_ring(ring.rotated(key(9)))
    new_ring = watch.news()
    assert new_ring is not None
    assert new_ring.key == key(9)
    assert watch.news() is None


@pytest.mark.parametrize("content", ["", "{", "[]", '{"key": 3}', '{"key": "home:aaaa"}', '{"key": "x", "epoch": -1}'])
def test_damaged_ring_error_names_file_and_fix(content: str, home: Path) -> None:
    create_network("home")
    path = home / "networks" / "home" / "ring.json"
    path.write_text(content)
    with pytest.raises(UsageError, match=naming("damaged", "backup", "delete")) as caught:
        load_key_ring("home")
    assert str(path) in str(caught.value)


def test_renamed_network_folder_is_reported(home: Path) -> None:
    create_network("home")
    (home / "networks" / "home").rename(home / "networks" / "lab")
    with pytest.raises(UsageError, match=naming("different network", "'home'", "Rename")):
        networks()


def test_uncreatable_home_folder_is_reported(home: Path) -> None:
    home.write_text("a file where the folder should be")
    with pytest.raises(UsageError, match=r"cannot write to .*P2PFL_HOME"):
        create_network("home")


@needs_permission_bits
def test_file_readable_by_others_is_reported_with_fix(home: Path) -> None:
    create_network("home")
    lock_identity("home", "alice").release()
    assert exposed("home") == []
    path = home / "networks" / "home" / "identities" / "alice.json"
    path.chmod(0o640)
    (warning,) = exposed("home")
    assert mentions(warning, "other users", f"chmod 600 {path}")


@needs_permission_bits
def test_folder_writable_by_others_is_reported_with_fix(home: Path) -> None:
    create_network("home")
    home.chmod(0o777)
    (warning,) = exposed("home")
    assert mentions(warning, "other users", f"chmod 700 {home}", "owner")


@pytest.mark.parametrize("link", [pytest.param(os.symlink, marks=needs_symlinks), os.link])
def test_linked_lock_file_is_rejected_and_target_is_untouched(link: Any, home: Path, tmp_path: Path) -> None:
    target = tmp_path / "precious"
    target.write_text("all I have")
    create_network("home")
    folder = home / "networks" / "home" / "identities"
    folder.mkdir(mode=0o700)
    link(target, folder / ".alice.json.lock")
    with pytest.raises(UsageError, match=naming(".alice.json.lock", "cannot write")):
        lock_identity("home", "alice")
    assert target.read_text(encoding="utf-8") == "all I have"


def test_briefly_held_lock_does_not_create_second_identity(home: Path) -> None:
    lock_identity("home", "alice").release()
    path = home / "networks" / "home" / "identities" / ".alice.json.lock"
    probe = FileLock(path)
    assert probe.acquire()
    Timer(0.03, probe.release).start()
    with lock_identity("home", "alice") as locked:
        assert locked.path.name == "alice.json"


def test_remove_network_requires_stopped_peers_and_deletes_everything(home: Path) -> None:
    create_network("home")
    with lock_identity("home", "alice"), pytest.raises(UsageError, match=naming("alice", "'home'", "running")):
        remove_network("home")
    remove_network("home")
    assert list((home / "networks").iterdir()) == []
    with pytest.raises(UsageError, match=naming("network 'home' does not exist")):
        remove_network("home")


# Identities


def test_restart_keeps_peer_id_and_increments_incarnation() -> None:
    with lock_identity("home", "alice") as first:
        pass
    with lock_identity("home", "alice") as second:
        pass
    assert first.identity.peer == second.identity.peer
    assert [first.incarnation, second.incarnation] == [1 << 16, 2 << 16]


@pytest.mark.slow
def test_incarnation_increments_after_process_is_killed() -> None:
    program = (
        "import os; from p2pfl.storage.keys.identities import lock_identity; "
        "held = lock_identity('home', 'alice'); os.kill(os.getpid(), 9)"
    )
    assert run_in_subprocess(program).returncode == KILLED_STATUS
    with lock_identity("home", "alice") as locked:  # the killed process no longer holds the lock
        assert locked.path.name == "alice.json"
        assert locked.incarnation == 2 << 16


@pytest.mark.slow
def test_concurrent_peers_with_same_name_get_separate_identities() -> None:
    with (
        lock_identity("home", "alice") as first,
        lock_identity("home", "alice") as second,
        lock_identity("home", "alice") as third,
    ):
        assert [locked.path.name for locked in (first, second, third)] == ["alice.json", "alice-2.json", "alice-3.json"]
        assert len({locked.identity.peer for locked in (first, second, third)}) == 3
    with lock_identity("home", "alice") as reopened:
        assert reopened.identity.peer == first.identity.peer


def test_peer_id_differs_between_networks() -> None:
    with lock_identity("home", "alice") as in_home, lock_identity("lab", "alice") as in_lab:
        assert in_home.identity.peer != in_lab.identity.peer


@pytest.mark.system
@pytest.mark.fault(11)
def test_identity_in_use_by_another_process_is_rejected_with_path(tmp_path: Path) -> None:
    path = tmp_path / "id.json"
    program = (
        f"from p2pfl.storage.keys.identities import lock_identity; lock_identity('home', 'alice', file={str(path)!r})"
    )
    with lock_identity("home", "alice", file=path):
        process = run_in_subprocess(program)
    assert process.returncode != 0
    assert mentions(process.stderr, "identity", path, "in use")
    assert run_in_subprocess(program).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("how", ["file", "peer", "strict"])
def test_explicitly_requested_identity_has_no_fallback(how: str) -> None:
    with lock_identity("home", "alice") as locked:
        options = {"file": {"file": locked.path}, "peer": {"peer": locked.identity.peer}, "strict": {"strict": True}}[
            how
        ]
        with pytest.raises(UsageError, match=naming("in use", "Stop")) as caught:
            lock_identity("home", "alice", **options)
        assert str(locked.path) in str(caught.value)
    with lock_identity("home", "alice", **options) as reopened:
        assert reopened.identity == locked.identity


@pytest.mark.slow
def test_identity_is_found_by_peer_id_regardless_of_file_name() -> None:
    with lock_identity("home", "alice"), lock_identity("home", "alice") as second:
        pass
    with lock_identity("home", "alice", peer=second.identity.peer) as reopened:
        assert (reopened.path.name, reopened.incarnation) == ("alice-2.json", 2 << 16)


@pytest.mark.slow
def test_renewal_changes_identity_but_old_one_can_still_resume() -> None:
    with lock_identity("home", "alice") as locked:
        first = locked.identity.peer
        with pytest.raises(UsageError, match=naming("in use")):
            renew_identities("home")
    second = renew_identities("home")["alice"]
    assert local_peer_ids("home") == {"alice": second}  # commands such as relay need a unique ID
    with lock_identity("home", "alice") as locked, lock_identity("home", "alice", peer=first) as resumed:
        assert (locked.identity.peer, resumed.identity.peer) == (second, first)
        assert resumed.incarnation > 1 << 16  # above that of its last start
    third = renew_identities("home")["alice"]
    assert local_peer_ids("home") == {"alice": third}


def test_resume_without_matching_identity_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=naming("no identity", "alice", EVE, "--identity FILE")):
        lock_identity("home", "alice", peer=EVE)
    with pytest.raises(UsageError, match=naming("none.json does not exist")):
        lock_identity("home", "alice", peer=EVE, file=tmp_path / "none.json")
    lock_identity("home", "alice", file=tmp_path / "other.json").release()
    with pytest.raises(UsageError, match=naming("other.json", "belongs to peer")):
        lock_identity("home", "alice", peer=EVE, file=tmp_path / "other.json")


def test_incarnation_exceeds_highest_one_seen_by_others() -> None:
    with lock_identity("home", "alice", after_incarnation=(41 << 16) + 5) as locked:
        assert locked.incarnation == 42 << 16
    with lock_identity("home", "alice", after_incarnation=3) as locked:
        assert locked.incarnation == 43 << 16


@pytest.mark.parametrize("name", ["a/b", "../a", "…", ".", "a\0b"])
def test_any_peer_name_maps_to_file_in_identities_folder(name: str, home: Path) -> None:
    with lock_identity("home", name) as locked:
        assert locked.path.parent == home / "networks" / "home" / "identities"
        assert locked.path.exists()


@pytest.mark.parametrize("content", ["", "{}", '{"peer": "x", "secret": "AAAA"}'])
def test_damaged_identity_is_reported_and_not_overwritten(content: str, tmp_path: Path) -> None:
    path = tmp_path / "id.json"
    path.write_text(content)
    with pytest.raises(UsageError, match="is damaged"):
        lock_identity("home", "alice", file=path)
    assert path.read_text(encoding="utf-8") == content


def test_running_peers_are_listed_with_their_current_key() -> None:
    ring = create_network("home")
    assert running_peers("home") == []
    with lock_identity("home", "alice") as locked:
        assert [(peer.name, peer.tag) for peer in running_peers("home")] == [("alice", "")]
        locked.record_key_ring(ring)
        assert running_peers("home") == [RunningLocalPeer("alice", os.getpid(), ring.key.tag, 0)]
        locked.record_key_ring(ring.rotated(key(1), banned=(EVE,)))
        assert running_peers("home") == [RunningLocalPeer("alice", os.getpid(), key(1).tag, 1)]
    assert running_peers("home") == []


def test_identity_repr_hides_secret() -> None:
    with lock_identity("home", "alice") as locked:
        secret = locked.identity.secret
        assert secret.hex() not in repr(locked) + repr(locked.identity)
        assert repr(secret) not in repr(locked) + repr(locked.identity)


# Known peers


def test_known_peers_of_latest_run_come_first() -> None:
    store_known_peers(
        "home", [KnownPeer("a" * 52, "alice", ("10.0.0.1:1",)), KnownPeer("b" * 52, "bob", ("10.0.0.2:1",))]
    )
    store_known_peers("home", [KnownPeer("c" * 52, "carol"), KnownPeer("b" * 52, "bob", ("10.0.0.3:1",))])
    assert [(known.name, known.addresses) for known in load_known_peers("home")] == [
        ("carol", ()),
        ("bob", ("10.0.0.3:1",)),
        ("alice", ("10.0.0.1:1",)),
    ]


def test_user_provided_addresses_survive_runs_without_them() -> None:
    store_known_peers("home", [KnownPeer("b" * 52, "bob", ("10.0.0.2:1",), ("198.51.100.2:1",))])
    store_known_peers("home", [KnownPeer("b" * 52, "bob", ("10.0.0.3:1",))])
    assert load_known_peers("home") == (KnownPeer("b" * 52, "bob", ("10.0.0.3:1",), ("198.51.100.2:1",)),)


def test_known_peers_file_of_release_0_1_0_is_read(home: Path) -> None:
    store_known_peers("home", [KnownPeer("a")])
    (home / "networks" / "home" / "peers.json").write_text('[{"peer":"b","name":"bob","addresses":["10.0.0.2:1"]}]')
    assert load_known_peers("home") == (KnownPeer("b", "bob", ("10.0.0.2:1",), ()),)


def test_number_of_known_peers_is_capped(home: Path) -> None:
    store_known_peers("home", [KnownPeer(str(number)) for number in range(4100)])
    assert [known.peer for known in load_known_peers("home")] == [str(number) for number in range(4096)]


def test_damaged_known_peers_file_is_treated_as_empty(home: Path) -> None:
    store_known_peers("home", [KnownPeer("a")])
    (home / "networks" / "home" / "peers.json").write_text("{")
    assert load_known_peers("home") == ()
    store_known_peers("home", [KnownPeer("b")])
    assert load_known_peers("home") == (KnownPeer("b"),)
