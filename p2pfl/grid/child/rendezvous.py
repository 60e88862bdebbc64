"""Lets the child processes of different nodes find each other for a shared task, and follow the network's bans."""

import asyncio
from collections.abc import AsyncIterator, Callable, Container
from contextlib import asynccontextmanager

from p2pfl.errors import P2pflError
from p2pfl.grid.child.process import JobProcess
from p2pfl.grid.messages.training import Meet
from p2pfl.grid.node.node import GridNode
from p2pfl.trust.network_key import FORWARD_PURPOSE
from p2pfl.types import PeerId

_TIMEOUT_S = 5.0
_RETRY_INTERVAL_S = 60.0  # delay before asking nodes without an address again; new nodes are asked immediately
_FORWARDER_POLL_S = 1.0  # forwarder links open and close without an event
_FINISHED_MARKER = "over"  # sent instead of an address if this node has finished the task


class Rendezvous:
    """A service that exchanges the listening addresses of child processes with other nodes, by task ID."""

    def __init__(
        self,
        node: GridNode,
        is_finished: Callable[[str], bool] = lambda id: False,
        on_late: Callable[[str], None] = lambda id: None,
    ) -> None:
        """Create the rendezvous service and register its handler for `Meet` requests from other nodes.

        Args:
            is_finished: Function that returns whether this node has finished the task with a given ID.
            on_late: Callback that receives the ID of a task that other nodes have finished and no longer work on.
        """
        self._node = node
        self._is_finished, self._on_late = is_finished, on_late
        self._children: dict[str, JobProcess] = {}
        self._addresses: dict[str, tuple[str, ...]] = {}
        node.register_handler(Meet, self._handle_meet)

    @asynccontextmanager
    async def register_child(self, id: str, child: JobProcess, purpose: str) -> AsyncIterator[None]:
        """Send `child` its key, the bans and the addresses of forwarders and partners while the context is open.

        Args:
            purpose: The purpose for which the key of the child's network is derived. See `KeyRing.beside`.
        """
        self._children[id] = child
        updates = asyncio.create_task(self._send_updates(child, purpose))
        try:
            yield
        finally:
            updates.cancel()
            del self._children[id]
            self._addresses.pop(id, None)

    async def _send_updates(self, child: JobProcess, purpose: str) -> None:
        """Send a child its key, the bans and the node's forwarders, and again after each change, until canceled."""
        sent: list[tuple[str, ...]] = []
        while (ring := self._node.ring) is not None:
            current = [
                ("key", ring.beside(purpose).token, *sorted(ring.banned)),
                ("forwarders", ring.beside(FORWARD_PURPOSE).token, *self._node.forwarder_addresses),
            ]
            for command in current:
                if command not in sent:
                    child.send(*command)
            sent = current
            await self._node.wait_until(lambda: self._node.ring is not ring, _FORWARDER_POLL_S)

    def announce(self, id: str, addresses: tuple[str, ...], participants: Container[PeerId] | None = None) -> None:
        """Start exchanging a child process's listening addresses with the other nodes, in the background.

        Args:
            participants: The nodes that take part in the task. Defaults to all nodes.
        """
        self._addresses[id] = addresses
        self._node.start_task(self._exchange_addresses(id, addresses, participants))

    async def _exchange_addresses(
        self, id: str, addresses: tuple[str, ...], participants: Container[PeerId] | None
    ) -> None:
        """Exchange addresses for a task with every participating node, including late joiners, until it ends."""
        answers: dict[PeerId, tuple[str, ...]] = {}
        has_active_peer = False  # whether any other node has reported a process for this task

        def online_nodes() -> set[PeerId]:
            return {other.peer for other in self._node.peers if participants is None or other.peer in participants}

        def unanswered_nodes() -> set[PeerId]:
            return online_nodes() - answers.keys()

        while self._addresses.get(id) == addresses:
            online = online_nodes()
            # nodes that reconnect are asked again
            answers = {peer: remote_addresses for peer, remote_addresses in answers.items() if peer in online}
            for peer in unanswered_nodes():
                try:
                    remote_addresses = await self._node.ask(peer, Meet(id, addresses), timeout_s=_TIMEOUT_S)
                except P2pflError:
                    remote_addresses = ()  # the node does not offer this service, or is unreachable
                answers[peer] = remote_addresses
                listening = tuple(address for address in remote_addresses if address != _FINISHED_MARKER)
                has_active_peer = has_active_peer or bool(listening)
                self._add_peers(id, listening)
            if not has_active_peer and any(answers.values()):
                self._on_late(id)
                return
            if not await self._node.wait_until(lambda: bool(unanswered_nodes()), _RETRY_INTERVAL_S):
                # retry the nodes that had no address
                answers = {peer: remote_addresses for peer, remote_addresses in answers.items() if remote_addresses}

    async def _handle_meet(self, peer: PeerId, request: Meet) -> tuple[str, ...]:
        self._add_peers(request.id, request.addresses)
        if request.id in self._addresses:
            return self._addresses[request.id]
        return (_FINISHED_MARKER,) if await asyncio.to_thread(self._is_finished, request.id) else ()

    def _add_peers(self, id: str, addresses: tuple[str, ...]) -> None:
        if (child := self._children.get(id)) is not None:
            for address in addresses:
                child.send("peer", address)
