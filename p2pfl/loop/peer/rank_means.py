"""Combines the calls of `mean` in the ranks of a site into one, and gives all ranks its totals or its error."""

from collections.abc import Callable

import msgspec
import numpy as np
import torch

from p2pfl.errors import BudgetError, NetworkError, UsageError
from p2pfl.loop.peer.rank_channel import RankChannel
from p2pfl.protocol.mean_request import MeanLayout, Sums

_ERRORS = (UsageError, NetworkError, BudgetError)
_COMPARED_BYTES = 7  # of the layout's digest, so that they fit into a signed integer


class _Answer(msgspec.Struct, frozen=True):
    totals: bytes = b""
    error: str = ""
    error_index: int = 0  # in `_ERRORS`


def add_up_with_ranks(
    channel: RankChannel, layout: MeanLayout, sums: Sums, add_up_sites: Callable[[MeanLayout, Sums], Sums] | None
) -> Sums:
    """Return the totals of all sites, in which this site has the mean of its ranks' sums.

    Args:
        add_up_sites: The call to the other sites in rank 0, and None in all other ranks.
    """
    if not channel.are_equal(int.from_bytes(layout.digest[:_COMPARED_BYTES])):
        raise UsageError(
            f"the ranks of this site pass different values to mean(). This rank passes {layout.description}. Pass the "
            "same keys, shapes and dtypes on every rank."
        )
    with_count = np.append(sums, 1.0)
    channel.add_up(torch.from_numpy(with_count))
    encoded = b""
    if add_up_sites is not None:
        encoded = msgspec.msgpack.encode(_ask(add_up_sites, layout, with_count[:-1] / with_count[-1]))
    answer = msgspec.msgpack.decode(channel.broadcast_bytes(encoded), type=_Answer)
    if answer.error:
        raise _ERRORS[answer.error_index](answer.error)
    return np.frombuffer(answer.totals, dtype="<f8")


def _ask(add_up_sites: Callable[[MeanLayout, Sums], Sums], layout: MeanLayout, sums: Sums) -> _Answer:
    try:
        return _Answer(add_up_sites(layout, sums).astype("<f8").tobytes())
    except _ERRORS as error:
        index = next(index for index, kind in enumerate(_ERRORS) if isinstance(error, kind))
        return _Answer(error=str(error), error_index=index)
