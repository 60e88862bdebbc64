"""Lets a fit be written as a sequential program over secure sums, without any I/O.

Every owner runs the same program. It is a generator, which yields the owner's contribution to a sum and receives the
totals. All decisions depend only on totals, so the owners stay in step. `encode_program` packs each contribution into
one large integer, which secure aggregation adds exactly.
"""

import hashlib
import secrets
import zlib
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain, islice
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.errors import NetworkError
from p2pfl.fits.requests.request import FitError, StudyReport

Floats: TypeAlias = npt.NDArray[np.float64]
Exact: TypeAlias = npt.NDArray[np.object_]  # elements are `Fraction`s

_VALUES_PER_SUM = 1024
_VALUE_BYTES = 48
_FRACTION_BITS = 176
_MAX_MAGNITUDE = 2.0**150
_OFFSET = 1 << 326  # makes every encoded value nonnegative
_NOISE_BITS = 370  # hides any total, and leaves room for the sum over 4,096 owners
_MESSAGE_BYTES = 4096  # per owner
_MAX_REFUSAL_LENGTH = 2000  # in characters
_ITEMS_PER_MESSAGE = 60
_MAX_DECOMPRESSED_BYTES = 1 << 20
_MESSAGES_START = _VALUES_PER_SUM * _VALUE_BYTES  # in bytes; after the values, each owner has a slot for its message
_COUNTS_PER_VALUE = 6
_COUNT_BITS = 24


@dataclass(frozen=True)
class Contribution:
    """An owner's part of one sum: values that only appear in totals, and a message that all other owners can read."""

    values: Sequence[float | Fraction]
    message: object = None
    refusal: str = ""  # if set, the sum raises `SharedRefusal` at all owners, and its totals are random


class SharedRefusal(FitError):
    """Raised at all owners after the same sum, so that they can continue with the next fit together."""


type Program[T] = Generator[Contribution, tuple[list[Fraction], list[object]], T]

# This is never sent. A fit yields it to wait until all fits of its plan have been checked.
PAUSE_AFTER_CHECKS = Contribution(())


def add_over_owners(values: npt.ArrayLike) -> Program[Exact]:
    """Return the exact elementwise total of an array over all owners."""
    totals, _ = yield from add_and_share(values, None, type(None))
    return totals


def add_arrays(arrays: Sequence[npt.ArrayLike]) -> Program[list[Exact]]:
    """Return the exact elementwise total of each of several arrays, which are sent together."""
    parts = [np.asarray(array) for array in arrays]
    totals = yield from add_over_owners(np.concatenate([part.ravel() for part in parts]))
    ends = np.cumsum([part.size for part in parts])
    return [total.reshape(part.shape) for total, part in zip(np.split(totals, ends[:-1]), parts, strict=True)]


def add_counts(counts: Sequence[int]) -> Program[list[int]]:
    """Return the total of each count over all owners. Each local count must be from 0 to 4,095.

    Several counts are packed into one value, in bit fields that are wide enough for their totals.
    """
    shifts = [slot * _COUNT_BITS for slot in range(_COUNTS_PER_VALUE)]
    packed = []
    for start in range(0, len(counts), _COUNTS_PER_VALUE):
        batch = counts[start : start + _COUNTS_PER_VALUE]
        packed.append(sum(count << shift for count, shift in zip(batch, shifts, strict=False)))
    totals = yield from add_over_owners(np.array(packed, dtype=object))
    mask = (1 << _COUNT_BITS) - 1
    unpacked = [(int(total) >> shift) & mask for total in totals for shift in shifts]
    return unpacked[: len(counts)]


def add_and_share[T](values: npt.ArrayLike, message: object, message_type: type[T]) -> Program[tuple[Exact, list[T]]]:
    """Return the exact elementwise total of an array, and the messages of all owners.

    A long array takes several sums, and the first carries the message. Raises `NetworkError` for a malformed message.
    """
    array = np.asarray(values)
    flat = array.ravel().tolist()
    totals, messages = yield Contribution(flat[:_VALUES_PER_SUM], message)
    for start in range(_VALUES_PER_SUM, len(flat), _VALUES_PER_SUM):
        further_totals, _ = yield Contribution(flat[start : start + _VALUES_PER_SUM])
        totals += further_totals
    try:
        return np.array(totals, dtype=object).reshape(array.shape), [msgspec.convert(m, message_type) for m in messages]
    except msgspec.ValidationError as error:
        raise _malformed(error) from error


def share_message[T](message: object, message_type: type[T]) -> Program[list[T]]:
    """Send a message to all owners, and return the message of each owner, including this one."""
    _, messages = yield from add_and_share([], message, message_type)
    return messages


