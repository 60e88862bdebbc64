"""Defines the results of a negotiation in the lobby."""

from dataclasses import dataclass
from typing import TypeAlias

from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.protocol.participant import Prepare
from p2pfl.protocol.recipe_agreement import SettingConflict
from p2pfl.protocol.schema_types import MaskScales
from p2pfl.types import PeerId


@dataclass(frozen=True)
class KeepWaiting:
    """The peer has nothing to do until a message arrives or a timer expires."""


@dataclass(frozen=True)
class LobbyConflict:
    """This peer's settings, code or data conflict with those of the others, so the peer must leave."""

    message: str
    conflict: SettingConflict | None = None  # set if a setting is the cause


@dataclass(frozen=True)
class StartDecision:
    """The decision that this peer, which has the lowest seat, starts the run with the given members."""

    running: RunDescriptor
    members: frozenset[PeerId]


# `Prepare` and `MaskScales` are effects for the driver, and `ModelReady` is a message to broadcast.
LobbyAction: TypeAlias = KeepWaiting | LobbyConflict | Prepare | MaskScales | ModelReady | StartDecision
