"""Checks whether the answers about a column together single out a few patients.

Each answer stands for weighted totals of the column. Someone who knows the weights can solve for a row exactly if it
has a leverage of 1 in the matrix that has one column of weights for each total. A *stack* is the list of the
subsets that define these totals for one column.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import numpy.typing as npt
from scipy import linalg

from p2pfl.fits.guards.history import Answers, Subset
from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import Floats, Program, add, add_arrays, symmetric_matrix
from p2pfl.privacy.aggregation.totals import MIN_ROWS

MAX_LEVERAGE = 0.499  # a combination of terms that singles out one or two rows gives one a leverage of 0.5 or more
_MAX_CONCENTRATION = 0.99  # the largest share of a combination's sum of squares in fewer than `MIN_ROWS` local patients
_MAX_SECRET_LEVERAGE = 0.9  # of a row that is withheld at random, or that only some versions of the data may have had
_RIDGE = 1e-12  # hides the rounding errors of collinear weights

Patients = npt.NDArray[np.intp] | None  # see `LocalRows.patients`


def singles_out(
    basis: Floats,
    patients: Patients,
    *,
    known: Floats | None = None,
    withheld: Mask | None = None,
    limit: float = MAX_LEVERAGE,
) -> bool:
    """Return whether few local patients dominate a combination of columns that are orthonormal over all owners.

    Args:
        known: Such a basis for the earlier answers alone. What they have already revealed does not count.
        withheld: The rows that were withheld at random. Nobody knows them, so they must only not be isolated.
        limit: The largest allowed leverage of any other patient.
    """
    patients = np.arange(len(basis)) if patients is None else patients
    known = basis[:, :0] if known is None else known
    withheld = np.zeros(len(basis), bool) if withheld is None else withheld
    leverages = _patient_leverages(basis, patients)
    earlier_leverages = _patient_leverages(known, patients)
    is_secret = np.bincount(patients, withheld) > 0
    was_exposed = earlier_leverages > np.where(is_secret, _MAX_SECRET_LEVERAGE, MAX_LEVERAGE)

    # Check single patients. A leverage that was already too high may rise halfway to 1.
    limits = np.where(is_secret, _MAX_SECRET_LEVERAGE, limit)
    limits = np.where(was_exposed, (1.001 + earlier_leverages) / 2, limits)
    if (leverages > np.maximum(limits, limit)).any():
        return True

    # Check the few patients with the highest leverages together.
    relevant_leverages = np.where(was_exposed | is_secret, 0.0, leverages)
    top_patients = np.argsort(-relevant_leverages, kind="stable")[: MIN_ROWS - 1]
    top_rows = np.isin(patients, top_patients)
    return _count_concentrated(basis[top_rows]) > _count_concentrated(known[top_rows])


def _patient_leverages(basis: Floats, patients: npt.NDArray[np.intp]) -> Floats:
    """Return the total leverage of each patient's rows in an orthonormal basis."""
    return np.asarray(np.bincount(patients, np.square(basis).sum(axis=1)), float)


def _count_concentrated(basis_rows: Floats) -> int:
    """Count the independent directions of an orthonormal basis that lie almost entirely in the given rows."""
    shares = np.linalg.svd(basis_rows, compute_uv=False) ** 2
    return int((shares > _MAX_CONCENTRATION).sum())


def find_revealing(
    answers: Answers, stacks: Sequence[Sequence[Subset]], patients: Patients, limit: float = MAX_LEVERAGE
) -> Program[list[bool]]:
    """Return for each list of subsets of one column whether its new ones single out few patients. Takes three sums."""
    if not stacks:
        return []
    weights = [np.column_stack([answers.weights(subset) for subset in stack]) for stack in stacks]
    # Scaling each column of weights keeps their cross products within the range of the sums.
    totals = yield from add_arrays([np.abs(matrix).sum(axis=0) for matrix in weights])
    weights = [matrix / _ones_for_zeros(total.astype(float)) for matrix, total in zip(weights, totals, strict=True)]
    triangles = yield from add_arrays([(matrix.T @ matrix)[np.triu_indices(matrix.shape[1])] for matrix in weights])
    earlier = set(answers.subsets)
    local_verdicts = []
    for stack, matrix, triangle in zip(stacks, weights, triangles, strict=True):
        gram = symmetric_matrix(triangle.astype(float), len(stack))
        is_earlier = np.array([subset in earlier for subset in stack])
        check = partial(singles_out, patients=patients, withheld=answers.withheld_rows(stack), limit=limit)
        is_revealing = any(_check_stack(stack, matrix, gram, is_earlier, check, answers.spans_amendment(stack)))
        local_verdicts.append(int(is_revealing))
    objecting_owners = yield from add(local_verdicts)
    return [bool(count) for count in objecting_owners]


def _ones_for_zeros(divisors: Floats) -> Floats:
    """Replace each 0 by 1, so that normalizing a column of zeros leaves it unchanged."""
    return np.where(divisors == 0, 1.0, divisors)


def _check_stack(
    stack: Sequence[Subset],
    weights: Floats,
    gram: Floats,
    is_earlier: Mask,
    check: Callable[..., bool],
    is_amended: bool,
) -> Iterator[bool]:
    """Yield the result of each leverage check on the totals of one column. True means that rows are singled out.

    Args:
        weights: The weight of each local row in each total, [rows, totals].
        gram: The cross products of the weights over all owners, [totals, totals].
        is_earlier: Which totals belong to earlier answers.
        check: `singles_out` for this owner's patients.
        is_amended: Whether the data may have changed between the answers.
    """
    norms = _ones_for_zeros(np.sqrt(np.diag(gram)))
    weights = weights / norms
    gram = gram / np.outer(norms, norms)

    def basis(chosen: Mask, rows: Floats = weights) -> Floats:
        """Transform local rows to the basis in which the chosen totals' weights are orthonormal over all owners."""
        root = np.linalg.cholesky(gram[np.ix_(chosen, chosen)] + _RIDGE * np.eye(chosen.sum()))
        return np.asarray(linalg.solve_triangular(root, rows[:, chosen].T, lower=True).T)

    # The squares behind a standard deviation often have a high leverage, so they only count if they isolate rows.
    is_square = np.array([len(set(subset.factors)) < len(subset.factors) for subset in stack])
    yield check(basis(~is_square), known=basis(~is_square & is_earlier))
    yield check(basis(~is_square & ~is_earlier))  # an earlier release also recorded some fits that it refused
    if is_square.any():
        yield check(basis(np.ones_like(is_square)), known=basis(is_earlier), limit=_MAX_CONCENTRATION)
    if not is_amended:
        return
    # The rows that an amendment has changed or deleted are unknown, so any row may be in only the answers before it.
    versions = list(dict.fromkeys(subset.version for subset in stack))
    position = np.array([versions.index(subset.version) for subset in stack])
    for last in range(len(versions) - 1):
        weights_before = weights * (position <= last)
        odds = np.square(basis(~is_square, weights_before)).sum(axis=1).max(initial=0)
        leverage_if_added = odds / (1 + odds)
        yield bool(leverage_if_added > _MAX_SECRET_LEVERAGE)