def run_together(*programs: Program[Any]) -> Program[list[Any]]:
    """Run independent programs in the same sums, and return their results."""
    results: list[Any] = [None] * len(programs)
    received: dict[int, Any] = dict.fromkeys(range(len(programs)))  # sending None starts a generator
    while True:
        # Advance each unfinished program to its next contribution.
        pending = {}
        for index, answer in received.items():
            try:
                pending[index] = programs[index].send(answer)
            except StopIteration as finished:
                results[index] = finished.value
        if not pending:
            return results
        values = np.array([value for each in pending.values() for value in each.values], dtype=object)
        message_by_program = {index: each.message for index, each in pending.items()}
        totals, messages = yield from add_and_share(values, message_by_program, dict[str, Any])
        # Give each program its part of the totals and of every owner's message. JSON has turned the keys into strings.
        remaining = iter(totals)
        received = {}
        for index, contribution in pending.items():
            program_totals = list(islice(remaining, len(contribution.values)))
            program_messages = [message.get(str(index)) for message in messages]
            received[index] = (program_totals, program_messages)


def result_or_refusal[T](program: Program[T]) -> Program[T | SharedRefusal]:
    """Return the result of a program, or its refusal if it fails at any owner. It cannot run inside `run_together`."""
    try:
        return (yield from _share_failure(program))
    except SharedRefusal as refusal:
        return refusal


def _share_failure[T](program: Program[T]) -> Program[T]:
    """Run a program, and turn a `FitError` at any one owner into a `SharedRefusal` at all owners."""
    try:
        result = yield from program
        yield Contribution(())  # this empty sum raises if another owner has failed since the last sum
    except SharedRefusal:  # all owners already know
        raise
    except FitError as error:
        yield Contribution((), refusal=str(error))  # never returns: the sum raises `SharedRefusal` at all owners
    return result


def confirm_no_owner_failed() -> Program[None]:
    """Compute an empty sum, through which an owner that has failed since the last sum stops all others."""
    yield from add_over_owners([])


def share_list[T](items: Sequence[T], list_type: type[list[T]]) -> Program[list[T]]:
    """Return the distinct items of all owners in a common order. This takes one sum if all have the same list."""
    digest = hashlib.blake2b(msgspec.json.encode(items), digest_size=16).hexdigest()
    summaries = yield from share_message((len(items), digest), tuple[int, str])
    if len(set(summaries)) == 1:
        return list(items)
    shared: list[T] = []
    longest = max(length for length, _ in summaries)
    for start in range(0, longest, _ITEMS_PER_MESSAGE):
        lists = yield from share_message(items[start : start + _ITEMS_PER_MESSAGE], list_type)
        shared += chain(*lists)
    return list(dict.fromkeys(shared))


def is_summable(values: Floats) -> bool:
    """Return whether the values of a column and their squares are finite, and small enough for a sum."""
    with np.errstate(over="ignore"):
        return bool(np.square(values).sum() < _MAX_MAGNITUDE)


def exact_moments(values: Floats) -> Exact:
    """Return the matrix [1 X]ᵀ[1 X] for values X of shape [rows, columns].

    The products are computed around the local means and shifted in exact arithmetic. Variances that are derived from
    the total are therefore as accurate for values around 1e9 as for values around 0.
    """
    means = values.mean(axis=0) if len(values) else np.zeros(values.shape[1])
    centered = np.column_stack([np.ones(len(values)), values - means])
    to_fractions = np.vectorize(Fraction, otypes=[object])
    moments = to_fractions(_check_range(centered.T @ centered))
    shift = to_fractions(np.array([0.0, *means]))
    # Expand (C + shift)ᵀ(C + shift) for the centered matrix C, whose first column is 1.
    row_count = moments[0, 0]
    column_sums = moments[0]
    cross = np.outer(column_sums, shift)
    return np.asarray(moments + cross + cross.T + row_count * np.outer(shift, shift))


def row_count_of(moments: Exact) -> int:
    """Return the number of rows behind a matrix [1 X]ᵀ[1 X], which is its first element."""
    return int(moments[0, 0])


def mean_and_scatter(moments: Exact) -> tuple[Floats, Floats]:
    """Return the column means and the centered cross products, given the total of `exact_moments`."""
    row_count = moments[0, 0]
    column_sums = moments[0, 1:]
    cross_products = moments[1:, 1:]
    means = column_sums / row_count
    scatter = cross_products - np.outer(means, column_sums)
    return means.astype(float), scatter.astype(float)


def symmetric_matrix(upper_triangle: npt.NDArray[Any], size: int) -> npt.NDArray[Any]:
    """Build a symmetric matrix from its upper triangle, which is in the order of `np.triu_indices`."""
    rows, columns = np.triu_indices(size)
    matrix = np.zeros((size, size), upper_triangle.dtype)
    matrix[rows, columns] = upper_triangle
    matrix[columns, rows] = upper_triangle
    return matrix


def contribution_bits(owners: int) -> int:
    """Return the size in bits of an encoded contribution: its values, and one message slot for each owner."""
    return 8 * (_VALUES_PER_SUM * _VALUE_BYTES + owners * _MESSAGE_BYTES)


