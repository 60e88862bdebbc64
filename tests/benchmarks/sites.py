"""Measures training across sites, on an emulated internet with real NAT and a real proxy. This requires root.

python -m tests.benchmarks.sites {nat,bad-network,transfer,failover,scanners} --help
"""

import argparse
import asyncio
import hashlib
import json
import os
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from p2pfl.errors import LinkClosed
from p2pfl.network.addresses.host_port import indirect_address
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.transport import Link, TransportHandlers, body_from_blocks
from tests.support.internet import Internet, internet, internet_blocker
from tests.support.live import Event, Live, LiveProcess
from tests.support.namespaces import Host, lan
from tests.support.scanner import start_scanner
from tests.support.transports import credentials

NAMES = ("hub", "north", "south", "east", "west")
PORT = 443  # the only port to which the proxy connects
MODES = {"plain": (), "secure": ("--secure",), "overlap": ("--overlap",), "grid": ()}
STEPS = 10
NAT_TIMEOUT_S = 30
IDLE_S = NAT_TIMEOUT_S + 5
TIMEOUT_S = 400


@dataclass(frozen=True)
class Outcome:
    """The result of one training run of five members."""

    arrived: int  # number of models that were averaged by their receivers
    expected: int
    model: str  # digest of the final weights; on the grid, where owners sample batches secretly, the accuracy
    incidents: Counter[str]  # how often a member was declared dead, or a model was lost for each reason

    def __str__(self) -> str:
        deaths, losses = self.incidents["dead"], {key: count for key, count in self.incidents.items() if key != "dead"}
        arrived = f"{self.arrived} of {self.expected} models arrived"
        return f"{arrived}{f' (lost: {losses})' if losses else ''}, {deaths} declared dead, {self.model}"


def slow_model() -> Any:
    """Build a classifier of 0.4 MB whose training steps also sleep for `STEP_S` seconds."""
    from torch import nn

    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))
    model.register_forward_hook(lambda module, *_: time.sleep(module.training * float(os.environ.get("STEP_S", 0))))
    return model


@contextmanager
def machines(count: int) -> Iterator[list[Live]]:
    """Yield the home folders and processes of `count` machines that share a network key."""
    with TemporaryDirectory() as folder, ExitStack() as stack:
        first = stack.enter_context(Live(Path(folder, "0")))
        yield [first, *(stack.enter_context(Live(Path(folder, str(i)), first)) for i in range(1, count))]


def five_sites(net: Internet) -> list[Host]:
    """Return a public host, three hosts behind separate NATs, and one behind a proxy."""
    return [net.public_host(PORT), net.site().host, net.site().host, net.site().host, net.proxied_site().host]


def address_flags(host: Host, hub: Host) -> tuple[str, str]:
    return ("--port", str(PORT)) if host is hub else ("--peer", f"{hub.address}:{PORT}")


def finish(processes: Sequence[LiveProcess]) -> None:
    for process in processes:
        assert process.wait_for_exit(TIMEOUT_S) == 0, "\n".join(other.output_tail() for other in processes)


def read_events(path: Path, event: str) -> list[Event]:
    return [record for record in map(json.loads, path.read_text().splitlines()) if record["event"] == event]


def count_incidents(logs: Sequence[Path]) -> Counter[str]:
    events = [event for log in logs for kind in ("PeerGone", "ShareRejected") for event in read_events(log, kind)]
    return Counter(event["reason"] for event in events if event["reason"] != "left")


def train(hosts: Sequence[Host], mode: str, rounds: int, idle_s: float = 0) -> Outcome:
    """Run `p2pfl start` on every host, with a complete topology and `idle_s` seconds of training per round."""
    flags = ["--model", "tests.benchmarks.sites:slow_model", "--topology", "complete", "--min-peers", "5"]
    flags += ["--rounds", str(rounds), "--steps", str(STEPS), "--seed", "7", "--alone", "no", "--no-page", *MODES[mode]]
    with machines(len(hosts)) as lives:
        peers = []
        for part, (name, live, host) in enumerate(zip(NAMES, lives, hosts, strict=True), 1):
            host.environment["STEP_S"] = str(idle_s / STEPS)
            peers.append(live.start(name, "--part", f"{part}/5", *flags, *address_flags(host, hosts[0]), host=host))
        finish(peers)
        folders = [live.folder / name for name, live in zip(NAMES, lives, strict=True)]
        logs = [folder / "events.jsonl" for folder in folders]
        finished = [event for log in logs for event in read_events(log, "RoundFinished")]
        arrived = sum(event["neighbors"] - event["missing"] for event in finished)
        models = [json.loads((folder / "summary.json").read_text())["model"] for folder in folders]
        return Outcome(arrived, 5 * 4 * rounds, weights_digest(models), count_incidents(logs))


