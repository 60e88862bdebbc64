"""Checks the --init file of `p2pfl start` before PyTorch is loaded, and has the data read as that model's was."""

from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.errors import UsageError

if TYPE_CHECKING:
    from p2pfl.learning.training.learner_builder import LearnerBuilder


class InitFileCheck(CommandExtension):
    """The command part of initial weights."""

    def check(self) -> None:
        init, out = self.options.extensions["init"], self.options.out
        has_checkpoint = self.options.resume and out is not None and any(out.glob("checkpoints/*"))
        if init is not None and not init.is_file() and not has_checkpoint:  # a checkpoint takes precedence
            raise UsageError(f"the --init file {init} does not exist. Check the path.")

    def supply_model(self, builder: "LearnerBuilder", checkpoint: Path | None) -> bool:
        from p2pfl.learning.training.earlier_model import EarlierModel

        init = self.options.extensions["init"]
        builder.continue_from(EarlierModel.read(checkpoint, init, self.options.extensions["share_init"]))
        return init is not None


EXTENSION = InitFileCheck
