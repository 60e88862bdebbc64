"""Reads which machine ran each peer in a sweep on the LAN, and describes the peers that shared one."""

from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.printable import pluralize
from p2pfl.storage.run_layout import SWEEP_PLACEMENT_FILE


class _Seat(msgspec.Struct):
    name: str
    machine: str


class _Seats(msgspec.Struct):
    seats: list[_Seat]


def read_machines(folder: Path | None, summary: Mapping[str, Any]) -> dict[str, str]:
    """Return the machine of each peer by name, or an empty dict if the run is not from a sweep on the LAN.

    Until the run has a summary, the result has all seats of its sweep, of which the run may use only the first ones.
    """
    try:
        if "machines" in summary or folder is None:
            return msgspec.convert(summary.get("machines", {}), dict[str, str])
        placement = msgspec.json.decode((folder.resolve().parent / SWEEP_PLACEMENT_FILE).read_bytes(), type=_Seats)
    except OSError, msgspec.MsgspecError:
        return {}
    return {seat.name: seat.machine for seat in placement.seats}


def describe_shared_machines(placements: Iterable[Mapping[str, str]]) -> str:
    """Return the caveat on the times of runs with these results of `read_machines`, or "" if no machine was shared."""
    counts = [Counter(machines.values()) for machines in placements]
    sizes = [(each.total(), len(each)) for each in counts if len(each) < each.total()]
    if not sizes:
        return ""
    peers, machines = max(sizes)
    scope = "" if sizes.count((peers, machines)) == len(counts) else "In some runs, "
    return (
        f"{scope}{peers} peers shared {pluralize(machines, 'machine')}, which affects the times: peers on one machine "
        "compete for its processor, and their transfers bypass the LAN."
    )
