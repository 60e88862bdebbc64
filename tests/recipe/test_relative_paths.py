"""Tests that paths relative to a recipe file resolve from any working directory."""

from pathlib import Path

import pytest

from p2pfl.recipe.relative_paths import resolve_relative_paths
from p2pfl.recipe.toml import read_explicit_settings, read_recipe, read_sweep
from p2pfl.specs.dataset_names import BUILTIN_DATASET_NAMES


@pytest.fixture(autouse=True)
def _project_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("study/rows.csv", "study/model.py", "study/photos/a.png", "study/ring", "rows.csv"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("setting", "value", "expected"),
    [
        ("data", "rows.csv", "study/rows.csv"),
        ("data", "photos", "study/photos"),
        ("data", "mnist10k", "mnist10k"),
        ("data", "other.csv", "other.csv"),
        ("data", "/rows.csv", "/rows.csv"),
        ("data", "../rows.csv", "rows.csv"),
        ("data", "rows.csv:text=review", "study/rows.csv:text=review"),
        ("data", "photos:vocabulary=rows.csv,length=9", "study/photos:vocabulary=study/rows.csv,length=9"),
        ("data", "photos:vocabulary=words.txt", "study/photos:vocabulary=words.txt"),
        ("data", "quadratic:noise=1,file=rows.csv", "quadratic:noise=1,file=study/rows.csv"),
        ("data", "quadratic:file=other.npz", "quadratic:file=other.npz"),
        ("model", "model.py:Model", "study/model.py:Model"),
        ("model", "mlp:hidden=64", "mlp:hidden=64"),
        ("topology", "ring", "ring"),
        ("latency", "0.05", "0.05"),
    ],
)
def test_path_next_to_recipe_is_made_relative_to_working_directory(setting: str, value: str, expected: str) -> None:
    assert resolve_relative_paths(Path("study"), {setting: value}, prefer_folder=True) == {setting: expected}


def test_folder_path_never_resolves_to_bare_dataset_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("study")
    assert resolve_relative_paths(Path(), {"data": "photos", "model": "model.py:f"}, prefer_folder=True) == {
        "data": "./photos",
        "model": "model.py:f",
    }


@pytest.mark.parametrize("prefer_folder", [False, True])
def test_builtin_dataset_name_takes_precedence_over_folder(prefer_folder: bool) -> None:
    Path("study/digits").mkdir()
    assert resolve_relative_paths(Path("study"), {"data": "digits"}, prefer_folder=prefer_folder) == {"data": "digits"}
    assert resolve_relative_paths(Path("study"), {"data": "./digits"}, prefer_folder=prefer_folder) == {
        "data": "study/digits"
    }


def test_dataset_names_with_precedence_match_builtin_datasets() -> None:
    from p2pfl.data.sources.builtin import NAMES

    assert {*NAMES} - BUILTIN_DATASET_NAMES == {"heart", "spoken-digits", "chats"}
    assert {*NAMES} >= BUILTIN_DATASET_NAMES


def test_recipe_passed_as_file_prefers_working_directory() -> None:
    Path("study/recipe.toml").write_text('data = "rows.csv"\nmodel = "model.py:f"\n')
    assert (read_recipe(Path("study/recipe.toml")).data, read_recipe(Path("study")).data) == (
        "rows.csv",
        "study/rows.csv",
    )
    assert read_recipe(Path("study/recipe.toml")).model == "study/model.py:f"


def test_sweep_resolves_each_path_in_grid() -> None:
    Path("study/recipe.toml").write_text('data = ["rows.csv", "digits"]\n')
    assert read_sweep(Path("study")).grid == {"data": ["study/rows.csv", "digits"]}


def test_explicit_settings_contain_only_keys_in_file() -> None:
    Path("study/recipe.toml").write_text('rounds = 15\ndata = "rows.csv"\n')
    assert read_explicit_settings(Path("study")) == {"rounds": 15, "data": "study/rows.csv"}
