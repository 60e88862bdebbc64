"""Defines the requests that a standby machine answers. They travel between grid nodes, and the submitter always asks.

A machine therefore never depends on the submitter once a run has started.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.grid.node.requests import Request
from p2pfl.limits import MAX_MEMBERS
from p2pfl.printable import printable
from p2pfl.protocol.messages.fields import Addresses, Id, Settings, ShortText, Size, Text
from p2pfl.standby.record import MAX_PART_BYTES, Cause, Failure, Fingerprint, SeatIndex

OWN_DATA = "own"  # the value of `data` with which each machine trains on the data that its owner has named
READING_DATA = "it is reading its changed data"  # why an offer has no fingerprint
MAX_CODE_FILES = 200
MAX_FUNCTIONS = 1000
_MAX_SHOWN_CHARS = 200  # of a setting; a topology can list thousands of edges

RunId: TypeAlias = Annotated[str, Meta(pattern=r"^[a-z2-7]{26}\Z")]  # secret, since the run's key derives from it
PeerCount: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_MEMBERS)]


class ProjectCode(msgspec.Struct, frozen=True):
    """The code in a project folder.

    Attributes:
        digests: The hash of each file, by its path in the project.
        functions: The functions and classes that a run may name, such as `model.py:net`.
    """

    digests: Annotated[dict[ShortText, ShortText], Meta(max_length=MAX_CODE_FILES)] = {}
    functions: Annotated[tuple[ShortText, ...], Meta(max_length=MAX_FUNCTIONS)] = ()


class Offer(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine offers to a submitter, and whether it can start a run now.

    Attributes:
        release: The machine's release of p2pfl.
        max_peers: The number of peers that it may host.
        data: "own", the only built-in dataset that is offered, or an empty string for all of them.
        columns: A hash of the options with which the owner's data is read.
        fingerprint: A keyed hash of the owner's data. It is empty without such data, and None while that is being read.
        code: The code of the owner's project.
        obstacle: Why the machine starts no run at the moment.
        user: The name of another submitter that is using the machine.
        run: The caller's own run that is in progress.
    """

    release: ShortText
    max_peers: PeerCount
    data: ShortText = ""
    columns: ShortText = ""
    fingerprint: Fingerprint | None = ""
    code: ProjectCode
    obstacle: Cause | None = None
    user: ShortText = ""
    run: RunId | None = None


class RunSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What all machines of a run train.

    Attributes:
        release: The submitter's release of p2pfl, which the machine must have too.
        peers: The number of seats.
        settings: The recipe of the live run. Code is named without its folder.
        data: A built-in dataset, of which each seat gets one part, or "own".
        columns: A hash of the options for reading the data if the submitter has set any.
        validation: The fraction of the training samples to hold out.
        metrics: The project's metric functions.
    """

    release: ShortText
    peers: PeerCount
    settings: Settings
    data: ShortText
    columns: ShortText = ""
    validation: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    metrics: Annotated[tuple[Text, ...], Meta(max_length=32)] = ()

    def describe_settings(self) -> str:
        """Return every setting that the submitter has chosen, for the owner. The others have their defaults."""
        chosen = {key: str(value) for key, value in self.settings.items() if key != "min_peers"}
        if self.validation:
            chosen["validation"] = str(self.validation)
        if self.metrics:
            chosen["metrics"] = "+".join(self.metrics)
        return printable(", ".join(f"{key} {text[:_MAX_SHOWN_CHARS]}" for key, text in chosen.items()))


class RecordPart(msgspec.Struct, frozen=True):
    """A part of a run's record.

    Attributes:
        lines: Complete lines of the record.
        is_last: Whether the run has ended and no lines remain.
        failure: In the last part, why the machine has not finished the run.
    """

    lines: Annotated[bytes, Meta(max_length=MAX_PART_BYTES)]
    is_last: bool = False
    failure: Failure | None = None


class DescribeMachine(Request[Offer], frozen=True):
    """Asks a machine for its offer.

    Attributes:
        repeats: The attempt that is to be repeated. If it has filled the disk, the disk is full until space is freed.
    """

    repeats: RunId | None = None

    max_response_bytes = 1 << 18


class StartSweepRun(Request[None], frozen=True):
    """Asks a machine to run the peers in `seats`. Repeating the request has no effect, even after the run.

    Attributes:
        id: The random ID of this attempt at the run.
        spec: What to train.
        seats: The seats of this machine's peers.
        first_machine: The machine with seat 0, at whose peer the others enter the run.
    """

    id: RunId
    spec: RunSpec
    seats: Annotated[tuple[SeatIndex, ...], Meta(min_length=1, max_length=MAX_MEMBERS)]
    first_machine: Id


class FindSweepRun(Request[Addresses], frozen=True):
    """Asks another machine where its first peer of a run listens. The answer is empty until it does.

    Attributes:
        id: The ID of the attempt.
    """

    id: RunId


class FetchRecord(Request[RecordPart], frozen=True):
    """Asks for the next lines of a run's record.

    Attributes:
        id: The ID of the attempt.
        offset: The number of bytes that the submitter already has.
    """

    id: RunId
    offset: Size


class StopSweepRun(Request[None], frozen=True):
    """Ends a run if it is in progress, and frees the machine for other submitters.

    Attributes:
        id: The ID of the attempt.
    """

    id: RunId
