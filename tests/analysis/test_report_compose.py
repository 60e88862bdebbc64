"""Tests for comparing runs: groups, significance tests, predictions, tables and the HTML report."""

import re
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd
import pytest

from p2pfl.analysis import overview, tables
from p2pfl.analysis.measures import curves
from p2pfl.analysis.plots.curves import plot_curves
from p2pfl.analysis.plots.style import CaptionedFigure
from p2pfl.analysis.report import compose, figures
from p2pfl.analysis.report.html import ReportSection, render_page
from p2pfl.analysis.study import find_runs, study
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import synthetic_run, write_run_files

TOPOLOGIES = ("ring", "star", "complete", "torus")


@pytest.fixture(scope="module")
def runs() -> list[object]:
    return [synthetic_run(t, rounds=12, seed=s) for t in TOPOLOGIES for s in (0, 1, 2)]


def test_runs_are_grouped_over_seeds_with_best_group_first(runs: list[object]) -> None:
    result = study(runs)
    assert (result.compared, result.within) == ("topology", ())
    assert result.groups[0].label == "complete"
    assert [len(group.runs) for group in result.groups] == [3, 3, 3, 3]
    assert result.groups[-1].label == "star"


def test_mean_and_std_are_computed_per_round_over_seeds(runs: list[object]) -> None:
    ring = next(group for group in study(runs).groups if group.label == "ring")
    finals = [curves(run)["accuracy"].iloc[-1] for run in runs if run.recipe.topology == "ring"]
    assert ring.mean["accuracy"].iloc[-1] == pytest.approx(np.mean(finals))
    assert ring.std["accuracy"].iloc[-1] == pytest.approx(np.std(finals, ddof=1))


def test_rounds_measured_by_only_one_seed_are_excluded_from_mean() -> None:
    runs = [synthetic_run(rounds=6, seed=s) for s in (0, 1)]
    for run, evaluated in zip(runs, ((2, 5), (2, 3, 5)), strict=True):  # the second run was stopped after round 3
        run.metrics.loc[~run.metrics["round"].isin(evaluated), "test_accuracy"] = np.nan
    (group,) = study(runs).groups
    assert list(group.mean["accuracy"].dropna().index) == [2, 5]
    assert list(group.std["accuracy"].dropna().index) == [2, 5]
    assert group.mean["train_loss"].notna().all()
    runs[1].metrics["test_accuracy"] = np.nan  # never measured, so the mean uses only the other run
    assert list(study(runs).groups[0].mean["accuracy"].dropna().index) == [2, 5]


@pytest.mark.slow
def test_other_varying_settings_form_blocks() -> None:
    result = study([synthetic_run(t, rounds=3, alpha=a, peers=4) for t in ("ring", "star") for a in (0.1, 10.0)])
    assert result.within == ("alpha",)
    assert [result.describe(within) for within in result.blocks] == ["alpha = 0.1", "alpha = 10"]


@pytest.mark.slow
def test_other_setting_is_compared_if_topology_is_constant() -> None:
    result = study([synthetic_run("ring", rounds=3, lr=lr) for lr in (0.1, 0.2)])
    assert result.compared == "lr"
    assert result.agreements() == []


@pytest.mark.slow
def test_execution_settings_do_not_split_groups() -> None:
    result = study(
        [synthetic_run(rounds=2, seed=0, workers=1), synthetic_run(rounds=2, seed=1, workers=2, engine="event")]
    )
    assert len(result.groups) == 1


@pytest.mark.slow
def test_patience_setting_splits_groups() -> None:
    result = study([synthetic_run(rounds=2, patience=patience, engine="event") for patience in (1.0, 3.0)])
    assert (result.compared, len(result.groups)) == ("patience", 2)


