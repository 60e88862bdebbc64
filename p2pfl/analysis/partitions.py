"""Checks whether the runs that a test matches by their seeds also have the same partition of the data."""

from collections.abc import Hashable, Iterable, Mapping

from p2pfl.analysis.loading.interface import Measured, is_simulated, sample_counts
from p2pfl.analysis.settings.input_labels import sweep_labels
from p2pfl.analysis.settings.varying import comparable_settings
from p2pfl.recipe.settings import DATA, settings_in_group

_PARTITION_SETTINGS = (*settings_in_group(DATA), "peers")


def have_same_partitions(groups: Iterable[Mapping[Hashable, Measured]]) -> bool:
    """Return whether the runs with one seed divide the same data among their peers, given each group's runs by seed."""
    known: dict[tuple[Hashable, str], object] = {}
    for runs in groups:
        for seeds, run in runs.items():
            for name, value in _describe_partition(run).items():
                if known.setdefault((seeds, name), value) != value:
                    return False
    return True


def _describe_partition(run: Measured) -> dict[str, object]:
    """Return what a run has recorded about its partition. The recipe of a live peer describes only its own data."""
    facts: dict[str, object] = {}
    if is_simulated(run):
        settings = comparable_settings(run) | sweep_labels(run)
        facts |= {name: settings.get(name) for name in _PARTITION_SETTINGS}
    if run.recipe.algorithm != "pooled" and (counts := sample_counts(run)) is not None:
        facts["counts"] = sorted(counts.to_numpy().tolist())
    return facts
