"""Tests that a sweep reuses a run exactly if its inputs are unchanged, and that the analysis agrees."""

import argparse
import json
import os
import sys
import threading
from functools import partial, update_wrapper
from pathlib import Path

import msgspec
import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import p2pfl
from p2pfl import plots
from p2pfl.errors import UsageError
from p2pfl.migrations.sweeps.released_names import hash_path, released_hash
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.user_code.loading import unload_modified_files
from p2pfl.simulation.identity.digests import UNKNOWN
from p2pfl.simulation.identity.run import identify, identify_object
from p2pfl.simulation.sweeps.plan import build_plan
from p2pfl.specs import plugins
from tests.support.clients import PARTS, ROWS, X, Y
from tests.support.messages import mentions

TINY = {"data": "quadratic:dim=2", "peers": 4, "rounds": 1, "steps": 1}
OWN = {"train": (X, Y), "test": (X, Y), "rounds": 1, "steps": 1}
MODEL = """
import numpy, torch
from layers import width
SIZES = []
def register(function):
    SIZES.append(function)
@register
def size():
    return {registered}
register({called})
def net():  # version {comment}
    from nets import head
    numpy.loadtxt("start.txt")
    return torch.nn.Linear(width(), head.OUTPUTS + {model})
def unused():
    return {unused}
"""
# The text of each file for a version number, and whether the file is an input.
FILES = {
    "layers.py": ("def width():\n    return 2 + {}\n", True),
    "nets/head.py": ("OUTPUTS = 2 + {}\n", True),
    "start.txt": ("{}\n", False),  # it counts once a run opens it
    "rows.csv": ("a,b\n1,{}\n", True),
    "columns.toml": ("# {}\n", True),
    "latency.csv": ("from,to,latency_s\n*,*,{}\n", True),
    "losses.py": ("def loss(outputs, targets):\n    return {}\n", True),
    "figure.py": ("print({})\n", False),
    "notes.txt": ("{}\n", False),
    "other.csv": ("{}\n", False),
    "nets/unused.py": ("WIDTH = {}\n", False),
}
IS_INPUT = {name: is_input for name, (_, is_input) in FILES.items()}
IS_INPUT |= {
    "model": True,
    "registered": True,
    "called": True,
    "lr": True,
    "edge": True,
    "indices": True,
    "closure": True,
    "comment": False,
    "unused": False,
}


def reused(*arguments, **options):
    """Run a sweep in this process, and return the number of finished runs that it has kept."""
    steps = []
    p2pfl.sweep(*arguments, workers=1, progress=steps.append, **{"say": lambda text: None, **options})
    return steps[-1].repeated


def job_folder(versions, stamps):
    """Write a project with the given version of everything, and return the folder of its run."""
    texts = {name: text.format(versions[name]) for name, (text, _) in FILES.items()}
    for name, text in (texts | {"model.py": MODEL.format(**versions)}).items():
        if not (path := Path(name)).exists() or path.read_text(encoding="utf-8") != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
            os.utime(path, (stamp := next(stamps), stamp))
    graph, factor = nx.cycle_graph(9), versions["closure"]
    graph.add_edge(0, 2 + versions["edge"])
    files = {"data": "rows.csv", "preparation": "columns.toml", "latency": "latency.csv", "loss": "losses.py:loss"}
    objects = {"topology": graph, "clients": [[versions["indices"]]], "metrics": lambda model: factor}
    plan = build_plan(files | objects, {"model": "model.py:net", "lr": 1 + versions["lr"]}, {}, (), Path("out"))
    return next(plan.cells(Path("out"))).job.folder


