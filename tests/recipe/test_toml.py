"""Tests for recipe and sweep files: commented templates, and errors that give the location and the fix."""

import tomllib
from pathlib import Path

import pytest

from p2pfl.errors import RecipeError
from p2pfl.recipe.auto import AUTOMATIC_SETTINGS
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.toml import Sweep, read_recipe, read_sweep, recipe_template
from tests.support.messages import mentions, naming
from tests.support.platforms import NO_SUCH_FILE


def write_recipe(folder: Path, text: str) -> Path:
    file = folder / "recipe.toml"
    file.write_text(text, encoding="utf-8")
    return file


def test_recipe_template_has_defaults_and_documents_every_setting(tmp_path: Path) -> None:
    text = recipe_template()
    assert set(tomllib.loads(text)) == set(Recipe.__struct_fields__) - {*AUTOMATIC_SETTINGS, "seed"}
    assert read_recipe(write_recipe(tmp_path, text)) == Recipe(model="auto")
    assert "number of columns.\n# lr = 0.1\n" in text
    unwrapped = " ".join(text.replace("\n# ", " ").split())
    assert all(f"{entry.about.text} {name} = " in unwrapped for name, entry in SETTINGS.items())


def test_sweep_template_has_parameter_grid_and_baselines(tmp_path: Path) -> None:
    file = write_recipe(tmp_path, recipe_template(sweep=True))
    plan = read_sweep(file)
    assert (set(plan.grid), tuple(plan.references)) == ({"topology", "alpha", "seed"}, ("alone", "pooled"))
    assert len(plan) == 4 * 2 * 3
    assert "lr" not in plan.base  # so that it is fitted to the data
    recipes = list(plan.recipes())
    assert [(r.topology, r.alpha, r.seed) for r in recipes[:4]] == [
        ("ring", 0.1, 0),
        ("ring", 10.0, 0),
        ("ring", 0.1, 1),
        ("ring", 10.0, 1),
    ]


def test_plain_recipe_is_sweep_with_one_run(tmp_path: Path) -> None:
    file = write_recipe(tmp_path, "rounds = 3\n")
    assert list(read_sweep(file).recipes()) == [Recipe(rounds=3)]
    assert len(Sweep({})) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("\n# so\nwheels = 3", ("recipe.toml", "line 3", "setting 'wheels'", "p2pfl recipe new FILE")),
        ("topologi = 'ring'", ("recipe.toml", "line 1", "'topologi'", "mean 'topology'")),
        ("batch-size = 3", ("line 1", "'batch-size'", "mean 'batch_size'")),
        ("rounds = 'five'", ("recipe.toml", "line 1", "rounds", "`int`", "`str`", "'five'")),
        ("seed = 1\nrounds = -5", ("recipe.toml", "line 2", "rounds", "`int` >= 0", "-5")),
        ("engine = 'fast'", ("line 1", "engine", "'fast'", "auto, event, matrix, scalars, ray")),
        ("alpha = [1, 2]", ("recipe.toml", "line 1", "alpha", "list", "one value")),
        ("[ring]\nrounds = 1", ("recipe.toml", "line 1", "setting 'ring'")),
        ("[topology]\nname = 'ring'", ("line 1", "topology", "table", "top level")),
        ("rounds = \n", ("TOML", "line 1, column 10")),
        (
            "alpha = .1",
            ("TOML", "line 1, column 9", "alpha = 0.1"),
        ),
        ("```toml\nrounds = 3\n```", ("line 1", "Markdown")),
        ("rounds = 3\nalpha = 0,5", ("line 2", "decimal comma", "0.5")),
        ('topology = \N{LEFT DOUBLE QUOTATION MARK}ring"', ("line 1", "curly quotes")),
    ],
)
def test_invalid_recipe_error_gives_location_and_fix(tmp_path: Path, text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError) as raised:
        read_recipe(write_recipe(tmp_path, text))
    assert mentions(raised.value, *facts)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("seed = 0\nalpha = [0.1, 'x']", ("recipe.toml", "line 2", "alpha", "`float`", "`str`", "'x'")),
        ("alpha = []", ("recipe.toml", "line 1", "alpha", "empty list")),
        ("references = ['pool']", ("line 1", "references", "['pool']", '"alone", "pooled" and "fedavg"')),
        ("references = 'alone'", ("line 1", "references", "'alone'")),
        ("reference = ['alone']", ("mean 'references'",)),
        ("seed = [0, 1]\nattackers = 2", ("recipe.toml", "line 2", "attackers", "without an attack")),
    ],
)
def test_invalid_sweep_error_gives_location_and_fix(tmp_path: Path, text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError) as raised:
        read_sweep(write_recipe(tmp_path, text))
    assert mentions(raised.value, *facts)


def test_missing_or_undecodable_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(RecipeError, match=naming("none.toml", NO_SUCH_FILE, "p2pfl recipe new")):
        read_recipe(tmp_path / "none.toml")
    with pytest.raises(RecipeError, match=naming("folder", "recipe.toml")):
        read_recipe(tmp_path)
    (tmp_path / "latin.toml").write_bytes(b"rounds = 3\n# f\x81r alle")
    with pytest.raises(RecipeError, match=naming("UTF-8", "latin.toml", "encoding")):
        read_recipe(tmp_path / "latin.toml")


def test_missing_project_error_suggests_recipe_new(tmp_path: Path) -> None:
    with pytest.raises(RecipeError, match=r"p2pfl recipe new .*[/\\]my-project/\"?(?!\S)"):
        read_recipe(tmp_path / "my-project/")


@pytest.mark.parametrize("path", [r"C:\Users\ann\rows.csv", r"C:\temp\new.csv", r"patients\new.csv"])
def test_windows_path_in_double_quotes_is_reported(tmp_path: Path, path: str) -> None:
    with pytest.raises(RecipeError, match=naming("line 2", "Windows", "double quotes")):
        read_recipe(write_recipe(tmp_path, f'rounds = 3\ndata = "{path}"\n'))
    assert read_recipe(write_recipe(tmp_path, f"rounds = 3\ndata = '{path}'\n")).data == path


def test_file_name_preserves_narrow_no_break_space(tmp_path: Path) -> None:
    name = "rows 9.41\N{NARROW NO-BREAK SPACE}PM.csv"
    assert read_recipe(write_recipe(tmp_path, f'data = "{name}"\n')).data == name


def test_privacy_settings_may_be_grouped_in_table(tmp_path: Path) -> None:
    file = tmp_path / "private.toml"
    file.write_text('alpha = 0.5\n[privacy]\nepsilon = 2\nclip = 0.5\ndp_unit = "peer"\n')
    recipe = read_recipe(file)
    assert (recipe.epsilon, recipe.clip, recipe.dp_unit, recipe.alpha) == (2.0, 0.5, "peer", 0.5)
    for text, facts in (
        ("epsilon = 1\n[privacy]\nepsilon = 2\n", ("epsilon", "[privacy]", "also set")),
        ("[privacy]\nrounds = 2\n", ("rounds", "[privacy]", "secure, recover, epsilon")),
        ("privacy = 3\n", ("Write [privacy]",)),
    ):
        file.write_text(text)
        with pytest.raises(RecipeError, match=naming(*facts)):
            read_recipe(file)


def test_command_line_option_in_recipe_is_named(tmp_path):
    (tmp_path / "recipe.toml").write_text('out = "runs"', encoding="utf-8")
    with pytest.raises(RecipeError, match="--out"):
        read_recipe(tmp_path / "recipe.toml")
