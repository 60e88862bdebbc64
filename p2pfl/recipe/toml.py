"""Reads recipes and sweeps from TOML files, and generates commented templates for them.

A sweep is a recipe in which any setting may be a list, and every combination of values is one run. Its `references` key
lists the baselines to compare the runs with. Error messages include the line number.
"""

import itertools
import math
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.errors import RecipeError
from p2pfl.migrations.settings import complete_settings, is_stored_recipe
from p2pfl.recipe.auto import AUTOMATIC_SETTINGS
from p2pfl.recipe.checks import setting_error
from p2pfl.recipe.from_settings import build_run_recipe, check_attackers, check_value, recipe_to_settings
from p2pfl.recipe.recipe import REFERENCE_ALGORITHMS, NetworkRecipe, Recipe
from p2pfl.recipe.relative_paths import resolve_relative_paths
from p2pfl.recipe.settings import PRIVACY, SETTINGS, settings_in_group
from p2pfl.recipe.size_limits import check_grid_size
from p2pfl.recipe.user_code.loading import register_custom_functions
from p2pfl.setting_references import TOML
from p2pfl.specs import did_you_mean_suffix
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.text_files import InvalidTomlError, TextDecodeError, key_location, parse_toml, read_text, toml_hint
from p2pfl.types import AUTO, Setting

_SWEEP_KEYS = ("references",)
_PRIVACY_SETTINGS = settings_in_group(PRIVACY)  # settings that may appear in a [privacy] table
_COMMAND_LINE_KEYS = ("out", "resume", "name", "part", "peer", "port", "join", "interface")
_PRIVACY_SETTINGS_TEXT = ", ".join(_PRIVACY_SETTINGS)
_COMMENT_WIDTH = 100  # line width of generated comments
_EXAMPLE_GRID: Mapping[str, Sequence[Any]] = {
    "topology": ("ring", "torus", "exponential", "complete"),
    "alpha": (0.1, 10.0),
    "seed": (0, 1, 2),
}


@dataclass(frozen=True)
class Sweep:
    """A parameter sweep, which defines one run for every combination of values in a grid.

    Attributes:
        base: The settings that all runs have in common.
        grid: The values of each setting that varies.
        references: The baselines to run ("alone", "pooled" or "fedavg"). Each baseline runs once for all runs that are
            comparable with it.
    """

    base: Mapping[str, Any]
    grid: Mapping[str, Sequence[Any]] = field(default_factory=dict)
    references: Sequence[str] = ()

    def __len__(self) -> int:
        return math.prod(map(len, self.grid.values()))

    def with_overrides(self, base: Mapping[str, Any], grid: Mapping[str, Any]) -> "Sweep":
        """Return a copy of the sweep with the given base settings and grid values overriding the existing ones.

        Setting `epochs` removes an existing `steps`, and vice versa. Duplicate grid values are dropped, and a single
        value is treated as a one-element list.

        Raises:
            RecipeError: A grid axis is empty, a setting is unknown or has the wrong type, or `epochs` would have no
                effect.
        """
        base = register_custom_functions(base)
        new_axes = {key: normalize_axis(key, values) for key, values in grid.items()}
        overridden = {*base, *new_axes}
        for setting, alternative in (("epochs", "steps"), ("steps", "epochs")):
            if (
                setting in overridden
                and alternative not in overridden
                and any([base.get(setting), *new_axes.get(setting, ())])
            ):
                overridden.add(alternative)
                break
        old_base = {key: value for key, value in self.base.items() if key not in overridden}
        old_axes = {key: normalize_axis(key, values) for key, values in self.grid.items() if key not in overridden}
        new_base = {key: value for key, value in base.items() if key not in new_axes}
        merged = Sweep({**old_base, **new_base}, {**old_axes, **new_axes}, self.references)
        merged.check()
        return merged

    def check(self) -> None:
        """Raise `RecipeError` if the parameter grid is too large or varies a setting that has no effect."""
        check_grid_size(self.grid)
        steps = self.grid.get("steps", [self.base.get("steps", 0)])
        epochs = self.grid.get("epochs", ())
        if any(steps) and any(value != 1 for value in epochs):
            raise setting_error(
                "epochs",
                "varying epochs has no effect, because steps is set and takes precedence. Remove one of the two "
                "settings.",
            )
        check_attackers({**self.base, **self.grid})

    def recipes(self) -> Iterator[Recipe]:
        """Yield the recipe for every combination of compatible settings, with the last setting varying fastest."""
        for values in itertools.product(*self.grid.values()):
            with suppress(RecipeError):
                yield build_run_recipe({**self.base, **dict(zip(self.grid, values, strict=True))})


