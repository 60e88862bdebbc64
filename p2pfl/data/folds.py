"""Splits a dataset into cross-validation folds and holds out one fold for testing."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Data
from p2pfl.data.partition import Indices
from p2pfl.errors import DataError
from p2pfl.printable import pluralize
from p2pfl.seeds import derive_seed


@dataclass(frozen=True)
class Fold:
    """The cross-validation fold that is held out for testing.

    The assignment of samples to folds does not depend on the seed of the run.

    Attributes:
        number: The number of the held-out fold, starting at 1.
        count: The total number of folds.
        column: The table column whose values define groups of rows, or an empty string for none. Datasets that are not
            tables are grouped by data owner.
        whole: If true, each group is assigned to a single fold. Otherwise, each group is spread evenly over all folds.
    """

    number: int
    count: int
    column: str = ""
    whole: bool = False

    @property
    def name(self) -> str:
        """The fold in recipe notation, such as "2/5", without the grouping column."""
        return f"{self.number}/{self.count}"

    def split(self, name: str, order: Indices, groups: npt.NDArray[Any] | None = None) -> tuple[Indices, Indices]:
        """Return the training indices and the test indices for this fold.

        Args:
            name: The dataset name, used in error messages.
            order: The indices of all samples, shuffled in the same way in every run.
            groups: The group of each sample, shape [n], or None if the samples are not grouped.

        Raises:
            DataError: If there are fewer samples or groups than folds.
        """
        if len(order) < self.count:
            raise DataError(
                f"{name} has only {pluralize(len(order), 'sample')} for {self.count} folds. Use at most "
                f"{pluralize(len(order), 'fold')}."
            )
        if groups is None:
            fold_indices = np.arange(len(order)) % self.count
        else:
            _, first, codes, sizes = np.unique(
                groups[order], return_index=True, return_inverse=True, return_counts=True
            )
            fold_indices = (
                self._assign_whole_groups(name, first, sizes)[codes] if self.whole else self._assign_stratified(codes)
            )
        is_test = fold_indices == self.number - 1
        return order[~is_test], order[is_test]

    def _assign_stratified(self, codes: Indices) -> Indices:
        """Assign the samples of each group to the folds in round-robin order."""
        fold_indices = np.empty(len(codes), dtype=np.int64)
        fold_indices[np.argsort(codes, kind="stable")] = np.arange(len(codes)) % self.count
        return fold_indices

    def _assign_whole_groups(self, name: str, first_indices: Indices, sizes: Indices) -> Indices:
        """Assign each group to the fold that currently has the fewest samples, starting with the largest group."""
        if len(sizes) < self.count:
            group_description = (
                f"{len(sizes)} distinct values in column {self.column}" if self.column else f"{len(sizes)} data owners"
            )
            raise DataError(
                f"{name} has only {group_description} for {self.count} folds, and a group cannot be split across "
                f"folds. Use at most {len(sizes)} folds."
            )
        fold_sizes = np.zeros(self.count, dtype=np.int64)
        fold_indices = np.empty(len(sizes), dtype=np.int64)
        for group in np.lexsort((first_indices, -sizes)).tolist():  # ties are broken by first appearance
            fold_indices[group] = fold_sizes.argmin()
            fold_sizes[fold_indices[group]] += sizes[group]
        return fold_indices


def with_fold(data: Data, fold: Fold) -> Data:
    """Pool the training and test samples of a dataset, and split them again with `fold` as the test set.

    Raises:
        DataError: If the dataset is synthetic and has no test samples, or has fewer samples or data owners than folds.
    """
    if data.groups:
        raise DataError(
            f"{data.name} has no samples to hold out, because its loss is known exactly. Remove the fold setting."
        )
    rows = data.train.rows and data.train.rows.followed_by(data.test.rows)  # images that a table groups
    if fold.column and rows is None:
        raise DataError(
            f"{data.name} is not a table, so it has no column {fold.column!r}. Remove by={fold.column} from the fold "
            "setting."
        )

    pooled = data.train.followed_by(data.test) if len(data.test) else data.train
    order = np.random.default_rng(derive_seed(0, "folds")).permutation(len(pooled))
    owners = pooled.held_by.numpy() if pooled.held_by is not None and data.holders else None
    if rows:  # each group of the table stays on one side
        train, test = replace(fold, whole=True).split(data.name, order, rows.groups)
    else:
        train, test = fold.split(data.name, order, owners)

    notes = data.notes
    if owners is not None and fold.whole:
        test_owners = ", ".join(data.holders[index] for index in np.unique(owners[test]).tolist())
        notes = (*notes, f"the test set consists of data owners that no peer trains on: {test_owners}")
    train_part = pooled.subset(torch.from_numpy(np.sort(train)))
    test_part = pooled.subset(torch.from_numpy(np.sort(test)))
    return replace(data, train=train_part, test=test_part, notes=notes, fold=fold.name)
