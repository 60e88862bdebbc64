"""Verifies the signatures in messages from other peers and routes each message to the responsible component."""

from p2pfl.errors import ProtocolError
from p2pfl.events import Refusal, ShareRejected
from p2pfl.protocol.extension.hooks import EXTENSION_TOKEN
from p2pfl.protocol.messages import (
    Ack,
    ExchangeAck,
    Extension,
    Goodbye,
    Join,
    LedgerUpdate,
    MemberRecord,
    MembershipUpdate,
    Message,
    ModelOffer,
    ModelReady,
    OfferDeclined,
    Ping,
    Probe,
    ProgressUpdate,
    RejectionNotice,
    ShareCounted,
    ShareWithheld,
    SignedLedgerHead,
    SnapshotRequest,
    Start,
    Suspicion,
    UnmaskRequest,
    UnmaskResponse,
)
from p2pfl.protocol.participant import Close, Effect, Emit, LinkId, MessageReceived, Send
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.peer.connections import (
    apply_membership_changes,
    handle_handshake,
    handle_join_request,
    merge_member_records,
)
from p2pfl.protocol.peer.provenance_exchange import PROVENANCE
from p2pfl.protocol.rounds.frontier import ROUND_CLAIMS
from p2pfl.protocol.rounds.pairwise.round import PairwiseRounds
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.starting.connectivity_check import CONNECTIVITY_QUERY, CONNECTIVITY_REPLY
from p2pfl.protocol.starting.introducer import (
    INTRODUCTION,
    INTRODUCTION_REQUEST,
    RUN_QUERY,
    UNREACHABLE_PEERS,
    decode_introduction,
)
from p2pfl.protocol.starting.lobby_gossip import decode_lobby_notice, expand_start
from p2pfl.reasons import SHARE
from p2pfl.types import PeerId

_LEDGER_ROLLBACK_ERROR = (
    "{} has received models that are missing from this peer's privacy ledger, so the ledger was rolled back or is a "
    "copy. Restore the latest ledger. Only if it is lost, run 'p2pfl privacy rebuild', which counts every privacy "
    "budget as spent."
)

# Reasons for declining an offer that concern timing or routing, and do not indicate a problem with the model.
_TRANSIENT_REASONS = frozenset(
    {"late", "missing", "in doubt", "busy", "foreign", "no sum", "gap", "view mismatch", "other masks", "second share"}
)


def absorb_duplicate(components: PeerComponents, event: MessageReceived, now: float) -> bool:
    """Return whether a message only repeats known gossip, as most do in a large network. It still shows liveness."""
    match event.message:
        case Suspicion() as suspicion:
            is_known = components.prober.verdicts.is_known(suspicion)
        case MembershipUpdate() as update:
            is_known = components.table.is_large and components.gossip.is_known(update)
        case _:
            return False
    sender = components.sender(event.link)
    if not is_known or sender is None or components.links.active_link(sender) != event.link:
        return False
    components.prober.record_activity(sender, now)
    return True


def dispatch(components: PeerComponents, link: LinkId, message: Message, now: float) -> list[Effect]:
    """Route an incoming message to its handler. A connection's first message must be a hello or a rejection."""
    if isinstance(message, RejectionNotice):
        if (
            message.reason == "duplicate identity"
            and components.disseminator.duplicate_addresses
            and components.links.is_open(link)
        ):
            # Do not trust the claim. Dial the other address, where a real duplicate must prove that it has this key.
            components.links.dial_once(
                components.disseminator.duplicate_addresses[0], components.disseminator.duplicate_addresses, now
            )
    elif (sender := components.sender(link)) is not None and components.links.active_link(sender) == link:
        components.prober.record_activity(sender, now)  # only a message on the active connection shows that it works
    return components.receive(
        link,
        message,
        now,
        lambda handshake: handle_handshake(components, handshake, now),
        lambda peer: _handle_peer_message(components, link, peer, message, now),
    )


