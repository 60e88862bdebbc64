"""Tests that every analysis reports a topology that was replaced when peers left."""

import math

import pytest
from rich.console import Console

import p2pfl
from p2pfl import plots
from p2pfl.analysis import measures, overview
from p2pfl.analysis.report import compose
from p2pfl.cli.experiments.analyze_run import print_run_summary

TORUS = "torus:rows=2,cols=3"


@pytest.fixture(scope="module")
def sweep_folder(tmp_path_factory):
    out = tmp_path_factory.mktemp("sweep")
    base = {"data": "quadratic", "peers": 6, "rounds": 6, "steps": 1, "step_s": 0.1, "churn": "leave@0.25=5"}
    p2pfl.sweep(base, {"topology": ["ring", TORUS]}, out=out, workers=1)
    return out


@pytest.mark.slow
def test_comparison_names_the_replaced_topology_and_omits_its_noise_floor(sweep_folder):
    comparison = plots.compare(sweep_folder)
    (sentence,) = [text for text in comparison.warnings.split(". ") if "replaced" in text]
    assert TORUS in sentence
    assert "ring" not in sentence.partition(":")[2]
    assert {group.label for group in comparison.study.groups if math.isnan(group.noise_floor)} == {TORUS}


def test_single_run_names_the_replacement_and_omits_the_predictions(sweep_folder):
    run = p2pfl.load_run(next(sweep_folder.glob("torus*")))
    facts = overview.summarize_run(run, measures.curves(run))
    console = Console(record=True, width=200)
    print_run_summary(console, run, facts)
    for text in (console.export_text(), compose.of_run(run, facts, [])):
        assert "replaced by" in text
        assert "with 5 peers" in text
    assert (facts["predicted"]["noise_floor"], facts["predicted"]["spectral_gap"]) == (None, None)
