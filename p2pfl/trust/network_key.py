"""Defines the network key: 256 random bits shared by all members, from which HKDF (RFC 5869) derives other keys.

Any peer that has the key is a member and can admit others, because the key signs the certificates that both ends of a
connection require. The key must never be sent unencrypted or appear in command-line arguments, logs or run files.
"""

import base64
import binascii
import hashlib
import hmac
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl.errors import UsageError
from p2pfl.types import PeerId

KEY_BYTES = 32
_CHECKSUM_BYTES = 3  # length of the token's checksum, which detects typos
_TOKEN_PATTERN = re.compile(r"(?P<name>[^\s:]{1,64}):(?P<key>[a-z2-7-]{56,80})(?:\.(?P<epoch>[0-9]{1,13}))?")
_TOKEN_GROUP_LENGTH = 7  # number of characters between the dashes of a token
_MAX_EPOCH = 1 << 40  # limit imposed by the `KeyChange` message
GRID_PURPOSE = "grid"  # purpose (see `KeyRing.beside`) of the derived network in which members find published data
FORWARD_PURPOSE = "forward"  # purpose of the derived key with which any process of a member uses a forwarding member
# Number of retired key tags to remember. With a larger value, members with even older keys get a clear message.
MAX_RETIRED_TAGS = 16
# Number of former keys to accept. A larger value admits members that missed more rotations, but also older stolen keys.
MAX_FORMER_KEYS = 4


@dataclass(frozen=True)
class NetworkKey:
    """The secret key of a network, together with the network's name.

    Args:
        name: The name of the network: 1 to 64 characters, without spaces, colons or slashes.
        secret: The key, as 32 random bytes.
    """

    name: str
    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        check_network_name(self.name)
        if len(self.secret) != KEY_BYTES:
            raise ValueError(f"a network key must be {KEY_BYTES} bytes long, but got {len(self.secret)}")

    @cached_property
    def token(self) -> str:
        """The network key as text for users to copy: `NAME:` followed by eight groups of seven letters and digits."""
        return self._format_token(0)

    @classmethod
    def of_token(cls, token: str) -> "NetworkKey":
        """Parse a network key from its text token, ignoring dashes, spaces and letter case in the key.

        Raises:
            UsageError: The token is malformed or mistyped. The message does not contain the token.
        """
        return KeyRing.of_token(token).key

    @classmethod
    def _parse_token(cls, token: str) -> tuple["NetworkKey", int]:
        """Parse a network token, and return the key and its epoch (the number of earlier key rotations)."""
        name, colon, text = token.strip().partition(":")
        match = _TOKEN_PATTERN.fullmatch(f"{name}{colon}{''.join(text.split()).lower()}")
        try:
            data = base64.b32decode(match["key"].replace("-", "").upper()) if match else b""
        except binascii.Error:
            data = b""
        if match is None or len(data) != KEY_BYTES + _CHECKSUM_BYTES:
            raise UsageError(
                "invalid network token: expected NAME: followed by eight groups of seven letters and digits"
            )
        key, epoch = cls(match["name"], data[:KEY_BYTES]), int(match["epoch"] or 0)
        if epoch > _MAX_EPOCH or not hmac.compare_digest(key._checksum(epoch), data[KEY_BYTES:]):
            raise UsageError("the network token has an invalid checksum, so it was probably mistyped")
        return key, epoch

    def _format_token(self, epoch: int) -> str:
        text = base64.b32encode(self.secret + self._checksum(epoch)).decode().lower()
        groups = "-".join(text[i : i + _TOKEN_GROUP_LENGTH] for i in range(0, len(text), _TOKEN_GROUP_LENGTH))
        return f"{self.name}:{groups}" + (f".{epoch}" if epoch else "")

    def _checksum(self, epoch: int) -> bytes:
        number = str(epoch).encode() if epoch else b""
        return hashlib.sha256(b"p2pfl token" + self.name.encode() + self.secret + number).digest()[:_CHECKSUM_BYTES]

    def derive(self, purpose: str, length: int = 32) -> bytes:
        """Derive a secret of `length` bytes for the given `purpose` from the network key.

        The result reveals nothing about the network key or about secrets derived for other purposes.
        """
        info = f"p2pfl {purpose} {self.name}".encode()
        return HKDF(algorithm=SHA256(), length=length, salt=None, info=info).derive(self.secret)

    def beside(self, purpose: str) -> "NetworkKey":
        """Derive the key of a companion network that has the same members but serves the given `purpose`."""
        return NetworkKey(companion_network_name(self.name, purpose), self.derive(f"network for {purpose}"))

    @cached_property
    def tag(self) -> str:
        """A pseudonym that identifies the network in LAN discovery: 16 characters that are valid in a DNS label."""
        return base64.b32encode(self.derive("tag", 10)).decode().lower()

    def alias(self, peer: PeerId) -> str:
        """Return a peer's 26-character pseudonym for LAN discovery, which only network members can link to its ID."""
        mac = hmac.new(self.derive("alias"), peer.encode(), hashlib.sha256).digest()[:16]
        return base64.b32encode(mac).decode().rstrip("=").lower()


