"""Saves and loads models as safetensors files, with a description of each model in the metadata.

A file contains the module's entire `state_dict`, so plain PyTorch can load it. All parameters come first, whether
trainable or frozen, followed by the buffers that peers may share. The metadata lists the remaining tensors.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec
import torch

from p2pfl.averaging.shares.frozen_weights import complete_tensors
from p2pfl.errors import ModelError
from p2pfl.migrations.model_files import is_result_without_run_id, is_unlisted_buffer
from p2pfl.migrations.settings import complete_settings, recipe_of_requests
from p2pfl.storage.files import atomic_files
from p2pfl.storage.models.model_metadata import METADATA_KEY
from p2pfl.storage.models.model_metadata import MODEL_METADATA_KEY as MODEL_METADATA_KEY
from p2pfl.storage.models.model_metadata import ModelMetadata as ModelMetadata
from p2pfl.storage.models.tensor_files import DTYPE_CODES, DTYPES, TensorFile, open_tensor_file, tensor_bytes
from p2pfl.vectors import framing
from p2pfl.vectors.framing import Span
from p2pfl.vectors.layout import ModelLayout, Vector

EXTRA_TENSOR_PREFIX = "."  # name prefix of tensors that are not part of the model (no parameter name starts with it)
_BUFFERS_KEY = "p2pfl.buffers"
_NON_VECTOR_KEY = (
    "rest"  # metadata key that lists the saved tensors that are not in the parameter vector (see `ModelLayout.rest`)
)


class RunTotals(msgspec.Struct, frozen=True, kw_only=True):
    """The cumulative statistics of a peer's run, across all restarts.

    Attributes:
        rounds: The number of rounds in which the peer trained. The network may have run more rounds before the peer
            joined or while it was offline.
        mixed: The number of those rounds in which the peer averaged with another peer's model.
        wall_s: The wall-clock time in seconds, excluding the time between restarts and the wait for the run to start.
        sent: The number of model bytes sent.
        received: The number of model bytes received.
        control_sent: The number of control message bytes sent.
        failures: The number of model shares that were rejected or lost, by reason.
    """

    rounds: int = 0
    mixed: int = 0
    wall_s: float = 0.0
    sent: int = 0
    received: int = 0
    control_sent: int = 0
    failures: dict[str, int] = {}


class CheckpointMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata of a checkpoint: the identity and progress of the peer that wrote it.

    The sequence number of the peer's last offer is not stored. Numbering restarts with each incarnation, and every
    restart uses a higher incarnation.
    """

    peer: str
    seat: str
    name: str
    network: str
    incarnation: int
    round: int
    settings: dict[str, str | int | float | bool]  # those that the members requested, or all of a simulation
    recipe: dict[str, str | int | float | bool] = {}  # all settings of a live run
    run: str = ""  # the run's ID in the privacy ledger, or empty if it has none
    members: tuple[str, ...] = ()  # addresses of the other members, for reconnecting
    given: tuple[str, ...] = ()  # user-provided addresses, which may also work from other locations
    seats: tuple[str, ...] = ()  # seats of all participants in the previous round, in order
    meaning: str = ""  # the data schema that the members agreed on, or empty if each scales its own data
    tally: RunTotals | None = None  # totals of the earlier rounds, if they are known
    pretrained: bool = False  # whether the run started from a model file
    run_name: str = ""  # the name that the user gave the run
    part: tuple[int, int] | None = None  # the partition that was dealt to the peer, and the number of partitions
    voters: int = 0  # the number of members that vote on the run's common model; used only without `run_id`
    agreement: str = ""  # the run's ID in the stored votes on that model; likewise
    run_id: str = ""  # the ID that the members share; see `migrations.model_files` for a run without one
    run_state: dict[str, Any] = {}  # the run's predecessor, voters and members; see `CheckpointedRun`
    participation: dict[str, Any] = {}  # the members' steps and averages so far; see `ParticipationLog`

    def ends_with(self, model: ModelMetadata) -> bool:
        """Return whether a model is the agreed result of this checkpoint's run."""
        if self.run_id:
            return self.run_id in (model.result_of or ())
        return is_result_without_run_id(
            is_common_model=bool(model.common_model), rounds_done=model.rounds_done, checkpoint_round=self.round
        )


