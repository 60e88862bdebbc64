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
from p2pfl.fits.pooling.sums import Floats, Program, add_arrays, add_over_owners, symmetric_matrix
from p2pfl.privacy.aggregation.totals import MIN_ROWS

MAX_LEVERAGE = 0.499  # a combination of terms that singles out one or two rows gives one a leverage of 0.5 or more
_MAX_CONCENTRATION = 0.99  # the largest share of a combination's sum of squares in fewer than `MIN_ROWS` local patients
_MAX_SECRET_LEVERAGE = 0.9  # of a row that is withheld at random, or that only some versions of the data may have had
_RIDGE = 1e-12  # hides the rounding errors of collinear weights

Patients = npt.NDArray[np.intp] | None  # see `LocalRows.patient_of_row`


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

    # Check single patients. A leverage that was already too high may rise halfway to 1, plus a rounding margin.
    limits = np.where(is_withheld, _MAX_SECRET_LEVERAGE, limit)
    limits = np.where(was_exposed, (1.001 + earlier_leverages) / 2, limits)
    if (leverages > np.maximum(limits, limit)).any():
        return True

    # Check the few patients with the highest leverages together.
    relevant_leverages = np.where(was_exposed | is_withheld, 0.0, leverages)
    top_patients = np.argsort(-relevant_leverages, kind="stable")[: MIN_ROWS - 1]
    top_rows = np.isin(patients, top_patients)
    return _count_concentrated_directions(basis[top_rows]) > _count_concentrated_directions(earlier_basis[top_rows])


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
        check = partial(singles_out_patients, patients=patients, withheld=answers.withheld_rows(stack), limit=limit)
        is_revealing = any(_check_stack(stack, matrix, gram, is_earlier, check, answers.spans_amendment(stack)))
        local_verdicts.append(int(is_revealing))
    objecting_owners = yield from add_over_owners(local_verdicts)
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
        check: `singles_out_patients` for this owner's patients.
        is_amended: Whether the data may have changed between the answers.
    """
    norms = _ones_for_zeros(np.sqrt(np.diag(gram)))
    weights = weights / norms
    gram = gram / np.outer(norms, norms)

    def basis(chosen: Mask, rows: Floats = weights) -> Floats:
        """Transform local rows to the basis in which the chosen totals' weights are orthonormal over all owners."""
        chosen_gram = gram[np.ix_(chosen, chosen)]
        root = np.linalg.cholesky(chosen_gram + _RIDGE * np.eye(chosen.sum()))
        return np.asarray(linalg.solve_triangular(root, rows[:, chosen].T, lower=True).T)

    is_square = np.array([subset.has_squared_factor for subset in stack])
    is_linear = ~is_square
    is_new = ~is_earlier
    yield check(basis(is_linear), earlier_basis=basis(is_linear & is_earlier))
    # The new totals must also be safe alone, because an old history can list fits that were never answered.
    yield check(basis(is_linear & is_new))
    if is_square.any():  # the squares behind a standard deviation often have a high leverage, so their limit is higher
        yield check(basis(is_linear | is_square), earlier_basis=basis(is_earlier), limit=_MAX_CONCENTRATION)
    if not is_amended:
        return
    # The rows that an amendment has changed or deleted are unknown, so any row may be in only the answers before it.
    versions = list(dict.fromkeys(subset.version for subset in stack))
    version_of_total = np.array([versions.index(subset.version) for subset in stack])
    for last_version in range(len(versions) - 1):
        weights_before = weights * (version_of_total <= last_version)
        # A row with the squared norm d in the basis gets the leverage d / (1 + d) when it is added (Sherman-Morrison).
        squared_norm = np.square(basis(is_linear, weights_before)).sum(axis=1).max(initial=0)
        leverage_if_added = squared_norm / (1 + squared_norm)
        yield bool(leverage_if_added > _MAX_SECRET_LEVERAGE)
