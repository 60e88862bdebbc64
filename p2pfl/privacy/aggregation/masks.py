"""Implements secure aggregation with pairwise masks that hide each model and cancel in the sum.

Each pair of senders to the same receiver shares a secret that the receiver does not know. From this secret, both derive
the same pseudorandom mask for the receiver and round. One sender adds the mask to its model and the other subtracts it.
A masked model is uniform modulo 2^32 to any party that does not know all of its masks. If one sender is missing, the
sum is random noise.

The secret comes from an X25519 key exchange. Each process generates a new key and signs it with the peer's Ed25519
identity. Otherwise, a receiver could substitute its own keys and read the models. HKDF binds each mask to all values
that both senders must agree on: the receiver, the round, the layout, and all senders with their keys and weights.

Source: Bonawitz et al., "Practical secure aggregation for privacy-preserving machine learning", CCS 2017, section 4;
with the neighborhoods of decentralized learning: Biswas et al., "CESAR", arXiv 2405.07708, 2024, section 4.
"""

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgspec
import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl.limits import MIN_OWNERS
from p2pfl.privacy.aggregation import fixed_point
from p2pfl.privacy.aggregation.fixed_point import WORD_BYTES, Words
from p2pfl.types import PeerId

KEY_BYTES = 32
SEED_BYTES = 16  # length of an AES-128 key, each of which generates only one mask
MIN_SENDERS = 3  # with two senders, each could subtract its model from the sum; more senders are safer
MIN_SENDERS_FOR_TOTALS = MIN_OWNERS - 1  # in a one-time sum sent to all senders, the receiver is the remaining owner
_DOMAIN = b"p2pfl mask 1"
_PRIVATE_DOMAIN = b"p2pfl own 1"
_CHUNK_WORDS = 1 << 16  # words masked at a time, chosen so that the data and the mask fit in a core's cache


class KeyExchange:
    """A per-process X25519 key pair, used to derive a shared secret with each other peer."""

    def __init__(self, secret: bytes) -> None:
        """Create the key pair from 32 random bytes, which must be new per process and never saved, printed or sent."""
        self._secret = secret
        self._private_key = X25519PrivateKey.from_private_bytes(secret)
        self._shared_secrets: dict[bytes, bytes] = {}
        self.public = self._private_key.public_key().public_bytes_raw()

    def shared_secret(self, public_key: bytes) -> bytes:
        """Return the 32-byte secret shared with the owner of an X25519 public key.

        Raises:
            ValueError: If `public_key` is not a valid public key.
        """
        secret = self._shared_secrets.get(public_key)
        if secret is None:
            secret = self._private_key.exchange(X25519PublicKey.from_public_bytes(public_key))
            self._shared_secrets[public_key] = secret
        return secret

    def derive_private_bytes(self, purpose: bytes, size: int) -> bytes:
        """Deterministically derive `size` secret bytes for `purpose` from the private key."""
        return HKDF(SHA256(), size, salt=None, info=_PRIVATE_DOMAIN + purpose).derive(self._secret)


@dataclass(frozen=True)
class SecureSumSender:
    """A peer that contributes a masked model to a secure sum."""

    peer: PeerId
    public: bytes  # public key of the sender's `KeyExchange`
    weight: float  # mixing weight that the receiver assigns to the sender's model


@dataclass(frozen=True)
class SecureSumSpec:
    """The parameters of one secure sum, on which the receiver and all senders must agree."""

    network: str
    receiver: PeerId
    round: int
    layout: str
    senders: tuple[SecureSumSender, ...]  # in seat order

    @property
    def digest(self) -> bytes:
        """A 16-byte hash of the sum's parameters, which must be equal for all senders for the masks to cancel."""
        senders = [(sender.peer, sender.public, sender.weight) for sender in self.senders]
        encoded = msgspec.msgpack.encode((self.network, self.receiver, self.round, self.layout, senders))
        return hashlib.blake2b(encoded, digest_size=16, person=_DOMAIN).digest()

    @property
    def limit(self) -> float:
        """The largest parameter magnitude for which the weighted fixed-point sum cannot overflow."""
        return fixed_point.max_magnitude(sender.weight for sender in self.senders)


@dataclass(frozen=True)
class MaskingParams:
    """The weight, clipping limit and secret seeds that one sender uses to mask its model for one sum.

    Any party that knows all the seeds can unmask the model.
    """

    weight: float
    limit: float
    add_seeds: tuple[bytes, ...] = field(repr=False)  # seeds of the masks to add
    subtract_seeds: tuple[bytes, ...] = field(repr=False)  # seeds of the masks to subtract


