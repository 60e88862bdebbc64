"""Joins a run in progress by asking one member after another for a first round and a model snapshot."""

from collections import Counter
from collections.abc import Sequence
from statistics import median_low

from p2pfl.events import Warned
from p2pfl.printable import pluralize
from p2pfl.protocol.frozen_weights import NO_FROZEN_WEIGHTS
from p2pfl.protocol.membership.dissemination import Disseminator
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.table import MemberTable
from p2pfl.protocol.messages import Join, ModelOffer, RunDescriptor, SnapshotRequest
from p2pfl.protocol.participant import Effect, Emit, Fetch
from p2pfl.protocol.peer.run_members import MAX_ROUNDS_BEHIND, RunMembers
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.snapshots import choose_snapshot_sender
from p2pfl.protocol.starting.introducer import Introducer
from p2pfl.protocol.starting.joining import JOIN_RETRY_S, is_snapshot_compatible, is_snapshot_recent
from p2pfl.protocol.starting.lobby import CONNECTIVITY_TIMEOUT_S, Lobby
from p2pfl.protocol.starting.schema_agreement import UNSPECIFIED_SCHEMA, schema_digest
from p2pfl.types import PeerId
from p2pfl.vectors.layout_difference import describe_tensor_difference

FAST_RETRY_S = 1.0  # retry delay if no member is available, or if the member may itself be waiting for a snapshot
_LARGE_NETWORK_RETRY_S = 3.0  # a large network takes longer to drop an unresponsive member
JOIN_TIMEOUT_S = 60.0  # time allowed without a connection to any member; equals the linger time of a finished peer
_WAIT_WARNING_INTERVAL_S = 600.0  # interval between reminders that this peer is waiting for the others to catch up
_MAX_UNUSABLE_SNAPSHOTS = 3  # a single one may be its sender's fault
_UNUSABLE_FROZEN_ERROR = (
    "the network's frozen parameters do not fit this peer's model. Check that every peer loads the same base model, in "
    "the same dtype and with the same quantization."
)
RUN_ENDED_ERROR = "the run ended before this peer could join it. Start a new run on all peers."
OLDER_MODEL_WARNING = (
    "no reachable member has the run's current model, so training continues from this peer's older one. The progress "
    "that the others made without this peer is lost."
)


