"""Lists the online members of the networks whose keys are on this machine, while a page shows the list."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from p2pfl.errors import P2pflError
from p2pfl.live.access.list_peers import ListedPeer, add_linked_peers, known_networks, merge_duplicates, query_peers
from p2pfl.runtime.poller import Poller
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.storage.keys.network_keys import networks

_POLL_INTERVAL_S = 10.0  # interval between status queries
_MAX_REPEATED_QUERIES = 12  # queries per interval to peers whose status is already known
_INITIAL_WAIT_S = 1.5  # time for peers to answer the first mDNS query
_IDLE_TIMEOUT_S = 5.0  # idle time after which scanning stops


class NetworkScanner:
    """A background scanner that finds the peers of this machine's networks with mDNS.

    `network.discovery.mdns` queries the LAN at increasing intervals, and only while `snapshot` is being called. Each
    discovered peer is asked for its state until it answers. After that, the peers are asked in turn, twelve every ten
    seconds. If this machine has no network key, nothing is sent.
    """

    def __init__(self, interface: str | None = None, peers: Sequence[str] = ()) -> None:
        """Create the scanner. Scanning starts with the first call to `snapshot`.

        Args:
            interface: The name or address of the network interface to use, or None for all interfaces.
            peers: Additional peer addresses to query, for networks in which mDNS does not work.
        """
        self._interface = interface
        self._peers = tuple(peers)
        self._networks: list[dict[str, Any]] = []
        self._error = ""
        self._poller = Poller(self._poll, _POLL_INTERVAL_S, idle_timeout_s=_IDLE_TIMEOUT_S)
        self._scan_task: tuple[asyncio.AbstractEventLoop, asyncio.Task[Any]] | None = None

    def snapshot(self) -> tuple[list[dict[str, Any]], str]:
        """Return the networks found so far and an error message, which is usually empty, without blocking.

        The networks are [{name, members: [{id, name, state, round, here, links}]}]. `here` is true for peers on this
        machine, and `id` is empty for peers that did not respond and that no other peer has a link to.
        """
        self._poller.keep_alive()
        return self._networks, self._error

    def close(self) -> None:
        """Stop scanning, and wait for the background thread to exit."""
        self._poller.close()
        if self._scan_task is not None:  # a query to an offline peer can take seconds
            loop, task = self._scan_task
            with suppress(RuntimeError):  # the event loop is already closed
                loop.call_soon_threadsafe(task.cancel)
        self._poller.join()

    def _poll(self) -> None:
        try:
            self._networks = [{"name": ring.name, "members": []} for ring in networks()]
            if self._networks:
                with suppress(asyncio.CancelledError):  # cancelled by `close`
                    asyncio.run(self._scan())
                self._poller.wake()  # skip the pause, so that the next `snapshot` restarts immediately
        except (OSError, P2pflError) as error:
            self._error = str(error)

    async def _scan(self) -> None:
        """Discover peers and query their status at regular intervals, until the poller stops."""
        from p2pfl.network.discovery.candidates import ignore
        from p2pfl.network.discovery.mdns import MdnsDiscovery

        task = asyncio.current_task()
        assert task is not None
        async with MdnsDiscovery(None, ignore, ignore, interface=self._interface) as discovery:
            # Set only now, because discovery cannot be cancelled while it is starting.
            self._scan_task = asyncio.get_running_loop(), task
            await asyncio.to_thread(self._poller.pause, _INITIAL_WAIT_S)
            answers: dict[str, ListedPeer] = {}  # by the alias that the peer announces, oldest first
            while self._poller.should_continue:
                known = await asyncio.to_thread(known_networks, None)
                keys = [key for access in known for key in access.ring.keys]
                tags = {key.tag for key in keys}
                candidates = [entry for entry in discovery.candidates() if entry.network in tags]
                self._error = discovery.warning or ""

                # Forget the answers of peers that are gone, and the oldest ones, so that those peers are asked again.
                aliases = {entry.peer for entry in candidates}
                current_answers = [(alias, row) for alias, row in answers.items() if alias in aliases]
                answers = dict(current_answers[_MAX_REPEATED_QUERIES:])
                due = [entry for entry in candidates if entry.peer not in answers]
                rows = (await query_peers(due, self._interface, known, None, self._peers)).peers

                peers = merge_duplicates(add_linked_peers([*rows, *answers.values()], known))
                answers |= {key.alias(row.id): row for row in rows if row.answered for key in keys}
                network_names = sorted({access.name for access in known})
                self._networks = await asyncio.to_thread(_group_by_network, network_names, peers)
                await asyncio.to_thread(self._poller.pause, _POLL_INTERVAL_S)


def _group_by_network(names: Sequence[str], peers: Sequence[ListedPeer]) -> list[dict[str, Any]]:
    """Group the discovered peers by network, preserving their order (responding peers first)."""
    groups = []
    for name in names:
        local_ids: set[str] = set()
        with suppress(P2pflError):
            local_ids = set(local_peer_ids(name).values())
        members = [
            {
                "id": peer.id if peer.answered or peer.linked_to else "",
                "name": peer.name,
                "state": peer.state,
                "round": peer.round,
                "here": peer.id in local_ids,
                "links": peer.link_summary,
            }
            for peer in peers
            if peer.network == name
        ]
        groups.append({"name": name, "members": members})
    return groups
