"""Tests that every output shows the same final score, and that plain PyTorch gets that score from the saved file."""

import asyncio
import json
import signal
from pathlib import Path
from statistics import mean

import msgspec
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import p2pfl
from p2pfl.analysis import measures, tables
from p2pfl.analysis.group import RunGroup
from p2pfl.analysis.loading.find import find_runs
from p2pfl.errors import TrainingError
from p2pfl.events import RoundFinished
from p2pfl.page.runs.folder_feed import FolderFeed
from p2pfl.page.runs.run_status import StatusReader
from tests.support.commands import run_command
from tests.support.loops import Loops, Site, results, start
from tests.support.messages import mentions

pytestmark = pytest.mark.slow


def samples(seed, count=48):
    draws = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 8, generator=draws)
    return inputs, inputs[:, :1] - inputs[:, 1:2] + 1.5 * torch.randn(count, 1, generator=draws)


TEST = samples(100)
NOISY = {"model": "logistic", "lr": 0.1, "batch_size": 4, "steps": 3}


def largest_error(outputs, targets):
    return (outputs - targets).abs().max()


def outputs_of(file, inputs):
    tensors = load_file(file)
    weight, bias = (next(tensors[name] for name in tensors if name.endswith(end)) for end in ("weight", "bias"))
    return nn.functional.linear(inputs.flatten(1), weight, bias)


def regression_scores(files):
    errors = [outputs_of(file, TEST[0]) - TEST[1] for file in files]
    return {
        "loss": mean(float(error.square().mean()) for error in errors),
        "mae": mean(float(error.abs().mean()) for error in errors),
        "largest_error": mean(float(error.abs().max()) for error in errors),
    }


def digit_scores(files):
    test = p2pfl.load_data("digits").test
    inputs, labels = test.batch(torch.arange(len(test)))[:2]
    outputs = [outputs_of(file, inputs) for file in files]
    return {
        "accuracy": mean(float((each.argmax(1) == labels).double().mean()) for each in outputs),
        "loss": mean(float(nn.functional.cross_entropy(each, labels)) for each in outputs),
    }


def means(model, names):
    return {name: model.scores[name].mean for name in names}


def check_readers(folders, expected):
    """Check the scores that the analysis and the page take from a run's folders, and return the outcome."""
    (run,) = find_runs(folders)
    name, column = ("accuracy", "accuracy") if "accuracy" in expected else ("loss", "test_loss")
    score = pytest.approx(expected[name], rel=1e-4)
    assert means(run.outcome.model, expected) == pytest.approx(expected, rel=1e-4)
    assert tables.final_metrics(run, measures.curves(run))[column] == score
    assert [*RunGroup("", (), {0: run}).ended_with(column).values()] == [score]
    if name == "accuracy":
        assert measures.final_accuracy(run).mean() == score
    feeds = [FolderFeed(folder) for folder in folders]
    for feed in feeds:
        feed.read()
    assert mean(feed.view.run_metadata()["results"]["together"]["mean"] for feed in feeds) == score
    assert mean(getattr(StatusReader(folder).status(), name) for folder in folders) == score
    return run.outcome


def check_simulation(run, end, kind):
    outcome = run.outcome
    assert (outcome.end, outcome.model.kind, outcome.metric) == (end, kind, "largest_error")
    files = [run.folder / file for file in outcome.model.files]
    assert check_readers([run.folder], regression_scores(files)) == outcome
    average = regression_scores([run.folder / "models" / "mean.safetensors"])
    assert outcome.other_model("average").scores["loss"].mean == pytest.approx(average["loss"], rel=1e-4)
    if kind != "fine-tuned":  # otherwise, these keys describe the models before fine-tuning
        assert run.summary["loss"]["mean"] == outcome.mean("loss")
        assert run.summary["metrics"]["mae"] == outcome.mean("mae")
    assert f"{outcome.mean('loss'):.4g}" in repr(run)


def simulate(folder, **settings):
    settings = {**NOISY, "peers": 4, "topology": "ring", "rounds": 5, **settings}
    return p2pfl.simulate(train=samples(0, 96), test=TEST, metrics=[largest_error], out=folder, **settings)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("engine", ["matrix", "event"])
