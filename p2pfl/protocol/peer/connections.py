"""Updates a peer's components when a connection opens or is lost, or when member records or join requests arrive."""

from collections.abc import Sequence

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.dissemination import MembershipChanges
from p2pfl.protocol.membership.handshake import HelloAccepted
from p2pfl.protocol.messages import (
    Join,
    MemberRecord,
    MembershipUpdate,
    Message,
    ProgressUpdate,
    RejectionNotice,
    RunDescriptor,
)
from p2pfl.protocol.participant import Effect, LinkId, Send
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.recipe_agreement import has_noise
from p2pfl.protocol.starting.joining import assign_first_round
from p2pfl.types import PeerId


def handle_handshake(components: PeerComponents, handshake: HelloAccepted, now: float) -> list[Effect]:
    """Process the hello of a newly connected peer, and send that peer the state that the local hello lacked."""
    hello = handshake.hello
    sent_hello = handshake.sent_hello
    peer = handshake.hello.me.peer
    lifecycle = components.lifecycle
    components.table.mark_greeted(peer)
    components.prober.handle_connect(peer, now)
    components.progress.on_connected(peer, hello.round)
    changes = components.disseminator.handle_handshake(sent_hello, hello, now, is_running=lifecycle.state == "running")
    effects: list[Effect] = [] if changes is None else apply_membership_changes(components, changes, now)
    effects += merge_member_records(components, (hello.me, *hello.members), handshake.link, now, running=hello.running)
    effects += [Send(handshake.link, message) for message in _catch_up_messages(components, handshake)]
    effects += components.admissions.request_admissions(handshake.link)
    effects += components.introducer.on_connected(peer)
    effects += components.frontier.send_to(peer) + components.prober.verdicts.inform_accused(peer)
    if lifecycle.rounds is not None:
        # A peer that receives a `ProgressUpdate` assumes that earlier rounds' shares were offered, so send those offers
        # first.
        effects += lifecycle.rounds.on_reconnected(peer)
        effects.append(Send(handshake.link, ProgressUpdate(lifecycle.round, lifecycle.rounds.finished)))
    pending_start = components.barrier.find_start_record(peer)
    if pending_start is not None:
        start, record = pending_start
        return (
            effects
            + merge_member_records(components, (record,), handshake.link, now, starting_run=start.running)
            + lifecycle.start_if_ready(now)
        )
    if hello.running is None:
        return effects + components.starter.update_lobby(now)
    # In a large network, a `Start` message follows, which shows whether this peer is an initial member.
    awaits_start = hello.member_count and lifecycle.state == "lobby"
    return effects + ([] if awaits_start else components.starter.adopt_run(hello.running, peer, now))


def _catch_up_messages(components: PeerComponents, handshake: HelloAccepted) -> list[Message]:
    """Return the messages that bring a newly connected peer up to date after the handshake.

    They cover changes since this peer sent its hello, and information that a hello never contains.
    """
    run = components.lobby.running
    table = components.table
    hello = handshake.hello
    sent_hello = handshake.sent_hello
    messages: list[Message] = []
    if table.is_large and not hello.digest:
        messages += map(MembershipUpdate, table.chunks())
    # A peer without gossip adopts the run from the hello. It would take a late `Start` for the beginning of the run.
    needs_start = sent_hello.running is None or (table.is_large and hello.digest)
    if run is not None and hello.running is None and needs_start:
        messages.append(components.lifecycle.announcer.start_message(hello.me.peer))
    elif not table.is_large and sent_hello.members != table.records_to_send():
        messages.append(MembershipUpdate(table.records_to_send()))
    prepared = components.lobby.prepared
    # Without noise, the schema is measured on the data. This peer is about to adopt noise and rebuild, so withhold it.
    remote_settings = handshake.hello.asked if handshake.hello.running is None else handshake.hello.running.settings
    is_measured = prepared is not None and has_noise(remote_settings) and not has_noise(prepared.settings)
    if prepared is not None and prepared.initial is not None and remote_settings.get("secure"):
        is_measured |= not prepared.settings.get("secure")  # the schema has the scales of the initial model
    if prepared is not None and not is_measured and components.lifecycle.state == "lobby":
        messages.append(components.lobby.ready_message(prepared))
    return [*messages, *components.key_changes_for(handshake.link)]


def handle_link_lost(components: PeerComponents, link: LinkId, now: float) -> list[Effect]:
    """Handle a closed connection. The remote peer counts as disconnected only if it has no other connection."""
    components.ledgers.remove_link(link)
    remote_peer = components.links.remote_peer(link)
    peer = components.messenger.remove_link(link, now)
    if peer is None:
        return _resend_state(components, remote_peer, now)
    for lost_peer in (peer, *components.introducer.on_disconnected(peer)):
        if not components.introducer.is_present(lost_peer):
            components.lobby.forget(lost_peer)
    components.connectivity_check.forget(peer)
    components.progress.forget(peer)
    components.lifecycle.forget(peer)
    components.prober.handle_disconnect(peer, now, was_released=components.forget_link(peer, now))
    return components.starter.update_lobby(now) + components.lifecycle.leave_if_neighbors_done()


