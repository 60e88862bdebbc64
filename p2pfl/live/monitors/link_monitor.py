"""Reports the kind and the address of each link, and warns if no member is reachable."""

import asyncio
import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from functools import lru_cache
from itertools import accumulate, count

from p2pfl.events import LinkChanged, Sink, Told, Warned
from p2pfl.limits import MAX_MEMBERS
from p2pfl.live.access.reported_status import MAX_TEXT_LENGTH, ReportedLink
from p2pfl.network.addresses.host_port import parse_host
from p2pfl.network.addresses.sockets import resolve_host
from p2pfl.network.addresses.source_binding import is_lan_host
from p2pfl.network.limits import SenderRateLimiter
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.paths.path_table import remember
from p2pfl.network.transport import Transport
from p2pfl.printable import format_names, format_path
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.messages import MemberRecord
from p2pfl.types import PeerId

OPEN_PORT_ADVICE = (
    "one member must be running at a TCP port that is open to the other sites. "
    "Start it with --announce HOST:PORT"
    ", or run 'p2pfl forward' on a machine that has an open port, and pass "
    "that address with --peer"
    ". See docs/guides/multiple_sites.md."
)

_CAUSES = {"called back": "only one end can be dialed", "forwarded": "neither end can be dialed"}
_POLL_INTERVAL_S = 0.5
_UNREACHABLE_POLLS = 20  # polls without any link before the warning, which leaves time for peers started together
_MOVES_PER_S, _MOVES_BURST = 1 / 60, 4  # messages about a new address of one peer
_SETTLING_S = 2.0  # both ends dial at first, and keep one of the links
_MAX_LINKS_BYTES = 48 << 10  # clients reject a status above 64 KiB


class LinkMonitor:
    """A monitor that reports how a peer or grid node is linked to the other members."""

    def __init__(
        self, me: PeerId, transport: Transport, connected: Callable[[], Sequence[MemberRecord]], emit: Sink
    ) -> None:
        """Create the monitor for the members that `connected` returns. Reporting starts when `run` is called."""
        self._me = me
        self._transport = transport
        self._connected = connected
        self._emit = emit
        self._known_names: dict[PeerId, str] = {}  # includes departed members, whose streams may outlast their link
        self._reported_hosts: dict[PeerId, str] = {}
        self._link_times: dict[PeerId, float] = {}  # when each peer was first linked
        self._move_limiter = SenderRateLimiter(_MOVES_PER_S, _MOVES_BURST)

    def status(self) -> dict[str, object]:
        """Return the keys "links" and "reachability" of the JSON status. If links must be omitted, direct ones are."""
        links = [asdict(link) for link in sorted(self._links(), key=lambda link: (link.kind == "direct", link.name))]
        sizes = accumulate(len(json.dumps(link)) for link in links)
        paths = paths_of(self._transport)
        return {
            "links": [link for link, size in zip(links, sizes, strict=True) if size <= _MAX_LINKS_BYTES],
            "reachability": paths and asdict(paths.reachability),
        }

    async def run(self, seeds: Iterable[str]) -> None:
        """Report new and changed links until canceled. `seeds` are the addresses that the user provided."""
        previous: set[ReportedLink] = set()
        tell_once = lru_cache(MAX_MEMBERS)(lambda text: self._emit(Told(peer=self._me, text=text)))
        for poll in count():
            await asyncio.sleep(_POLL_INTERVAL_S)
            links = self._links()
            new_links = [link for link in links if link not in previous]
            for link in new_links:
                seeds = ()  # a member is reachable, so the warning about the seeds no longer applies
                self._emit(LinkChanged(link.id, link.kind, link.forwarder, link.address, peer=self._me))
                if cause := _CAUSES.get(link.kind):
                    tell_once(f"the link to {link.name} is {format_path(link.kind, link.forwarder)} ({cause})")
            self._report_moves(links)

            paths = paths_of(self._transport)
            for forwarder in _lost_forwarders(previous, links):
                if paths and not paths.has_forwarders:
                    self._warn_of_lost_forwarder(forwarder, previous)
            previous = set(links)
            if poll == _UNREACHABLE_POLLS and not (paths and paths.has_forwarders):
                await self._warn_of_unreachable_seeds(seeds)

    def _warn_of_lost_forwarder(self, forwarder: str, previous: Iterable[ReportedLink]) -> None:
        """Warn that this peer is cut off from the peers whose `previous` links went through `forwarder`."""
        lost = format_names(sorted(link.name for link in previous if link.forwarder == forwarder))
        text = (
            f"this peer is cut off from {lost}, because {forwarder} no longer forwards between them. "
            f"They reconnect when {forwarder} returns. A second member with an open port prevents this."
        )
        self._emit(Warned(peer=self._me, text=text))

    async def _warn_of_unreachable_seeds(self, seeds: Iterable[str]) -> None:
        """Warn that no member is reachable at those user-provided addresses that are outside the LAN."""
        distant = [address for address in sorted(seeds) if not is_lan_host(await resolve_host(address))]
        if distant:
            text = f"no member is reachable at {format_names(distant)}. Across sites, {OPEN_PORT_ADVICE}"
            self._emit(Warned(peer=self._me, text=text))

    def _report_moves(self, links: Iterable[ReportedLink]) -> None:
        """Name each peer whose models come from another host address than before."""
        now = asyncio.get_running_loop().time()
        for link in (link for link in links if link.address):
            host = parse_host(link.address)
            previous = self._reported_hosts.get(link.id, host)
            if link.id not in self._reported_hosts:
                remember(self._link_times, link.id, now)
            if host != previous and now > self._link_times.get(link.id, 0.0) + _SETTLING_S:
                if not self._move_limiter.try_acquire(link.id, now):
                    continue  # a later poll reports it
                self._emit(Told(peer=self._me, text=f"the link to {link.name} now uses {host} instead of {previous}"))
            remember(self._reported_hosts, link.id, host)

    def _links(self) -> list[ReportedLink]:
        paths, names = paths_of(self._transport), display_names(self._connected())
        known = self._known_names = {**self._known_names, **names} if len(self._known_names) < MAX_MEMBERS else names
        links = []
        for peer, name in names.items():
            path = paths and paths.path_to(peer)
            is_direct = not path or path.forwarder in (peer, self._me)  # a member's own port is no third party
            kind, forwarder = (path.kind, path.forwarder) if path and not is_direct else ("direct", "")
            address = paths.download_address(peer)[:MAX_TEXT_LENGTH] if paths else ""
            links.append(ReportedLink(name, peer, kind, known.get(forwarder, forwarder[:8]), address))
        return links


def _lost_forwarders(previous: Iterable[ReportedLink], current: Iterable[ReportedLink]) -> set[str]:
    """Return the names of the forwarders of the `previous` links to peers that have no `current` link."""
    linked = {link.id for link in current}
    return {link.forwarder for link in previous if link.forwarder and link.id not in linked}
