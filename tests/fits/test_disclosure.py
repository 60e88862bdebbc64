"""Checks that formulas that isolate a few rows are refused, and that ordinary analyses are not."""

import json

import numpy as np
import pandas as pd
import pytest

from p2pfl.fits.guards.history import SubsetHistory
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.pooling.columns import TRAINED
from p2pfl.fits.program import FitSums
from p2pfl.fits.requests.formula import make_request, parse_request
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import FitError
from p2pfl.storage.files.home import network_folder
from tests.support.fits import MemoryHistory, by_hospital, heart_table, run_fit, run_programs, survival_table
from tests.support.messages import mentions, naming

SURVIVAL = "Surv(months, died)"


def trial():
    """Return 400 rows with columns that isolate a few of them. `rank` numbers the rows from 0."""
    table = survival_table(400)
    rank, turn = table.index.to_numpy(), table.groupby("hospital").cumcount()
    return table.assign(
        rank=rank,
        rare_text=table["arm"].where(rank > 0, "secret"),
        rare_flag=(rank < 9) * 1,
        rare_code=1 + (rank < 9),
        rare_dose=np.where(rank < 9, 1 + rank % 3 / 10, 0),
        first=rank < 200,
        last=rank >= 197,
        smoker2=table["smoker"].where(rank > 4, 1 - table["smoker"]),
        age1=table["age"] + (rank == 0),
        age2=table["age"] + ((turn == 0) & (table["hospital"] < "c")),
        age9=table["age"] + ((turn < 9) & (table["hospital"] == "a")),
        few_deaths=(table["died"] == 0) | (rank < 5),
        few_visits=(table["visits"] == 0) | (rank < 5),
        gaps=np.where(rank < 50, np.nan, rank % 7),
        more_gaps=np.where(rank < 51, np.nan, rank % 11),
        two_sites=table["age"].where((table["hospital"] < "c") | (turn < 9)),
    )


def fit(method, formula, times=(0, 60, 30), table=None):
    return run_fit(trial() if table is None else table, method, formula, times if method == "kaplan-meier" else None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "formula", "facts"),
    [
        ("linear", "age ~ rare_flag", ("fewer than 10 rows have rare_flag = 1",)),
        ("linear", "age ~ rare_code", ("fewer than 10 rows have rare_code != 1",)),
        ("linear", "age ~ rare_dose", ("fewer than 10 rows have rare_dose != 0",)),
        ("linear", "rare_dose ~ age", ("fewer than 10 rows have rare_dose != 0",)),
        ("logistic", "rare_flag ~ age", ("fewer than 10 rows have rare_flag = 1",)),
        ("linear", "age ~ first:last", ("fewer than 10 rows have certain values of first and last",)),
        ("logistic", "died ~ few_deaths", ("certain values of few_deaths and died",)),
        ("cox", f"{SURVIVAL} ~ few_deaths", ("certain values of few_deaths and died",)),
        ("poisson", "visits ~ few_visits", ("certain values of few_visits and visits",)),
        ("linear", "age ~ I(rank > 100) + I(rank > 109)", ("rank", "differ in fewer than 10", "two terms")),
        ("linear", "age ~ smoker + smoker2", ("smoker", "smoker2", "differ in fewer than 10")),
        ("linear", "visits ~ age + age1", ("single out",)),
        ("linear", "visits ~ age + age2", ("single out",)),
        ("linear", "visits ~ age + age9", ("single out",)),
        ("linear", "visits ~ two_sites", ("only 2 of the required 3 owners", "two_sites")),
        ("kaplan-meier", f"{SURVIVAL} ~ first:last", ("certain values of first and last",)),
        ("kaplan-meier", f"{SURVIVAL} ~ few_deaths", ("few_deaths = 1", "fewer than 10 events")),
        ("baseline", "rare_flag ~ age", ("fewer than 10 rows have rare_flag = 1",)),
        ("baseline", "~ I(rank > 100) + I(rank > 101)", ("rank", "differ in fewer than 10")),
    ],
)
def test_isolating_formula_is_refused(method, formula, facts):
    with pytest.raises(FitError, match=naming(*facts)) as refusal:
        fit(method, formula)
    assert "secret" not in str(refusal.value)


@pytest.mark.slow
@pytest.mark.parametrize("condition", ["> 398", "> 399", "= 399", "= 400"])
def test_refusal_does_not_reveal_the_maximum(condition):
    with pytest.raises(FitError, match=naming(f"fewer than 10 rows have rank {condition}")):
        fit("linear", f"age ~ I(rank {condition})")


@pytest.mark.slow
def test_sets_of_ten_rows_are_allowed():
    assert fit("linear", "age ~ I(rank > 100) + I(rank > 110) + I(rank < 10)").rows == 400


