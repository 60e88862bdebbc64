"""Describes the weights that a peer brings to a run, which replace its model if the run selects them."""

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
class Substitute:
    """The newly drawn weights that stand in for those of a peer's module."""

    kept_names: tuple[str, ...]  # of the tensors that keep their values, because they are frozen or cannot be drawn
    kept: str  # digest of these tensors, or empty if there are none
    loses_training: bool  # whether the module seems to be trained

    def proof(self, peer: PeerId) -> bytes:
        """Return the value with which `peer` shows that it has the kept tensors."""
        return _proof(self.kept, peer)


@dataclass(frozen=True)
class InitialWeights:
    """The weights from a peer's `--init` file, or those of its own module in a run with noise or secure aggregation."""

    digest: str  # digest of the shared tensors
    frozen: str  # digest of the frozen parameters, as in `FrozenWeights.digest`
    may_send: bool
    load: Callable[[bool], Vector] | None  # for the driver, and None after the call; see `LoadInitialWeights`
    buffers: str = ""  # as in `FrozenWeights.buffers`
    is_module: bool = False
    substitute: Substitute | None = None  # set if the peer has a module whose weights it may not send

    def proof(self, peer: PeerId) -> bytes:
        """Return the value with which `peer` shows that it has these weights. Other peers cannot reuse the value."""
        return _proof(f"{self.digest} {self.frozen}", peer)

    def lacking(self, members: Mapping[PeerId, ModelReady | None]) -> tuple[PeerId, ...]:
        """Return the members that have not shown that they have these weights."""
        return tuple(peer for peer, ready in members.items() if ready is None or ready.init_proof != self.proof(peer))

    def matches_run(self, running: RunDescriptor) -> bool:
        """Return whether the run started from these weights. For a resumed run, only frozen parameters can tell."""
        return self.frozen == running.frozen and (running.start > 0 or self.digest == running.init)


def _proof(digests: str, peer: PeerId) -> bytes:
    return hashlib.blake2b(f"{digests} {peer}".encode(), digest_size=16).digest()
