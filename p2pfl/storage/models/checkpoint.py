"""Saves and loads checkpoints, from which a peer resumes with the same results as an uninterrupted run.

A checkpoint is a safetensors file. It contains the model's tensors and constants, followed by the state tensors of the
learner and the algorithm, whose names start with a dot. Everything else is stored as JSON in the metadata. This
includes the metadata of a model file, so a checkpoint can also be used as a model file. A SHA-256 hash of the entire
file detects corruption. Random generator states are not saved, because the generators are reseeded in every round.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec
import torch

from p2pfl.errors import ModelError
from p2pfl.events import CHECKPOINT_LOST, CHECKPOINTS_RESUMED, Warn
from p2pfl.printable import without_period
from p2pfl.storage.files import atomic_files
from p2pfl.storage.models.model_files import (
    EXTRA_TENSOR_PREFIX,
    MODEL_METADATA_KEY,
    CheckpointMetadata,
    ModelMetadata,
    allocate_tensors,
    check_tensors_match,
    constant_buffers,
    constant_tensors,
    decode_checkpoint_metadata,
    encode_metadata,
    encode_non_vector_names,
    load_frozen_parameters,
    model_buffers,
    read_model_metadata,
    tensor_specs,
)
from p2pfl.storage.models.tensor_files import DTYPE_CODES, DTYPES, TensorFile, open_tensor_file, tensor_bytes
from p2pfl.vectors import framing
from p2pfl.vectors.layout import ModelLayout, Vector
from p2pfl.vectors.state import State

_MAX_HEADER_BYTES = 1 << 26  # in bytes (optimizers store several tensors per model tensor)
_HASH_KEY = "sha256"
_HASH_PLACEHOLDER = "0" * 64  # placeholder for the hash while it is being computed
_HASH_OFFSET = len(b'________{"__metadata__":{"sha256":"')  # offset of the hash, after the length and this fixed prefix


@dataclass(frozen=True)
class CheckpointContents:
    """The contents of a checkpoint: its metadata, the model, and the learner and algorithm states."""

    metadata: CheckpointMetadata
    vector: Vector  # the model at the start of the round
    learner: State | None = None  # None if the learner has no state that can be saved
    algorithm: State | None = None
    model_metadata: ModelMetadata | None = None  # lets the checkpoint serve as a model file
    selection: State | None = None  # the moving average and the best round of an unfinished run with `stop_after`
    secure_average: Vector | None = None  # of the last complete secure sum, which may become the common model


class CheckpointFiles:
    """The two most recent checkpoints of a peer's run. The older one is a fallback if the newer one is unreadable."""

    def __init__(self, path: Path, warn: Warn) -> None:
        """Set the checkpoint paths without reading or writing any file.

        Args:
            path: The path of the newer checkpoint, `NAME.safetensors`. The older one is `NAME.previous.safetensors` in
                the same folder.
            warn: Callback that receives warnings for the user. It is called in the thread that reads or saves.
        """
        self.path = path
        self.previous = path.with_name(f"{path.stem}.previous{path.suffix}")
        self._warn = warn
        self._latest_valid_path: Path | None = None
        self._is_failing = False

    @property
    def exists(self) -> bool:
        """Whether any checkpoint file exists, even if it is unreadable."""
        return self.path.exists() or self.previous.exists()

    @property
    def latest_valid_path(self) -> Path | None:
        """The path of the newest checkpoint that this process has verified or written, or None if there is none yet."""
        return self._latest_valid_path

    def read_latest_metadata(self) -> CheckpointMetadata:
        """Return the metadata of the newest intact checkpoint, warning once if the older checkpoint has to be used.

        Raises:
            ModelError: No checkpoint exists, or none is readable.
        """
        try:
            path, metadata = self.path, _verify_checkpoint(self.path)
        except ModelError as error:
            if not self.previous.exists():
                raise
            try:
                path, metadata = self.previous, _verify_checkpoint(self.previous)
            except ModelError as previous_error:
                raise ModelError(
                    f"no checkpoint can be read. Latest checkpoint: {without_period(error)}. Previous checkpoint: "
                    f"{without_period(previous_error)}. Restore a checkpoint from a backup, or start without --resume."
                ) from previous_error
            if self._latest_valid_path != path:
                self._warn(
                    f"{without_period(error)}. Resuming from the previous checkpoint, of round {metadata.round}."
                )
        self._latest_valid_path = path
        return metadata

    def read(self, layout: ModelLayout) -> CheckpointContents:
        """Load the newest intact checkpoint.

        Raises:
            ModelError: No checkpoint is readable, or the checkpoint belongs to a different model.
        """
        self.read_latest_metadata()
        assert self._latest_valid_path is not None
        return _read_contents(self._latest_valid_path, layout)

    def save(self, contents: CheckpointContents, layout: ModelLayout) -> bool:
        """Write a checkpoint and return whether it succeeded. Consecutive failures emit only one warning."""
        try:
            self.write(contents, layout)
        except (OSError, ModelError) as error:
            if not self._is_failing:
                self._warn(
                    f"the checkpoint of round {contents.metadata.round} could not be written: "
                    f"{without_period(error)}. Training continues, and checkpointing resumes as soon as writing "
                    "succeeds.",
                    CHECKPOINT_LOST,
                )
            self._is_failing = True
            return False
        if self._is_failing:
            self._warn(
                f"checkpoints are being written again, starting with round {contents.metadata.round}",
                CHECKPOINTS_RESUMED,
            )
        self._is_failing = False
        return True

    def write(self, contents: CheckpointContents, layout: ModelLayout) -> None:
        """Write a checkpoint durably, and keep the previous checkpoint as a fallback.

        Checkpoints of an earlier run with the same file names are discarded, so that they are not resumed by accident.

        Raises:
            OSError: The disk is full or not writable. The existing files are unchanged.
            ModelError: The state contains a tensor with an unsupported dtype.
        """
        self.path.parent.mkdir(parents=True, exist_ok=True)
        atomic_files.write(
            self.path,
            *_serialize(contents, layout),
            previous=self.previous if self._latest_valid_path == self.path else None,
        )
        if self._latest_valid_path is None:
            self.previous.unlink(missing_ok=True)
        self._latest_valid_path = self.path


