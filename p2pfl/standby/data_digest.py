"""Reads the owner's data in a child process, hashes its samples, and lists the files that they come from."""

import re
from contextlib import nullcontext

from p2pfl.data.examples import Data
from p2pfl.data.sources.load import image_source
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.user_code.loading import files_read_on_import, loaded_user_modules
from p2pfl.runtime.input_paths import input_path
from p2pfl.runtime.opened_files import OpenedFiles, watch_calls
from p2pfl.runtime.random_state import fork_global_rngs
from p2pfl.simulation.identity.data import DataSource, read_data
from p2pfl.specs import is_function_reference, split_path
from p2pfl.standby.data_checks import read_own_data
from p2pfl.standby.data_watch import DataState, stamp_paths
from p2pfl.standby.terms import Terms


def observe_own_data(terms: Terms) -> tuple[Data, DataState]:
    """Return the owner's data and its state, or raise `UsageError` if it cannot be read."""
    named = stamp_paths(_named_paths(terms))  # before reading, so that an edit in the meantime is noticed later
    is_function = is_function_reference(terms.data)
    opened = OpenedFiles()
    with opened.record(), watch_calls() if is_function else nullcontext(), fork_global_rngs(seed=0):
        data = read_own_data(terms)
    reading = read_data(DataSource("own", lambda: (data, data.preparation), origin=()))

    files = [*opened.states, *reading.files]
    if is_function:
        files += files_read_on_import(terms.data)
    paths = {str(file) for file in files if not file.is_dir()}  # code may only have tested that a folder exists
    paths.update(module.__file__ for module in loaded_user_modules() if module.__file__)
    if data.train.checksums is not None and (images := image_source(terms.data, read_options(terms.read_settings))):
        paths.update(map(str, images.files))
    return data, DataState(reading.digest, stamp_paths(paths) | named)


def _named_paths(terms: Terms) -> set[str]:
    """Return the existing files and folders that the data, its options or the preparation name."""
    path, options = split_path(terms.data)
    texts = [terms.data, path, *re.findall(r"=([^,]+)", options), str(terms.read_settings.get("preparation", ""))]
    return {str(input_path(text)) for text in texts if text and input_path(text).exists()}