def read_recipe(path: Path) -> Recipe:
    """Read a recipe from a TOML file, using defaults for the settings that the file omits.

    Raises:
        RecipeError: The file is missing or not valid TOML, or a setting is unknown or has the wrong type. The message
            gives the file, the line and a fix.
    """
    path, text, settings = _read_settings(path)
    lists = [key for key, value in settings.items() if isinstance(value, list)]
    if lists:
        location = key_location(path, text, lists[0])
        raise RecipeError(
            f"{location}{lists[0]} is a list, but a single run needs a single value. Specify one value, or use p2pfl "
            "sweep to run them all."
        )
    _check_keys(path, text, settings, Recipe.__struct_fields__)
    return _build_recipe(path, text, settings)


def read_explicit_settings(path: Path) -> dict[str, Setting]:
    """Return only the settings that a recipe file sets explicitly, or raise `RecipeError` if it is invalid."""
    recipe = read_recipe(path)
    _, _, settings = _read_settings(path)
    return {name: AUTO if value == AUTO else getattr(recipe, name) for name, value in settings.items()}


def states_seed(settings: Mapping[str, Any], recipe: Recipe | Mapping[str, Any] | str | Path | None = None) -> bool:
    """Return whether the user has chosen the seed, so that it may determine the privacy noise.

    Args:
        settings: The settings that the user has given, which override those of `recipe`.
    """
    if "seed" in settings:
        return True
    if isinstance(recipe, str | Path):
        _, _, recipe = _read_settings(Path(recipe))
    return "seed" in without_default_seed(recipe or {})


