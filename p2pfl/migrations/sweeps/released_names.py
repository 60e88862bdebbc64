"""Computes the hash by which releases up to 0.2.1 named the folder of a sweep's run, so that it is found again."""

import hashlib
import inspect
from collections.abc import Callable
from pathlib import Path

from p2pfl.migrations.code_digests import hash_function_code
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS
from p2pfl.specs import is_file_function_reference, plugins, split_names, split_path

_CHUNK_BYTES = 1 << 20


def hash_path(path: Path) -> str:
    """Return a 32-digit hex hash of a file's contents, or of the names and contents of all files in a folder.

    Raises:
        OSError: A file cannot be read.
    """
    digest = hashlib.blake2b(digest_size=16)
    for file in sorted(path.rglob("*")) if path.is_dir() else [path]:
        if file.is_file():
            digest.update(f"{file.relative_to(path)};{file.stat().st_size};".encode())
            with file.open("rb") as opened:
                while chunk := opened.read(_CHUNK_BYTES):
                    digest.update(chunk)
    return digest.hexdigest()


def released_hash(recipe: Recipe, digest: Callable[[Path], str]) -> str:
    """Return the hash of a recipe, its data and topology files, and all code beside its functions."""
    code = [text for text in (recipe.model, *split_names(recipe.metrics)) if is_file_function_reference(text)]
    specs = (recipe.topology, recipe.data, *code)
    contents = [_hash_named_files(text, digest) for text in specs]
    contents += filter(None, (_hash_custom_function(getattr(recipe, key), digest) for key in PLUGIN_SETTINGS))
    if not any(contents):
        return recipe.fingerprint
    return hashlib.blake2b(";".join([recipe.fingerprint, *contents]).encode(), digest_size=16).hexdigest()


def _hash_named_files(text: str, digest: Callable[[Path], str]) -> str:
    path = Path(text).expanduser()
    try:
        if path.exists():
            return digest(path)
        path = Path(split_path(text)[0]).expanduser()  # as in reviews.csv:text=review or data.py:examples
        files = (
            _code_and_referenced_files(path.parent)
            if is_file_function_reference(text)
            else [path]
            if path.exists()
            else []
        )
        return "".join(map(digest, files))
    except OSError:
        return ""  # either a long inline topology, or an unreadable file that the run will report


def _hash_custom_function(text: str, digest: Callable[[Path], str]) -> str:
    """Return a hash of the custom function that a setting names, or "" if the setting is built in."""
    parsed = plugins.split_function_spec(text)
    if parsed is None:
        return ""
    function = plugins.get_function("", parsed[0])
    if plugins.was_passed_as_object(parsed[0]):
        return hash_function_code(function)
    file = inspect.getsourcefile(inspect.unwrap(function))
    return _hash_named_files(parsed[0] if is_file_function_reference(parsed[0]) else file or "", digest)


def _code_and_referenced_files(folder: Path) -> list[Path]:
    """Return the Python files in a folder and its direct subfolders, plus the adjacent files that they mention."""
    code = sorted([*folder.glob("*.py"), *folder.glob("*/*.py")])
    text = "".join(file.read_text(encoding="utf-8", errors="replace") for file in code)
    return code + [
        file for file in sorted(folder.iterdir()) if file not in code and file.is_file() and file.name in text
    ]
