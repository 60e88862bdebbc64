"""Warns the user of `p2pfl start` that the peer attacks its network, before and after the run."""

from rich.text import Text

from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.extensions.attack.live import check_and_describe


class AttackWarning(CommandExtension):
    """The command part of the attack mode."""

    def check(self) -> None:
        self.console.print(Text(f"{self.warning()}.", style="bold red"))

    def warning(self) -> str:
        return check_and_describe(self.options.extensions["attack_the_network"], self.options.settings)


EXTENSION = AttackWarning
