"""Finds the standby machines of a network, and checks whether they fit a sweep's runs."""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pfl.errors import Denied, NetworkError
from p2pfl.grid.node.node import STANDBY_SEAT, GridNode
from p2pfl.printable import pluralize, printable
from p2pfl.specs.matching import find_name
from p2pfl.standby.messages import OWN_DATA, DescribeMachine, Offer, RunSpec
from p2pfl.standby.record import Failure, describe_failure
from p2pfl.standby.terms import find_misfit
from p2pfl.sweeps.lan_settings import CodeFile
from p2pfl.sweeps.placement import hosted_names
from p2pfl.types import PeerId

ASK_TIMEOUT_S = 5.0
_SEARCH_S = 12.0  # the longest search for machines
_SETTLE_S = 2.0  # a search that has found enough machines ends once no other has appeared for this long
_SEARCH_INTERVAL_S = 0.25
_NO_ANSWER = "it does not answer"


@dataclass(frozen=True)
class FoundMachine:
    """A standby machine with its offer, or with the reason why it has made none."""

    id: PeerId
    name: str
    offer: Offer | None
    refusal: str = ""

    @property
    def peer_names(self) -> list[str]:
        """The names of the peers that the machine can host."""
        return hosted_names(self.name, 1 if self.offer is None else self.offer.max_peers)

    def describe_misfit(self, specs: Iterable[RunSpec], code: Iterable[CodeFile]) -> str:
        """Return why the machine's offer does not cover these runs, as a clause, or an empty string."""
        offer = self.offer
        if offer is None:
            return ""
        if misfit := next(filter(None, (find_misfit(offer, spec) for spec in specs)), ""):
            return printable(misfit)
        for file in code:
            if not file.is_same_in(offer.code):
                return printable(f"its {file.name} differs from {file.path} or is missing. Copy it to its project")
        return ""

    def describe_unavailability(self) -> str:
        """Return why the machine can start no run at the moment, as a clause, or an empty string."""
        if self.offer is None:
            return self.refusal
        if self.offer.user:
            return f"it is in use by {printable(self.offer.user)}"
        return "" if self.offer.obstacle is None else describe_failure(Failure(self.offer.obstacle))


async def describe_machine(node: GridNode, machine: PeerId, repeats: str | None = None) -> FoundMachine:
    """Ask a machine for its offer. See `DescribeMachine` for `repeats`."""
    name = printable(node.peer_name(machine))
    try:
        return FoundMachine(machine, name, await node.ask(machine, DescribeMachine(repeats), timeout_s=ASK_TIMEOUT_S))
    except Denied as refusal:
        return FoundMachine(machine, name, None, printable(refusal.detail or refusal.reason))
    except NetworkError:
        return FoundMachine(machine, name, None, _NO_ANSWER)


async def fetch_fingerprint(node: GridNode, machine: PeerId, max_wait_s: float) -> str:
    """Return the fingerprint of a machine's own data, or an empty string if the machine does not provide it.

    Args:
        max_wait_s: How long to wait for a machine that is reading its data.
    """
    start_time = time.monotonic()
    while True:
        found = await describe_machine(node, machine)
        if found.offer is not None and found.offer.fingerprint is not None:
            return found.offer.fingerprint
        if found.offer is None and found.refusal != _NO_ANSWER:
            return ""
        if time.monotonic() > start_time + (_SEARCH_S if found.offer is None else max_wait_s):
            return ""
        await asyncio.sleep(_SEARCH_INTERVAL_S)


async def find_machines(node: GridNode, peers: int, names: Sequence[str] = ()) -> list[FoundMachine]:
    """Return the standby machines by name. Search until they can host `peers` peers and `names`, or for a limited time.

    A machine that does not answer is asked again, because a request can be lost while the links are still forming.
    """
    found: dict[PeerId, FoundMachine] = {}
    answered: dict[PeerId, FoundMachine] = {}
    start_time = change_time = time.monotonic()
    while time.monotonic() < start_time + _SEARCH_S:
        standing_by = [each.peer for each in node.online_members if each.seat == STANDBY_SEAT]
        if new := [peer for peer in standing_by if peer not in answered]:
            descriptions = await asyncio.gather(*(describe_machine(node, each) for each in new))
            found.update(zip(new, descriptions, strict=True))
            answered = {peer: machine for peer, machine in found.items() if machine.refusal != _NO_ANSWER}
            if not answered.keys().isdisjoint(new):
                change_time = time.monotonic()

        # Stop once there is enough capacity and no further machine has answered for a while.
        hosted = [name for machine in answered.values() for name in machine.peer_names]
        are_enough = len(hosted) >= peers and all(find_name(name, hosted) for name in names)
        if are_enough and time.monotonic() > change_time + _SETTLE_S:
            break
        await asyncio.sleep(_SEARCH_INTERVAL_S)
    return sorted(found.values(), key=lambda machine: (machine.name, machine.id))


def list_machines(
    network: str, machines: Sequence[FoundMachine], problems: Mapping[PeerId, str], say: Callable[[str], None]
) -> None:
    """Report the machines that were found: those that fit in one line, and each of the others with its problem."""
    fitting = [_describe_fitting(each.name, each.offer) for each in machines if each.offer and not problems[each.id]]
    if fitting:
        say(f"{pluralize(len(fitting), 'machine')} standing by in network {network!r}: {', '.join(fitting)}")
    for machine in machines:
        if problems[machine.id]:
            say(f"{machine.name} cannot take part: {problems[machine.id]}.")


def _describe_fitting(name: str, offer: Offer) -> str:
    if offer.data == OWN_DATA:
        return f"{name} (own data)"
    return name if offer.max_peers == 1 else f"{name} (up to {offer.max_peers} peers)"