@pytest.mark.parametrize(
    ("settings", "end", "kind"),
    [
        ({"rounds": 60, "stop_after": 3}, "converged", "own"),
        ({"rounds": 60, "stop_after": 3, "common_model": True, "weighting": "examples"}, "converged", "common"),
        ({"common_model": True, "evaluate_every": 3}, "completed", "common"),
        ({"tune": 4}, "completed", "fine-tuned"),
        ({"evaluate_every": 3}, "completed", "own"),
        ({"rollback": True, "lr": 30.0}, "completed", "own"),
        ({"personalize": True, "validation": 0.2}, "completed", "own"),
        ({"overlap": True}, "completed", "own"),
    ],
)
def test_simulation(tmp_path, engine, settings, end, kind):
    run = simulate(tmp_path, engine=engine, **settings)
    check_simulation(run, end, kind)
    assert (run.outcome.model.round < run.outcome.rounds) == (end == "converged")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_simulation_that_is_stopped_between_evaluations_and_resumed(tmp_path, engine):
    rounds, settings = [], {"engine": engine, "rounds": 20, "evaluate_every": 10, "common_model": True}
    stopped = simulate(tmp_path, progress=rounds.append, stopped=lambda: len(rounds) >= 12, **settings)
    check_simulation(stopped, "stopped", "own")
    resumed = simulate(tmp_path, resume=True, references=["alone"], **settings)
    check_simulation(resumed, "completed", "common")
    alone = regression_scores((tmp_path / "alone").glob("*.safetensors"))
    assert {name: resumed.outcome.baselines["alone"][name].mean for name in alone} == pytest.approx(alone, rel=1e-4)
    assert resumed.outcome.baselines["alone"]["loss"].worst > alone["loss"] * 1.01  # the models were not averaged
    assert [participant.steps for participant in resumed.outcome.participants] == [60] * 4


def test_attackers_do_not_count_for_the_common_model(tmp_path):
    run = simulate(tmp_path, stop_after=2, attack="sign-flip", attackers=0.25, robust="median", topology="complete")
    honest = run.metrics.dropna(subset="test_loss")["peer"].unique()
    expected = regression_scores([tmp_path / "models" / f"{peer}.safetensors" for peer in honest])
    assert len(honest) == 3
    assert means(run.outcome.model, expected) == pytest.approx(expected, rel=1e-4)


def test_diverged_simulation_has_no_model(tmp_path):
    with pytest.raises(TrainingError):
        simulate(tmp_path, lr=30.0, rounds=40)
    outcome = p2pfl.load_run(tmp_path).outcome
    assert (outcome.end, outcome.model, outcome.planned_rounds) == ("diverged", None, 40)
    assert outcome.rounds > 0


@pytest.mark.exhaustive
def test_simulate_and_sweep_commands(tmp_path, monkeypatch, capsys):
    flags = ["--data", "digits", "--model", "logistic", "--peers", 4, "--rounds", 2, "--split", "dirichlet:alpha=1"]
    status, text, _ = run_command(monkeypatch, capsys, "simulate", *flags, "--common-model", "--out", tmp_path / "run")
    expected = digit_scores([tmp_path / "run" / "models" / "0.safetensors"])
    check_readers([tmp_path / "run"], expected)
    assert status == 0
    assert f"together {100 * expected['accuracy']:.1f} %" in " ".join(text.split())

    flags += ["--grid", "tune=0 20", "--workers", 1, "--references", "alone", "--out", tmp_path / "sweep"]
    status, text, _ = run_command(monkeypatch, capsys, "sweep", *flags)
    rows = json.loads(run_command(monkeypatch, capsys, "sweep", *flags, "--json")[1])["rows"]
    assert (status, len(rows)) == (0, 2)
    for row in rows:
        again = p2pfl.simulate(Path(row["folder"]) / "recipe.toml", out=tmp_path / f"tune-{row['tune']}")
        expected = digit_scores(again.folder.glob("models/[0-9].safetensors"))  # a sweep saves only the average
        outcome = check_readers([Path(row["folder"])], expected)
        assert row["final_accuracy_mean"] == pytest.approx(expected["accuracy"])
        assert row["alone_mean"] == outcome.baselines["alone"]["accuracy"].mean
        assert f"{100 * expected['accuracy']:.1f}" in text


@pytest.mark.sampled(2)
@pytest.mark.system
@pytest.mark.parametrize(
    ("settings", "end", "kind"),
    [
        ({"rounds": 60, "stop_after": 3, "common_model": True}, "converged", "common"),
        ({"rounds": 60, "stop_after": 3, "common_model": False}, "converged", "own"),
        ({"rounds": 3, "tune": 4}, "completed", "fine-tuned"),
        ({"rounds": 3, "personalize": True, "common_model": False}, "completed", "own"),
        ({"rounds": 5, "algorithm": "pairwise"}, "completed", "own"),
        ({"rounds": 500}, "stopped", "own"),
    ],
)
def test_local_network(tmp_path, settings, end, kind):
    def stop(event):
        if end == "stopped" and isinstance(event, RoundFinished) and event.round == 2:
            for peer in network.peers.values():
                asyncio.get_running_loop().call_soon(peer.stop)

    network = p2pfl.LocalNetwork(sinks=(stop,), topology="ring", lr=0.1, batch_size=4, steps=3, **settings)
    for seed in range(4):
        network.add(f"site-{seed}", "logistic", samples(seed), TEST, out=tmp_path, metrics=[largest_error])
    for result in network.run().values():
        outcome = result.outcome
        expected = regression_scores([result.file])
        assert (outcome.end, outcome.model.kind, outcome.metric) == (end, kind, "mae")
        assert [tmp_path / file for file in outcome.model.files] == [result.file]
        assert means(outcome.model, expected) == pytest.approx(expected, rel=1e-4)
        assert {"loss": result.loss, **{name: result.metrics[name] for name in ("mae", "largest_error")}} == means(
            outcome.model, expected
        )
        if (personalized := outcome.other_model("personalized")) is not None:
            expected = regression_scores([tmp_path / file for file in personalized.files])
            assert personalized.scores["mae"].mean == pytest.approx(expected["mae"], rel=1e-4)


