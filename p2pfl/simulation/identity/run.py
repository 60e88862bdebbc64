"""Derives the identity of a run: one digest for each input that its settings only name, or that is a Python object.

Two runs are the same if their settings and their identities are equal, and the inputs in `observed` are too. See
`digests` for the format.
"""

import re
import sys
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from p2pfl.data.sources.builtin import NAMES
from p2pfl.data.sources.load import image_source
from p2pfl.errors import P2pflError
from p2pfl.graphs import named
from p2pfl.graphs.schedule import Schedule
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.relative_paths import FOLDER_SETTINGS, PATH_SETTINGS
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.topology_files import TopologyLike, list_files, load_schedule
from p2pfl.recipe.user_code.loading import import_user_function
from p2pfl.runtime.input_paths import find_copy, input_path
from p2pfl.runtime.opened_files import watch_calls
from p2pfl.simulation.identity.code import ObjectHasher, Unidentifiable, hash_source
from p2pfl.simulation.identity.digests import FILE, GRAPH, OBJECT, UNKNOWN, WEIGHTS, Identity
from p2pfl.simulation.identity.files import FileHasher, hash_parts
from p2pfl.specs import plugins, split_names, split_path

DATA_ARGUMENTS = ("train", "test", "clients")
_OPTION_VALUE = re.compile(r"[=+]([^,+]+)")  # finds a, b and c in "x=a,y=b+c"
_DOT_OR_SLASH = re.compile(r"[./\\]")
_COMPARED_ROUNDS = 4  # rounds that identify a topology that is resampled every round


@dataclass(frozen=True)
class _RunInput:
    """An input of a run whose digest has not been computed yet."""

    source: str | int  # the text of a setting or the id of an object, under which the digest is cached
    compute_digest: Callable[[], str]


def identify(
    recipe: Recipe,
    objects: Mapping[str, Any],
    known: dict[Any, str] | None = None,
    hasher: Callable[[], FileHasher] = FileHasher,
) -> Identity:
    """Return the identity of a run. Settings that fully define their input, such as `ring`, have no entry.

    Args:
        objects: The arguments of `simulate` that are Python objects, by name.
        known: A cache of digests, which this call extends. It is valid while files and objects stay unchanged.
        hasher: Creates the file hasher for each input.
    """
    if known is None:
        known = {}
    inputs = _setting_inputs(recipe, hasher) | _object_inputs(objects, hasher)
    identity = {}
    for key, run_input in inputs.items():
        cache_key = (key, run_input.source)
        if cache_key not in known:
            known[cache_key] = _digest_or_reason(run_input.compute_digest)
        if known[cache_key]:
            identity[key] = known[cache_key]
    return dict(sorted(identity.items()))


def _setting_inputs(recipe: Recipe, hasher: Callable[[], FileHasher]) -> dict[str, _RunInput]:
    """Return an input for each setting that can name a file or function, and that asks for something."""
    inputs = {}
    for key in PATH_SETTINGS:
        text = getattr(recipe, key)
        if text != SETTINGS[key].neutral:
            inputs[key] = _RunInput(text, partial(_identify_setting, key, text, recipe, hasher))
    return inputs


def _object_inputs(objects: Mapping[str, Any], hasher: Callable[[], FileHasher]) -> dict[str, _RunInput]:
    """Return an input for each Python object. A module has two: "model" without its weights, and `WEIGHTS` with."""
    inputs = {}
    for key, value in objects.items():
        if key == "topology":
            inputs[key] = _RunInput(id(value), partial(_identify_graph, value))
        else:
            is_data = key in DATA_ARGUMENTS and not callable(value)
            inputs[key] = _RunInput(id(value), partial(identify_object, value, is_data=is_data, hasher=hasher))
    model = objects.get("model")
    if isinstance(model, nn.Module):
        inputs["model"] = _RunInput(id(model), partial(identify_object, model, weights=False, hasher=hasher))
        inputs[WEIGHTS] = _RunInput(id(model), partial(identify_object, model, weights=True, hasher=hasher))
    return inputs


def identify_object(
    value: object, *, weights: bool = True, is_data: bool = False, hasher: Callable[[], FileHasher] = FileHasher
) -> str:
    """Return the digest of a Python object.

    Args:
        weights: Whether tensors count by their values, and not only by their shapes.
        is_data: Whether the files at the object's paths count. A Dataset may read them in other processes.
    """
    files = hasher()
    files.follows_values = is_data
    hash_object = ObjectHasher(files, reads_tensors=weights)
    return _digest_or_reason(lambda: OBJECT + hash_parts([hash_object(value)]))


