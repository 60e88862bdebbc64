"""Checks that the number of a few patients who were lost to follow-up cannot be solved for from a survival table.

By definition, a number cannot be solved for if other rows with another number give exactly the same result.
"""

from itertools import product
from operator import eq

import numpy as np
import pandas as pd
import pytest

from p2pfl.fits.methods.survival_curve import SurvivalCurve
from p2pfl.fits.requests.times import round_times
from tests.support.fits import fit_study

INTERVALS = 12
PREFERRED = [int(time) - 1 for time in round_times((0, INTERVALS, INTERVALS))]


def released(counts):
    """Return all that the scientist receives, for counts of shape [deaths, lost or followed to the end, intervals]."""
    kind, interval = np.divmod(np.repeat(np.arange(counts.size), counts.ravel()), INTERVALS)
    table = pd.DataFrame({"months": interval + np.where(kind == 2, 2, 0.5), "died": kind == 0})
    return fit_study(table, "kaplan-meier", "Surv(months, died) ~ 1", (0, INTERVALS, INTERVALS)).to_json()


def lookalikes(counts, rng):
    """Yield the counts of a random walk that changes the fates of a few rows at a time, but no table or median."""

    def outputs(counts):
        curve, ends = SurvivalCurve(*counts), np.arange(INTERVALS) + 1
        times = curve.release_times(curve.accurate_intervals, preferred=PREFERRED)
        yield (table := curve.table(ends, times, is_rounded=True))
        yield curve.median(ends, times, table)

    original, fates = [*outputs(counts)], np.array([*range(2 * INTERVALS), counts.size - 1])
    for _ in range(200_000):
        other = counts.copy()
        for _ in range(rng.integers(1, 4)):
            other.flat[rng.choice(np.flatnonzero(other))] -= 1
            other.flat[rng.choice(fates)] += 1
        if all(map(eq, outputs(other), original, strict=False)):
            yield (counts := other)


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("months", [1, INTERVALS])
@pytest.mark.parametrize("lost", [1, 2, 4, 5, 9])
@pytest.mark.parametrize("rows", [40, 60, 100, 150, 450, 1000, 2500])
def test_other_numbers_of_lost_patients_give_the_same_result(rows, lost, months):
    rng, counts = np.random.default_rng([rows, lost]), np.zeros((3, INTERVALS), int)
    deaths = np.minimum(rng.exponential(14, rows - lost), INTERVALS).astype(int)
    *counts[0], counts[2, -1] = np.bincount(deaths, minlength=INTERVALS + 1)
    counts[1, :months] = rng.multinomial(lost, [1 / months] * months)
    result = released(counts)
    assert len(result["table"]) >= min(counts[0].sum() // 20, INTERVALS / 2)
    # The number that was lost until each released time, and within each step.
    periods = {(int(start), int(row["time"])) for row in result["table"] for start in (0, row["start"])}
    solvable = {period for period in periods if counts[1, slice(*period)].any()}
    for other in lookalikes(counts, rng):
        differing = {period for period in solvable if (other - counts)[1, slice(*period)].sum()}
        if differing and released(other) == result:
            solvable -= differing
        if not solvable:
            break
    assert not solvable


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "arms", [((270, 114, 3), (115, 29, 0)), ((229, 100, 4), (178, 34, 4)), ((205, 76, 3), (192, 49, 4))]
)
def test_log_rank_statistic_does_not_reveal_the_lost_patients(arms):
    """A grid with one interval leaves the fewest unknowns. Each arm is given as (rows, deaths, lost patients)."""

    def result(lost):
        rows = [
            (arm, 13 if row >= deaths + count else 6, row < deaths)
            for arm, ((size, deaths, _), count) in enumerate(zip(arms, lost, strict=True))
            for row in range(size)
        ]
        table = pd.DataFrame(rows, columns=["arm", "months", "died"])
        return fit_study(table, "kaplan-meier", "Surv(months, died) ~ arm", (0, 12, 1)).to_json()

    lost = np.array(arms)[:, 2]
    original = result(lost)
    assert original["log_rank"]
    others = [other for change in product((-1, 0, 1), repeat=2) if (other := lost + change).min() >= 0]
    assert np.any([other != lost for other in others if result(other) == original], axis=0)[lost > 0].all()