def _handle_peer_message(
    components: PeerComponents, link: LinkId, peer: PeerId, message: Message, now: float
) -> list[Effect]:
    """Handle a message from a peer that has completed the handshake, according to the message type."""
    lifecycle, starter = components.lifecycle, components.starter
    match message:
        case ModelReady():
            components.lobby.record_ready(peer, message)
            forwarded = components.introducer.on_ready(peer, message)
            return forwarded + starter.warn_if_same_data(peer, message.data) + starter.update_lobby(now)
        case Start():
            return _handle_start(components, link, message, now)
        case Join():
            return starter.warn_if_same_data(peer, message.data) + handle_join_request(components, peer, message)
        case SnapshotRequest():
            return lifecycle.handle_snapshot_request(peer, message)
        case MembershipUpdate(members):
            return merge_member_records(components, members, link, now)
        case ProgressUpdate(round, finished, delayed):
            components.progress.record_round(peer, round)
            if lifecycle.rounds is not None:
                lifecycle.rounds.on_peer_round(peer, round, is_delayed=delayed)
            if finished and (effects := lifecycle.handle_member_finished(peer, round)):
                return effects
            if lifecycle.state == "lobby" and components.lobby.running is None:
                return components.introducer.request_run_details(peer, now)
            return lifecycle.resume_if_others_caught_up(now) + lifecycle.leave_if_neighbors_done()
        case Extension(kind, body) if kind == PROVENANCE:
            components.provenance.on_update(link, body)
            return []
        case ModelOffer():
            components.provenance.on_offer(link)
            return _handle_offer(components, peer, message, now)
        case LedgerUpdate():
            return _handle_ledger(components, link, peer, message)
        case SignedLedgerHead() if components.ledgers.proves_rollback(message):
            components.ledgers.rollback_proof = message
            return lifecycle.fail(_LEDGER_ROLLBACK_ERROR.format(components.disseminator.display_name(peer)))
        case Ping() | Ack() | Probe() | Suspicion():
            return components.prober.handle_message(peer, message, now)
        case Extension():
            try:
                return _handle_extension(components, peer, message, now)
            except ProtocolError as error:
                return components.messenger.reject(link, error)
        case Goodbye(me, refusal):
            if refusal:
                components.lobby.schema_negotiation.record_refusal(me.name, refusal)
            return [*map(Emit, components.lobby.pop_warnings()), *_handle_goodbye(components, link, me, now)]
        case _:  # model exchange messages; unknown ones are ignored
            return _handle_model_message(components, peer, message, now)


def _handle_extension(components: PeerComponents, peer: PeerId, message: Extension, now: float) -> list[Effect]:
    """Handle an extension message about introductions, connectivity checks, the run or its rounds.

    Other kinds are passed to the peer's extensions, which ignore those that they do not know.
    """
    run = components.lobby.running
    match message.kind:
        case kind if kind == INTRODUCTION:
            return _handle_introduction(components, peer, message.body, now)
        case kind if kind in (UNREACHABLE_PEERS, INTRODUCTION_REQUEST):
            return components.introducer.on_introduction_request(kind, peer, message.body)
        case kind if kind in (CONNECTIVITY_QUERY, CONNECTIVITY_REPLY):
            components.connectivity_check.on_message(kind, peer, message.body)
            return components.starter.update_lobby(now)
        case kind if kind == RUN_QUERY and run is not None:
            return components.messenger.send(peer, components.lifecycle.announcer.start_message(peer))
        case kind if kind == ROUND_CLAIMS:
            components.frontier.receive(peer, message.body, now)
        case kind:
            for extension in components.extensions:
                extension.on_message(peer, kind, message.body)
    return []


def _handle_model_message(components: PeerComponents, peer: PeerId, message: Message, now: float) -> list[Effect]:
    """Handle a message about offered or requested models. It is ignored until this peer has entered a run."""
    rounds = components.lifecycle.rounds
    match message:
        case _ if rounds is None:
            return []
        case OfferDeclined():
            rounds.on_declined(peer, message)
            return _report_declined_offer(components, peer, message)
        case ExchangeAck() if isinstance(rounds, PairwiseRounds):
            return rounds.on_exchange_ack(peer, message, now)
        case _ if isinstance(rounds, SynchronousRound):
            return _handle_share_message(rounds, peer, message, now)
        case _:
            return []


