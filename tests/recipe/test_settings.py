"""Tests for the settings table, from which flags, TOML keys, validation and `Recipe` fields are derived."""

import json
import subprocess
import sys
from typing import Any, get_args

import msgspec
import pytest

from p2pfl.recipe.from_settings import build_network_recipe, build_run_recipe
from p2pfl.recipe.recipe import NetworkRecipe, Recipe
from p2pfl.recipe.settings import SETTINGS, NetworkSettings
from tests.support.slack import SLACK

# A script that adds a field and its value in stored runs, and reports where the new setting appears.
ADD_SETTING_SCRIPT = '''
import json, sys, types
from pathlib import Path
import p2pfl
from p2pfl.migrations.settings import FROZEN_DEFAULTS

FROZEN_DEFAULTS["warm_up"] = 0
field = """    warm_up: Annotated[Count, SettingInfo("Rounds before averaging.", TRAINING, LIVE_COMMANDS)] = 3\\n"""
for name in ("conditions", "info", "network"):  # an ordinary import would build the table from the unchanged file
    module = sys.modules[f"p2pfl.recipe.settings.{name}"] = types.ModuleType(f"p2pfl.recipe.settings.{name}")
    source = (Path(p2pfl.__file__).parent / "recipe" / "settings" / f"{name}.py").read_text(encoding="utf-8")
    exec(source.replace("    tune: Annotated[", field + "    tune: Annotated[", 1), vars(module))

from typer.main import get_command
from p2pfl.cli import app
from p2pfl.errors import RecipeError
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.toml import recipe_template

report = {"commands": [], "default": p2pfl.Recipe().warm_up, "toml": recipe_template()}
for name, command in get_command(app.app).commands.items():
    report["commands"] += [name for param in getattr(command, "params", ()) if "--warm-up" in param.opts]
report["changes_fingerprint"] = build_network_recipe({"warm_up": 4}).fingerprint != build_network_recipe({}).fingerprint
try:
    build_network_recipe({"warm_up": -1})
except RecipeError as error:
    report["error"] = str(error)
print(json.dumps(report))
'''


@pytest.mark.exhaustive
def test_new_setting_appears_in_flags_toml_validation_and_fingerprint() -> None:
    process = subprocess.run(
        [sys.executable, "-c", ADD_SETTING_SCRIPT], capture_output=True, text=True, timeout=120 * SLACK, check=False
    )
    assert process.stderr == ""
    report = json.loads(process.stdout)
    assert "\n# Rounds before averaging.\nwarm_up = 3\n" in report.pop("toml")
    assert report == {
        "commands": ["demo", "start", "simulate", "sweep", "audit"],
        "default": 3,
        "changes_fingerprint": True,
        "error": "warm_up: expected `int` >= 0, got -1",
    }


def test_recipe_fields_and_defaults_match_settings_table() -> None:
    assert tuple(SETTINGS) == Recipe.__struct_fields__
    assert tuple(SETTINGS)[: len(NetworkSettings.__struct_fields__)] == NetworkRecipe.__struct_fields__
    assert msgspec.structs.asdict(Recipe()) == {name: entry.default for name, entry in SETTINGS.items()}


@pytest.mark.parametrize("name", SETTINGS)
def test_setting_has_well_typed_default_and_valid_help_text(name: str) -> None:
    entry = SETTINGS[name]
    choices = get_args(entry.kind)
    assert entry.default in choices if choices else type(entry.default) is entry.kind
    assert entry.about.text.endswith(".")
    assert set(entry.about.shown) <= set(entry.about.commands)
    assert "\n" not in entry.about.text


# Members of a network compare fingerprints, so the fingerprints of a release must never change.
@pytest.mark.parametrize(
    ("settings", "fingerprint"),
    [
        ({}, "582132368f8c664bd3c65af7cf85b3f1"),
        ({"tune": 5, "topology": "torus", "alpha": 0.3}, "6e0c10557e598e4bdbaca0f4b9f25c6b"),
        ({"epsilon": 2.0, "rounds": 10}, "d33ce98dc062bad33712ae5d958e30ac"),
        ({"secure": True, "topology": "complete", "recover": True, "seed": 7}, "b9e60a386a8ab67c43024318669c9856"),
        ({"algorithm": "fedavg", "weighting": "examples", "steps": 3}, "ca37e2766c4352f8b12a61cc11ddaad1"),
    ],
)
def test_network_fingerprints_match_release_0_1_0(settings: dict[str, Any], fingerprint: str) -> None:
    assert build_network_recipe(settings).fingerprint == fingerprint


def test_simulation_fingerprint_matches_release_0_1_0() -> None:
    settings = {"peers": 4, "attack": "sign-flip", "attackers": 2, "latency": "0.05"}
    assert build_run_recipe(settings | {"fair_baselines": False}).fingerprint == "f98fca2e56b2b3087008ba9c414a2979"
