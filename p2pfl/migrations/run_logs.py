"""Reads the summaries of sent models, which format 2 stored beside the signed log, with one file for each run.

A summary has an empty ID for its recipients if there were too many to list.
"""

from p2pfl.storage.files.home import home
from p2pfl.storage.files.json_file import read_json_files


def read_run_summaries[T](summary_type: type[T]) -> list[T]:
    """Return the stored summaries, or raise `UsageError` if a file is damaged."""
    return read_json_files(sorted((home() / "log" / "runs").glob("*.json")), summary_type)


def is_statistics_query(network: str) -> bool:
    """Return whether a summary with this network describes a statistics query, stored as a run with one model."""
    return network.endswith(".statistics")
