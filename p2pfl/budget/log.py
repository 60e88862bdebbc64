"""Defines the release log, a signed record of all information derived from private data that is sent out.

Only `budget.gate` writes to the log, and it always does so before the data is sent.
"""

import hashlib
from pathlib import Path
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.privacy.release_chain import HEAD_BYTES
from p2pfl.storage.files.home import home
from p2pfl.storage.files.signed_log import SignedLog
from p2pfl.types import PeerId

ReleaseKind: TypeAlias = Literal[
    "update",  # the model after a training round, either masked or unmasked
    "snapshot",  # the full current model, sent to a late joiner or the partner in a pairwise exchange
    "init",  # the weights from an --init file, sent without masking or noise at the start of a run
    "model",  # a trained model from a file
    "upload",  # a trained model from a file, encrypted for a relay
    "totals",  # exact column statistics, masked for secure aggregation
    "accuracy",  # the accuracy of a trained model, with separately added noise
    "validation",  # the validation loss after each round of a run, either masked or unmasked
    "scores",  # the test scores of a run, without noise, for all members
    "schema",  # a description of the data: columns, categories, classes, shapes
    "scales",  # means and standard deviations of columns
]

_HASH_BLOCK_BYTES = 2047  # `hashlib` releases the GIL for more, and would wait for it while the log is locked
_ENTRY_DOMAIN = b"p2pfl log 1"


class ReleaseLogEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A record of one release of information derived from private data.

    The transfer may have been interrupted after the entry was written. New fields must have a default, so that the
    hashes of existing entries do not change.

    Attributes:
        time: The time of the release in UTC, in ISO 8601 format.
        request: The ID of the approved proposal or query, or empty if the data owner initiated the release.
        data: The name of the dataset in the privacy ledger.
        proposer: The peer that made the request, or empty if there was no request.
        run: The ID of the run in the privacy ledger, or empty for a request without noise.
        what: The kind of information that was released.
        round: The zero-based round that produced the model. For a snapshot, the number of rounds trained.
        recipients: The peers that receive the data directly. An empty ID denotes an unidentified peer.
        noise: The standard deviation of the noise divided by the clipping norm, or 0 without noise.
        grid: The step size to which parameter differences were quantized.
        summed: The number of contributions in the smallest sum that contains this one, or 0 if it is sent unmasked.
        content: The hex digest of the payload, if known.
        columns: The contents of a schema, or the columns that the statistics describe.
        peer: The name of the sending peer.
        via: The address of the relay used for an upload.
        also: The known indirect recipients. A run lists each of its members only once.
        public: Whether any member of the network can obtain the result.
        names: The known names of the direct and indirect recipients.
        epsilon: The epsilon that the run had spent according to the ledger, or 0 if it was not recorded.
        pretrained: Whether the run started from a model file, whose contents are not protected by the run's noise.
        guessed: Whether the run of a stored model was inferred. If so, no noise is claimed for the model.
        count: The number of models released to each recipient and not counted by an earlier entry.
        reserved: The change in the number of further models that each recipient may receive without a new entry.
    """

    time: str
    request: str
    data: str
    proposer: PeerId
    run: str = ""
    what: ReleaseKind = "update"
    round: Annotated[int, Meta(ge=0)]
    recipients: tuple[PeerId, ...] = ()
    samples: int = 0
    steps: int = 0
    clip: float = 0.0
    noise: float = 0.0
    grid: float = 0.0
    summed: int = 0
    content: str = ""
    columns: str = ""
    network: str = ""
    peer: str = ""
    via: str = ""
    encrypted: bool = True
    also: tuple[PeerId, ...] = ()
    public: bool = False
    names: dict[PeerId, str] = {}
    epsilon: float = 0.0
    pretrained: bool = False
    guessed: bool = False
    count: int = 1
    reserved: int = 0

    @property
    def digest(self) -> bytes:
        """The 32-byte hash of this log entry."""
        # Encode and decode first, because decoding turns integers into floats, which are encoded differently.
        normalized = msgspec.json.decode(msgspec.json.encode(self), type=ReleaseLogEntry)
        data, hasher = msgspec.json.encode(normalized), hashlib.blake2b(digest_size=HEAD_BYTES, person=_ENTRY_DOMAIN)
        for start in range(0, len(data), _HASH_BLOCK_BYTES):
            hasher.update(data[start : start + _HASH_BLOCK_BYTES])
        return hasher.digest()

    @property
    def is_run_model(self) -> bool:
        """Whether this entry records models sent in a run that the data owner started (see `budget.runs`)."""
        return not self.request and self.what in ("update", "snapshot")


def open_release_log(folder: Path | None = None) -> SignedLog[ReleaseLogEntry]:
    """Open this machine's signed log of released data, or raise `UsageError` if it was tampered with."""
    return SignedLog(folder or home() / "log", "releases", ReleaseLogEntry)
