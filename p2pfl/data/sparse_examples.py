"""Stores samples without their zeros. They give the same batches and hashes as dense samples."""

import copy
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import torch

from p2pfl.data.examples import Array, Data, Examples, assemble
from p2pfl.errors import DataError
from p2pfl.recipe.size_limits import require_memory

if TYPE_CHECKING:  # a peer with other data does not load SciPy
    from scipy.sparse import csr_array


class SparseExamples(Examples):
    """Samples whose float32 inputs are the rows of a sparse matrix. Only their batches are dense.

    Reading or assigning `inputs` turns the object into plain `Examples`, so that changes to that tensor take effect.
    """

    def __init__(self, matrix: "csr_array", targets: torch.Tensor, origin: str = "") -> None:
        self.matrix = matrix
        self.targets = targets
        self.origin = origin
        self.held_by = None

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        targets = self.targets[index]
        return self.select_inputs(torch.arange(len(self))[index].reshape(-1)).squeeze(0), targets

    def __repr__(self) -> str:
        return f"SparseExamples(inputs {list(self.matrix.shape)}, targets {list(self.targets.shape)})"

    @property
    def inputs(self) -> torch.Tensor:
        require_dense_memory("the dataset", *self.matrix.shape)
        self.inputs = dense = torch.from_numpy(self.matrix.toarray())
        return dense

    @inputs.setter
    def inputs(self, dense: torch.Tensor) -> None:
        del self.matrix
        self.__class__ = Examples  # type: ignore[assignment]  # the subclass adds no other attribute
        self.inputs = dense

    @property
    def first_input(self) -> torch.Tensor:
        return torch.from_numpy(self.matrix[:1].toarray())

    def select_inputs(self, indices: torch.Tensor) -> torch.Tensor:
        return torch.from_numpy(self.matrix[indices.numpy()].toarray())

    def subset(self, indices: torch.Tensor) -> "SparseExamples":
        part = copy.copy(self)
        part.matrix = self.matrix[indices.numpy()]
        part.targets = self.targets[indices]
        return part

    def with_targets(self, targets: torch.Tensor) -> "SparseExamples":
        return SparseExamples(self.matrix, targets, self.origin)

    def followed_by(self, other: Examples) -> "SparseExamples":
        from scipy.sparse import csr_array, vstack

        rows = other.matrix if isinstance(other, SparseExamples) else csr_array(other.inputs.numpy())
        targets = torch.cat([self.targets, other.targets])
        return SparseExamples(vstack([self.matrix, rows], format="csr"), targets, self.origin)

    def padded(self, before: int, after: int) -> "SparseExamples":
        """Return the samples with columns of zeros on both sides. A negative number removes columns."""
        from scipy.sparse import csr_array

        rows, columns = self.matrix.shape
        kept = self.matrix[:, max(0, -before) : columns + min(0, after)]
        shifted = (kept.data, kept.indices + max(0, before), kept.indptr)
        return SparseExamples(csr_array(shifted, shape=(rows, before + columns + after)), self.targets, self.origin)


def assemble_sparse(
    name: str, train: "tuple[csr_array, Array]", test: "tuple[csr_array, Array]", labels: Sequence[str] = ()
) -> Data:
    """Do what `assemble` does, for training and test inputs of the same width that stay sparse."""
    # The largest magnitude stands for its sample, because it is finite exactly if all values are.
    train_pair, test_pair = ((abs(matrix).max(axis=1).toarray(), targets) for matrix, targets in (train, test))
    data = assemble(name, train_pair, test_pair, labels)
    features = train[0].shape[1]
    return replace(
        data,
        train=SparseExamples(train[0], data.train.targets),
        test=SparseExamples(test[0], data.test.targets),
        input_shape=(features,),
        preparation={**data.preparation, "shape": [features]},
    )


def require_dense_memory(name: str, samples: int, features: int) -> None:
    """Raise `DataError` if so many samples do not fit in memory together with their zeros."""
    require_memory(
        f"{name}, with {samples:,} dense samples of {features:,} features,",
        4 * samples * features,
        "Use fewer samples or features.",
        DataError,
    )
