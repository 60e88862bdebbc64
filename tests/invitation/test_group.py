"""Tests for invitations that admit several machines with one code."""

import asyncio
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.invitation import group
from p2pfl.invitation.codes import InvitationCode, generate_code, generate_long_code
from p2pfl.invitation.group import GroupAdmission
from p2pfl.invitation.inviting import invite
from p2pfl.invitation.joining import join
from p2pfl.storage.keys.admissions import load_admissions
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.trust.code_exchange import WRONG_CODE, AuthenticatedPeer
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.live import Live
from tests.support.messages import mentions, naming
from tests.support.slack import SLACK

RING = KeyRing(NetworkKey("class", bytes(32)))
CODE = generate_code(is_group=True)


class Classroom:
    """A group invitation whose key exchange is replaced by a comparison of the codes."""

    def __init__(self, machines: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.group, self.ring, self.guesses = GroupAdmission(machines, RING), RING, 0
        monkeypatch.setattr(group, "send_network_key", self._exchange)

    async def _exchange(self, channel, opening, code, network, is_member_port, admit) -> AuthenticatedPeer:
        self.guesses += 1
        await asyncio.sleep(0)
        if not opening:
            raise ProtocolError(WRONG_CODE)
        newcomer = AuthenticatedPeer(opening.decode(), opening.decode())
        if reason := admit(newcomer, self.ring):
            raise UsageError(reason)
        return newcomer

    def enter(self, names: list[str], host: str = "a", code: InvitationCode = CODE, confirms: bool = True) -> None:
        """Let all named machines try at once. A machine with an empty name has a wrong code."""

        async def attempt(name: str) -> None:
            channel = AsyncMock(**{"receive.side_effect": None if confirms else EOFError}) if name else None
            with suppress(EOFError):
                await self.group.attempt(channel, name.encode(), code, host, False)

        async def scenario() -> None:
            await asyncio.gather(*map(attempt, names))

        asyncio.run(scenario())


def test_concurrent_machines_do_not_exceed_places(monkeypatch: pytest.MonkeyPatch) -> None:
    room = Classroom(8, monkeypatch)
    room.enter(list("abcdefghij"))
    assert (list(room.group.names), room.group.is_finished) == (list("abcdefgh"), True)
    assert mentions(room.group.warning, "8 places")


def test_interrupted_machine_keeps_its_place(monkeypatch: pytest.MonkeyPatch) -> None:
    room = Classroom(2, monkeypatch)
    room.enter(["ann", "ann", "ann"])
    room.enter(["bob"], confirms=False)
    room.enter(["eve"])
    assert not room.group.is_finished
    room.enter(["bob"])
    assert (list(room.group.names), room.group.is_finished) == (["ann", "bob"], True)


def test_one_address_cannot_use_all_guesses(monkeypatch: pytest.MonkeyPatch) -> None:
    room = Classroom(8, monkeypatch)
    room.enter([""] * 100, "10.0.0.9")
    assert room.guesses == 24
    assert mentions(room.group.warning, "10.0.0.9")
    room.enter(["eve"], "10.0.0.9")
    room.enter(["ann"], "10.0.0.2")
    assert list(room.group.names) == ["ann"]


@pytest.mark.parametrize(("machines", "guesses"), [(8, 96), (4096, 500)])
def test_guesses_are_capped_for_each_code(machines: int, guesses: int, monkeypatch: pytest.MonkeyPatch) -> None:
    room = Classroom(machines, monkeypatch)
    for host in "abcdef":
        room.enter([""] * 130, host)
    assert room.guesses == guesses
    room.enter(["ann"], "g")
    room.enter(["bob"], "g", generate_long_code(CODE.number, is_group=True))
    assert list(room.group.names) == ["bob"]


@pytest.mark.system
def test_correct_codes_use_no_guess(monkeypatch: pytest.MonkeyPatch) -> None:
    room = Classroom(130, monkeypatch)
    for start in (0, 65):
        room.enter([str(start + index) for index in range(65)])
    assert room.group.is_finished


def test_ban_revokes_code(monkeypatch: pytest.MonkeyPatch) -> None:
    room = Classroom(8, monkeypatch)
    room.ring = RING.rotated(NetworkKey("class", b"k" * 32), banned=("e" * 52,))
    room.enter(["eve again"])
    assert (room.group.names, room.group.is_finished) == ({}, True)


@pytest.mark.parametrize("machines", [0, 4097, 2.5, "8"])
def test_invalid_number_of_machines_is_rejected(machines: int) -> None:
    create_network("class")
    with pytest.raises(UsageError, match=naming("machines", "4096")):
        invite(machines=machines)


@pytest.mark.waits(8)
def test_class_joins_with_one_command(tmp_path: Path) -> None:
    ring = create_network("class")
    with closing(invite(interface="127.0.0.1", machines=3)) as invitation, ExitStack() as stack:
        assert join(invitation.code).inviter is None  # the inviting machine uses no place
        arguments = ("network", "join", invitation.code, "--peer", invitation.addresses[0], "--name")
        ann, bob, cem = (stack.enter_context(Live(tmp_path / name, has_key=False)) for name in ("ann", "bob", "cem"))
        assert cem.command("create", "network", "create", "class").wait_for_exit() == 0
        joins = [pupil.command("join", *arguments, pupil.folder.name) for pupil in (ann, bob, cem)]
        assert [process.wait_for_exit() for process in joins] == [0, 0, 2]
        assert joins[2].logged("another key", "--replace")
        assert cem.command("replace", *arguments, "cem", "--replace").wait_for_exit() == 0
        assert invitation.wait(5.0 * SLACK)
        assert ann.command("again", *arguments, "ann").wait_for_exit() == 0
    assert (invitation.state, sorted(invitation.newcomer_names)) == ("used", ["ann", "bob", "cem"])
    assert mentions(invitation.outcome, "3 of 3")
    assert len(load_admissions(ring.name)) == 3
