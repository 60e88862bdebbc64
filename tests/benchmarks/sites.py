"""Measures training across sites, on an emulated internet with real NAT and a real proxy. This requires root.

python -m tests.benchmarks.sites {nat,bad-network,transfer,failover,scanners} --help
"""

import argparse
import hashlib
import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from tests.support.internet import Internet, internet, internet_blocker
from tests.support.live import Event, Live, LiveProcess
from tests.support.namespaces import Host, lan
from tests.support.scanner import start_scanner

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
    declared_dead: int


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


def count_deaths(logs: Sequence[Path]) -> int:
    return sum(gone["reason"] == "dead" for log in logs for gone in read_events(log, "PeerGone"))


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
        return Outcome(arrived, 5 * 4 * rounds, weights_digest(models), count_deaths(logs))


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
        finish([live.command("approve", "approve", run_id) for live in lives])
        result = scientist.command("desk", "runs", "show", run_id, "--wait", "--json", *hub, host=desk)
        finish([result])
        run = json.loads("\n".join(result.out))
        assert Path(run["model"]).exists()
        arrived = sum(sum((owner["averaged_with"] or {}).values()) for owner in run["owners"])
        return Outcome(arrived, 5 * 4 * rounds, f"accuracy {run['metrics']['accuracy']:.1%}", count_deaths(logs))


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
    print(
        f"{mode}: {far.arrived} of {far.expected} models arrived (LAN: {near.arrived}), all members finished, "
        f"{far.declared_dead} declared dead, {far.model} (LAN: {near.model}), "
        f"{lost} packets lost, {seconds:.0f} s"
    )


def start_scalar_peers(live: Live, hosts: Sequence[Host], hub: Host, **settings: Any) -> list[LiveProcess]:
    """Start peers that exchange 0.4 MB with all others after every half second of training, and wait for round 3."""
    settings |= {"min_peers": len(hosts), "rounds": 0, "steps": 1, "step_s": 0.5, "ballast": 100_000}
    peers = []
    for seat, host in enumerate(hosts):
        address = {"port": PORT} if host is hub else {"peers": (f"{hub.address}:{PORT}",)}
        peers.append(live.peer(f"p{seat}", host, seat=str(seat), topology="complete", **address, **settings))
    live.wait_for_event(peers, "RoundFinished", round=3)
    return peers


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
    command = commands.add_parser("scanners", help="training while mock scanners connect to the open port")
    command.add_argument("--seconds", type=float, default=30)
    command.set_defaults(measure=measure_scanners)
    options = vars(parser.parse_args())
    if blocker := internet_blocker():
        sys.exit(blocker)
    options.pop("measure")(**options)


if __name__ == "__main__":
    main()
