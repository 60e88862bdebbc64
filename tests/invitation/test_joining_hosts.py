"""End-to-end tests in which a second host on a LAN joins a network with an invitation code."""

import json
import os
import re
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.internet import internet, internet_blocker
from tests.support.live import TIMEOUT_S, Live, LiveProcess
from tests.support.namespaces import Host, lan, namespace_blocker

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]

MAX_JOIN_S = 30.0
TRAINING_FLAGS = ("--steps", "1", "--rounds", "1", "--device", "cpu", "--threads", "1")


@pytest.fixture
def first(tmp_path: Path) -> Iterator[Live]:
    """A machine that belongs to a network."""
    with Live(tmp_path / "first") as machine:
        yield machine


@pytest.fixture
def second(tmp_path: Path, first: Live) -> Iterator[Live]:
    """A machine without any network key."""
    with Live(tmp_path / "second", first) as machine:
        shutil.rmtree(machine.home)
        yield machine


def wait_for_code(machine: Live, invite: LiveProcess) -> str:
    """Wait for `p2pfl network invite` to print its code, and return the code."""
    machine.wait_until("a code is shown", lambda: invite.output_contains("The code is valid for one attempt"))
    return next(line.strip() for line in invite.out if re.fullmatch(r" +\d+-[a-z]+-[a-z]+", line))


class Terminal:
    """A pseudo-terminal that runs a `p2pfl` command on a host and simulates user input."""

    def __init__(self, machine: Live, host: Host, *arguments: str) -> None:
        self._screen, end = os.openpty()
        environment = {**os.environ, "P2PFL_HOME": str(machine.home), "TERM": "dumb", "COLUMNS": "200"}
        command = [sys.executable, "-m", "p2pfl.cli.app", *arguments]
        self.process = host.start(command, stdin=end, stdout=end, stderr=end, env=environment, cwd=machine.folder)
        os.close(end)
        self._read = b""
        self.shown = ""

    def until(self, text: str) -> None:
        """Read output until `text` appears."""
        while text not in self.shown:
            try:
                chunk = os.read(self._screen, 4096)
            except OSError:  # the other end is closed
                raise AssertionError(f"never shown: {text}\n{self.shown}") from None
            self._read += chunk  # a chunk may end inside a multibyte character
            self.shown = self._read.decode(errors="ignore")

    def type(self, text: str) -> None:
        os.write(self._screen, f"{text}\n".encode())

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._screen)


@contextmanager
def terminal(machine: Live, host: Host, *arguments: str) -> Iterator[Terminal]:
    session = Terminal(machine, host, *arguments)
    try:
        yield session
    finally:
        session.close()


@pytest.mark.alone  # it measures a time that includes starting an interpreter
def test_second_machine_joins_by_code_within_30_s_and_trains(first: Live, second: Live) -> None:
    with lan(2) as (inviting_host, joining_host):
        alice = first.start("alice", "--part", "1/2", *TRAINING_FLAGS, host=inviting_host)
        first.wait_until("alice is listening", lambda: alice.output_contains("is listening in network"))
        start_time = time.monotonic()
        invite = first.command("invite", "network", "invite", host=inviting_host)  # user step 1
        code = wait_for_code(first, invite)
        # user step 2
        with terminal(second, joining_host, "start", "--name", "bob", "--part", "2/2", *TRAINING_FLAGS) as bob:
            bob.until("as 7-maple-violin):")
            bob.type(code.replace("-", " ").title() + "e")
            bob.until("did not count as an attempt")
            bob.type(code)  # user step 3
            bob.until(f"Joined network '{first.network}', invited by alice.")
            joined_s = time.monotonic() - start_time
            bob.until("round 1 starts with")
            assert alice.wait_for_exit() == 0, alice.output_tail()
        assert invite.wait_for_exit() == 0, invite.output_tail()
        assert invite.logged("bob", f"'{first.network}'", "has joined")
    print(f"joined {joined_s:.1f} s after the invitation")
    assert joined_s < MAX_JOIN_S


@pytest.mark.exhaustive
def test_joining_by_peer_address_works_without_multicast(first: Live, second: Live) -> None:
    with lan(2) as (inviting_host, joining_host):
        for host in (inviting_host, joining_host):
            host.set_multicast("off")
        alice = first.start("alice", "--part", "1/2", *TRAINING_FLAGS, host=inviting_host)
        first.wait_until("alice is listening", lambda: alice.output_contains("is listening in network"))
        code = wait_for_code(first, first.command("invite", "network", "invite", host=inviting_host))
        failed_join = second.command("lost", "network", "join", code, host=joining_host)  # fails without --peer
        assert failed_join.wait_for_exit() == 2, failed_join.output_tail()
        assert failed_join.output_contains("with --peer HOST:PORT")
        out = ("--out", str(second.folder / "bob"))
        join_arguments = ("start", "--name", "bob", "--join", code, "--peer", f"{inviting_host.address}:7470")
        bob = second.command("bob", *join_arguments, "--part", "2/2", *TRAINING_FLAGS, *out, host=joining_host)
        assert (alice.wait_for_exit(2 * TIMEOUT_S), bob.wait_for_exit(2 * TIMEOUT_S)) == (0, 0), bob.output_tail()