def test_baseline_runs_become_references_instead_of_groups() -> None:
    runs = [synthetic_run(t, rounds=2, alpha=a) for t in ("ring", "star") for a in (0.1, 10.0)]
    runs += [synthetic_run("complete", rounds=2, alpha=0.1, algorithm="fedavg", seed=s) for s in (0, 1)]
    result = study(runs)
    assert {group.label for group in result.groups} == {"ring", "star"}
    fedavg_accuracy = np.mean([curves(run)["accuracy"].iloc[-1] for run in runs[4:]])
    assert result.block_baselines((0.1,)) == pytest.approx({"alone": 0.2, "fedavg": fedavg_accuracy, "pooled": 0.98})
    assert result.block_baselines((10.0,)) == pytest.approx({"alone": 0.2, "pooled": 0.98})


@pytest.mark.slow
def test_baselines_are_per_group_if_compared_setting_affects_them() -> None:
    result = study([synthetic_run("ring", rounds=2, alpha=a) for a in (0.1, 10.0)])
    assert result.block_baselines(()) == {}
    assert result.group_baselines(result.groups[0]) == {"alone": 0.2, "pooled": 0.98}


@pytest.mark.slow
def test_baselines_are_compared_if_there_are_no_other_runs() -> None:
    result = study([synthetic_run("ring", rounds=2, algorithm=a) for a in ("alone", "fedavg")])
    assert {group.label for group in result.groups} == {"alone", "fedavg"}
    assert np.isnan(result.groups[0].noise_floor)


@pytest.mark.exhaustive
def test_groups_without_accuracy_are_ranked_and_tested_by_loss() -> None:
    runs = [
        synthetic_run(t, rounds=6, seed=s, data=f"quadratic:dim=5,seed={s}") for t in ("star", "ring") for s in (0, 1)
    ]
    for run in runs:
        run.metrics["test_accuracy"] = np.nan
        run.summary["accuracy"] = None
    result = study(runs)
    assert (result.ranking_metric, result.within) == ("test_loss", ())
    assert [group.label for group in result.groups] == ["ring", "star"]
    tests = tables.tests_table(result.comparisons(), result)
    assert float(tests["test loss"][0]) > 0
    assert [captioned.name for captioned in figures.plot_study(result)[""]][:2] == ["loss", "training-loss"]


@pytest.mark.exhaustive
def test_data_sized_by_peer_count_does_not_form_blocks() -> None:
    runs = [
        synthetic_run(rounds=2, peers=n, seed=s, data=f"quadratic:groups={n},seed={s},dim=5")
        for n in (4, 9)
        for s in (0, 1)
    ]
    assert (study(runs).compared, study(runs).within) == ("peers", ())


def test_duplicate_simulations_and_empty_study_are_rejected() -> None:
    runs = [synthetic_run(rounds=2), synthetic_run(rounds=2)]
    for run in runs:
        run.summary["engine"] = "matrix"
    with pytest.raises(DataError, match=naming("same settings", "same seed")):
        study(runs)
    with pytest.raises(DataError, match="no runs"):
        study([])


def test_noise_floor_and_spectral_gap_match_theory() -> None:
    (ring,) = study([synthetic_run("ring", peers=25, rounds=1)]).groups
    assert ring.noise_floor == pytest.approx(2.583, abs=1e-3)  # theoretical value for a ring of 25 peers
    assert ring.spectral_gap == pytest.approx(0.020945, abs=1e-6)
    (complete,) = study([synthetic_run("complete", peers=5, rounds=1)]).groups
    assert complete.noise_floor == 0


@pytest.mark.slow
def test_noise_floor_predicts_measured_topology_ranking(runs: list[object]) -> None:
    (agreement,) = study(runs).agreements()
    assert agreement.distance.rho == pytest.approx(1)
    assert agreement.accuracy.rho == pytest.approx(1)
    assert agreement.distance.n == 4


def test_every_group_is_tested_against_best_group(runs: list[object]) -> None:
    comparisons = study(runs).comparisons()
    assert [(comparison.label, comparison.against) for comparison in comparisons] == [
        (t, "complete") for t in ("torus", "ring", "star")
    ]
    assert all(comparison.test.n == 3 and comparison.test.difference < 0 for comparison in comparisons)
    assert all(comparison.test.holm_p >= comparison.test.t_p for comparison in comparisons)
    assert tables.notes(comparisons)[1:] == [comparisons[0].test.note]
    assert "multiplied by 2" in tables.notes(comparisons)[0]


