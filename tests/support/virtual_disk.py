"""Gives a virtual peer the home and run folders of a live one, through the code that stores and reads them."""

import errno
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import msgspec
import torch

from p2pfl.extensions.agreement.run_folder import checkpoint_with_run, model_with_end, read_folder
from p2pfl.extensions.agreement.runs.records import RunMemory
from p2pfl.extensions.agreement.saved_votes import SavedVotes
from p2pfl.storage.files import atomic_files
from p2pfl.storage.models.model_files import CheckpointMetadata, ModelMetadata


@dataclass
class VirtualFolder:
    """One run folder, with the metadata and the weights of its checkpoint and of its final model."""

    checkpoint: CheckpointMetadata | None = None
    checkpoint_vector: torch.Tensor | None = None
    checkpoint_model_round: int = 0
    secure_average: torch.Tensor | None = None
    metadata: ModelMetadata | None = None
    model: torch.Tensor | None = None

    def read(self, rounds=None):
        return read_folder(_through_json(self.checkpoint), self.metadata and _through_json(self.metadata), rounds)


def _through_json(struct):
    return msgspec.json.decode(msgspec.json.encode(struct), type=type(struct))


@dataclass
class VirtualDisk:
    """One machine's disk. Without a `home` folder, its votes and ends are kept in memory.

    Attributes:
        saved: Every final model that the machine has saved, with its metadata.
    """

    peer: str
    home: Path | None = None
    is_full: bool = False
    saved: list = field(default_factory=list)
    _memory: RunMemory = field(default_factory=RunMemory)

    def open_memory(self):
        return self._memory if self.home is None else SavedVotes(self.home, self.peer, lambda warning: None)

    def writing(self):
        """Return a context for code that may write to the home folder."""
        if self.is_full:
            return patch.object(atomic_files, "write", side_effect=OSError(errno.ENOSPC, "No space left on device"))
        return nullcontext()

    def save_checkpoint(self, node, effect):
        if self.is_full:
            return
        is_required = node.agreement.ending and not node.agreement.is_optional
        settings = dict(node.core.settings) | ({"common_model": True} if is_required else {})
        checkpoint = CheckpointMetadata(
            peer=node.peer, seat="", name=node.name, network="", incarnation=0, round=effect.round, settings=settings
        )
        run, node.folder.secure_average = node.agreement.describe_for_checkpoint()
        node.folder.checkpoint = checkpoint_with_run(checkpoint, run)
        node.folder.checkpoint_vector = effect.vector
        node.folder.checkpoint_model_round = effect.model_round or effect.round

    def save_result(self, folder, model, end):
        if self.is_full:
            return False
        metadata = ModelMetadata(round=model.round)
        folder.metadata = metadata if end is None else model_with_end(metadata, end)
        folder.model = model.vector.clone()
        self.saved.append((folder.metadata, folder.model))
        return True
