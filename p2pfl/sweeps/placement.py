"""Assigns the seats of a live sweep to machines, and stores that assignment in the sweep's folder."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from p2pfl.errors import UsageError
from p2pfl.specs.matching import unused_name
from p2pfl.standby.child_messages import name_hosted_peer
from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import SWEEP_PLACEMENT_FILE, SWEEP_PLAN_FILE, SWEEP_RESULTS_FILE
from p2pfl.types import PeerId


class PlacedPeer(msgspec.Struct, frozen=True):
    """The peer in one seat, and the name and ID of the machine that runs it."""

    name: str
    machine: str
    machine_id: PeerId


class Placement(msgspec.Struct, frozen=True):
    """The content of placement.json. A run with N peers uses the first N seats, and seat i has part i + 1.

    Attributes:
        has_own_data: Whether the machines train on their own data unless the sweep names a dataset.
    """

    seats: tuple[PlacedPeer, ...] = ()
    has_own_data: bool = False

    def machines(self, peers: int) -> dict[PeerId, tuple[int, ...]]:
        """Return the seats of each machine in a run with this many peers. The machine with seat 0 comes first."""
        seats: dict[PeerId, tuple[int, ...]] = {}
        for seat, peer in enumerate(self.seats[:peers]):
            seats[peer.machine_id] = (*seats.get(peer.machine_id, ()), seat)
        return seats

    def machine_name(self, machine: PeerId) -> str:
        return next(peer.machine for peer in self.seats if peer.machine_id == machine)


def extend_placement(
    placement: Placement, peers: int, names: Mapping[PeerId, str], capacities: Mapping[PeerId, int]
) -> Placement:
    """Add seats until there are `peers`, or until the machines are full. Existing seats stay where they are.

    The machines take turns in the order of their names, so that neighboring seats are on different machines.
    """
    seats = list(placement.seats)
    counts = Counter(peer.machine_id for peer in seats)
    while len(seats) < peers and (free := [each for each, most in capacities.items() if counts[each] < most]):
        machine = min(free, key=lambda each: (counts[each], names[each], each))
        machine_name = _unique_machine_name(seats, machine, names[machine])
        name = unused_name(name_hosted_peer(machine_name, counts[machine]), {peer.name for peer in seats})
        seats.append(PlacedPeer(name, machine_name, machine))
        counts[machine] += 1
    return msgspec.structs.replace(placement, seats=tuple(seats))


def _unique_machine_name(seats: Sequence[PlacedPeer], machine: PeerId, name: str) -> str:
    known = {peer.machine_id: peer.machine for peer in seats}
    if machine in known:
        return known[machine]
    return f"{name[:58]}-{machine[:4]}" if name in known.values() else name


def read_placement(folder: Path) -> Placement:
    """Return the placement of a live sweep, which is empty for a new one.

    Raises:
        UsageError: The folder contains a simulated sweep, or the file is corrupt.
    """
    path = folder / SWEEP_PLACEMENT_FILE
    if not path.exists():
        if (folder / SWEEP_PLAN_FILE).exists() or (folder / SWEEP_RESULTS_FILE).exists():
            raise UsageError(f"{folder} contains a simulated sweep. Choose another output folder for the live runs.")
        return Placement()
    try:
        return msgspec.json.decode(path.read_bytes(), type=Placement)
    except (OSError, msgspec.DecodeError) as error:
        raise UsageError(f"cannot read {path}: {error}. Choose another output folder.") from error


def write_placement(folder: Path, placement: Placement) -> None:
    """Store the placement, which marks the folder as that of a live sweep. Raise `UsageError` on failure."""
    try:
        atomic_files.write(folder / SWEEP_PLACEMENT_FILE, msgspec.json.format(msgspec.json.encode(placement)), b"\n")
    except OSError as error:
        raise UsageError(f"cannot write to the folder {folder}: {error.strerror}. Choose another one.") from error


def check_is_not_live(folder: Path) -> None:
    """Raise `UsageError` if a folder contains a live sweep."""
    if (folder / SWEEP_PLACEMENT_FILE).exists():
        raise UsageError(f"{folder} contains a sweep on the LAN. Choose another output folder for the simulations.")
