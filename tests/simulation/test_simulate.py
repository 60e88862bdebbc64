"""Tests for `simulate`: recipes, baselines, output files, stopping, resuming and engine selection."""

import errno
import json
import os
import signal
import stat
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import RecipeError, TrainingError, UsageError
from p2pfl.events import RoundFinished
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.recipe import Recipe, to_toml
from p2pfl.runtime.signals import handle_interrupts
from p2pfl.setting_references import PYTHON
from p2pfl.simulation.engines import ENGINES, engine_table, select_engine
from p2pfl.simulation.results.progress import SimulationProgress
from p2pfl.simulation.results.simulated_run import SimulatedRun
from p2pfl.simulation.setup.resolve import resolve
from p2pfl.simulation.simulate import merge_recipe
from p2pfl.storage.models.model_files import read_vector
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.run_folder.folder import RunFolder
from tests.support.full_disk import file_size_limit
from tests.support.loop_engine import LoopEngine
from tests.support.messages import mentions, naming
from tests.support.platforms import needs_flock, needs_resource_limits

SMALL: dict[str, Any] = {"peers": 4, "model": "logistic", "samples": 40, "test_samples": 100, "rounds": 3, "workers": 1}
SUMMARY_KEYS = {
    "peers",
    "rounds",
    "topology",
    "algorithm",
    "seed",
    "wall_s",
    "accuracy",
    "alone",
    "pooled",
    "consensus_distance",
    "bytes_sent",
    "bytes_received",
    "failures",
}


def simulate(**overrides: Any) -> SimulatedRun:
    return p2pfl.simulate(**{**SMALL, "engine": LoopEngine(), **overrides})


@pytest.mark.slow
def test_run_has_tables_models_and_live_summary_keys(tmp_path: Path) -> None:
    run = simulate(out=tmp_path, alpha=0.3)
    assert set(run.summary) > SUMMARY_KEYS
    assert (len(run.metrics), len(run.rounds), len(run.edges), len(run.partition)) == (12, 3, 24, 40)
    assert run.vectors.shape == (4, 7850)
    assert run.summary["accuracy"]["mean"] == pytest.approx(run.rounds["test_accuracy"].iloc[-1])
    assert run.summary["accuracy"]["worst"] <= run.summary["accuracy"]["mean"]
    assert run.summary["bytes_sent"] == run.edges["bytes"].sum()
    assert run.summary["heterogeneity"]["total_variation"] > 0.3
    assert (run.summary["stopped"], run.summary["failures"]) == (False, {"late": 1})


@pytest.mark.slow
def test_saved_run_matches_returned_run(tmp_path: Path) -> None:
    run = simulate(out=tmp_path)
    loaded = p2pfl.load_run(tmp_path)
    assert loaded.recipe == run.recipe
    assert loaded.summary == run.summary
    assert list(loaded.metrics.columns) == list(run.metrics.columns)
    assert loaded.metrics["test_accuracy"].tolist() == pytest.approx(run.metrics["test_accuracy"].tolist(), rel=1e-5)
    assert loaded.edges.astype(str).equals(run.edges.astype(str))
    assert loaded.partition.equals(run.partition)
    assert loaded.peers == ("0", "1", "2", "3", "mean")
    with torch.no_grad():
        for peer in (None, 2, "2"):
            returned_model = run.model(peer)
            loaded_model = loaded.model("mean" if peer is None else "2")
            assert all(
                torch.equal(a, b) for a, b in zip(returned_model.parameters(), loaded_model.parameters(), strict=True)
            )
    assert torch.allclose(run.mean_vector, run.vectors.mean(dim=0))


@pytest.mark.slow
def test_nothing_is_written_without_output_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run = simulate()
    assert list(tmp_path.iterdir()) == []
    assert run.folder is None
    assert len(run.metrics) == 12


