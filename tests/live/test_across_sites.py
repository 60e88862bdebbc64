"""Tests for peers behind NAT and a proxy. Most run the commands of the guide "Train across sites" as printed."""

import json
import re
import shlex
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.internet import PROXY_PASSWORD, Internet, internet, internet_blocker
from tests.support.live import TIMEOUT_S, Live, LiveProcess
from tests.support.namespaces import Host
from tests.support.patients import patients, write
from tests.support.scanner import start_scanner
from tests.support.slack import SLACK

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker())),
]

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/multiple_sites.md"
INVITATION_LINE = re.compile(r"\d+-[a-z]+-[a-z]+@\S+:\d+")
NORTH, SOUTH, WEST = "Start at north", "Join from south", "Join from west, through a proxy"
FAILOVER_S = 10.0


def guide_commands(heading: str) -> list[str]:
    """Return the commands in a section of the guide."""
    section = GUIDE.read_text(encoding="utf-8").partition(f"## {heading}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"```console\n(.*?)```", section.replace("\\\n", ""), flags=re.DOTALL)
    return [line for block in blocks for line in block.splitlines()]


def has_published_port(home: Path) -> bool:
    """Return whether a member has recorded its port, which is how `network invite` finds it."""
    return any(":7470" in lock.read_text(encoding="utf-8") for lock in home.glob("networks/*/identities/.*.lock"))


class Reader:
    """A user who follows the guide on several machines, and carries invitation lines between them."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        self.addresses: dict[str, str] = {}  # replacements for the guide's host names
        self.machines: dict[str, Live] = {}
        self._line = ""

    def follow(self, heading: str, name: str, host: Host, *start_flags: str) -> LiveProcess:
        """Run a section's commands on a machine without a key, and return the process of its member."""
        live = self.machines[name] = self._stack.enter_context(Live(self._folder / name, has_key=False))
        table = write(live.folder / "patients.csv", patients(300, seed=len(self.machines)))
        commands, members = guide_commands(heading), []
        assert 1 <= len(commands) <= 3
        for command in commands:
            if command.startswith("export HTTPS_PROXY="):
                assert "HTTPS_PROXY" in host.environment
                continue
            command = INVITATION_LINE.sub(self._line, command).rpartition("p2pfl ")[2]  # also skips Docker's arguments
            for old, new in {**self.addresses, "patients.csv": table}.items():
                command = command.replace(old, new)
            words = shlex.split(command)
            if words[0] == "start":
                words += ["--threads", "1", "--out", str(live.folder / "run"), *start_flags]
            if words == ["network", "invite"]:
                self.invite(name, host)
            elif words[0] == "network":
                assert live.command(name, *words, host=host).wait_for_exit() == 0
            else:
                members.append(live.command(name, *words, host=host))
                live.wait_until("the member listens", lambda: has_published_port(live.home))
        return members[0]

    def invite(self, name: str, host: Host) -> None:
        inviter = self.machines[name].command("invite", "network", "invite", host=host)
        self.machines[name].wait_until("a line", lambda: any(map(INVITATION_LINE.search, inviter.out)))
        self._line = INVITATION_LINE.findall("\n".join(inviter.out))[0]

    def events(self, name: str, event: str) -> list[dict[str, object]]:
        log = self._folder / name / "run" / "events.jsonl"
        lines = log.read_text(encoding="utf-8").split("\n")[:-1] if log.exists() else []
        return [record for record in map(json.loads, lines) if record["event"] == event]


@pytest.fixture
def net() -> Iterator[Internet]:
    with internet() as created:
        yield created


@pytest.fixture
def reader(net: Internet, tmp_path: Path) -> Iterator[Reader]:
    with ExitStack() as stack:
        yield Reader(tmp_path, stack)


@pytest.mark.exhaustive
@pytest.mark.waits(20)
@pytest.mark.parametrize("in_container", [False, True])
def test_three_hospitals_train_as_in_guide(net: Internet, reader: Reader, in_container: bool) -> None:
    if in_container:
        docker_host = net.public_host(None)
        heading, north, address = (
            "Run a peer in a container",
            net.container(docker_host, {443: 7470}),
            docker_host.address,
        )
    else:
        site = net.site(forwarded_ports={443: 7470})
        heading, north, address = NORTH, site.host, site.public_address
    reader.addresses["hub.example.org"], west = address, net.proxied_site()
    peers = [
        reader.follow(heading, "north", north, "--rounds", "5"),
        reader.follow(SOUTH, "south", net.site().host),
        reader.follow(WEST, "west", west.host),
    ]
    for peer in peers:
        assert peer.wait_for_exit(2 * TIMEOUT_S) == 0, peer.output_tail()
        rounds = reader.events(peer.name, "RoundFinished")
        assert [(event["neighbors"], event["missing"]) for event in rounds] == [(2, 0)] * 5
    assert set(west.proxied_addresses()) == {f"{address}:443"}
    assert not peers[2].output_contains(PROXY_PASSWORD)
    files = [path for path in reader.machines["west"].folder.rglob("*") if path.is_file()]
    assert not [path for path in files if PROXY_PASSWORD.encode() in path.read_bytes()]


@pytest.mark.exhaustive
@pytest.mark.waits(20)
def test_second_forwarding_member_takes_over_as_in_guide(net: Internet, reader: Reader) -> None:
    def wait_for_models(count: int, within_s: float) -> None:
        before = {name: len(reader.events(name, "ShareReceived")) for name in ("south", "west")}
        reader.machines["south"].wait_until(
            "models in both directions",
            lambda: all(len(reader.events(name, "ShareReceived")) >= old + count for name, old in before.items()),
            within_s,
        )

    hub, spare = (net.site(forwarded_ports={443: 7470}) for _ in range(2))
    reader.addresses |= {"hub.example.org": hub.public_address, "spare.example.org": spare.public_address}
    south_host, flags = net.site().host, ("--rounds", "0", "--steps", "100")
    first = reader.follow("Use a member that only forwards", "hub", hub.host)
    reader.follow(SOUTH, "south", south_host, *flags)
    reader.follow(WEST, "west", net.proxied_site().host)
    wait_for_models(1, TIMEOUT_S)

    reader.invite("south", south_host)
    second = reader.follow("Add a second forwarding member", "spare", spare.host)
    reader.machines["spare"].wait_until(
        "both peers are linked to it", lambda: all(second.logged(name, "online") for name in ("south", "west"))
    )
    first.signal(signal.SIGKILL)
    assert first.wait_for_exit() == -signal.SIGKILL
    wait_for_models(3, FAILOVER_S * SLACK)


@pytest.mark.exhaustive
def test_members_join_and_train_while_open_port_is_scanned(net: Internet, live: Live) -> None:
    hub, infected = net.public_host(), net.site(size=2)
    settings = {"min_peers": 3, "rounds": 20, "steps": 1, "step_s": 0.2}
    peers = [live.peer("hub", hub, **settings)]
    live.wait_for_event(peers, "Listening")
    stops: list[Callable[[], int]] = [start_scanner(host, hub, 7470) for host in (infected.hosts[1], net.public_host())]
    live.wait_for_event(peers, "Refusal", reason="said nothing")
    for name, host in (("north", infected.host), ("south", net.site().host)):
        peers.append(live.peer(name, host, peers=(peers[0].address,), **settings))
    live.wait_for_event(peers, "Result")
    assert all(stop() > 100 for stop in stops)
    for peer in peers:
        assert [(event["neighbors"], event["missing"]) for event in peer.find_events("RoundFinished")] == [(2, 0)] * 20
