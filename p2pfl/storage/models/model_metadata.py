"""Defines the metadata of a saved model, and reads it from the model file without importing PyTorch."""

from pathlib import Path
from typing import Annotated, Any

import msgspec

from p2pfl.errors import ModelError
from p2pfl.vectors import framing

METADATA_KEY = "p2pfl"  # safetensors metadata key under which p2pfl describes the file
GRAPH_TENSOR = ".graph"  # extra tensor that holds the model's computation graph (see `learning.models.graph_files`)
MODEL_METADATA_KEY = "model"  # key of the model metadata in a checkpoint, which lets it serve as a model file
_MAX_HEADER_BYTES = 1 << 26  # in bytes, large enough for checkpoints


class ModelMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata saved with a model, which describes how to use the model and where it came from.

    Attributes:
        model: The model's name in the recipe. Empty for a custom module.
        input_shape: The shape of one input sample.
        outputs: The number of model outputs.
        task: The type of learning task.
        labels: The class labels.
        preparation: The preprocessing to apply to new inputs.
        data: The name of the training dataset.
        network: The name of the network in which the model was trained.
        peer: The name of the peer that trained the model, if any.
        round: The round at which the model was saved.
        fold: The cross-validation fold of `data` that was held out. Unset for the default test split.
        split: How the run read and split its data: "current", or "legacy" if it continues the work of an earlier
            release. Unset in the files of those releases, whose runs have no training record.
        decision_weights: A factor for each class's probability, applied to choose the predicted class (see
            `learning.decision`). Unset if the most likely class is predicted.
    """

    model: str = ""
    input_shape: tuple[int, ...] = ()
    outputs: int = 0
    task: str = ""
    labels: tuple[str, ...] = ()
    preparation: dict[str, Any] = {}
    data: str = ""
    network: str = ""
    peer: str = ""
    round: int = 0
    fold: str | msgspec.UnsetType = msgspec.UNSET
    split: str | msgspec.UnsetType = msgspec.UNSET
    decision_weights: tuple[Annotated[float, msgspec.Meta(ge=1)], ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_legacy(self) -> bool:
        """Whether the model's data must be loaded with `load_data(legacy=True)`."""
        return self.split in (msgspec.UNSET, "legacy")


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
