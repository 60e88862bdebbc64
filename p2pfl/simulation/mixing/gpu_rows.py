"""Computes weighted sums and distances of rows on a GPU, with few passes over its memory.

`embedding_bag` is a sparse matrix product that every GPU supports. It needs no copies of the rows that it adds.
"""

import numpy as np
import numpy.typing as npt
import torch
from scipy.sparse import csr_array
from torch.nn import functional

from p2pfl.vectors.chunks import chunk_size_on

_BLOCK_ELEMENTS = 1 << 18


class GpuWeights:
    """A mixing matrix on a GPU."""

    def __init__(self, weights: csr_array, is_dense: bool, device: torch.device) -> None:
        self._senders = torch.from_numpy(weights.indices.astype(np.int64)).to(device)
        self._starts = torch.from_numpy(weights.indptr[:-1].astype(np.int64)).to(device)
        self._values = torch.from_numpy(weights.data).to(device)
        self._dense = torch.from_numpy(weights.toarray()).to(device) if is_dense else None

    def times(self, rows: torch.Tensor) -> torch.Tensor:
        """Return the product of the matrix and `rows` [nodes, size]."""
        if self._dense is not None:
            product = self._dense @ rows
            if product[0].isfinite().all():  # otherwise, 0 × NaN has carried a diverged row into all other rows
                return product
        return functional.embedding_bag(self._senders, rows, self._starts, mode="sum", per_sample_weights=self._values)


def distances_on_gpu(
    rows: torch.Tensor, receivers: npt.NDArray[np.int64], senders: npt.NDArray[np.int64]
) -> npt.NDArray[np.float64]:
    """Return the squared distance between the two rows of each link. Opposite links are computed once."""
    if not len(receivers):
        return np.zeros(0)
    keys = np.minimum(receivers, senders) * len(rows) + np.maximum(receivers, senders)
    distinct_keys, positions = np.unique(keys, return_inverse=True)
    pairs = torch.from_numpy(np.stack(np.divmod(distinct_keys, len(rows)), axis=1)).to(rows.device)
    distances = []
    for chunk in torch.split(pairs, max(1, chunk_size_on(rows.device, _BLOCK_ELEMENTS) // rows.shape[1])):
        differences = rows.index_select(0, chunk[:, 0]).sub_(rows.index_select(0, chunk[:, 1]))
        distances.append(torch.linalg.vector_norm(differences, dim=1))
    return torch.cat(distances).cpu().double().square()[positions].numpy()
