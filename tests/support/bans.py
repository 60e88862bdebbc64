"""Bans a member as `p2pfl network ban` does, without waiting for the running peers."""

import secrets

import pytest

from p2pfl.live.access.credentials import require_key_ring
from p2pfl.storage.keys.admissions import record_admission
from p2pfl.storage.keys.network_keys import store_ring
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KEY_BYTES, NetworkKey
from p2pfl.types import PeerId

STRANGER = "x" * 52  # the ID of a member that takes part in nothing


def store_ban(network: str, peer: PeerId) -> None:
    """Store a ban and a new key in the current home folder."""
    new_key = NetworkKey(network, secrets.token_bytes(KEY_BYTES))
    store_ring(require_key_ring(network).rotated(new_key, (peer,)).without_former())


def store_link(network: str, first: tuple[str, Identity], second: tuple[str, Identity]) -> None:
    """Store the records with which two (name, identity) pairs state that they are on one machine."""
    record_admission(network, second[1].peer, second[0], inviter=first[1], inviter_name=first[0], way="machine")
    record_admission(network, first[1].peer, first[0], inviter=second[1], inviter_name=second[0], way="sibling")


def notice_bans_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the peers and nodes of this process check the stored keys often."""
    monkeypatch.setattr("p2pfl.live.access.credentials._POLL_INTERVAL_S", 0.02)