@pytest.mark.exhaustive
def test_joining_works_with_only_link_local_ipv6(first: Live, second: Live) -> None:
    with lan(2) as (inviting_host, joining_host):
        for host in (inviting_host, joining_host):
            host.ipv6_only(unique_local=False)
        invite = first.command("invite", "network", "invite", "--interface", "eth0", host=inviting_host)
        typed = wait_for_code(first, invite).replace("-", "").upper()
        joined = second.command(
            "bob", "network", "join", typed, "--interface", "eth0", "--name", "bob", host=joining_host
        )
        assert joined.wait_for_exit() == 0, joined.output_tail()
        assert invite.wait_for_exit() == 0, invite.output_tail()
        assert invite.logged("bob", f"'{first.network}'", "has joined")


@pytest.mark.exhaustive
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
def test_site_behind_proxy_joins_by_line_and_invites_next_site(first: Live, second: Live, tmp_path: Path) -> None:
    def wait_for_line(machine: Live, invite: LiveProcess) -> str:
        wait_for_code(machine, invite)
        return next(line.strip() for line in invite.out if "@" in line)

    with internet() as net, Live(tmp_path / "third", first) as third:
        shutil.rmtree(third.home)
        hub, west, north = net.public_host(open_port=443), net.proxied_site(), net.site()
        alice = first.start("alice", "--port", "443", *TRAINING_FLAGS, host=hub)
        first.wait_until("alice is listening", lambda: alice.output_contains("is listening in network"))
        line = wait_for_line(first, first.command("invite", "network", "invite", host=hub))
        joined = second.command("bob", "network", "join", f'"{line}".', host=west.host)
        assert joined.wait_for_exit() == 0, joined.output_tail()
        line = wait_for_line(second, second.command("invite", "network", "invite", host=west.host))
        assert line.endswith(f"@{hub.address}:443")
        joined = third.command("carol", "network", "join", line, host=north.host)
        assert joined.wait_for_exit() == 0, joined.output_tail()


@pytest.mark.exhaustive
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
@pytest.mark.parametrize("port", [None, 7470])
def test_short_code_from_another_site_reaches_only_own_port(first: Live, second: Live, port: int | None) -> None:
    with internet() as net:
        hub, site = net.public_host(open_port=port or 7471), net.site()
        invite = first.command("invite", "network", "invite", "--json", *(("--port", "7470") if port else ()), host=hub)
        first.wait_until("the invitation is open", lambda: "}" in invite.out)
        shown = json.loads("\n".join(invite.out))
        short = second.command("bob", "network", "join", shown["code"], "--peer", shown["addresses"][0], host=site.host)
        assert short.wait_for_exit() == (2 if port else 0)
        if port:
            assert short.logged("has not been used", "CODE@HOST:PORT")
            assert second.command("bob", "network", "join", shown["line"], host=site.host).wait_for_exit() == 0


@pytest.mark.exhaustive
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
def test_line_appears_when_member_starts_after_invitation(first: Live, second: Live) -> None:
    with internet() as net:
        hub, site = net.site(forwarded_ports={443: 7470}), net.site()
        invite = first.command("invite", "network", "invite", host=hub.host)
        first.wait_until("the invitation is open", lambda: invite.output_contains("To invite another site"))
        first.command("hub", "forward", "--port", "7470", "--announce", f"{hub.public_address}:443", host=hub.host)
        first.wait_until("the line is shown", lambda: invite.output_contains(f"@{hub.public_address}:443"))
        [line] = [word for word in " ".join(invite.out).split() if "@" in word]
        assert second.command("bob", "network", "join", line, host=site.host).wait_for_exit() == 0
        doctor = first.command("doctor", "doctor", "--peer", f"{hub.public_address}:443", "--json", host=hub.host)
        assert doctor.wait_for_exit() == 0
        assert "announced address" in [finding["code"] for finding in json.loads("\n".join(doctor.out))["findings"]]


@pytest.mark.exhaustive
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
def test_line_works_on_the_lan_of_the_inviter_without_hairpin_nat(first: Live, second: Live) -> None:
    with internet() as net:
        site = net.site(2, forwarded_ports={443: 7470})
        public = f"{site.public_address}:443"
        invite = first.command("invite", "network", "invite", "--announce", public, host=site.host)
        first.wait_until("the line is shown", lambda: invite.output_contains(f"@{public}"))
        line = next(word for word in " ".join(invite.out).split() if word.endswith(f"@{public}"))
        joined = second.command("bob", "network", "join", line, host=site.hosts[1])
        assert joined.wait_for_exit() == 0, joined.output_tail()
