"""Rotates a network's key and bans peers, for `p2pfl network` and the web page."""

import secrets
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import format_names, pluralize, printable
from p2pfl.protocol.membership.admissions import SIBLING, find_machine_peers
from p2pfl.protocol.membership.key_rotation import MAX_BANNED
from p2pfl.storage.keys.admissions import load_admissions
from p2pfl.storage.keys.identities import RunningLocalPeer, local_peer_ids, running_peers
from p2pfl.storage.keys.known_peers import known_peer_names, load_known_peers
from p2pfl.storage.keys.network_keys import store_ring
from p2pfl.trust.network_key import GRID_PURPOSE, KEY_BYTES, KeyRing, NetworkKey, companion_network_name
from p2pfl.types import PeerId

KEY_ADOPTION_TIMEOUT_S = 5.0  # time allowed for the peers on this machine to adopt a new key
MAX_LINKED_BANS = 15  # per ban; a higher limit lets one machine use up more of the network's `MAX_BANNED`
_MIN_ID_PREFIX = 4  # minimum length of an id prefix

BAN_CAVEAT = "The banned peer keeps all data that it has already received."
BAN_CONSEQUENCES = (
    "The banned peer can no longer take part, even with a valid key, and receives no new models or query results.",
    f"The ban includes up to {MAX_LINKED_BANS} other names under which that machine is known to take part.",
    BAN_CAVEAT,
    "Members that are online receive a new key automatically. Members that are offline now must be invited again.",
    "This cannot be undone.",
)


@dataclass(frozen=True)
class KeyChangeResult:
    """The result of a key change: the new key ring and the local peers that distribute it.

    Attributes:
        local_peers: The names of the peers that are running on this machine.
        updated_peers: The names of the running peers that already use the new key.
        banned: The names of the peers that this change has banned, by ID.
        left_out: The names of the banned machine's peers that exceeded the limits and are not banned, by ID.
    """

    ring: KeyRing
    local_peers: tuple[str, ...]
    updated_peers: frozenset[str]
    banned: Mapping[PeerId, str]
    left_out: Mapping[PeerId, str]

    def describe_linked_bans(self, peer: PeerId) -> str:
        """Return sentences on the other peers of the banned `peer`'s machine, or "" if there are none."""
        sentences = []
        if names := sorted(name for other, name in self.banned.items() if other != peer):
            included = format_names(names, MAX_LINKED_BANS, conjunction="and")
            sentences.append(f"The ban includes {included}, on the same machine.")
        if self.left_out:
            if len(self.ring.banned) < MAX_BANNED:
                limit = f"one ban includes at most {MAX_LINKED_BANS} linked peers"
                fix = "ban it too"
            else:
                limit = f"the network has reached its limit of {MAX_BANNED} bans"
                fix = "create a new network"
            sentences.append(
                f"The ban leaves out {pluralize(len(self.left_out), 'peer')} of that machine "
                f"({format_names([*self.left_out.values()])}), because {limit}. A peer that is left out receives the "
                f"new key if it is online. If  p2pfl peers  lists one, {fix}."
            )
        return " ".join(sentences)


def change_key(ring: KeyRing, banned: PeerId | None = None, connected: Collection[PeerId] = ()) -> KeyChangeResult:
    """Generate and store a new network key, then wait a few seconds for running local peers to adopt it.

    Args:
        banned: A peer to ban, together with up to `MAX_LINKED_BANS` other peers of its machine. All earlier keys are
            then rejected, because that machine has them.
        connected: The members that are known to be online. They are the first of the linked peers to be banned.

    Raises:
        UsageError: If the network has no room for another ban, or the key folder is not writable.
    """
    candidates = [] if banned is None else _ban_candidates(ring, banned, connected)
    capacity = min(1 + MAX_LINKED_BANS, MAX_BANNED - len(ring.banned))
    if candidates and capacity < 1:
        raise UsageError(
            f"network {ring.name!r} would exceed the limit of {MAX_BANNED} banned peers. Create a new network instead."
        )
    new_bans, left_out = candidates[:capacity], candidates[capacity:]
    known_names = all_peer_names(ring.name)
    names = {peer: printable(known_names.get(peer, peer[:8])) for peer in candidates}
    new_ring = ring.rotated(NetworkKey(ring.name, secrets.token_bytes(KEY_BYTES)), new_bans)
    new_ring = store_ring(new_ring if banned is None else new_ring.without_former())
    local_peers = running_peers(ring.name)
    return KeyChangeResult(
        new_ring,
        tuple(peer.name for peer in local_peers),
        frozenset(_wait_for_adoption(new_ring, local_peers)),
        banned={peer: names[peer] for peer in new_bans},
        left_out={peer: names[peer] for peer in left_out},
    )