@dataclass(frozen=True)
class _SumLayout:
    """The layout of the integer that an owner adds to a sum: fixed-point values, and then a message slot per owner.

    Each owner fills only its own slot, so the sum contains all messages unchanged.
    """

    position: int  # of this owner's slot
    owners: int
    bits: int

    @property
    def _slot_bytes(self) -> int:
        return (self.bits // 8 - _MESSAGES_START) // self.owners

    def pack(self, contribution: Contribution) -> int:
        """Encode a contribution. Raises `FitError` if a value or the message is too large."""
        return self._pack(_encode_values(contribution.values), contribution.message, refusal="")

    def pack_refusal(self, reason: str) -> int:
        """Encode a refusal, with random values that hide the totals of the other owners."""
        noise = [secrets.randbits(_NOISE_BITS) for _ in range(_VALUES_PER_SUM)]
        return self._pack(noise, message=None, refusal=reason[:_MAX_REFUSAL_LENGTH])

    def read_messages(self, total: int) -> tuple[str, list[object]]:
        """Return the first refusal in a sum, or "" if no owner has refused, and the message of each owner."""
        data = self._to_bytes(total)
        starts = [self._slot_start(position) for position in range(self.owners)]
        slots = [_decode_slot(data[start : start + self._slot_bytes]) for start in starts]
        refusal = next((reason for reason, _ in slots if reason), "")
        return refusal, [message for _, message in slots]

    def read_totals(self, total: int, count: int) -> list[Fraction]:
        """Return the totals of the first `count` values in a sum."""
        return _decode_totals(self._to_bytes(total), count, self.owners)

    def _pack(self, fields: Sequence[int], message: object, refusal: str) -> int:
        """Return one integer that has the encoded values, and then the compressed message in this owner's slot."""
        text = zlib.compress(msgspec.json.encode((refusal, message)))
        if len(text) > self._slot_bytes:
            raise FitError("the fit involves too many categories or subsets. Use fewer categories or intervals.")
        values = b"".join(field.to_bytes(_VALUE_BYTES, "little") for field in fields)
        return int.from_bytes(values.ljust(self._slot_start(self.position), b"\0") + text, "little")

    def _slot_start(self, position: int) -> int:
        return _MESSAGES_START + position * self._slot_bytes

    def _to_bytes(self, total: int) -> bytes:
        return total.to_bytes(self.bits // 8 + 8, "little")  # with room for the carry of the sum


def encode_program(
    program: Program[StudyReport], position: int, owners: int, bits: int
) -> Generator[int, int, StudyReport]:
    """Run a program, yielding its contributions as integers and receiving the sums of all owners' integers.

    If the program raises `FitError` at any owner, that owner sends the reason and random values. The totals of that sum
    therefore reveal nothing, and all owners return a report with the reason, unless `result_or_refusal` catches it.

    Args:
        position: This owner's index in an order that all owners share.
    """
    layout = _SumLayout(position, owners, bits)
    received: Any = None
    refusal = ""
    sums = 0
    while True:
        try:
            with np.errstate(all="ignore"):  # `_encode_values` refuses values that are not finite
                contribution = program.throw(SharedRefusal(refusal)) if refusal else program.send(received)
            if contribution.refusal:
                raise FitError(contribution.refusal)
            packed = layout.pack(contribution)
        except StopIteration as finished:
            report: StudyReport = finished.value
            return msgspec.structs.replace(report, sums=sums)
        except SharedRefusal as error:
            return StudyReport(refusal=str(error), sums=sums)
        except FitError as error:
            packed = layout.pack_refusal(str(error))
        total = yield packed
        sums += 1
        refusal, messages = layout.read_messages(total)
        if not refusal:
            received = (layout.read_totals(total, len(contribution.values)), messages)


def _encode_values(values: Sequence[float | Fraction]) -> list[int]:
    """Convert values to nonnegative fixed-point integers. Raises `FitError` if one is out of range."""
    _check_range(np.array(values, dtype=float))
    return [round(Fraction(value) * (1 << _FRACTION_BITS)) + _OFFSET for value in values]


def _decode_totals(data: bytes, count: int, owners: int) -> list[Fraction]:
    """Read the first `count` fixed-point totals of a sum, and remove the offset that each owner has added."""
    totals = []
    for start in range(0, count * _VALUE_BYTES, _VALUE_BYTES):
        field = int.from_bytes(data[start : start + _VALUE_BYTES], "little")
        totals.append(Fraction(field - owners * _OFFSET, 1 << _FRACTION_BITS))
    return totals


def _check_range(values: Floats) -> Floats:
    """Return the values, or raise `FitError` if one is not finite or is too large for a sum."""
    if not (np.abs(values) < _MAX_MAGNITUDE).all():
        raise FitError("a column contains infinite or extremely large values. Convert it to a larger unit.")
    return values


def _decode_slot(data: bytes) -> tuple[str, object]:
    """Return the refusal and the message in one owner's slot. Raises `NetworkError` if the slot is malformed."""
    try:
        text = zlib.decompressobj().decompress(data, _MAX_DECOMPRESSED_BYTES)
        return msgspec.json.decode(text, type=tuple[str, object])
    except (zlib.error, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _malformed(error) from error


def _malformed(error: Exception) -> NetworkError:
    return NetworkError(f"one of the owners sent malformed data ({error})")
