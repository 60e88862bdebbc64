"""Tests that `p2pfl recipe new my-project/` creates a runnable project from example data or the user's data."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from p2pfl.cli.experiments.project_templates import render_recipe
from tests.support.messages import line_mentions, mentions
from tests.support.shell import native_quotes

Run = Callable[..., tuple[int, str, str]]

ROWS = [(1000 + i, f"Ann Lee {i}", 150 + i % 50, "" if i % 9 == 0 else i % 7, "yes" if i % 50 > 25 else "no")
        for i in range(120)]  # fmt: skip


def write_table(file: Path) -> Path:
    lines = [";".join(map(str, row)) for row in [("id", "Name", "height", "visits", "ill"), *ROWS]]
    file.write_text("\n".join(lines) + "\n")
    return file


def write_images(folder: Path) -> Path:
    from PIL import Image

    random = np.random.default_rng(0)
    for name, brightness in (("dark", 0), ("bright", 150)):
        (folder / name).mkdir(parents=True)
        for number in range(30):
            pixels = random.integers(brightness, brightness + 100, (12, 10, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / name / f"{number}.png")
    return folder


@pytest.mark.exhaustive
def test_example_project_runs_from_outside_and_inside_its_folder(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    status, out, err = run("recipe", "new", "my-project/")
    assert (status, err) == (0, "")
    assert out.endswith("Next:\n  p2pfl simulate my-project/\n")
    assert {file.name for file in Path("my-project").iterdir()} == {"model.py", "data.py", "recipe.toml", "README.md"}
    listed = re.findall(r"^\| `(.+?)` \|", Path("my-project/README.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert listed == ["model.py", "data.py", "recipe.toml"]
    _, out, _ = run("simulate", "my-project/", "--rounds", "8", "--workers", "1", "--out", "runs/outside", "--json")
    assert json.loads(out)["accuracy"]["mean"] > 0.75  # chance level is one third
    monkeypatch.chdir("my-project")
    status, out, err = run("simulate", ".", "--rounds", "1", "--workers", "1", "--json")
    assert (status, json.loads(out)["peers"]) == (0, 5), err
    assert [folder.parts[0] for folder in Path().glob("runs/*")] == ["runs"]


@pytest.mark.exhaustive
def test_table_project_handles_missing_values_and_name_columns(run: Run) -> None:
    write_table(Path("my patients.csv"))
    status, out, err = run("recipe", "new", "study/", "--data", "my patients.csv", "--target", "ill")
    assert (status, err) == (0, "")
    assert line_mentions(out, "Ignored columns", "id, Name")
    recipe = tomllib.loads(Path("study/recipe.toml").read_text(encoding="utf-8"))
    assert [recipe[key] for key in ("data", "target", "missing", "ignore")] == [
        "../my patients.csv",
        "ill",
        "mean",
        "id,Name",
    ]
    assert not Path("study/data.py").exists()
    status, out, err = run("simulate", "study/", "--workers", "1", "--json")
    assert json.loads(out)["accuracy"]["mean"] > 0.9, err


@pytest.mark.exhaustive
def test_image_folder_project_runs_without_edits(run: Run) -> None:
    write_images(Path("photos"))
    assert run("recipe", "new", "study/", "--data", "photos")[0] == 0
    assert "Conv2d" in Path("study/model.py").read_text(encoding="utf-8")
    _, out, err = run("simulate", "study/", "--rounds", "4", "--workers", "1", "--json")
    assert json.loads(out)["accuracy"]["mean"] > 0.8, err


def test_builtin_dataset_project_is_partitioned_across_machines(run: Run) -> None:
    status, out, _ = run("recipe", "new", "study/", "--data", "digits")
    assert (status, "not copied" in out) == (0, False)
    assert "p2pfl start . --part 2/2 --join CODE" in Path("study/README.md").read_text(encoding="utf-8")
    assert line_mentions(Path("study/recipe.toml").read_text(encoding="utf-8"), 'data = "digits"', "built-in dataset")


@pytest.mark.exhaustive
def test_text_project_uses_one_peer_per_writer(run: Run) -> None:
    Path("notes").mkdir()
    for name, verb in (("ann", "picks"), ("ben", "eats")):
        Path(f"notes/{name}.txt").write_text("\n".join(f"She {verb} the red {day} apples." for day in range(30)))
    assert run("recipe", "new", "study/", "--data", "notes")[0] == 0
    assert {file.name for file in Path("study").iterdir()} == {"recipe.toml", "README.md"}
    recipe = tomllib.loads(Path("study/recipe.toml").read_text(encoding="utf-8"))
    assert (recipe["model"], recipe["data"], recipe["peers"]) == ("auto", "../notes", 2)
    status, out, err = run("simulate", "study/", "--rounds", "1", "--epochs", "1", "--workers", "1", "--json")
    assert (status, json.loads(out)["peers"]) == (0, 2), err


@pytest.mark.exhaustive
def test_vocabulary_is_copied_into_project(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    for kind, sentence in (("good", "Der Apfel ist süß"), ("bad", "Der Apfel ist faul")):
        Path("berichte", kind).mkdir(parents=True)
        for number in range(30):
            Path("berichte", kind, f"{number}.txt").write_text(f"{sentence}.", encoding="utf-8")
    Path("liste.txt").write_text("der\napfel\nist\nsüß\nfaul\n", encoding="utf-8")
    assert run("recipe", "new", "study/", "--data", "berichte/:vocabulary=liste.txt")[0] == 0
    assert (
        tomllib.loads(Path("study/recipe.toml").read_text(encoding="utf-8"))["data"]
        == "../berichte:vocabulary=words.txt"
    )
    readme = Path("study/README.md").read_text(encoding="utf-8")
    assert "| `words.txt` |" in readme
    assert native_quotes("runs/RUN-FOLDER 'A TEXT'\n") in readme
    Path("liste.txt").unlink()
    monkeypatch.chdir("study")
    status, out, err = run("simulate", ".", "--rounds", "1", "--epochs", "1", "--workers", "1", "--json")
    assert (status, json.loads(out)["peers"]) == (0, 2), err


@pytest.mark.exhaustive
def test_generated_code_passes_ruff_and_mypy(run: Run) -> None:
    run("recipe", "new", "example/")
    write_images(Path("photos"))
    run("recipe", "new", "pictures/", "--data", "photos")
    shutil.move("pictures/model.py", "example/pictures.py")
    for check in (
        ["ruff", "check", "--isolated"],
        ["ruff", "format", "--isolated", "--check"],
        ["mypy", "--config-file=", "--follow-imports=skip"],
    ):
        result = subprocess.run([sys.executable, "-m", *check, "example"], capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (("s/", "--data", "rows.csv"), ("predict", "rows.csv", "id, Name, height, visits, ill")),
        (("s/", "--data", "rows.csv", "--target", "il"), ("'il'", "'ill'", "rows.csv")),
        (("s/", "--data", "row.csv", "--target", "ill"), ("does not exist",)),
        (("s/", "--target", "ill"), ("--target", "--data")),
        (("s", "--data", "rows.csv"), ("slash", "s/")),
        (("s/", "--sweep"), ("--sweep", "single file")),
        (("full",), ("folder", "slash", "full/")),
        (("full/",), ("full", "model.py", "--force")),
    ],
)
def test_invalid_arguments_are_rejected_and_nothing_is_written(
    run: Run, arguments: tuple[str, ...], facts: tuple[str, ...]
) -> None:
    write_table(Path("rows.csv"))
    Path("full").mkdir()
    Path("full/model.py").write_text("mine")
    status, _, err = run("recipe", "new", *arguments)
    assert (status, mentions(err, *facts)) == (2, True), err
    assert not Path("s").exists()
    assert {file.name for file in Path("full").iterdir()} == {"model.py"}


@pytest.mark.slow
def test_project_can_be_created_in_existing_folder(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("empty").mkdir()
    assert run("recipe", "new", "empty")[0] == 0
    assert Path("empty/model.py").exists()
    Path("full").mkdir()
    write_table(Path("full/rows.csv"))
    monkeypatch.chdir("full")
    assert run("recipe", "new", ".", "--data", "rows.csv", "--target", "ill")[0] == 0
    assert tomllib.loads(Path("recipe.toml").read_text(encoding="utf-8"))["data"] == "rows.csv"
    assert "# full\n" in Path("README.md").read_text(encoding="utf-8")
    assert run("recipe", "new", ".", "--force")[0] == 0
    assert Path("data.py").exists()


def test_windows_path_round_trips_through_recipe() -> None:
    text = render_recipe({"data": r"C:\Users\ann\rows.csv"}, has_user_data=True)
    assert tomllib.loads(text) == {"data": r"C:\Users\ann\rows.csv"}


@pytest.mark.slow
def test_error_in_project_code_reports_file_and_line(run: Run) -> None:
    run("recipe", "new", "study/")
    code = Path("study/data.py")
    code.write_text(code.read_text(encoding="utf-8").replace("random.uniform(", "random.unifrom("), encoding="utf-8")
    status, _, err = run("simulate", "study/")
    assert (status, err.count("\n")) == (2, 1)
    assert mentions(err, f"study{os.sep}data.py, line 14", "AttributeError", "'unifrom'")
    run("recipe", "new", "study/", "--force")
    code = Path("study/model.py")
    code.write_text(
        code.read_text(encoding="utf-8").replace("self.layers(inputs)", "self.layers(inputs[:, 1:])"), encoding="utf-8"
    )
    status, _, err = run("simulate", "study/")
    assert (status, mentions(err, f"study{os.sep}model.py, line 20", "batch")) == (2, True), err


@pytest.mark.exhaustive
def test_sweep_and_recipe_check_accept_project_folder(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    run("recipe", "new", "study/")
    monkeypatch.chdir("study")
    status, out, err = run("recipe", "check", ".", "--json")
    assert (status, json.loads(out)["peers"]) == (0, 5), err
    status, out, err = run("sweep", ".", "--grid", "rounds=1", "--at-once", "1", "--json")
    assert (status, json.loads(out)["results"]) == (0, "runs/study/results.csv"), err
