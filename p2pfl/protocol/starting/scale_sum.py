"""Computes a common mean and standard deviation per column with a secure sum over three or more members.

Each member sends its row count, sum and sum of squares as one masked integer that looks random
(`privacy.aggregation.additive`). Adding all contributions gives the statistics of all rows without revealing those of
any member. When a member joins or leaves, the set of senders changes, and the members ask the
driver again whether another sum would reveal a member's data (`budget.queried_groups`).

With many members, masks are shared only within groups of consecutive seats. The work of a member is then bounded, and
the members learn the sum of each group.

A member that knows the result sends it along with its schema, because peers that join later have not seen the
contributions.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import sqrt

from p2pfl.limits import MIN_ROWS
from p2pfl.privacy.aggregation.masks import SecureSumSender, SecureSumSpec
from p2pfl.privacy.aggregation.totals import ColumnStatisticsQuery, ExactColumnTotals
from p2pfl.protocol.messages import MemberRecord, ModelReady
from p2pfl.protocol.schema_types import CLASS_COUNT, MaskScales, Scales, ScalesMasked
from p2pfl.types import PeerId

ALL_MEMBERS = PeerId("everybody")  # placeholder receiver, because all members learn the sum
MAX_SUM_COLUMNS = 400  # per sum; each column adds 144 bytes to a message
_MIN_GROUP_SIZE = 16  # a larger value hides each member among more others, and costs more key agreements

_MIN_RELATIVE_STD = 1e-12  # a standard deviation below this fraction of the mean is a rounding error


def empty_contribution(effect: MaskScales) -> ScalesMasked:
    return ScalesMasked(effect.secure_sum.digest, b"")


class ScaleSum:
    """A peer's state in the secure sum of column statistics that the waiting peers compute before a run."""

    def __init__(self, network: str) -> None:
        self._network = network
        self._requested_digest = b""  # digest of the last sum requested from the driver
        self._contribution = ScalesMasked(b"", b"")
        self.scales: Scales = ()

    @property
    def contribution(self) -> ScalesMasked:
        """This peer's masked contribution to the sum of column statistics, to be sent to the other peers."""
        return self._contribution

    def store_contribution(self, contribution: ScalesMasked) -> bool:
        """Store this peer's masked contribution if it belongs to the current sum, and return whether it was stored."""
        if contribution.sum != self._requested_digest:
            return False
        self._contribution = contribution
        return True

    def advance(
        self, columns: Mapping[str, Collection[PeerId]], senders: Sequence[tuple[MemberRecord, ModelReady]], me: PeerId
    ) -> MaskScales | bool | None:
        """Advance the secure sum of column statistics, and compute the scales once all peers have contributed.

        Args:
            columns: The columns to sum, each with the peers that have the column.
            senders: The participating members in seat order, each with its `ModelReady` message.
            me: This peer's ID.

        Returns:
            A `MaskScales` effect if the driver must compute this peer's contribution, None while contributions are
            missing, True once the scales are stored in `scales`, or False if the sum cannot be computed.
        """
        if len(columns) > MAX_SUM_COLUMNS or not all(member.exchange for member, _ in senders):
            return False
        question = ColumnStatisticsQuery(dict.fromkeys(columns))
        specs = self._group_sums(question, senders)
        spec_by_peer = {sender.peer: spec for spec in specs for sender in spec.senders}
        secure_sum = spec_by_peer.get(me, specs[0])
        if secure_sum.digest != self._requested_digest:
            self._requested_digest = secure_sum.digest
            group = [member for member, _ in senders if spec_by_peer[member.peer] is secure_sum]
            return MaskScales(_names_by_column(columns, group), secure_sum)
        contributions = [ready.share for member, ready in senders if ready.sum == spec_by_peer[member.peer].digest]
        if not all(contributions):
            return False
        if len(contributions) < len(senders):
            return None
        # imported late because it loads PyTorch, which the grid does not need
        from p2pfl.privacy.aggregation.additive import sum_secret_shares

        try:
            totals = question.decode(sum_secret_shares(contributions), len(contributions))
        except ValueError:
            return False  # a peer sent an invalid contribution
        scales = dict(self.scales)
        for name, total in totals.items():
            scales[name] = _summed_scale(name, total)
        self.scales = tuple(scales.items())
        return True

    def _group_sums(
        self, question: ColumnStatisticsQuery, senders: Sequence[tuple[MemberRecord, ModelReady]]
    ) -> list[SecureSumSpec]:
        """Divide the senders into groups of consecutive seats, and return the secure sum of each group."""
        masked_senders = tuple(SecureSumSender(member.peer, member.exchange, 1.0) for member, _ in senders)
        group_count = max(1, len(senders) // _MIN_GROUP_SIZE)
        specs = []
        for index in range(group_count):
            start = len(senders) * index // group_count
            end = len(senders) * (index + 1) // group_count
            specs.append(SecureSumSpec(self._network, ALL_MEMBERS, 0, str(question), masked_senders[start:end]))
        return specs


def _names_by_column(
    columns: Mapping[str, Collection[PeerId]], group: Sequence[MemberRecord]
) -> dict[str, dict[PeerId, str]]:
    """Return, for each column, the names of the group's members that have the column."""
    names = {member.peer: member.name for member in group}
    by_column = {}
    for column, peers in columns.items():
        by_column[column] = {peer: names[peer] for peer in peers if peer in names}
    return by_column


def _summed_scale(name: str, total: ExactColumnTotals) -> tuple[float, ...]:
    if name.startswith(CLASS_COUNT):
        return float(MIN_ROWS // 2 if 0 < total.sum < MIN_ROWS else total.sum), 1.0  # model files reveal the total
    mean, std = float(total.mean), sqrt(total.variance)
    return (mean, std, float(total.rows)) if std > _MIN_RELATIVE_STD * abs(mean) else (mean, 1.0)
