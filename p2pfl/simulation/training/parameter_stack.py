"""Stacks the model parameters of several peers, so that one tensor operation processes all of them."""

from collections.abc import Sequence

import torch

from p2pfl.torch_fallbacks import copy_each
from p2pfl.vectors.row_views import Vectors, row_range


class ParameterStack:
    """The stacked parameters of several models: one tensor [peers, …] per model tensor, in flat-vector order."""

    def __init__(self, shapes: Sequence[tuple[int, ...]], peers: int, dtype: torch.dtype, device: torch.device) -> None:
        """Allocate zero-filled stacks for `peers` models whose tensors have the given shapes."""
        self.tensors = [torch.zeros(peers, *shape, dtype=dtype, device=device) for shape in shapes]
        self._sizes = [values[0].numel() for values in self.tensors]
        flat = torch.zeros(peers, sum(self._sizes), dtype=dtype, device=device)
        self._view_pairs = list(zip(self.tensors, self.views(flat), strict=True))
        self._flat = flat
        self._rows = list(flat.unbind())

    def views(self, rows: torch.Tensor) -> list[torch.Tensor]:
        """Split flat parameter vectors [peers, size] into one view [peers, …] per model tensor."""
        chunks = torch.split(rows, self._sizes, dim=1)
        return [chunk.view(-1, *values.shape[1:]) for values, chunk in zip(self.tensors, chunks, strict=True)]

    def load(self, vectors: Vectors) -> None:
        """Copy flat parameter vectors [size] into the first `len(vectors)` rows of the stack."""
        count = _count_rows(vectors)
        if isinstance(vectors, torch.Tensor):
            row_range(self._flat, 0, count).copy_(vectors)
        else:
            copy_each(self._rows[:count], list(vectors))
        for values, view in self._view_pairs:
            row_range(values, 0, count).copy_(row_range(view, 0, count))

    def store(self, vectors: Vectors) -> None:
        """Copy the first `len(vectors)` rows of the stack back into the flat parameter vectors."""
        count = _count_rows(vectors)
        for values, view in self._view_pairs:
            row_range(view, 0, count).copy_(row_range(values, 0, count))
        if isinstance(vectors, torch.Tensor):
            vectors.copy_(row_range(self._flat, 0, count))
        else:
            copy_each(list(vectors), self._rows[:count])


def _count_rows(vectors: Vectors) -> int:
    return vectors.shape[0] if isinstance(vectors, torch.Tensor) else len(vectors)  # `len` is slow for a tensor
