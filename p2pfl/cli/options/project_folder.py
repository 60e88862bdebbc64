"""Reads a project folder for commands that run live peers, and applies command-line overrides."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pfl.cli.options.recipe_flags import Settings
from p2pfl.recipe.auto import AUTOMATIC_SETTINGS, PEER_DEFAULTS, is_auto
from p2pfl.recipe.read_options import READ_SETTINGS
from p2pfl.recipe.relative_paths import VOCABULARY_OPTION
from p2pfl.recipe.settings import SETTINGS, NetworkSettings
from p2pfl.specs import split_names, split_path
from p2pfl.types import Setting

ProjectFolderArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="PROJECT",
        help="Project folder created by p2pfl recipe new. Flags override its settings.",
        show_default=False,
    ),
]
_PRIVATE_RUN_SETTINGS = ("delta", "clip", "dp_unit")  # a peer with noise never adopts these
_EVALUATION_SETTINGS = ("metrics", "validation", "keep")
_LIVE_SETTINGS = {"data", "peers", *READ_SETTINGS, *_EVALUATION_SETTINGS, *NetworkSettings.__struct_fields__}


@dataclass(frozen=True)
class ProjectSettings:
    """The data and training settings of a project folder.

    Attributes:
        data: A dataset name, file, folder or function, as for --data.
        read_settings: The settings that control how the data file is read.
        peers: The number of peers in a simulation or demo.
        settings: The network-wide recipe settings that the project sets.
        metrics: The custom metric functions, as for --metrics.
        validation: The fraction of the data used for validation, as for --validation.
        keep: The models to keep, as for --keep.
    """

    data: str
    read_settings: Settings
    peers: int
    settings: Settings
    metrics: list[str]
    validation: float
    keep: list[str]


def is_project_path(text: str) -> bool:
    """Return whether an argument is a path to a project folder or TOML settings file, rather than a name."""
    path = Path(text).expanduser()
    return text.endswith(("/", os.sep)) or path.is_dir() or path.suffix == ".toml"


def read_project(
    folder: Path, context: typer.Context, settings: Mapping[str, Setting], read_settings: Mapping[str, Setting]
) -> ProjectSettings:
    """Read the settings of a project folder, and override them with the command-line options.

    Args:
        folder: A folder that contains a recipe.toml, or the path of such a file.
        context: The command's Typer context, which provides the data and peer options that the user passed.
        settings: The recipe settings passed on the command line.
        read_settings: The settings for reading the data file that were passed on the command line.

    Raises:
        RecipeError: The recipe is missing or invalid.
    """
    overrides: dict[str, Any] = dict(read_settings)
    for name in ("data", "peers"):
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            overrides[name] = context.params[name]
    return read_project_with(folder, settings, overrides)


def read_project_with(folder: Path, settings: Mapping[str, Setting], overrides: dict[str, Any]) -> ProjectSettings:
    """Read a project like `read_project`. `overrides` has the typed data, peers and settings for reading the data."""
    from p2pfl.recipe.size_limits import peek_settings

    peek_settings(folder, settings)  # rejects excessive sizes before the imports below load PyTorch
    from p2pfl.recipe.recipe import Recipe
    from p2pfl.recipe.toml import read_explicit_settings

    project_settings = read_explicit_settings(folder)
    overrides |= table_setting_overrides(folder, overrides)
    if "data" in overrides:
        overrides["data"] = _with_vocabulary(overrides["data"], str(project_settings.get("data", "")))
    defaults = Recipe()
    if unused := [
        name
        for name, value in project_settings.items()
        if name not in _LIVE_SETTINGS and value != getattr(defaults, name)
    ]:
        typer.echo(
            f"p2pfl: ignoring the settings in {folder} that only apply to simulations: {', '.join(unused)}", err=True
        )
    resolved: dict[str, Any] = {"data": defaults.data, "peers": defaults.peers, **project_settings, **overrides}
    return ProjectSettings(
        data=resolved["data"],
        read_settings={name: resolved[name] for name in READ_SETTINGS if name in resolved},
        peers=resolved["peers"],
        settings={**_network_settings(project_settings, settings), **settings},
        metrics=split_names(str(project_settings.get("metrics", ""))),
        validation=float(project_settings.get("validation", 0.0)),
        keep=split_names(str(project_settings.get("keep", ""))),
    )


def table_setting_overrides(recipe: Path, overrides: Mapping[str, Setting]) -> Settings:
    """Return the changes to a recipe's table settings that are needed when --data replaces the recipe's data.

    Raises:
        RecipeError: The recipe is invalid.
    """
    from p2pfl.data.tables.parsing.decoding import is_table
    from p2pfl.recipe.toml import read_explicit_settings

    if "data" not in overrides:
        return {}
    project_settings = read_explicit_settings(recipe)
    inherited = [name for name in READ_SETTINGS if name in project_settings and name not in overrides]
    if not is_table(split_path(str(overrides["data"]))[0], overrides.get("target") or project_settings.get("target")):
        is_folder = Path(str(overrides["data"])).expanduser().is_dir()
        return {name: SETTINGS[name].default for name in inherited if not (is_folder and name == "image_size")}
    # Another site's table may not have all the columns that the project excludes.
    return {"if_present": True} if {"ignore", "group"} & {*inherited} else {}


def _with_vocabulary(data: str, project_data: str) -> str:
    """Add the project's vocabulary to a text data source that has none, because all peers need the same one."""
    from p2pfl.data.text.reading import parse_text_source

    vocabulary_match = VOCABULARY_OPTION.search(split_path(project_data)[1])
    texts = parse_text_source(data) if vocabulary_match else None
    if vocabulary_match is None or texts is None or texts.vocabulary:
        return data
    return f"{data}{',' if split_path(data)[1] else ':'}vocabulary={vocabulary_match[0]}"


def _network_settings(project_settings: Mapping[str, Setting], overrides: Mapping[str, Setting]) -> Settings:
    """Return the project's network-wide settings without default values, so that other peers can set those."""
    from p2pfl.recipe.from_settings import dependent_defaults

    combined = {**project_settings, **overrides}
    requested_anyway = {*dependent_defaults(combined), *PEER_DEFAULTS}  # the stated value overrides another default
    if is_auto(combined.get("model")):
        requested_anyway.update(AUTOMATIC_SETTINGS)
    if project_settings.get("epsilon") or project_settings.get("noise"):
        requested_anyway.update(_PRIVATE_RUN_SETTINGS)
    settings = {}
    for name, value in project_settings.items():
        is_requested = value != SETTINGS[name].default or name in requested_anyway
        if name in NetworkSettings.__struct_fields__ and is_requested:
            settings[name] = value
    if "epochs" in overrides:
        settings.pop("steps", None)
    elif overrides.get("steps"):
        settings.pop("epochs", None)
    return settings
