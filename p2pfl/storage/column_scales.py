"""Stores the column scaling statistics that a network's members computed with a secure sum over all their rows.

    networks/NAME/scales.json    the mean, standard deviation and number of values of each column

Later runs reuse these values, because a second sum over almost the same members would reveal the data of one member.
"""

from collections.abc import Mapping
from typing import TypeAlias

from p2pfl.storage.files.home import network_folder
from p2pfl.storage.files.json_file import JsonFile

Scales: TypeAlias = dict[str, tuple[float, ...]]


def load_scales(network: str) -> Scales:
    """Load a network's stored mean and standard deviation per column. Raises UsageError if the file is damaged."""
    return _scales_file(network).read() or {}


def store_scales(network: str, scales: Mapping[str, tuple[float, ...]]) -> None:
    """Store the mean and standard deviation of new columns, leaving already stored columns unchanged.

    Raises:
        UsageError: The file cannot be written.
    """
    file = _scales_file(network)
    with file.locked() as stored:
        file.write({**scales, **(stored or {})})


def _scales_file(network: str) -> JsonFile[Scales]:
    return JsonFile(network_folder(network) / "scales.json", Scales, lock=".scales.lock", layout="bare")