@pytest.mark.slow
def test_parameters_are_limited_by_rows():
    table = survival_table(400).groupby("hospital").head(10)
    table = table.assign(**dict(zip("abcd", np.random.default_rng(1).random((4, 40)), strict=True)))
    assert len(fit("linear", "months ~ a + b + c", table=table).table) == 4
    with pytest.raises(FitError, match=naming("5 parameters", "40 rows", "at most 4")):
        fit("linear", "months ~ a + b + c + d", table=table)


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (("linear", "age ~ I(rank > 100)"), ("linear", "AGE ~ I(rank <= 101)")),
        (("linear", "age ~ smoker"), ("linear", "age ~ smoker2")),
        (("logistic", "died ~ age + I(rank > 100)"), ("cox", f"{SURVIVAL} ~ I(rank > 101)")),
        (("logistic", "rank > 200 ~ smoker"), ("logistic", "smoker ~ I(rank > 201)")),
        (("baseline", "I(rank > 100) ~ age"), ("baseline", "I(rank > 101) ~ age")),
        (("baseline", "died ~ I(rank > 100)"), ("logistic", "died ~ I(rank > 101)")),
        (("kaplan-meier", f"{SURVIVAL} ~ I(rank > 200)"), ("kaplan-meier", f"{SURVIVAL} ~ I(rank > 201)")),
    ],
)
def test_nearly_equal_subsets_in_successive_fits_are_refused(first, second):
    fit(*first)
    with pytest.raises(FitError, match=naming("an earlier fit", "differ in fewer than 10")):
        fit(*second)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (("linear", "age ~ gaps"), ("linear", "age ~ more_gaps")),
        (("baseline", "~ age + complete(gaps)"), ("linear", "age ~ more_gaps")),
        (("baseline", "died ~ age + complete(gaps)"), ("baseline", "died ~ smoker + complete(more_gaps)")),
        (("linear", "visits ~ age + complete(gaps)"), ("linear", "months ~ age + complete(more_gaps)")),
    ],
)
def test_fit_on_one_row_fewer_withholds_further_rows(first, second):
    assert fit(*first).rows == 350
    result = fit(*second)
    assert 310 <= result.rows <= 339
    assert [each.reason for each in result.flow] == ["no value for more_gaps", "withheld at random"]
    assert mentions(" ".join(result.notes), "withheld", "regardless of their values")
    assert fit(*second).to_json()["table"] == result.to_json()["table"]


@pytest.mark.slow
def test_fit_on_one_row_more_uses_the_earlier_rows():
    fit("linear", "age ~ more_gaps")
    result = fit("linear", "age ~ gaps")
    assert result.rows == 349
    assert mentions(" ".join(result.notes), "common set of rows")


@pytest.mark.slow
@pytest.mark.parametrize("second", ["I(count > 0)", "I(count ^ 2)", "C(count)"])
def test_two_forms_of_a_column_do_not_reveal_its_one_rare_value(second):
    table = trial().assign(count=lambda table: table["smoker"].where(table.index != 17, 2))
    fit("linear", "age ~ count", table=table)
    with pytest.raises(FitError, match=naming("'age'", "single out fewer than 10")):
        fit("linear", f"age ~ {second}", table=table)


@pytest.mark.slow
def test_fit_that_one_owner_refuses_is_recorded_by_none():
    table = trial().assign(count=lambda table: table["smoker"].where(table.index != 17, 2))
    histories = [MemoryHistory() for _ in range(4)]
    with pytest.raises(FitError, match="single out"):
        run_fit(table, "linear", "age ~ C(count) + count", histories=histories)
    assert [history.subsets for history in histories] == [[]] * 4


@pytest.mark.slow
def test_standard_deviation_does_not_reveal_the_group_of_a_rare_value():
    table = trial().assign(count=lambda table: table["smoker"].where(table.index != 17, 2))
    rows = fit("baseline", "died ~ count + age", table=table).table.groupby("variable")
    assert rows["std"].count().to_dict() == {"age": 3, "count": 0, "rows": 0}
    assert rows["mean"].count()["count"] == 3


def test_withheld_rows_depend_on_the_key_and_not_on_the_values():
    draws = [SubsetHistory(network, "data").draw(["a", "b", "a"]).tolist() for network in ("one", "one", "other")]
    assert draws[0] == draws[1] != draws[2]
    assert draws[0][0] == draws[0][2] != draws[0][1]


@pytest.mark.slow
def test_history_of_one_owner_applies_to_all():
    first, others = MemoryHistory(), [MemoryHistory(seed) for seed in range(3)]
    run_fit(trial(), "linear", "age ~ more_gaps", histories=[first, *(MemoryHistory() for _ in others)])
    assert run_fit(trial(), "linear", "age ~ gaps", histories=[*others, first]).rows == 349


