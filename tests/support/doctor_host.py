"""Runs a minimal network member in a child process that announces itself and answers status requests."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.namespaces import Host

_ROOT = Path(__file__).resolve().parents[2]


def start_member(host: Host, token: str, port: int, announced_port: int = 0) -> "subprocess.Popen[str]":
    """Start a member process on a host, and return it once it is ready. The process ends with the host.

    Args:
        announced_port: Port to advertise, if it should differ from the listening port.
    """
    settings = {"token": token, "port": port, "announced_port": announced_port or port}
    environment = {**os.environ, "PYTHONPATH": str(_ROOT)}
    command = [sys.executable, __file__, json.dumps(settings)]
    process = host.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    return process


async def run(settings: dict[str, Any]) -> None:
    """Serve status requests and announce the member until standard input is closed."""
    from p2pfl.network.discovery.candidates import Announcement, ignore
    from p2pfl.network.discovery.mdns import MdnsDiscovery
    from p2pfl.network.http.tls import TlsCredentials
    from p2pfl.network.http.transport import HttpTransport
    from p2pfl.network.transport import Link, TransportHandlers
    from p2pfl.protocol.messages import PROTOCOL_VERSIONS
    from p2pfl.trust.identity import Identity
    from p2pfl.trust.network_key import KeyRing, NetworkKey

    async def accept(link: Link) -> None:
        await link.close("nothing to say")

    key = NetworkKey.of_token(settings["token"])
    credentials = TlsCredentials(Identity(os.urandom(32)), KeyRing(key))
    status = b'{"reachability": {}}'
    service = TransportHandlers(accept, lambda token, peer: None, lambda token, peer, size: None, lambda: status)
    transport = HttpTransport(("0.0.0.0",), settings["port"], credentials=credentials)
    async with transport.serve(service), MdnsDiscovery(None, ignore, ignore) as discovery:
        address = f"0.0.0.0:{settings['announced_port']}"
        await discovery.announce(Announcement(key.alias(credentials.peer), key.tag, (address,), PROTOCOL_VERSIONS[1]))
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(run(json.loads(sys.argv[1])))
