"""Tests that a run depends only on its settings and seed, whatever the user's code draws or remembers."""

import collections
import functools
import itertools
import random

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.runtime.random_state import global_rng_states
from p2pfl.simulation.state.function_memory import pack_memories, unpack_memories, unsaved_state
from p2pfl.simulation.sweeps import jobs, processes
from tests.support.messages import mentions
from tests.support.stateful_sweep import assert_same_results, write_project

pytestmark = pytest.mark.slow

INPUTS = torch.randn(48, 3, generator=torch.Generator().manual_seed(0))
SAMPLES = INPUTS, (INPUTS[:, 0] > 0).long()
SMALL = {"train": SAMPLES, "test": SAMPLES, "model": "logistic", "peers": 4, "rounds": 2, "diagnostics": False}


def simulate(**settings):
    return p2pfl.simulate(**{**SMALL, "steps": 1, "say": lambda text: None, **settings})


def stop_after(rounds):
    done = []
    return {"progress": done.append, "stopped": lambda: len(done) >= rounds}


def warnings_about(run, name):
    return [text for text in run.summary["warnings"] if name in text and "one at a time" not in text]


@pytest.mark.exhaustive
@pytest.mark.parametrize("as_objects", [False, True])
def test_sweep_gives_the_same_table_however_it_is_run(tmp_path, monkeypatch, as_objects):
    project = write_project(tmp_path, as_objects=as_objects)

    def sweep(name, grid=project.grid, workers=1, **options):
        np.random.seed(len(name))
        return p2pfl.sweep(project.settings, grid, out=tmp_path / name, workers=workers, say=print, **options)

    expected = sweep("one")
    assert expected["consensus_distance"].nunique() == expected["path_length"].nunique() == 4
    assert_same_results(sweep("two workers", workers=2), expected)
    assert_same_results(sweep("reversed", project.reversed_grid), expected)
    sweep("shards", shard="2/2")
    sweep("shards", shard="1/2")
    assert_same_results(sweep("shards"), expected)
    with monkeypatch.context() as patch:
        patch.setattr(processes, "run_job", lambda job, stopped: jobs.run_job(job, lambda: True))
        sweep("resumed")
    assert len(list((tmp_path / "resumed").glob("*/checkpoints"))) == 4
    assert_same_results(sweep("resumed"), expected)


@pytest.mark.exhaustive
def test_run_of_a_sweep_equals_the_run_on_its_own(tmp_path):
    project = write_project(tmp_path)
    settings = project.settings | {"topology": project.grid["topology"][1], "rounds": 2}
    table = p2pfl.sweep(settings, {"seed": [0, 1]}, out=tmp_path / "runs", workers=1, say=print)
    alone = p2pfl.simulate(settings, seed=1, say=print)
    assert table["consensus_distance"][1] == alone.summary["consensus_distance"] != table["consensus_distance"][0]


def test_partition_follows_the_data_seed_and_leaves_the_generators_alone():
    def shuffled(labels, peers):
        order = np.random.permutation(len(labels))[torch.randperm(len(labels))]
        return np.array_split(random.sample(order.tolist(), len(order)), peers)

    def parts(**seeds):
        np.random.rand(), random.random(), torch.rand(1)
        before = global_rng_states()
        run = simulate(clients=shuffled, rounds=1, **seeds)
        assert global_rng_states() == before
        return [part.tolist() for part in run.problem.parts]

    assert parts(seed=1) == parts(seed=2, data_seed=1) != parts(seed=2)


calls_in_global = 0


class Counting:
    __slots__ = ("calls",)
    in_class = 0

    def __init__(self):
        self.calls = 0

    def __call__(self, average):
        self.calls += 1
        Counting.in_class += 1
        return {"slot": self.calls, "in_class": Counting.in_class}


def test_every_kind_of_state_is_fresh_in_the_next_run():
    in_closure = 0
    array, tensor, graph = np.zeros(1), torch.zeros(1), nx.Graph()
    rng, python_rng, torch_rng = np.random.default_rng(0), random.Random(0), torch.Generator()
    first_draw = functools.cache(lambda: random.random())

    def state(average, default=[]):  # noqa: B006
        global calls_in_global
        nonlocal in_closure
        calls_in_global += 1
        in_closure += 1
        default.append(1)
        array[0] += 1
        tensor.add_(1)
        graph.add_node(len(graph))
        counts = [calls_in_global, in_closure, len(default), array[0], tensor, len(graph)]
        draws = [rng.random(), python_rng.random(), torch.rand(1, generator=torch_rng), first_draw()]
        return {f"value{index}": value for index, value in enumerate([*counts, *draws])}

    metrics = [state, Counting()]
    first, _, third = (simulate(metrics=metrics, seed=seed).record.figures for seed in (0, 1, 0))
    assert first == third
    assert first["value1"] == first["slot"] == in_closure


