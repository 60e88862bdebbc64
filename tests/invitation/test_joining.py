"""Tests that an invitation code hands the network key to another machine, once, over loopback."""

import time
from contextlib import closing

import pytest

from p2pfl.errors import UsageError
from p2pfl.invitation.inviting import invite
from p2pfl.invitation.joining import join
from p2pfl.network.discovery.candidates import NoDiscovery
from p2pfl.storage.keys.identities import load_or_create_identity
from p2pfl.storage.keys.network_keys import create_network, load_key_ring
from p2pfl.trust.network_key import NetworkKey
from tests.support.announcements import LOOPBACK
from tests.support.messages import naming
from tests.support.slack import SLACK


@pytest.fixture
def invitation(monkeypatch):
    """An invitation to the network "home", which neither uses mDNS nor delays its replies."""
    monkeypatch.setattr("p2pfl.invitation.inviting.MdnsDiscovery", lambda *_, **__: NoDiscovery())
    monkeypatch.setattr("p2pfl.invitation.inviting._NUMBER_SCAN_S", 0)
    monkeypatch.setattr("p2pfl.invitation.channel._REPLY_DELAY_S", 0.001)
    create_network("home")
    ring = load_key_ring("home")  # the inviter keeps it when a test switches to the newcomer's home folder
    monkeypatch.setattr("p2pfl.invitation.handover.load_key_ring", lambda network: ring)
    with closing(invite("home", interface=LOOPBACK)) as invitation:
        yield invitation


def test_code_hands_the_key_to_another_machine(invitation, tmp_path, monkeypatch):
    key = load_key_ring("home").key
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "bob"))
    join(invitation.code, name="bob", interface=LOOPBACK, peer=invitation.addresses[0])
    assert load_key_ring("home").key == key
    assert invitation.wait(5 * SLACK)
    assert (invitation.state, invitation.newcomer_name) == ("used", "bob")


def test_banned_peer_gets_no_key(invitation, tmp_path, monkeypatch):
    ring = load_key_ring("home")
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "bob"))
    ring = ring.rotated(NetworkKey("home", bytes(32)), banned=(load_or_create_identity("home", "bob").peer,))
    monkeypatch.setattr("p2pfl.invitation.handover.load_key_ring", lambda network: ring)
    with pytest.raises(UsageError, match=naming("banned", "'home'")):
        join(invitation.code, name="bob", interface=LOOPBACK, peer=invitation.addresses[0])
    assert load_key_ring("home") is None


def test_code_expires_after_ten_minutes(invitation):
    assert invitation.expires_at - time.time() == pytest.approx(600, abs=30)


def test_wrong_code_gets_no_key_and_ends_the_invitation(invitation, tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "bob"))
    start, _, word = invitation.code.rpartition("-")
    wrong_code = f"{start}-{'maple' if word == 'violin' else 'violin'}"
    with pytest.raises(UsageError, match=naming(wrong_code, "not the correct code")):
        join(wrong_code, name="bob", interface=LOOPBACK, peer=invitation.addresses[0])
    assert load_key_ring("home") is None
    assert invitation.wait(5 * SLACK)
    assert invitation.state == "spent"