@pytest.mark.exhaustive
def test_large_run_saves_peer_models_only_on_request(tmp_path: Path) -> None:
    def saved_models(name: str, **overrides: Any) -> set[str]:
        simulate(out=tmp_path / name, rounds=1, samples=2, **overrides)
        return {path.stem for path in (tmp_path / name / "models").iterdir()}

    assert saved_models("many", peers=17) == {"mean"}
    assert len(saved_models("all", peers=17, save_models=True)) == 18
    assert saved_models("none", save_models=False) == {"mean"}


@pytest.mark.exhaustive
def test_recipe_object_file_dict_and_keywords_are_equivalent(tmp_path: Path) -> None:
    file = tmp_path / "recipe.toml"
    file.write_text(to_toml(Recipe(**SMALL)))
    runs = [
        p2pfl.simulate(Recipe(**SMALL), engine=LoopEngine()),
        p2pfl.simulate(file, engine=LoopEngine()),
        p2pfl.simulate(str(file), rounds=3, engine=LoopEngine()),
        p2pfl.simulate(SMALL, engine=LoopEngine()),
        simulate(),
    ]
    assert len({run.recipe.fingerprint for run in runs}) == 1
    assert all(torch.equal(run.vectors, runs[0].vectors) for run in runs)
    assert p2pfl.simulate(file, rounds=1, engine=LoopEngine()).summary["rounds"] == 1


@pytest.mark.slow
def test_mapping_of_a_sweep_gives_the_run_of_that_sweep(tmp_path: Path) -> None:
    def size(model: nn.Module) -> float:
        return 6.0

    inputs = torch.linspace(-1, 1, 48).reshape(24, 2)
    samples = (inputs, (inputs[:, 0] > 0).long())
    objects = {"model": nn.Linear(2, 2), "train": samples, "test": samples, "metrics": [size]}
    shared = {**objects, "topology": nx.path_graph(3), "rounds": 2, "alpha": None, "lr": 0.5}
    (row,) = p2pfl.sweep(shared, out=tmp_path, workers=1, lr=None).to_dict("records")
    run = p2pfl.simulate(shared, lr=None)
    assert (len(run.peers), run.recipe.lr, run.summary["metrics"]) == (3, Recipe().lr, {"size": 6.0})
    assert run.summary["loss"]["mean"] == pytest.approx(row["loss_mean"])
    assert len(p2pfl.simulate(shared, topology="ring", peers=4).peers) == 4


@pytest.mark.slow
def test_file_of_a_sweep_is_simulated_once_a_run_is_selected(tmp_path: Path) -> None:
    file = tmp_path / "sweep.toml"
    common = 'data = "quadratic"\nrounds = 1\nsteps = 1\ntopology = "petersen"\n'
    file.write_text(common, encoding="utf-8")
    assert len(p2pfl.simulate(file).peers) == 10
    file.write_text(common + 'references = ["alone"]\nlr = [0.3]\nseed = [1, 2]', encoding="utf-8")
    with pytest.raises(RecipeError, match=naming("seed=1")):
        p2pfl.simulate(file)
    run = p2pfl.simulate(file, seed=2)
    assert (run.recipe.lr, run.recipe.seed, len(run.peers), list(run.references)) == (0.3, 2, 10, ["alone"])


@pytest.mark.slow
def test_epochs_argument_overrides_recipe_steps() -> None:
    recipe = Recipe(**SMALL, steps=1)
    assert p2pfl.simulate(recipe, engine=LoopEngine()).metrics["steps"].unique().tolist() == [1]
    assert p2pfl.simulate(recipe, epochs=2, engine=LoopEngine()).metrics["steps"].unique().tolist() == [4]


@pytest.mark.slow
def test_fedavg_replaces_default_topology_but_rejects_explicit_one() -> None:
    assert merge_recipe(Recipe(), {"algorithm": "fedavg"}).topology == "complete"
    with pytest.raises(RecipeError, match=naming("topology", "torus")):
        merge_recipe(Recipe(topology="torus"), {"algorithm": "fedavg"})