def test_user_keeps_the_logs_of_all_runs_and_their_own_changes():
    log, by_peer, options = [], collections.defaultdict(list), {"scale": 1, "calls": 0}

    def logged(model, peer, round):
        options["calls"] += 1
        if round:
            log.append(options["scale"])
            by_peer[peer].append(round)
        return options["calls"]

    first = simulate(metrics=logged, rounds=1)
    options["scale"] = 2
    second = simulate(metrics=logged, rounds=1)
    assert first.metrics["logged"].tolist() == second.metrics["logged"].tolist()
    assert log == [1] * 4 + [2] * 4
    assert by_peer == {peer: [1, 1] for peer in range(4)}


def test_user_keeps_the_items_that_each_run_has_set():
    rows, columns, overwritten = np.zeros((2, 2)), torch.zeros(2, 2), np.zeros((2, 2))
    slots, prepared, added = [None, None], {0: None, 1: None}, {}

    def logged(average, round, seed):
        rows[seed, round] = columns[round, seed] = slots[seed] = prepared[seed] = added[seed] = seed + 1
        overwritten[:] = [[1, 1 - seed], [0, 1]]
        return 0

    for seed in (0, 1):
        simulate(metrics=logged, rounds=1, seed=seed)
    assert rows.tolist() == columns.T.tolist() == [[1, 1], [2, 2]]
    assert slots == list(prepared.values()) == list(added.values()) == [1, 2]
    assert overwritten.tolist() == [[1, 0], [0, 1]]


def test_worker_hides_the_changes_of_a_run_from_other_functions(tmp_path):
    calls = []

    def writes(average):
        calls.append(1)
        return 0

    def reads(average):
        return len(calls)

    recipe = p2pfl.Recipe(model="logistic", peers=4, rounds=1, steps=1, diagnostics=False)
    for metric in (writes, reads):
        row = jobs.run_job(jobs.create_job(recipe, tmp_path, {"train": SAMPLES, "test": SAMPLES, "metrics": metric}))
    assert row["summary"]["metrics"]["reads"] == 0


def test_model_function_receives_its_inputs_in_any_order():
    run = simulate(model=lambda outputs, input_shape: nn.Linear(*input_shape, outputs), rounds=1)
    assert run.vectors.shape == (4, 3 * 2 + 2)


def test_other_code_reads_what_an_earlier_run_has_recorded():
    graphs = []

    def record(peers, round):
        graphs.append(nx.star_graph(peers - 1) if round else nx.path_graph(peers))
        return graphs[-1]

    recorded = simulate(topology=record)
    assert simulate(topology=lambda round: graphs[round]).edges.equals(recorded.edges)


def test_two_lambdas_are_different_code():
    seen = []
    simulate(topology=lambda peers: seen.append(nx.star_graph(peers - 1)) or seen[0], rounds=1)
    assert len(simulate(topology=lambda: seen[0], rounds=1).edges) == len(simulate(topology="star", rounds=1).edges)


def test_functions_receive_their_inputs_by_name():
    seen = collections.defaultdict(list)

    def topology(train, peers, round, rounds, seed, memory):
        memory["calls"] = memory.get("calls", 0) + 1
        seen["topology"].append(([len(inputs) for inputs, _ in train], peers, round, rounds, seed, memory["calls"]))
        return nx.cycle_graph(peers)

    def metric(peer, model, round, *, train, memory, seed):
        memory["calls"] = memory.get("calls", 0) + 1
        return {"own": peer * 100 + len(train[0]), "calls": memory["calls"], "given_seed": seed}

    def model(seed, outputs):
        return nn.Linear(3, outputs) if seed == 5 else None

    run = simulate(topology=topology, metrics=metric, model=model, seed=5, evaluate_every=1)
    assert seen["topology"] == [([12] * 4, 4, round, 2, 5, round + 1) for round in range(2)]
    assert run.metrics["own"].tolist() == [12, 112, 212, 312] * 2
    assert run.metrics["calls"].tolist() == [1] * 4 + [2] * 4
    assert set(run.metrics["given_seed"]) == {5}


@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_algorithm_receives_the_round_and_the_peer(engine):
    def update(local, own, mixed, memory, peer, round):
        return torch.full_like(local.after, (10 * round + peer) / 100), memory

    algorithm = p2pfl.Algorithm("marks", lambda model: {}, lambda local, memory: (local.after,), update)
    run = simulate(algorithm=algorithm, engine=engine)
    assert run.vectors[:, 0].tolist() == pytest.approx([0.1, 0.11, 0.12, 0.13])


def misspelled_send():
    return p2pfl.Algorithm("odd", lambda model: {}, lambda local, memory, rond: (local.after,), lambda *_: None)


