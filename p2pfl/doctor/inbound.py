"""Tests whether other members can dial this machine, and names NAT, a proxy or a firewall if they cannot."""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress

from p2pfl.errors import NetworkError
from p2pfl.live.access.discovery import lan_transport
from p2pfl.live.probes.findings import Finding, note
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.paths.reachability import Reachability
from p2pfl.network.transport import TransportHandlers

_TIMEOUT_S = 10.0  # longer than the member's attempt to dial
_POLL_INTERVAL_S = 0.05


async def probe_inbound(address: str, credentials: Sequence[TlsCredentials]) -> Reachability | None:
    """Listen on the port that a new peer would use, and let the member at `address` try to dial it.

    Returns None if the member cannot be reached, or does not report the attempt in time.
    """
    handlers = TransportHandlers(lambda link: link.close("left"), lambda *_: None, lambda *_: None, lambda: b"{}")
    for candidate in credentials:
        transport = lan_transport(None, None, candidate, forwards=False, user_addresses=(address,))
        with suppress(NetworkError, TimeoutError):
            async with transport.serve(handlers), asyncio.timeout(None) as timer:
                assert transport.paths is not None  # the transport is encrypted
                link = await transport.paths.connect_to_forwarder(address)
                timer.reschedule(asyncio.get_running_loop().time() + _TIMEOUT_S)
                while link.probed_address is None:  # noqa: ASYNC110  # the link has no event for the report
                    await asyncio.sleep(_POLL_INTERVAL_S)
                return transport.paths.reachability
    return None


def check_inbound(reachability: Reachability | None, local_hosts: Collection[str]) -> list[Finding]:
    """Return a note with the cause if members that this machine has reached cannot dial it."""
    if reachability is None or reachability.is_dialable is not False:
        return []
    foreign_hosts = ", ".join(host for host in reachability.observed_hosts if host.partition("%")[0] not in local_hosts)
    if reachability.proxy:
        code, cause = "behind proxy", f"it connects through the proxy {reachability.proxy}"
    elif foreign_hosts:
        code, cause = "behind NAT", f"it is behind NAT (they see it as {foreign_hosts})"
    else:
        code, cause = "incoming blocked", "a firewall blocks incoming connections"
    text = (
        f"other members cannot dial this machine, because {cause}. Dialing out is enough, since a member is "
        "reachable: links are called back or forwarded."
    )
    return [note(code, "this machine", text)]
