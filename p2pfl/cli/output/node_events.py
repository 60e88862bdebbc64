"""Prints the events of a node that waits for requests: a data owner, a forwarding member or a standby machine."""

import time

from rich.console import Console

from p2pfl.cli.output import printing
from p2pfl.events import CallAnswered, CatalogChanged, Listening, PeerGone, PeerJoined, RunEvent, Told, Warned
from p2pfl.printable import printable


class EventPrinter:
    """An event sink that prints one line for each event of a node."""

    def __init__(self, console: Console, network: str, json: bool) -> None:
        from p2pfl.telemetry.log_sampling import RepeatCounter

        self._console = console
        self._network = network
        self._json = json
        self._refusal_sampler = RepeatCounter()  # keeps repeated refusals from flooding the terminal

    def __call__(self, event: RunEvent) -> None:
        """Print a line for an event that the user should see, and ignore all other events."""
        match event:
            case Listening(peer=peer, name=name, addresses=addresses):
                if self._json:
                    printing.print_json({"network": self._network, "name": name, "id": peer, "addresses": addresses})
                self.print_message(
                    f"{name} is in network {self._network!r} and listening on {addresses[0]}. Press Ctrl-C to stop.",
                    style="bold",
                )
            case CatalogChanged(peer=peer, other=other, name=name, datasets=datasets, models=models):
                items = [*datasets, *(f"model {model_name}" for model_name in models)]
                subject = "you publish" if other == peer else f"{name} publishes"
                self.print_message(f"{subject} {', '.join(items) or 'nothing'}")
            case PeerJoined(name=name):
                self.print_message(f"{name} is online")
            case PeerGone(name=name, reason=reason):
                self.print_message(
                    f"{name} has left the network" if reason == "left" else f"{name} is no longer reachable"
                )
            case CallAnswered(name=name, request=request, refused=refused) if refused:
                times = self._refusal_sampler.count((name, request, refused))
                if times is not None:
                    repeat_note = f" ({times} times)" if times > 1 else ""
                    self.print_message(f"refused the {request} request from {name}: {refused}{repeat_note}")
            case Warned(text=text):
                self.print_message(text, style="yellow")
            case Told(text=text):
                self.print_message(text)

    def print_message(self, text: str, style: str = "") -> None:
        """Print a message prefixed with the current time."""
        printing.print_line(self._console, f"{time.strftime('%H:%M:%S')} {printable(text)}", style=style)