def derive_masking(
    spec: SecureSumSpec, local_id: PeerId, exchange: KeyExchange, self_mask_seed: bytes = b""
) -> MaskingParams:
    """Derive the weight, clipping limit and mask seeds that a sender uses for one secure sum.

    Args:
        spec: The parameters of the sum.
        local_id: The sender's ID.
        exchange: The sender's key pair.
        self_mask_seed: The seed of an additional self-mask known only to the sender (see `recovery`), or empty for
            none.

    Raises:
        ValueError: If `local_id` is not a sender of this sum, or another sender's public key is malformed.
    """
    local_index = [sender.peer for sender in spec.senders].index(local_id)
    add_seeds = [self_mask_seed] if self_mask_seed else []
    subtract_seeds: list[bytes] = []
    for index, sender in enumerate(spec.senders):
        if index != local_index:
            seed = pairwise_mask_seed(spec, local_id, sender, exchange)
            (add_seeds if local_index < index else subtract_seeds).append(seed)
    return MaskingParams(spec.senders[local_index].weight, spec.limit, tuple(add_seeds), tuple(subtract_seeds))


def pairwise_mask_seed(spec: SecureSumSpec, local_id: PeerId, other: SecureSumSender, exchange: KeyExchange) -> bytes:
    """Derive the seed of the pairwise mask that two senders share for one secure sum.

    The seed is bound to both peer IDs. Otherwise, a member could announce a third peer's key as its own. A sender would
    then add and subtract the same mask, leaving its model unmasked.

    Raises:
        ValueError: If the other sender's public key is malformed.
    """
    pair = " ".join(sorted((local_id, other.peer))).encode()
    return HKDF(SHA256(), SEED_BYTES, salt=None, info=_DOMAIN + spec.digest + pair).derive(
        exchange.shared_secret(other.public)
    )


class MaskedModel:
    """One sender's masked model for one secure sum, computed lazily in chunks.

    Attributes:
        clipped: The number of out-of-range values in the chunks produced so far.
    """

    def __init__(self, values: np.ndarray[tuple[int], np.dtype[np.float32]], masking_params: MaskingParams) -> None:
        """Store the masking parameters and the model parameters, a finite array of shape [n]."""
        self._values = values
        self._masking = masking_params
        self.clipped = 0

    def pieces(self, chunk_words: int = _CHUNK_WORDS) -> Iterator[Words]:
        """Yield the masked model in order, as newly allocated arrays of at most `chunk_words` 32-bit words."""
        streams = _MaskStreams(self._masking.add_seeds, self._masking.subtract_seeds)
        for start in range(0, len(self._values), chunk_words):
            block = self._values[start : start + chunk_words]
            out = np.empty(len(block), dtype=np.uint32)
            self.clipped += fixed_point.encode(block, self._masking.weight, self._masking.limit, out)
            for offset in range(0, len(block), _CHUNK_WORDS):
                streams.apply(out[offset : offset + _CHUNK_WORDS])
            yield out


def mask_generator(seed: bytes) -> CipherContext:
    """Return an AES-128-CTR encryptor that produces uniform pseudorandom bytes when applied to zeros."""
    return Cipher(AES(seed), CTR(bytes(16))).encryptor()


def sum_masked_words(
    masked_models: Sequence[Words], add_seeds: Sequence[bytes] = (), subtract_seeds: Sequence[bytes] = ()
) -> Words:
    """Sum the masked models of all senders so that the masks cancel, overwriting the first model.

    Args:
        masked_models: The masked models.
        add_seeds: The seeds of leftover masks to add to the sum (see `recovery.leftover_mask_seeds`).
        subtract_seeds: The seeds of leftover masks to subtract from the sum.
    """
    out = masked_models[0]
    streams = _MaskStreams(add_seeds, subtract_seeds)
    for start in range(0, len(out), _CHUNK_WORDS):
        block = out[start : start + _CHUNK_WORDS]
        for masked_model in masked_models[1:]:
            np.add(block, masked_model[start : start + _CHUNK_WORDS], out=block)
        streams.apply(block)
    return out


class _MaskStreams:
    """A set of pseudorandom masks that are added to or subtracted from an array in chunks."""

    def __init__(self, add_seeds: Sequence[bytes], subtract_seeds: Sequence[bytes]) -> None:
        self._streams: list[tuple[CipherContext, np.ufunc]] = [(mask_generator(seed), np.add) for seed in add_seeds]
        self._streams += [(mask_generator(seed), np.subtract) for seed in subtract_seeds]
        self._zeros = memoryview(bytes(_CHUNK_WORDS * WORD_BYTES))
        self._buffer = bytearray(len(self._zeros) + 15)  # `update_into` requires space for one extra AES block

    def apply(self, words: Words) -> None:
        """Apply the next chunk of every mask in place to an array of at most `_CHUNK_WORDS` words."""
        for stream, combine in self._streams:
            stream.update_into(self._zeros[: words.nbytes], self._buffer)
            combine(words, np.frombuffer(self._buffer, dtype="<u4", count=len(words)), out=words)
