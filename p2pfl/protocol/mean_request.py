"""Defines how a user's loop asks its peer's protocol for a mean over the sites."""

from dataclasses import dataclass
from typing import TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.errors import P2pflError
from p2pfl.protocol.messages.fields import Count, Digest, Text

Sums: TypeAlias = npt.NDArray[np.float64]  # each number times the weight, and then the weight itself


class MeanLayout(msgspec.Struct, frozen=True, array_like=True):
    """The keys, dtypes and shapes of a value.

    Attributes:
        description: Their list for messages, which may be cut off.
        digest: A hash of the whole list.
    """

    description: Text
    digest: Digest


class MeanPlace(msgspec.Struct, frozen=True, array_like=True):
    """Where a script calls `mean`.

    Attributes:
        function: A hash of the calling function's code and its lines.
        first_call: The number of the loop's first call from this place.
    """

    function: Digest
    line: Count
    first_call: Count


@dataclass(eq=False)
class MeanRequest:
    """One call of `mean` in a round. The protocol answers by setting either `totals` or `error`."""

    round: int
    layout: MeanLayout
    sums: Sums
    totals: Sums | None = None
    error: P2pflError | None = None

    @property
    def is_answered(self) -> bool:
        return self.totals is not None or self.error is not None
