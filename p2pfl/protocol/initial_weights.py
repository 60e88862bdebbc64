"""Decides whose initial weights (`--init`) a run starts from, and reports the decision to the user.

A peer only announces its weights in the lobby. It loads them after the run has selected them, so weights that may not
be sent never reach a share or a snapshot. The other members download the selected weights as a snapshot of round 0.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec import structs

from p2pfl.events import Told, Warned
from p2pfl.printable import printable
from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.vectors.layout import Vector

_PERMISSION = "--share-init (share_init=True in Python)"
NEEDS_SAME_FILE_ERROR = (
    "the run started from initial weights that its members have not allowed to be sent. Pass the same file with "
    f"--init, or restart the run with {_PERMISSION} on a peer that has the file."
)
ALREADY_LOADED_ERROR = (
    "this peer's model already contains the weights of its --init file, which the run may not send without your "
    f"permission. Add {_PERMISSION}, or pass a newly initialized model."
)


@dataclass(frozen=True)
class InitialWeights:
    """The weights from a peer's `--init` file."""

    digest: str  # digest of the shared tensors
    frozen: str  # digest of the frozen parameters, as in `FrozenWeights.digest`
    may_send: bool
    load: Callable[[bool], Vector] | None  # for the driver, and None after the call; see `LoadInitialWeights`
    buffers: str = ""  # as in `FrozenWeights.buffers`

    def proof(self, peer: PeerId) -> bytes:
        """Return the value with which `peer` shows that it has these weights. Other peers cannot reuse the value."""
        return hashlib.blake2b(f"{self.digest} {self.frozen} {peer}".encode(), digest_size=16).digest()

    def lacking(self, members: Mapping[PeerId, ModelReady | None]) -> tuple[PeerId, ...]:
        """Return the members that have not shown that they have these weights."""
        return tuple(peer for peer, ready in members.items() if ready is None or ready.init_proof != self.proof(peer))

    def matches_run(self, running: RunDescriptor) -> bool:
        """Return whether the run started from these weights. For a resumed run, only frozen parameters can tell."""
        return self.frozen == running.frozen and (running.start > 0 or self.digest == running.init)


def select_initial_weights(
    running: RunDescriptor, local: InitialWeights | None, members: Mapping[PeerId, ModelReady]
) -> RunDescriptor:
    """Return the run with the weights of the lowest seat that may send them, or else with those that all members have.

    Args:
        running: The run, with the model that this peer has built as its initial model.
        local: The weights of this peer, which starts the run.
        members: The `ModelReady` messages of all initial members, in seat order.
    """
    if running.start > 0:  # the checkpoints take precedence, and this peer may have none
        resumed = (ready.frozen for ready in members.values() if ready.round == running.start and ready.frozen)
        frozen = next(resumed, local.frozen if local else running.frozen)
        buffers = (
            ready.buffers for ready in members.values() if (ready.round, ready.frozen) == (running.start, frozen)
        )
        return structs.replace(running, frozen=frozen, buffers=next(buffers, ""), revision="")
    for peer, ready in members.items():
        if ready.init:
            return structs.replace(
                running, init=ready.init, frozen=ready.frozen, buffers=ready.buffers, revision="", init_from=peer
            )
    if local is not None and not local.lacking(members):
        return structs.replace(
            running, init=local.digest, frozen=local.frozen, buffers=local.buffers, revision="", init_private=True
        )
    return running


def report_initial_weights(
    me: PeerId, local: InitialWeights | None, running: RunDescriptor, owner: str, is_late: bool, is_contested: bool
) -> list[Told | Warned]:
    """Report whose initial weights the run starts from, and warn if this peer's weights are not used.

    Args:
        owner: The name of the peer whose weights the run has selected, if any.
        is_late: Whether the run had started before this peer joined.
        is_contested: Whether the waiting peers have offered different weights.
    """
    events: list[Told | Warned] = []
    if running.revision:
        events.append(Told(peer=me, text=f"the run uses the pretrained weights {printable(running.revision)}"))
    if owner and not is_late:
        event = Warned if is_contested else Told
        events.append(event(peer=me, text=f"the run starts from the initial weights of {owner}"))
    if local and (text := _unused_weights_warning(local, running, owner, is_late=is_late)):
        events.append(Warned(peer=me, text=text))
    return events


def _unused_weights_warning(local: InitialWeights, running: RunDescriptor, owner: str, *, is_late: bool) -> str:
    """Return the reason why this peer does not start from its initial weights, or an empty string if it does."""
    if is_late or running.start > 0:
        reason = "the run has already started, so this peer continues from the network's current model"
    elif local.matches_run(running):
        return ""
    elif not local.may_send:
        reason = (
            "they would be sent to other peers without secure aggregation or noise. To allow that, add "
            f"{_PERMISSION}. Alternatively, give every peer the same file and the current release of p2pfl"
        )
    elif owner:
        reason = f"{owner} has other initial weights and a lower seat. Pass --init to only one peer"
    else:
        reason = (
            "a peer with an earlier release of p2pfl started the run from its own weights. Update that peer, or give "
            "this peer the lowest seat"
        )
    return f"the initial weights of this peer (--init) are not used: {reason}."
