"""Lists the files and environment variables that runs need on another machine: those that their identity covers."""

import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from p2pfl.graphs import named
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.identity.digests import UNKNOWN
from p2pfl.simulation.identity.files import MAX_READ_BYTES, FileHasher, existing_paths, is_absolute, walk_files
from p2pfl.simulation.identity.run import identify
from p2pfl.specs.dataset_names import TORCHVISION_NAMES
from p2pfl.specs.plugins import is_library_file

_TORCHVISION_FOLDER = Path("data")


class NeededInputs:
    """A collector of the inputs of runs.

    Attributes:
        paths: The data files and folders, and the other files that settings, objects or code name.
        sources: The files of the user's code.
        variables: The value of each environment variable that the code may read, or None if it is not set.
    """

    def __init__(self) -> None:
        self.paths: set[Path] = set()
        self.sources: set[Path] = set()
        self.variables: dict[str, str | None] = {}
        self._known: dict[Any, str] = {}

    def add_run(self, recipe: Recipe, objects: Mapping[str, Any]) -> None:
        """Add the inputs of a run."""
        identity = identify(recipe, objects, self._known, lambda: _PathCollector(self))
        if any(digest.startswith(UNKNOWN) for digest in identity.values()):  # the code may import any module
            for folder in {source.parent for source in self.sources}:
                self.paths.update(folder.glob("*.py"))
        if "topology" in identity and not named.is_buildable(recipe.topology):  # a file, which counts by its graph
            self.paths.add(Path(recipe.topology).expanduser())
        if recipe.data.partition(":")[0] in TORCHVISION_NAMES:
            self.paths.add(_TORCHVISION_FOLDER)

    def add_imported_modules(self) -> None:
        """Add the user's modules that this process has imported, and the rest of the packages that they belong to."""
        self.sources.update(imported_user_files().values())
        for package in set(_top_level_packages(self.sources)):
            self.sources.update(file for file in walk_files(package) if file.suffix == ".py")


def imported_user_files() -> dict[str, Path]:
    """Return the file of each imported module that belongs neither to Python nor to an installed package."""
    files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in [*sys.modules.items()]}
    return {
        name: Path(file)
        for name, file in files.items()
        if isinstance(file, str) and not is_library_file(file) and Path(file).is_absolute()
    }


def _top_level_packages(sources: set[Path]) -> Iterator[Path]:
    for folder in {source.parent for source in sources}:
        packages = [each for each in (folder, *folder.parents) if (each / "__init__.py").is_file()]
        yield from packages[-1:]


class _PathCollector(FileHasher):
    """A hasher that collects what it is asked to hash, without reading it.

    Strings in the user's code and objects count only as relative paths. The code would open an absolute path itself,
    and never its copy.
    """

    def __init__(self, needed: NeededInputs) -> None:
        super().__init__()
        self._needed = needed

    def add_folder_of(self, source_file: str) -> None:
        super().add_folder_of(source_file)
        self._needed.sources.add(Path(source_file).absolute())

    def hash_path(self, path: Path) -> str:
        self._needed.paths.add(path)
        return ""

    def hash_named_by_value(self, text: str) -> str:
        return "" if is_absolute(text) else super().hash_named_by_value(text)

    def hash_named_by_constant(self, text: str) -> str:
        return "" if is_absolute(text) else self._hash_matches(text, _small_existing_paths)

    def read_variable(self, name: str) -> str:
        if name.isidentifier():
            self._needed.variables[name] = os.environ.get(name)
        return super().read_variable(name)


def _small_existing_paths(folder: Path, text: str) -> list[Path]:
    """Return the path that a string in the code names, unless it is large, because the match may be a coincidence."""
    paths = existing_paths(folder, text)
    size = 0
    for path in paths:
        for file in walk_files(path) if path.is_dir() else [path]:
            size += file.stat().st_size
            if size > MAX_READ_BYTES:
                return []
    return paths