def _report_declined_offer(components: PeerComponents, peer: PeerId, declined: OfferDeclined) -> list[Effect]:
    """Emit a `Refusal` event if a neighbor declined this peer's model because of a problem with the model."""
    if declined.reason not in SHARE or declined.reason in _TRANSIENT_REASONS:
        return []
    round = components.lifecycle.round
    refusal = Refusal(peer=components.table.me.peer, what="offer", reason=declined.reason, other=peer, round=round)
    return [Emit(refusal)]


def _handle_share_message(rounds: SynchronousRound, peer: PeerId, message: Message, now: float) -> list[Effect]:
    """Handle a neighbor's message about the model shares of a synchronous round."""
    match message:
        case UnmaskRequest():
            return rounds.on_unmasking_request(peer, message)
        case UnmaskResponse():
            return rounds.on_unmasking_reply(peer, message)
        case ShareCounted(round):
            rounds.on_acknowledged(peer, round)
        case ShareWithheld(round):
            return rounds.on_withheld(peer, round, now)
    return []  # other messages are ignored


def _handle_ledger(components: PeerComponents, link: LinkId, peer: PeerId, ledger: LedgerUpdate) -> list[Effect]:
    """Verify a peer's privacy ledger. If it contradicts a head that the peer signed earlier, send that head back."""
    try:
        earlier_head = components.ledgers.verify_remote_ledger(
            components.member_record(peer), ledger, components.links.active_link(peer) != link
        )
    except ProtocolError as error:
        return components.messenger.reject(link, error)
    return [] if earlier_head is None else [Send(link, earlier_head)]


def _handle_goodbye(components: PeerComponents, link: LinkId, record: MemberRecord, now: float) -> list[Effect]:
    """Merge the final member record of a departing peer, and close the connection."""
    effects = merge_member_records(components, (record,), link, now)
    stored = components.table.get(record.peer)
    if stored is not None and stored.state == "left":
        components.progress.mark_done(record.peer)
        components.links.remove_target(record.peer)
    return [*effects, Close(link, "goodbye")]


def _handle_start(components: PeerComponents, link: LinkId, start: Start, now: float) -> list[Effect]:
    """Handle a `Start` message, which announces that a run is starting or in progress.

    A peer in the lobby adopts the run. Any other peer only merges the member records.
    """
    try:
        components.messenger.validate_settings(start.running.settings)
    except ProtocolError as error:
        return components.messenger.reject(link, error)
    if components.lifecycle.state != "lobby":
        return merge_member_records(components, start.members, link, now)
    sender = components.links.remote_peer(link)
    if start.initial:
        return _handle_compact_start(components, sender or "", start, now)
    unreached = () if components.table.is_large else components.introducer.peers_unable_to_reach(sender or "")
    effects = [effect for peer in unreached for effect in components.messenger.send(peer, start)]
    # Trust the sender only for members that are known to exist. The others are unconfirmed and are dialed first.
    initial_members = [m for m in start.members if _is_confirmed_initial_member(components, m, start.running.start)]
    effects += merge_member_records(components, initial_members, link, now, starting_run=start.running)
    effects += merge_member_records(
        components, [m for m in start.members if m not in initial_members], link, now, running=start.running
    )
    unconfirmed = {m.peer for m in start.members if m.state == "member" and m.since == start.running.start}
    unconfirmed -= {m.peer for m in initial_members} | {components.table.me.peer}
    effects += components.introducer.request_introductions(frozenset(map(PeerId, unconfirmed)), PeerId(sender or ""))
    components.starter.wait_for_initial_members(start, len(initial_members) + len(unconfirmed), now)
    return effects + components.starter.adopt_run(start.running, sender or "", now)


