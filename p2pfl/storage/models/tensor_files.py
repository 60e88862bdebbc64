"""Reads safetensors files into preallocated tensors, after validating the entire header.

The files are not memory-mapped, because a process crashes if a mapped file is truncated while it is in use.
"""

import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import Protocol, TypeAlias

import torch

from p2pfl.errors import ModelError
from p2pfl.storage.run_layout import MODEL_SUFFIX, MODELS_DIR
from p2pfl.vectors import framing
from p2pfl.vectors.framing import SafetensorsHeader, Span

Bytes: TypeAlias = "memoryview[int]"

DTYPES: Mapping[str, torch.dtype] = {
    "F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16, "I64": torch.int64,
    "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8, "BOOL": torch.bool,
    "C64": torch.complex64,
}  # fmt: skip
DTYPE_CODES: Mapping[torch.dtype, str] = {dtype: code for code, dtype in DTYPES.items()}
_CHUNK_BYTES = 1 << 20


class Hash(Protocol):
    """The interface of a `hashlib` hash object."""

    def update(self, data: Bytes, /) -> None: ...


@dataclass(frozen=True)
class TensorFile:
    """An open safetensors file whose header has been validated."""

    header: bytes
    framing: SafetensorsHeader
    _file: BufferedReader

    @property
    def spans(self) -> Mapping[str, Span]:
        """The dtype, shape and byte offsets of each tensor in the file, ordered by offset."""
        return self.framing.spans

    def read(self, targets: Mapping[str, torch.Tensor], hash: Hash | None = None) -> None:
        """Read tensors from the file into preallocated tensors with the same shapes and dtypes.

        Args:
            targets: The destination tensors by name. They must be contiguous and on the CPU.
            hash: A hash object to update with all bytes after the header, in order, including those of skipped tensors.

        Raises:
            ModelError: The file was truncated while it was being read.
            OSError: The file cannot be read.
        """
        for name, span in self.spans.items():
            begin, end = span.data_offsets
            if name in targets:
                self._file.seek(len(self.header) + begin)
                self._read_into(tensor_bytes(targets[name]), hash)
            elif hash is not None:
                self._file.seek(len(self.header) + begin)
                self._hash_and_skip(end - begin, hash)

    def _read_into(self, buffer: Bytes, hash: Hash | None) -> None:
        while buffer:
            count = self._file.readinto(buffer[:_CHUNK_BYTES])
            if not count:
                raise ModelError("the file was truncated while it was being read")
            if hash is not None:
                hash.update(buffer[:count])
            buffer = buffer[count:]

    def _hash_and_skip(self, count: int, hash: Hash) -> None:
        chunk = memoryview(bytearray(min(count, _CHUNK_BYTES)))
        while count:
            self._read_into(chunk[:count], hash)
            count -= min(count, len(chunk))


@contextmanager
def open_tensor_file(path: Path, max_header_bytes: int = framing.MAX_HEADER_BYTES) -> Iterator[TensorFile]:
    """Open a safetensors file for the duration of the `with` block, and validate its header.

    Args:
        max_header_bytes: The maximum header size in bytes.

    Raises:
        ModelError: The file does not exist or is not a valid model file, or an OSError was raised in the block.
    """
    try:
        if path.is_dir():
            models = sorted(path.glob(f"{MODELS_DIR}/*{MODEL_SUFFIX}"))
            hint = (
                f"Use {models[0]} instead."
                if len(models) == 1
                else ("A run stores its model files in the subfolder 'models'.")
            )
            raise ModelError(f"{path} is a folder, not a model file. {hint}")
        if not stat.S_ISREG(path.stat().st_mode):  # a pipe could block, and a device could be endless
            raise ModelError(f"{path} is not a model file: it is a pipe, device or other special file")
        with path.open("rb") as file:
            size = path.stat().st_size
            try:
                prefix = file.read(8)
                text = file.read(framing.header_bytes(prefix, size, max_header_bytes) - len(prefix))
                header = framing.read_header(text, size - len(prefix) - len(text))
                yield TensorFile(prefix + text, header, file)
            except ModelError as error:
                if str(path) in str(error):
                    raise
                raise ModelError(f"{path} is not a valid model file: {error}") from error
    except FileNotFoundError as error:
        raise ModelError(f"the file {path} does not exist. Check the path.") from error
    except OSError as error:
        raise ModelError(f"{path} cannot be read as a model file: {error}") from error


def tensor_bytes(tensor: torch.Tensor) -> Bytes:
    """Return a memoryview of the bytes of a contiguous CPU tensor, without copying."""
    view: Bytes = tensor.detach().reshape(-1).view(torch.uint8).numpy().data
    return view
