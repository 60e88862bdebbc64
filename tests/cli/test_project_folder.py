"""Tests for project folders in commands that run live peers: settings, overriding flags and custom code."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import typer

from p2pfl.cli.app import app
from p2pfl.cli.options.project_folder import (
    ProjectSettings,
    is_project_path,
    read_project,
    read_project_with,
    table_setting_overrides,
)
from p2pfl.cli.options.suggested_commands import join_command, predict_command
from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError, RecipeError
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.peer import Peer
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.read_options import READ_SETTINGS, read_options
from p2pfl.recipe.recipe import NetworkRecipe, to_toml
from tests.support.commands import run_command
from tests.support.messages import mentions, naming
from tests.support.shell import native_quotes

Run = Callable[..., tuple[int, str, str]]
SINGLE_PEER = ("--insecure", "--min-peers", "1", "--device", "cpu", "--no-page")

MODEL = """
from torch import nn

class Model(nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
"""
DATA = """
import numpy as np

def examples():
    classes = np.arange(40) % 2
    inputs = np.stack([classes, 1 - classes], axis=1) * {size}
    return (inputs, classes), (inputs, classes)
"""


def write_project(folder: Path, recipe: str = "", size: float = 1.0) -> Path:
    folder.mkdir()
    (folder / "model.py").write_text(MODEL, encoding="utf-8")
    (folder / "data.py").write_text(DATA.format(size=size))
    (folder / "recipe.toml").write_text(f'model = "model.py:Model"\ndata = "data.py:examples"\n{recipe}')
    return folder


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], tmp_path: Path) -> Run:
    """Run `p2pfl …` in an empty folder and return exit status, stdout and stderr."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str) -> tuple[int, str, str]:
        return run_command(monkeypatch, capfd, *arguments)

    return run


def project_settings(folder: Path, *arguments: str, **settings: Any) -> ProjectSettings:
    """Read a project's settings in the same way as `p2pfl start FOLDER ARGUMENTS`."""
    command = typer.main.get_command(app).commands["start"]
    read_settings = {name: settings.pop(name) for name in READ_SETTINGS if name in settings}
    return read_project(folder, command.make_context("start", [str(folder), *arguments]), settings, read_settings)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("recipe", "flags", "expected"),
    [
        ("", {}, {}),
        ("rounds = 15\nlr = 0.5\npeers = 7", {}, {"rounds": 15, "lr": 0.5}),  # live peers have no default of 15
        ("steps = 3", {"epochs": 2}, {"epochs": 2}),
        ("epochs = 3", {"steps": 2}, {"steps": 2}),
        ("lr = 0.5", {"lr": 0.1}, {"lr": 0.1}),
        ("lr = 0.1\noptimizer = 'adam'", {}, {"lr": 0.1, "optimizer": "adam"}),  # same behavior as a simulation
        ("lr = 0.1", {"optimizer": "adam"}, {"lr": 0.1, "optimizer": "adam"}),
        ("lr = 0.1", {"epsilon": 4.0}, {"lr": 0.1, "epsilon": 4.0}),
        ("epsilon = 4\nclip = 1.0\nnoise = 0.0", {}, {"epsilon": 4.0, "clip": 1.0}),
    ],
)
def test_default_settings_are_omitted_and_flags_override_project(
    tmp_path: Path, recipe: str, flags: dict[str, Any], expected: dict[str, Any]
) -> None:
    folder = write_project(tmp_path / "study", recipe)
    assert project_settings(folder, **flags).settings == {"model": f"{folder / 'model.py'}:Model", **expected}


def test_project_table_options_apply_only_to_tables(tmp_path: Path) -> None:
    folder = write_project(tmp_path / "study", 'target = "ill"\nmissing = "mean"\nignore = "id, name"')
    project = project_settings(folder, "--data", "mine.csv", missing="drop")
    expected = {"target": "ill", "missing": "drop", "ignore": ("id", "name"), "if_present": True}
    assert (project.data, read_options(project.read_settings)) == ("mine.csv", expected)
    project = project_settings(folder, "--data", "digits")
    assert (project.data, read_options(project.read_settings)) == ("digits", {})