@pytest.mark.slow
def test_run_is_reused_exactly_if_no_input_has_changed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    stamps, inputs_by_folder = iter(range(1, 10**6)), {}

    def check(versions):
        inputs = {name: version for name, version in versions.items() if IS_INPUT[name]}
        assert inputs_by_folder.setdefault(job_folder(versions, stamps), inputs) == inputs
        assert [*inputs_by_folder.values()].count(inputs) == 1

    for name in IS_INPUT:
        check(dict.fromkeys(IS_INPUT, 0) | {name: 1})

    @settings(max_examples=4, deadline=None)
    @given(st.lists(st.tuples(st.sampled_from([*IS_INPUT]), st.integers(0, 2)), max_size=6))
    def change_one_thing_at_a_time(changes):
        versions = dict.fromkeys(IS_INPUT, 0)
        for name, version in changes:
            versions[name] = version
            check(versions)

    change_one_thing_at_a_time()
    Path("model.py").unlink()
    unload_modified_files()


def test_objects_are_identified_by_content():
    def scaled(factor, helper=abs):
        return lambda x: helper(x) * factor

    def layer(activation=nn.ReLU, seed=0):
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(2, 2), activation())

    makers = [
        lambda: scaled(1),
        lambda: scaled(2),
        lambda: scaled(1, scaled(3)),
        lambda: scaled(1, scaled(4)),
        layer,
        lambda: layer(nn.Tanh),
        lambda: layer(seed=1),
        lambda: {"a": {1, 2}},
        lambda: {"b": {1, 2}},
        lambda: np.arange(4).reshape(2, 2),
        lambda: np.arange(4).reshape(2, 2).T,
        lambda: pd.DataFrame({"a": ["x", "y"]}),
        lambda: pd.DataFrame({"a": ["x", "z"]}),
        lambda: torch.utils.data.Subset(torch.utils.data.TensorDataset(X), [1]),
        lambda: torch.utils.data.Subset(torch.utils.data.TensorDataset(X), [2]),
    ]
    digests = [identify_object(make()) for make in makers]
    assert digests == [identify_object(make()) for make in makers]
    assert len({*digests}) == len(makers)
    assert not any(digest.startswith(UNKNOWN) for digest in digests)


def test_function_that_imports_p2pfl_is_identified(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(p2pfl.__file__).parents[1])
    (tmp_path / "uses.py").write_text("import p2pfl\ndef make(shape, outputs): return p2pfl\n")
    assert identify(Recipe(model=f"{tmp_path}/uses.py:make"), {})["model"].startswith("file:")


def test_source_beyond_the_statement_limit_is_not_identified(tmp_path, monkeypatch):
    (tmp_path / "long.py").write_text("A = 1\nB = 2\ndef make(shape, outputs): return A + B\n")
    monkeypatch.setattr("p2pfl.simulation.identity.code.MAX_STATEMENTS", 3)
    assert identify(Recipe(model=f"{tmp_path}/long.py:make"), {})["model"].startswith(UNKNOWN)


@pytest.mark.slow
def test_unidentifiable_input_is_rerun_with_the_reason(tmp_path):
    lock, said = threading.Lock(), []
    base = TINY | {"metrics": {"locked": lambda outputs, targets: lock.locked()}}
    assert [reused(base, out=tmp_path, say=said.append) for _ in range(2)] == [0, 0]
    assert mentions(said[-1], "metrics", "never reused", "lock")
    assert len(pd.read_csv(tmp_path / "results.csv")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.exhaustive)])
def test_sweep_over_objects_equals_simulate_and_is_analyzed_by_label(tmp_path, workers):
    models = [nn.Linear(ROWS, 3), nn.Sequential(nn.Linear(ROWS, 3), nn.Tanh())]
    partitions = {"all": PARTS, "few": {name: rows[:3] for name, rows in PARTS.items()}}
    grid = {"model": models, "clients": partitions}
    frame = p2pfl.sweep(OWN, grid, out=tmp_path, workers=workers)
    expected = [
        p2pfl.simulate(**OWN, model=m, clients=c).summary["loss"]["mean"] for m in models for c in partitions.values()
    ]
    assert frame["loss_mean"].tolist() == pytest.approx(expected)
    assert frame["clients"].tolist() == ["all", "few"] * 2
    table = plots.compare(tmp_path).table
    assert {*zip(table["model"], table["clients"], strict=True)} == {
        *zip(frame["model"], frame["clients"], strict=True)
    }
    assert reused(OWN, grid, out=tmp_path) == 4