class RunJoiner:
    """The state of the requests with which a peer joins a run in progress."""

    def __init__(
        self,
        table: MemberTable,
        messenger: PeerMessenger,
        disseminator: Disseminator,
        introducer: Introducer,
        lobby: Lobby,
        members: RunMembers,
    ) -> None:
        self._table = table
        self._messenger = messenger
        self._disseminator = disseminator
        self._introducer = introducer
        self._lobby = lobby
        self._members = members
        self._request_counts: Counter[PeerId] = Counter()
        self._isolated_since: float | None = None  # time since which no member has been reachable
        self._wait_warned_at: float | None = None
        self._connect_deadline: float | None = None  # deadline for finding out which members are reachable
        self._has_waited_for_links = False
        self._unusable_snapshots = 0
        self._retried_round: int | None = None  # see `take_second_attempt`
        self._have_members_finished = False  # at the last retry
        self._requested_at = 0.0
        self.retry_at: float | None = None  # None while no request is pending
        self.contact: PeerId | None = None  # the member whose link the latest request needs

    def request_first_round(self, min_round: int, now: float) -> list[Effect]:
        """Ask a member to grant a first round that is no earlier than the round this peer has already reached."""
        prepared, running = self._lobby.prepared, self._lobby.running
        assert prepared is not None  # a peer only joins after its model is built
        announcements: list[Effect] = []
        if prepared.rules.secure and not prepared.rules.totals:  # a secure sum needs every neighbor to be reachable
            missing = self._unreachable_members(now)
            if missing is None:
                self.retry_at = now + FAST_RETRY_S
                return []
            announcements = self._disseminator.announce_unreachable(missing)
        common = UNSPECIFIED_SCHEMA if prepared.local_schema is None else schema_digest(prepared.local_schema.common)
        request = Join(
            prepared.layout, prepared.data, min_round, common, running is not None and prepared.init == running.init
        )
        return announcements + self._send_request(
            request, self._members.join_contacts(now, min_round), now, self._retry_s
        )

    @property
    def _retry_s(self) -> float:
        return _LARGE_NETWORK_RETRY_S if self._table.is_large else JOIN_RETRY_S

    def _unreachable_members(self, now: float) -> list[PeerId] | None:
        """Return the members that this peer cannot connect to, or None while it is still trying to connect."""
        if self._table.is_large:  # most members are never dialed
            return list(self._introducer.unreachable_peers)
        if self._connect_deadline is None:
            self._connect_deadline = now + CONNECTIVITY_TIMEOUT_S
        missing = [peer for peer in self._members.earlier_members() if not self._messenger.is_connected(peer)]
        all_failed = self._introducer.unreachable_peers.issuperset(missing)
        return missing if all_failed or now >= self._connect_deadline else None

    def request_snapshot(self, first_round: int, source: PeerId, now: float) -> list[Effect]:
        """Ask a member for the model with which the granted first round starts.

        Args:
            source: The member that supplies the run's first model, or an empty string.
        """
        prepared, running = self._lobby.prepared, self._lobby.running
        # At the start of a run, it is unknown which members already have the model, so retry quickly.
        retry_s = FAST_RETRY_S if running is not None and first_round == running.start else self._retry_s
        candidates = self._members.join_contacts(now, first_round - MAX_ROUNDS_BEHIND)
        if prepared is not None and prepared.rules.secure and first_round:
            self.contact = choose_snapshot_sender(self._table.me.peer, first_round, self._table.view)
            candidates = [peer for peer in candidates if peer == self.contact]
        if running is not None and first_round == running.start:  # at first, only the source has the model
            candidates.sort(key=lambda peer: peer != source)
        if self._table.is_large and len(candidates) == 1 and not self._has_waited_for_links:
            # Otherwise, the member whose address all newcomers were given would upload all their models.
            self._has_waited_for_links, self.retry_at = True, now + FAST_RETRY_S
            return []
        frozen = NO_FROZEN_WEIGHTS if prepared is None else prepared.frozen
        hashes = frozen.encode_hashes() if running is not None and frozen.digest != running.frozen else b""
        request_effects = self._send_request(
            SnapshotRequest(first_round, frozen.digest, hashes), candidates, now, retry_s
        )
        return [*self._warn_if_waiting(first_round, now), *request_effects]

    def _send_request(
        self, request: Join | SnapshotRequest, members: Sequence[PeerId], now: float, retry_s: float
    ) -> list[Effect]:
        """Send a request to the member that has been asked least often, preferring the first in case of a tie."""
        self.retry_at = now + (retry_s if members else FAST_RETRY_S)
        if not members:
            return []
        self.contact = peer = min(members, key=lambda peer: self._request_counts[peer])
        self._request_counts[peer] += 1
        self._requested_at = now
        return self._messenger.send(peer, request)

    def on_disconnected(self, peer: PeerId) -> None:
        """Retry early if the pending request went to this member, which will no longer answer it."""
        if peer == self.contact and self.retry_at is not None:
            self.retry_at = min(self.retry_at, self._requested_at + FAST_RETRY_S)

    def _warn_if_waiting(self, first_round: int, now: float) -> list[Effect]:
        """Periodically warn the user that this peer is ahead and is waiting for the other members to catch up."""
        member_rounds = self._members.reported_rounds()
        median_round = median_low(member_rounds) if member_rounds else first_round
        warned_recently = self._wait_warned_at is not None and now < self._wait_warned_at + _WAIT_WARNING_INTERVAL_S
        if warned_recently or first_round - median_round <= MAX_ROUNDS_BEHIND:
            return []
        self._wait_warned_at = now
        text = (
            f"this peer has completed {pluralize(first_round, 'round')} and is waiting for the other members to catch "
            f"up; they are in round {median_round + 1}"
        )
        return [Emit(Warned(peer=self._table.me.peer, text=text))]

    def handle_snapshot_offer(self, peer: PeerId, offer: ModelOffer) -> list[Effect]:
        """Download an offered model snapshot if it was requested and matches this peer's model and first round."""
        prepared = self._lobby.prepared
        running = self._lobby.running
        member = self._table.get(peer)
        if self.retry_at is None or prepared is None or running is None or member is None:
            return []
        if not is_snapshot_compatible(offer, prepared, running):
            self.record_unusable_snapshot()
            return []
        if not is_snapshot_recent(offer, self._table.me.since):
            return []
        self.cancel_retry()  # the download has its own timeouts
        self._connect_deadline = None
        frozen = "" if prepared.frozen.digest == running.frozen else running.frozen
        return [Fetch(peer, member.addresses, offer, frozen)]

    def take_second_attempt(self) -> bool:
        """Return whether to request a released snapshot again, which is allowed once for each granted round.

        A member releases a snapshot once it has sent the last byte, although the download can still break off.
        """
        since = self._table.me.since
        if since is None or since == self._retried_round:
            return False
        self._retried_round = since
        return all(round <= since for round in self._members.reported_rounds())

    def record_unusable_snapshot(self) -> None:
        """Count a snapshot from which this peer could not take the frozen parameters that it lacks."""
        prepared, running = self._lobby.prepared, self._lobby.running
        if prepared is not None and running is not None and prepared.frozen.digest != running.frozen:
            self._unusable_snapshots += 1

    @property
    def model_error(self) -> str:
        """Why this peer cannot use any model of the run, or an empty string."""
        return _UNUSABLE_FROZEN_ERROR if self._unusable_snapshots >= _MAX_UNUSABLE_SNAPSHOTS else ""

    def cancel_retry(self) -> None:
        """Cancel the retry timer, because the requested snapshot is being downloaded or is no longer needed."""
        self.retry_at = None

    def timeout_error(self, now: float) -> str:
        """Return an error message if joining has become hopeless, otherwise an empty string.

        Call this method at each retry. Joining is hopeless after a minute without a reachable member, or after a
        request that only finished members could have answered.
        """
        had_finished, self._have_members_finished = self._have_members_finished, self._members.have_all_finished()
        if had_finished and self._have_members_finished:
            return RUN_ENDED_ERROR
        is_connected = bool(self._members.connected_members())
        if is_connected and not self._has_lost_initial_weights():
            self._isolated_since = None
        elif self._isolated_since is None:
            self._isolated_since = now
        if self._isolated_since is None or now < self._isolated_since + JOIN_TIMEOUT_S:
            return ""
        if is_connected:
            return "the peer with the run's initial weights failed before it had sent them. Start all peers again."
        return f"the run has ended without this peer: no member was reachable for {JOIN_TIMEOUT_S:g} s"

    def _has_lost_initial_weights(self) -> bool:
        """Return whether the source of the run's first model is gone, and no member is known to have that model."""
        running = self._lobby.running
        if running is None or not running.init_from or self._table.me.since not in (None, running.start):
            return False
        source = self._table.get(running.init_from)
        is_gone = source is None or source.state != "member" or source.peer == self._table.me.peer  # after a restart
        return is_gone and max(self._members.reported_rounds()) <= running.start


def observer_warning(prepared: Prepared, running: RunDescriptor) -> str:
    """Return the warning for a peer that cannot join a run because its model has another layout."""
    mismatch = describe_tensor_difference(prepared.tensors, running.tensors)
    text = (
        f"this peer's model differs from the network's model ({mismatch}). "
        "It is not averaged. Use the same model on all peers, or add --run NAME to train separately."
    )
    if running.frozen:
        text += (
            " This run shares only the trainable parameters, so set requires_grad=True for the same parameters on all "
            "peers."
        )
    return text
