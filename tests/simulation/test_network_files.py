"""Tests network files: how they are read, what they predict, and how they are estimated from a run."""

import json
import random

import msgspec
import pytest
from typer.testing import CliRunner

from p2pfl.cli.app import app
from p2pfl.errors import DataError, RecipeError
from p2pfl.events import Listening
from p2pfl.graphs import slicing
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.network.estimation import estimate_network
from p2pfl.simulation.network.file import AtLeast, format_network_file, read_network_file
from p2pfl.simulation.network.limits import NetworkLimits
from p2pfl.simulation.network.observations import observe_run
from p2pfl.simulation.network.round_time import RoundWork, predict_round_time
from tests.support.event_runs import problem, run

MODEL_BYTES = problem().recipe.model_layout(problem().build()).framed_bytes
UPLINKS = '[peers."*"]\nupload_limit = 0.001\n'
NETWORKS = {
    "equal uplinks": UPLINKS,
    "one slow uplink": UPLINKS + "[peers.3]\nupload_limit = 0.0003\nstep_s = 0.2\n",
    "one slow downlink": UPLINKS + "[peers.3]\ndownload_limit = 0.0003\n",
    "one slow link": UPLINKS + "[shared.cable]\nlimit = 0.00005\nfrom = [0]\nto = [1]\n",
    "two links on one line": UPLINKS + "[shared.line]\nlimit = 0.0001\nfrom = [0]\nto = [1, 2]\n",
    "one half-duplex peer": "[shared.radio]\nlimit = 0.001\npeers = [3]\n" + UPLINKS.replace("0.001", "0.01"),
    "one cell": '[shared.cell]\nlimit = 0.005\npeers = ["*"]\n',
    "two sites": UPLINKS
    + "[shared.east]\nlimit = 0.0005\nfrom = [0, 1, 2, 3]\nto = [4, 5, 6, 7]\n"
    + "[shared.west]\nlimit = 0.0008\nto = [0, 1, 2, 3]\nfrom = [4, 5, 6, 7]\n",
}
TOPOLOGIES = ("ring", "star", "one-peer-exponential", "complete")


def write(folder, text, name="network.toml"):
    (folder / name).write_text(text, encoding="utf-8")
    return str(folder / name)


def numbered(file, peers=8, **settings):
    return NetworkLimits(Recipe(network_file=file, **settings), [str(peer) for peer in range(peers)])


def predict(file, topology, peers=8, latency_s=0.002):
    limits = numbered(file, peers)
    schedule = Recipe(topology=topology).schedule(peers)
    return predict_round_time(schedule, limits, latency_s, RoundWork(limits.step_s, MODEL_BYTES))


def logged_events(file, **settings):
    """Return the events of a run on the complete graph, in which each peer's clock has another origin."""
    events, rng = [], random.Random(0)
    settings = {"topology": "complete", "steps": 1, "rounds": 3, "latency": ".002", "wait_for_all": True} | settings
    run(problem(peers=8, network_file=file, **settings), sink=events.append)
    origins = {event.peer: rng.uniform(0, 100) for event in events}
    return [msgspec.structs.replace(event, time_s=event.time_s + origins[event.peer]) for event in events]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize("network", ["one slow uplink", "two sites"])
def test_prediction_equals_the_event_engine(tmp_path, network, topology):
    file = write(tmp_path, NETWORKS[network])
    settings = {"steps": 1, "rounds": 24, "latency": ".002", "wait_for_all": True, "batched": True}
    _, recorder = run(problem(peers=8, topology=topology, network_file=file, **settings))
    simulated_s = (recorder.reports[23].simulated_time_s.max() - recorder.reports[11].simulated_time_s.max()) / 12
    assert predict(file, topology).seconds == pytest.approx(simulated_s, rel=0.01)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("network", NETWORKS)
def test_measured_file_predicts_other_topologies_or_marks_a_true_bound(tmp_path, network):
    truth = write(tmp_path, NETWORKS[network])
    estimate = estimate_network(observe_run(logged_events(truth)))
    measured = write(tmp_path, format_network_file(estimate), "measured.toml")
    assert read_network_file(measured) == estimate
    for topology in TOPOLOGIES:
        predicted = predict(measured, topology)
        ratio = predicted.seconds / predict(truth, topology).seconds
        assert 0.95 < ratio < (8 if predicted.is_upper_bound else 1.1)


@pytest.mark.slow
def test_run_by_slices_measures_the_whole_model(tmp_path, monkeypatch):
    monkeypatch.setattr(slicing, "MIN_SLICED_BYTES", 0)
    observed = observe_run(logged_events(write(tmp_path, UPLINKS)))
    assert max(download.bytes for download in observed.downloads) < MODEL_BYTES / 8
    estimate = estimate_network(observed)
    assert estimate.model_mb == pytest.approx(MODEL_BYTES / 1e6, rel=0.01)
    assert estimate.latency_s == pytest.approx(0.002, rel=0.01)