@pytest.mark.exhaustive
def test_baseline_recipes_reset_irrelevant_settings(tmp_path: Path) -> None:
    settings = {"topology": "star", "mixing": "lazy", "weighting": "examples", "attack": ""}
    p2pfl.simulate(**{**SMALL, **settings}, out=tmp_path, references=["alone", "pooled", "fedavg"])
    recipes = {name: p2pfl.load_run(tmp_path / "references" / name).recipe for name in ("alone", "pooled", "fedavg")}
    assert {name: (recipe.mixing, recipe.weighting) for name, recipe in recipes.items()} == {
        "alone": ("auto", "peers"),
        "pooled": ("auto", "peers"),
        "fedavg": ("auto", "examples"),
    }
    assert recipes["fedavg"].topology == "complete"


@pytest.mark.exhaustive
def test_baselines_are_run_and_saved_with_main_run(tmp_path: Path) -> None:
    run = p2pfl.simulate(**SMALL, alpha=0.1, out=tmp_path, references=["alone", "pooled", "fedavg"])
    assert set(run.references) == {"alone", "pooled", "fedavg"}
    assert set(run.summary["alone"]) == set(run.summary["fedavg"]) == {"mean", "worst"}
    assert set(run.summary["pooled"]) == {"mean"}
    assert run.summary["alone"]["mean"] < run.summary["pooled"]["mean"]
    saved_vectors = [read_vector(tmp_path / "alone" / f"{peer}.safetensors", run.layout) for peer in run.problem.names]
    assert torch.equal(torch.stack(saved_vectors), run.references["alone"].vectors)
    assert run.references["fedavg"].summary["consensus_distance"] < 1e-9
    assert p2pfl.load_run(tmp_path).summary == run.summary
    alone = p2pfl.load_run(tmp_path / run.summary["references"]["alone"])
    assert (alone.recipe.algorithm, alone.metrics["peer"].nunique(), len(alone.edges)) == ("alone", 4, 0)
    assert p2pfl.load_run(tmp_path / "references" / "pooled").metrics["peer"].unique().tolist() == ["pooled"]


@pytest.mark.exhaustive
def test_quadratic_run_converges_to_optimum() -> None:
    run = p2pfl.simulate(
        data="quadratic:dim=3,noise=0", peers=6, topology="complete", rounds=60, lr=0.2, workers=1, engine=LoopEngine()
    )
    assert run.summary["accuracy"] is None
    assert run.summary["loss"]["mean"] == pytest.approx(run.summary["optimum"], rel=1e-4)
    assert run.summary["mean_model"]["loss"] is None  # LoopEngine does not evaluate the average model


@pytest.mark.exhaustive
def test_custom_model_data_loss_and_graph_train_successfully() -> None:
    inputs = torch.randn(60, 3, generator=torch.Generator().manual_seed(1))
    targets = inputs @ torch.tensor([[1.0], [-2.0], [0.5]])
    run = p2pfl.simulate(
        model=nn.Linear(3, 1),
        train=(inputs, targets),
        test=(inputs, targets),
        loss=nn.functional.l1_loss,
        topology=nx.path_graph(3),
        peers=3,
        rounds=40,
        epochs=5,
        lr=0.05,
        engine=LoopEngine(),
    )
    assert run.summary["loss"]["mean"] < 0.2
    model = run.model()
    assert isinstance(model, nn.Linear)
    assert model.weight.flatten().tolist() == pytest.approx([1.0, -2.0, 0.5], abs=0.2)


@pytest.mark.slow
def test_progress_is_reported_after_every_round_including_baselines() -> None:
    updates: list[SimulationProgress] = []
    p2pfl.simulate(**SMALL, references=["alone"], progress=updates.append)
    assert [(m.run, m.round) for m in updates] == [("", 1), ("", 2), ("", 3), ("alone", 1), ("alone", 2), ("alone", 3)]


# Stopping and resuming


