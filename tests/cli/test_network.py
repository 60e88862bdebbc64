"""Tests for `p2pfl network` and for how `p2pfl start` obtains a key, including that secrets are never printed."""

import io
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from p2pfl.cli.options.join_code import merge_code_arguments
from p2pfl.cli.options.keys import read_token
from p2pfl.errors import UsageError
from p2pfl.live.access import key_changes
from p2pfl.live.access.credentials import require_key_ring
from p2pfl.storage.keys.admissions import record_admission
from p2pfl.storage.keys.identities import load_or_create_identity, lock_identity
from p2pfl.storage.keys.known_peers import KnownPeer, store_known_peers
from p2pfl.storage.keys.network_keys import create_network, load_key_ring, networks, store_ring
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.bans import store_link
from tests.support.commands import run_command
from tests.support.messages import line_mentions, mentions, naming
from tests.support.platforms import NO_SUCH_FOLDER, needs_permission_bits

Run = Callable[..., tuple[int, str, str]]

ALICE, BOB = (Identity(bytes([number]) * 32).peer for number in (1, 2))
OTHER_KEY = NetworkKey("home", b"\x07" * 32)


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Run:
    """Return a function that runs `p2pfl` in-process in a temporary folder and returns (status, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str, stdin: str = "") -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "stdin", io.StringIO(stdin))
        return run_command(monkeypatch, capsys, *arguments)

    return run


def run_json(run: Run, *arguments: str, stdin: str = "") -> dict[str, Any]:
    status, out, err = run(*arguments, "--json", stdin=stdin)
    assert (status, err) == (0, "")
    return dict(json.loads(out))


def run_rejected(run: Run, *arguments: str, stdin: str = "") -> str:
    status, out, err = run(*arguments, stdin=stdin)
    assert (status, out) == (2, "")
    assert err.startswith("p2pfl: ")
    assert "Traceback" not in err
    return err


def omits_secret(text: str, key: NetworkKey) -> bool:
    groups = key.token.partition(":")[2].split("-")
    return not any(group in text for group in groups) and key.secret.hex() not in text


# Creating, showing and joining a network


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("network join 7 maple violin --json", "network join 7-maple-violin --json"),
        ("start --join 7 Maple violin", "start --join 7-Maple-violin"),
        ("start --join 7-maple-violin --name ann bob carl", "start --join 7-maple-violin --name ann bob carl"),
        ("start --join 7 maple violin tiger canoe --part auto", "start --join 7-maple-violin-tiger-canoe --part auto"),
        ("start --join 7 maple violin my-project", "start --join 7-maple-violin my-project"),
        ("network join key", "network join key"),
        ("start --join 7-mapleviolin project", "start --join 7-mapleviolin project"),
        ("network join 7 maple violin@hub:443 --json", "network join 7-maple-violin@hub:443 --json"),
        ("serve --join 7-maple-violin @ hub:443. --no-page", "serve --join 7-maple-violin@hub:443. --no-page"),
    ],
)
def test_invitation_code_may_contain_spaces(command, expected):
    assert merge_code_arguments(command.split()) == expected.split()


def test_create_json_contains_name_token_file_and_tag(run: Run, home: Path) -> None:
    result = run_json(run, "network", "create", "lab")
    key = NetworkKey.of_token(result["token"])
    assert result == {
        "name": "lab",
        "token": key.token,
        "file": str(home / "networks" / "lab" / "key"),
        "tag": key.tag,
    }
    assert load_key_ring("lab") == KeyRing(key)


def test_create_prints_key_path_and_commands_but_no_secret_to_pipe(run: Run, home: Path) -> None:
    status, out, err = run("network", "create", "lab")
    assert (status, err) == (0, "")
    assert mentions(out, home / "networks" / "lab" / "key", "p2pfl start --network lab", "p2pfl network invite lab")
    assert "--part 1/2" in out  # otherwise the next suggested command gives its peer the same rows
    assert len(out.splitlines()) == 3
    ring = load_key_ring("lab")
    assert ring is not None
    assert omits_secret(out, ring.key)


def run_in_terminal(*arguments: str) -> str:
    """Run `p2pfl` in a pseudo-terminal, answer its token prompt, and return the output."""
    leader, follower = os.openpty()
    command = [sys.executable, "-m", "p2pfl.cli.app", *arguments]
    with subprocess.Popen(
        command, stdin=follower, stdout=follower, stderr=follower, env={**os.environ, "TERM": "dumb"}
    ) as process:
        os.close(follower)
        output = b""
        while True:
            try:
                chunk = os.read(leader, 4096)
            except OSError:  # the process has closed the terminal
                break
            output += chunk
            if b"input is hidden" in output and chunk.endswith(b": "):
                os.write(leader, OTHER_KEY.token.encode() + b"\n")
    os.close(leader)
    assert process.returncode == 0, output
    return output.decode()


@pytest.mark.exhaustive
def test_token_is_printed_only_to_terminal_or_as_json(run: Run) -> None:
    key = create_network("lab").key
    assert run_in_terminal("network", "token", "lab").strip() == key.token
    assert run_json(run, "network", "token", "lab")["token"] == key.token
    error = run_rejected(run, "network", "token", "lab")
    assert mentions(error, "terminal", "--json", "file")
    assert omits_secret(error, key)


@pytest.mark.exhaustive
def test_token_prompt_does_not_echo_input() -> None:
    output = run_in_terminal("network", "join", "-")
    assert "token (input is hidden):" in output
    assert line_mentions(output, "'home'", "Saved")
    assert omits_secret(output, OTHER_KEY)
    assert load_key_ring("home") == KeyRing(OTHER_KEY)


@pytest.mark.parametrize("source", ["file", "stdin"])
def test_join_reads_token_from_file_or_stdin(source: str, run: Run, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(OTHER_KEY.token + "\n")
    (tmp_path / "key").chmod(0o600)
    stdin = OTHER_KEY.token + "\nmore\n" if source == "stdin" else ""
    result = run_json(run, "network", "join", "key" if source == "file" else "-", stdin=stdin)
    assert (result["name"], result["tag"], result["epoch"]) == ("home", OTHER_KEY.tag, 0)
    assert load_key_ring("home") == KeyRing(OTHER_KEY)


@needs_permission_bits
def test_join_warns_about_world_readable_key_file(run: Run, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(OTHER_KEY.token)
    (tmp_path / "key").chmod(0o644)
    status, _, err = run("network", "join", "key")
    assert (status, err.count("\n")) == (0, 1)
    assert mentions(err, "other users", "chmod 600 key")


@pytest.mark.parametrize("command", [["network", "join"], ["start", "--join"]])
@pytest.mark.parametrize(
    "token", [OTHER_KEY.token, OTHER_KEY.token.partition(":")[2], OTHER_KEY.token.replace("-", "")]
)
def test_token_argument_is_rejected_and_not_echoed(command: list[str], token: str, run: Run) -> None:
    error = run_rejected(run, *command, token)
    assert mentions(error, "token", "ps")
    assert omits_secret(error, OTHER_KEY)
    assert networks() == []


@pytest.mark.parametrize("stdin", ["", "\n", "home:abc\n", OTHER_KEY.token[:-1] + "?\n", OTHER_KEY.token[:-2] + "aa\n"])
def test_invalid_token_is_rejected_and_not_echoed(stdin: str, run: Run) -> None:
    error = run_rejected(run, "network", "join", "-", stdin=stdin)
    assert re.search("no token was entered|invalid network token|mistyped", error)
    assert omits_secret(error, OTHER_KEY)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])  # encodings of Notepad and PowerShell's `>`
def test_token_file_may_have_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "key").write_bytes(f"{OTHER_KEY.token}\r\n".encode(encoding))
    assert read_token(str(tmp_path / "key")) == OTHER_KEY.token


def test_missing_key_file_error_names_the_file() -> None:
    with pytest.raises(UsageError, match=naming(Path("nowhere/key"), NO_SUCH_FOLDER)):
        read_token("nowhere/key")


def test_different_key_with_same_name_requires_replace(run: Run) -> None:
    local_key = create_network("home").key
    error = run_rejected(run, "network", "join", "-", stdin=OTHER_KEY.token)
    assert "p2pfl network join --replace FILE" in error
    assert load_key_ring("home") == KeyRing(local_key)
    assert run_json(run, "network", "join", "--replace", "-", stdin=OTHER_KEY.token)["tag"] == OTHER_KEY.tag
    assert load_key_ring("home") == KeyRing(OTHER_KEY)


# Listing and removing


def test_list_shows_stored_networks_without_secrets(run: Run, home: Path) -> None:
    ring = create_network("home")
    store_ring(ring.rotated(OTHER_KEY, banned=(BOB,)))
    with lock_identity("home", "alice") as locked:
        (network,) = run_json(run, "network", "list")["networks"]
        _, out, _ = run("network", "list")
    assert network == {
        "name": "home",
        "epoch": 1,
        "tag": OTHER_KEY.tag,
        "former": 1,
        "banned": [BOB],
        "identities": {"alice": locked.identity.peer},
        "running": ["alice"],
        "file": str(home / "networks" / "home" / "key"),
        "let_in": [],
    }
    assert f"alice {locked.identity.peer[:8]} (running)" in out
    output = out + json.dumps(network)
    assert omits_secret(output, OTHER_KEY)
    assert omits_secret(output, ring.key)
    assert locked.identity.secret.hex() not in output


@needs_permission_bits
def test_list_warns_about_world_readable_key(run: Run, home: Path) -> None:
    create_network("home")
    (home / "networks" / "home" / "key").chmod(0o644)
    status, _, err = run("network", "list")
    assert status == 0
    assert err.count("\n") == 1
    assert err.rstrip().endswith(f"run: chmod 600 {home / 'networks' / 'home' / 'key'}")


def test_empty_list_suggests_creating_network(run: Run) -> None:
    assert list_json_and_check_hint(run) == {"networks": []}


def list_json_and_check_hint(run: Run) -> dict[str, Any]:
    status, out, err = run("network", "list", "--json")
    assert (status, err) == (0, "")
    assert "p2pfl network create home" in run("network", "list")[2]
    return dict(json.loads(out))


def test_remove_requires_confirmation(run: Run, home: Path) -> None:
    create_network("home")
    assert "--yes to confirm" in run_rejected(run, "network", "remove", "home")
    assert load_key_ring("home") is not None
    assert run_json(run, "network", "remove", "home", "--yes") == {"name": "home", "removed": True}
    assert load_key_ring("home") is None
    assert mentions(run_rejected(run, "network", "remove", "home"), "does not exist", "'home'")


# Rotating and banning


def test_renew_replaces_local_identities(run: Run) -> None:
    assert run_json(run, "network", "renew") == {"networks": {}}
    create_network("home")
    assert mentions(run("network", "renew")[1], "no peer", "identity")
    with lock_identity("home", "alice") as locked:
        first = locked.identity.peer
    with lock_identity("insecure", "bob"):
        pass  # a network without a key
    second = run_json(run, "network", "renew", "home")["networks"]["home"]["alice"]
    assert second != first
    status, out, _ = run("network", "renew")
    assert status == 0
    assert len(lines := out.splitlines()) == 2
    assert mentions(lines[0], "alice", "'home'", "new identity")
    assert mentions(lines[1], "bob", "'insecure'", "new identity")


def test_rotate_keeps_old_key_until_retired(run: Run) -> None:
    first = create_network("home").key
    result = run_json(run, "network", "rotate", "home")
    ring = load_key_ring("home")
    assert ring is not None
    assert (result["epoch"], result["tag"], result["former"], result["running"]) == (1, ring.key.tag, 1, {})
    assert ring.key != first
    assert ring.former == (first,)
    assert run_json(run, "network", "retire", "home")["retired"] == 1
    assert load_key_ring("home") == KeyRing(ring.key, 1)


@pytest.mark.slow
def test_rotate_reports_peers_that_have_not_loaded_new_key(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_changes, "KEY_ADOPTION_TIMEOUT_S", 0.2)
    ring = create_network("home")
    with lock_identity("home", "alice") as alice, lock_identity("home", "bob") as bob:
        alice.record_key_ring(ring)
        bob.record_key_ring(ring)
        assert run_json(run, "network", "rotate", "home")["running"] == {"alice": False, "bob": False}
        _, out, _ = run("network", "rotate", "home")
        assert line_mentions(out, "waiting", "alice, bob", "p2pfl network list")


@pytest.mark.slow
def test_rotate_waits_for_running_local_peers(run: Run) -> None:
    create_network("home")
    program = """
