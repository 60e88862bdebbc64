"""Records the dataset and run that produced each saved model, so that the release gate can check them later.

    ledger/models/DIGEST.json    the `ReleaseSource` of the model file with this hash

The record stays on this machine. A model file therefore contains no private paths and can be copied or renamed.
"""

import hashlib
from dataclasses import replace
from pathlib import Path

import msgspec

from p2pfl.budget.ledger import Ledger, counted, name_of
from p2pfl.budget.log import open_release_log
from p2pfl.budget.lost_entries import outdated_ledger_error
from p2pfl.budget.model_cost import model_cost
from p2pfl.budget.refusals import provenance_refusal_reason
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import UsageError
from p2pfl.privacy.provenance import Provenance
from p2pfl.storage.files.home import home
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.models.model_metadata import SIMULATED, UNACCOUNTED, ModelMetadata, ModelPrivacy


def save_model_source(model: Path, source: ReleaseSource) -> None:
    """Record the dataset and run that produced a model file.

    `source.run` must be empty unless the training is recorded in the privacy ledger.

    Raises:
        UsageError: If the model cannot be read, or the record cannot be written.
    """
    _source_file(model).write(source)


def load_model_source(model: Path) -> ReleaseSource | None:
    """Return the recorded dataset and run of a model file, or None if there is no record.

    Raises:
        UsageError: If the model or the record cannot be read.
    """
    return _source_file(model).read()


def resolve_model_source(model: Path, metadata: ModelMetadata) -> ReleaseSource:
    """Return the dataset and run that produced a model file, inferring them if they were not recorded.

    A file without a record, such as a checkpoint or a simulated model, identifies its dataset only by its file stem.
    In that case, the privacy ledger is searched for a dataset with that stem and a run that reached the model's round.

    Raises:
        UsageError: If the model or the record cannot be read.
    """
    source = load_model_source(model) or _infer_source(model, metadata)
    provenance = provenance_to_check(metadata) or source.provenance
    if provenance is not None and not metadata.origin.is_complete:
        provenance |= _preceding_runs(source.data, provenance)
    return replace(source, provenance=provenance)


def file_provenance(model: Path, metadata: ModelMetadata) -> Provenance:
    """Return the provenance that a file states, or else the one that this machine has recorded for the file."""
    recorded = load_model_source(model) if metadata.provenance is msgspec.UNSET else None
    if recorded is None or recorded.provenance is None:
        return metadata.origin
    return metadata.origin | recorded.provenance


def is_trained_without_noise(model: Path, metadata: ModelMetadata) -> bool:
    """Return whether a file comes from a simulation, or from a run on this machine that added no noise."""
    if (recorded := load_model_source(model)) is not None:
        return not recorded.run
    return not metadata.network and metadata.protection in (None, SIMULATED)


def initial_model_refusal(model: Path, metadata: ModelMetadata, data: str, ledger: Ledger) -> str:
    """Return why a run on `data` must not continue a model that has learned a budgeted dataset without noise, or ""."""
    if is_trained_without_noise(model, metadata):
        source = resolve_model_source(model, metadata)
        if ledger.limit(source.data) is not None:
            return (
                f"{model} was trained on {source.data} without differential privacy, but that data has a privacy "
                "budget. Start without --init, or from a model that was trained by p2pfl start with --epsilon."
            )
    known_runs = Provenance(file_provenance(model, metadata).runs)
    reason = provenance_refusal_reason(ReleaseSource(data, provenance=known_runs), ledger)
    return f"cannot use --init {model}: {reason}" if reason else ""


def _preceding_runs(data: str, provenance: Provenance) -> Provenance:
    """Return the private runs on a dataset that began before the listed runs had ended."""
    runs = [release.run for release in Ledger().releases_for(data) if release.steps and release.run]
    while runs and runs[-1] not in provenance.runs:
        runs.pop()
    return Provenance(tuple(sorted(set(runs))))


def provenance_to_check(metadata: ModelMetadata) -> Provenance | None:
    """Return the provenance by which the release gate judges a stored model, or None if the file has none."""
    if metadata.provenance is msgspec.UNSET:
        return None
    if metadata.protection is not None and metadata.protection.epsilon:
        # An unknown origin was checked when the epsilon was issued, and the weights cannot contain later runs.
        return Provenance(metadata.provenance.runs)
    return metadata.provenance


def describe_average(metadata: ModelMetadata, source: ReleaseSource, provenance: Provenance) -> ModelMetadata:
    """Return the metadata of this site's model with the provenance and protection of an average that contains it."""
    metadata = msgspec.structs.replace(metadata, provenance=provenance)
    own = metadata.protection
    if own is None or not own.epsilon:
        return metadata
    log, ledger = open_release_log(), Ledger()
    privacy = model_cost(provenance, source.data, ledger, log.entries).privacy(own.delta)
    if not privacy.epsilon or outdated_ledger_error(ledger, log):
        return msgspec.structs.replace(metadata, privacy=UNACCOUNTED)
    privacy = msgspec.structs.replace(privacy, epsilon=max(privacy.epsilon, own.epsilon))
    return msgspec.structs.replace(metadata, privacy=privacy)


def _infer_source(model: Path, metadata: ModelMetadata) -> ReleaseSource:
    ledger = Ledger()
    names = _datasets_named(metadata.data)
    for name in names if metadata.network else ():  # a simulation has no network, and is never in the ledger
        for release in reversed(ledger.releases_for(name)):
            if release.round + 1 == metadata.rounds_done:
                return ReleaseSource(name, release.run, guessed=True)
    names_with_budget = [name for name in names if ledger.limit(name) is not None]
    return ReleaseSource(
        next(iter(names_with_budget), name_of(metadata.data) if metadata.data else f"the data of {model.name}")
    )


def with_current_budget(source: ReleaseSource) -> ReleaseSource:
    """Return the source of a stored model, matching a bare file stem with a dataset that has since got a budget."""
    ledger = Ledger()
    names = () if source.run else _datasets_named(source.data)
    return next((ReleaseSource(name) for name in names if ledger.limit(name) is not None), source)


def _datasets_named(data: str) -> list[str]:
    return sorted(name for name in counted() if data in (name, Path(name).name, Path(name).stem))


def withholds_totals(source: ReleaseSource, privacy: ModelPrivacy | None) -> bool:
    """Return whether exact scores, counts and statistics must not accompany a model, as in a private run."""
    return privacy not in (None, SIMULATED) or bool(source.run) or Ledger().limit(source.data) is not None


def _source_file(model: Path) -> JsonFile[ReleaseSource]:
    try:
        with model.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise UsageError(f"cannot read the model file {model}: {error.strerror}") from error
    path = home() / "ledger" / "models" / f"{digest}.json"
    return JsonFile(path, ReleaseSource, error_path=path)
