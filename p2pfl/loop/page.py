"""Serves the web page of a loop's peer."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from p2pfl.network.addresses.host_port import is_loopback_host
from p2pfl.page.hosting import announce_page, describe_address
from p2pfl.page.peer_site import PeerSite
from p2pfl.page.server import serve_page
from p2pfl.telemetry.prometheus.listener import parse_listen_address


@contextmanager
def serve_loop_page(name: str, network: str, page: str, warn: Callable[[str], None]) -> Iterator[PeerSite]:
    """Serve the page at `page`, a [HOST:]PORT, inside the `with` block, and print how to open it."""
    host, port = parse_listen_address(page, "page")
    is_shared = not is_loopback_host(host)
    is_terminal = sys.stdout is not None and sys.stdout.isatty()
    site = PeerSite(name, network)
    with (
        serve_page(site, host, port) as address,
        announce_page(replace(site.record, address=address, has_viewers=is_shared), host, warn),
    ):
        for line in describe_address(address, is_terminal=is_terminal, is_shared=is_shared):
            print(line, flush=True)
        yield site