def save_model(
    path: Path,
    vector: Vector,
    layout: ModelLayout,
    metadata: msgspec.Struct,
    extra_tensors: Mapping[str, torch.Tensor] = MappingProxyType({}),
) -> None:
    """Write a model to a safetensors file atomically and durably.

    Args:
        extra_tensors: Extra tensors that are not part of the model, by name. `read_extra_tensors` reads them back.

    Raises:
        OSError: The disk is full or not writable.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    model = layout.whole or layout
    extras = {f"{EXTRA_TENSOR_PREFIX}{name}": tensor.contiguous() for name, tensor in extra_tensors.items()}
    tensors = {**constant_tensors(model), **_tied_weights(layout, vector), **extras}
    header = framing.encode_header(
        [*model.placed, *tensor_specs(tensors)], encode_metadata(metadata) | encode_non_vector_names(model)
    )
    if len(header) > framing.MAX_HEADER_BYTES:  # too many constants to fit in the header
        tensors = extras
        header = framing.encode_header([*model.placed, *tensor_specs(tensors)], encode_metadata(metadata))
    atomic_files.write(path, header, *model_buffers(layout, vector), *map(tensor_bytes, tensors.values()))


def model_buffers(layout: ModelLayout, vector: Vector) -> list[memoryview]:
    """Return the raw bytes of a model's tensors in file order, including parameters that are not in `vector`."""
    # A vector already has the safetensors data layout, whereas the library would copy every tensor.
    return (
        [tensor_bytes(vector)]
        if layout.whole is None
        else [*map(tensor_bytes, complete_tensors(layout, layout, vector))]
    )


def tensor_specs(tensors: Mapping[str, torch.Tensor]) -> list[tuple[str, str, tuple[int, ...]]]:
    """Return the name, dtype code and shape of each tensor, as required by `framing.encode_header`."""
    return [(name, DTYPE_CODES[tensor.dtype], tuple(tensor.shape)) for name, tensor in tensors.items()]


def constant_tensors(layout: ModelLayout) -> dict[str, torch.Tensor]:
    """Return a module's constant tensors by name, omitting those with a dtype that cannot be saved."""
    constants = {name: value for name, value in layout.rest.items() if isinstance(value, torch.Tensor)}
    return {name: tensor.cpu().contiguous() for name, tensor in constants.items() if tensor.dtype in DTYPE_CODES}


def constant_buffers(layout: ModelLayout) -> dict[str, torch.Tensor]:
    """Return the module's buffers that are not in the flat vector, without BatchNorm counters and without copying."""
    constants = {
        name: value for name, value in (layout.whole or layout).rest.items() if isinstance(value, torch.Tensor)
    }
    return {name: tensor for name, tensor in constants.items() if not name.endswith("num_batches_tracked")}


def _tied_weights(layout: ModelLayout, vector: Vector) -> dict[str, torch.Tensor]:
    tied = {name: other for name, other in (layout.whole or layout).rest.items() if isinstance(other, str)}
    if not tied:
        return {}
    known = {**layout.frozen, **layout.views(vector)}
    return {name: known[other].cpu().contiguous() for name, other in tied.items()}


def encode_non_vector_names(layout: ModelLayout) -> dict[str, str]:
    """Encode the names of the tensors that are not in the parameter vector as safetensors metadata.

    A tied weight maps to its name in the vector. Any other tensor maps to an empty string. A second entry lists the
    buffers in the vector.
    """
    names = {name: value if isinstance(value, str) else "" for name, value in layout.rest.items()}
    buffers = [name for name, _ in layout.tensors[len(layout.tensors) - layout.buffers :]]
    entries = {_NON_VECTOR_KEY: names, _BUFFERS_KEY: buffers}
    return {key: msgspec.json.encode(value).decode() for key, value in entries.items() if value}


def parameter_names(names: Iterable[str], metadata: Mapping[str, str]) -> list[str]:
    """Return the names of a model file's tensors that are parameters, given its safetensors metadata."""
    others = {name for key in (_NON_VECTOR_KEY, _BUFFERS_KEY) for name in msgspec.json.decode(metadata.get(key, "[]"))}
    return [name for name in names if name not in others and not is_unlisted_buffer(name)]


def encode_metadata(metadata: msgspec.Struct) -> dict[str, str]:
    return {METADATA_KEY: msgspec.json.encode(metadata).decode()}


def decode_metadata[Metadata](path: Path, metadata: Mapping[str, str], metadata_type: type[Metadata]) -> Metadata:
    """Decode the p2pfl entry of a safetensors file's metadata as `metadata_type`, or raise `ModelError`."""
    try:
        return msgspec.json.decode(metadata.get(METADATA_KEY, ""), type=metadata_type)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ModelError(
            f"{path} was not written by p2pfl, or was written by an incompatible version: {error}"
        ) from error


def read_model_metadata(path: Path) -> ModelMetadata:
    """Read the model metadata from a model file or checkpoint. Raises ModelError if the file is invalid."""
    with open_tensor_file(path) as file:
        metadata = file.framing.metadata
    return decode_metadata(
        path,
        {METADATA_KEY: metadata[MODEL_METADATA_KEY]} if MODEL_METADATA_KEY in metadata else metadata,
        ModelMetadata,
    )


def read_layout(path: Path) -> ModelLayout:
    """Read the layout (tensor names, shapes and dtype) of the model in a file.

    Raises:
        ModelError: The file is not a model file, or its tensors are not all float32 or all float64.
    """
    with open_tensor_file(path) as file:
        spans, names = vector_spans(file), _decode_non_vector_names(file)
        constants = allocate_tensors(
            {name: file.spans[name] for name, tied in names.items() if not tied and name in file.spans}
        )
        file.read(constants)
    codes = {span.dtype for span in spans.values()}
    if codes not in ({"F32"}, {"F64"}):
        raise ModelError(
            f"{path} contains {' and '.join(sorted(codes)) or 'no'} tensors, but a model can only be averaged if its "
            "tensors are all F32 (float32) or all F64 (float64)"
        )
    rest: dict[str, torch.Tensor | str] = {**constants}
    rest |= {name: tied for name, tied in names.items() if tied in spans}
    tensors = tuple((name, span.shape) for name, span in spans.items())
    return ModelLayout(tensors, "float32" if "F32" in codes else "float64", rest=rest)


