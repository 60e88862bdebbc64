"""Sends and downloads final models by name. They travel as snapshots, so each one passes the release gate first."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec

from p2pfl.extensions.agreement.consensus.notices import Tags, decode
from p2pfl.extensions.agreement.consensus.timing import LONG_AGO
from p2pfl.protocol.extension.hooks import EXTENSION_TOKEN, TransferStep
from p2pfl.protocol.messages import Extension, ModelOffer
from p2pfl.protocol.messages.fields import MAX_ROUND, ShortText
from p2pfl.protocol.participant import AllowSnapshot, Drop, Effect, Fetch, Fetched, FetchFailed, Serve, SnapshotAllowed
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.snapshots import snapshot_offer
from p2pfl.protocol.starting.joining import is_snapshot_compatible
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

# Kinds of `Extension` message
MODEL_REQUEST = "final model request"
MODEL_ORIGIN = "final model origin"
_RETRY_S = 2.0
_MAX_REQUESTS = 16  # unanswered requests per peer


class _Message(msgspec.Struct, array_like=True):
    name: ShortText
    needs_frozen: bool = False  # in a request: whether the sender's frozen parameters differ from the run's
    contributors: Tags = ""  # in the message that precedes an offer
    is_withheld: bool = False  # in that message: whether the sender may send no model to the receiver
    is_discarded: bool = False  # in that message: whether the sender no longer has this model
    examples: Annotated[float, msgspec.Meta(ge=0, le=MAX_ROUND)] = 0.0  # in that message: see `NamedModel`


@dataclass(frozen=True, eq=False)
class NamedModel:
    """A model that members request by name, with its round and the members that have contributed to it.

    Attributes:
        examples: The model's weight in a closing round: its owner's number of samples, averaged over the earlier
            closing rounds. 0 if the run weights all peers alike.
    """

    vector: Vector
    round: int
    contributors: Tags = ""
    examples: float = 0.0


@dataclass
class _Download:
    source: PeerId | None = None  # the peer whose offer is expected
    asked_at: float = LONG_AGO
    token: str | None = None  # of the offer that is being downloaded
    contributors: Tags = ""
    examples: float = 0.0

    @property
    def is_in_progress(self) -> bool:
        return bool(self.token)


@dataclass
class _Upload:
    """The two messages that offer a model to one peer."""

    origin: Extension  # names the contributors
    offer: ModelOffer  # has no hash until the release gate has allowed the upload

    @property
    def is_allowed(self) -> bool:
        """Whether the release gate has allowed the upload, which adds the payload's hash to the offer."""
        return bool(self.offer.payload)


def _encode_reply(reply: _Message) -> Extension:
    """Return the answer to a request for a model, which names the model's contributors or refuses the request."""
    return Extension(MODEL_ORIGIN, msgspec.msgpack.encode(reply))


def _model_name(token: str) -> str:
    """Return the name of the model that a download token refers to."""
    return token.removeprefix(EXTENSION_TOKEN).partition(".")[0]