@pytest.mark.slow
def test_only_limits_that_the_run_reached_are_exact(tmp_path):
    estimate = estimate_network(observe_run(logged_events(write(tmp_path, NETWORKS["one slow uplink"]))))
    assert (estimate.peers["3"].upload_limit, estimate.peers["3"].step_s) == pytest.approx((0.0003, 0.2), rel=0.01)
    assert estimate.latency_s == pytest.approx(0.002, rel=0.01)
    assert all(isinstance(peer.download_limit, AtLeast) for peer in estimate.peers.values())


@pytest.mark.slow
def test_file_from_a_sparse_run_claims_no_limit_and_warns(tmp_path):
    estimate = estimate_network(observe_run(logged_events(write(tmp_path, NETWORKS["two sites"]), topology="star")))
    assert all(isinstance(peer.upload_limit, AtLeast) for peer in estimate.peers.values())
    assert "only some links" in numbered(write(tmp_path, format_network_file(estimate))).notes[0]


def test_fewer_peers_keep_the_proportions_and_name_the_omitted_ones(tmp_path):
    text = "scalable = true\n" + "".join(f"[peers.{peer}]\nstep_s = {1 + peer // 2}\n" for peer in range(4))
    limits = numbered(write(tmp_path, text), 2)
    assert limits.step_s == (1, 2)
    assert "omits 1, 3" in limits.notes[0]
    assert "8 of the peers" in numbered(write(tmp_path, NETWORKS["two sites"]), 16).notes[0]


@pytest.mark.slow
def test_run_that_cannot_show_the_network_is_refused(tmp_path):
    events = logged_events(write(tmp_path, NETWORKS["one slow link"].replace("0.00005", "1e-6")), wait_for_all=False)
    with pytest.raises(DataError, match="missing in every round"):
        observe_run(events)
    with pytest.raises(DataError, match="no live run"):
        observe_run(event for event in events if isinstance(event, Listening))


def test_values_follow_names_or_the_order_of_a_scalable_file(tmp_path):
    text = '[peers.Oslo]\nstep_s = 1\n[peers.lund]\nstep_s = 2\n[peers."*"]\nstep_s = 3\n'
    text += '[shared.cell]\nlimit = 1\npeers = ["OSLO"]'
    file = write(tmp_path, text)
    assert NetworkLimits(Recipe(network_file=file), ["Lund", "turku", "oslo"]).step_s == (2, 3, 1)
    assert NetworkLimits(Recipe(network_file=file, step_s="5"), ["Lund", "turku", "oslo"]).step_s == (2, 5, 1)
    assert [len(NetworkLimits(Recipe(network_file=file), ["x", "lund", "oslo"]).capacities(0, i)) for i in (1, 2)] == [
        0,
        1,
    ]
    with pytest.raises(RecipeError, match=r"'Oslo'.*scalable"):
        numbered(file, 4)
    with pytest.raises(RecipeError, match="every peer its own value"):
        numbered(file, 2, step_s="5")
    assert numbered(write(tmp_path, "scalable = true\n" + text), 4).step_s == (1, 1, 2, 2)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty"),
        ("[peers.0]\nupload = 1", r"\[peers.0\].*`upload`.*upload_limit"),
        ("[peers.0]\nupload_limit = 1,5", "decimal comma"),
        ("[peers.0]\nupload_limit = nan", "upload_limit"),
        ("[shared.line]\nlimit = 1\nfrom = [0]", r"\[shared.line\].*to ="),
        ("[shared.line]\nlimit = 1\npeers = [8]", "the peer '8'"),
    ],
)
def test_invalid_file_is_refused_with_the_cause(tmp_path, text, message):
    with pytest.raises(RecipeError, match=message):
        numbered(write(tmp_path, text))


@pytest.mark.slow
def test_compare_ranks_by_time_to_consensus_and_marks_bounds(tmp_path):
    def compare(*words):
        result = CliRunner().invoke(app, ["topology", "compare", *TOPOLOGIES, "--peers", "8", "--step-s", "0", *words])
        assert result.exit_code == 0, result.output
        return result.stdout

    rows = json.loads(compare("--upload-limit", "2", "--model-mb", "1", "--json"))["topologies"]
    assert [(row["name"], round(row["round_s"], 9)) for row in rows[:2]] == [
        ("one-peer-exponential", 0.5),
        ("complete", 3.5),
    ]
    assert [row["consensus_s"] for row in rows[:2]] == pytest.approx([1.5, 3.5])
    file = write(tmp_path, 'model_mb = 1\n[peers."*"]\nupload_limit = { at_least = 2 }')
    assert "≤ 3.5" in compare("--network-file", file)
