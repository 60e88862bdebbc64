"""Resolves the relative paths of data, code and topology files in a recipe."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS
from p2pfl.specs import join_names, split_names, split_path
from p2pfl.specs.dataset_names import BUILTIN_DATASET_NAMES

FOLDER_SETTINGS = ("data", "clients")  # settings whose value may be the bare name of a folder
PATH_SETTINGS = (
    *FOLDER_SETTINGS,
    "metrics",
    "preparation",
    "model",
    "topology",
    "latency",
    "bandwidth",
    "network_file",
    *PLUGIN_SETTINGS,
)  # settings whose value may be a file path
VOCABULARY_OPTION = re.compile("(?<=[:,]vocabulary=)[^,]+")
"""Matches the vocabulary file in the spec of a text dataset, such as `notes/:vocabulary=words.txt`."""

FILE_OPTION = re.compile(f"(?<=[:,]file=)[^,]+|(?<=[:,]test=)[^,]+|{VOCABULARY_OPTION.pattern}")
"""Matches any file among the options of a dataset, as in `quadratic:file=functions.npz` or `a9a:test=a9a.t`."""


def resolve_relative_paths(folder: Path, settings: Mapping[str, Any], *, prefer_folder: bool) -> dict[str, Any]:
    """Rewrite paths that are relative to a recipe's folder so that they work from the current directory.

    Args:
        folder: The folder that contains the recipe.
        settings: The settings from the recipe file. In a sweep, some values are lists.
        prefer_folder: Whether a file in `folder` takes precedence over a file of the same name in the current
            directory.
    """
    resolved = dict(settings)
    for key in PATH_SETTINGS:
        value = resolved.get(key)
        if isinstance(value, list):
            resolved[key] = [_resolve_setting(folder, key, item, prefer_folder) for item in value]
        elif value is not None:
            resolved[key] = _resolve_setting(folder, key, value, prefer_folder)
    return resolved


def _resolve_setting(folder: Path, key: str, value: Any, prefer_folder: bool) -> Any:
    """Return a setting's value with the paths in it resolved against `folder`. Any other value stays unchanged."""
    if not isinstance(value, str) or not value or (key not in FOLDER_SETTINGS and "." not in value):
        return value
    if key in ("metrics", "clients") and len(entries := split_names(value)) > 1:
        return join_names(_resolve_setting(folder, key, entry, prefer_folder) for entry in entries)

    name, options = split_path(value)
    if key == "data":  # the options of a dataset may name files too
        options = FILE_OPTION.sub(lambda match: _resolve_path(folder, match[0], prefer_folder) or match[0], options)
        if name in BUILTIN_DATASET_NAMES:
            return name + options
    path = _resolve_path(folder, name, prefer_folder)
    if path is not None and path.isidentifier():
        path = f"./{path}"  # a bare name could be mistaken for a built-in dataset
    return f"{path or name}{options}"


def _resolve_path(folder: Path, name: str, prefer_folder: bool) -> str | None:
    """Return the path of a file in the recipe's folder, or None if it is missing or another file takes precedence."""
    try:
        is_in_recipe_folder = not Path(name).expanduser().is_absolute() and (folder / name).exists()
        is_in_cwd = Path(name).exists()
    except OSError, ValueError:  # not a path, for example a long edge list
        return None
    if not is_in_recipe_folder or (is_in_cwd and not prefer_folder):
        return None
    path = str(folder / name)
    normalized = os.path.normpath(path)  # may be wrong if the folder is a symbolic link
    if Path(normalized).exists() and Path(normalized).samefile(path):
        path = normalized
    return path if folder.is_absolute() else Path(path).as_posix()  # a saved recipe also works on other systems
