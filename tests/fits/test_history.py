"""Tests that statistics queries and fits share one history, and that a correction affects only its column."""

import asyncio
from functools import partial

import numpy as np
import pandas as pd
import pytest

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.queried_groups import record_query
from p2pfl.budget.source import ReleaseSource
from p2pfl.fits.guards.history import SubsetHistory, open_history, query_subset
from p2pfl.fits.peers import secure_fit_async
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.queries.secure_statistics import query_columns, secure_statistics_async
from p2pfl.fits.requests.request import FitError
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from tests.support.fits import by_hospital, run_fit, run_query, run_study, survival_table
from tests.support.messages import mentions, naming


@pytest.fixture
def table():
    """400 patients, of whom one is a minor."""
    rows = survival_table(400)
    rows.loc[7, "age"] = 17
    return rows


def count_summarized(table, criterion="age >= 18"):
    result = run_study(table, ("baseline", "~ months"), include=[criterion])["0"]
    return result.table.query("variable == 'months'")["count"].max()


def correct(table, column):
    return table.assign(**{column: table[column] + (table.index == 0)})


@pytest.mark.slow
def test_table_after_mean_differs_by_ten_patients(table):
    assert run_query(table, "months").sum == table["months"].sum()
    assert 350 < count_summarized(table) <= 390
    assert run_query(table, "months").sum == table["months"].sum()


@pytest.mark.slow
def test_mean_after_table_without_one_patient_is_refused(table):
    assert count_summarized(table) == 399
    for bins in (None, (0, 90, 3)):
        with pytest.raises(FitError, match=naming("'months'", "baseline")):
            run_query(table, "months", bins)
    assert run_query(table, "visits").sum == table["visits"].sum()


@pytest.mark.exhaustive
def test_mean_is_compared_with_all_tables_together(table):
    table.loc[7, "age"] = 60.5
    count_summarized(table, "age <= 60")
    count_summarized(table, "age >= 61")
    with pytest.raises(FitError, match="months"):
        run_query(table, "months")


@pytest.mark.exhaustive
def test_histogram_merges_bins_near_an_earlier_threshold(table):
    table.loc[7, "age"] = 59.7
    run_fit(table, "baseline", "~ I(age > 59.5)")
    for _ in range(2):
        answer = run_query(table, "age", (40, 80, 4))
        assert answer.edges == (40, 50, 70, 80)
        assert list(answer.histogram) == list(np.histogram(table["age"].clip(40, 80), answer.edges)[0])


@pytest.mark.exhaustive
def test_histogram_merges_bins_near_an_earlier_edge(table):
    table.loc[7, "age"] = 59.7
    assert run_query(table, "age", (0, 120, 2)).edges == (0, 60, 120)
    assert run_query(table, "age", (0, 119, 2)).histogram == (400,)


@pytest.mark.exhaustive
def test_logged_query_of_an_earlier_release_protects(table):
    def log_query(column):
        record_query("fits", [column], dict.fromkeys("abcd", "name"))
        ReleaseGate(ReleaseSource("owner 0")).release("totals", {"b": "b"}, columns=f"x, {column}", summed=4)

    log_query("months")
    open_history("fits", "owner 0")
    log_query("visits")  # the log of this release also lists refused queries
    assert [each.column for each in open_history("fits", "owner 0").subsets] == ["months"]
    assert count_summarized(table) <= 390


def test_concurrent_queries_are_all_stored():
    histories = [SubsetHistory("fits", "data") for _ in range(3)]
    for history, column in zip(histories, "aba", strict=True):
        history.record([query_subset(column, ())])
    assert [each.column for each in SubsetHistory("fits", "data").subsets] == ["a", "b"]


@pytest.mark.exhaustive
def test_correction_affects_only_the_answers_about_its_column(table):
    for column in ("age", "months"):
        run_query(table, column, has_stamps=True)
    table = correct(table, "months")
    with pytest.raises(FitError, match=naming("'months'", "changed")):
        run_query(table, "months", has_stamps=True, amended=["months"])
    for column in ("age", "visits"):
        assert run_query(table, column, has_stamps=True, amended=[column]).sum == table[column].sum()
    assert run_fit(table, "linear", "visits ~ age", has_stamps=True).rows == 400
    assert run_fit(table, "linear", "months ~ 1", has_stamps=True).rows <= 390