def without_default_seed(recipe: Recipe | Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a recipe without a seed of 0 that the user may never have chosen.

    A `Recipe` and a stored recipe list all settings, including the default seed.
    """
    if isinstance(recipe, Recipe):
        settings = recipe_to_settings(recipe)
        lists_defaults = True
    else:
        settings = dict(recipe)
        lists_defaults = is_stored_recipe(settings)
    if lists_defaults and settings.get("seed") == 0:
        del settings["seed"]
    return settings


def is_sweep_file(path: Path) -> bool:
    """Return whether a TOML file contains a list, as only a sweep may. Raise `RecipeError` if it cannot be read."""
    _, _, settings = _read_settings(path)
    return any(isinstance(value, list) for value in settings.values())


def read_sweep(path: Path) -> Sweep:
    """Read a parameter sweep from a TOML file. A plain recipe is read as a sweep with one run.

    Raises:
        RecipeError: The file cannot be read, or it contains an invalid setting or value.
    """
    path, text, settings = _read_settings(path)
    _check_keys(path, text, settings, (*Recipe.__struct_fields__, *_SWEEP_KEYS))
    references = settings.pop("references", [])
    if not isinstance(references, list) or any(name not in REFERENCE_ALGORITHMS for name in references):
        location = key_location(path, text, "references")
        raise RecipeError(
            f'{location}references must be a list of any of "alone", "pooled" and "fedavg", got {references!r}'
        )
    register_custom_functions(settings)
    grid = {key: value for key, value in settings.items() if isinstance(value, list)}
    base = {key: value for key, value in without_default_seed(settings).items() if key not in grid}
    for key, values in grid.items():
        if not values:
            raise RecipeError(f"{key_location(path, text, key)}{key} is an empty list. Specify at least one value.")
    plan = Sweep(base, grid, tuple(references))
    with _locate_errors(path, text):
        for key, value in settings.items():
            for item in grid.get(key, [value]):
                check_value(key, item)
        plan.check()
    return plan


def recipe_template(sweep: bool = False) -> str:
    """Return a TOML template for a recipe or sweep that lists every setting with its default and help text."""
    import tomlkit

    defaults = msgspec.structs.asdict(Recipe() if sweep else Recipe(model=AUTO))
    header = (
        "# p2pfl sweep. Any setting may be a list, and each combination is one run. Run: p2pfl sweep THIS-FILE"
        if sweep
        else "# p2pfl recipe. You can delete settings that keep their default. Run: p2pfl simulate THIS-FILE\n"
        '# With model = "auto", p2pfl chooses the settings that are commented out. Uncomment one to fix its value.'
    )
    lines = [header]
    if sweep:
        lines += ["", "# Baselines to compare with: alone, pooled, fedavg. Each runs once for all comparable runs."]
        lines += ['references = ["alone", "pooled"]']
    network = NetworkRecipe.__struct_fields__
    for title, names in (
        ("Settings that all peers must agree on", network),
        ("Simulation settings", [name for name in defaults if name not in network]),
    ):
        lines += ["", f"# {title}"]
        for name in names:
            value = list(_EXAMPLE_GRID[name]) if sweep and name in _EXAMPLE_GRID else defaults[name]
            text = textwrap.wrap(
                SETTINGS[name].about.text,
                _COMMENT_WIDTH,
                initial_indent="# ",
                subsequent_indent="# ",
                break_on_hyphens=False,  # values such as catch-up must stay on one line
            )
            is_automatic = not sweep and name in AUTOMATIC_SETTINGS
            is_unset = not sweep and name == "seed"  # a stated seed would make the privacy noise known
            depends_on_data = name == "lr"  # a stated rate would not be lowered for a table
            prefix = "# " if is_automatic or is_unset or depends_on_data else ""
            lines += ["", *text, prefix + tomlkit.dumps({name: value}).strip()]
    return "\n".join(lines) + "\n"


def normalize_axis(key: str, values: Any) -> list[Any]:
    """Validate the values of one sweep axis, and return them as plain Python values without duplicates."""
    items = [values] if isinstance(values, str) or not isinstance(values, Iterable) else list(values)
    converted = [value.item() if hasattr(value, "item") else value for value in items]
    converted = [str(value) if isinstance(value, Path) else value for value in converted]
    if not converted:
        raise RecipeError(f"the parameter grid has no values for {key}. Specify at least one value.")
    converted = register_custom_functions({key: converted})[key]
    for value in converted:
        check_value(key, value)  # reject invalid values before any run starts
    return list(dict.fromkeys(converted))


def find_recipe_file(path: Path) -> Path:
    """Return `path` if it is not a folder, or else the recipe file in that folder (`RecipeError` if missing)."""
    if not path.is_dir():
        return path
    if not (path / RECIPE_FILE).is_file():
        raise RecipeError(
            f"the folder {path} does not contain a {RECIPE_FILE}. To create one, run: "
            + command_line("recipe new", f"{path}/")
        )
    return path / RECIPE_FILE


def _read_settings(requested_path: Path) -> tuple[Path, str, dict[str, Any]]:
    """Return a recipe file's path, its text, and its settings with relative paths resolved."""
    requested_path = requested_path.expanduser()
    path = find_recipe_file(requested_path)
    try:
        text = read_text(path)
    except OSError as error:
        suggested_path = path if path.suffix else f"{path}/"  # a project folder, whose trailing slash `Path` removed
        raise RecipeError(
            f"cannot read {path}: {error.strerror}. To create it, run: {command_line('recipe new', suggested_path)}"
        ) from error
    except TextDecodeError as error:
        raise RecipeError(f"cannot read {path}: {error}") from error
    try:
        settings = _flatten_privacy_table(path, text, parse_toml(text))
    except InvalidTomlError as error:
        hint = toml_hint(text) or 'each setting must be a line such as alpha = 0.1 or topology = "ring"'
        raise RecipeError(f"{path} is not valid TOML: {error}. Hint: {hint}.") from error
    settings = complete_settings(settings)
    data = settings.get("data")
    if isinstance(data, str) and any(ord(char) < ord(" ") for char in data):  # TOML reads the \t in "C:\temp" as a tab
        raise RecipeError(
            f"{key_location(path, text, 'data')}{toml_hint(text) or 'the data path contains control characters'}"
        )
    return path, text, resolve_relative_paths(path.parent, settings, prefer_folder=requested_path != path)


def _flatten_privacy_table(path: Path, text: str, settings: dict[str, Any]) -> dict[str, Any]:
    """Move the settings in the optional [privacy] table to the top level."""
    table = settings.pop("privacy", {})
    if not isinstance(table, dict):
        raise RecipeError(
            f"{key_location(path, text, 'privacy')}privacy must be a table. Write [privacy] on its own line, followed "
            f"by any of these settings: {_PRIVACY_SETTINGS_TEXT}."
        )
    for key, value in table.items():
        if key not in _PRIVACY_SETTINGS or key in settings:
            problem = "is also set at the top level" if key in settings else "is not a privacy setting"
            raise RecipeError(
                f"{key_location(path, text, key)}{key} in [privacy] {problem}. The table accepts each of these once: "
                f"{_PRIVACY_SETTINGS_TEXT}."
            )
        settings[key] = value
    return settings


def _check_keys(path: Path, text: str, settings: Mapping[str, Any], valid_keys: Sequence[str]) -> None:
    for key, value in settings.items():
        if key not in valid_keys:
            if key in _COMMAND_LINE_KEYS:
                raise RecipeError(
                    f"{key_location(path, text, key)}unknown setting {key!r}. It is not part of a recipe, so pass it "
                    f"to the command as --{key}."
                )
            hint = (
                did_you_mean_suffix(key, valid_keys)
                or ". To create a file that lists all settings, run: p2pfl recipe new FILE"
            )
            raise RecipeError(f"{key_location(path, text, key)}unknown setting {key!r}{hint}")
        if isinstance(value, dict):
            raise RecipeError(
                f"{key_location(path, text, key)}{key} must not be a table. Put settings at the top level or in "
                "[privacy]."
            )


def _build_recipe(path: Path, text: str, settings: Mapping[str, Any]) -> Recipe:
    register_custom_functions(settings)
    with _locate_errors(path, text):
        return build_run_recipe(settings)


@contextmanager
def _locate_errors(path: Path, text: str) -> Iterator[None]:
    """Prefix the message of any `RecipeError` raised in the block with its file and line, and let it name keys."""
    try:
        yield
    except RecipeError as error:
        location = key_location(path, text, error.setting)
        raise RecipeError(f"{location}{TOML.render(str(error))}", setting=error.setting) from error
