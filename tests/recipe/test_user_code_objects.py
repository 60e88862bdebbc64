"""Tests for plugins passed as Python objects: naming, transfer to worker processes, and change detection."""

from dataclasses import replace

import pytest
import torch

import p2pfl
from p2pfl.errors import UsageError
from p2pfl.migrations.code_digests import hash_function_code
from p2pfl.recipe.user_code.objects import register_object
from tests.support.messages import naming

SMALL = {"peers": 4, "data": "digits", "model": "logistic", "rounds": 2, "steps": 2}


def lazy(keep=0.0):
    """Return a D-PSGD variant in which each peer retains a fraction `keep` of its local model."""
    return p2pfl.Algorithm(
        "lazy",
        begin=lambda model: {},
        send=lambda local, memory: (local.after,),
        update=lambda local, own, mixed, memory: (keep * own[0] + (1 - keep) * mixed[0], memory),
    )


def test_importable_function_gets_import_path_and_object_gets_own_prefix():
    assert register_object(lazy) == f"{__name__}:lazy"
    assert register_object(lambda: lazy(0.25)) == "own:lambda"
    assert register_object(lambda: lazy(0.75)) == "own:lambda2"
    assert register_object(lambda: lazy(0.25)) == "own:lambda"
    assert register_object(lazy(0.5)) == "own:lazy"


@pytest.mark.exhaustive
def test_algorithm_object_runs_like_its_factory_function():
    runs = [
        p2pfl.simulate(SMALL, algorithm=algorithm).vectors for algorithm in ("gossip", lazy, lazy(), lambda: lazy(0.5))
    ]
    assert torch.equal(runs[0], runs[1])
    assert torch.equal(runs[0], runs[2])
    assert not torch.equal(runs[0], runs[3])


@pytest.mark.exhaustive
def test_sweep_sends_objects_to_workers_and_reruns_changed_ones(tmp_path):
    def run_sweep(keep):
        frame = p2pfl.sweep(SMALL, {"algorithm": ["gossip", lambda: lazy(keep)]}, out=tmp_path, workers=2)
        assert not frame["error"].any()
        return list(frame["loss_mean"]), list(frame["folder"])

    (gossip_loss, lazy_loss), folders = run_sweep(0.0)
    assert gossip_loss == lazy_loss
    (_, changed_loss), new_folders = run_sweep(0.5)
    assert changed_loss != lazy_loss
    assert (new_folders[0], new_folders[1] != folders[1]) == (folders[0], True)
    assert run_sweep(0.0) == ([gossip_loss, lazy_loss], folders)


@pytest.mark.slow
def test_resume_requires_object_to_be_passed_again(tmp_path):
    passing = replace(lazy(), name="passing")
    p2pfl.simulate(SMALL, algorithm=passing, out=tmp_path / "run")
    recipe = tmp_path / "run" / "recipe.toml"
    assert p2pfl.simulate(recipe, rounds=3, out=tmp_path / "run", resume=True).summary["rounds"] == 3
    recipe.write_text(recipe.read_text(encoding="utf-8").replace("own:passing", "own:gone"), encoding="utf-8")
    with pytest.raises(UsageError, match=naming("own:gone", "Python object", "algorithm=")):
        p2pfl.simulate(recipe)


def test_code_digest_covers_closure_values_and_functions():
    def make_function(number, step):
        return lambda x: step(x) + number

    digest = hash_function_code(make_function(1, lambda x: 2 * x))
    assert digest == hash_function_code(make_function(1, lambda x: 2 * x))
    assert digest != hash_function_code(make_function(2, lambda x: 2 * x))
    assert digest != hash_function_code(make_function(1, lambda x: 3 * x))
