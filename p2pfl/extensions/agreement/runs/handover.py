"""Hands the result of a finished run to a member that has missed its end, over a bridge between their runs.

holder                              member
  │ ──────────── the end ────────────▶ │   when the member's standing names the run
  │ ◀─────────── request ───────────── │
  │ ──── a token, or a refusal ──────▶ │   after the release gate
  │ ◀── the end, with a signature ──── │   when the member has saved the model
"""

from functools import partial
from itertools import islice

import msgspec
import torch
from msgspec.structs import replace

from p2pfl.events import Told
from p2pfl.extensions.agreement.consensus.notices import decode, tag_of
from p2pfl.extensions.agreement.consensus.timing import LONG_AGO
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.records import RunEnd
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.protocol.extension.hooks import EXTENSION_TOKEN, TransferStep
from p2pfl.protocol.messages import MAX_EXTENSION_BYTES, Extension
from p2pfl.protocol.messages.fields import ShortText
from p2pfl.protocol.participant import Compute, Drop, Effect, Emit, Fetch, Fetched, FetchFailed, LinkId, Send, Serve
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.snapshots import snapshot_offer
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

# Kinds of `Extension` message
END = "run end"
RESULT_REQUEST = "result request"
RESULT_REPLY = "result reply"
_TOKEN_PREFIX = f"{EXTENSION_TOKEN}result-"
_REFUSED = ""  # in place of a token
_RETRY_S = 5.0
_REFUSAL_S = 30.0  # time after which a holder that has refused is asked again
_MAX_SENT_MEMBERS = 256  # so that an end fits into one message


class _Transfer(msgspec.Struct, array_like=True):
    run: ShortText
    token: ShortText = ""  # in a reply; empty for a refusal
    provenance: Provenance = UNKNOWN_ORIGIN  # in a reply