def test_comparison_table_has_mean_and_std_of_metrics(runs: list[object]) -> None:
    table = tables.comparison_table(study(runs), target=0.3).set_index("topology")
    assert table.loc["ring", "seeds"] == 3
    assert table.loc["ring", "accuracy_std"] > 0
    assert table.loc["complete", "worst"] == pytest.approx(table.loc["complete", "accuracy"])
    assert table.loc["star", "megabytes"] == pytest.approx(16 * 12 * 1000 / 9 / 1e6)
    assert table.loc["ring", "pooled"] == pytest.approx(0.98)
    assert table["reached"].tolist() == [3, 3, 3, 3]


@pytest.mark.exhaustive
def test_comparison_table_counts_seeds_that_reached_target(runs: list[object]) -> None:
    finals = [curves(run)["accuracy"].iloc[-1] for run in runs if run.recipe.topology == "ring"]
    table = tables.comparison_table(study(runs), target=sorted(finals)[1]).set_index("topology")
    assert table.loc["ring", "reached"] == 2


@pytest.mark.exhaustive
def test_formatted_table_shows_mean_spread_and_units(runs: list[object]) -> None:
    formatted = tables.format_comparison(
        tables.comparison_table(study(runs)), ["topology"], ["seeds", "accuracy", "noise_floor"]
    )
    assert list(formatted.columns) == ["topology", "seeds", "accuracy, %", "noise floor"]
    assert re.fullmatch(r"\d\d\.\d ± \d\.\d", formatted["accuracy, %"][0])
    assert formatted["noise floor"][0] == "0"


@pytest.mark.parametrize(
    ("value", "spread", "digits", "text"),
    [
        (94.512, 0.24, 1, "94.5 ± 0.2"),
        (94.512, float("nan"), 1, "94.5"),
        (3.0, 0.0, 1, "3.0"),
        (0.0042, 0.00011, -3, "0.00420 ± 0.00011"),
        (1234.5, float("nan"), -3, "1234"),
        (2.5e-9, float("nan"), -3, "2.50e-09"),
        (float("nan"), 1.0, 2, "–"),
        (float("inf"), float("nan"), 2, "∞"),
    ],
)
def test_cells_are_formatted_with_significant_digits(value: float, spread: float, digits: int, text: str) -> None:
    assert tables.format_cell(value, spread, digits) == text


@pytest.mark.parametrize(("p", "text"), [(None, "–"), (0.0001, "< .001"), (0.0312, ".031"), (1.0, "1")])
def test_p_values_use_journal_format(p: float | None, text: str) -> None:
    assert tables.format_p_value(p) == text


def test_latex_special_characters_are_escaped() -> None:
    table = pd.DataFrame({"topology_%": ["a_b & {c} $5 #1 ^~\\"], "Ξ²": ["0.1 ± 0.2"]})
    text = tables.to_latex(table, "100 % of it", "tab:x")
    assert r"topology\_\% & $\Xi$$^2$ \\" in text
    body = r"a\_b \& \{c\} \$5 \#1 \textasciicircum{}\textasciitilde{}\textbackslash{} & 0.1 $\pm$ 0.2 \\"
    assert body in text
    assert r"\begin{tabular}{lr}" in text
    assert r"\caption{100 \% of it}" in text


@pytest.mark.exhaustive
def test_agreement_and_significance_tables_contain_strings(runs: list[object]) -> None:
    result = study(runs)
    ranks = tables.agreements_table(result.agreements(), result)
    assert ranks.to_dict("records")[0]["ρ, Ξ²"] == "1.000"
    tests = tables.tests_table(result.comparisons(), result)
    assert list(tests.columns)[:4] == ["topology", "against", "seeds", "points"]
    assert set(tests["p, Wilcoxon"]) == {".500"}  # 2 / 2³, doubled for the best of four groups