def _serialize(contents: CheckpointContents, layout: ModelLayout) -> list[bytes | memoryview]:
    """Serialize a checkpoint into a list of buffers: the header, which includes the hash, followed by the tensors."""
    model = layout.whole or layout
    metadata = {_HASH_KEY: _HASH_PLACEHOLDER, **encode_metadata(contents.metadata), **encode_non_vector_names(model)}
    if contents.model_metadata is not None:
        metadata[MODEL_METADATA_KEY] = msgspec.json.encode(contents.model_metadata).decode()
    state_tensors: dict[str, torch.Tensor] = {}
    states = {"learner": contents.learner, "algorithm": contents.algorithm, "selection": contents.selection}
    if (average := contents.secure_average) is not None:  # usually it is the model itself, and is not stored again
        states["secure_sum"] = State({} if average is contents.vector else {"average": average}, {})
    for kind, state in states.items():
        if state is not None:
            metadata[kind] = msgspec.json.encode(state.facts).decode()
            state_tensors |= {f"{EXTRA_TENSOR_PREFIX}{kind}/{name}": tensor for name, tensor in state.tensors.items()}
    for name, tensor in state_tensors.items():
        if tensor.dtype not in DTYPE_CODES:
            raise ModelError(f"state tensor {name} has dtype {tensor.dtype}, which cannot be stored in a checkpoint")
    tensors = {**constant_tensors(model), **state_tensors}
    header = bytearray(framing.encode_header([*model.placed, *tensor_specs(tensors)], metadata))
    buffers = [*model_buffers(layout, contents.vector), *map(tensor_bytes, tensors.values())]
    digest = hashlib.sha256(header)
    for part in buffers:
        digest.update(part)
    header[_HASH_OFFSET : _HASH_OFFSET + len(_HASH_PLACEHOLDER)] = digest.hexdigest().encode()
    return [bytes(header), *buffers]


def _verify_checkpoint(path: Path) -> CheckpointMetadata:
    """Verify the hash of a checkpoint file and return the checkpoint's metadata."""
    with open_tensor_file(path, _MAX_HEADER_BYTES) as file:
        _read_and_verify(path, file, {})
        return decode_checkpoint_metadata(path, file.framing.metadata)


def _read_contents(path: Path, layout: ModelLayout) -> CheckpointContents:
    with open_tensor_file(path, _MAX_HEADER_BYTES) as file:
        check_tensors_match(path, file, layout)
        vector = torch.empty(layout.size, dtype=layout.torch_dtype)
        state_tensors = {
            name: torch.empty(span.shape, dtype=DTYPES[span.dtype])
            for name, span in file.spans.items()
            if name.startswith(EXTRA_TENSOR_PREFIX) and span.dtype in DTYPES
        }
        buffers = constant_buffers(layout)
        constants = allocate_tensors({name: span for name, span in file.spans.items() if name in buffers})
        with load_frozen_parameters(layout) as frozen:
            _read_and_verify(path, file, {**layout.views(vector), **frozen, **constants, **state_tensors})
        metadata = file.framing.metadata
        checkpoint = decode_checkpoint_metadata(path, metadata)
        for name, values in constants.items():
            # They came from the --init file, or belong to frozen weights whose source may have changed since.
            if (checkpoint.pretrained or layout.frozen) and values.shape == buffers[name].shape:
                buffers[name].copy_(values)
        secure_sum = _decode_state("secure_sum", metadata, state_tensors)
        return CheckpointContents(
            checkpoint,
            vector,
            _decode_state("learner", metadata, state_tensors),
            _decode_state("algorithm", metadata, state_tensors),
            read_model_metadata(path) if MODEL_METADATA_KEY in metadata else None,
            _decode_state("selection", metadata, state_tensors),
            None if secure_sum is None else secure_sum.tensors.get("average", vector),
        )


def _read_and_verify(path: Path, file: TensorFile, targets: Mapping[str, torch.Tensor]) -> None:
    """Read checkpoint tensors into `targets` and verify the hash of the entire file. Raises ModelError."""
    stored_hash = file.framing.metadata.get(_HASH_KEY, "").encode()
    hash_slice = slice(_HASH_OFFSET, _HASH_OFFSET + len(_HASH_PLACEHOLDER))
    header = bytearray(file.header)
    if len(stored_hash) != len(_HASH_PLACEHOLDER) or header[hash_slice] != stored_hash:
        raise ModelError(f"{path} is not a checkpoint, or was written by an incompatible version of p2pfl")
    header[hash_slice] = _HASH_PLACEHOLDER.encode()
    digest = hashlib.sha256(header)
    file.read(targets, digest)
    if digest.hexdigest().encode() != stored_hash:
        raise ModelError(f"{path} is damaged: its content does not match its checksum")


def _decode_state(kind: str, metadata: Mapping[str, str], state_tensors: Mapping[str, torch.Tensor]) -> State | None:
    if kind not in metadata:
        return None
    prefix = f"{EXTRA_TENSOR_PREFIX}{kind}/"
    tensors = {name.removeprefix(prefix): tensor for name, tensor in state_tensors.items() if name.startswith(prefix)}
    return State(tensors, msgspec.json.decode(metadata[kind]))
