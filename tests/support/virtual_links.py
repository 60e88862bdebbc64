"""Simulates ordered connections between virtual peers, with message tampering, loss and partitions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pfl.extensions.pacing.protocol import WORK_REPORT
from p2pfl.extensions.participation.protocol import TALLY_REPORT
from p2pfl.protocol.messages import Extension, Message, ModelOffer, decode, encode
from p2pfl.protocol.participant import DialFailed, Event, LinkLost, LinkOpened, MessageReceived
from p2pfl.types import PeerId
from tests.support.virtual_peer import LinkEnd, VirtualPeer

if TYPE_CHECKING:
    from tests.support.virtual import VirtualNetwork

MessageFilter = Callable[[VirtualPeer, VirtualPeer, Message], Message | None]  # returning None drops the message


class VirtualLinks:
    """All connections of a virtual network. Every message is serialized with `encode` and `decode`."""

    def __init__(self, net: VirtualNetwork) -> None:
        self._net = net
        self.alter: list[MessageFilter] = []  # changes by a Byzantine sender, which signs the modified offers
        self.tamper: list[MessageFilter] = []  # changes by an attacker in transit, who cannot sign
        self.sent: Counter[str] = Counter()
        self.opened = 0  # number of connections
        self.secure = True
        self._last_link_id = 0
        self._partitions: list[tuple[set[PeerId], set[PeerId]]] = []
        self._muted_pairs: set[tuple[PeerId, PeerId]] = set()  # (sender, receiver) pairs whose messages are dropped
        self._undelivered: list[tuple[LinkEnd, Event]] = []  # what those pairs have sent

    def dial(self, node: VirtualPeer, key: str, addresses: tuple[str, ...]) -> None:
        """Connect a peer to the first running, reachable peer at the addresses, or report that the dial failed."""
        net = self._net
        candidates = [net.by_address[address] for address in addresses if address in net.by_address]
        if not node.alive or node.done is not None:
            return
        other = next((n for n in candidates if n.alive and n.done is None and not self.is_partitioned(node, n)), None)
        if other is None:
            silent = any(n.silent or self.is_partitioned(node, n) for n in candidates)
            net.feed_later(node, DialFailed(key, refused=not silent), 5.0 if silent else None)
            return
        self.opened += 1
        self._last_link_id += 2
        local_end, remote_end = LinkEnd(self._last_link_id, node), LinkEnd(self._last_link_id + 1, other)
        local_end.other, remote_end.other = remote_end, local_end
        node.ends[local_end.link], other.ends[remote_end.link] = local_end, remote_end
        self._deliver_in_order(
            remote_end, LinkOpened(remote_end.link, authenticated_peer=node.peer if self.secure else "")
        )
        net.feed(node, LinkOpened(local_end.link, key, other.peer if self.secure else ""))

    def send(self, node: VirtualPeer, link: int, message: Message) -> None:
        """Send a message over a link, after applying the test's `alter` and `tamper` functions."""
        end = node.ends.get(link)
        if end is None or end.other is None:
            return
        if self._is_muted(node, end.other.node):
            self._undelivered.append((end.other, MessageReceived(end.other.link, message)))
            return
        altered: Message | None = message
        for alter in self.alter:
            if altered is not None:
                altered = alter(node, end.other.node, altered)
        if isinstance(altered, ModelOffer) and altered is not message and altered.signature:
            # A Byzantine peer signs its forged offers. The rejection of invalid signatures is tested elsewhere.
            altered = node.core._components.offer_signer.sign(altered, end.other.node.peer)
        for alter in self.tamper:
            if altered is not None:
                altered = alter(node, end.other.node, altered)
        if altered is not None:
            data = encode(altered)
            node.sent_bytes += len(data)
            node.sent_messages += 1
            # Periodic reports draw no latency, so that their frequency does not change what a scenario's seed means.
            is_periodic = isinstance(altered, Extension) and altered.kind in (WORK_REPORT, TALLY_REPORT)
            received = MessageReceived(end.other.link, decode(data))
            self._deliver_in_order(end.other, received, delay=0.0 if is_periodic else None)

    def inject(self, sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> None:
        """Inject a message into the connection between two peers. An offer is signed with the sender's key."""
        if isinstance(message, ModelOffer):
            message = sender.core._components.offer_signer.sign(message, receiver.peer)
        for end in sender.ends.values():
            if end.other is not None and end.other.node is receiver:
                return self.send(sender, end.link, message)
        raise AssertionError("cannot inject the message, because the two peers are not connected")

    def _deliver_in_order(self, destination: LinkEnd, event: Event, delay: float | None = None) -> None:
        """Schedule an event for one end of a link, after all events that are already in flight to that end."""
        net = self._net
        arrival_time = max(destination.last_arrival, net.now + (net.latency() if delay is None else delay))
        destination.last_arrival = arrival_time

        def deliver() -> None:
            if destination.open:
                if (
                    destination.other is not None
                    and isinstance(event, LinkLost)
                    and self._is_muted(destination.other.node, destination.node)
                ):
                    self._undelivered.append((destination, event))
                    return  # the close notification is dropped like any other message
                if isinstance(event, LinkLost):
                    destination.open = False
                    destination.node.ends.pop(destination.link, None)
                net.feed(destination.node, event)

        net.at(arrival_time, deliver)

    def close(self, end: LinkEnd, delay: float | None = None) -> None:
        """Close one end of a link. The other end is notified after it has received all earlier messages."""
        if end.open:
            end.open = False
            end.node.ends.pop(end.link, None)
            self._net.feed_later(end.node, LinkLost(end.link, "closed"), 0.0)
            assert end.other is not None
            self._deliver_in_order(end.other, LinkLost(end.other.link, "closed"), delay)

    def close_all(self, node: VirtualPeer, delay: float | None = None) -> None:
        """Close all connections of a peer."""
        for end in list(node.ends.values()):
            self.close(end, delay)

    # Fault injection

    def partition(self, *nodes: VirtualPeer, silent: bool = False) -> None:
        """Cut the given peers off from all others. With `silent`, connections stay open but drop all messages."""
        inside = {node.peer for node in nodes}
        outside = {node.peer for node in self._net.nodes} - inside
        self._partitions.append((inside, outside))
        if silent:
            self._muted_pairs |= {pair for a in inside for b in outside for pair in ((a, b), (b, a))}
            return
        for node in nodes:
            for end in list(node.ends.values()):
                assert end.other is not None
                if end.other.node.peer not in inside:
                    self.close(end)

    def block(self, a: VirtualPeer, b: VirtualPeer) -> None:
        """Block all traffic between two peers, without closing their connections."""
        self._partitions.append(({a.peer}, {b.peer}))
        self._muted_pairs |= {(a.peer, b.peer), (b.peer, a.peer)}

    def mute(self, sender: VirtualPeer, receiver: VirtualPeer) -> None:
        """Drop all messages from one peer to another, while the opposite direction keeps working."""
        self._muted_pairs.add((sender.peer, receiver.peer))

    def heal(self, *, retransmits: bool = False) -> None:
        """Remove all partitions and blocks. With `retransmits`, open connections deliver what was lost, like TCP."""
        self._partitions.clear()
        self._muted_pairs.clear()
        for destination, event in self._undelivered if retransmits else ():
            self._deliver_in_order(destination, event)
        self._undelivered.clear()

    def _is_muted(self, sender: VirtualPeer, receiver: VirtualPeer) -> bool:
        return (sender.peer, receiver.peer) in self._muted_pairs

    def is_partitioned(self, a: VirtualPeer, b: VirtualPeer) -> bool:
        """Return whether two peers are separated by a partition."""
        return any((a.peer in x and b.peer in y) or (a.peer in y and b.peer in x) for x, y in self._partitions)
