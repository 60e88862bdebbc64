"""Tests for the member that only forwards, and for grid tasks that use its port."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfl.events import PeerJoined
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.serving import forwarding_member
from p2pfl.live.access import credentials
from p2pfl.live.access.discovery import no_discovery
from p2pfl.protocol.membership.key_rotation import create_key_change
from p2pfl.protocol.participant import LocalKeyChange
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.trust.network_key import GRID_PURPOSE, KEY_BYTES, NetworkKey
from tests.support.internet import internet, internet_blocker
from tests.support.live import LOOPBACK, Live
from tests.support.nodes import EventWaiter
from tests.support.transports import run
from tests.support.virtual import identity

FORWARD_UNTIL_READY = """
import os, signal, sys
from p2pfl.cli import app
from p2pfl.cli.output.node_events import EventPrinter
EventPrinter.print_message = lambda self, text, style="": "invite" in text and signal.raise_signal(signal.SIGINT)
sys.argv = ["p2pfl", "forward", "--interface", "127.0.0.1", "--announce", "hub.invalid:443", "--json"]
try:
    app.main()
finally:
    assert "torch" not in sys.modules
"""


@pytest.mark.waits(2)
def test_command_creates_network_and_stops_without_importing_torch() -> None:
    process = subprocess.run([sys.executable, "-c", FORWARD_UNTIL_READY], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    listening = json.loads(process.stdout)
    assert (listening["network"], listening["addresses"][0]) == ("home", "hub.invalid:443")


@pytest.mark.waits(1)
@pytest.mark.parametrize(("origin", "other"), [(GRID_PURPOSE, ""), ("", GRID_PURPOSE)])
def test_ban_passes_between_grid_and_training_network(monkeypatch: pytest.MonkeyPatch, origin: str, other: str) -> None:
    monkeypatch.setattr(credentials, "_POLL_INTERVAL_S", 0.02)
    ring, watch = create_network("clinics"), EventWaiter()
    new_ring = ring.rotated(NetworkKey("clinics", bytes(KEY_BYTES)), (identity(9).peer,)).without_former()

    async def scenario() -> None:
        hub, observe_grid = forwarding_member("hub", watch, (), network="clinics", interface=LOOPBACK, port=0)
        async with hub, observe_grid(hub):
            ann, ben = (
                GridNode(
                    f"n{number}",
                    key=ring,
                    identity=identity(number),
                    purpose=purpose,
                    interface=LOOPBACK,
                    port=0,
                    peers=hub.addresses,
                    discovery=no_discovery,
                )
                for number, purpose in enumerate((origin, other))
            )
            async with ann, ben:
                await watch.wait_for(PeerJoined, 2)
                await ann.wait_until(lambda: bool(ann.peers_and_forwarders), 5.0)
                ann._connections.handle(LocalKeyChange(create_key_change(ann.identity, new_ring)))
                while ben.ring is None or ben.ring.key != new_ring.key:  # noqa: ASYNC110 (a key change has no event)
                    await asyncio.sleep(0.01)
                assert hub.ring is not None
                assert hub.ring.banned == ben.ring.banned == {identity(9).peer}

    run(scenario())


@pytest.mark.exhaustive
@pytest.mark.namespaces
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
def test_owners_behind_nat_and_proxy_answer_through_one_port(tmp_path: Path) -> None:
    with internet() as net, ExitStack() as stack:
        hub, server = stack.enter_context(Live(tmp_path / "hub")), net.public_host(open_port=443)
        given = ("--peer", f"{server.address}:443")
        forwarder = hub.command("hub", "forward", "--port", "443", host=server)
        owners = []
        for age, site in enumerate((net.site(), net.site(), net.proxied_site()), 30):
            live = stack.enter_context(Live(tmp_path / f"owner{age}", hub))
            table = live.folder / "patients.csv"
            table.write_text("age,ill\n" + "".join(f"{age + row % 50},{row % 2}\n" for row in range(200)))
            adding = live.command(
                "add", "dataset", "add", "ages", str(table), "--target", "ill", "--policy", "research"
            )
            assert adding.wait_for_exit() == 0, adding.output_tail()
            owners.append(live.command("owner", "serve", "--name", f"owner{age}", "--no-page", *given, host=site.host))
        hub.wait_until("all owners", lambda: sum(" is online" in line for line in forwarder.out) >= len(owners))
        scientist = stack.enter_context(Live(tmp_path / "scientist", hub))
        asking = scientist.command("ask", "ask", "#ages", "age", "--json", *given, host=net.proxied_site().host)
        assert asking.wait_for_exit() == 0, asking.output_tail()
        assert json.loads("\n".join(asking.out))["columns"]["age"]["mean"] == 55.5
        assert not any(owner.output_contains("--peer") for owner in owners)