def read_vector(path: Path, layout: ModelLayout) -> Vector:
    """Read the parameters in a model file or checkpoint as a flat vector.

    Parameters that are not part of the vector are copied into `ModelLayout.frozen`.

    Raises:
        ModelError: The file cannot be read or has a different layout.
    """
    with open_tensor_file(path) as file:
        check_tensors_match(path, file, layout)
        vector = torch.empty(layout.size, dtype=layout.torch_dtype)
        with load_frozen_parameters(layout) as frozen:
            file.read({**layout.views(vector), **frozen})
    return vector


@contextmanager
def load_frozen_parameters(layout: ModelLayout) -> Iterator[dict[str, torch.Tensor]]:
    """Yield temporary tensors for reading frozen parameters, and copy them into the module when the block ends."""
    targets = {name: torch.empty(tensor.shape, dtype=layout.torch_dtype) for name, tensor in layout.frozen.items()}
    yield targets
    for name, tensor in layout.frozen.items():
        tensor.copy_(targets[name])


def read_extra_tensors(path: Path) -> dict[str, torch.Tensor]:
    """Read the extra tensors that were saved alongside a model, keyed by name. Raises ModelError on failure."""
    with open_tensor_file(path) as file:
        tensors = allocate_tensors(
            {name: span for name, span in file.spans.items() if name.startswith(EXTRA_TENSOR_PREFIX)}
        )
        file.read(tensors)
    return {name.removeprefix(EXTRA_TENSOR_PREFIX): tensor for name, tensor in tensors.items()}


def vector_spans(file: TensorFile) -> dict[str, Span]:
    """Return the dtype, shape and offsets of each tensor in a model file that belongs to the parameter vector."""
    rest = _decode_non_vector_names(file)
    return {
        name: span for name, span in file.spans.items() if not name.startswith(EXTRA_TENSOR_PREFIX) and name not in rest
    }


def _decode_non_vector_names(file: TensorFile) -> dict[str, str]:
    """Read the names of the tensors outside the parameter vector from a file's metadata. Raises ModelError."""
    try:
        return msgspec.json.decode(file.framing.metadata.get(_NON_VECTOR_KEY, "{}"), type=dict[str, str])
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ModelError(f"the list of constant tensors in the metadata is malformed: {error}") from error


def allocate_tensors(spans: Mapping[str, Span]) -> dict[str, torch.Tensor]:
    """Allocate an uninitialized tensor for each header entry, skipping entries with an unknown dtype."""
    known = {name: span for name, span in spans.items() if span.dtype in DTYPES}
    return {name: torch.empty(span.shape, dtype=DTYPES[span.dtype]) for name, span in known.items()}


def check_tensors_match(path: Path, file: TensorFile, layout: ModelLayout) -> None:
    """Raise ModelError unless the tensor names, dtypes and shapes in a model file match `layout` exactly."""
    expected = {name: (code, shape) for name, code, shape in (layout.whole or layout).placed}
    actual = vector_spans(file)
    if set(expected) != set(actual):
        unmatched = min(set(expected) ^ set(actual))
        unmatched = unmatched if len(unmatched) <= 64 else f"{unmatched[:61]}..."
        raise ModelError(
            f"{path} and the model do not have the same tensors: only one of them contains {unmatched!r}. Check "
            "--model."
        )
    for name, (code, shape) in expected.items():
        span = actual[name]
        if (span.dtype, span.shape) != (code, shape):
            raise ModelError(
                f"{path}: tensor {name} is {list(span.shape)} {DTYPES.get(span.dtype, span.dtype)}, but the model "
                f"expects {list(shape)} {DTYPES[code]}. Check --model."
            )


def read_checkpoint_metadata(path: Path) -> CheckpointMetadata:
    """Read the metadata of a checkpoint file. Raises ModelError if the file is invalid."""
    with open_tensor_file(path) as file:
        return decode_checkpoint_metadata(path, file.framing.metadata)


def decode_checkpoint_metadata(path: Path, metadata: Mapping[str, str]) -> CheckpointMetadata:
    """Decode the metadata of a checkpoint file, with all settings of its run. Raises ModelError if it is invalid."""
    checkpoint = decode_metadata(path, metadata, CheckpointMetadata)
    if "peers" in checkpoint.settings:  # a simulation
        return msgspec.structs.replace(checkpoint, settings=complete_settings(checkpoint.settings))
    recipe = complete_settings(checkpoint.recipe) or recipe_of_requests(checkpoint.settings)
    return msgspec.structs.replace(checkpoint, recipe=recipe)
