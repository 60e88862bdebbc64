"""Decides whether the seed of a simulation may determine its privacy noise, which anyone could then compute."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.errors import DataError
from p2pfl.events import Started
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.toml import find_recipe_file, states_seed
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder

_DATA_SETTINGS = ("data", "clients")


def may_seed_noise(given: Mapping[str, Any], recipe: Recipe | Mapping[str, Any] | str | Path | None) -> bool:
    """Return whether the user has chosen the seed, or repeats a simulation whose noise came from its seed.

    Args:
        given: The settings and objects that override those of `recipe`.
    """
    if states_seed(given, recipe):
        return True
    has_other_data = any(name in given for name in (*_DATA_SETTINGS, "train"))
    if has_other_data or not isinstance(recipe, str | Path):
        return False
    file = find_recipe_file(Path(recipe).expanduser())
    return file.name == RECIPE_FILE and _had_seeded_noise(RunFolder(file.parent))


def _had_seeded_noise(folder: RunFolder) -> bool:
    """Return whether a folder's simulation drew noise from the seed in its recipe, for the data that it names.

    The user may have edited the recipe since, so the events decide what has run.
    """
    if not folder.has_events:
        return False
    try:
        stored = folder.read_settings()
        starts = [event.settings for event in folder.read_events() if isinstance(event, Started)]
    except DataError:
        return False
    if not starts or "seed" not in stored or "peers" not in stored:  # the noise was secret, or the run was live
        return False
    started = starts[0]  # the event of the whole simulation precedes those of its peers
    has_same_data = all(started.get(name, "") == stored[name] for name in _DATA_SETTINGS)
    return has_same_data and bool(started.get("epsilon") or started.get("noise"))
