"""Encrypts vectors with the CKKS homomorphic scheme, and adds ciphertexts without a key or TenSEAL.

A ciphertext consists of two polynomials with 4,096 coefficients modulo a prime. Ciphertexts are added coefficient by
coefficient. Only the coefficients are sent. The header and trailer that TenSEAL writes are constant, so they are
stripped and then restored before decryption. TenSEAL must never parse data from other peers, because a forged length
crashes the process and 60 kB can decompress to a gigabyte.

Ciphertexts are never multiplied, so a single 60-bit prime is a sufficient modulus, which halves their size. At this
degree, 128-bit security allows a modulus of up to 109 bits (Albrecht et al., "Homomorphic Encryption Standard", 2018).
"""

import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.errors import MissingExtra, ProtocolError, UsageError
from p2pfl.privacy.aggregation.masks import mask_generator

if TYPE_CHECKING:
    import types

SLOTS = 2048  # number of values in one ciphertext
CIPHERTEXT_BYTES = 65_536  # size of one ciphertext
MAX_SLOT_VALUE = 2.0**42  # largest magnitude that fits in a slot

_DEGREE = 2 * SLOTS
_PRIME = (1 << 60) - (1 << 14) + 1  # TenSEAL's choice: the largest 60-bit prime that is 1 mod 2 · _DEGREE
_PRIME_BITS = (60, 49)  # TenSEAL requires a second prime for key switching, which is not used here
_SCALE = 2.0**16
_TRAILER = b"\x19" + struct.pack("<d", _SCALE)


class CkksKey:
    """A symmetric CKKS key that encrypts and decrypts vectors."""

    def __init__(self, serialized: bytes) -> None:
        """Load a serialized CKKS key created by `generate_key`.

        Raises:
            MissingExtra: If TenSEAL is not installed.
            ProtocolError: If the key is malformed.
        """
        self._library = _import_tenseal()
        try:
            self._context = self._library.context_from(serialized, n_threads=1)
            self._header = self._encrypt_and_serialize(np.zeros(1))[: -CIPHERTEXT_BYTES - len(_TRAILER)]
        except (ValueError, RuntimeError) as error:
            raise ProtocolError("no key", str(error)) from error

    def encrypt(self, values: npt.NDArray[np.float64]) -> bytes:
        """Encrypt a vector and return the concatenated ciphertexts.

        Args:
            values: An array of shape [n] with magnitudes up to `MAX_SLOT_VALUE`. The decryption error is about 2^-9.
        """
        ciphertexts = []
        for start in range(0, len(values), SLOTS):
            serialized = self._encrypt_and_serialize(values[start : start + SLOTS])
            if not (
                serialized.startswith(self._header)
                and len(serialized) == len(self._header) + CIPHERTEXT_BYTES + len(_TRAILER)
            ):
                raise UsageError(
                    "the installed TenSEAL version uses an unsupported ciphertext format. Install a supported "
                    'version with: pip install "tenseal<0.4"'
                )
            ciphertexts.append(serialized[len(self._header) : -len(_TRAILER)])
        return b"".join(ciphertexts)

    def decrypt(self, content: bytes) -> npt.NDArray[np.float64]:
        """Decrypt concatenated ciphertexts into a vector, which is zero-padded to a multiple of `SLOTS`.

        Raises:
            ProtocolError: If the ciphertexts are malformed.
        """
        check_ciphertexts(content)
        values = np.empty(len(content) // CIPHERTEXT_BYTES * SLOTS)
        for index in range(len(content) // CIPHERTEXT_BYTES):
            ciphertext = content[index * CIPHERTEXT_BYTES : (index + 1) * CIPHERTEXT_BYTES]
            vector = self._library.ckks_vector_from(self._context, self._header + ciphertext + _TRAILER)
            values[index * SLOTS : (index + 1) * SLOTS] = vector.decrypt()
        return values

    def _encrypt_and_serialize(self, values: npt.NDArray[np.float64]) -> bytes:
        padded = np.zeros(SLOTS)
        padded[: len(values)] = values
        serialized: bytes = self._library.ckks_vector(self._context, padded, scale=_SCALE).serialize()
        return serialized


def generate_key() -> bytes:
    """Generate and serialize a random CKKS key, or raise `MissingExtra` if TenSEAL is not installed."""
    library = _import_tenseal()
    symmetric = library.ENCRYPTION_TYPE.SYMMETRIC  # adds less noise, and every encrypting peer has the key
    context = library.context(
        library.SCHEME_TYPE.CKKS, _DEGREE, coeff_mod_bit_sizes=list(_PRIME_BITS), encryption_type=symmetric, n_threads=1
    )
    serialized: bytes = context.serialize(False, True, False, False)
    return serialized


def check_ciphertexts(content: bytes) -> None:
    """Raise `ProtocolError` unless `content` consists of one or more well-formed CKKS ciphertexts."""
    if not content or len(content) % CIPHERTEXT_BYTES:
        raise ProtocolError("no ciphertexts", f"{len(content)} bytes is not a valid ciphertext length")
    if np.max(_coefficients(content)) >= _PRIME:
        raise ProtocolError("no ciphertexts", "a coefficient is not less than the modulus")


def add_ciphertexts(left: bytes, right: bytes) -> bytes:
    """Add two encrypted vectors, or raise `ProtocolError` if they are malformed or differ in size."""
    check_ciphertexts(left)
    check_ciphertexts(right)
    if len(left) != len(right):
        raise ProtocolError("another size", f"expected {len(left)} bytes, got {len(right)}")
    return ((_coefficients(left) + _coefficients(right)) % np.uint64(_PRIME)).tobytes()


def mask_ciphertexts(content: bytes, add_seeds: Sequence[bytes], subtract_seeds: Sequence[bytes]) -> bytes:
    """Add pairwise masks to ciphertexts, so that key holders can decrypt only the sum over all members.

    Each seed must be used only once. Another member applies the same mask with the opposite sign, so the masks cancel
    in the sum.

    Args:
        content: The concatenated ciphertexts.
        add_seeds: The seeds of the masks to add.
        subtract_seeds: The seeds of the masks to subtract.
    """
    prime, total = np.uint64(_PRIME), _coefficients(content)
    for seeds, subtract in ((add_seeds, False), (subtract_seeds, True)):
        for seed in seeds:
            mask = _coefficients(mask_generator(seed).update(bytes(len(content)))) % prime  # uniform to within 2^-46
            total = (total + (prime - mask if subtract else mask)) % prime
    return total.tobytes()


def _coefficients(content: bytes) -> npt.NDArray[np.uint64]:
    return np.frombuffer(content, dtype="<u8")


def _import_tenseal() -> "types.ModuleType | Any":
    try:
        import tenseal
    except ImportError as error:
        raise MissingExtra("privacy", "the packages for homomorphic encryption, which need Python 3.14,") from error
    return tenseal