def test_overview_has_predictions_and_measurements() -> None:
    run = synthetic_run("ring", peers=16, rounds=10)
    summary = overview.summarize_run(run, curves(run), 0.2)
    assert summary["predicted"]["noise_floor"] == pytest.approx(1.47208, abs=1e-5)
    assert summary["predicted"]["effective_neighbors"]["0.9"] == pytest.approx(6.60, abs=0.01)
    assert summary["predicted"]["contraction"]["worst"] == pytest.approx((1 - 0.050747) ** 2, abs=1e-5)
    assert summary["volume"]["busiest_edge"]["bytes"] == 10_000
    assert summary["to_target"]["rounds"] is not None
    table = overview.format_summary(summary)
    assert "noise floor for unit noise" in table[""].tolist()
    assert overview.title(run) == "16 peers on ring, seed 0"


@pytest.mark.slow
def test_overview_of_single_live_peer_covers_only_that_peer() -> None:
    full_run = synthetic_run("ring", peers=4, rounds=4)
    live_summary = {key: value for key, value in full_run.summary.items() if key != "engine"} | {"peer": "0"}
    run = replace(full_run, summary=live_summary, metrics=full_run.metrics[full_run.metrics["peer"] == "0"])
    row_labels = overview.format_summary(overview.summarize_run(run, curves(run)))[""].tolist()
    assert mentions(overview.title(run), "4 peers", "ring", "seed 0", "from 1")
    assert "accuracy" in row_labels
    assert "sent in a round, by 1 of 4" in row_labels
    assert not {"worst peer", "sent in a round, by all"} & set(row_labels)


@pytest.mark.slow
def test_regression_overview_has_loss_and_no_accuracy() -> None:
    run = synthetic_run("ring", rounds=4)
    run.metrics["test_accuracy"] = np.nan
    summary = overview.summarize_run(run, curves(run))
    assert summary["accuracy"] is None
    assert "test loss, mean over peers" in overview.format_summary(summary)[""].tolist()


@pytest.mark.slow
def test_find_runs_includes_sweep_baselines_but_not_run_baselines(tmp_path: Path) -> None:
    first = write_run_files(synthetic_run("ring", rounds=2), tmp_path / "sweep" / "ring-0")
    write_run_files(synthetic_run("ring", rounds=2, algorithm="alone"), first / "references" / "alone")
    write_run_files(synthetic_run("star", rounds=2), tmp_path / "sweep" / "star-0")
    write_run_files(
        synthetic_run("complete", rounds=2, algorithm="fedavg"), tmp_path / "sweep" / "references" / "fedavg-0"
    )
    unfinished = write_run_files(synthetic_run("star", rounds=2, seed=1), tmp_path / "sweep" / "star-1")
    (unfinished / "summary.json").unlink()
    messages: list[str] = []
    loaded = find_runs([tmp_path / "sweep", first], messages.append)
    assert [run.folder.name for run in loaded] == ["fedavg-0", "ring-0", "star-0"]
    (message,) = messages
    assert mentions(message, unfinished.name, "Unfinished")


def write_incomplete_run(topology: str, folder: Path, **summary_fields: object) -> Path:
    """Write a run that completed 2 of its 20 rounds."""
    run = synthetic_run(topology, rounds=2)
    run.summary.update(summary_fields)
    return write_run_files(replace(run, recipe=msgspec.structs.replace(run.recipe, rounds=20)), folder)


@pytest.mark.slow
def test_sweep_skips_stopped_runs_and_reports_early_ends(tmp_path: Path) -> None:
    write_incomplete_run("ring", tmp_path / "a" / "ring", stopped=True)
    write_incomplete_run("ring", tmp_path / "b" / "ring", stopped=False, converged=True)
    assert find_runs([tmp_path / "b"], pytest.fail)
    with pytest.raises(DataError, match=naming("no run", "Resume")):
        find_runs([tmp_path / "a"])
    ended_early = write_incomplete_run("star", tmp_path / "a" / "star", stopped=False)
    completed = write_run_files(synthetic_run("complete", rounds=20), tmp_path / "a" / "whole")
    messages: list[str] = []
    assert [run.folder for run in find_runs([tmp_path / "a"], messages.append)] == [ended_early, completed]
    assert len(messages) == 2
    assert mentions(messages[0], ended_early, "last rounds")
    assert mentions(messages[1], "Unfinished", "ring")