import sys, time
from p2pfl.storage.keys.identities import lock_identity
from p2pfl.storage.keys.network_keys import RingWatch
watch = RingWatch("home")
identity = lock_identity("home", "alice")
print("ready", flush=True)
ring = None
while ring is None:
    ring = watch.news()
    time.sleep(0.01)
identity.record_key_ring(ring)
sys.stdin.read()
"""
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout is not None
        assert peer.stdout.readline() == "ready\n"
        assert run_json(run, "network", "rotate", "home")["running"] == {"alice": True}
        peer.communicate()


def test_ban_discards_old_key_immediately(run: Run) -> None:
    create_network("home")
    store_known_peers("home", [KnownPeer(BOB, "bob", ("10.0.0.2:7470",))])
    result = run_json(run, "network", "ban", "home", "bob")
    ring = load_key_ring("home")
    assert ring is not None
    assert (ring.epoch, ring.former, ring.banned) == (1, (), {BOB})
    assert (result["banned"], result["former"], result["epoch"]) == (BOB, 0, 1)
    status, out, _ = run("network", "ban", "home", ALICE)
    assert status == 0
    assert "p2pfl network join --replace key" in out
    updated_ring = load_key_ring("home")
    assert updated_ring is not None
    assert (updated_ring.epoch, updated_ring.banned) == (2, {ALICE, BOB})


@pytest.mark.parametrize("named", ["sci", "sci-scientist"])
def test_ban_includes_the_peers_that_are_linked_to_the_same_machine(named: str, run: Run) -> None:
    create_network("home")
    sci, scientist, standby, honest, clone = (Identity(bytes([number]) * 32) for number in range(10, 15))
    store_link("home", ("sci", sci), ("sci-scientist", scientist))
    store_link("home", ("sci-scientist", scientist), ("sci", standby))  # a standby peer has the machine's name
    record_admission("home", honest.peer, "honest", inviter=sci, inviter_name="sci", way="machine")  # not confirmed
    for copy in (("sci", sci), ("clone", clone)):  # both machines were copied from this one
        store_link("home", ("own", load_or_create_identity("home", "own")), copy)
    status, out, _ = run("network", "ban", "home", named)
    assert (status, mentions(out, "sci", "same machine")) == (0, True)
    assert require_key_ring("home").banned == {sci.peer, scientist.peer, standby.peer}
    lines = run("network", "list")[1].splitlines()
    marked = {line.split()[1] for line in lines if "is banned" in line}
    assert marked == {peer.peer[:8] for peer in (sci, scientist, standby)}
    assert any(line.startswith(f"honest {honest.peer[:8]} was admitted") for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize(("earlier_bans", "new_bans"), [(0, 16), (253, 3), (255, 1)])
def test_ban_of_a_machine_with_many_peers_is_capped(earlier_bans: int, new_bans: int) -> None:
    earlier = {Identity(bytes([number, 1]) * 16).peer for number in range(earlier_bans)}
    ring = store_ring(create_network("home").rotated(NetworkKey("home", bytes(32)), earlier))
    *idle, seen, connected, named = sorted(
        (Identity(bytes([number]) * 32) for number in range(10, 30)), key=lambda identity: identity.peer
    )
    for number, other in enumerate((*idle, seen, connected)):
        store_link("home", ("eve", named), (f"eve-{number}", other))
    store_known_peers("home", [KnownPeer(seen.peer, "seen")])
    changed = key_changes.change_key(ring, named.peer, {connected.peer})
    by_priority = [identity.peer for identity in (named, connected, seen, *idle)]
    assert require_key_ring("home").banned - earlier == set(by_priority[:new_bans])
    assert require_key_ring("home").key != ring.key
    assert mentions(changed.describe_linked_bans(named.peer), f"leaves out {20 - new_bans} peers")


@pytest.mark.parametrize("peer", ["bob", BOB, BOB[:6], BOB[:6].upper()])
def test_ban_accepts_name_id_or_id_prefix(peer: str, run: Run) -> None:
    create_network("home")
    store_known_peers("home", [KnownPeer(ALICE, "alice"), KnownPeer(BOB, "bob")])
    assert run_json(run, "network", "ban", "home", peer)["banned"] == BOB


def test_ban_rejects_unknown_ambiguous_local_and_banned_peers(run: Run) -> None:
    before = create_network("home")
    store_known_peers("home", [KnownPeer(ALICE, "twin"), KnownPeer(BOB, "twin")])
    lock_identity("home", "own").release()
    assert mentions(run_rejected(run, "network", "ban", "home", "carol"), "no peer", "'carol'", "'home'")
    assert "no peer 'abc' is known" in run_rejected(run, "network", "ban", "home", "abc")
    assert (f"'twin' matches several peers: {min(ALICE, BOB)[:12]} (twin), ") in run_rejected(
        run, "network", "ban", "home", "twin"
    )
    assert mentions(run_rejected(run, "network", "ban", "home", "own"), "'own'", "this machine")
    assert load_key_ring("home") == before
    run_json(run, "network", "ban", "home", BOB)
    assert mentions(run_rejected(run, "network", "ban", "home", BOB), "banned", "'home'", "already")


@pytest.mark.parametrize("command", ["token", "rotate", "retire"])
def test_unknown_network_error_lists_available_networks(command: str, run: Run) -> None:
    assert mentions(run_rejected(run, "network", command, "home"), "p2pfl network create home")
    create_network("lab")
    assert mentions(run_rejected(run, "network", command, "home"), "no key", "'home'", "lab")


# How `start` obtains a key


def test_start_without_key_explains_how_to_create_or_join(run: Run, tmp_path: Path) -> None:
    error = run_rejected(run, "start")
    assert mentions(error, "key", "p2pfl network create home", "p2pfl network invite")
    assert mentions(error, "p2pfl network join CODE", "p2pfl network join FILE")
    assert run_rejected(run, "search") == run_rejected(run, "serve") == error
    assert "p2pfl network create lab" in run_rejected(run, "start", "--network", "lab")
    assert list(tmp_path.iterdir()) == []


def test_start_with_several_networks_requires_network_flag(run: Run) -> None:
    create_network("home")
    create_network("lab")
    assert "Choose one with --network home or --network lab" in run_rejected(run, "start")


def test_join_key_must_match_network_flag(run: Run) -> None:
    error = run_rejected(run, "start", "--network", "lab", "--join", "-", stdin=OTHER_KEY.token)
    assert mentions(error, "--join", "'home'", "'lab'", "--network")
    assert networks() == []


def test_join_and_insecure_cannot_be_combined(run: Run) -> None:
    assert ("--join and --insecure cannot be combined") in run_rejected(
        run, "start", "--insecure", "--join", "-", stdin=OTHER_KEY.token
    )


# Joining with an invitation code


@pytest.mark.exhaustive
def test_expired_invitation_exits_with_status_1(run: Run) -> None:
    create_network("lab")
    status, out, err = run("network", "invite", "--minutes", "0.005", "--interface", "127.0.0.1", "--json")
    invitation = json.loads(out)
    assert status == 1
    assert invitation["network"] == "lab"
    assert re.fullmatch(r"\d-[a-z]+-[a-z]+", invitation["code"])
    assert "expired" in err
    assert "at most 60 minutes" in run_rejected(run, "network", "invite", "--minutes", "61")


def test_join_without_terminal_requires_valid_code(run: Run) -> None:
    assert "p2pfl network join 7-maple-violin" in run_rejected(run, "network", "join")
    assert mentions(run_rejected(run, "start", "--join", "7-mapel-violin"), "'mapel'", "maple")