@pytest.mark.exhaustive
def test_resume_matches_uninterrupted_run(tmp_path: Path) -> None:
    uninterrupted = simulate(rounds=5)
    stop_answers = iter((False, True))  # a third call would raise StopIteration
    stopped = simulate(rounds=5, out=tmp_path, stopped=lambda: next(stop_answers))
    assert (stopped.summary["stopped"], stopped.summary["rounds"], len(stopped.metrics)) == (True, 2, 8)
    assert p2pfl.load_run(tmp_path).summary["stopped"]
    resumed = p2pfl.simulate(out=tmp_path, resume=True, engine=LoopEngine())
    assert torch.equal(resumed.vectors, uninterrupted.vectors)
    assert (resumed.summary["stopped"], resumed.summary["rounds"]) == (False, 5)
    assert resumed.summary["bytes_sent"] == uninterrupted.summary["bytes_sent"]
    assert resumed.summary["steps"] == uninterrupted.summary["steps"]
    assert resumed.summary["failures"] == {"late": 1}
    assert len(resumed.edges) == len(uninterrupted.edges)
    columns = ["round", "step", "peer", "steps", "neighbors", "bytes_sent"]
    assert resumed.metrics[columns].astype(str).equals(uninterrupted.metrics[columns].astype(str))
    loaded = p2pfl.load_run(tmp_path)
    assert loaded.metrics[columns].astype(str).equals(uninterrupted.metrics[columns].astype(str))


@pytest.mark.exhaustive
def test_finished_run_resumes_only_with_more_rounds(tmp_path: Path) -> None:
    simulate(out=tmp_path)
    with pytest.raises(UsageError, match=naming("3 rounds", "Increase the number of rounds")):
        p2pfl.simulate(out=tmp_path, resume=True, engine=LoopEngine())
    with pytest.raises(RecipeError, match=naming("alpha = 0.0", "0.5")):
        p2pfl.simulate(out=tmp_path, resume=True, rounds=5, alpha=0.5, engine=LoopEngine())
    extended = p2pfl.simulate(out=tmp_path, resume=True, rounds=5, engine=LoopEngine())
    assert torch.equal(extended.vectors, simulate(rounds=5).vectors)


@pytest.mark.exhaustive
def test_extending_run_warns_when_learning_rate_rises(tmp_path: Path) -> None:
    simulate(out=tmp_path, lr=0.1, lr_schedule="cosine")
    extended = p2pfl.simulate(out=tmp_path, resume=True, rounds=6, engine=LoopEngine())
    (warning,) = [text for text in extended.summary["warnings"] if "learning rate" in text]
    assert mentions(warning, "0.025 to 0.05", "lr_schedule cosine", "3 rounds", "rounds = 6")


@pytest.mark.exhaustive
def test_baselines_are_rerun_when_run_is_extended(tmp_path: Path) -> None:
    simulate(out=tmp_path, references=["alone"])
    extended = p2pfl.simulate(out=tmp_path, resume=True, rounds=5, references=["alone"], engine=LoopEngine())
    assert extended.references["alone"].summary["rounds"] == 5
    assert extended.summary["alone"] == extended.references["alone"].summary["accuracy"]
    without = p2pfl.simulate(out=tmp_path, resume=True, rounds=6, engine=LoopEngine())
    assert without.summary["alone"] is None
    assert list((tmp_path / "alone").iterdir()) == []  # the 5-round baseline models are outdated


@pytest.mark.exhaustive
def test_stopped_baselines_are_run_on_resume(tmp_path: Path) -> None:
    updates: list[SimulationProgress] = []
    stopped_run = simulate(
        out=tmp_path, references=["alone"], progress=updates.append, stopped=lambda: bool(updates and updates[-1].run)
    )
    assert (stopped_run.summary["stopped"], stopped_run.summary["alone"]) == (False, None)
    resumed = p2pfl.simulate(out=tmp_path, resume=True, references=["alone"])
    assert resumed.summary["alone"] == resumed.references["alone"].summary["accuracy"]
    assert torch.equal(resumed.vectors, stopped_run.vectors)
    assert torch.equal(resumed.mean_vector, stopped_run.mean_vector)
    assert len(resumed.metrics) == 12
    assert p2pfl.load_run(tmp_path).summary == resumed.summary
    with pytest.raises(UsageError, match="completed its 3 rounds"):
        p2pfl.simulate(out=tmp_path, resume=True, references=["alone"])


