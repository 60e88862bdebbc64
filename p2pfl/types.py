"""Defines the types that many modules share, without importing any heavy dependencies."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

PeerId: TypeAlias = str  # hash of a public key as 52 base32 characters, never used to order peers
Seat: TypeAlias = str  # unique index ("0", "1", …) or name that determines a member's position
Setting: TypeAlias = str | int | float | bool  # the value of one recipe setting
Buffers: TypeAlias = Literal["refuse", "mix", "local"]  # how to treat module buffers, such as BatchNorm statistics
Task: TypeAlias = Literal["classification", "regression"]
JSON: TypeAlias = "bool | int | float | str | Sequence[JSON] | Mapping[str, JSON] | None"  # any JSON value
Missing: TypeAlias = Literal["refuse", "drop", "mean", "category"]  # how to treat empty cells in a table
Unit: TypeAlias = Literal["sample", "peer"]  # what differential privacy protects: one sample or all of a peer's data
RunOrder: TypeAlias = Literal["", "held", "started", "ended"]

AUTO = "auto"  # the value of `model` or `rounds` that leaves the choice to p2pfl
ENCODING_VERSION = 2  # of the encoding that `auto` gives a table


@dataclass(frozen=True)
class RunStatus:
    """The state of a run that one member, the opener, starts and ends."""

    state: RunOrder = ""  # empty for a run without an opener
    opener: str = ""  # the opener's name, if it is known
    is_opener: bool = False  # whether this peer may start and end the run
    ready: tuple[str, ...] = ()  # the names of the peers that have built their model
    unready: tuple[str, ...] = ()  # the names of the other peers that are present


def seat_order(seat: Seat) -> tuple[int, int, str]:
    """Return the sort key for a member's seat: numeric indices first, by value, then names in alphabetical order."""
    return (0, int(seat), "") if is_index(seat) else (1, 0, seat)


def is_index(seat: Seat) -> bool:
    """Return whether a member's seat is a numeric index rather than a name."""
    return seat.isascii() and seat.isdigit()


class RoundScores(NamedTuple):
    """The scores after a zero-based round, with None for those that were not measured."""

    round: int
    test_accuracy: float | None
    test_loss: float | None
    train_loss: float | None