def propose(hosts: Sequence[Host], desk: Host, rounds: int, idle_s: float = 0) -> Outcome:
    """Run `p2pfl serve` on every host, and propose a training from `desk` after they were idle for `idle_s` seconds."""
    from p2pfl.grid.policy.presets import PRESETS

    with machines(len(hosts) + 1) as (*lives, scientist):
        policy = scientist.folder / "policy.toml"
        policy.write_text(PRESETS["train-clip"])  # without noise, so that accuracies are comparable
        dataset = ("dataset", "add", "digits", "mnist10k", "--policy", str(policy), "--part")
        finish([live.command("add", *dataset, f"{part}/5") for part, live in enumerate(lives, 1)])
        logs, nodes = [live.folder / "events.jsonl" for live in lives], []
        for name, live, host, log in zip(NAMES, lives, hosts, logs, strict=True):
            flags = ("--name", name, "--no-page", "--log-json", str(log), *address_flags(host, hosts[0]))
            nodes.append(live.command(name, "serve", *flags, host=host))
        lives[0].wait_until("all catalogs", lambda: sum("publishes" in line for line in nodes[0].out) >= 4)
        time.sleep(idle_s)
        hub = address_flags(desk, hosts[0])
        flags = ("--data", "#digits", "--model", "logistic", "--topology", "complete", "--owners", "5", "--json")
        proposal = scientist.command("desk", "propose", *flags, "--rounds", str(rounds), *hub, host=desk)
        finish([proposal])
        run_id = json.loads("\n".join(proposal.out))["id"]
        finish([live.command("approve", "requests", "approve", run_id) for live in lives])
        result = scientist.command("desk", "runs", "show", run_id, "--wait", "--json", *hub, host=desk)
        finish([result])
        run = json.loads("\n".join(result.out))
        assert Path(run["model"]).exists()
        arrived = sum(sum((owner["averaged_with"] or {}).values()) for owner in run["owners"])
        return Outcome(arrived, 5 * 4 * rounds, f"accuracy {run['metrics']['accuracy']:.1%}", count_incidents(logs))


def weights_digest(paths: Sequence[str]) -> str:
    from safetensors.numpy import load_file

    weights = b"".join(tensor.tobytes() for path in paths for _, tensor in sorted(load_file(path).items()))
    return f"weights {hashlib.sha256(weights).hexdigest()[:12]}"


def compare_with_lan(mode: str, rounds: int, is_bad: bool) -> None:
    """Train across five sites and then on a LAN, and print how the results compare."""
    start, idle_s = time.monotonic(), IDLE_S if is_bad else 0
    with internet(NAT_TIMEOUT_S if is_bad else None) as net:
        hosts = five_sites(net)
        if is_bad:
            net.add_delay(0.06)
            net.add_loss(1)
        far = propose(hosts, net.site().host, rounds, idle_s) if mode == "grid" else train(hosts, mode, rounds, idle_s)
        seconds, lost = time.monotonic() - start, net.lost_packets()
    with lan(6) as (*hosts, desk):
        near = propose(hosts, desk, rounds) if mode == "grid" else train(hosts, mode, rounds)
    print(f"{mode}, across sites: {far}; {lost} packets lost, {seconds:.0f} s\n{mode}, on a LAN:     {near}")


