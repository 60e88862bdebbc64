"""Checks whether the answers about a column together single out a few patients.

Each answer stands for weighted totals of the column. Someone who knows the weights can solve for a row exactly if it
has a leverage of 1 in the matrix that has one column of weights for each total. A *stack* is the list of the
subsets that define these totals for one column.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import numpy.typing as npt
from scipy import linalg

from p2pfl.fits.guards.history import Answers, Subset
from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import Floats, Program, add_arrays, add_over_owners, symmetric_matrix
from p2pfl.limits import MIN_ROWS

MAX_LEVERAGE = 0.499  # a combination of terms that singles out one or two rows gives one a leverage of 0.5 or more
_MAX_CONCENTRATION = 0.99  # the largest share of a combination's sum of squares in fewer than `MIN_ROWS` local patients
_MAX_SECRET_LEVERAGE = 0.9  # of a row that is withheld at random, or that only some versions of the data may have had
_RIDGE = 1e-12  # hides the rounding errors of collinear weights

Patients = npt.NDArray[np.intp] | None  # see `LocalRows.patient_of_row`


@dataclass(frozen=True)
class _Weights:
    """The weights of the rows in several totals of one column."""

    local: Floats  # [local rows, totals]
    gram: Floats  # the cross products over the rows of all owners, [totals, totals]

    def normalized(self) -> "_Weights":
        """Scale the weights of each total to a Euclidean norm of 1 over all owners."""
        norms = _ones_for_zeros(np.sqrt(np.diag(self.gram)))
        return _Weights(self.local / norms, self.gram / np.outer(norms, norms))

    def basis(self, chosen: Mask) -> Floats:
        """Return the local rows in the basis in which the chosen totals' weights are orthonormal over all owners."""
        chosen_gram = self.gram[np.ix_(chosen, chosen)]
        root = np.linalg.cholesky(chosen_gram + _RIDGE * np.eye(chosen.sum()))
        return np.asarray(linalg.solve_triangular(root, self.local[:, chosen].T, lower=True).T)


def singles_out_patients(
    basis: Floats,
    patients: Patients,
    *,
    earlier_basis: Floats | None = None,
    withheld: Mask | None = None,
    limit: float = MAX_LEVERAGE,
) -> bool:
    """Return whether some combination of released totals is dominated by a few local patients.

    Args:
        basis: The local rows' weights in the totals, [rows, totals], made orthonormal over all owners.
        patients: The index of each row's patient, or None if each row is another patient.
        earlier_basis: The same for the earlier answers alone. What they have already revealed does not count.
        withheld: The rows that were withheld at random. Nobody knows which they are, so they have a higher limit.
        limit: The largest allowed leverage of any other patient.
    """
    patients = np.arange(len(basis)) if patients is None else patients
    earlier_basis = np.zeros((len(basis), 0)) if earlier_basis is None else earlier_basis
    withheld = np.zeros(len(basis), bool) if withheld is None else withheld
    leverages = _patient_leverages(basis, patients)
    earlier_leverages = _patient_leverages(earlier_basis, patients)
    is_withheld = np.bincount(patients, weights=withheld) > 0
    was_exposed = earlier_leverages > np.where(is_withheld, _MAX_SECRET_LEVERAGE, MAX_LEVERAGE)

    usual_limits = np.where(is_withheld, _MAX_SECRET_LEVERAGE, limit)
    # A leverage that was already too high may rise halfway to 1, plus a rounding margin.
    patient_limits = np.where(was_exposed, (1.001 + earlier_leverages) / 2, usual_limits)
    if (leverages > np.maximum(patient_limits, limit)).any():  # the two exceptions never lower the limit
        return True

    # No single patient stands out, but a few may do so together.
    top_rows = _rows_of_top_patients(leverages, patients, ignored=was_exposed | is_withheld)
    return _count_concentrated_directions(basis[top_rows]) > _count_concentrated_directions(earlier_basis[top_rows])


def _rows_of_top_patients(leverages: Floats, patients: npt.NDArray[np.intp], ignored: Mask) -> Mask:
    """Return the rows of the `MIN_ROWS - 1` patients with the highest leverages. Those of `ignored` ones count as 0."""
    highest_first = np.argsort(-np.where(ignored, 0.0, leverages), kind="stable")
    return np.isin(patients, highest_first[: MIN_ROWS - 1])


def _patient_leverages(basis: Floats, patients: npt.NDArray[np.intp]) -> Floats:
    """Return the total leverage of each patient's rows in an orthonormal basis."""
    return np.asarray(np.bincount(patients, weights=np.square(basis).sum(axis=1)), float)


