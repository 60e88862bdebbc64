"""Tests that stored settings mean the same whatever the defaults are."""

import json
import shutil
import tomllib

import msgspec
import pytest

import p2pfl
from p2pfl.grid.policy.proposal import pin_current_defaults
from p2pfl.migrations import settings as frozen
from p2pfl.migrations.settings import complete_settings
from p2pfl.recipe.from_settings import RequestedSettings
from p2pfl.recipe.settings import SETTINGS
from p2pfl.storage.models.model_files import read_checkpoint_metadata
from tests.support import programs, stored_files
from tests.support.proposals import proposal
from tests.support.setting_changes import CHANGES


def describe(originals, folder, *change):
    shutil.copytree(originals, folder, dirs_exist_ok=True)
    process = programs.python("-m", "tests.support.changed_default", str(folder), *change, within_s=60)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    parent = tmp_path_factory.mktemp("originals")
    for format in (1, 2, 7):
        stored_files.unpack(format, parent)
    return parent


@pytest.fixture(scope="module")
def unchanged(originals, tmp_path_factory):
    facts = describe(originals, tmp_path_factory.mktemp("unchanged"))
    assert facts["sweep is recognized"]
    return facts


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", SETTINGS)
def test_changed_default_changes_no_stored_run_checkpoint_sweep_or_proposal(name, originals, unchanged, tmp_path):
    facts = describe(originals, tmp_path, name, repr(CHANGES[name].value))
    assert [topic for topic in facts if facts[topic] != unchanged[topic]] == []


def test_first_recipe_gets_every_setting_with_the_value_that_format_7_stores(originals):
    first = tomllib.loads((originals / "1/sim/recipe.toml").read_text(encoding="utf-8"))
    seventh = tomllib.loads(next(originals.glob("7/swept/*/recipe.toml")).read_text(encoding="utf-8"))
    completed = complete_settings(first)
    assert completed.keys() == SETTINGS.keys()
    for name in seventh.keys() - first.keys():
        assert completed[name] == seventh[name], name


@pytest.mark.parametrize("run", ["table-a", "private-a"])
def test_requests_in_a_checkpoint_give_the_recipe_that_its_run_stored(run, originals):
    stored = tomllib.loads((originals / "7" / run / "recipe.toml").read_text(encoding="utf-8"))
    checkpoint = read_checkpoint_metadata(originals / "7" / run / "checkpoints/a.safetensors")
    assert len(checkpoint.settings) < 10
    assert checkpoint.recipe == {name: stored[name] for name in checkpoint.recipe}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("alpha", "parts_of_format_7"),
    [(0.0, [[2, 740, 795], [288, 1038, 1221]]), (0.1, [[101, 113, 646], [123, 802, 1076]])],
)
def test_earlier_run_keeps_its_parts_of_a_fixed_size(alpha, parts_of_format_7, tmp_path):
    settings = {"data": "digits", "model": "logistic", "peers": 2, "samples": 3, "alpha": alpha}
    p2pfl.simulate(**settings, rounds=1, reading_version=4, out=tmp_path)
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(recipe.read_text(encoding="utf-8").replace("reading_version = 4", ""), encoding="utf-8")
    repeated = p2pfl.simulate(recipe)
    resumed = p2pfl.simulate(settings, out=tmp_path, resume=True, rounds=2)
    for run in (repeated, resumed):
        assert [part.tolist() for part in run.problem.parts] == parts_of_format_7


def test_settings_that_a_user_has_written_are_not_completed():
    assert complete_settings({"peers": 4, "lr": 0.5}) == {"peers": 4, "lr": 0.5}


def test_peer_requests_a_stated_value_that_equals_the_default():
    assert RequestedSettings.from_arguments(optimizer="sgd", overlap=False).settings == {
        "optimizer": "sgd",
        "overlap": False,
    }


def test_stored_proposal_keeps_an_old_default_and_a_new_one_states_the_current(monkeypatch):
    monkeypatch.setitem(frozen._FIRST_NETWORK_SETTINGS, "clip", 7.0)
    stored = msgspec.structs.replace(proposal(), settings={"rounds": 3})
    assert stored.recipe == {"rounds": 3, "clip": 7.0}
    assert pin_current_defaults({"rounds": 3}) == {"rounds": 3, "clip": SETTINGS["clip"].default}
