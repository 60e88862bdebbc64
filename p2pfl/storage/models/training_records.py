"""Stores which rows the models on this machine were trained on, as keyed hashes in `P2PFL_HOME`.

    training/rows.key          the secret key
    training/rows/ID.sealed    one `HashedSplit`, encrypted; runs on the same rows share the file
    training/index/XX          lines of a name's hash and the IDs in its record

A model file is looked up by a hash of its content. It therefore contains nothing about the rows, and can be copied.
"""

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.errors import ModelError, UsageError
from p2pfl.privacy.row_sketch import CellHasher
from p2pfl.storage.files.home import create_and_lock_folder, home, make_private_folder
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE
from p2pfl.storage.keys.row_key import derive_key, load_or_create_key, read_encrypted, write_encrypted
from p2pfl.storage.models.model_files import ModelMetadata, read_checkpoint_metadata


class HashedSplit(msgspec.Struct, frozen=True):
    """The hashed rows of one split into trained and held-out rows. Hashes are arrays of 64-bit integers.

    Attributes:
        stages: The held-out sets ("test", "validation") that the trained rows must stay out of.
        trained: The number of trained rows. They come before the held-out rows.
        columns: The cell hashes of each input column, by column ID and number of decimal places.
        targets: The hash of each row's target.
        groups: The hash of each row's group. Empty if the rows are not grouped.
        group_column: The column ID of the groups.
        ids: The hash of each row's value in an ID column with unique values, by column ID, if there is such a column.
        reading: The `ReadingRules` of a table.
        excludes_chance: True in every new record. If false, `migrations.seen_rows` matches the rows.
    """

    stages: tuple[str, ...]
    trained: int
    columns: dict[int, dict[int, bytes]]
    targets: bytes
    groups: bytes
    group_column: int = 0
    ids: dict[int, bytes] = {}
    reading: dict[str, Any] | None = None
    excludes_chance: bool = False


class TrainingRecord:
    """The splits that a model was trained on, including those of the models that it started from.

    Attributes:
        ids: The IDs of the stored splits. Those of other peers of the run on this machine start with "+".
        has_failed: Whether reading or writing has failed.
    """

    def __init__(self, warn: Callable[[str], None], ids: Iterable[str] = ()) -> None:
        self.ids = frozenset(ids)
        self._warn = warn
        self._folder = home() / "training"
        self.has_failed = False

    @cached_property
    def _key(self) -> bytes:
        make_private_folder(self._folder)
        return load_or_create_key(self._folder)

    @property
    def hasher(self) -> CellHasher:
        """The hasher for this machine's records. Use it inside `guarded`."""
        return CellHasher(derive_key(self._key, b"hashes"))

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Turn a failure to read or write the record in the `with` block into a single warning."""
        try:
            yield
        except (OSError, UsageError) as error:
            cause = error if isinstance(error, OSError) else error.__cause__
            if not self.has_failed:
                self._warn(
                    f"cannot use the training record in {self._folder} ({getattr(cause, 'strerror', 'it is damaged')}"
                    "), so training rows cannot be recognized. Repair or delete that folder, or set P2PFL_HOME."
                )
            self.has_failed = True

    def add(self, split: HashedSplit) -> None:
        """Store a split and add it to the record. Use it inside `guarded`."""
        name = hashlib.blake2b(msgspec.msgpack.encode(split), digest_size=12).hexdigest()
        path = self._folder / "rows" / f"{name}.sealed"
        if not path.exists():
            make_private_folder(path.parent)
            write_encrypted(path, self._key, [split])
        self.ids |= {name}

    def splits(self, *, own: bool) -> list[HashedSplit]:
        """Read the splits of the model's own peer, or those of the other peers. Use it inside `guarded`."""
        splits = []
        for name in (name for name in self.ids if own != name.startswith("+")):
            path = (self._folder / "rows" / f"{name.lstrip('+')}.sealed").resolve(strict=True)
            splits += read_encrypted(path, self._key, list[HashedSplit])
        return splits

    def save_as(self, name: str | Path) -> None:
        """Make the record available under a name, or for a model file and its copies."""
        if self.ids:
            with self.guarded():
                path, key, stored = self._look_up(name)
                if stored[-1:] != [self.ids]:
                    with (
                        create_and_lock_folder(path.parent),  # over NFS, concurrent appends overwrite each other
                        open(path, "ab", opener=lambda file, flags: os.open(file, flags, PRIVATE_FILE_MODE)) as index,
                    ):
                        index.write(f"\n{key} {' '.join(sorted(self.ids))}".encode())

    def include_model(self, file: Path, metadata: ModelMetadata) -> bool:
        """Add the record of a model file or checkpoint, and return whether this machine has that record.

        If the model comes from another member of a run that this machine took part in, the local rows are added.
        """
        name: str | Path = file
        with suppress(ModelError):  # the file is not a checkpoint
            name = f"run {read_checkpoint_metadata(file).run}"
        stored = []
        with self.guarded():
            stored = self._look_up(name)[2]
            self.ids = self.ids.union(*(stored or self._look_up(member_name(metadata, metadata.peer))[2]))
        return bool(stored)

    def include_peer(self, peer: str) -> None:
        """Add the rows of another member of the run, if that peer is on this machine."""
        with self.guarded():
            for ids in self._look_up(f"peer {peer}")[2][-1:]:
                self.ids |= {f"+{name.lstrip('+')}" for name in ids - self.ids}

    def _look_up(self, name: str | Path) -> tuple[Path, str, list[frozenset[str]]]:
        """Return the index file of a name, its key in that file, and the records stored for it, oldest first."""
        if isinstance(name, Path):
            with name.open("rb") as file:
                name = f"model {hashlib.file_digest(file, 'sha256').hexdigest()}"
        key = hashlib.blake2b(name.encode(), digest_size=16).hexdigest()
        path = self._folder / "index" / key[:2]
        lines = path.read_text("ascii", "replace").splitlines() if path.exists() else []
        return path, key, [frozenset(line.split()[1:]) for line in lines if line.startswith(key)]


def member_name(metadata: ModelMetadata, peer: str) -> str:
    """Return a name for the models that `peer` saves in the same network and for the same schema as this model."""
    fields = (peer, metadata.network, metadata.model, metadata.labels, metadata.preparation)
    return f"member {msgspec.json.encode(fields, order='sorted').decode()}"