@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({"clients": lambda labels, rond: []}, ["labels", "peers", "seed", "memory"]),
        ({"topology": lambda vectors, rond: []}, ["label_counts", "round", "train", "memory"]),
        ({"metrics": lambda model, rond: 0}, ["round", "peer", "train", "memory"]),
        ({"model": lambda input_shape, outputs, rond: None}, ["input_shape", "outputs", "seed"]),
        ({"algorithm": misspelled_send}, ["round", "peer"]),
    ],
)
def test_unknown_parameter_lists_the_available_names(settings, names):
    with pytest.raises(p2pfl.P2pflError) as error:
        simulate(**settings)
    assert mentions(str(error.value), "rond", *names)


@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_memory_survives_a_resume_between_two_evaluations(tmp_path, engine):
    def total(average, memory):
        memory["total"] = memory.get("total", 0) + np.random.rand(1)
        return memory["total"][0]

    settings = {"metrics": total, "rounds": 6, "evaluate_every": 2, "engine": engine}
    simulate(**settings, out=tmp_path, **stop_after(3))
    resumed = simulate(**settings, out=tmp_path, resume=True)
    assert resumed.record.figures == simulate(**settings).record.figures
    assert not warnings_about(resumed, "checkpoint")


def test_resume_names_the_state_that_it_lacks(tmp_path):
    turns = [0]

    def turning(peers, round):
        turns[0] += 1
        return nx.cycle_graph(peers)

    simulate(topology=turning, rounds=4, out=tmp_path, **stop_after(1))
    assert warnings_about(simulate(topology=turning, rounds=4, out=tmp_path, resume=True), "turns")


def test_memory_is_stored_with_its_types():
    values = {
        (1, "a"): [np.float32(1.5), 2**40, float("inf"), None, {3}, collections.deque([1], maxlen=2)],
        "lists": collections.defaultdict(list, a=[1]),
        "counts": collections.Counter("aab"),
        "array": np.arange(6, dtype=np.int16).reshape(2, 3).T,
        "tensor": torch.ones(2, dtype=torch.float64),
    }
    rng = np.random.default_rng(3)
    others = {"graph": nx.DiGraph([(0, 1, {"weight": 2})]), "rng": rng}
    loaded = unpack_memories(pack_memories({("f", None): values, ("f", 1): others}, ""))
    assert repr(loaded["f", None]) == repr(values)
    assert nx.utils.graphs_equal(loaded["f", 1]["graph"], others["graph"])
    assert loaded["f", 1]["rng"].random() == rng.random()
    assert "Linear" in unsaved_state(pack_memories({("f", None): {"model": nn.Linear(1, 1)}}, ""))


class Remembering(nn.Linear):
    def __init__(self, kind):
        super().__init__(3, 2)
        self.kind = kind
        self.steps = 0
        self.table = None
        self.register_buffer("center", torch.zeros(3), persistent=kind == "saved")

    def forward(self, inputs):
        if self.training and self.kind == "steps":
            self.steps += 1
        if self.training and self.kind in ("center", "saved"):
            self.center.lerp_(inputs.mean(0), 0.5)
        if self.table is None:
            self.table = inputs.std(0) if self.kind == "table" else torch.ones(3)
        self.latest = inputs
        return super().forward((inputs - self.center) / self.table) * (2 if self.steps > 50 else 1)


@pytest.mark.parametrize("kind", ["steps", "center", "table", "cache", "saved"])
def test_run_names_the_model_state_that_evaluation_lacks(kind):
    run = simulate(model=Remembering(kind), rounds=1, buffers="mix")
    found = warnings_about(run, "evaluation")
    assert [f"model.{kind}" in text for text in found] == ([] if kind in ("cache", "saved") else [True])


def test_state_that_peers_share_gives_one_result_with_any_number_of_workers():
    rng = np.random.default_rng(0)

    def loss(outputs, targets):
        return nn.functional.cross_entropy(outputs, targets) * rng.uniform(0.5, 1.5)

    one, two = (simulate(loss=loss, workers=workers) for workers in (1, 2))
    assert torch.equal(one.vectors, two.vectors)
    assert warnings_about(two, "rng")


def test_iterator_is_named():
    counter = itertools.count()
    assert warnings_about(simulate(metrics=lambda average: next(counter), rounds=1), "counter")


def test_data_file_that_seeds_itself_gives_the_data_of_a_live_peer(tmp_path):
    source = "import torch\ntorch.manual_seed(3)\ndef data():\n    pair = torch.randn(8, 2), torch.arange(8) % 2\n"
    (tmp_path / "own.py").write_text(source + "    return pair, pair\n", encoding="utf-8")
    for seed in (0, 1):
        run = simulate(train=None, test=None, data=f"{tmp_path / 'own.py'}:data", seed=seed, rounds=1)
        assert torch.equal(run.problem.data.train.inputs, torch.randn(8, 2, generator=torch.Generator().manual_seed(3)))