def is_stored(digest: str) -> bool:
    """Return whether a digest covers a file or a graph, which unlike an object has no state that a run may change."""
    return digest.startswith((FILE, GRAPH))


def _digest_or_reason(compute_digest: Callable[[], str]) -> str:
    """Return the computed digest or, if computing it fails, an `UNKNOWN` digest with the reason."""
    try:
        return compute_digest()
    except Unidentifiable as error:
        return f"{UNKNOWN}{error}"
    except Exception as error:  # inspecting an object runs the user's code, and must never prevent a run
        return f"{UNKNOWN}inspecting it failed with {type(error).__name__}"


def _identify_graph(topology: TopologyLike) -> str:
    """Return the digest of a topology's graphs over one period, or over the first rounds if it has no period."""
    with warnings.catch_warnings(action="ignore"):  # the run repeats them
        schedule: Schedule = load_schedule(topology)
    graphs = map(schedule.at, range(schedule.period or _COMPARED_ROUNDS))
    return GRAPH + hash_parts(
        (graph.nodes, graph.directed, graph.pairs.tolist(), graph.weights, graph.labels) for graph in graphs
    )


def _identify_setting(key: str, text: str, recipe: Recipe, hasher: Callable[[], FileHasher]) -> str:
    """Return the digest of the functions and files that a setting names, or "" if it names none."""
    if key == "topology" and not named.is_buildable(text):  # a file, as opposed to a name such as "ring"
        return _identify_topology_file(text)
    files = hasher()
    kind = FILE
    hashes = []
    is_list = SETTINGS[key].about.listed and not plugins.split_function_spec(text)
    entries = split_names(text) if is_list else [text]
    for entry in entries:
        function, options = plugins.split_function_spec(entry) or ("", entry)
        if plugins.was_passed_as_object(function):
            kind = OBJECT  # the digest's prefix, which shows that a run may change this input's state
            hash_object = ObjectHasher(files)
            hashes.append(hash_object(plugins.get_function(key, function)))
        elif function:
            hashes.append(_hash_function(function, files))
        for path in _possible_paths(key, entry, options, is_function=bool(function)):
            hashes.append(files.hash_named(path))
        is_data_file = key in FOLDER_SETTINGS and not function and find_copy(Path(entry)).is_file()
        if is_data_file:  # it may be a table with the paths of images
            hashes.extend(_hash_listed_images(entry, recipe, files))
    found = [each for each in hashes if each]
    return kind + hash_parts(found) if found else ""


def _identify_topology_file(name: str) -> str:
    """Return the digest of the user's topology file, or "" if the file comes with p2pfl or cannot be loaded."""
    try:
        return "" if name in list_files() else _identify_graph(name)
    except P2pflError:  # the run reports the error
        return ""


def _possible_paths(key: str, entry: str, options: str, *, is_function: bool) -> list[str]:
    """Return the distinct parts of one entry of the setting `key` that may name a file or folder.

    These are the values of its options and, unless it is a function, the entry itself with and without its options.
    """
    candidates: list[str] = _OPTION_VALUE.findall(options)
    if not is_function:
        without_options = split_path(entry)[0]
        candidates += [entry, without_options]
    distinct = list(dict.fromkeys(candidates))
    is_built_in_dataset = entry in NAMES
    if key in FOLDER_SETTINGS and not is_built_in_dataset:
        return distinct
    # Elsewhere, a plain word such as "mlp" is a built-in name, even if a folder has the same name.
    return [candidate for candidate in distinct if _DOT_OR_SLASH.search(candidate)]


def _hash_listed_images(table: str, recipe: Recipe, files: FileHasher) -> list[str]:
    """Return the hashes of the image files that a table lists, or [] if it lists none or cannot be read."""
    with suppress(P2pflError):
        options = read_options({name: getattr(recipe, name) for name in SETTINGS})
        images = image_source(table, options)
        if images:
            return [files.hash_path(file) for file in images.files]
    return []


def _hash_function(reference: str, files: FileHasher) -> str:
    """Return the hash of the function `file.py:name` or `module:name`, or "" if it is a library's or fails to load."""
    location, _, name = reference.rpartition(":")
    try:
        with watch_calls():
            import_user_function(reference)  # its module may add folders to `sys.path`
    except P2pflError:
        return ""  # the run reports the error
    file: str | None
    if location.endswith(".py"):
        file = str(input_path(location).resolve())
    else:
        file = getattr(sys.modules[location], "__file__", None)
    if file is None:  # there is no source code, as in a notebook
        hash_object = ObjectHasher(files)
        return hash_object(getattr(sys.modules[location], name))
    if plugins.is_library_file(file):
        return ""
    return name + hash_source(file, name, files)
