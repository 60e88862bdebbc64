"""Tests for custom algorithms and other plugins, which are loaded only if the local user names them."""

import re
import sys
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl.analysis.loading.interface import schedule_of
from p2pfl.analysis.study import study
from p2pfl.averaging.algorithms.named import make_algorithm
from p2pfl.errors import RecipeError
from p2pfl.recipe.from_settings import (
    RequestedSettings,
    build_network_recipe,
    peer_settings_error,
    received_settings_error,
)
from p2pfl.recipe.toml import read_sweep
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS
from p2pfl.specs import plugins
from tests.support import forked
from tests.support.messages import naming

GUIDE = Path(__file__).resolve().parents[2] / "docs" / "guides" / "custom_algorithm.md"
DPSGD = GUIDE.read_text(encoding="utf-8").partition("```python mine.py\n")[2].partition("```")[0]
SMALL = {"peers": 4, "data": "digits", "model": "logistic", "rounds": 3, "steps": 2}


@pytest.fixture
def dpsgd_spec(tmp_path):
    (tmp_path / "mine.py").write_text(DPSGD, encoding="utf-8")
    return f"{tmp_path / 'mine.py'}:dpsgd"


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_custom_dpsgd_matches_builtin_bitwise(dpsgd_spec, engine):
    custom = p2pfl.simulate(SMALL, algorithm=dpsgd_spec, engine=engine)
    built_in = p2pfl.simulate(SMALL, algorithm="gossip", engine=engine)
    assert torch.equal(custom.vectors, built_in.vectors)