def run_transport(arguments: tuple[str, str, str, int, int]) -> None:
    """Run one transport of `measure_transfer`. The receiver prints the seconds of each download, and exits."""
    role, hub_address, sender_address, size, repeats = arguments
    body, sender = memoryview(os.urandom(size if role == "sender" else 0)), credentials(2).peer

    async def read_link(link: Link) -> None:
        with suppress(LinkClosed):
            await link.receive()

    async def run() -> None:
        local = credentials(("hub", "sender", "receiver").index(role) + 1)
        transport = HttpTransport(port=PORT, advertised=tuple, credentials=local)
        async with transport.serve(
            TransportHandlers(read_link, lambda *_: body_from_blocks(body), lambda *_: None, bytes)
        ):
            link = asyncio.Event().wait() if role == "hub" else read_link(await transport.connect(hub_address))
            reading = asyncio.create_task(link)
            while role != "hub" and not transport.paths.has_forwarders:  # noqa: ASYNC110 (there is no event)
                await asyncio.sleep(0.01)
            print("ready", flush=True)
            if role != "receiver":
                await reading
            buffer = memoryview(bytearray(size))
            for _ in range(repeats):
                for path, address in (("direct", sender_address), ("forwarded", indirect_address(sender))):
                    start = time.monotonic()
                    await transport.fetch(address, "model", local.peer, buffer, sender)
                    print(path, time.monotonic() - start, flush=True)

    asyncio.run(run())


def memory_mb(process: LiveProcess, field: str) -> float:
    return int(re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[0]) * 1024 / 1e6


def measure_transfer(megabytes: int, repeats: int) -> None:
    """Download a body from a site alternately through its forwarded port and through a forwarding member."""
    with internet() as net, machines(1) as (live,):
        hub_host, site = net.public_host(PORT), net.site(forwarded_ports={8443: PORT})
        settings = (f"{hub_host.address}:{PORT}", f"{site.public_address}:8443", megabytes * 10**6, repeats)

        def start(role: str, host: Host) -> LiveProcess:
            process = live.fork(role, run_transport, (role, *settings), host)
            live.wait_until(f"the {role} is ready", lambda: process.output_contains("ready"))
            return process

        hub = start("hub", hub_host)
        start("sender", site.host)
        Path(f"/proc/{hub.pid}/clear_refs").write_text("5")  # resets the peak memory
        before_mb = memory_mb(hub, "VmRSS")
        finish([receiver := start("receiver", net.site().host)])
        direct, forwarded = (
            median(megabytes / float(line.split()[1]) for line in receiver.out if line.startswith(path))
            for path in ("direct", "forwarded")
        )
        print(
            f"direct {direct:.0f} MB/s, forwarded {forwarded:.0f} MB/s, ratio {forwarded / direct:.2f}; the forwarding "
            f"member passed on {sent_mb(hub_host):.0f} MB with {memory_mb(hub, 'VmHWM') - before_mb:.1f} MB more memory"
        )


def sent_mb(host: Host) -> float:
    return int(host.run("cat", "/sys/class/net/eth0/statistics/tx_bytes")) / 1e6


def start_scalar_peers(live: Live, hosts: Sequence[Host], hub: Host, **settings: Any) -> list[LiveProcess]:
    """Start peers that exchange 0.4 MB with all others after every half second of training, and wait for round 3."""
    settings |= {"min_peers": len(hosts), "rounds": 0, "steps": 1, "step_s": 0.5, "ballast": 100_000}
    peers = []
    for seat, host in enumerate(hosts):
        address = {"port": PORT} if host is hub else {"peers": (f"{hub.address}:{PORT}",)}
        peers.append(live.peer(f"p{seat}", host, seat=str(seat), topology="complete", **address, **settings))
    live.wait_for_event(peers, "RoundFinished", round=3)
    return peers