@pytest.mark.exhaustive
def test_resume_rejects_changed_data_or_mixing_weights(tmp_path: Path) -> None:
    lines = [f"{i % 7},{i % 5},{i % 2}" for i in range(60)]
    file = tmp_path / "data.csv"
    file.write_text("\n".join(["a,b,label", *lines]))
    file_settings = {"data": str(file), "target": "label", "samples": 5, "test_samples": 0}
    simulate(out=tmp_path / "run", **file_settings)
    file.write_text("\n".join(["a,b,label", *(f"{i % 7},{i % 5},{i % 3 % 2}" for i in range(60))]))
    with pytest.raises(RecipeError, match=naming("training examples", "changed")):
        p2pfl.simulate(out=tmp_path / "run", resume=True, rounds=5, engine=LoopEngine())
    pairs = ((0, 1), (1, 0), (2, 3), (3, 2), (0, 2), (2, 0))
    weighted, reweighted = (
        Topology(
            "own",
            4,
            ((0, 1), (2, 3), (0, 2)),
            weights=[
                *((i, j, weight) for i, j in pairs),
                *((i, i, 1 - weight * (2 if i in (0, 2) else 1)) for i in range(4)),
            ],
        )
        for weight in (0.25, 0.5)
    )
    simulate(out=tmp_path / "own", topology=weighted)
    with pytest.raises(RecipeError, match=naming("edges", "weights")):
        simulate(out=tmp_path / "own", topology=reweighted, resume=True, rounds=5)


@pytest.mark.exhaustive
def test_folder_of_active_run_is_locked(tmp_path: Path) -> None:
    errors: list[str] = []

    def start_second_run(round: int) -> None:
        with pytest.raises(UsageError) as error:
            simulate(out=tmp_path, resume=True)
        errors.append(str(error.value))

    simulate(out=tmp_path, rounds=1, engine=LoopEngine(between=start_second_run))
    assert len(errors) == 1
    assert mentions(errors[0], tmp_path, "another run")
    simulate(out=tmp_path, resume=True, rounds=2)  # the lock is released when the run ends


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["no folder locks (NFS)", "held by release 0.1.0"])
@needs_flock
def test_folder_lock_works_on_nfs_and_against_release_0_1_0(
    scenario: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import fcntl

    folder = tmp_path / "run"
    folder.mkdir()
    lock = fcntl.flock

    def flock_files_only(handle: int, operation: int) -> None:
        if stat.S_ISDIR(os.fstat(handle).st_mode):
            raise OSError(errno.EBADF, "Bad file descriptor")
        lock(handle, operation)

    with ExitStack() as stack:
        if scenario == "no folder locks (NFS)":
            monkeypatch.setattr(fcntl, "flock", flock_files_only)
            stack.enter_context(lock_run_folder(folder))
        else:
            handle = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, handle)
            lock(handle, fcntl.LOCK_EX)
        with pytest.raises(UsageError, match=naming("another run")), lock_run_folder(folder):
            pass
    with lock_run_folder(folder):
        folder.rmdir()
    assert list(tmp_path.iterdir()) == []


@needs_resource_limits
def test_failed_summary_write_keeps_previous_summary(tmp_path: Path) -> None:
    RunFolder(tmp_path).write_summary({"rounds": 1})
    with pytest.raises(TypeError):
        RunFolder(tmp_path).write_summary({"rounds": object()})
    with file_size_limit(0), pytest.raises(OSError, match="File too large"):
        RunFolder(tmp_path).write_summary({"rounds": 2})
    assert [path.name for path in tmp_path.iterdir()] == ["summary.json"]
    assert (tmp_path / "summary.json").read_bytes() == b'{\n  "rounds": 1\n}\n'


