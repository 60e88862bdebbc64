"""Determines what weights have learned from a dataset, by looking up their provenance in this machine's records.

    ledger/unaccounted.json    the runs whose training the privacy ledger does not cover
    log/unaccounted.json       a copy, so that restoring an old backup of one folder loses no run

The release log alone is not enough, because it omits a run that has sent no model.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.budget.lost_entries import lost_rounds
from p2pfl.budget.shared_budgets import strip_reader_options
from p2pfl.budget.source import random_id
from p2pfl.privacy.accounting import compute_epsilon
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.privacy.release_chain import Release, release_spends
from p2pfl.storage.files.home import create_and_lock_folder, home
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.models.model_metadata import UNACCOUNTED, ModelPrivacy, round_up_epsilon

UNACCOUNTED_NOTE = "The rows were also trained on without a guarantee, and no epsilon covers the models of those runs."


class UnaccountedRun(msgspec.Struct, frozen=True, order=True):
    """A run whose weights have learned a dataset without noise, or with noise that the ledger cannot confirm.

    Attributes:
        is_simulation: Whether the ID stands for all simulations on the dataset. They send nothing, so they count only
            for weights that name them.
    """

    run: str
    data: str
    has_noise: bool = False
    is_simulation: bool = False


@dataclass(frozen=True)
class ModelCost:
    """The training on one dataset's rows that weights with some provenance may contain."""

    provenance: Provenance
    releases: list[Release]
    unaccounted: list[UnaccountedRun]

    @property
    def lacks_noise(self) -> bool:
        return not all(run.has_noise for run in self.unaccounted)

    def privacy(self, delta: float, digits: int = 3) -> ModelPrivacy:
        """Return the protection that a file with these weights may state."""
        if self.unaccounted:
            return UNACCOUNTED
        epsilon = round_up_epsilon(compute_epsilon(release_spends(self.releases), delta), digits)
        return ModelPrivacy("ledger", epsilon, delta, self.provenance.is_complete)


def model_cost(provenance: Provenance, data: str, ledger: Ledger, log: Sequence[ReleaseLogEntry]) -> ModelCost:
    """Return the cost of weights for the rows of `data`. Weights of unknown origin may contain every run on them."""
    named = set(provenance.runs)
    unaccounted = [run for run in unaccounted_runs(ledger, log) if run.run in named or not run.is_simulation]
    datasets = {release.data for release in ledger.releases} | {run.data for run in unaccounted}
    files = ledger.overlapping_datasets(data)
    overlapping = {name for name in datasets if strip_reader_options(name) in files}

    def is_included(run: str, dataset: str) -> bool:
        if run in named:
            return dataset in overlapping or ledger.has_lost_rows(dataset)
        return dataset in overlapping and not provenance.is_complete

    return ModelCost(
        provenance,
        [release for release in ledger.releases if is_included(release.run, release.data)],
        [run for run in unaccounted if is_included(run.run, run.data)],
    )


def has_unaccounted_training(data: str, ledger: Ledger, log: Sequence[ReleaseLogEntry]) -> bool:
    """Return whether a live run on this machine has trained on the rows of `data` without a guarantee."""
    return bool(model_cost(UNKNOWN_ORIGIN, data, ledger, log).unaccounted)


def unaccounted_runs(ledger: Ledger, log: Sequence[ReleaseLogEntry]) -> list[UnaccountedRun]:
    """Return the runs on this machine that have trained without noise, or that are missing from the ledger."""
    accounted = {release.run for release in ledger.releases}
    runs = _stored_runs()
    for entry in log:
        if entry.what == "update" and not (entry.noise and entry.run in accounted):
            runs.add(UnaccountedRun(entry.run, entry.data, bool(entry.noise)))
    runs.update(UnaccountedRun(entry.run, entry.data, has_noise=True) for entry in lost_rounds(log, ledger.releases))
    return sorted(runs)


def record_unaccounted_run(run: UnaccountedRun) -> None:
    """Store a run durably, or raise `UsageError`."""
    for file in _files():
        with file.locked() as stored:
            runs = stored or []
            if run not in runs:
                file.write([*runs, run])


def record_simulation(datasets: Iterable[str]) -> Provenance:
    """Record that a simulation trains on datasets, and return the provenance of its models. May raise `UsageError`.

    No ledger counts simulated noise, so it counts as no noise. Each dataset keeps its ID, so that a repeated
    simulation saves identical files.
    """
    ids = set()
    for data in datasets:
        with create_and_lock_folder(home() / "ledger", ".simulations.lock"):
            known = (run for run in sorted(_stored_runs()) if run.is_simulation and run.data == data)
            run = next(known, UnaccountedRun(random_id(), data, is_simulation=True))
            record_unaccounted_run(run)
        ids.add(run.run)
    return UNKNOWN_ORIGIN | Provenance(tuple(ids))  # the model may be the user's, with any initial weights


def _stored_runs() -> set[UnaccountedRun]:
    return {run for file in _files() for run in file.read() or ()}


def _files() -> list[JsonFile[list[UnaccountedRun]]]:
    loss = "If you delete it, a model that continues training without noise may state an epsilon that is too low."
    paths = (home() / folder / "unaccounted.json" for folder in ("ledger", "log"))
    return [JsonFile(path, list[UnaccountedRun], lock=".unaccounted.lock", deletion_warning=loss) for path in paths]