def _handle_compact_start(components: PeerComponents, sender: PeerId, start: Start, now: float) -> list[Effect]:
    """Relay the start of a large run once, make the named peers members, and adopt the run."""
    components.table.mark_large()
    receivers = components.messenger.gossip_peers() if components.lobby.running is None else ()
    effects = [effect for peer in receivers if peer != sender for effect in components.messenger.send(peer, start)]
    if components.lobby.running is None:
        components.lifecycle.announcer.received_start = start
    expanded, member_count = expand_start(start, components.table)
    changes = components.disseminator.merge_records(
        expanded.members, sender, now, max_first_round=components.lifecycle.max_first_round(start.running), trusted=True
    )
    components.starter.wait_for_initial_members(expanded, member_count, now)
    return (
        effects
        + apply_membership_changes(components, changes, now)
        + components.starter.adopt_run(start.running, sender, now)
    )


def _handle_introduction(components: PeerComponents, introducer: PeerId, body: bytes, now: float) -> list[Effect]:
    """Process an introduction of an unreachable peer as if that peer had sent the forwarded data directly."""
    introduction = decode_introduction(body)
    peer = introduction.member.peer
    if peer in components.rotation.banned:
        return []
    if not components.verifier.is_cached(introduction.member) and not components.verification_budget.try_consume(
        introducer, now
    ):
        return []
    components.verifier.verify(introduction.member)
    components.messenger.validate_settings(introduction.asked)
    if not components.introducer.record_introduction(introducer, introduction):
        return []
    effects = apply_membership_changes(
        components, components.disseminator.merge_records((introduction.member,), peer, now, max_first_round=None), now
    )
    if introduction.ready is not None:
        components.lobby.record_ready(peer, introduction.ready)
        effects += components.starter.warn_if_same_data(peer, introduction.ready.data)
    return effects + components.starter.update_lobby(now)


def handle_lobby_notice(components: PeerComponents, peer: PeerId, body: bytes, now: float) -> list[Effect]:
    """Process the settings and readiness that a waiting peer has published. An invalid notice is ignored."""
    try:
        notice = decode_lobby_notice(body)
        components.messenger.validate_settings(notice.asked)
    except ProtocolError:
        return []  # the sender only relayed it
    components.introducer.record_published_settings(peer, notice.asked)
    if notice.ready is None:
        return components.starter.update_lobby(now)
    components.lobby.record_ready(peer, notice.ready)
    return components.starter.warn_if_same_data(peer, notice.ready.data) + components.starter.update_lobby(now)


def _is_confirmed_initial_member(components: PeerComponents, record: MemberRecord, start: int) -> bool:
    """Return whether a record lists a peer as an initial member of the run and that peer is known to exist."""
    exists = record.peer == components.table.me.peer or components.introducer.is_present(record.peer)
    return exists and record.state == "member" and record.since == start


def _handle_offer(components: PeerComponents, peer: PeerId, signed_offer: ModelOffer, now: float) -> list[Effect]:
    """Verify a signed model offer and route it. An invalid offer is dropped without closing the connection."""
    me = components.table.me.peer
    try:
        offer = components.offer_signer.verify(components.member_record(peer), signed_offer)
    except ProtocolError as error:
        # Do not send `OfferDeclined`: that would withdraw the genuine offer whose token a Byzantine peer has replayed.
        return [Emit(ShareRejected(peer=me, round=signed_offer.round, other=peer, reason=error.reason))]
    if components.ledgers.is_rolled_back(peer):
        rejected = ShareRejected(peer=me, round=offer.round, other=peer, reason="ledger put back")
        return [Emit(rejected), *components.messenger.send(peer, OfferDeclined(offer.token, "ledger put back"))]
    if offer.kind == "snapshot" and offer.token.startswith(EXTENSION_TOKEN):
        for extension in components.extensions:
            extension.on_transfer(peer, offer)
        return []
    if offer.kind == "snapshot":
        return components.lifecycle.handle_snapshot_offer(peer, offer)
    components.progress.record_offer(peer, offer.round)
    return components.lifecycle.handle_share_offer(peer, offer, now)
