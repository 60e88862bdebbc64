"""Describes whom or what a peer waits for, what it has seen so far, and what its user can do."""

from collections.abc import Iterable
from dataclasses import dataclass

from p2pfl.printable import format_names, pluralize, without_period
from p2pfl.protocol.messages import ModelReady
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.starting.schema_agreement import have_same_schema
from p2pfl.types import PeerId

_MAX_NAMES = 5
_DEFAULT_MIN_PEERS = 2
_SLOW_PEER_ADVICE = "A slow machine or link only needs more time. Otherwise, check the output there."


@dataclass(frozen=True)
class Wait:
    """A situation in which a peer cannot continue by itself.

    Attributes:
        state: The lifecycle state.
        round: The zero-based round, or None outside the rounds. The peer makes progress if it or `state` changes.
        text: The explanation for the user. It omits the round, so that the same cause always has the same text.
    """

    state: str
    round: int | None
    text: str


def find_wait(peer: PeerComponents, phase: str) -> Wait | None:
    """Return what a peer waits for, or None if it is computing or has left. `phase` is as in `StateChanged`."""
    lifecycle = peer.lifecycle
    if lifecycle.state == "left" or _is_computing(peer, phase):
        return None
    text = lifecycle.attached.waiting_reason() or _explain_state(peer, phase)
    if not text:
        return None
    round = lifecycle.rounds_done if lifecycle.state == "running" else None
    return Wait(lifecycle.state, round, f"{without_period(text)}.")


def _is_computing(peer: PeerComponents, phase: str) -> bool:
    lifecycle = peer.lifecycle
    if lifecycle.state != "running" or lifecycle.attached.review is not None:
        return False
    if phase == "mixing" and isinstance(lifecycle.rounds, SynchronousRound):
        return lifecycle.rounds.next_deadline() is None  # a secure sum can wait for replies in this phase
    return phase in ("training", "mixing")


def _explain_state(peer: PeerComponents, phase: str) -> str:
    match peer.lifecycle.state:
        case "lobby":
            return _explain_lobby(peer)
        case "joining":
            return _explain_joining(peer)
        case "running":
            return f"waiting for {_awaited_in_round(peer, phase)}. {_describe_links(peer)} {_SLOW_PEER_ADVICE}"
        case "observer":
            return "this peer only observes the run, because its model differs. Restart it with the network's model."
        case _:
            return _explain_end(peer)


def _explain_lobby(peer: PeerComponents) -> str:
    """Return a message that names the first thing that a peer in the lobby is still waiting for."""
    lobby = peer.lobby
    me = peer.table.me.peer
    others = (member.peer for member in peer.table if member.state in ("lobby", "member") and member.peer != me)
    found = [other for other in others if peer.introducer.is_present(other)]
    missing_count = _min_peers(peer) - 1 - len(found)
    if missing_count > 0 and lobby.running is None:
        return _explain_missing_peers(peer, found, missing_count)
    seen = f"Found {_names(peer, found, 'no other peer')}."
    if lobby.prepared is None:
        return f"waiting for this peer's own model. {seen} Unless a warning names a cause, it only needs more time."
    if lobby.running is None:
        if unready := [other for other in found if other not in lobby.ready_messages]:
            return f"waiting for {_names(peer, unready)} to load the data and build a model. {seen} {_SLOW_PEER_ADVICE}"
        own = lobby.ready_message(lobby.prepared)
        if differing := [other for other in found if not _are_compatible(own, lobby.ready_messages[other])]:
            return (
                f"waiting for {_names(peer, differing)} to agree on the settings, the data schema and the model. "
                f"{seen} Check the output there, and start all peers with the same options."
            )
    return f"waiting for the run to start. {seen} This peer is ready, so check the output of the others."


def _min_peers(peer: PeerComponents) -> int:
    if peer.lobby.prepared is not None:
        return peer.lobby.prepared.rules.min_peers
    requested = peer.lifecycle.settings.get("min_peers")
    return requested if isinstance(requested, int) else _DEFAULT_MIN_PEERS


def _are_compatible(own: ModelReady, theirs: ModelReady) -> bool:
    return (own.fingerprint, own.layout) == (theirs.fingerprint, theirs.layout) and have_same_schema(own, theirs)


def _explain_missing_peers(peer: PeerComponents, found: list[PeerId], missing_count: int) -> str:
    if found:
        advice = f"Found {_names(peer, found)}. Start more peers, or restart all with a lower --min-peers."
    else:
        advice = "No other peer has joined. Start one with the same network key."
    return (
        f"waiting for {pluralize(missing_count, 'more peer')}. {advice} If a running peer is not found, pass "
        "--peer HOST:PORT, or run 'p2pfl doctor'."
    )


def _explain_joining(peer: PeerComponents) -> str:
    members = _connected_members(peer)
    if not members:
        return (
            "waiting to join the run, but none of its members is connected. Check that they are still running, and "
            "run 'p2pfl doctor'."
        )
    request = "admit this peer to the run" if peer.table.me.since is None else "send the run's current model"
    return (
        f"waiting for a member to {request}. {_describe_links(peer)} A peer joins at the start of a later round, so "
        "long rounds only need more time. Otherwise, check the members' output."
    )


def _awaited_in_round(peer: PeerComponents, phase: str) -> str:
    rounds = peer.lifecycle.rounds
    if not isinstance(rounds, SynchronousRound):
        return "a neighbor to exchange models with this peer"
    if peer.lifecycle.attached.review is not None:
        return f"{_names(peer, _members_up_to(peer, rounds.round - 1))} to report on this round"
    if phase == "waiting":
        return f"{_names(peer, _members_up_to(peer, rounds.round - MAX_ROUNDS_AHEAD))} to catch up"
    if phase == "mixing":
        return "the neighbors to unmask the secure sum"
    return f"a model from {_names(peer, filter(peer.links.is_connected, rounds.pending_sources), 'a neighbor')}"


def _explain_end(peer: PeerComponents) -> str:
    if peer.lifecycle.is_ready_to_leave:
        return ""  # the run is over, and the extension that keeps the peer may be computing
    unfinished = [member for member in _connected_members(peer) if not peer.progress.all_done([member])]
    return (
        f"this peer has finished training, and is waiting for {_names(peer, unfinished)} to finish. "
        f"{_describe_links(peer)} {_SLOW_PEER_ADVICE}"
    )


def _connected_members(peer: PeerComponents) -> list[PeerId]:
    members = peer.messenger.connected_members()
    return [member.peer for member in members if member.state == "member" and member.peer != peer.table.me.peer]


def _members_up_to(peer: PeerComponents, round: int) -> list[PeerId]:
    return [member for member in _connected_members(peer) if peer.progress.last_round(member) <= round]


def _describe_links(peer: PeerComponents) -> str:
    return f"Connected to {_names(peer, _connected_members(peer), 'no member')}."


def _names(peer: PeerComponents, others: Iterable[PeerId], if_empty: str = "the other members") -> str:
    names = sorted(map(peer.disseminator.display_name, others))
    return format_names(names, _MAX_NAMES, conjunction="and") or if_empty