def test_stopped_run_passed_directly_is_loaded_with_warning(tmp_path: Path) -> None:
    stopped, messages = write_incomplete_run("ring", tmp_path / "ring", stopped=True), []
    assert [run.folder for run in find_runs([stopped], messages.append)] == [stopped]
    (message,) = messages
    assert mentions(message, stopped, "stopped", "2 of 20", "last rounds")


@pytest.mark.slow
def test_diverged_run_is_reported(tmp_path: Path) -> None:
    failed = write_incomplete_run("ring", tmp_path / "ring", stopped=True, error="the loss became nan")
    write_run_files(synthetic_run("complete", rounds=20), tmp_path / "whole")
    messages: list[str] = []
    find_runs([tmp_path], messages.append)
    (message,) = messages
    assert mentions(message, failed.name, "Diverged")
    write_incomplete_run("star", tmp_path / "star", stopped=True, error="the loss became nan", rounds=0)
    with pytest.raises(DataError, match=naming("the loss became nan", "nothing to analyze")):
        find_runs([tmp_path / "star"])


def test_folder_without_runs_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=naming("no finished run")):
        find_runs([tmp_path])
    with pytest.raises(DataError, match=naming("does not exist")):
        find_runs([tmp_path / "nowhere"])


class PageParser(HTMLParser):
    """Checks that tags are balanced, and collects a page's URLs, alt texts and table cells."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.sources: list[str] = []
        self.alts: list[str] = []
        self.cells: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        self.sources += [attributes[key] or "" for key in ("src", "href") if key in attributes]
        if tag == "img":
            self.alts.append(attributes["alt"] or "")
        if tag not in ("meta", "img"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open and self.open[-1] in ("td", "th"):
            self.cells.append(data)


@pytest.mark.exhaustive
def test_study_report_is_complete_and_self_contained(runs: list[object]) -> None:
    result = study(runs)
    table = tables.comparison_table(result, 0.3)
    tests = tables.tests_table(result.comparisons(), result)
    ranks = tables.agreements_table(result.agreements(), result)
    text = compose.of_study(result, table, tests, ["few seeds"], ranks, figures.plot_study(result), 0.3, ["runs/a"])
    page = PageParser(text)
    assert page.open == []
    assert all(source.startswith(("data:image/svg+xml;base64,", "#part-")) for source in page.sources)
    assert "://" not in re.sub(r'src="data:[^"]*"', "", text)
    assert "<script" not in text
    assert len(page.alts) == 5 + 3 * 3 + 1  # the complete graph has no figures, and the label counts have one
    assert all(page.alts)
    assert {"ring", "star", "complete", "torus", "ρ, Ξ²"} <= set(page.cells)
    assert "4 topologies compared, 9 peers" in text
    assert "lr = 0.1" in text  # a setting common to all runs
    assert "topology = " not in text


@pytest.mark.exhaustive
def test_single_run_report_is_well_formed(runs: list[object]) -> None:
    run = runs[0]
    curve = curves(run)
    text = compose.of_run(run, overview.summarize_run(run, curve), figures.plot_run(run, curve))
    assert PageParser(text).open == []
    assert "9 peers on ring, seed 0" in text
    assert "noise floor for unit noise" in text


@pytest.mark.system
def test_untrusted_text_is_escaped_in_report() -> None:
    malicious = "<script>alert('&')</script>"
    captioned = CaptionedFigure("x", f'"{malicious}', plot_curves({malicious: curves(synthetic_run(rounds=2))}))
    parts = [
        ReportSection(
            malicious, [malicious], [pd.DataFrame({malicious: [malicious]})], [captioned], True, {malicious: malicious}
        )
    ]
    text = render_page(malicious, malicious, parts, malicious)
    assert "<script" not in text
    assert PageParser(text).open == []
