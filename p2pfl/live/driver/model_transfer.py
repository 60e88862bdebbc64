"""Serves a live peer's models to other peers, and downloads and verifies their models.

A model is only served to its intended recipients. A downloaded model is only accepted if it came from its owner, has
the same length and header as the local model, and matches the hash that its owner signed. Over TLS, a share needs no
hash: the handshake proves that the owner sends it, and every record is authenticated, also through a forwarder.
"""

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Iterator

import numpy as np
import torch

from p2pfl.averaging.mixing.slices import slice_layout
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.shares.frozen_weights import (
    complete_layout,
    complete_tensors,
    frozen_parameters_digest,
    replace_frozen,
    split_off_frozen,
)
from p2pfl.errors import FetchError, ModelError, ProtocolError
from p2pfl.events import Refusal, RunEvent, ShareSent, Warned
from p2pfl.live.driver.control_links import TrafficCounters
from p2pfl.live.driver.slice_buffers import SliceBuffers
from p2pfl.network.buffers import BufferPool
from p2pfl.network.paths.body_fetcher import BodyFetcher
from p2pfl.network.transport import PIECE_BYTES, Body, Transport, body_from_blocks
from p2pfl.privacy.aggregation.additive import AdditiveShare
from p2pfl.privacy.aggregation.fixed_point import WORD_BYTES
from p2pfl.privacy.aggregation.masks import MaskedModel, MaskingParams
from p2pfl.protocol.messages import ModelOffer, SliceHeader
from p2pfl.protocol.participant import Event, Fetch, Fetched, FetchFailed, Serve, ShareRequested, SnapshotSent
from p2pfl.storage.models.tensor_files import tensor_bytes
from p2pfl.types import PeerId
from p2pfl.vectors.framing import header_bytes, read_header
from p2pfl.vectors.layout import ModelLayout, Vector
from p2pfl.vectors.wire import decode_into, decode_vector, encode_vector

_MAX_INLINE_ELEMENTS = 1 << 18  # vectors with up to this many elements are verified on the event loop


def payload_digest(layout: ModelLayout, vector: Vector) -> bytes:
    """Return the 32-byte SHA-256 digest of a parameter vector in its wire format.

    An encoded share is already a byte tensor and is hashed without a header.
    """
    return _hash_blocks(wire_body(layout, vector).pieces())


def wire_body(layout: ModelLayout, vector: Vector) -> Body:
    """Return the wire format of a vector: a header, and then the data. Encoded shares have no header."""
    if vector.dtype == torch.uint8:
        return body_from_blocks(tensor_bytes(vector))

    def pieces() -> Iterator[memoryview]:
        yield memoryview(layout.header)
        yield from encode_vector(layout, vector)

    return Body(layout.framed_bytes, pieces)


def slice_digest(layout: ModelLayout, vector: Vector) -> bytes:
    """Return the SHA-256 digest of a slice with the given layout, which is sent without a header."""
    return _hash_blocks(encode_vector(layout, vector))


def _hash_blocks(blocks: Iterable[memoryview]) -> bytes:
    digest = hashlib.sha256()
    for block in blocks:
        digest.update(block)
    return digest.digest()