def companion_network_name(name: str, purpose: str) -> str:
    """Return the name of the companion network that is derived from network `name` for the given `purpose`."""
    return f"{name[: 63 - len(purpose)]}.{purpose}"


def check_network_name(name: str) -> None:
    """Raise UsageError if `name` is not a valid network name."""
    if not re.fullmatch(r"[^\s:/\\]{1,64}", name) or not name.isprintable() or name.startswith("."):
        raise UsageError(
            f"{name!r} is not a valid network name: use 1 to 64 characters, without spaces, colons, slashes or a "
            "leading dot"
        )


@dataclass(frozen=True)
class KeyRing:
    """A member's current network key, the former keys that it still accepts, and the list of banned peers.

    When the key rings of two members differ, both members merge them to the same result with `joined`.

    Args:
        key: The current network key.
        epoch: The number of times that the key has been rotated.
        former: The former keys that are still accepted from other peers, most recent first.
        banned: The IDs of peers that are rejected regardless of their key.
        retired: The tags of keys that are no longer accepted, most recent first. They are used only in messages to
            peers that still have such a key, and are ignored when two rings are compared.
    """

    key: NetworkKey
    epoch: int = 0
    former: tuple[NetworkKey, ...] = ()
    banned: frozenset[PeerId] = frozenset()
    retired: tuple[str, ...] = field(default=(), compare=False)

    @property
    def name(self) -> str:
        return self.key.name

    @property
    def keys(self) -> tuple[NetworkKey, ...]:
        """All accepted network keys, starting with the current key."""
        return (self.key, *self.former)

    @property
    def rank(self) -> tuple[int, bytes]:
        """The sort key that decides between two key rings with the same bans. The ring with the higher rank wins."""
        return (self.epoch, hashlib.sha256(self.key.secret).digest())

    @property
    def token(self) -> str:
        """The current network key as a text token. After a key rotation, the token ends with `.` and the epoch."""
        return self.key._format_token(self.epoch)

    @classmethod
    def of_token(cls, token: str) -> "KeyRing":
        """Create the key ring of a new member from a network token. Raises UsageError if the token is invalid."""
        return cls(*NetworkKey._parse_token(token))

    def beside(self, purpose: str) -> "KeyRing":
        """Derive the key ring of a companion network that has the same members but serves the given `purpose`.

        Banned peers have no valid key for that network.
        """
        return KeyRing(self.key.beside(purpose), self.epoch, tuple(key.beside(purpose) for key in self.former))

    def rotated(self, key: NetworkKey, banned: Iterable[PeerId] = ()) -> "KeyRing":
        """Return a copy of the key ring with `key` as the new current key, and with the `banned` peers added.

        Former keys remain accepted until `without_former` removes them.
        """
        former, banned = self._former_keys_for(key), self.banned | frozenset(banned)
        return KeyRing(key, self.epoch + 1, former, banned).after(self)

    def without_former(self) -> "KeyRing":
        """Return a copy of the key ring that accepts only the current key, for use once all members have that key."""
        return self.with_former_keys(())

    def with_former_keys(self, former: tuple[NetworkKey, ...]) -> "KeyRing":
        """Return a copy of the key ring that accepts exactly the given former keys in addition to the current key."""
        return replace(self, former=former).after(self)

    def after(self, before: "KeyRing") -> "KeyRing":
        """Return a copy of the key ring in which keys accepted only by the ring `before` are marked as retired."""
        accepted = {key.tag for key in self.keys}
        previous_tags = (key.tag for key in before.keys)
        tags = (*previous_tags, *self.retired, *before.retired)
        retired = tuple(dict.fromkeys(tag for tag in tags if tag not in accepted))[:MAX_RETIRED_TAGS]
        return replace(self, retired=retired)

    def joined(self, other: "KeyRing") -> "KeyRing":
        """Merge this key ring with another ring of the same network. The result does not depend on the merge order.

        A peer is banned if either ring bans it. A key is known to every peer that was a member when the key was chosen,
        so a ring with fewer bans loses regardless of its epoch. If the bans are equal, the ring with the higher `rank`
        wins. If each ring bans a peer that the other does not, a banned peer may know either key, so a new key is
        derived from both. When there are new bans, former keys are no longer accepted, because the banned peers know
        them.
        """
        banned = self.banned | other.banned
        with_all_bans = [ring for ring in (self, other) if ring.banned == banned]
        if with_all_bans:
            winner = max(with_all_bans, key=lambda ring: ring.rank)
            key, epoch = winner.key, winner.epoch
        else:
            key_secrets = sorted((self.key.secret, other.key.secret))
            key = NetworkKey(self.name, hashlib.sha256(b"p2pfl keys of two bans" + b"".join(key_secrets)).digest())
            epoch = max(self.epoch, other.epoch) + 1
        former = self._former_keys_for(key) if banned == self.banned else ()
        return KeyRing(key, epoch, former, banned, other.retired).after(self)

    def _former_keys_for(self, key: NetworkKey) -> tuple[NetworkKey, ...]:
        return tuple(accepted for accepted in self.keys if accepted != key)[:MAX_FORMER_KEYS]
