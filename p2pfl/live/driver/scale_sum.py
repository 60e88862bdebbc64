"""Computes a peer's contribution to the secure sum from which all peers derive common column scales."""

import hashlib
from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from p2pfl.budget import queried_groups
from p2pfl.errors import UsageError
from p2pfl.limits import MIN_ROWS
from p2pfl.privacy.aggregation.additive import DIGIT_BITS, make_secret_share
from p2pfl.privacy.aggregation.masks import KeyExchange, derive_masking
from p2pfl.privacy.aggregation.totals import ColumnStatisticsQuery
from p2pfl.protocol.schema_types import MaskScales, ScalesMasked
from p2pfl.protocol.starting.scale_sum import empty_contribution
from p2pfl.types import PeerId


def masked_column_sums(
    effect: MaskScales,
    column_values: Mapping[str, npt.NDArray[np.float64]],
    me: PeerId,
    exchange: KeyExchange,
    network: str | None,
) -> ScalesMasked:
    """Sum the values of each column and mask the result for secure aggregation.

    The peer declines to contribute if the total could reveal individual rows.

    Args:
        effect: The requested columns and the participating peers.
        column_values: The values of this peer's rows, by column.
        exchange: The run's key exchange, from which the masks are derived.
        network: The network name under which this machine records the groups it has answered. With None, nothing is
            recorded.
    """
    column_values = {
        name: values if me in effect.groups[name] else values[:0] for name, values in column_values.items()
    }
    if any(0 < len(values) < MIN_ROWS for values in column_values.values()):
        return empty_contribution(effect)
    try:
        for column, group in effect.groups.items():
            if network is not None and me in group:  # other peers, even on this machine, protect their rows themselves
                rows_digest = hashlib.blake2b(column_values[column].tobytes(), digest_size=8).hexdigest()
                group_with_digest = {**group, f"{me}/{rows_digest}": group[me]}
                del group_with_digest[me]
                queried_groups.record_query(network, (f"{column} of {me}",), group_with_digest)
        question = ColumnStatisticsQuery(dict.fromkeys(effect.columns))
        share = make_secret_share(
            question.encode(column_values),
            -(-question.num_bits // DIGIT_BITS),
            derive_masking(effect.secure_sum, me, exchange),
        )
    except UsageError, ValueError:  # a nearly identical group was queried before, or a value is too large
        return empty_contribution(effect)
    return ScalesMasked(effect.secure_sum.digest, share)
