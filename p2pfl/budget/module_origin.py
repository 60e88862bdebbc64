"""Notes on a PyTorch module what its weights have learned, as a model file's provenance does for the file.

The note is an attribute of every layer, so it stays with a copy, a part or a wrapper of the module. It does not follow
weights that are copied into another module.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from torch import nn

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.model_cost import record_simulation
from p2pfl.budget.model_files import file_provenance, is_trained_without_noise, resolve_model_source
from p2pfl.budget.refusals import provenance_refusal_reason
from p2pfl.budget.shared_budgets import is_frame_dataset
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import UsageError
from p2pfl.privacy.provenance import Provenance
from p2pfl.storage.models.model_metadata import ModelMetadata

ORIGIN_ATTRIBUTE = "__p2pfl_origin__"


class ModuleOrigin(NamedTuple):
    """What a module's weights have learned.

    Attributes:
        runs: The IDs of runs, as in a `Provenance`.
        datasets: The paths of data that a simulation or a `LocalNetwork` has trained on. These need no ledger, so the
            ledger records them only when the weights are about to be saved or sent.
    """

    runs: Iterable[str] = ()
    datasets: Iterable[str] = ()


def trained_module(learner: object) -> nn.Module | None:
    """Return the module of a learner, which may be that of the user's own loop, or None if it has none."""
    module = getattr(learner, "loop_module", getattr(learner, "model", None))
    return module if isinstance(module, nn.Module) else None


def read_origin(module: nn.Module) -> ModuleOrigin:
    """Return the origin of all layers of a module."""
    notes = {vars(layer).get(ORIGIN_ATTRIBUTE, ((), ())) for layer in module.modules()}
    return ModuleOrigin({run for runs, _ in notes for run in runs}, {name for _, names in notes for name in names})


def join_origins(origins: Collection[ModuleOrigin]) -> ModuleOrigin:
    """Return the origin of weights that derive from several others."""
    runs = {run for origin in origins for run in origin.runs}
    datasets = {name for origin in origins for name in origin.datasets}
    return ModuleOrigin(runs - {""}, datasets - {""})


def add_origin(module: nn.Module, origin: ModuleOrigin) -> None:
    """Add to the origin of a module. The note has only built-in types, so a pickled module needs no p2pfl."""
    note = tuple(tuple(sorted({*old, *new} - {""})) for old, new in zip(read_origin(module), origin, strict=True))
    if any(note):
        for layer in module.modules():
            vars(layer)[ORIGIN_ATTRIBUTE] = note


def file_origin(file: Path, metadata: ModelMetadata) -> ModuleOrigin:
    """Return the origin of a model file. A file without a provenance is looked up in this machine's records."""
    if metadata.provenance is msgspec.UNSET:
        with suppress(UsageError):  # a damaged ledger must not keep a model from loading
            data = resolve_model_source(file, metadata).data if is_trained_without_noise(file, metadata) else ""
            return ModuleOrigin(file_provenance(file, metadata).runs, [data] if Path(data).is_absolute() else [])
    return ModuleOrigin(metadata.origin.runs)


def record_training_data(datasets: Iterable[str]) -> Provenance:
    """Call `record_simulation`, after hashing the DataFrames among the datasets, which no later process can read."""
    names = sorted(datasets)
    for name in filter(is_frame_dataset, names):
        from p2pfl.budget.row_hashes import store_row_hashes  # imports the table readers

        store_row_hashes(name, spends=False)
    return record_simulation(names)


def origin_provenance(origin: ModuleOrigin) -> Provenance:
    """Return the runs that weights are known to come from. Raises `UsageError` if the ledger cannot be written."""
    return Provenance(tuple(sorted({*origin.runs, *record_training_data(origin.datasets).runs})))


def module_provenance(module: nn.Module) -> Provenance:
    """Return the `origin_provenance` of a module."""
    return origin_provenance(read_origin(module))


def check_may_leave(provenance: Provenance) -> None:
    """Raise `UsageError` if weights have learned a dataset with a privacy budget without noise."""
    if provenance.runs:
        from p2pfl.budget.row_hashes import update_row_hashes  # imports the table readers

        update_row_hashes()
        if reason := provenance_refusal_reason(ReleaseSource("", provenance=provenance), Ledger()):
            raise UsageError(f"cannot send this module's weights: {reason}")