def _resend_state(components: PeerComponents, peer: PeerId | None, now: float) -> list[Effect]:
    """Resend the current state to a peer after another connection has replaced a lost connection.

    The remote peer may have considered the lost connection its last one, and discarded the state received on it. For
    example, a suspended process drops its connections when it wakes and dials again, which looks like a second
    connection to this peer. The hello on the new connection is also processed again, because it may have been ignored.
    """
    link = None if peer is None else components.links.active_link(peer)
    if peer is None or link is None:
        return []
    lifecycle = components.lifecycle
    run = components.lobby.running
    hello = components.links.latest_hello(peer)
    effects: list[Effect] = []
    if run is not None:
        effects.append(Send(link, lifecycle.announcer.start_message(peer)))
    elif components.lobby.prepared is not None:
        effects.append(Send(link, components.lobby.ready_message(components.lobby.prepared)))
        effects += components.connectivity_check.on_reconnected(peer)
    if lifecycle.rounds is not None:
        effects += lifecycle.rounds.on_reconnected(peer)
        effects.append(Send(link, ProgressUpdate(lifecycle.round, lifecycle.rounds.finished)))
    if lifecycle.state == "lobby" and hello is not None and hello.running is not None:
        effects += merge_member_records(components, (hello.me, *hello.members), link, now, running=hello.running)
        effects += components.starter.adopt_run(hello.running, peer, now)
    return effects


def merge_member_records(
    components: PeerComponents,
    records: Sequence[MemberRecord],
    link: LinkId,
    now: float,
    *,
    running: RunDescriptor | None = None,
    starting_run: RunDescriptor | None = None,
) -> list[Effect]:
    """Verify received member records and merge them. An invalid record causes the connection to be rejected.

    Args:
        running: The description of the run that was sent with the records.
        starting_run: The run that the sender is starting with these members. The records then need no second report.
    """
    sender = components.links.remote_peer(link)
    if sender is None:
        return []
    # A new connection delivers a full table, in which nearly all records are already known.
    new_records = (
        record
        for record in records
        if record.peer == components.table.me.peer or record != components.table.get(record.peer)
    )
    try:
        verified = components.verify_records(new_records, sender, now)
    except ProtocolError as error:
        return components.messenger.reject(link, error)
    hearsay: list[Effect] = []
    if components.table.is_large:
        verified, hearsay = components.prober.verdicts.review(verified, sender, components.is_timely, now)
    if not verified:
        return hearsay
    max_first_round = components.lifecycle.max_first_round(running) if starting_run is None else starting_run.start
    return hearsay + apply_membership_changes(
        components,
        components.disseminator.merge_records(
            verified, sender, now, max_first_round=max_first_round, trusted=starting_run is not None
        ),
        now,
    )


def apply_membership_changes(components: PeerComponents, changes: MembershipChanges, now: float) -> list[Effect]:
    """Propagate changes in the member table to the failure detector, the connections and the peer's lifecycle."""
    effects = list(changes.effects)
    for peer in changes.reincarnated:
        components.prober.clear_suspicion(peer)
        components.links.mark_dial_outdated(peer)
    if changes.local_record_changed:
        before = changes.previous_record
        incarnation_increased = before is not None and components.table.me.incarnation > before.incarnation
        if incarnation_increased and components.table.me.since is not None and components.lifecycle.is_far_behind():
            return effects + rejoin_run(components, now)
        effects += components.lifecycle.handle_local_record_change(before, components.table.me, now)
    if changes.has_changes and components.table.is_large and components.table.me.state == "lobby":
        effects += components.starter.update_lobby(now)
    return effects + (components.lifecycle.leave_if_neighbors_done() if changes.has_changes else [])


def rejoin_run(components: PeerComponents, now: float) -> list[Effect]:
    """Rejoin the run as a newcomer, because the other members are many rounds ahead."""
    return apply_membership_changes(components, components.disseminator.return_to_lobby(now), now)


def handle_join_request(components: PeerComponents, peer: PeerId, request: Join) -> list[Effect]:
    """Handle a join request by granting the newcomer a first round and announcing it to all connected peers.

    The granted round is no earlier than the round that the newcomer has reached, unless the run ends before it.
    """
    lifecycle = components.lifecycle
    table = components.table
    messenger = components.messenger
    prepared, member = components.lobby.prepared, table.get(peer)
    if lifecycle.rounds is None or prepared is None or member is None or lifecycle.state == "joining":
        return []
    if request.layout != prepared.layout:
        return messenger.send(peer, RejectionNotice("schema mismatch"))
    run = components.lobby.running
    for extension in components.extensions:
        if run is not None and (refusal := extension.join_refusal(request, run)):
            warning = lifecycle.warnings.warn(f"{member.name} cannot join: {refusal}")
            return [*warning, *messenger.send(peer, RejectionNotice("other run"))]
    if member.state in ("dead", "left"):
        # Only the peer itself can refute this state. It then repeats its request.
        return messenger.send(peer, MembershipUpdate((member,)))
    # A round that was granted earlier is still postponed, because slower members would wait for the newcomer in it.
    if lifecycle.attached.reviewers() and lifecycle.rounds.finished and member.since is None:
        return messenger.send(peer, ProgressUpdate(lifecycle.rounds.round, finished=True))
    since = assign_first_round(
        member, max(lifecycle.earliest_change_round(), request.round), prepared.rules.exchange_rounds
    )
    if since is None:  # a round was already granted and announced
        return messenger.send(peer, MembershipUpdate((member,)))
    return messenger.broadcast(MembershipUpdate((table.update(peer, state="member", since=since, until=None),)))