class ModelTransfer:
    """The component that serves a peer's models to other peers and downloads their models."""

    averaging: PeerAverager  # set whenever a model is built, which precedes any transfer

    def __init__(
        self,
        me: PeerId,
        transport: Transport,
        pool: BufferPool,
        traffic: TrafficCounters,
        remote_address: Callable[[PeerId], str | None],
        handle: Callable[[Event], None],
        emit: Callable[[RunEvent], None],
        is_authenticated: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the component, with no models to serve.

        Args:
            remote_address: Function that returns the remote address of the control connection to a peer, or None.
            handle: Callback that passes the resulting events to the protocol.
            is_authenticated: Function that returns whether the transport authenticates the sender of each byte.
        """
        self._is_authenticated = is_authenticated
        self._me = me
        self._pool = pool
        self.slice_buffers = SliceBuffers(pool)
        self._traffic = traffic
        self._downloader = BodyFetcher(me, transport, remote_address)
        self._handle = handle
        self._emit = emit
        self._served: dict[str, Serve] = {}
        self._admitted: dict[str, set[PeerId]] = {}  # peers that may download each snapshot, by token
        self._blocked: set[tuple[str, PeerId]] = set()  # (token, peer) pairs waiting for the release gate
        self._snapshot_digests: dict[str, bytes] = {}  # snapshot hashes, by token
        self._hashing = asyncio.Lock()  # peers that ask for a snapshot at the same time share one hash
        self._warned_about_clipping = False
        self._masked_shares: dict[
            tuple[str, PeerId], MaskedModel | AdditiveShare
        ] = {}  # last masked shares, for counting clipped values

    # Serving models

    def serve(self, effect: Serve) -> None:
        """Make a model available for download by its intended recipients."""
        self._served[effect.token] = effect
        if effect.slice is None or effect.slice.is_average:  # all slices of a round count as one model
            self._traffic.offers += bool(effect.targets) and not effect.is_serialized

    def drop(self, token: str) -> None:
        """Stop serving the model identified by `token`. Downloads in progress can still finish."""
        self._served.pop(token, None)
        self._admitted.pop(token, None)
        self._snapshot_digests.pop(token, None)
        self._blocked = {entry for entry in self._blocked if entry[0] != token}
        for key in [key for key in self._masked_shares if key[0] == token]:
            del self._masked_shares[key]

    def response_body(self, token: str, peer: PeerId) -> Body | None:
        """Return the response body for a peer's model request, or None if the peer may not download that model.

        See `Service`.
        """
        served = self._served.get(token)
        if served is None or (token, peer) in self._blocked:
            return None
        if peer not in served.targets and peer not in self._admitted.get(token, ()):
            self._emit(Refusal(peer=self._me, what="body", reason="not for you", other=peer, detail=token))
            return None
        if served.is_serialized:
            return body_from_blocks(tensor_bytes(served.vector))
        if peer in served.targets:
            self._handle(ShareRequested(peer, token))
        if served.slice is not None:
            layout = slice_layout(self.averaging.shares, served.slice.index, served.slice.count)
            phase = 2 * _round_from_token(token) + (1 if served.slice.is_average else 0)
            return Body(layout.vector_bytes, lambda: encode_vector(layout, served.vector), phase=phase)
        if peer in served.masking:
            return self._masked_body(token, peer, served.vector, served.masking[peer])
        if peer not in served.targets:
            return self._snapshot_body(served)
        return wire_body(self.averaging.shares, served.vector)

    def _snapshot_body(self, served: Serve) -> Body:
        """Return the serialized model that is sent to a joining peer.

        It contains only the shared layers and, if `served.complete` is set, the frozen parameters.
        """
        averaging = self.averaging
        shared = averaging.shared.layout
        local_layout = averaging.layout
        vector = averaging.shared.extract(served.vector)
        if not served.include_frozen:
            return wire_body(shared, vector)
        return body_from_blocks(
            memoryview(complete_layout(shared, local_layout, served.omitted).header),
            *map(tensor_bytes, complete_tensors(shared, local_layout, vector, served.omitted)),
        )

    def _masked_body(self, token: str, peer: PeerId, vector: Vector, masking: MaskingParams) -> Body:
        """Return a response body that masks a model share while streaming it, so no copy per receiver is needed."""
        layout = self.averaging.shares
        masked = AdditiveShare(vector.numpy(), masking) if layout.digits else MaskedModel(vector.numpy(), masking)
        self._masked_shares[token, peer] = masked

        def pieces() -> Iterator[memoryview]:
            yield memoryview(layout.masked_header)
            for words in masked.pieces(PIECE_BYTES // WORD_BYTES):
                yield words.data.cast("B")

        return Body(layout.framed_bytes, pieces, is_expensive=True)

    def record_sent(self, token: str, peer: PeerId, size: int) -> None:
        """Record that a model was sent completely, and warn once if values were clipped. See `Service`."""
        self._traffic.sent += size
        if peer in self._admitted.get(token, ()) and peer not in self._served[token].targets:
            self._handle(SnapshotSent(peer, token))
        served = self._served.get(token)
        if served is not None and peer in served.targets and not served.is_serialized:
            masked = self._masked_shares.pop((token, peer), None)
            clipped = masked.clipped if masked is not None else 0
            if clipped and not self._warned_about_clipping:
                self._warned_about_clipping = True
                text = (
                    f"{clipped} values in this peer's model are outside the range that secure aggregation supports "
                    "(about -128 to 128) and were clipped"
                )
                self._emit(Warned(peer=self._me, text=text))
            self._emit(
                ShareSent(
                    peer=self._me,
                    round=_round_from_token(token),
                    other=peer,
                    bytes=size,
                    clipped=clipped,
                    slice_index=None if served.slice is None else served.slice.index,
                )
            )

    def block_download(self, token: str, peer: PeerId) -> None:
        """Block a peer from downloading a model until `allow_download` is called.

        This is needed because the partner in a pairwise exchange could guess the token.
        """
        if peer not in self._admitted.get(token, ()):
            self._blocked.add((token, peer))

    async def allow_download(self, token: str, peer: PeerId) -> bytes | None:
        """Allow a peer to download a model snapshot, and return its hash, or None if it is no longer served."""
        served = self._served.get(token)
        if served is None:
            return None
        async with self._hashing:
            digest = self._snapshot_digests.get(token)
            if digest is None and token in self._served:
                digest = await asyncio.to_thread(_hash_blocks, self._snapshot_body(served).pieces())
            if digest is None or token not in self._served:
                return None
            self._snapshot_digests[token] = digest
        self._admitted.setdefault(token, set()).add(peer)
        self._blocked.discard((token, peer))
        return digest

    # Downloading models

    async def fetch(self, effect: Fetch) -> None:
        """Download and verify another peer's model, then send `Fetched` or `FetchFailed` to the protocol."""
        averaging, offer = self.averaging, effect.offer
        is_share = offer.kind == "share"
        if is_share and offer.slice is not None:
            await self._fetch_slice(effect, offer.slice)
            return
        if is_share and averaging.is_compressed:
            await self._fetch_encoded(effect, averaging)
            return
        if effect.frozen:
            await self._fetch_with_frozen(effect, averaging)
            return
        layout = averaging.shares if is_share else averaging.shared.layout
        try:
            if offer.bytes != layout.framed_bytes:
                raise FetchError("wrong size", f"{offer.bytes} bytes")
            if offer.masked and not is_share:
                raise FetchError("malformed header", "a snapshot cannot be masked")
            # Narrow tensors are widened in place, so the body goes to the end of the vector's buffer.
            wide = layout.widened()
            buffer = self._pool.take(max(wide.framed_bytes, layout.framed_bytes)).data
            body = buffer[-layout.framed_bytes :]
            await self._downloader.fetch(effect.peer, effect.addresses, offer.token, body)
            header = layout.masked_header if offer.masked else layout.header
            if bytes(body[: len(header)]) != header:
                raise FetchError("malformed header", "the header does not match the local model's layout")
            vector = wide.words_in(buffer) if offer.masked else wide.vector_in(buffer)
            if offer.masked:
                # Masked shares are not hashed, because each receiver gets different values, generated while sending.
                # The authenticated connection identifies the sender.
                self._traffic.received += layout.framed_bytes
                self._handle(Fetched(effect.peer, offer, vector, finite=True))
                return

            def check() -> tuple[bool, float]:
                self._verify_hash(offer, [body])
                if layout.narrow:
                    decode_into(layout, body[len(header) :], vector)
                return averaging.measure_share(vector) if is_share else averaging.measure_snapshot(vector, offer.round)

            finite, norm = check() if layout.size <= _MAX_INLINE_ELEMENTS else await asyncio.to_thread(check)
        except FetchError as error:
            self._handle(FetchFailed(effect.peer, offer, error.reason))
            return
        self._traffic.received += layout.framed_bytes
        self._handle(
            Fetched(effect.peer, offer, vector if is_share else averaging.merge_with_private(vector), finite, norm)
        )

    async def _fetch_slice(self, effect: Fetch, header: SliceHeader) -> None:
        """Download a part or an averaged slice into the vector that becomes the next model."""
        offer, shares = effect.offer, self.averaging.shares
        layout = slice_layout(shares, header.index, header.count)
        try:
            with self.slice_buffers.writing(shares, offer.round, header, is_average=header.is_average) as vector:
                buffer = vector.numpy().view(np.uint8)[-layout.vector_bytes :]  # narrow tensors are widened in place
                await self._downloader.fetch(effect.peer, effect.addresses, offer.token, buffer.data)

                def read() -> tuple[bool, float]:
                    self._verify_hash(offer, [buffer.data])
                    if layout.narrow:
                        decode_into(layout, buffer.data, vector)
                    return self.averaging.measure_share(vector)

                finite, norm = read() if layout.size <= _MAX_INLINE_ELEMENTS else await asyncio.to_thread(read)
        except FetchError as error:
            self._handle(FetchFailed(effect.peer, offer, error.reason))
            return
        self._traffic.received += layout.vector_bytes
        self._handle(Fetched(effect.peer, offer, vector, finite, norm))

    async def _fetch_with_frozen(self, effect: Fetch, averaging: PeerAverager) -> None:
        """Download a model together with the frozen parameters that differ, which replace those of the local module."""
        offer = effect.offer
        shared = averaging.shared.layout
        local_layout = averaging.layout
        try:
            buffer = np.empty(offer.bytes, dtype=np.uint8)  # at most the size of the whole model
            await self._downloader.fetch(effect.peer, effect.addresses, offer.token, buffer.data)

            def read() -> tuple[Vector, tuple[bool, float]]:
                layout = complete_layout(shared, local_layout, local_layout.frozen.keys() - _tensor_names(buffer.data))
                if bytes(buffer[: len(layout.header)]) != layout.header or len(buffer) != layout.framed_bytes:
                    raise FetchError("malformed header", "the header does not match the local model's layout")
                self._verify_hash(offer, [buffer.data])
                views = layout.views(decode_vector(layout, buffer.data))
                vector, frozen = split_off_frozen(shared, local_layout, views)
                if frozen_parameters_digest(frozen) != effect.frozen:
                    raise FetchError(
                        "wrong payload", "the model's frozen parameters differ from those that the network uses"
                    )
                replace_frozen(local_layout, frozen)
                return vector, averaging.measure_snapshot(vector, offer.round)

            vector, (finite, norm) = await asyncio.to_thread(read)
        except FetchError as error:
            self._handle(FetchFailed(effect.peer, offer, error.reason))
            return
        self._traffic.received += offer.bytes
        self._handle(Fetched(effect.peer, offer, averaging.merge_with_private(vector), finite, norm))

    async def _fetch_encoded(self, effect: Fetch, averaging: PeerAverager) -> None:
        """Download an encoded model share, which has no header, then verify its hash and decode it."""
        offer = effect.offer
        try:
            if not 0 < offer.bytes <= max(averaging.max_share_bytes, averaging.full_model_bytes):
                raise FetchError("wrong size", f"{offer.bytes} bytes")
            buffer = np.empty(offer.bytes, dtype=np.uint8)
            await self._downloader.fetch(effect.peer, effect.addresses, offer.token, buffer.data)
            body = torch.from_numpy(buffer)

            def read() -> tuple[Vector, tuple[bool, float]]:
                self._verify_hash(offer, [buffer.data])
                vector = averaging.decode_share(body, offer.follows is None)
                return vector, averaging.measure_share(vector)

            inline = averaging.shares.size <= _MAX_INLINE_ELEMENTS
            vector, (finite, norm) = read() if inline else await asyncio.to_thread(read)
        except (FetchError, ProtocolError) as error:
            self._handle(FetchFailed(effect.peer, offer, error.reason))
            return
        self._traffic.received += offer.bytes
        self._handle(Fetched(effect.peer, offer, vector, finite, norm))

    def _verify_hash(self, offer: ModelOffer, blocks: Iterable[memoryview]) -> None:
        """Raise `FetchError` unless a download matches the hash in its offer, or needs no hash."""
        if offer.kind == "share" and not offer.payload and self._is_authenticated():
            return
        if _hash_blocks(blocks) != offer.payload:
            raise FetchError("wrong payload", "the model's hash does not match the hash that its sender signed")

    def ordered_addresses(self, peer: PeerId, announced: tuple[str, ...]) -> list[str]:
        """Return the addresses of a peer in the order in which to try them. See `BodyFetcher`."""
        return self._downloader.ordered_addresses(peer, announced)


def _tensor_names(framed: memoryview) -> set[str]:
    """Return the names in the safetensors header of a download."""
    try:
        size = header_bytes(bytes(framed[:8]), len(framed))
        return set(read_header(bytes(framed[8:size]), len(framed) - size).spans)
    except ModelError as error:
        raise FetchError("malformed header", str(error)) from error


def _round_from_token(token: str) -> int:
    return int(token.partition(".")[0].rpartition("-")[2])