class Transfers:
    """The models that this peer serves and downloads at the end of a run.

    Attributes:
        received: The completed downloads, for the caller to take out.
        withholding: The peers that may send no model to this one.
        unavailable: The names of the requested models that their holder has discarded.
    """

    def __init__(self, components: PeerComponents, context: RoundContext) -> None:
        self._components = components
        self._context = context
        self._requests: dict[tuple[PeerId, str], _Message] = {}  # unanswered, by peer and name
        self._uploads: dict[tuple[str, PeerId], _Upload] = {}  # by token and receiver
        self._downloads: dict[str, _Download] = {}
        self._attempts: Counter[PeerId] = Counter()
        self._effects: list[Effect] = []
        self.received: dict[str, NamedModel] = {}
        self.withholding: set[PeerId] = set()
        self.unavailable: set[str] = set()
        self._discarded: set[str] = set()

    @property
    def is_busy(self) -> bool:
        """Whether any download is in progress."""
        return any(download.is_in_progress for download in self._downloads.values())

    @property
    def missing_frozen_digest(self) -> str:
        """The digest of the run's frozen parameters if this peer lacks them, or an empty string."""
        prepared = self._components.lobby.prepared
        running = self._components.lobby.running
        if prepared is None or running is None:
            return ""
        return "" if prepared.frozen.digest == running.frozen else running.frozen

    def is_downloading(self, name: str) -> bool:
        return name in self._downloads and self._downloads[name].is_in_progress

    def request(self, name: str, holders: Sequence[PeerId], now: float) -> None:
        """Ask a linked holder for a model. Call this until the model is received, so that others are asked in turn."""
        download = self._downloads.setdefault(name, _Download())
        linked = [
            peer for peer in holders if self._components.links.is_connected(peer) and peer not in self.withholding
        ]
        is_needed = name not in self.received and not self.is_downloading(name)
        is_due = now >= download.asked_at + _RETRY_S
        if linked and is_needed and is_due:
            download.source = min(linked, key=lambda peer: self._attempts[peer])
            download.asked_at = now
            self._attempts[download.source] += 1
            body = msgspec.msgpack.encode(_Message(name, needs_frozen=bool(self.missing_frozen_digest)))
            self._effects += self._context.send(download.source, Extension(MODEL_REQUEST, body))

    def discard(self, name: str) -> None:
        """Stop serving a model, so that its memory is freed. Downloads in progress can still finish."""
        self._discarded.add(name)
        tokens = {token for token, _ in self._uploads if _model_name(token) == name}
        self._uploads = {
            (token, peer): upload for (token, peer), upload in self._uploads.items() if token not in tokens
        }
        self._effects += [Drop(token) for token in sorted(tokens)]

    def on_message(self, peer: PeerId, kind: str, body: bytes) -> None:
        """Queue a peer's request for a model, or handle its reply to a request of this peer."""
        message = decode(body, _Message)
        if message is None:
            return
        if kind == MODEL_REQUEST:
            unanswered = sum(requester == peer for requester, _ in self._requests)
            if unanswered < _MAX_REQUESTS:
                self._requests[peer, message.name] = message
        else:
            self._on_reply(peer, message)

    def _on_reply(self, peer: PeerId, reply: _Message) -> None:
        """Record a requested model's contributors, or that its holder withholds or has discarded the model."""
        download = self._downloads.get(reply.name)
        if reply.is_withheld:
            self.withholding.add(peer)
        elif download is not None and download.source == peer:
            download.contributors = reply.contributors
            download.examples = reply.examples
            if reply.is_discarded:
                self.unavailable.add(reply.name)

    def on_transfer(self, peer: PeerId, step: TransferStep) -> None:
        """Handle the release gate's consent to an upload, a holder's offer, or the end of a download."""
        if isinstance(step, SnapshotAllowed):
            self._on_upload_allowed(peer, step)
        elif isinstance(step, ModelOffer):
            self._on_offer(peer, step)
        else:
            self._on_download_ended(step)

    def _on_upload_allowed(self, peer: PeerId, allowed: SnapshotAllowed) -> None:
        """Add the model's hash to a waiting offer, and send the offer."""
        upload = self._uploads.get((allowed.token, peer))
        if upload is not None:
            upload.offer = msgspec.structs.replace(upload.offer, payload=allowed.payload)
            self._send_offer(allowed.token, peer)

    def _on_download_ended(self, step: Fetched | FetchFailed) -> None:
        """Keep a downloaded model if its values are finite. Otherwise, it can be requested again."""
        name = _model_name(step.offer.token)
        download = self._downloads.get(name)
        if download is None or download.token != step.offer.token:
            return
        download.token = None
        if isinstance(step, Fetched) and step.finite:
            self.received[name] = NamedModel(step.vector, step.offer.round, download.contributors, download.examples)
            download.source = None  # further offers of this model are ignored

    def _on_offer(self, peer: PeerId, offer: ModelOffer) -> None:
        """Start to download an offered model if it was requested from that peer, and fits this peer's model."""
        download = self._downloads.get(_model_name(offer.token))
        if download is None or download.source != peer or download.is_in_progress:
            return
        prepared = self._components.lobby.prepared
        running = self._components.lobby.running
        if prepared and running and is_snapshot_compatible(offer, prepared, running):
            download.token = offer.token
            addresses = self._components.member_record(peer).addresses
            self._effects.append(Fetch(peer, addresses, offer, self.missing_frozen_digest))

    def _send_offer(self, token: str, peer: PeerId) -> None:
        """Send a model's contributors and its offer, provided that the release gate has allowed the upload."""
        upload = self._uploads[token, peer]
        if upload.is_allowed:
            self._effects += self._context.send(peer, upload.origin) + self._context.send(peer, upload.offer)

    def poll(self, model_for: Callable[[str, PeerId], NamedModel | None]) -> list[Effect]:
        """Answer the waiting requests with a model or a refusal, and return all effects since the last call."""
        for (peer, _), request in tuple(self._requests.items()):
            model = model_for(request.name, peer)
            if model is None and request.name not in self._discarded:
                continue  # the model may exist later, so the request keeps waiting
            del self._requests[peer, request.name]
            is_withheld = self._context.withholds(peer)
            if model is None or is_withheld:
                refusal = _Message(request.name, is_withheld=is_withheld, is_discarded=model is None)
                self._effects += self._context.send(peer, _encode_reply(refusal))
            else:
                self._start_upload(peer, request, model)
        effects = self._effects
        self._effects = []
        return effects

    def _upload_token(self, name: str, *, includes_frozen: bool) -> str:
        """Return the token under which this process serves a model. `_model_name` reads the name back from it."""
        return f"{EXTENSION_TOKEN}{name}.{includes_frozen:d}.{self._context.instance}"

    def _start_upload(self, peer: PeerId, request: _Message, model: NamedModel) -> None:
        """Ask the release gate whether a peer may download a model. For a repeated request, resend the offer."""
        includes_frozen = request.needs_frozen and bool(self._context.prepared.frozen.digest)
        token = self._upload_token(request.name, includes_frozen=includes_frozen)
        if (token, peer) in self._uploads:
            self._send_offer(token, peer)
            return
        reply = _encode_reply(_Message(request.name, contributors=model.contributors, examples=model.examples))
        offer = snapshot_offer(self._context.prepared, model.round, token, complete=includes_frozen)
        self._uploads[token, peer] = _Upload(reply, offer)  # both are sent once the gate has answered `AllowSnapshot`
        self._effects.append(Serve(token, model.vector, include_frozen=includes_frozen))
        self._effects.append(AllowSnapshot(token, peer, model.round))
