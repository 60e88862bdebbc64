"""Tests that every run which can be simulated can be analyzed, and that the analysis says what is known for certain."""

from itertools import combinations

import pytest

import p2pfl
from p2pfl.analysis import measures, overview, tables
from p2pfl.analysis.loading.mixing import mixing_schedule
from p2pfl.analysis.report import figures
from p2pfl.analysis.report.sweep_overview import SweepOverview
from p2pfl.analysis.study import study
from p2pfl.averaging.algorithms.named import ALGORITHMS
from p2pfl.errors import UsageError

SMALL = {"data": "quadratic:dim=3", "peers": 6, "rounds": 6, "steps": 1, "workers": 1, "say": lambda _: None}
DIRECTED = "graph:edges=0-1/1-2/2-3/3-4/4-5/5-0/0-2/0-3,directed=true"


def two_groups(peers):
    return [pair for start in (0, 3) for pair in combinations(range(start, start + 3), 2)]


def two_changing_groups(peers, round):
    return [(start + round % 3, start + (round + 1) % 3) for start in (0, 3)]


GRAPHS = {"undirected": "star", "directed": DIRECTED, "changing": "one-peer-exponential", "disconnected": two_groups}


def simulated(folder, **settings):
    p2pfl.simulate(**SMALL | settings, out=folder)
    return p2pfl.load_run(folder)


def analyze(run):
    curve = measures.curves(run)
    overview.format_summary(overview.summarize_run(run, curve, 0.5))
    compared = SweepOverview(study([run]), 0.5)
    assert compared.answer
    assert len(tables.comparison_table(compared.study, 0.5)) == 1
    return [figure.name for figure in figures.of_network(run)]


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_every_simulated_run_can_be_analyzed(algorithm, tmp_path):
    analyzed = []
    needed = {"compressor": "top-k:fraction=.5"} if algorithm == "choco" else {}
    for kind, topology in {**GRAPHS, "its own": None}.items():
        graph = {} if topology is None else {"topology": topology}
        try:
            run = simulated(tmp_path / kind, algorithm=algorithm, **graph, **needed)
        except UsageError:
            continue
        analyzed.append(analyze(run))
    assert analyzed


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "has_matrix"), [(DIRECTED, False), ("star", False), ("ring", True)])
def test_push_sum_has_the_weights_of_its_graph_only_with_equal_degrees(topology, has_matrix, tmp_path):
    run = simulated(tmp_path, algorithm="push-sum", topology=topology)
    assert (mixing_schedule(run) is not None) == has_matrix
    assert (overview.summarize_run(run, measures.curves(run))["predicted"]["spectral_gap"] is not None) == has_matrix


@pytest.mark.slow
@pytest.mark.parametrize("topology", [two_groups, two_changing_groups])
def test_separate_groups_are_the_limit(topology, tmp_path):
    limit = p2pfl.diagnose(simulated(tmp_path, topology=topology)).limit
    assert "disconnected" in limit.evidence
    assert limit.settings == {"topology": "complete"}


@pytest.mark.slow
def test_gap_is_judged_on_a_logarithmic_scale(tmp_path):
    """With curvature 1 and exact gradients, a round multiplies the excess loss by (1 - lr)²."""
    settings = {"data": "quadratic:noise=0", "topology": "complete", "batch_size": 100, "lr": 0.5, "evaluate_every": 1}
    falling = p2pfl.diagnose(simulated(tmp_path / "falling", **settings, rounds=30, dtype="float64"))
    assert falling.state == "still improving"
    assert "factor of 0.25 per round" in falling.lines[0]
    rounded = p2pfl.diagnose(simulated(tmp_path / "rounded", **settings, rounds=60))
    assert rounded.state == "converged"
    assert 16 <= rounded.converged_round <= 24  # float32 has 24 bits, and a round gains one


@pytest.mark.slow
def test_cost_of_a_loss_follows_from_its_rate(tmp_path):
    settings = {"data": "quadratic:noise=0", "topology": "complete", "batch_size": 100, "lr": 0.5, "evaluate_every": 3}
    runs = [simulated(tmp_path, **settings, dtype="float64")]
    after_three = measures.curves(runs[0])["suboptimality"].loc[2]
    table = tables.comparison_table(study(runs, metric="suboptimality"), after_three / 16)
    assert table["to_rounds"].item() == pytest.approx(5)
    with pytest.raises(UsageError, match="needs a curve"):
        study(runs, metric="consensus_distance_settled").target(1.0)
