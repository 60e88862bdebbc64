"""The console tab that lists the members of this machine's networks, and invites or bans members."""

import asyncio
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Any

from p2pfl.desk.shared.console_tab import ConsoleContext, TabAction
from p2pfl.errors import P2pflError, UsageError
from p2pfl.grid.node.key_distribution import change_and_distribute_key
from p2pfl.limits import DEFAULT_INVITATION_MINUTES
from p2pfl.live.access.key_changes import BAN_CONSEQUENCES, all_peer_names, change_key, peer_to_ban
from p2pfl.page.network_scanner import NetworkScanner
from p2pfl.printable import printable
from p2pfl.storage.keys.admissions import describe_admissions, group_by_admitted_peer, load_admissions
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.storage.keys.known_peers import known_peer_names
from p2pfl.storage.keys.network_keys import create_network, load_key_ring, networks
from p2pfl.trust.network_key import KeyRing
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.invitation.inviting import Invitation

_INVITATION_SEARCH_S = 2.0  # duration of each search for open invitations
_MAX_LISTED_MEMBERS = 200  # members listed per network, online members first


class PeopleTab:
    """The console tab for creating and joining networks and for managing their members."""

    def __init__(self, context: ConsoleContext) -> None:
        self._context = context
        self._nearby_networks = NetworkScanner(context.interface, context.peers)
        self._invitation: Invitation | None = None
        self._lock = threading.Lock()
        self.actions: Mapping[str, TabAction] = {
            "make": self._create_network,
            "invite": self._invite,
            "withdraw": self._cancel_invitation,
            "look": self._find_invitations,
            "join": self._join,
            "shut_out": self._ban,
        }

    def state(self) -> Mapping[str, Any]:
        """Return the networks of this machine, their members and the current invitation as JSON values.

        Returns:
            A dict with these keys:

            - "machine": The default name of this machine's peers.
            - "networks": A list of {name, people, more}, where "more" is the number of members that are not listed.
              Each member is {id, name, here, present, doing, let_in, out}: "here" marks a local peer, "present" an
              online peer and "out" a banned peer. "doing" is the peer's state, and "let_in" describes who invited it.
            - "invitation": None, or the attributes of `Invitation` that the page shows. "minutes" is the remaining
              time, and "steps" are the instructions for joining.
            - "shutting_out": Sentences that explain the consequences of a ban.
            - "trouble": The error message if the networks cannot be read or searched, or "".
        """
        nearby, error_message = self._nearby_networks.snapshot()
        online_members = {network["name"]: network["members"] for network in nearby}
        try:
            network_states = [_network_state(ring, online_members.get(ring.name, [])) for ring in networks()]
        except P2pflError as error:
            network_states, error_message = [], str(error)
        return {
            "machine": socket.gethostname().partition(".")[0],
            "networks": network_states,
            "invitation": self._invitation_state(),
            "shutting_out": BAN_CONSEQUENCES,
            "trouble": error_message,
        }

    def close(self) -> None:
        """Cancel any open invitation and stop polling the networks for members."""
        self._cancel_invitation({})
        self._nearby_networks.close()

    # Actions

    def _create_network(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Create a network with the payload's "name", replacing spaces with dashes."""
        name = "-".join(_string_field(payload, "name").split())
        if not name:
            raise UsageError("the network name is empty. Enter a name, such as 'clinics'.")
        return {"network": create_network(name).name}

    def _invite(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Invite the payload's "machines" to its "network" for "minutes", replacing any previous invitation."""
        from p2pfl.invitation.inviting import invite

        network = _requested_key_ring(payload).name
        self._cancel_invitation({})
        machines, minutes = payload.get("machines", 1), payload.get("minutes", DEFAULT_INVITATION_MINUTES)
        if not isinstance(minutes, int | float):
            raise UsageError("the field 'minutes' must be a number")
        invitation = invite(network, interface=self._context.interface, machines=machines, minutes=minutes)
        with self._lock:
            self._invitation, previous = invitation, self._invitation
        if previous is not None:  # two browser tabs sent the action concurrently
            previous.close()
        return {}

    def _cancel_invitation(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Cancel the current invitation and remove it from the tab."""
        with self._lock:
            invitation, self._invitation = self._invitation, None
        if invitation is not None:
            invitation.close()
        return {}

    def _find_invitations(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Search for open invitations from other machines, and return the number that starts each code as "open"."""
        from p2pfl.invitation.joining import find_invitations

        invitations = find_invitations(self._context.interface, _INVITATION_SEARCH_S)
        invitation = self._invitation
        local_numbers = set() if invitation is None else {invitation.number}
        return {"open": sorted({open_invitation.number for open_invitation in invitations} - local_numbers)}

    def _join(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Join a network with an invitation code, and return the network's name.

        The payload contains the "code", the inviting machine's address as "peer" (optional), and "again", which allows
        replacing the key of a network that this machine has already joined.
        """
        from p2pfl.invitation.joining import join_by_code

        code = _string_field(payload, "code")
        if not code:
            raise UsageError(
                "the invitation code is empty. Enter the code that you got from a member, such as 7-maple-violin."
            )
        peer, replace_key = _string_field(payload, "peer") or None, payload.get("again") is True
        ring = join_by_code(code, interface=self._context.interface, peer=peer, replace=replace_key)
        return {"network": ring.name}

    def _ban(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Permanently ban the machine of the peer "id" from "network", and return the consequences as "told"."""
        ring = _requested_key_ring(payload)
        peer = peer_to_ban(ring, _string_field(payload, "id"))
        context = self._context
        key_change, updated_peers = asyncio.run(
            change_and_distribute_key(ring.name, partial(change_key, ring, peer), context.interface, context.peers)
        )
        messages = [
            f"{key_change.banned[peer]} was banned from {ring.name}.",
            key_change.describe_linked_bans(peer),
            _describe_key_distribution(len(updated_peers - set(local_peer_ids(ring.name).values()))),
        ]
        return {"told": [message for message in messages if message]}

    def _invitation_state(self) -> Mapping[str, Any] | None:
        invitation = self._invitation
        if invitation is None:
            return None
        return {
            "network": invitation.network,
            "code": invitation.code,
            "machines": invitation.machines,
            "progress": invitation.progress,
            "line": invitation.line,
            "note": printable(invitation.note),
            "minutes": max(0, ceil((invitation.expires_at - time.time()) / 60)),
            "state": invitation.state,
            "steps": invitation.instructions,
            "addresses": invitation.addresses,
            "outcome": printable(invitation.outcome),
        }


def _describe_key_distribution(num_updated: int) -> str:
    """Return a message that reports how many other members received the new network key after a ban."""
    if not num_updated:
        return "No other member is online, so all other members must be invited again with a new code."
    subject = "The other online member has" if num_updated == 1 else f"The {num_updated} other online members have"
    return f"{subject} received the new key. Members that are offline now must be invited again with a new code."


def _string_field(payload: Mapping[str, Any], name: str) -> str:
    """Return a string field of an action's payload without surrounding whitespace."""
    value = payload.get(name, "")
    if not isinstance(value, str):
        raise UsageError(f"the field {name!r} must be a string")
    return value.strip()


def _requested_key_ring(payload: Mapping[str, Any]) -> KeyRing:
    """Return the key ring of the network named in an action's payload, or raise `UsageError`."""
    name = _string_field(payload, "network")
    ring = load_key_ring(name)
    if ring is None:
        raise UsageError(
            f"this machine is no longer a member of network {name}. Join it again with an invitation code."
        )
    return ring


def _network_state(ring: KeyRing, members: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the current, former and invited members of a network as JSON values for the console."""
    online = {item["id"]: item for item in members if item["id"]}
    local_ids = set(local_peer_ids(ring.name).values())
    admissions = group_by_admitted_peer(load_admissions(ring.name))
    names: dict[PeerId, str] = {**dict.fromkeys(ring.banned, ""), **all_peer_names(ring.name)}
    names |= {id: item["name"] for id, item in online.items()}

    # Hide peers that this machine has never seen and that only banned peers claim to have invited: they may be fake.
    unverified = {id for id, records in admissions.items() if all(item.by in ring.banned for item in records)}
    unverified -= {*known_peer_names(ring.name), *online, *ring.banned}
    # List only one local peer, preferring a peer that does more than search for datasets.
    online_local_ids = local_ids & online.keys()
    local_id = min(online_local_ids, key=lambda id: (online[id]["state"] == "looks", names[id]), default=None)
    hidden_ids = (local_ids | unverified) - {local_id}

    people = [
        {
            "id": id,
            "name": printable(name) or id[:8],
            "here": id in local_ids,
            "present": id in online,
            "doing": online[id]["state"] if id in online else "",
            "let_in": describe_admissions(admissions.get(id, ())),
            "out": id in ring.banned,
        }
        for id, name in names.items()
        if id not in hidden_ids
    ]
    # Banned members come last. Otherwise online members come first, starting with this machine, and then by name.
    people.sort(
        key=lambda item: (item["out"], not item["present"], not item["here"], str(item["name"]).lower(), item["id"])
    )
    return {
        "name": ring.name,
        "people": people[:_MAX_LISTED_MEMBERS],
        "more": max(0, len(people) - _MAX_LISTED_MEMBERS),
    }
