"""Checks the --init file of `p2pfl start` before PyTorch is loaded."""

from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.errors import UsageError


class InitFileCheck(CommandExtension):
    """The command part of initial weights."""

    def check(self) -> None:
        init, out = self.options.extensions["init"], self.options.out
        has_checkpoint = self.options.resume and out is not None and any(out.glob("checkpoints/*"))
        if init is not None and not init.is_file() and not has_checkpoint:  # a checkpoint takes precedence
            raise UsageError(f"the --init file {init} does not exist. Check the path.")


EXTENSION = InitFileCheck
