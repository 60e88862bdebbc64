"""Defines the messages between the waiting process of a standby machine and the child process of a run."""

from typing import TypeAlias

import msgspec

from p2pfl.standby.messages import StartSweepRun
from p2pfl.standby.record import Failure
from p2pfl.standby.terms import Terms

PULSE_INTERVAL_S = 1.0


class RunJob(msgspec.Struct, frozen=True, kw_only=True):
    """The first message to a child. Each later message is an address at which another machine's peer listens.

    Attributes:
        key: The token of the run's own key.
        name: The name of the machine.
        allowed_bytes: The disk space that is left for the run.
        fingerprint: That of the owner's data in the machine's offer.
    """

    request: StartSweepRun
    terms: Terms
    folder: str
    key: str
    name: str
    submitter_name: str
    submitter: str
    interface: str | None
    allowed_bytes: int
    fingerprint: str

    def __repr__(self) -> str:
        return f"RunJob(folder={self.folder!r})"  # omits the key


class Pulse(msgspec.Struct, frozen=True, tag=True):
    """Shows that the child is not suspended."""


class PeerListening(msgspec.Struct, frozen=True, tag=True):
    """The addresses of the child's first peer."""

    addresses: tuple[str, ...]


class RecordLines(msgspec.Struct, frozen=True, tag=True):
    """Lines to append to the run's record."""

    lines: bytes


class ChildEnded(msgspec.Struct, frozen=True, tag=True):
    """A child's last message. `text` is shown to the owner only."""

    failure: Failure | None = None
    text: str = ""


FromChild: TypeAlias = Pulse | PeerListening | RecordLines | ChildEnded


def name_hosted_peer(machine: str, index: int) -> str:
    """Return the name of a machine's peer with a zero-based index: `lab`, then `lab.2`, and so on."""
    return f"{machine[:58]}.{index + 1}" if index else machine