@pytest.mark.slow
def test_dict_names_topologies_and_algorithms(tmp_path):
    grid = {"topology": {"Ring": "ring", "Ours": lambda n: nx.path_graph(n), "Star": nx.star_graph(3)}}
    grid["algorithm"] = {"Plain": "gossip"}
    assert p2pfl.sweep(TINY, grid, out=tmp_path, workers=1)["topology"].tolist() == ["Ring", "Ours", "Star"]
    assert reused(TINY, {"topology": {"Cycle": "ring"}, "algorithm": grid["algorithm"]}, out=tmp_path) == 1
    assert sorted(plots.compare(tmp_path).table["topology"]) == ["Cycle", "Ours", "Star"]


@pytest.mark.slow
def test_graphs_of_the_same_name_are_compared_separately(tmp_path):
    graphs = [nx.relabel_nodes(nx.path_graph(4), dict(enumerate(order))) for order in ([0, 1, 2, 3], [0, 2, 1, 3])]
    p2pfl.sweep(TINY, {"topology": graphs, "seed": [0, 1]}, out=tmp_path / "sweep", workers=1)
    assert sorted(plots.compare(tmp_path / "sweep").table["topology"]) == ["unnamed", "unnamed-2"]
    for index, graph in enumerate(graphs):
        p2pfl.simulate(**TINY, topology=graph, out=tmp_path / "same seed" / str(index))
        p2pfl.simulate(**TINY, topology=graph, seed=index, out=tmp_path / "per seed" / str(index))
    assert plots.compare(tmp_path / "same seed").table["seeds"].tolist() == [1, 1]
    assert plots.compare(tmp_path / "per seed").table["seeds"].tolist() == [2]


@pytest.mark.slow
def test_results_keep_earlier_rows_until_their_input_changes(tmp_path):
    (links := tmp_path / "latency.csv").write_text("from,to,latency_s\n*,*,1\n")
    base, out, said = TINY | {"latency": links}, tmp_path / "out", []
    reused(base, {"bandwidth": [1, 2.5]}, out=out)
    assert len(p2pfl.sweep(base, {"lr": [0.5]}, out=out, workers=1)) == 1
    results = pd.read_csv(out / "results.csv")
    assert results[["bandwidth", "lr"]].to_numpy().tolist() == [[1, Recipe().lr], [2.5, Recipe().lr], [0, 0.5]]
    links.write_text("from,to,latency_s\n*,*,2\n")
    assert reused(base, {"lr": [0.5]}, out=out, say=said.append) == 0
    assert mentions(said[0], "latency", "3 earlier runs")
    assert len(pd.read_csv(out / "results.csv")) == len(plots.compare(out).table) == 1


@pytest.mark.slow
def test_changed_object_outdates_runs_that_are_not_requested_again(tmp_path):
    for seed, scale in enumerate((1, 2)):
        reused(OWN | {"train": (scale * X, Y)}, {"seed": [seed]}, model="logistic", peers=2, out=tmp_path)
    assert pd.read_csv(tmp_path / "results.csv")["seed"].tolist() == [1]


@pytest.mark.slow
def test_further_closure_keeps_the_earlier_row(tmp_path, monkeypatch):
    for hops in (1, 2):
        monkeypatch.setattr(plugins, "_passed_as_objects", set())  # as in a new process
        reused(TINY, {"topology": [lambda n, hops=hops: nx.circulant_graph(n, [1, hops])]}, out=tmp_path)
    assert pd.read_csv(tmp_path / "results.csv")["topology"].nunique() == len(plots.compare(tmp_path).table) == 2


def test_function_depends_only_on_the_arguments_that_it_reads():
    def digest(code, **arguments):
        return identify_object(eval(code, {"args": argparse.Namespace(**arguments)}))

    assert (
        digest("lambda: args.k", k=1, shard=1)
        == digest("lambda: args.k", k=1, shard=2)
        != digest("lambda: args.k", k=2)
    )
    assert digest("lambda: print(args)", shard=1) != digest("lambda: print(args)", shard=2)


