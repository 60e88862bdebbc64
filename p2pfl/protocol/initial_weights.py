"""Describes the weights of a peer's `--init` file, which replace its model if the run selects them."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.vectors.layout import Vector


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