@pytest.mark.slow
def test_run_ends_early_when_no_peers_remain() -> None:
    run = p2pfl.simulate(
        **SMALL | {"rounds": 9}, engine="event", churn="crash@0.05=0;crash@0.05=1;crash@0.05=2;crash@0.05=3"
    )
    completed = run.summary["rounds"]
    assert mentions(run.summary["ended_early"], "no peers", f"round {completed} of 9")
    assert (completed < 9, run.summary["stopped"]) == (True, False)
    assert simulate().summary["ended_early"] is None


@pytest.mark.exhaustive
def test_resumed_run_logs_events_once_and_in_order(tmp_path: Path) -> None:
    recipe: dict[str, Any] = {**SMALL, "rounds": 6, "engine": "event", "out": tmp_path}
    stop_answers = iter((False, False, True))
    p2pfl.simulate(**recipe, stopped=lambda: next(stop_answers))
    p2pfl.simulate(**recipe, resume=True)
    finished = [event for event in p2pfl.load_run(tmp_path).events if isinstance(event, RoundFinished)]
    assert len({(event.peer, event.round) for event in finished}) == len(finished) == 4 * 6
    times = [event.time_s for event in finished if event.peer == finished[0].peer]
    assert times == sorted(set(times))


@pytest.mark.exhaustive
def test_warnings_are_not_duplicated_on_resume(tmp_path: Path) -> None:
    recipe: dict[str, Any] = {**SMALL, "noise": 1.0, "out": tmp_path}
    stopped_run = p2pfl.simulate(**recipe, stopped=lambda: True)
    resumed = p2pfl.simulate(**recipe, resume=True)
    assert resumed.summary["rounds"] == 3
    assert resumed.summary["warnings"] == stopped_run.summary["warnings"] != []


@pytest.mark.slow
def test_first_interrupt_stops_after_current_round_with_message(tmp_path: Path) -> None:
    messages: list[str] = []
    original_handler = signal.getsignal(signal.SIGINT)
    engine = LoopEngine(between=lambda round: signal.raise_signal(signal.SIGINT) if round == 1 else None)
    run = simulate(rounds=5, engine=engine, out=tmp_path, say=messages.append, references=["alone"])
    assert (run.summary["rounds"], run.summary["stopped"], run.summary["alone"]) == (2, True, None)
    assert mentions(messages[-1], "stopping", "this round")
    assert signal.getsignal(signal.SIGINT) is original_handler
    assert len(p2pfl.load_run(tmp_path).metrics) == 8


@pytest.mark.exhaustive
def test_second_interrupt_aborts_and_leaves_only_complete_rounds(tmp_path: Path) -> None:
    def interrupt_twice(round: int) -> None:
        if round == 2:
            signal.raise_signal(signal.SIGINT)
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        simulate(rounds=5, engine=LoopEngine(between=interrupt_twice), out=tmp_path)
    assert p2pfl.load_run(tmp_path).metrics["round"].tolist() == [0] * 4 + [1] * 4
    resumed = p2pfl.simulate(out=tmp_path, resume=True, engine=LoopEngine())
    assert torch.equal(resumed.vectors, simulate(rounds=5).vectors)


def test_interrupt_raises_without_output_folder() -> None:
    """Otherwise a script that loops over several runs would mistake a partial run for a result."""
    engine = LoopEngine(between=lambda round: signal.raise_signal(signal.SIGINT) if round == 1 else None)
    with pytest.raises(KeyboardInterrupt):
        simulate(rounds=5, engine=engine)


@pytest.mark.slow
def test_simulate_works_outside_main_thread() -> None:
    runs: list[SimulatedRun] = []
    thread = threading.Thread(target=lambda: runs.append(simulate()))
    thread.start()
    thread.join()
    assert len(runs) == 1


@pytest.mark.slow
def test_existing_run_folder_is_not_overwritten(tmp_path: Path) -> None:
    simulate(out=tmp_path)
    with pytest.raises(UsageError, match=naming("already", "output folder", "resume")):
        simulate(out=tmp_path)


