"""Assigns the seats of a live sweep to machines, and stores that assignment in the sweep's folder."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from p2pfl.errors import UsageError
from p2pfl.printable import format_names
from p2pfl.specs.matching import find_name, unused_name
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
    """The content of placement.json. Seat i of a run has part i + 1 of the data.

    Attributes:
        has_own_data: Whether the machines train on their own data unless the sweep names a dataset.
        has_current_defaults: See `migrations.sweeps.earlier_placement`.
    """

    seats: tuple[PlacedPeer, ...] = ()
    has_own_data: bool = False
    has_current_defaults: bool = False

    @property
    def names(self) -> list[str]:
        """The names of the peers, by seat."""
        return [peer.name for peer in self.seats]

    def find_missing(self, names: Iterable[str]) -> list[str]:
        """Return those of the names that no peer has."""
        return [name for name in names if find_name(name, self.names) is None]

    def for_run(self, peers: int, names: Sequence[str] = ()) -> "Placement":
        """Return the seats of a run: those of the named peers in that order, or without names the first `peers`.

        Raises:
            UsageError: Two names mean the same peer.
        """
        seats = self.seats[:peers]
        if names:
            by_name = dict(zip(self.names, self.seats, strict=True))
            seats = tuple(by_name[find_name(name, by_name) or name] for name in names)
        if len(set(seats)) < len(seats):
            raise UsageError(f"two of the nodes {format_names(names)} name the same machine. Use one spelling.")
        return msgspec.structs.replace(self, seats=seats)

    @property
    def machines(self) -> dict[PeerId, tuple[int, ...]]:
        """The seats of each machine. The machine with seat 0 comes first."""
        seats: dict[PeerId, tuple[int, ...]] = {}
        for seat, peer in enumerate(self.seats):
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


def place_by_name(
    placement: Placement, wanted: Iterable[str], names: Mapping[PeerId, str], capacities: Mapping[PeerId, int]
) -> Placement:
    """Add a seat for each wanted peer that exactly one machine can host, such as `lab` or `lab.2`."""
    hosted = {machine: hosted_names(names[machine], most) for machine, most in capacities.items()}
    for name in wanted:
        hosts = [machine for machine, peers in hosted.items() if find_name(name, peers)]
        exact_hosts = [machine for machine in hosts if name in hosted[machine]]
        if placement.find_missing([name]) and len(exact_hosts or hosts) == 1:
            (machine,) = exact_hosts or hosts
            count = 1 + hosted[machine].index(find_name(name, hosted[machine]) or name)
            placement = extend_placement(placement, len(placement.seats) + count, names, {machine: count})
    return placement


def hosted_names(machine: str, peers: int) -> list[str]:
    """Return the names of the peers that a machine can host."""
    return [name_hosted_peer(machine, index) for index in range(peers)]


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
        return Placement(has_current_defaults=True)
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
