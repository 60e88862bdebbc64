"""Tests the p-values and intervals of `p2pfl analyze` by their error rates over simulated studies."""

import numpy as np
import pytest

from p2pfl.analysis import tables
from p2pfl.analysis.group import RunGroup
from p2pfl.analysis.report.sweep_overview import SweepOverview
from p2pfl.analysis.statistics import paired, spearman
from p2pfl.analysis.study import Study
from tests.support.claims import assert_coverage, assert_valid_test, repeated


class FinalScores(RunGroup):
    """A group whose runs are just their final accuracies."""

    folds = seed_count = 1

    def ended_with(self, column):
        return self.runs if column == "accuracy" else {}

    final_values = ended_with

    def rounding_error(self, column):
        return 0.0

    def observations(self, values):
        return list(values)


def draw_study(rng, means, seeds):
    scores = np.array(means)[:, None] + rng.normal(0, 0.02, seeds) + rng.normal(0, 0.01, (len(means), seeds))
    return Study("algorithm", (), tuple(FinalScores(str(i), (), dict(enumerate(row))) for i, row in enumerate(scores)))


def printed_rows(study):
    return tables.tests_table(study.comparisons(), study).to_dict("records")


def covers(row, means):
    low, high = (float(end.replace("−", "-")) for end in row["95 % interval"].split(" … "))
    return low <= 100 * (means[int(row["algorithm"])] - means[int(row["against"])]) <= high


@pytest.mark.slow
@repeated(20)
def test_equal_groups_rarely_differ_from_the_one_selected_as_best(studies):
    rng, means = np.random.default_rng(0), [0.8] * 6
    printed = [printed_rows(draw_study(rng, means, 10)) for _ in range(studies)]
    rows = [row for table in printed for row in table]
    for column in ("p, paired t", "p, Wilcoxon"):
        assert_valid_test([float(row[column].lstrip("< ")) for row in rows], column)
    assert_valid_test([min(float(row["p, Holm"].lstrip("< ")) for row in table) for table in printed], "any Holm")
    assert_coverage([covers(row, means) for row in rows])


@pytest.mark.slow
@repeated(20)
def test_three_seeds_cover_true_differences(studies):
    rng, means = np.random.default_rng(0), [0.8, 0.805, 0.82]
    assert_coverage([covers(row, means) for _ in range(studies) for row in printed_rows(draw_study(rng, means, 3))])


@pytest.mark.slow
@repeated(20)
def test_overview_of_equal_groups_rarely_has_any_significant_row(studies):
    rng = np.random.default_rng(0)
    overviews = (SweepOverview(draw_study(rng, [0.8] * 3, 5)) for _ in range(studies))
    assert_valid_test([overview.table["holm_p"].min() for overview in overviews])


@pytest.mark.slow
@repeated(50)
def test_repeated_cross_validation_of_equal_learners(studies):
    """Each learner fits a threshold on one of two equally informative columns."""
    rng, p_values, labels = np.random.default_rng(0), [], np.arange(100) % 2
    for _ in range(studies):
        columns, scores = rng.normal(size=(2, 100)) + labels, []
        for fold in np.concatenate([rng.permutation(100).reshape(5, -1) for _ in range(3)]):
            thresholds = np.delete(columns, fold, 1).mean(1, keepdims=True)
            scores.append(((columns[:, fold] > thresholds) == labels[fold]).mean(1))
        p_values.append(paired(*(dict(enumerate(each)) for each in np.transpose(scores)), folds=5).t_p)
    assert_valid_test(p_values)


@repeated(40)
@pytest.mark.parametrize("floors", [[0, 1, 2], [0, 0, 1, 2, 3], range(9)], ids=["three", "ties", "approximated"])
def test_rank_correlation_of_unrelated_results(floors, studies):
    rng = np.random.default_rng(0)
    assert_valid_test([spearman(floors, rng.lognormal(size=len(floors))).p for _ in range(studies)])