@pytest.mark.slow
def test_training_failure_closes_files_and_records_error_in_summary(tmp_path: Path) -> None:
    with pytest.raises(TrainingError, match="Lower `lr`") as raised:
        simulate(out=tmp_path, lr=1e38, rounds=9)
    assert (tmp_path / "metrics.csv").exists()
    summary = json.loads((tmp_path / "summary.json").read_text(encoding="utf-8"))
    assert (PYTHON.render(summary["error"]), summary["stopped"], summary["rounds"]) == (str(raised.value), True, 0)
    assert mentions(summary["ended_early"], "error", "round 0 of 9")
    assert simulate().summary["error"] is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"references": ["alon"]}, ("baseline 'alon'", "alone, pooled, fedavg")),
        ({"roundz": 3}, ("`roundz`", "mean 'rounds'")),
        ({"resume": True}, ("resume", "out", "folder")),
        ({"resume": True, "out": "nowhere"}, ("nowhere", "does not contain a recipe.toml")),
        ({"engine": "fast"}, ("engine", "'fast'", "auto, event, matrix, scalars, ray")),
        ({"engine": LoopEngine(refuses="too large")}, ("LoopEngine", "too large")),
        ({"model": "own"}, ("Python object", "model=", "train=")),
        ({"secure": True, "algorithm": "fedavg"}, ("server", "fedavg", "gossip")),
    ],
)
def test_invalid_arguments_are_rejected_with_fix(settings: dict[str, Any], facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError) as raised:
        p2pfl.simulate(**{**SMALL, **settings})
    assert mentions(raised.value, *facts)


@pytest.mark.slow
def test_model_of_unknown_peer_is_rejected() -> None:
    with pytest.raises(UsageError, match=naming("peer 'alice'", "0 to 3", "None")):
        simulate().model("alice")


# Engine selection


def engine_choice(**settings: Any) -> tuple[str, str]:
    return select_engine(resolve(Recipe(**{**SMALL, **settings})))[1:]


@pytest.mark.slow
def test_auto_selects_matrix_engine_unless_network_is_simulated() -> None:
    for settings, expected, facts in [
        ({}, "matrix", ("fastest",)),
        ({"loss_rate": 0.1}, "event", ("loss_rate", "only engine")),
        ({"latency": "0.5", "churn": "crash:rate=.01"}, "event", ("latency", "churn", "only engine")),
    ]:
        engine, reason = engine_choice(**settings)
        assert engine == expected
        assert mentions(reason, *facts)
    assert engine_choice(engine="event") == ("event", "asked for")
    assert engine_choice(engine="matrix") == ("matrix", "asked for")


def test_engine_table_lists_every_engine() -> None:
    assert {*ENGINES, "scalars"} == {row["engine"] for row in engine_table()}
    assert set(ENGINES) == {"event", "matrix", "ray"}
    assert all(all(row.values()) for row in engine_table())


def test_second_interrupt_during_stop_message_aborts_immediately() -> None:
    """If the handler started a thread, the second interrupt could arrive inside that thread's locking code.

    The result would be "release unlocked lock" instead of `KeyboardInterrupt`.
    """
    answers = iter((True, False))

    def interrupt_and_continue() -> None:
        with handle_interrupts(lambda: next(answers), lambda _: signal.raise_signal(signal.SIGINT), "stopping"):
            signal.raise_signal(signal.SIGINT)
            for _ in range(10**9):
                pass

    with pytest.raises(KeyboardInterrupt):
        interrupt_and_continue()


@pytest.mark.slow
def test_fixed_size_topology_determines_number_of_peers(tmp_path: Path) -> None:
    assert merge_recipe(None, {"topology": "petersen"}).peers == 10
    # rejected later, when the topology is built
    assert merge_recipe(None, {"topology": "petersen", "peers": 5}).peers == 5
    assert merge_recipe(None, {"topology": "graph:edges=0-1"}).peers == merge_recipe(None, {}).peers == 16
    assert p2pfl.simulate(topology=nx.path_graph(3), data="digits", rounds=1).summary["peers"] == 3