def test_ignored_columns_missing_from_local_table_are_skipped(tmp_path: Path) -> None:
    folder = write_project(tmp_path / "study", 'target = "ill"\nignore = "id, name"')
    local_table = tmp_path / "mine.csv"
    local_table.write_text("age,ID,ill\n" + "".join(f"{row},{row},{row % 2}\n" for row in range(9)))
    inherited = project_settings(folder, "--data", str(local_table))
    assert load_data(local_table, **read_options(inherited.read_settings)).input_shape == (1,)
    explicit = project_settings(folder, "--data", str(local_table), ignore="name")
    with pytest.raises(DataError, match="no column 'name'"):
        load_data(local_table, **read_options(explicit.read_settings))


def test_table_setting_overrides_drop_options_that_do_not_apply(tmp_path: Path) -> None:
    folder = write_project(tmp_path / "study", 'target = "ill"\nmissing = "mean"\nignore = "id, name"')
    local_table = tmp_path / "mine.csv"
    local_table.write_text("age,id,ill\n30,1,no\n40,2,yes\n")
    assert table_setting_overrides(folder, {"data": str(local_table)}) == {"if_present": True}
    assert table_setting_overrides(folder, {"data": str(local_table), "ignore": "age"}) == {}
    assert table_setting_overrides(folder, {"data": "digits"}) == {"target": "", "missing": "refuse", "ignore": ""}
    assert table_setting_overrides(folder, {"rounds": 3}) == {}


