"""Tells apart runs whose settings read the same but whose inputs differ, such as two graphs of the same name."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any

from p2pfl.analysis.loading.interface import Measured
from p2pfl.simulation.identity.digests import FILE, GRAPH_FILE, UNKNOWN, WEIGHTS, short_digest

_SETTING_BY_INPUT = {"train": "data", "test": "data", WEIGHTS: "model", "schedule": "lr_schedule"}
_FIXED_BY_SEED = ("topology", "model", "clients", "train", "test")  # other objects may have a state that changes


@dataclass(frozen=True)
class _InputUse:
    """One run's use of an input, such as its graph.

    Attributes:
        settings: The settings by which the run is grouped.
        digest: The digest of the input, or "" if the run has recorded none.
        graph_file: The name of the file that the run's graph was read from, if any.
    """

    settings: dict[str, Any]
    seed: Hashable
    digest: str
    graph_file: str | None


def sweep_labels(run: Measured) -> dict[str, str]:
    """Return the names that a sweep has given to a run's objects, by the setting that each object stands for."""
    labels: dict[str, list[str]] = defaultdict(list)
    for name, label in run.summary.get("labels", {}).items():
        labels[_SETTING_BY_INPUT.get(name, name)].append(label)
    return {key: ", ".join(names) for key, names in labels.items()}


def label_inputs(runs: Sequence[Measured], seeds: Sequence[Hashable], settings: Sequence[dict[str, Any]]) -> None:
    """Change the runs' settings in place, so that different inputs have different labels.

    A file or a function in a file must be the same in all runs of a label. A graph, a model or a dataset in memory may
    be drawn anew for each seed. Anything else only distinguishes runs that would otherwise be duplicates.
    """
    for run, entry in zip(runs, settings, strict=True):
        entry.update((key, label) for key, label in sweep_labels(run).items() if key in entry)
    names = sorted({name for run in runs for name in run.summary.get("identity", {})})
    inputs = {name: _uses_of(name, runs, seeds, settings) for name in names}
    for name, uses in inputs.items():
        _split_labels(name, uses, _scope_of_file)
        if name in _FIXED_BY_SEED:
            _split_labels(name, uses, _scope_of_seed)
    for name, uses in inputs.items():
        _split_labels(name, uses, _scope_of_duplicate)


def _uses_of(
    name: str, runs: Sequence[Measured], seeds: Sequence[Hashable], settings: Sequence[dict[str, Any]]
) -> list[_InputUse]:
    uses = []
    for run, seed, entry in zip(runs, seeds, settings, strict=True):
        digest = run.summary.get("identity", {}).get(name, "")
        graph_file = run.summary.get("labels", {}).get(GRAPH_FILE)
        uses.append(_InputUse(entry, seed, digest, graph_file))
    return uses


def _scope_of_file(use: _InputUse) -> Hashable:
    return "all runs" if use.digest.startswith(FILE) else None


def _scope_of_seed(use: _InputUse) -> Hashable:
    return use.seed if use.digest else None


def _scope_of_duplicate(use: _InputUse) -> Hashable:
    return use.seed, *use.settings.values()


def _split_labels(name: str, uses: Sequence[_InputUse], scope_of: Callable[[_InputUse], Hashable]) -> None:
    """Extend each label under which two runs of the same scope have different digests of the input `name`.

    Args:
        scope_of: A function whose result is equal for the runs that should have the same input, or None to skip a run.
    """
    key = _SETTING_BY_INPUT.get(name, name)
    digests: defaultdict[tuple[Any, Hashable], set[str]] = defaultdict(set)  # by label and scope
    for use in uses:
        scope = scope_of(use)
        if key in use.settings and scope is not None and not use.digest.startswith(UNKNOWN):
            digests[use.settings[key], scope].add(use.digest)
    ambiguous_labels = {label for (label, _), found in digests.items() if len(found) > 1}
    for label in ambiguous_labels:
        affected = [use for use in uses if use.settings[key] == label and use.digest]
        files = {use.digest: use.graph_file for use in affected}
        has_distinct_files = all(files.values()) and len(set(files.values())) == len(files) > 1
        for use in affected:
            if name == "topology" and has_distinct_files:
                use.settings[key] = files[use.digest]
            else:
                use.settings[key] = f"{label} {short_digest(use.digest)}"
