"""Defines the metadata of a saved model, and reads it from the model file without importing PyTorch."""

import math
from pathlib import Path
from typing import Annotated, Any

import msgspec

from p2pfl.errors import ModelError
from p2pfl.migrations.table_reading import (
    ReadingVersion,
    model_reading_version,
)
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.vectors import framing

METADATA_KEY = "p2pfl"  # safetensors metadata key under which p2pfl describes the file
GRAPH_TENSOR = ".graph"  # extra tensor that holds the model's computation graph (see `learning.models.graph_files`)
MODEL_METADATA_KEY = "model"  # key of the model metadata in a checkpoint, which lets it serve as a model file
_MAX_HEADER_BYTES = 1 << 26  # in bytes, large enough for checkpoints
_ROUNDING_TOLERANCE = 1e-3  # a target epsilon is met only approximately, and must not be rounded up for that


class ModelPrivacy(msgspec.Struct, frozen=True, omit_defaults=True):
    """The protection of a model that was trained with privacy noise. Only the release gate issues an epsilon.

    Attributes:
        kind: "ledger" if a privacy ledger accounts for the training, "simulated" if the noise follows from a public
            seed, and "unaccounted" otherwise.
        epsilon: The ledger's privacy loss for one training sample of the peer that saved the model, rounded up.
        delta: The delta at which the ledger computed `epsilon`.
        covers_origin: Whether all runs that the weights come from are known, so that `epsilon` includes them.
    """

    kind: str
    epsilon: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    delta: float = 0.0
    covers_origin: bool = False

    @property
    def scope(self) -> str:
        """What the epsilon covers, or why there is none."""
        if self.epsilon:
            excluded = "other sites" if self.covers_origin else "other sites or initial weights"
            return (
                f"delta {self.delta:g}, for one training row of the site that saved the model; it does not cover "
                f"{excluded}"
            )
        if self.kind == "simulated":
            return "no protection: the model comes from a simulation, whose noise may follow from the seed"
        return "no guarantee: no privacy ledger accounts for all training of this model"

    def __str__(self) -> str:
        return f"epsilon spent {self.epsilon:g}, {self.scope}" if self.epsilon else self.scope


SIMULATED, UNACCOUNTED = ModelPrivacy("simulated"), ModelPrivacy("unaccounted")


def round_up_epsilon(epsilon: float | None, digits: int = 1) -> float:
    """Round an epsilon up to `digits` significant digits, or return 0 if it is missing or not finite.

    More than one digit would reveal the number of samples.
    """
    if not epsilon or not math.isfinite(epsilon):
        return 0.0
    unit = 10.0 ** (math.floor(math.log10(epsilon)) + 1 - digits)
    return float(f"{math.ceil(epsilon / unit - _ROUNDING_TOLERANCE) * unit:.{digits}g}")


class ModelMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata saved with a model, which describes how to use the model and where it came from.

    Attributes:
        model: The model's name in the recipe. Empty for a custom module.
        input_shape: The shape of one input sample.
        outputs: The number of model outputs.
        task: The type of learning task.
        labels: The class labels.
        preparation: The preprocessing to apply to new inputs.
        reading: The `ReadingRules` of the training table that may leave its site. Unset with differential privacy.
        data: The name of the training dataset.
        network: The name of the network in which the model was trained.
        peer: The name of the peer that trained the model, if any.
        round: The round that the weights are from.
        fold: The cross-validation fold of `data` that was held out. Unset for the default test split.
        split: The stored form of `reading_version`. If it is unset, the run has no training record.
        decision_weights: A factor for each class's probability, applied to choose the predicted class (see
            `learning.decision`). Unset if the most likely class is predicted.
        privacy: The protection by privacy noise. Unset without noise. Read it with `migrations.model_privacy`.
        revision: The hub's `repository@commit` from which the pretrained weights were loaded, if it is known.
        saved_after: The rounds that the run had completed when the model was saved. Unset if that is `round`.
        common_model: A sentence with the hash and the number of members that agreed on this model, if they did.
        result_of: For an agreed model, the ID of its run, and those of the runs that it continues or has merged with.
        run_end: For an agreed model, the agreed record and the members. See `RunEnd`.
        provenance: The runs that the weights come from. Unset if no ledger has recorded them.
        encoding_version: The version of the encoding of `auto` that the run read its table with. Unset below 2.
        rare_categories: By column, the categories of a simulated table that have too few rows to leave its site.
    """

    model: str = ""
    input_shape: tuple[int, ...] = ()
    outputs: int = 0
    task: str = ""
    labels: tuple[str, ...] = ()
    preparation: dict[str, Any] = {}
    reading: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    data: str = ""
    network: str = ""
    peer: str = ""
    round: int = 0
    fold: str | msgspec.UnsetType = msgspec.UNSET
    split: str | msgspec.UnsetType = msgspec.UNSET
    decision_weights: tuple[Annotated[float, msgspec.Meta(ge=1)], ...] | msgspec.UnsetType = msgspec.UNSET
    privacy: ModelPrivacy | msgspec.UnsetType = msgspec.UNSET
    revision: str | msgspec.UnsetType = msgspec.UNSET
    saved_after: int | msgspec.UnsetType = msgspec.UNSET
    common_model: str | msgspec.UnsetType = msgspec.UNSET
    result_of: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    run_end: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    provenance: Provenance | msgspec.UnsetType = msgspec.UNSET
    encoding_version: int | msgspec.UnsetType = msgspec.UNSET
    rare_categories: dict[str, tuple[str, ...]] | msgspec.UnsetType = msgspec.UNSET

    @property
    def rounds_done(self) -> int:
        """The rounds that the run had completed when the model was saved."""
        return self.round if self.saved_after is msgspec.UNSET else self.saved_after

    @property
    def is_untrained(self) -> bool:
        """Whether the model has the initial weights of a live run that stopped before its first round."""
        return bool(self.network) and self.rounds_done == 0

    def of_round(self, round: int) -> "ModelMetadata":
        """Return the metadata for weights from another round of the same run, such as its best."""
        saved_after = self.rounds_done if round < self.rounds_done else msgspec.UNSET
        return msgspec.structs.replace(self, round=round, saved_after=saved_after)

    @property
    def protection(self) -> ModelPrivacy | None:
        """The value of `privacy`, or None if it is unset."""
        return None if self.privacy is msgspec.UNSET else self.privacy

    @property
    def origin(self) -> Provenance:
        """The value of `provenance`, or an unknown origin if it is unset."""
        return UNKNOWN_ORIGIN if self.provenance is msgspec.UNSET else self.provenance

    @property
    def reading_version(self) -> ReadingVersion:
        """The rules by which the model's table is read and split."""
        return model_reading_version(self.split)


class _Header(msgspec.Struct):
    """The fields of a safetensors header that this module needs."""

    metadata: dict[str, str] = msgspec.field(name="__metadata__", default_factory=dict)
    graph: Any = msgspec.field(name=GRAPH_TENSOR, default=None)


def peek_model_metadata(path: Path, key: str = METADATA_KEY) -> ModelMetadata | None:
    """Return the model metadata in a file's header without validating the rest of the file, or None if absent.

    Args:
        key: The metadata key to read. Pass `MODEL_METADATA_KEY` for a checkpoint, which stores its own metadata under
            the default key.

    Raises:
        ModelError: The file was not written by p2pfl.
        OSError: The file cannot be read.
    """
    encoded = _read_header(path).metadata.get(key)
    try:
        return None if encoded is None else msgspec.json.decode(encoded, type=ModelMetadata)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise _unknown_format_error(path, error) from error


def has_graph(path: Path) -> bool:
    """Return whether a model file contains its computation graph, so that it can be loaded without custom code.

    Raises the same errors as `peek_model_metadata`.
    """
    return _read_header(path).graph is not None


def _read_header(path: Path) -> _Header:
    with path.open("rb") as file:
        prefix = file.read(8)
        length = framing.header_bytes(prefix, path.stat().st_size, _MAX_HEADER_BYTES)
        text = file.read(length - len(prefix))
    try:
        return msgspec.json.decode(text, type=_Header)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise _unknown_format_error(path, error) from error


def _unknown_format_error(path: Path, error: Exception) -> ModelError:
    return ModelError(f"{path} was not written by p2pfl, or was written by an incompatible version: {error}")
