"""Finds the graphs that replaced a run's topology when it did not fit the number of members."""

import re

from p2pfl.analysis.loading.interface import Measured, is_simulated, topology_label
from p2pfl.events import Warned
from p2pfl.printable import format_names, printable

# The warnings of `protocol.rounds.neighborhood` are the only record of a fallback.
_FALLBACK = re.compile(r"The (\d+) peers fall back to (.+)\.$")
_NO_FALLBACK = re.compile(r"No other topology works with (\d+) peers")


def find_fallbacks(run: Measured) -> dict[int, str]:
    """Return the name of the graph that replaced a run's topology, by the number of peers that used it."""
    fallbacks = {}
    for text in _recorded_warnings(run):
        if match := _FALLBACK.search(text):
            fallbacks[int(match[1])] = match[2]
        elif match := _NO_FALLBACK.search(text):
            fallbacks[int(match[1])] = "training alone"
    return dict(sorted(fallbacks.items()))


def describe_fallbacks(run: Measured) -> str:
    """Return a sentence that names the graphs that replaced a run's topology, or "" if none did."""
    graphs = [f"{graph} with {peers} peers" for peers, graph in find_fallbacks(run).items()]
    if not graphs:
        return ""
    return printable(
        f"The topology {topology_label(run)} was replaced by {format_names(graphs, conjunction='and by')}, "
        "so the results do not describe it alone."
    )


def _recorded_warnings(run: Measured) -> list[str]:
    if is_simulated(run):
        return list(run.summary.get("warnings", ()))
    return [event.text for event in getattr(run, "events", ()) if isinstance(event, Warned)]
