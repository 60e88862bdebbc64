"""Tests the coverage of the intervals that `p2pfl evaluate` prints for sensitivity and specificity."""

import json
import re

import numpy as np
import pytest
import torch
from scipy import stats

from p2pfl.cli.models.evaluate import _binary_metrics
from p2pfl.cli.models.evaluate_report import _format_confidence_intervals
from p2pfl.data.sources.load import load_data
from p2pfl.learning.inference.binary_metrics import wilson_interval
from p2pfl.learning.models.named import build_model
from p2pfl.storage.models.model_metadata import ModelMetadata
from tests.support.claims import MIN_COVERAGE, assert_coverage, repeated
from tests.support.commands import run_command
from tests.support.saved_models import make_metadata, write_model


@pytest.mark.slow
def test_exact_coverage_for_every_proportion_and_number_of_cases():
    truths = np.linspace(0.0005, 0.9995, 1000)[:, None]
    for cases in (*range(1, 31), 50, 100, 300):
        low, high = np.transpose([wilson_interval(count, cases) for count in range(cases + 1)])
        chances = stats.binom.pmf(np.arange(cases + 1), cases, truths)
        assert (chances * ((low <= truths) & (truths <= high))).sum(1).min() >= MIN_COVERAGE, cases


@pytest.mark.slow
@repeated(40)
@pytest.mark.parametrize(
    ("cases", "others", "spread", "truth"),
    [(5, 2000, 0, 0.993), (15, 60, 1.2, 0.8), (15, 60, 1.2, 0.97)],
    ids=["rare class", "patients with several rows", "several rows, near 100 %"],
)
def test_printed_intervals_cover_the_truth(cases, others, spread, truth, studies):
    rng, covered, patients = np.random.default_rng(0), [], cases + others
    for _ in range(studies):
        groups = torch.tensor(np.arange(patients).repeat(np.ceil(rng.lognormal(spread, spread, patients)).astype(int)))
        true, is_wrong = (groups < cases).long(), torch.tensor(rng.random(patients) > truth)[groups]
        metrics = _binary_metrics(torch.eye(2)[true ^ is_wrong], true, groups, ModelMetadata(), ("no", "yes"), 1)
        ranges = re.findall(r"(\d+) to (\d+) %", _format_confidence_intervals(metrics))
        covered.append([int(low) <= 100 * truth <= int(high) for low, high in ranges])
    for name, column in zip(("sensitivity", "specificity"), np.transpose(covered), strict=True):
        assert_coverage(column, name)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--all",)])
def test_repeated_visits_do_not_narrow_the_interval(flags, tmp_path, monkeypatch, capsys):
    values, file = np.random.default_rng(0).normal(size=200), tmp_path / "visits.csv"
    rows = [f"p{i},{x + visit / 1e6},{('no', 'yes')[i % 2]}" for i, x in enumerate(values) for visit in range(4)]
    file.write_text("\n".join(["who,x,ill", *rows]))
    data = load_data(str(file), target="ill", group="who")
    model = write_model(
        tmp_path / "m.safetensors", build_model("logistic", (1,), 2, 0), make_metadata(data, "logistic")
    )
    arguments = "evaluate", model, "--data", file, "--group", "who", "--json", *flags
    found = json.loads(run_command(monkeypatch, capsys, *arguments)[1])["two_classes"]
    test = stats.binomtest(round(found["sensitivity"] * found["cases"] / 4), found["cases"] // 4)
    expected = [pytest.approx(test.proportion_ci(method=method), abs=1e-4) for method in ("wilson", "exact")]
    assert tuple(found["sensitivity_range"]) in expected
