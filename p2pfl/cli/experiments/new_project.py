"""Creates a starter project: a folder with a model, data and settings that is ready to run and to edit."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.cli.experiments import project_templates
from p2pfl.errors import UsageError
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.relative_paths import FILE_OPTION, VOCABULARY_OPTION
from p2pfl.specs import join_names, split_path
from p2pfl.specs.dataset_names import BUILTIN_DATASET_NAMES
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.text_files import read_text
from p2pfl.types import AUTO, Setting

if TYPE_CHECKING:
    from p2pfl.data.examples import Data

_VOCABULARY_FILE = "words.txt"
_CUSTOM_MODEL = "model.py:Model"
_MAX_PEERS = 5
_MIN_SAMPLES = 20  # per peer; smaller datasets get fewer peers


@dataclass(frozen=True)
class UserDataset:
    """A dataset provided by the user, with the recipe settings needed to train on it."""

    kind: str  # description for messages, such as "table"
    dataset: "Data"
    settings: Mapping[str, Setting] = field(default_factory=dict)
    ignored_columns: tuple[str, ...] = ()  # ignored columns: names, IDs, dates, long texts and empty columns


def denotes_folder(name: str) -> bool:
    """Return whether an output path denotes a folder: it ends in a slash, is "." or "..", or is an empty folder."""
    path = Path(name).expanduser()
    return name.endswith(("/", os.sep)) or path.name in ("", "..") or (path.is_dir() and not any(path.iterdir()))


def is_local_path(data: str) -> bool:
    """Return whether `data` is an existing file or folder rather than the name of a built-in dataset."""
    return Path(split_path(data)[0]).expanduser().exists()


def write_project(folder: Path, user_data: UserDataset | None, data: str | None, *, force: bool) -> list[Path]:
    """Write the files of a starter project.

    Args:
        folder: Project folder, which is created if needed. Other files in it are left unchanged.
        user_data: The user's dataset, or None to write an example dataset to data.py.
        data: Path or name of the user's dataset.
        force: Whether to overwrite existing project files.

    Returns:
        The paths of the written files.

    Raises:
        UsageError: A file already exists and `force` is false, or a file cannot be written.
    """
    contents = _render_files(folder, user_data, data)
    existing = [name for name in contents if (folder / name).exists()]
    if existing and not force:
        raise UsageError(
            f"{folder} already contains {', '.join(existing)}. Choose another folder, or add --force to overwrite."
        )
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in contents.items():
            (folder / name).write_text(text, encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot write to {folder}: {error.strerror}") from error
    return [folder / name for name in contents]


def load_user_dataset(data: str, settings: Mapping[str, Setting]) -> UserDataset:
    """Load the user's dataset and determine the recipe settings needed to train on it.

    In a table, columns of names, IDs and dates are ignored, and empty cells are filled in.

    Args:
        settings: The settings for reading the data that the user has passed.

    Raises:
        DataError: The data cannot be used for training, or a required target column is not specified.
    """
    from p2pfl.data.sources.load import check_default_model, image_source, load_data
    from p2pfl.data.tables.interpreting.reading import reads_as_table
    from p2pfl.data.tables.usable_options import infer_table_options
    from p2pfl.data.text.reading import parse_text_source

    options, path = read_options(settings), Path(data).expanduser()
    is_table = reads_as_table(data, options)
    if not is_table and parse_text_source(data, options.get("target")) is not None:
        return UserDataset("texts", load_data(data, **options), settings)
    check_default_model({**settings, "data": data})
    is_images = image_source(data, options) is not None
    if is_images or not (is_table and path.exists()):
        return UserDataset("images" if is_images else "data", load_data(data, **options), settings)
    inferred = infer_table_options(path, options)
    dataset, ignored = load_data(data, **(options | inferred)), tuple(inferred.get("ignore", ()))
    assert dataset.train.rows is not None
    added = {"missing": inferred.get("missing"), "ignore": join_names(ignored)}
    added["group"] = next(iter(dataset.train.rows.schema.names("group")), "")
    return UserDataset("table", dataset, {**settings, **{key: value for key, value in added.items() if value}}, ignored)


def _render_example_files(name: str) -> dict[str, str]:
    """Return the files of a project for which the user named no data, so that `data.py` provides example data."""
    settings: dict[str, str | int | float] = {
        "model": _CUSTOM_MODEL,
        "data": "data.py:examples",
        "peers": _MAX_PEERS,
        "topology": "ring",
        "alpha": 0.3,
        "rounds": 20,
        "epochs": 1,
        **project_templates.SUGGESTED_SETTINGS,
    }
    return {
        "model.py": project_templates.MODEL,
        "data.py": project_templates.DATA,
        RECIPE_FILE: project_templates.render_recipe(settings, has_user_data=False),
        "README.md": project_templates.render_readme(name, data_kind="", has_model_file=True),
    }


def _render_files(folder: Path, user_data: UserDataset | None, data: str | None) -> dict[str, str]:
    """Return the contents of each project file, keyed by file name."""
    name = folder.resolve().name
    if user_data is None or data is None:
        return _render_example_files(name)

    sample_count = len(user_data.dataset.train)
    kind = user_data.dataset.preparation.get("kind")
    owners = len(user_data.dataset.holders) if len(user_data.dataset.holders) > 1 else _MAX_PEERS
    peers = max(2, min(_MAX_PEERS, owners, sample_count // _MIN_SAMPLES))
    settings: dict[str, str | int | float] = {
        "model": AUTO,
        "data": _data_path_for_recipe(folder, data),
        **user_data.settings,
    }
    if "preparation" in settings:
        settings["preparation"] = _data_path_for_recipe(folder, str(settings["preparation"]))
    settings |= {"peers": peers, "rounds": AUTO, **project_templates.SUGGESTED_SETTINGS}
    is_built_in = not is_local_path(data)
    vocabulary = VOCABULARY_OPTION.search(data) if kind == "text" else None
    if vocabulary is not None:  # all peers need the same vocabulary, so it is copied into the project
        settings["data"] = VOCABULARY_OPTION.sub(_VOCABULARY_FILE, str(settings["data"]))

    contents = {
        "model.py": project_templates.IMAGE_MODEL if kind == "image" else project_templates.MODEL,
        RECIPE_FILE: project_templates.render_recipe(settings, has_user_data=not is_built_in),
        "README.md": project_templates.render_readme(
            name,
            data_kind=user_data.kind,
            has_model_file=kind != "text",
            is_classification=user_data.dataset.preparation.get("predicts") == "class",
            vocabulary=_VOCABULARY_FILE if vocabulary else "",
            is_built_in=is_built_in,
        ),
    }
    if vocabulary is not None and Path(vocabulary[0]).expanduser().resolve() != (folder / _VOCABULARY_FILE).resolve():
        contents[_VOCABULARY_FILE] = read_text(Path(vocabulary[0]))
    if kind == "text":
        del contents["model.py"]  # text models are too complex for a starter template
    return contents


def _data_path_for_recipe(folder: Path, data: str) -> str:
    """Return the dataset to write into the project's recipe, with the paths of its file and of those in its options."""
    name, options = split_path(data)
    return _path_for_recipe(folder, name) + FILE_OPTION.sub(lambda file: _path_for_recipe(folder, file[0]), options)


def _path_for_recipe(folder: Path, name: str) -> str:
    """Return a path that is relative if it is inside the project's parent folder, so that both can move together."""
    path, project_dir = Path(name).expanduser(), folder.resolve()
    if not path.exists():
        return name  # the name of a built-in dataset
    path = path.resolve()
    if not path.is_relative_to(project_dir.parent) or project_dir.parent == Path(project_dir.anchor):
        return str(path)
    relative = Path(os.path.relpath(path, project_dir)).as_posix()
    return f"{'./' if relative in BUILTIN_DATASET_NAMES else ''}{relative}"
