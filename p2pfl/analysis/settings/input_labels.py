"""Tells apart runs whose settings read the same but whose inputs differ, such as two graphs of the same name."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from p2pfl.analysis.loading.interface import Measured
from p2pfl.simulation.identity.digests import FILE, GRAPH_FILE, UNKNOWN, WEIGHTS, short_digest

_SETTING_BY_INPUT = {"train": "data", "test": "data", WEIGHTS: "model", "schedule": "lr_schedule"}
_FIXED_BY_SEED = ("topology", "model", "clients", "train", "test")  # other objects may have a state that changes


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
    digests = {name: [run.summary.get("identity", {}).get(name, "") for run in runs] for name in names}

    def split(name: str, scope: Callable[[int, str], Hashable]) -> None:
        """Extend each label under which two runs of the same scope have different digests. None is no scope."""
        key, seen = _SETTING_BY_INPUT.get(name, name), defaultdict(set)
        for index, digest in enumerate(digests[name]):
            if (
                key in settings[index]
                and not digest.startswith(UNKNOWN)
                and (where := scope(index, digest)) is not None
            ):
                seen[settings[index][key], where].add(digest)
        for label in {label for (label, _), found in seen.items() if len(found) > 1}:
            group = [index for index, entry in enumerate(settings) if entry[key] == label and digests[name][index]]
            files = {digests[name][index]: runs[index].summary.get("labels", {}).get(GRAPH_FILE) for index in group}
            are_named = name == "topology" and all(files.values()) and len(set(files.values())) == len(files) > 1
            for index in group:
                digest = digests[name][index]
                settings[index][key] = files[digest] if are_named else f"{label} {short_digest(digest)}"

    for name in names:
        split(name, lambda index, digest: () if digest.startswith(FILE) else None)
        if name in _FIXED_BY_SEED:
            split(name, lambda index, digest: seeds[index] if digest else None)
    for name in names:
        split(name, lambda index, digest: (seeds[index], *settings[index].values()))