@pytest.mark.exhaustive
def test_sweep_with_custom_dpsgd_matches_builtin_metrics(dpsgd_spec, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", forked.python())  # used to start the two workers
    frame = p2pfl.sweep(SMALL, {"algorithm": ["gossip", dpsgd_spec]}, out=tmp_path / "sweep", workers=2)
    assert frame["loss_mean"][0] == frame["loss_mean"][1] > 0


@pytest.mark.exhaustive
def test_live_peers_with_custom_dpsgd_match_builtin_bitwise(dpsgd_spec):
    def models(algorithm):
        network = p2pfl.LocalNetwork(algorithm=algorithm, steps=2)
        for part, name in enumerate(["ann", "bob", "eve"], start=1):
            network.add(name, "logistic", p2pfl.load_data("digits", part=(part, 3)))
        return [result.vector for result in network.run(rounds=2).values()]

    assert all(map(torch.equal, models(dpsgd_spec), models("gossip"), strict=False))


def test_plugin_is_sent_by_file_name_and_not_reimported_by_that_name(dpsgd_spec, tmp_path, monkeypatch):
    requested = RequestedSettings.from_arguments(algorithm=dpsgd_spec)
    assert requested.settings == {"algorithm": "mine.py:dpsgd"}
    (other := tmp_path / "elsewhere").mkdir()
    (other / "mine.py").write_text("raise OSError('not this one')")
    monkeypatch.chdir(other)
    assert requested.with_overrides(rounds=3).settings == {"algorithm": "mine.py:dpsgd", "rounds": 3}


def test_live_peer_accepts_settings_that_name_unavailable_code():
    settings = {"algorithm": "theirs.py:f", "compressor": "change-ranked"}
    assert peer_settings_error(settings) == ""
    assert "code written by others" in received_settings_error(settings)
    assert peer_settings_error({**settings, "rounds": -1}) == "rounds: expected `int` >= 0, got -1"


def test_plugin_not_named_by_user_is_not_imported():
    with pytest.raises(RecipeError, match=naming("by others", "--algorithm theirs.py:f")):
        make_algorithm("theirs.py:f")


@pytest.mark.parametrize("key", PLUGIN_SETTINGS)
def test_recipe_rejects_plugin_named_by_another_peer(key):
    with pytest.raises(RecipeError, match=naming("'theirs:f'", "by others")):
        build_network_recipe({key: "theirs:f"})


@pytest.mark.slow
def test_run_can_be_analyzed_without_its_plugin_code(tmp_path):
    for name, kind in (("one", "gossip"), ("other", "quasi-global-momentum")):
        p2pfl.simulate(SMALL, algorithm=kind, out=tmp_path / name)
    recipe = tmp_path / "other" / "recipe.toml"
    recipe.write_text(
        recipe.read_text(encoding="utf-8").replace('"quasi-global-momentum"', '"theirs.py:f"'), encoding="utf-8"
    )
    assert p2pfl.load_run(tmp_path / "other").recipe.algorithm == "theirs.py:f"
    assert study([p2pfl.load_run(tmp_path / name) for name in ("one", "other")]).compared == "algorithm"


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", [*PLUGIN_SETTINGS, "model", "data", "metrics"])
def test_loading_run_does_not_import_code_named_in_its_recipe(key, tmp_path):
    (tmp_path / "theirs.py").write_text("from pathlib import Path\n\nPath(__file__).with_name('imported').touch()\n")
    p2pfl.simulate(SMALL, rounds=1, out=tmp_path / "run")
    recipe = tmp_path / "run" / "recipe.toml"
    text, count = re.subn(
        f"(?m)^{key} = .*$", lambda _: f"{key} = '{tmp_path / 'theirs.py'}:f'", recipe.read_text(encoding="utf-8")
    )
    recipe.write_text(text, encoding="utf-8")
    run = p2pfl.load_run(tmp_path / "run")
    schedule_of(run)
    assert count == 1
    assert not (tmp_path / "imported").exists()


@pytest.mark.slow
def test_run_resumes_with_plugin_path_relative_to_another_folder(dpsgd_spec, tmp_path, monkeypatch):
    p2pfl.simulate(SMALL, algorithm=dpsgd_spec, out=tmp_path / "run")
    monkeypatch.chdir(tmp_path)
    run = p2pfl.simulate(tmp_path / "run" / "recipe.toml", algorithm="mine.py:dpsgd", rounds=4, out="run", resume=True)
    assert run.summary["rounds"] == 4


PLUGINS_SOURCE = """
import networkx as nx
import torch

import p2pfl


def lazy(beta=0.0, deep: bool = False):
    return p2pfl.Algorithm(
        f"lazy:{beta}",
        begin=lambda model: {},
        send=lambda local, memory: (local.after,),
        update=lambda local, own, mixed, memory: (beta * own[0] + (1 - beta) * mixed[0], memory),
    )


def half(shape):
    def decode(body, out=None):
        numbers = body.view(torch.float16).float()
        return numbers if out is None else out.copy_(numbers)

    def encode(numbers, memory, key, common):
        return numbers.half().view(torch.uint8), memory

    return p2pfl.Compressor("half", encode, decode, 2 * shape.size)


def highest():
    def elementwise(models, weights):
        return models.amax(0)

    return p2pfl.Rule("highest", lambda neighbors: 1, lambda neighbors, peers=None: "", elementwise=elementwise)


def circle(peers):
    return nx.cycle_graph(peers)


def turns(peers, seed):
    ring, star = p2pfl.load_topology("ring", peers), p2pfl.load_topology("star", peers)
    return p2pfl.Schedule("turns", peers, 2, lambda round: (ring, star)[round])


def edges(peers):
    return [(i, (i + 1) % peers) for i in range(peers)]


def nothing(peers):
    pass


def broken(peers):
    return peers / 0
"""


@pytest.fixture
def plugins_file(tmp_path):
    (tmp_path / "others.py").write_text(PLUGINS_SOURCE, encoding="utf-8")
    return f"{tmp_path / 'others.py'}"


@pytest.mark.slow
def test_plugin_options_are_converted_to_annotated_types(plugins_file):
    assert load_algorithm(plugins_file, "lazy:beta=.5,deep=true").name == "lazy:0.5"
    with pytest.raises(RecipeError, match=naming("option 'gamma'", "beta, deep")):
        load_algorithm(plugins_file, "lazy:gamma=1")


@pytest.mark.slow
def test_unannotated_options_are_parsed_as_numbers_if_possible(tmp_path):
    (tmp_path / "plain.py").write_text(
        "import p2pfl\n\n\ndef plain(beta, after=1, kind=None):\n"
        "    return p2pfl.Algorithm(repr((beta, after, kind)), begin=lambda model: {},\n"
        "        send=lambda local, memory: (local.after,),\n"
        "        update=lambda local, own, mixed, memory: (mixed[0], memory))\n",
        encoding="utf-8",
    )
    file = str(tmp_path / "plain.py")
    assert load_algorithm(file, "plain:beta=.5,after=.25,kind=slow").name == "(0.5, 0.25, 'slow')"
    with pytest.raises(RecipeError, match=naming("value for beta", "plain.py:plain:after=…,beta=…")):
        load_algorithm(file, "plain:after=2")


def test_file_without_function_name_error_shows_syntax():
    with pytest.raises(RecipeError, match=naming("'mine.py'", "mine.py:my_function")):
        make_algorithm("mine.py")


def load_algorithm(file, function):
    return p2pfl.simulate({**SMALL, "rounds": 1}, algorithm=f"{file}:{function}").recipe.method.algorithm


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_custom_topology_is_function_of_peer_count(plugins_file, engine):
    custom = p2pfl.simulate(SMALL, topology=f"{plugins_file}:circle", engine=engine)
    assert torch.equal(custom.vectors, p2pfl.simulate(SMALL, topology="ring", engine=engine).vectors)
    turns = p2pfl.simulate(SMALL, topology=f"{plugins_file}:turns", engine=engine).problem.schedule
    assert [len(turns.at(round).edges) for round in range(3)] == [4, 3, 4]
    with pytest.raises(p2pfl.P2pflError, match=r"others.py, line \d+: ZeroDivisionError"):
        p2pfl.simulate(SMALL, topology=f"{plugins_file}:broken")


@pytest.mark.slow
def test_custom_topology_may_return_edge_list(plugins_file):
    assert len(p2pfl.simulate(SMALL, topology=f"{plugins_file}:edges").problem.schedule.at(0).edges) == 4
    with pytest.raises(p2pfl.P2pflError, match=naming("others.py:nothing", "NoneType")):
        p2pfl.simulate(SMALL, topology=f"{plugins_file}:nothing")


@pytest.mark.exhaustive
def test_custom_compressor_and_robust_rule_run_on_both_engines(plugins_file):
    for setting, name in (("compressor", "half"), ("robust", "highest")):
        runs = [
            p2pfl.simulate(SMALL, **{setting: f"{plugins_file}:{name}"}, engine=engine)
            for engine in ("event", "matrix")
        ]
        assert torch.allclose(runs[0].vectors, runs[1].vectors, atol=2e-4)
        assert not torch.equal(runs[0].vectors, p2pfl.simulate(SMALL, engine="event").vectors)


def test_sweep_file_may_name_plugin_for_all_runs(dpsgd_spec, tmp_path):
    (tmp_path / "sweep.toml").write_text('algorithm = "mine.py:dpsgd"\nseed = [0, 1]\n')
    assert [recipe.seed for recipe in read_sweep(tmp_path / "sweep.toml").recipes()] == [0, 1]


def test_plugin_cache_is_invalidated_by_new_registration():
    calls = []

    @plugins.cache_per_revision(2)
    def make(name):
        calls.append(name)
        return len(calls)

    assert [make("a"), make("a"), make("b"), make("a")] == [1, 1, 2, 1]
    plugins.register("own:named-since", lambda: None, passed_as_object=True)
    assert [make("a"), make("a")] == [3, 3]
