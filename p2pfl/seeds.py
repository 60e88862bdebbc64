"""Derives random seeds. Every random draw in a run uses a generator seeded by (seed, seat, round, purpose)."""

import hashlib
from collections.abc import Iterable
from functools import lru_cache


def derive_seed(seed: int, purpose: str, *parts: object) -> int:
    """Derive a 63-bit seed for a random generator that is identical on every machine and in every process.

    Args:
        seed: The base seed from the recipe.
        purpose: A label for the draw, such as "shuffle", so that different draws never share a random stream.
        parts: The seat, the round and any other values that distinguish this draw from others.
    """
    text = "\x1f".join((str(seed), purpose, *map(str, parts)))
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big") >> 1


def derive_round_digests(seed: int, purpose: str, seats: Iterable[str], rounds: Iterable[int], part: int) -> bytes:
    """Return the 8-byte digests of `derive_seed(seed, purpose, seat, round, part)` for each seat and each round."""
    suffixes = [f"{round}\x1f{part}".encode() for round in rounds]
    digests = bytearray()
    for seat in seats:
        copy_prefix = hashlib.blake2b(f"{seed}\x1f{purpose}\x1f{seat}\x1f".encode(), digest_size=8).copy
        for suffix in suffixes:
            hasher = copy_prefix()
            hasher.update(suffix)
            digests += hasher.digest()
    return bytes(digests)


@lru_cache(1 << 14)
def hash_seat(seat: str) -> int:
    """Return a hash of a member's seat that is the same on every machine."""
    return derive_seed(0, "seat", seat)