@pytest.mark.slow
def test_history_of_an_earlier_release_counts_with_its_rows():
    """That release stored four fields, and its fits in the grid omitted the rows without a training target."""
    folder = network_folder("fits")
    folder.mkdir(parents=True)
    (folder / "fits.json").write_text(json.dumps({f"owner {k}": [["age", [], [], True]] for k in range(4)}))
    parts = by_hospital(trial().assign(**{TRAINED: np.arange(400) > 1}))
    result = run_fit([LocalTable(part, version="v", first_version="v") for part in parts], "linear", "age ~ smoker")
    assert result.rows == 398
    assert mentions(result.flow[0].reason, "training", "earlier fits")


@pytest.mark.slow
@pytest.mark.parametrize("change", ["correct", "delete"])
def test_amendment_is_hidden_among_withheld_rows(change):
    table = trial()
    before = run_fit(table, "linear", "age ~ smoker", has_stamps=True)
    other = run_fit(table, "logistic", "died ~ arm", has_stamps=True)
    table = table.drop(index=5) if change == "delete" else table.assign(age=table["age"].where(table.index != 5, 61))
    after = run_fit(table, "linear", "age ~ smoker", has_stamps=True)
    assert before.rows == 400
    assert 360 <= after.rows <= len(table) - 10
    repeated = run_fit(table, "logistic", "died ~ arm", has_stamps=True)
    assert (repeated.rows == other.rows == 400) if change == "correct" else repeated.rows <= 389


@pytest.mark.slow
def test_invalid_model_does_not_block_later_fits():
    with pytest.raises(FitError, match="collinear"):
        fit("linear", "age ~ gaps + I(gaps / 2)")
    assert fit("linear", "age ~ more_gaps").rows == 349


def run_with(method, formula, histories, minimums=(3, 3, 3, 3)):
    table = trial()
    table = table.assign(three_sites=table["age"].where(table["hospital"] > "a"))
    plan = StudyPlan((make_request(method, formula),))
    owners = zip(map(LocalTable, by_hospital(table)), histories, minimums, strict=True)
    fits = [FitSums(plan, *owner, owners=4, min_owners=least) for *owner, least in owners]
    return run_programs([sums.start(position, 4) for position, sums in enumerate(fits)]).only_fit()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["linear", "baseline"])
def test_concurrent_fit_at_one_owner_stops_all_owners(method):
    histories = [SubsetHistory("other", str(owner)) for owner in range(4)]
    run_with("linear", "died ~ age", [SubsetHistory("other", name) for name in "0abc"])
    assert "in progress" in run_with(method, "died ~ smoker", histories).refusal


@pytest.mark.slow
def test_strictest_minimum_of_owners_applies_to_all():
    histories = [SubsetHistory("other", str(owner)) for owner in range(4)]
    assert "Withheld" in run_with("baseline", "~ three_sites", histories, (3, 4, 3, 3)).notes[-1]


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_small_owner", [False, True])
def test_ordinary_study_is_not_refused(has_small_owner):
    parts = by_hospital(heart_table())
    parts += [parts[0][:12]] * has_small_owner
    full = "age + sex + chest pain + blood pressure + top heart rate + exercise angina + st depression"
    for method, formula in [
        ("baseline", f"ill ~ {full} + cholesterol + high blood sugar"),
        ("baseline", "sex ~ age + chest pain + cholesterol + ill"),
        ("logistic", "ill ~ age"),
        ("logistic", "ill ~ sex"),
        ("logistic", "ill ~ chest pain"),
        ("logistic", "ill ~ cholesterol"),
        ("logistic", "ill ~ age * sex + I(age^2)"),
        ("logistic", "ill ~ I(age >= 60) + sex"),
        ("logistic", "ill ~ age + sex + top heart rate"),
        ("logistic", f"ill ~ {full}"),
        ("logistic", f"ill ~ {full} + cholesterol"),
        ("logistic", f"ill ~ {full} + ecg + high blood sugar"),
        ("linear", "top heart rate ~ age + sex + ill"),
        ("linear", "log(cholesterol) ~ age + sex"),
    ]:
        result = run_fit(parts, method, formula)
        complete = pd.concat(parts)[list(parse_request(make_request(method, formula)).columns)].dropna()
        assert result.rows >= 0.85 * len(complete), formula


@pytest.mark.exhaustive
def test_fine_grids_with_a_small_owner_are_not_refused():
    table = survival_table(12000)
    parts = [*by_hospital(table), table[:15]]
    for group in ("1", "arm", "smoker", "arm:smoker"):
        assert run_fit(parts, "kaplan-meier", f"{SURVIVAL} ~ {group}", (0, 60, 30)).rows == 12015