def _count_concentrated_directions(basis_rows: Floats) -> int:
    """Count the independent directions of an orthonormal basis that lie almost entirely in the given rows."""
    # Each squared singular value is the share of one direction's sum of squares that is in these rows.
    shares = np.linalg.svd(basis_rows, compute_uv=False) ** 2
    return int((shares > _MAX_CONCENTRATION).sum())


def are_totals_revealing(
    answers: Answers, stacks: Sequence[Sequence[Subset]], patients: Patients, limit: float = MAX_LEVERAGE
) -> Program[list[bool]]:
    """Return for each stack whether its totals single out a few patients beyond what earlier answers did.

    A stack lists the earlier and the new subsets whose totals describe one column. `limit` is the largest leverage.
    """
    if not stacks:
        return []
    weights_by_stack = yield from _pool_weights(answers, stacks)
    local_verdicts = []
    for stack, weights in zip(stacks, weights_by_stack, strict=True):
        is_revealing = any(_check_stack(stack, weights, answers, patients, limit))
        local_verdicts.append(int(is_revealing))
    objecting_owners = yield from add_over_owners(local_verdicts)
    return [bool(count) for count in objecting_owners]


def _pool_weights(answers: Answers, stacks: Sequence[Sequence[Subset]]) -> Program[list[_Weights]]:
    """Return for each list of totals the normalized weights of the rows, with their cross products over all owners."""
    unscaled = [np.column_stack([answers.weights(subset) for subset in stack]) for stack in stacks]
    # Scaling each column of weights keeps their cross products within the range of the sums.
    l1_norms = yield from add_arrays([np.abs(matrix).sum(axis=0) for matrix in unscaled])
    scaled = [matrix / _ones_for_zeros(norms.astype(float)) for matrix, norms in zip(unscaled, l1_norms, strict=True)]
    triangles = yield from add_arrays([(matrix.T @ matrix)[np.triu_indices(matrix.shape[1])] for matrix in scaled])
    weights = []
    for matrix, triangle in zip(scaled, triangles, strict=True):
        gram = symmetric_matrix(triangle.astype(float), size=matrix.shape[1])
        weights.append(_Weights(matrix, gram).normalized())
    return weights


def _ones_for_zeros(divisors: Floats) -> Floats:
    """Replace each 0 by 1, so that normalizing a column of zeros leaves it unchanged."""
    return np.where(divisors == 0, 1.0, divisors)


def _check_stack(
    stack: Sequence[Subset], weights: _Weights, answers: Answers, patients: Patients, limit: float
) -> Iterator[bool]:
    """Yield the result of each leverage check on the totals of one column. True means that rows are singled out."""
    singles_out = partial(singles_out_patients, patients=patients, withheld=answers.withheld_rows(stack))
    earlier = set(answers.subsets)
    is_earlier = np.array([subset in earlier for subset in stack])
    is_square = np.array([subset.has_squared_factor for subset in stack])
    is_linear = ~is_square
    yield singles_out(weights.basis(is_linear), earlier_basis=weights.basis(is_linear & is_earlier), limit=limit)
    # The new totals must also be safe alone, because an old history can list fits that were never answered.
    yield singles_out(weights.basis(is_linear & ~is_earlier), limit=limit)
    if is_square.any():  # the squares behind a standard deviation often have a high leverage, so their limit is higher
        full_basis = weights.basis(is_linear | is_square)
        yield singles_out(full_basis, earlier_basis=weights.basis(is_earlier), limit=_MAX_CONCENTRATION)
    if answers.spans_amendment(stack):
        yield from _check_amendments(stack, weights, is_linear)


def _check_amendments(stack: Sequence[Subset], weights: _Weights, chosen: Mask) -> Iterator[bool]:
    """Yield for each change of the data whether the chosen totals could single out a row that it changed or deleted.

    Those rows are unknown, so each current row stands in for one that is only in the totals before the change.
    """
    versions = list(dict.fromkeys(subset.version for subset in stack))
    version_of_total = np.array([versions.index(subset.version) for subset in stack])
    for new_version in range(1, len(versions)):
        is_before_change = version_of_total < new_version
        deleted_rows = _Weights(weights.local * is_before_change, weights.gram)
        # A row with the squared norm d in the basis gets the leverage d / (1 + d) when it is added (Sherman-Morrison).
        squared_norm = np.square(deleted_rows.basis(chosen)).sum(axis=1).max(initial=0)
        leverage_if_added = squared_norm / (1 + squared_norm)
        yield bool(leverage_if_added > _MAX_SECRET_LEVERAGE)