DIGITS = ("--data", "digits", "--model", "logistic", "--no-page", "--steps", "3")


@pytest.mark.exhaustive
def test_start_with_a_best_round_and_a_baseline(live):
    flags = (*DIGITS, "--lr", "8", "--rounds", "40", "--stop-after", "2", "--common-model", "--alone", "yes")
    peers = {name: live.start(name, *flags, "--part", f"{part}/2") for part, name in enumerate(("alice", "bob"), 1)}
    assert [peer.wait_for_exit() for peer in peers.values()] == [0, 0]
    expected = digit_scores([live.folder / "alice" / "models" / "alice.safetensors"])
    outcome = check_readers([live.folder / name for name in peers], expected)
    assert (outcome.end, outcome.model.kind, [*outcome.baselines]) == ("converged", "common", ["alone"])
    assert outcome.model.round < outcome.rounds
    assert [participant.name for participant in outcome.participants] == ["alice", "bob"]
    assert peers["alice"].output_contains(f"Test accuracy {100 * expected['accuracy']:.1f} %")


@pytest.mark.exhaustive
def test_start_that_is_killed_resumed_and_stopped(live):
    flags, folder = (*DIGITS, "--rounds", "100000", "--min-peers", "1", "--alone", "no"), live.folder / "alice"
    for ending, end in ((signal.SIGKILL, "unfinished"), (signal.SIGINT, "stopped"), (signal.SIGKILL, "unfinished")):
        done = p2pfl.load_run(folder).outcome.rounds if folder.exists() else 0
        peer = live.start("alice", *flags, *(["--resume"] if done else []))
        live.wait_until(
            "more rounds", lambda done=done: folder.exists() and StatusReader(folder).status().round > done + 20
        )
        peer.signal(ending)
        peer.wait_for_exit()
        outcome = p2pfl.load_run(folder).outcome
        expected = digit_scores([folder / file for file in outcome.model.files])
        assert outcome.end == end
        assert outcome.model.round > done
        assert means(outcome.model, expected) == pytest.approx(expected, rel=1e-4)


@pytest.mark.exhaustive
def test_demo(live):
    flags = ("--data", "digits", "--model", "logistic", "--peers", "4", "--rounds", "2", "--tune", "10", "--no-page")
    demo = live.command("demo", "demo", *flags, "--out", str(live.folder / "demo"))
    assert demo.wait_for_exit() == 0
    expected = digit_scores((live.folder / "demo" / "models").glob("*.safetensors"))
    assert check_readers([live.folder / "demo"], expected).model.kind == "fine-tuned"
    assert demo.output_contains(f"{100 * expected['accuracy']:.1f} %")


def train_loops(folder, steps, after_step):
    loops, sites = Loops(min_peers=2), [Site(0), Site(1)]
    futures = [
        start(
            loops.train,
            site,
            steps,
            after_step=lambda peer, _, site=site: after_step(peer, site),
            out=folder / site.name,
        )
        for site in sites
    ]
    return sites, results(*futures)


def test_loop_scores_after_the_block_belong_to_the_common_model(tmp_path, caplog):
    sites, peers = train_loops(tmp_path, 5, lambda peer, site: peer.log(test_loss=site.loss(), dice=0.1))
    unscored = peers[0].result.outcome
    assert (unscored.end, unscored.planned_rounds, unscored.model.kind, unscored.scores) == (
        "completed",
        None,
        "common",
        {},
    )
    for site, peer in zip(sites, peers, strict=True):
        peer.log(test_loss=site.loss(), dice=0.75)
    expected = {"loss": mean(site.loss().item() for site in sites), "dice": 0.75}
    assert check_readers([tmp_path / site.name for site in sites], expected).metric == "dice"
    assert peers[0].result.loss == pytest.approx(sites[0].loss().item())

    recorded = peers[0].result.outcome
    sites[0].step()
    peers[0].log(test_loss=sites[0].loss())
    assert peers[0].result.outcome == p2pfl.load_run(tmp_path / "site-0").outcome == recorded
    assert mentions(caplog.text, "after the block", "not recorded")


def test_loop_scores_inside_the_block_count_if_they_are_of_the_final_weights(tmp_path):
    def log(peer, site):
        if not peer.pace.steps:  # the step has ended with an average
            peer.log(test_loss=site.loss(), batch_error=9.0)

    sites, peers = train_loops(tmp_path, 4, log)
    for site, peer in zip(sites, peers, strict=True):
        assert msgspec.to_builtins(peer.result.outcome.scores) == {
            "loss": {"mean": pytest.approx(site.loss().item()), "worst": None}
        }
