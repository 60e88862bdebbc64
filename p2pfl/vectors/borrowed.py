"""Presents the tensors of an idle module as a flat vector, without a second copy of the model.

The module's owner ends the loan before it changes the tensors. The values are copied only then, and only if the vector
is still in use. A borrowed vector therefore never changes, like every other vector.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.errors import ModelError
from p2pfl.vectors.layout import Vector

_MAX_COPIED_ELEMENTS = 1 << 18  # a longer slice is borrowed too
_METADATA_METHODS = ("__get__", "__len__", "numel")  # the first one reads attributes, such as the shape


def can_borrow(tensor: Tensor) -> bool:
    """Return whether any thread can read a tensor as a flat vector, and no other process can change it."""
    if type(tensor.detach()) is not Tensor or tensor.device.type != "cpu":
        return False
    return tensor.is_contiguous() and not tensor.is_shared()  # type: ignore[no-untyped-call]  # untyped in torch


class Loan:
    """The values that some tensors had when the loan began, in one sequence. It is thread-safe with a `lock`."""

    def __init__(
        self, tensors: Iterable[Tensor], dtype: torch.dtype, lock: AbstractContextManager[object] | None = None
    ) -> None:
        self._tensors = [tensor.detach().reshape(-1) for tensor in tensors]
        # NumPy copies a block with less overhead, and without waking PyTorch's threads. It lacks bfloat16.
        # Unlike `Tensor.numpy`, DLPack leaves the owner's storage resizable.
        self._arrays = [np.from_dlpack(tensor) if tensor.dtype == dtype else None for tensor in self._tensors]
        self._offsets = list(accumulate(map(len, self._tensors), initial=0))
        self._read_lock = lock or nullcontext()
        self._has_ended = False
        self._copy: Vector | None = None
        self.dtype = dtype
        self.size = self._offsets[-1]

    def read(self, span: range) -> Vector:
        """Return consecutive values, in memory that the tensors do not share."""
        return torch.from_numpy(self.read_array(span))

    def read_array(self, span: range) -> NDArray[Any]:
        """Return the values of `read` as a NumPy array."""
        with self._read_lock:
            if not self._has_ended:
                values = self._copy_into(self._empty(len(span)), span.start)
                if not self._has_ended:  # otherwise, the tensors may have changed during the copy
                    return values
        return self._kept_values().numpy()[span.start : span.stop]

    def select(self, indices: Tensor) -> Vector:
        """Return the values at ascending indices."""
        if self._has_ended:
            return self._kept_values()[indices]
        bounds = indices.numpy().searchsorted(self._offsets).tolist()
        values = torch.from_numpy(self._empty(len(indices)))
        for number, tensor in enumerate(self._tensors):
            part = slice(bounds[number], bounds[number + 1])
            values[part] = tensor[indices[part] - self._offsets[number]]
        return self._kept_values()[indices] if self._has_ended else values

    def end(self, out: Vector | None = None) -> None:
        """Copy the values to `out` or to new memory. Afterwards, the tensors may change, even if this call raises."""
        if self._has_ended:
            return
        try:
            values = torch.from_numpy(self._empty(self.size)) if out is None else out
            self._copy_into(values.numpy(), 0)
            if not self._has_ended:  # otherwise, another thread has ended the loan and may have changed the tensors
                self._copy = values
        finally:
            self._has_ended = True
            with self._read_lock:  # a read in progress must finish before the owner can free the tensors' memory
                pass

    def _kept_values(self) -> Vector:
        if self._copy is None:
            raise ModelError("this round's weights are no longer available, because copying them was interrupted.")
        return self._copy

    def _empty(self, length: int) -> NDArray[Any]:
        return np.empty(length, "float64" if self.dtype == torch.float64 else "float32")

    def _copy_into(self, out: NDArray[Any], start: int) -> NDArray[Any]:
        position = start
        stop = start + len(out)
        while position < stop:
            number = bisect_right(self._offsets, position) - 1
            offset = self._offsets[number]
            end = min(stop, self._offsets[number + 1])
            source = slice(position - offset, end - offset)
            target = slice(position - start, end - start)
            array = self._arrays[number]
            if array is None:
                torch.from_numpy(out)[target] = self._tensors[number][source]
            else:
                out[target] = array[source]
            position = end
        return out


class BorrowedVector(Tensor):
    """A read-only vector with the values of a loan. An operation copies all that it reads, so work on blocks."""

    loan: Loan
    _span: range

    @classmethod
    def from_loan(cls, loan: Loan, span: range | None = None) -> "BorrowedVector":
        span = range(loan.size) if span is None else span
        placeholder = torch.full((1,), math.nan, dtype=loan.dtype, device="cpu")
        vector = placeholder.expand(len(span)).as_subclass(cls)
        vector.loan = loan
        vector._span = span
        return vector

    def arrays(self, length: int) -> Iterator[NDArray[Any]]:
        """Yield the values in consecutive NumPy arrays of at most `length` elements."""
        for start in range(0, len(self._span), length):
            yield self.loan.read_array(self._span[start : start + length])

    def __getitem__(self, index: Any) -> Tensor:
        if not isinstance(index, slice) or index.step is not None:
            return self.loan.read(self._span)[index]
        span = self._span[index]
        return self.loan.read(span) if len(span) <= _MAX_COPIED_ELEMENTS else self.from_loan(self.loan, span)

    @classmethod
    def __torch_function__(cls, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.__name__ in _METADATA_METHODS:
            result = Tensor.__torch_function__(func, (), args, kwargs)  # type: ignore[no-untyped-call]  # untyped in torch
            if not isinstance(result, Tensor):
                return result
        keywords = {name: cls._with_values(value) for name, value in (kwargs or {}).items()}
        return func(*cls._with_values(args), **keywords)

    @classmethod
    def _with_values(cls, argument: Any) -> Any:
        """Replace the borrowed vectors in an argument by ordinary tensors."""
        if type(argument) in (list, tuple):
            return type(argument)(map(cls._with_values, argument))
        return argument.loan.read(argument._span) if isinstance(argument, cls) else argument
