"""Tells the settings that the user has set from those that have their default."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from p2pfl.recipe.recipe import Recipe, RecipeWithDefaultClip, RecipeWithDefaultLr
from p2pfl.recipe.toml import read_explicit_settings
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder

type RecipeSource = Recipe | Mapping[str, Any] | str | Path | None


def saved_defaults(recipe: RecipeSource, settings: Mapping[str, Any], folder: Path | None) -> dict[str, Any]:
    """Return what the run to resume has used for the unset settings whose defaults depend on its data or release."""
    if folder is None or not (folder / RECIPE_FILE).exists():
        return {}
    saved = RunFolder(folder).read_settings()
    names = saved.keys() & {"lr", "clip", "fair_baselines", "reading_version"}
    return {name: saved[name] for name in names if not is_set(name, recipe, settings)}


def is_set(name: str, recipe: RecipeSource, settings: Collection[str] = ()) -> bool:
    """Return whether the user has set a setting. A `Recipe` sets all of them."""
    if name in settings:
        return True
    if isinstance(recipe, str | Path):
        return name in read_explicit_settings(Path(recipe))
    if isinstance(recipe, Recipe):
        marker = {"lr": RecipeWithDefaultLr, "clip": RecipeWithDefaultClip}.get(name)
        return marker is None or not isinstance(recipe, marker)
    return name in (recipe or {})