class ResultSender:
    """The holder's side. It also collects the signatures that arrive after the end.

    Attributes:
        ends: The ends that this peer announces, by the run's ID.
    """

    def __init__(self, config: AgreementConfig, components: PeerComponents) -> None:
        self._config = config
        self._contacts = components.separation.contacts
        self._me = components.table.me.peer
        self._models: dict[str, Vector] = {}  # the results that are in memory
        self._sent_signature_counts: dict[tuple[LinkId, str], int] = {}
        self._subscriptions: set[tuple[LinkId, str]] = set()  # the links that get a run's end and its new signatures
        self._replies: dict[tuple[LinkId, str], _Transfer | None] = {}  # None until the release gate has decided
        self._effects: list[Effect] = []
        self._stored = {run: end for run, end in config.memory.ends.items() if end is not None}
        self.ends = dict(self._stored)

    @property
    def is_busy(self) -> bool:
        """Whether a connected member has asked for a result, and has not signed it yet."""
        return bool(self._replies)

    def add(self, end: RunEnd, model: Vector | None) -> RunEnd:
        """Offer a finished run's result to members that have missed it. Return the end with all known signatures."""
        run = end.lineage.id
        self.ends[run] = self.ends[run].combined_with(end) if run in self.ends else end
        if model is not None:
            self._models[run] = model
        return self.ends[run]

    def store(self) -> None:
        """Write the changed ends to disk, with the weights that a member may still need. This blocks."""
        for run, end in self.ends.items():
            if end != self._stored.get(run):
                self._config.memory.save_end(run, end)
        for run, model in self._models.items():
            if self.ends[run].unsigned:
                self._config.keep_weights(self.ends[run].record, model)

    def on_end(self, link: LinkId, end: RunEnd) -> None:
        """Collect the signatures that a peer has sent. If they include its own, the handover to it is complete."""
        run = end.lineage.id
        self._subscriptions.add((link, run))  # the other peer also collects signatures
        if run not in self.ends:
            return
        self.ends[run] = self.ends[run].with_signatures(end.signatures)
        member = self._contacts[link].member
        reply = self._replies.get((link, run))
        if reply is not None and tag_of(member.peer) in end.signatures:
            del self._replies[link, run]
            text = f"{member.name} had missed the end of run {run}, and has now saved its common model"
            self._effects += [Drop(reply.token), Emit(Told(peer=self._me, text=text))]

    def on_request(self, link: LinkId, body: bytes) -> None:
        """Pass a request for a result to the release gate. For a repeated request, resend the reply."""
        request = decode(body, _Transfer)
        if request is None or request.run not in self.ends:
            return
        if (link, request.run) in self._replies:
            self._send_reply(link, request.run)
            return
        self._replies[link, request.run] = None  # no reply until the release gate has decided
        peer = self._contacts[link].member.peer
        release = partial(self._serialize_if_allowed, self.ends[request.run], self._models.get(request.run), peer)
        self._effects.append(Compute(release, partial(self._on_released, link, request.run, peer)))

    def _serialize_if_allowed(self, end: RunEnd, model: Vector | None, peer: PeerId) -> bytearray | None:
        """Return the serialized result, unless this peer lacks it or may not send it."""
        if tag_of(peer) not in end.names:  # only the run's participants may get its result
            return None
        if model is None:
            data = self._config.memory.load_weights(end.record)
        else:
            data = bytearray().join(self._config.weights.serialize(model))
        return data if data is not None and self._config.release(end, peer) else None

    def _on_released(self, link: LinkId, run: str, peer: PeerId, data: bytearray | None) -> None:
        """Serve a result that has passed the release gate, and send its token. If `data` is None, send a refusal."""
        if (link, run) not in self._replies:
            return  # the bridge has closed
        if data is None:
            self._replies[link, run] = _Transfer(run, token=_REFUSED)
            self._send_reply(link, run)
            del self._replies[link, run]  # the cause may pass, so the next request is decided again
            return
        end = self.ends[run]
        token = f"{_TOKEN_PREFIX}{link}.{end.record.hash[:8].hex()}"
        self._effects.append(Serve(token, torch.frombuffer(data, dtype=torch.uint8), (peer,), is_serialized=True))
        self._replies[link, run] = _Transfer(run, token, self._config.provenance(end))
        self._send_reply(link, run)

    def _send_reply(self, link: LinkId, run: str) -> None:
        """Send the reply to a request for a result, unless the release gate is still deciding."""
        if (reply := self._replies[link, run]) is not None:
            self._effects.append(Send(link, Extension(RESULT_REPLY, msgspec.msgpack.encode(reply))))

    def poll(self) -> list[Effect]:
        """Announce ends and new signatures, and return all effects since the last call."""
        self._forget_closed_links()
        for link, contact in self._contacts.items():
            if contact.standing.phase == "serving":
                # That peer also offers the result of a finished run, which it calls its predecessor.
                self._announce(link, contact.standing.predecessor)
            elif contact.is_bridge:  # that peer is outside this peer's run, and may have missed the end of its own
                self._announce(link, contact.standing.id)
        effects = self._effects
        self._effects = []
        return effects

    def _forget_closed_links(self) -> None:
        """Drop the announcements, replies and served models of the links that have closed."""
        self._sent_signature_counts = {
            (link, run): count for (link, run), count in self._sent_signature_counts.items() if link in self._contacts
        }
        self._subscriptions = {(link, run) for link, run in self._subscriptions if link in self._contacts}
        for link, run in list(self._replies):
            if link not in self._contacts:
                reply = self._replies.pop((link, run))
                if reply is not None:
                    self._effects.append(Drop(reply.token))

    def _announce(self, link: LinkId, peer_run: str) -> None:
        """Subscribe a peer to the end of its run, `peer_run`, and update it on all ends that it is subscribed to."""
        for run, end in self.ends.items():
            if end.lineage.includes(peer_run):
                self._subscriptions.add((link, run))
            if (link, run) in self._subscriptions:
                self._send_end_if_changed(link, run)

    def _send_end_if_changed(self, link: LinkId, run: str) -> None:
        """Send the end of a run, unless it was sent on this link before and has gained no signature since."""
        end = self.ends[run]
        if self._sent_signature_counts.get((link, run)) == len(end.signatures):
            return
        self._sent_signature_counts[link, run] = len(end.signatures)
        body = msgspec.msgpack.encode(_fit_into_message(end))
        # The end includes member names from other peers. It is too large only if a dishonest peer has inflated them.
        if len(body) <= MAX_EXTENSION_BYTES:
            self._effects.append(Send(link, Extension(END, body)))


def _fit_into_message(end: RunEnd) -> RunEnd:
    """Return the end with only the first `_MAX_SENT_MEMBERS` names, and as many of the latest signatures."""
    signatures = dict(islice(reversed(end.signatures.items()), _MAX_SENT_MEMBERS))
    return replace(end, names=dict(islice(end.names.items(), _MAX_SENT_MEMBERS)), signatures=signatures)