def _ban_candidates(ring: KeyRing, peer: PeerId, connected: Collection[PeerId]) -> list[PeerId]:
    """List a machine's peers that are not banned yet: `peer`, the connected ones, then the most recently seen."""
    # Running peers store their current members at the start of these lists.
    lists = [load_known_peers(name) for name in (ring.name, companion_network_name(ring.name, GRID_PURPOSE))]
    recent = [known.peer for row in zip_longest(*lists) for known in row if known is not None]
    unbanned = _machine_peers(ring.name, peer) - ring.banned
    ordered = dict.fromkeys((peer, *sorted(connected), *recent, *sorted(unbanned)))
    return [candidate for candidate in ordered if candidate in unbanned]


def _machine_peers(network: str, peer: PeerId) -> set[PeerId]:
    """Return a remote peer and the peers that are linked to it as being on its machine.

    Links through this machine's own identities do not count, because every copy of its disk has these identities.
    """
    return find_machine_peers(load_admissions(network), peer, excluded=set(local_peer_ids(network).values()))


def all_peer_names(network: str) -> Mapping[PeerId, str]:
    """Return the names of all peers of a network that this machine knows, including local peers, by peer id."""
    admissions = load_admissions(network)
    admitted_names = {admission.by: admission.by_name for admission in admissions} | {
        admission.peer: admission.name for admission in admissions if admission.way != SIBLING
    }
    return (
        admitted_names
        | known_peer_names(network)
        | {peer_id: name for name, peer_id in local_peer_ids(network).items()}
    )


def peer_to_ban(ring: KeyRing, peer: str) -> PeerId:
    """Return the id of the peer to ban, given its full id, a prefix of a known id, or a known name.

    Raises:
        UsageError: If no peer or several machines match, or the peer belongs to this machine or is already banned.
    """
    names = all_peer_names(ring.name)
    is_full_id = len(peer) == 52 and all(letter in "abcdefghijklmnopqrstuvwxyz234567" for letter in peer)
    matches = {peer} if is_full_id else {peer_id for peer_id, name in names.items() if name == peer}
    if not matches and len(peer) >= _MIN_ID_PREFIX:
        matches = {peer_id for peer_id in names if peer_id.startswith(peer.lower())}
    if not matches:
        raise UsageError(
            f"no peer {peer!r} is known in network {ring.name!r}. Run  "
            f"{command_line('peers', '--network', ring.name, '--json')}  to find the peer's full id, and pass that id."
        )
    peer_id = min(matches - ring.banned or matches)
    if not matches <= _machine_peers(ring.name, peer_id):
        candidates = ", ".join(f"{match[:12]} ({names[match]})" for match in sorted(matches))
        raise UsageError(f"{peer!r} matches several peers: {candidates}. Pass more characters of the peer id.")
    if peer_id in local_peer_ids(ring.name).values():
        raise UsageError(
            f"cannot ban {peer!r}, because that peer belongs to this machine. Stop the peer or remove the network "
            "instead."
        )
    if peer_id in ring.banned:
        raise UsageError(f"{peer_id} is already banned from network {ring.name!r}")
    return peer_id


def _wait_for_adoption(ring: KeyRing, local_peers: Sequence[RunningLocalPeer]) -> set[str]:
    """Wait a few seconds for the running peers to adopt the new key, and return the names of the peers that did."""
    names = {peer.name for peer in local_peers}
    deadline = time.monotonic() + KEY_ADOPTION_TIMEOUT_S
    while True:
        current = {peer.name: peer for peer in running_peers(ring.name)}
        updated = {
            name
            for name in names & current.keys()
            if current[name].tag == ring.key.tag and current[name].banned >= len(ring.banned)
        }
        if updated == names & current.keys() or time.monotonic() > deadline:
            return updated
        time.sleep(0.1)  # poll, since other processes do not signal changes to their files
