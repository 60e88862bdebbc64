"""Defines the requests with which a scientist queries statistics over the rows of several data owners.

A query has two phases. First, the scientist sends `Question` to ask each owner whether it would take part. Then the
willing owners receive `TakePart` with the list of all participants, and compute the answer together. A plan
of fits has the same phases, with `StudyQuestion` and `TakePartInStudy`.
"""

import base64
import hashlib
import math
from collections.abc import Sequence
from typing import Annotated, ClassVar, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import StudyReport
from p2pfl.grid.catalog.cards import MAX_NAME_LENGTH, Name
from p2pfl.grid.catalog.schemas import MAX_CLASSES, Word
from p2pfl.grid.node.requests import Request
from p2pfl.limits import MAX_HISTOGRAM_BINS
from p2pfl.types import PeerId

MAX_COLUMNS = 64  # maximum number of columns per query
MAX_OWNERS = 256
MAX_GROUPS = 256

_Id: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]
_RowsHash: TypeAlias = Annotated[str, Meta(min_length=16, max_length=16, pattern="^[0-9a-f]*$")]
_Unit: TypeAlias = Annotated[str, Meta(max_length=96)]
_Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 62)]


class ColumnQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The part of a statistics query that selects one column.

    Attributes:
        column: The column name. An empty name selects the class labels of a non-tabular dataset.
        bins: The histogram to compute, as (lower bound, upper bound, number of equal-width bins).
        values: The categories or classes to count. If any are given, no other statistics are returned.
    """

    column: Annotated[str, Meta(max_length=64)]
    bins: tuple[float, float, Annotated[int, Meta(ge=1, le=MAX_HISTOGRAM_BINS)]] | None = None
    values: Annotated[tuple[Word, ...], Meta(max_length=MAX_CLASSES)] = ()

    def __post_init__(self) -> None:
        if self.bins is not None and (self.values or not -math.inf < self.bins[0] < self.bins[1] < math.inf):
            raise ValueError(f"the histogram bins {self.bins} are invalid for column {self.column!r}")


_Columns: TypeAlias = Annotated[tuple[ColumnQuery, ...], Meta(max_length=MAX_COLUMNS)]


class QueryParticipant(msgspec.Struct, frozen=True, kw_only=True):
    """One data owner that takes part in a statistics query, with its dataset.

    Attributes:
        owner: The owner's peer ID.
        name: The owner's display name.
        dataset: The name of the owner's dataset.
        mark: A keyed hash of the dataset's rows, which changes when the rows change.
    """

    owner: _Id
    name: Annotated[str, Meta(max_length=MAX_NAME_LENGTH)]
    dataset: Name
    mark: _RowsHash

    @property
    def history_key(self) -> str:
        """The identifier "OWNER/HASH" under which other owners record this participant and its data."""
        return f"{self.owner}/{self.mark}"


class ParticipationOffer(msgspec.Struct, frozen=True, kw_only=True):
    """A data owner's reply to `Question`, stating that it would take part in the statistics query.

    Attributes:
        mark: A keyed hash of the dataset's rows, which changes when the rows change.
        owners: The minimum number of owners over which this owner allows its values to be summed.
        before: The participant groups of earlier queries about any of the same columns. Each participant is written
            as "OWNER/MARK", using the fields of `QueryParticipant`. The difference between sums over nearly identical
            groups would reveal the rows of a single owner.
    """

    mark: _RowsHash
    owners: Annotated[int, Meta(ge=1, le=1 << 31)]
    before: Annotated[
        tuple[Annotated[tuple[_Unit, ...], Meta(max_length=MAX_OWNERS)], ...], Meta(max_length=MAX_GROUPS)
    ] = ()


class ColumnStatistics(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The statistics of one column over the rows of all participating owners.

    Attributes:
        count: The number of rows.
        sum: The sum of the values.
        mean: The mean of the values.
        std: The population standard deviation.
        histogram: The number of rows per bin. The first and last bins include values outside the range. Bins with few
            rows are merged with their neighbors.
        edges: The bin edges, one more than the number of bins.
        values: The number of rows per category, for a non-numeric column. Rare categories are combined as "others".
    """

    count: _Count
    sum: float = 0.0
    mean: float = 0.0
    std: float = 0.0
    histogram: tuple[_Count, ...] = ()
    edges: tuple[float, ...] = ()
    values: dict[str, _Count] = {}


class Question(Request[ParticipationOffer], frozen=True):
    """A request that asks a data owner whether it would take part in a statistics query.

    The scientist sends this request to each owner. A willing owner replies with `ParticipationOffer`.

    Attributes:
        dataset: The name of the owner's dataset.
        columns: The columns to be queried.
    """

    dataset: Name
    columns: _Columns


class TakePart(Request[tuple[ColumnStatistics, ...]], frozen=True):
    """A request that asks data owners to compute column statistics over all their rows together.

    The scientist sends the same request to every participant. The reply has one `ColumnStatistics` per column, or only
    the row count if `columns` is empty.

    Attributes:
        columns: The columns to query.
        parts: All participating owners, with their datasets.
        nonce: Random bytes that make the ID of the query unique.
    """

    columns: _Columns
    parts: Annotated[tuple[QueryParticipant, ...], Meta(max_length=MAX_OWNERS)]
    nonce: Annotated[bytes, Meta(min_length=16, max_length=16)]

    def query_id(self, scientist: PeerId) -> str:
        """Return the query ID, a hash of the scientist's ID and the complete request.

        Owners who received different participant lists compute different IDs, and therefore never connect.
        """
        return _query_id(self, scientist)


class Study(msgspec.Struct, frozen=True):
    """What an owner approves.

    Attributes:
        plan: The criteria, derived columns and fits.
        amendments: How often each owner has amended its rows, by peer ID. Owners without an amendment are omitted.
    """

    plan: StudyPlan
    amendments: Annotated[dict[_Id, _Count], Meta(max_length=MAX_OWNERS)] = {}


class StudyQuestion(Request[ParticipationOffer], frozen=True):
    """A request that asks a data owner whether it would take part in a study.

    Attributes:
        dataset: The name of the owner's dataset.
        study: The plan and the state of the data.
    """

    dataset: Name
    study: Study


class TakePartInStudy(Request[StudyReport], frozen=True):
    """A request that asks data owners to compute all fits of a study among themselves.

    Attributes:
        study: The plan and the state of the data.
        parts: All participating owners, with their datasets.
        nonce: Random bytes that make the ID of this run unique.
    """

    max_response_bytes: ClassVar[int] = 1 << 23

    study: Study
    parts: Annotated[tuple[QueryParticipant, ...], Meta(max_length=MAX_OWNERS)]
    nonce: Annotated[bytes, Meta(min_length=16, max_length=16)]

    def query_id(self, scientist: PeerId) -> str:
        """Return the ID of this run of the study, like `TakePart.query_id`."""
        return _query_id(self, scientist)


def _query_id(request: TakePart | TakePartInStudy, scientist: PeerId) -> str:
    content = scientist.encode() + b"\n" + msgspec.msgpack.encode(request, order="sorted")
    digest = hashlib.blake2b(content, digest_size=16, person=b"p2pfl question").digest()
    return base64.b32encode(digest).decode().rstrip("=").lower()


def format_column_names(columns: Sequence[ColumnQuery]) -> str:
    """Return the queried column names as a comma-separated string for messages, or "rows" if there are none."""
    return ", ".join(query.column or "classes" for query in columns) or "rows"
