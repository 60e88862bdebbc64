"""Counts the open file descriptors of peer processes on Linux, and the connections between the peers among them.

A peer keeps a control link to another peer, and a model connection in each direction that it has used. The number of
these connections follows the membership and the topology, so they are no sign of a leak. Any further connection to the
same peer is, and so is a connection whose other end no peer holds.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_CONNECTIONS_PER_PEER = 3  # the control link, and a model connection in each direction


@dataclass(frozen=True)
class DescriptorCount:
    """The open file descriptors of one peer process.

    Attributes:
        connections: Number of connections to the other peers, up to three for each.
        others: Number of all other descriptors, which must not grow.
    """

    connections: int
    others: int


def count_descriptors(pids: Iterable[int]) -> dict[int, DescriptorCount]:
    """Count the descriptors of all peers of a network, by process ID. Processes that have exited are left out."""
    targets: dict[int, list[str]] = {}  # what the descriptors of each process refer to
    endpoints: dict[str, tuple[str, str]] = {}  # the local and the remote address of each TCP socket
    namespaces: set[Path] = set()
    for pid in pids:
        folder = Path(f"/proc/{pid}")
        with suppress(OSError):
            namespace = (folder / "ns/net").readlink()
            if namespace not in namespaces:  # the processes of a network namespace share one table of sockets
                endpoints |= _tcp_endpoints(folder)
                namespaces.add(namespace)
            targets[pid] = _descriptor_targets(folder)

    # The other end of a connection is the socket whose two addresses are swapped.
    sockets = {pid: [endpoints[name] for name in names if name in endpoints] for pid, names in targets.items()}
    owners = {ends: pid for pid, all_ends in sockets.items() for ends in all_ends}
    counts = {}
    for pid, all_ends in sockets.items():
        by_peer = Counter(owners.get((remote, local), pid) for local, remote in all_ends)
        connections = sum(min(count, _CONNECTIONS_PER_PEER) for peer, count in by_peer.items() if peer != pid)
        counts[pid] = DescriptorCount(connections, len(targets[pid]) - connections)
    return counts


def _descriptor_targets(folder: Path) -> list[str]:
    """Return what each descriptor of a process refers to, such as a path or `socket:[INODE]`."""
    targets = []
    for link in (folder / "fd").iterdir():
        with suppress(FileNotFoundError):  # closed in the meantime
            targets.append(str(link.readlink()))
    return targets


def _tcp_endpoints(folder: Path) -> dict[str, tuple[str, str]]:
    """Return the local and remote address of each TCP socket in a process's network namespace, by descriptor target."""
    tables = [table for table in (folder / "net/tcp", folder / "net/tcp6") if table.exists()]
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    return {f"socket:[{row[9]}]": (row[1], row[2]) for row in rows}