def test_simulation_only_settings_are_reported_as_ignored(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = write_project(tmp_path / "study", 'peers = 4\nlr = 0.5\nsplit = "shards:per_peer=2"\nengine = "auto"')
    project_settings(folder)
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert mentions(err, folder, "simulations", "split")
    assert not any(mentions(err, name) for name in ("lr", "engine", "peers"))


def test_local_texts_use_project_vocabulary(tmp_path: Path) -> None:
    notes, words = tmp_path / "notes.txt", tmp_path / "study/words.txt"
    notes.write_text("Der Apfel ist faul.")
    folder = write_project(tmp_path / "study")
    words.write_text("der\napfel\n")
    (folder / "recipe.toml").write_text('data = "../notes.txt:vocabulary=words.txt"')
    assert project_settings(folder, "--data", str(notes)).data == f"{notes}:vocabulary={words}"
    assert project_settings(folder, "--data", f"{notes}:length=9").data == f"{notes}:length=9,vocabulary={words}"
    assert project_settings(folder, "--data", f"{notes}:vocabulary=my.txt").data == f"{notes}:vocabulary=my.txt"
    assert project_settings(folder, "--data", "digits").data == "digits"


def test_is_project_path_distinguishes_paths_from_scenario_names(tmp_path: Path) -> None:
    assert [is_project_path(text) for text in ("voice", "voices/", str(tmp_path), "sweep.toml")] == [
        False,
        True,
        True,
        True,
    ]


@pytest.mark.exhaustive
def test_start_trains_with_project_settings(run: Run) -> None:
    write_project(Path("study"), "rounds = 1\nsteps = 5")
    status, out, err = run("start", "study/", *SINGLE_PEER, "--network", "study", "--json")
    assert status == 0, err
    assert json.loads(out)["rounds"] == 1
    assert "study/data.py:examples: 40 training samples" in err.replace("\n", " ")


@pytest.mark.exhaustive
def test_demo_processes_load_project_code(run: Run) -> None:
    write_project(Path("study"), "rounds = 2\nsteps = 50\npeers = 3")
    status, out, err = run("demo", "study/", "--peers", "2", "--no-page", "--json")
    assert status == 0, err
    summary = json.loads(out)
    assert (summary["peers"], summary["rounds"], summary["accuracy"]["worst"], summary["alone"]["worst"]) == (
        2,
        2,
        1.0,
        1.0,
    )


def test_join_command_uses_copy_of_project() -> None:
    folder = Path("/home/ann/my-project")
    with_project_data = join_command("home", "my-project/data.py:examples", None, "", project=folder)
    assert with_project_data == "p2pfl start my-project/"
    with_local_data = join_command("home", "/home/ann/rows.csv", None, "", project=folder)
    assert with_local_data == "p2pfl start my-project/ --data ITS-OWN-DATA"
    with_partition = join_command("home", "my-project/data.py:examples", (1, 2), "", project=folder)
    assert with_partition == "p2pfl start my-project/ --part 2/2"


def test_join_command_includes_vocabulary() -> None:
    command = join_command("home", "notes:vocabulary=lists/words.txt", None, "")
    assert command == "p2pfl start --data ITS-OWN-DATA:vocabulary=words.txt"


@pytest.mark.parametrize(
    ("kind", "model_spec", "expected"),
    [
        ("table", "my study/model.py:Model", native_quotes("a.safetensors NEW.csv --model 'my study/model.py:Model'")),
        ("image", "cnn", "a.safetensors NEW.png"),
        ("text", "", "a.safetensors 'SOME WORDS'"),
    ],
)
def test_predict_command_matches_input_kind(kind: str, model_spec: str, expected: str) -> None:
    assert predict_command("a.safetensors", kind, model_spec, {}) == native_quotes(f"p2pfl predict {expected}")
    assert predict_command("", kind, model_spec, {}) == predict_command("a.safetensors", None, model_spec, {}) == ""


@pytest.mark.exhaustive
def test_peers_train_with_same_code_in_different_folders(tmp_path: Path) -> None:
    async def run() -> list[float | None]:
        memory, lan = MemoryNetwork(), MemoryLan()
        folders = [write_project(tmp_path / name, size=size) for name, size in (("ann", 1.0), ("bob", 2.0))]
        peers = [
            Peer(
                folder.name,
                f"{folder}/model.py:Model",
                f"{folder}/data.py:examples",
                network="n",
                transport=memory.create_transport(),
                discovery=lambda found, _: MemoryDiscovery(lan, "n", found),
                rounds=2,
                steps=50,
            )
            for folder in folders
        ]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(peer.run()) for peer in peers]
        return [task.result().accuracy for task in tasks]

    assert asyncio.run(run()) == [1.0, 1.0]


@pytest.mark.parametrize("model_spec", [None, "mlp", "other.py:Model"])
def test_code_named_by_another_peer_is_not_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model_spec: str | None
) -> None:
    (tmp_path / "model.py").write_text("raise SystemExit\n")
    monkeypatch.chdir(tmp_path)
    for name in ("model.py:Model", f"{tmp_path}/model.py:Model", "../model.py:Model"):
        with pytest.raises(RecipeError, match=naming("code", "members", "trust")):
            LearnerBuilder("mnist10k", own_model=model_spec)(build_network_recipe({"model": name}))


def test_join_command_names_recipe_file_without_slash(tmp_path):
    (recipe := tmp_path / "recipe.toml").touch()
    command = join_command("home", "a.csv", None, "", None, ["--target", "y"], project=recipe)
    assert command == "p2pfl start recipe.toml --data ITS-OWN-DATA --target y"


def test_private_project_leaves_other_defaults_to_the_network(tmp_path: Path) -> None:
    (tmp_path / "recipe.toml").write_text(to_toml(NetworkRecipe(epsilon=2.0)), encoding="utf-8")
    requested = read_project_with(tmp_path, {}, {}).settings
    replaced_by_live_peers = {"topology", "rounds", "rollback", "common_model"}
    assert requested.keys() - replaced_by_live_peers == {
        "epsilon",
        "delta",
        "clip",
        "dp_unit",
        "model",
        "lr",
        "batch_size",
    }
    assert (requested["topology"], requested["rounds"], requested["common_model"]) == ("ring", 15, False)
