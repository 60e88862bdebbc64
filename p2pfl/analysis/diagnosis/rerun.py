"""Builds the command that repeats or resumes a run with changed settings."""

import os
from collections.abc import Mapping
from pathlib import Path

from p2pfl.analysis.loading.interface import Measured, is_on_lan
from p2pfl.command_lines import command_line, setting_arguments
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.relative_paths import PATH_SETTINGS
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.user_code.objects import is_in_memory_name
from p2pfl.specs import split_names, split_path
from p2pfl.storage.run_layout import RECIPE_FILE, ROUNDS_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.types import Setting

_EXCLUSIVE = {"steps": "epochs", "epochs": "steps"}  # a command accepts only one of each pair
_NOT_ON_RESUME = ("init", "share_init")


def rerun_command(run: Measured, changes: Mapping[str, Setting]) -> str | None:
    """Return the command that repeats a run with changed settings, or that resumes it if there are no changes.

    The result is None if no command can do that, because the run used Python objects or its files are not here.
    """
    folder: Path | None = getattr(run, "folder", None)
    if folder is None:
        return None
    if (folder / ROUNDS_FILE).exists():
        return _simulate_command(run, folder, changes) if _is_repeatable(run) else None
    if is_on_lan(run):
        return _sweep_command(folder, changes) if changes and _is_repeatable(run) else None
    return _start_command(run.recipe, folder, changes)


def _sweep_command(folder: Path, changes: Mapping[str, Setting]) -> str:
    """Return the command that repeats a run on the LAN, in a new folder beside that of its sweep."""
    sweep = folder.parent if folder.parent.name not in ("", "..") else folder.resolve().parent
    out = f"{sweep}-{folder.resolve().name}"
    return command_line("sweep", folder / RECIPE_FILE, "--on", "lan", *setting_arguments(changes), "--out", out)


def _simulate_command(run: Measured, folder: Path, changes: Mapping[str, Setting]) -> str:
    if not changes:
        return command_line("simulate", "--resume", "--out", folder)
    return command_line("simulate", folder / RECIPE_FILE, *setting_arguments(changes))


def _is_repeatable(run: Measured) -> bool:
    """Return whether the recipe of a simulation or a run on the LAN names all of its inputs, and its files exist."""
    recipe = run.recipe
    values = {name: str(getattr(recipe, name)) for name in PATH_SETTINGS}
    if recipe.data == "own" and (recipe.clients or is_on_lan(run)):
        del values["data"]  # the clients' files are the data, or the machines have it
    if any(value == "own" or is_in_memory_name(value) or value.startswith("__main__:") for value in values.values()):
        return False
    for name, digest in run.summary.get("identity", {}).items():
        if name not in values or (values[name] == SETTINGS[name].default and name != "topology"):
            return False  # an argument of `simulate` that no setting names
        paths = [split_path(entry)[0] for entry in split_names(values[name])[:1]]
        names_file = digest.startswith("file:") or ".py:" in values[name]
        if names_file and not all(Path(path).expanduser().exists() for path in paths):
            return False
    return True


def _start_command(recipe: Recipe, folder: Path, changes: Mapping[str, Setting]) -> str | None:
    """Return the command of the peer that wrote a folder, with changed settings."""
    recorded = RunFolder(folder).read_arguments()
    if recorded is None:
        return None
    continues = set(changes) <= {"rounds"} and (not changes or recipe.lr_schedule == "constant")
    replaced = {*changes, *(_EXCLUSIVE.get(name, "") for name in changes), *(_NOT_ON_RESUME if continues else ())}
    here = f"{Path.cwd()}{os.sep}"
    arguments = [word.removeprefix(here) for name, words in recorded.items() if name not in replaced for word in words]
    resume = ["--resume", "--out", str(folder)] if continues else []
    return command_line("start", *arguments, *setting_arguments(changes), *resume)