@pytest.mark.slow
def test_incompatible_combination_is_a_failed_row(tmp_path):
    grid = {"algorithm": ["gossip", "choco"], "compressor": ["none", "top-k"]}
    frame = p2pfl.sweep(TINY, grid, out=tmp_path, workers=1)
    assert frame["error"].notna().tolist() == [False, False, True, False]
    assert plots.compare(tmp_path).table["failed"].sum() == 1
    with pytest.raises(UsageError, match="gosip"):
        p2pfl.sweep(TINY, {"algorithm": ["gossip", "gosip"]}, out=tmp_path)


@pytest.mark.slow
def test_shards_divide_the_runs_and_share_the_results(tmp_path):
    grid, totals = {"seed": [0, 1, 2]}, []
    for shard in ("2/2", (1, 2)):
        p2pfl.sweep(
            TINY, grid, out=tmp_path / "a", workers=1, shard=shard, references=["alone"], progress=totals.append
        )
    assert [step.total for step in totals if step.row is None] == [3, 3]
    whole = p2pfl.sweep(TINY, grid, out=tmp_path / "b", workers=1, references=["alone"])
    columns = ["seed", "loss_mean", "alone_mean"]
    assert pd.read_csv(tmp_path / "a" / "results.csv")[columns].to_numpy() == pytest.approx(whole[columns].to_numpy())
    with pytest.raises(UsageError, match="I/N"):
        p2pfl.sweep(TINY, grid, out=tmp_path, shard="0/2")


@pytest.mark.slow
def test_finished_runs_of_an_earlier_release_are_kept_with_a_note(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("steps.py").write_text("def halve(round):\n    return 0.5\n")
    Path("latency.csv").write_text("from,to,latency_s\n*,*,1\n")
    base, said = TINY | {"lr_schedule": "steps.py:halve", "latency": "latency.csv"}, []
    folder = Path(p2pfl.sweep(base, out="out", workers=1)["folder"][0])
    summary = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
    (folder / "summary.json").write_text(
        json.dumps({k: v for k, v in summary.items() if k not in ("identity", "labels")})
    )
    (folder / "sweep.json").unlink()
    old = folder.rename(f"out/ring-{released_hash(msgspec.convert(base | {'workers': 1}, Recipe), hash_path)[:10]}")
    Path("out/results.csv").write_text(f"accuracy_mean,error,folder\n,,{old}\n")
    assert reused(base, {"seed": [0, 1]}, out="out", say=said.append) == 1
    assert mentions(said[0], "1 run", "earlier release", "latency file")
    Path("figure.py").write_text("")
    assert reused(base, {"seed": [0, 1]}, out="out") == 2
    assert plots.compare("out").table["seeds"].tolist() == [2]


def test_arguments_bound_to_a_wrapped_function_count():
    class Scaler:
        def __init__(self, factor):
            self.factor = factor

        @torch.no_grad()
        def scale(self, x):
            return self.factor * x

    def named_partial(base):
        return update_wrapper(partial(pow, base), pow)

    assert identify_object(Scaler(2).scale) == identify_object(Scaler(2).scale) != identify_object(Scaler(3).scale)
    assert identify_object(named_partial(2)) == identify_object(named_partial(2)) != identify_object(named_partial(3))


@pytest.mark.parametrize("header", ["class Config:", "class Config(abc.ABC):", "@dataclasses.dataclass\nclass Config:"])
def test_annotated_class_counts_by_its_values_and_not_by_its_line(header):
    def digest(comment, width):
        namespace = {"__name__": "__main__"}
        exec(f"{comment}import abc, dataclasses\n{header}\n    width: int = {width}", namespace)
        return identify_object(namespace["Config"])

    assert digest("", 8) == digest("# a comment\n", 8) != digest("", 9)