def measure_failover(fault: str) -> None:
    """Kill the member that forwards all models of four sites, after a second one has joined."""
    with internet() as net, machines(1) as (live,):
        first_host, *hosts = five_sites(net)
        second_host = net.public_host(PORT)
        first = live.command("first", "forward", "--name", "first", "--port", str(PORT), host=first_host)
        peers = start_scalar_peers(live, hosts, first_host)
        flags = ("--name", "second", "--port", str(PORT), *address_flags(second_host, first_host))
        live.command("second", "forward", *flags, host=second_host)
        live.wait_for_event(peers, "RoundFinished", round=peers[0].rounds()[-1] + 30)
        print(f"Before the failure, the two sent {sent_mb(first_host):.0f} and {sent_mb(second_host):.0f} MB")
        if fault == "power-loss":
            first_host.set_link("down")
        failed_at = first.signal(signal.SIGKILL)
        last_round = max(peer.rounds()[-1] for peer in peers)

        def senders(peer: LiveProcess) -> set[str]:
            shares = peer.find_events("ShareReceived")
            return {share["other"] for share in shares if share["round"] > last_round and share["at"] > failed_at + 0.1}

        recovered_at = live.wait_until("models from all", lambda: all(len(senders(peer)) == 3 for peer in peers))
        deaths = sum(len(peer.find_events("PeerGone", other=other.id)) for peer in peers for other in peers)
        lost = sum(event["missing"] for peer in peers for event in peer.find_events("RoundFinished"))
        print(
            f"Every peer had a new model from every other after {recovered_at - failed_at:.1f} s; {lost} models lost, "
            f"{deaths} peers declared dead"
        )


def measure_scanners(seconds: float) -> None:
    """Compare the rounds of five sites before and while scanners connect to the only open port."""
    with internet() as net, machines(1) as (live,):
        hub, infected = net.public_host(PORT), net.site(size=2)
        hosts = [hub, infected.host, net.site().host, net.site().host, net.proxied_site().host]
        scanner_hosts = [infected.hosts[1], *(net.public_host(None) for _ in range(7))]
        peers = start_scalar_peers(live, hosts, hub)
        for label, sources in (("quiet", []), ("scanned", scanner_hosts)):
            stops, start = [start_scanner(host, hub, PORT) for host in sources], time.monotonic()
            time.sleep(seconds)
            rounds = [event for peer in peers for event in peer.find_events("RoundFinished") if event["at"] > start]
            print(
                f"{label}: {sum(event['neighbors'] - event['missing'] for event in rounds)} of {4 * len(rounds)} "
                f"models arrived, {median(event['wall_time_s'] for event in rounds):.2f} s per round, "
                f"{sum(len(peer.find_events('PeerGone')) for peer in peers)} declared dead"
            )
        start = time.monotonic()
        newcomer = live.peer("late", net.site().host, peers=(f"{hub.address}:{PORT}",), ballast=100_000)
        joined = live.wait_until(
            "a newcomer gets models from all members",
            lambda: len({share["other"] for share in newcomer.find_events("ShareReceived")}) == len(peers),
        )
        half_open = len(hub.run("ss", "-Htn", "state", "syn-recv").splitlines())
        print(
            f"A newcomer had models from all members after {joined - start:.1f} s. {len(stops)} scanners opened "
            f"{sum(stop() for stop in stops)} connections, and {half_open} more were half-open at the end."
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)
    for name, rounds, text in (
        ("nat", 10, "one reachable member, three behind NAT and one behind a proxy, compared with a LAN"),
        ("bad-network", 3, "the same with 60 ms delay each way, 1%% loss, and NAT mappings that expire in every round"),
    ):
        command = commands.add_parser(name, help=text)
        command.add_argument("mode", choices=MODES)
        command.add_argument("--rounds", type=int, default=rounds)
        command.set_defaults(measure=compare_with_lan, is_bad=name == "bad-network")
    command = commands.add_parser("transfer", help="a large body through a forwarding member, compared with direct")
    command.add_argument("--megabytes", type=int, default=200)
    command.add_argument("--repeats", type=int, default=5)
    command.set_defaults(measure=measure_transfer)
    command = commands.add_parser("failover", help="the forwarding member is killed, and a second one takes over")
    command.add_argument("fault", choices=("kill", "power-loss"), help="after a power loss, no reset is sent")
    command.set_defaults(measure=measure_failover)
    command = commands.add_parser("scanners", help="training while mock scanners connect to the open port")
    command.add_argument("--seconds", type=float, default=30)
    command.set_defaults(measure=measure_scanners)
    options = vars(parser.parse_args())
    if blocker := internet_blocker():
        sys.exit(blocker)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the namespaces are removed
    options.pop("measure")(**options)


if __name__ == "__main__":
    main()
