"""Defines the origin of released data, separately from the release gate so that listings need not import it."""

import base64
import secrets
from dataclasses import dataclass

from p2pfl.privacy.provenance import Provenance


def random_id() -> str:
    """Return a random 128-bit id, encoded as 26 base32 characters."""
    return base64.b32encode(secrets.token_bytes(16)).decode().rstrip("=").lower()


@dataclass(frozen=True)
class ReleaseSource:
    """The origin of released data: the `ReleaseLogEntry` fields common to one run, query or model file."""

    data: str
    run: str = ""
    network: str = ""
    peer: str = ""
    encrypted: bool = True
    pretrained: bool = False
    via: str = ""
    guessed: bool = False
    provenance: Provenance | None = None  # of a stored model; it is checked, but not logged