class ResultReceiver:
    """The side of a member that lacks the result of its run.

    Attributes:
        end: The end of this peer's run, once a peer of another run has announced it.
        refusing: The peers that lack the result, or may not send it to this one.
    """

    def __init__(self, components: PeerComponents) -> None:
        self._components = components
        self._contacts = components.separation.contacts
        # The time of the last request to each peer that has announced the end, or `LONG_AGO` before the first.
        self._asked_at: dict[LinkId, float] = {}
        self._is_downloading = False
        self._effects: list[Effect] = []
        self.end: RunEnd | None = None
        self._model: Vector | None = None
        self.refusing: set[PeerId] = set()

    @property
    def is_busy(self) -> bool:
        """Whether a result is being downloaded, or waits to be checked."""
        return self._is_downloading or self._model is not None

    @property
    def sources(self) -> list[LinkId]:
        """The open bridges to peers that may have the result."""
        links = [link for link in self._asked_at if link in self._contacts]
        return [link for link in links if self._contacts[link].member.peer not in self.refusing]

    def take_model(self) -> Vector | None:
        """Remove and return the downloaded result, if there is one. The caller must check it."""
        model = self._model
        self._model = None
        return model

    def on_end(self, link: LinkId, end: RunEnd) -> None:
        """Record the announced end of this peer's run, and note the sender as a source of the result."""
        if self.end is None:
            self.end = replace(end, signatures={})  # `combined_with` below adds those that are valid
            text = f"{self._contacts[link].member.name} reports that this peer's run has ended"
            self._effects.append(Emit(Told(peer=self._components.table.me.peer, text=text)))
        is_same_result = self.end.record == end.record
        if is_same_result:
            self.end = self.end.combined_with(end)
            self._add_source(link)

    def _add_source(self, link: LinkId) -> None:
        """Let `request` ask a peer for the result, unless it has already done so on this link."""
        was_asked = self._asked_at.get(link, LONG_AGO) != LONG_AGO
        if was_asked:
            return
        self._asked_at[link] = LONG_AGO  # `request` prefers the link that it has asked least recently
        # A peer that has refused on an earlier link may have restarted with the folder that has the model.
        self.refusing.discard(self._contacts[link].member.peer)

    def request(self, now: float) -> None:
        """Ask a holder for the result. Call this until the model is received, so that others are asked in turn."""
        self._forget_old_refusals(now)
        sources = self.sources
        if self.end is None or not sources or self.is_busy:
            return
        retry_at = max(self._asked_at[source] for source in sources) + _RETRY_S
        if now >= retry_at:
            link = min(sources, key=lambda source: self._asked_at[source])
            self._asked_at[link] = now
            body = msgspec.msgpack.encode(_Transfer(self.end.lineage.id))
            self._effects.append(Send(link, Extension(RESULT_REQUEST, body)))

    def _forget_old_refusals(self, now: float) -> None:
        """Forget all refusals `_REFUSAL_S` after the last request, because their reasons may have passed."""
        if self._asked_at and now >= max(self._asked_at.values()) + _REFUSAL_S:
            self.refusing.clear()

    def on_reply(self, link: LinkId, body: bytes) -> None:
        """Start to download the result with the token in a holder's reply, or record the holder's refusal."""
        reply = decode(body, _Transfer)
        prepared = self._components.lobby.prepared
        if reply is None or link not in self._asked_at:
            return
        if prepared is None or self.end is None:
            return
        holder = self._contacts[link].member
        is_refusal = not reply.token.startswith(_TOKEN_PREFIX)
        if is_refusal:
            self.refusing.add(holder.peer)
        elif not self.is_busy:
            self._is_downloading = True
            self._components.provenance.adopt(reply.provenance)
            offer = snapshot_offer(prepared, self.end.record.round, reply.token, complete=False)
            offer = replace(offer, payload=self.end.record.hash)  # the hash that the download must have
            self._effects.append(Fetch(holder.peer, holder.addresses, offer))

    def on_transfer(self, step: TransferStep) -> None:
        """Handle the end of the result's download, and keep the model if its values are finite."""
        if isinstance(step, Fetched | FetchFailed) and step.offer.token.startswith(_TOKEN_PREFIX):
            self._is_downloading = False
            if isinstance(step, Fetched) and step.finite:
                self._model = step.vector

    def poll(self) -> list[Effect]:
        """Return all effects since the last call."""
        effects = self._effects
        self._effects = []
        return effects