def test_refusal_names_the_corrected_column():
    table = survival_table(27).assign(hospital="a")
    run_fit(table, "linear", "age ~ months", has_stamps=True, min_owners=1)
    with pytest.raises(FitError, match="months") as refusal:
        run_fit(correct(table, "months"), "linear", "age ~ months", has_stamps=True, min_owners=1)
    assert "age" not in str(refusal.value)


def among_peers(table, request):
    """Run a request at four peers of an in-memory network, and return the result or the error of each."""

    async def run():
        memory, lan = MemoryNetwork(), MemoryLan()
        options = {"min_peers": 4, "discovery": lambda found, _: MemoryDiscovery(lan, "statistics", found)}
        peers = zip("abcd", by_hospital(table), strict=True)
        requests = [request(part, name=name, transport=memory.create_transport(), **options) for name, part in peers]
        return await asyncio.gather(*requests, return_exceptions=True)

    return asyncio.run(run())


def fit(part, **options):
    return secure_fit_async(part, "linear", "months ~ age", **options)


def query_array(part, **options):
    return secure_statistics_async({"months": part["months"]}, **options)


def query_table(part, **options):
    return query_columns({"months": part["months"]}, LocalTable(part), bins=None, min_rows=10, **options)


@pytest.mark.exhaustive
def test_fit_among_peers_is_compared_with_their_mean(table):
    table.loc[7, "age"] = np.nan
    among_peers(table, query_array)
    assert among_peers(table, fit)[0].rows <= 390
    assert among_peers(table, query_array)[0]["months"].count == 400


@pytest.mark.exhaustive
@pytest.mark.parametrize("query", [query_array, query_table])
def test_mean_among_peers_is_compared_with_their_fit(table, query):
    table.loc[7, "age"] = np.nan
    assert among_peers(table, fit)[0].rows == 399
    for error in among_peers(table, query):
        assert isinstance(error, FitError)
        assert mentions(error, "'months'", "baseline")


@pytest.mark.exhaustive
def test_mean_among_peers_follows_a_fit_on_clearly_fewer_rows(table):
    table.loc[:29, "age"] = np.nan
    assert among_peers(table, fit)[0].rows == 370
    assert among_peers(table, query_table)[0]["months"].sum == table["months"].sum()


def without_rows(table, counts):
    """Return the table without the first rows of each hospital, as an earlier export would have been."""
    return pd.concat(part.iloc[count:] for part, count in zip(by_hospital(table), counts, strict=True))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", [query_array, fit])
@pytest.mark.parametrize("second", [query_array, query_table])
def test_mean_among_peers_is_refused_after_one_row_was_added(table, first, second):
    among_peers(without_rows(table, (1, 0, 0, 0)), first)
    for error in among_peers(table, second):
        assert isinstance(error, FitError)
        assert mentions(error, "'months'", "changed")


@pytest.mark.exhaustive
def test_renamed_files_keep_their_history_unless_they_have_other_rows(table):
    among_peers(without_rows(table, (1, 0, 0, 0)), partial(query_array, dataset="january"))
    for error in among_peers(table, partial(query_array, dataset="february")):
        assert isinstance(error, FitError)
        assert mentions(error, "'months'", "changed")
    other = table.assign(months=table["months"] + 0.123)
    assert among_peers(other, partial(query_array, dataset="other trial"))[0]["months"].count == 400


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", [query_array, fit, partial(fit, dataset="january")])
def test_fit_among_peers_hides_an_added_row(table, first):
    among_peers(without_rows(table, (1, 0, 0, 0)), first)
    assert among_peers(table, fit)[0].rows <= 390  # at least ten rows are withheld


@pytest.mark.exhaustive
def test_peers_repeat_their_answers_on_unchanged_rows(table):
    for _ in range(2):
        assert among_peers(table, fit)[0].rows == 400
    assert among_peers(table[::-1], query_array)[0]["months"].count == 400


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("added", "is_hidden"),
    [((1, 1, 1, 1), False), ((30, 30, 0, 0), False), ((30, 1, 1, 0), False), ((5, 5, 5, 0), True)],
)
def test_query_is_repeated_only_after_enough_changes_at_three_owners(table, added, is_hidden):
    run_query(without_rows(table, added), "months", has_stamps=True)
    if is_hidden:
        assert run_query(table, "months", has_stamps=True).count == 400
        table = without_rows(table, (0, 0, 0, 1))  # this differs enough from the first answer, but not from the second
    with pytest.raises(FitError, match=naming("'months'", "changed")):
        run_query(table, "months", has_stamps=True)
