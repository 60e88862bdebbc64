"""Measures how fast peers detect and recover from crashes, link failures, partitions, pauses and CPU overload."""

import os
import signal
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from typing import Any

from p2pfl.bench.chaos import hosts as machines
from p2pfl.bench.chaos.guarantees import GuaranteeChecker
from p2pfl.bench.chaos.hosts import Host
from p2pfl.bench.chaos.soak import soak_settings
from p2pfl.bench.chaos.swarm import Swarm
from p2pfl.bench.harness.children import saturate_cores
from p2pfl.errors import P2pflError
from p2pfl.events import PeerGone, RoundFinished, RunEvent
from p2pfl.live.processes.pool import PeerProcessPool
from p2pfl.trust.network_key import NetworkKey

_TIMEOUT_S = 90.0
_PAUSE_S = 20.0
_OUTAGE_S = 30.0
_EXIT_DELAY_S = 1.0  # maximum delay until this process learns that a peer has exited
TITLES = {  # row labels of the `p2pfl bench faults` table
    "reset_s_4": "time to detect a killed peer, 4 peers (s; target: at most 1)",
    "reset_s_16": "time to detect a killed peer, 16 peers (s; target: at most 1)",
    "held_dropped_s": "time to detect a paused peer (s)",
    "held_back_s": "time for the paused peer to rejoin after resuming (s; target: at most 10)",
    "held_false_deaths": "peers wrongly declared dead by the paused peer (target: 0)",
    "power_loss_s_4": "time to detect a disconnected cable, 4 peers (s; target: at most 6)",
    "power_loss_s_16": "time to detect a disconnected cable, 16 peers (s; target: at most 6)",
    "power_loss_false_deaths_4": "connected peers wrongly declared dead, 4 peers (target: 0)",
    "power_loss_false_deaths_16": "connected peers wrongly declared dead, 16 peers (target: 0)",
    "back_s_4": "time to rejoin after reconnecting the cable, 4 peers (s; target: at most 10)",
    "back_s_16": "time to rejoin after reconnecting the cable, 16 peers (s; target: at most 10)",
    "healed_s": "time to merge after a network partition, 8 peers (s; target: at most 10)",
    "busy_minutes": "duration of the CPU overload (minutes)",
    "busy_rounds": "rounds per peer during the CPU overload, 8 peers",
    "busy_false_deaths": "peers wrongly declared dead during the CPU overload (target: 0)",
}
CHURN_TITLES = {  # row labels of the `p2pfl bench churn` table
    "accuracy": "mean test accuracy with churn",
    "accuracy_undisturbed": "mean test accuracy without churn",
    "lost_points": "accuracy lost to churn (percentage points; target: at most 2)",
    "round_s": "median round time (s)",
    "deadline_s": "round deadline: 3 times the median round time, at least 2 s (s)",
    "longest_round_s": "longest round of any peer with churn (s)",
    "longest_round_undisturbed_s": "longest round of any peer without churn (s)",
    "longest_wait_s": "longest wait for neighbors with churn (s; target: within the deadline)",
    "longest_wait_undisturbed_s": "longest wait for neighbors without churn (s)",
    "false_deaths": "peers wrongly declared dead with churn (target: 0)",
    "false_deaths_undisturbed": "peers wrongly declared dead without churn",
}


class MonitoredNetwork:
    """A network of running peers that is monitored to time the detection of faults and the recovery from them."""

    def __init__(self, processes: PeerProcessPool, peers: int, hosts: Sequence[Host] = ()) -> None:
        """Start the peers and wait until all of them are training, or raise `P2pflError` on timeout."""
        self.departures: list[tuple[float, PeerGone]] = []
        self.names = [f"peer-{position + 1}" for position in range(peers)]
        self.checker = GuaranteeChecker(self.names, 1e9, 1e9)
        key = NetworkKey(f"bench-{os.getpid()}", os.urandom(32))
        self.swarm = Swarm(processes, self.checker, key, soak_settings(peers, 0), None, hosts, self._record_departure)
        for position in range(peers):
            self.swarm.launch(position)
        self.wait_until("all peers to start training", self.views_agree)

    def wait_until(self, description: str, condition: Callable[[], bool], timeout_s: float = _TIMEOUT_S) -> float:
        """Process peer events until `condition()` is true, and return the elapsed time in seconds.

        Raises `P2pflError` after `timeout_s` seconds, with a message that ends in "waiting for" and `description`.
        """
        start_time = time.monotonic()
        while not condition():
            self.swarm.poll_events(0.02)
            if time.monotonic() - start_time > timeout_s:
                raise P2pflError(f"timed out after {timeout_s:g} s while waiting for {description}")
        return time.monotonic() - start_time

    def wait(self, seconds: float) -> None:
        """Wait for `seconds` seconds while processing the peers' events."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.swarm.poll_events(0.05)

    def views_agree(self, positions: Sequence[int] | None = None) -> bool:
        """Return whether the peers at `positions` (default: all) list exactly the running peers as members."""
        running = {self.names[position] for position in self.swarm.running_positions}
        checked = self.swarm.running_positions if positions is None else positions
        return all(set(self.checker.current_process(position).members) == running for position in checked)

    def death_reporters(self, position: int, since_s: float) -> set[str]:
        """Return the IDs of the peers that have declared the peer at `position` dead since time `since_s`."""
        return {
            event.peer
            for at_s, event in self.departures
            if event.other == self.checker.current_process(position).peer and event.reason == "dead" and at_s >= since_s
        }

    def _record_departure(self, event: RunEvent) -> None:
        if isinstance(event, PeerGone):
            self.departures.append((self.swarm.now_s, event))


def measure(minutes: float, use_hosts: bool, on_progress: Callable[[str], None]) -> dict[str, Any]:
    """Measure the detection and recovery time of each fault, and count the peers wrongly declared dead.

    Args:
        minutes: Duration of the test in which all CPU cores are busy.
        use_hosts: Whether to also test disconnected cables and partitions, which require network namespaces.
        on_progress: Callback that receives progress messages.
    """
    results: dict[str, Any] = {}
    for peers in (4, 16):
        on_progress(
            f"{peers} peers on loopback: "
            + (f"pausing a peer for {_PAUSE_S:g} s, then " if peers == 4 else "")
            + "killing peers one at a time"
        )
        with _start_network(peers) as network:
            if peers == 4:
                results |= _measure_pause(network)
            results[f"reset_s_{peers}"] = _measure_kill(network)
    if use_hosts:
        for peers in (4, 16):
            on_progress(f"{peers} peers on emulated hosts: disconnecting a network cable for {_OUTAGE_S:g} s")
            with machines.virtual_lan(peers) as hosts, _start_network(peers, hosts) as network:
                results |= {f"{name}_{peers}": value for name, value in _measure_disconnect(network, hosts[-1]).items()}
        on_progress("8 peers on emulated hosts: partitioning the network for 30 s")
        with machines.virtual_lan(8) as hosts, _start_network(8, hosts) as network:
            results |= _measure_partition(network, hosts)
    on_progress(f"8 peers on loopback: keeping all CPU cores busy for {minutes:g} minutes")
    with _start_network(8) as network:
        results |= _measure_cpu_overload(network, minutes * 60.0)
    return results


@contextmanager
def _start_network(peers: int, hosts: Sequence[Host] = ()) -> Iterator[MonitoredNetwork]:
    with PeerProcessPool() as processes:
        yield MonitoredNetwork(processes, peers, hosts)


def _measure_kill(network: MonitoredNetwork, times: int = 3) -> float:
    """Kill up to `times` peers in sequence and return the longest time until all others detected a kill, in seconds."""
    seconds = []
    for position in range(min(times, len(network.names) - 2)):
        since_s = network.swarm.now_s
        network.swarm.kill(position)
        seconds.append(
            network.wait_until(
                "all peers to detect the killed peer", partial(_is_declared_dead_by_all, network, position, since_s)
            )
        )
        network.wait_until("the remaining peers to agree on the member list", network.views_agree)
    return max(seconds)


def _is_declared_dead_by_all(network: MonitoredNetwork, position: int, since_s: float) -> bool:
    others = {
        network.checker.current_process(other).peer for other in network.swarm.running_positions if other != position
    }
    return others <= network.death_reporters(position, since_s)


def _measure_pause(network: MonitoredNetwork) -> dict[str, float]:
    """Pause a peer, and measure the detection time, the time to rejoin and how many peers it wrongly removes."""
    (*_, position) = network.swarm.running_positions
    since_s = network.swarm.now_s
    network.swarm.signal(position, signal.SIGSTOP)
    try:
        detection_s = network.wait_until(
            "all peers to detect the paused peer", lambda: _is_declared_dead_by_all(network, position, since_s)
        )
        network.wait(_PAUSE_S - detection_s)
    finally:
        network.swarm.signal(position, signal.SIGCONT)
    recovery_s = network.wait_until("the resumed peer to rejoin", network.views_agree)
    peer = network.checker.current_process(position).peer
    false_deaths = sum(event.peer == peer and at_s >= since_s for at_s, event in network.departures)
    return {"held_dropped_s": detection_s, "held_back_s": recovery_s, "held_false_deaths": false_deaths}


def _measure_disconnect(network: MonitoredNetwork, host: Host) -> dict[str, float]:
    """Disconnect and reconnect a host's cable, and measure the detection time, time to rejoin and false removals."""
    position = len(network.names) - 1
    since_s, peer = network.swarm.now_s, network.checker.current_process(position).peer
    host.set_cable("down")
    detection_s = network.wait_until(
        "all peers to detect the disconnected peer", lambda: _is_declared_dead_by_all(network, position, since_s)
    )
    network.wait(_OUTAGE_S - detection_s)
    false_deaths = sum(
        event.peer != peer and event.other != peer for at_s, event in network.departures if at_s >= since_s
    )
    host.set_cable("up")
    recovery_s = network.wait_until("the reconnected peer to rejoin", network.views_agree)
    return {"power_loss_s": detection_s, "back_s": recovery_s, "power_loss_false_deaths": false_deaths}


def _measure_partition(network: MonitoredNetwork, hosts: Sequence[Host]) -> dict[str, float]:
    """Partition the network into two halves for 30 s, and measure how long the halves take to merge afterward."""
    machines.partition_hosts(hosts[:4], hosts[4:])
    network.wait(_OUTAGE_S)
    view_count = len({network.checker.current_process(position).members for position in range(8)})
    machines.heal_partition(hosts)
    return {
        "split_views": view_count,
        "healed_s": network.wait_until("the two halves of the network to merge", network.views_agree),
    }


def _measure_cpu_overload(network: MonitoredNetwork, seconds: float) -> dict[str, float]:
    """Saturate all CPU cores while the peers train, and count the finished rounds and peers wrongly declared dead."""
    since_s, rounds = network.swarm.now_s, network.checker.rounds
    with saturate_cores(seconds):
        network.wait(seconds)
    false_deaths = sum(event.reason == "dead" for at_s, event in network.departures if at_s >= since_s)
    finished_rounds = network.checker.rounds - rounds
    return {
        "busy_minutes": seconds / 60.0,
        "busy_rounds": finished_rounds / len(network.names),
        "busy_false_deaths": false_deaths,
    }


def measure_churn(peers: int, rounds: int, on_progress: Callable[[str], None]) -> dict[str, Any]:
    """Compare a run in which a fifth of the peers are killed and replaced with the same run without churn.

    Returns:
        The test accuracies, the median round time, the longest round of any surviving peer (including setup, training
        and waiting), the longest wait for neighbors, the deadline for that wait, and the number of peers wrongly
        declared dead.
    """
    on_progress(f"running {peers} peers for {rounds} rounds without churn")
    baseline = _run_with_churn(peers, rounds, 0, on_progress)
    replaced = max(1, peers // 5)
    on_progress(f"repeating the run while killing {replaced} of the peers and adding as many new ones")
    with_churn = _run_with_churn(peers, rounds, replaced, on_progress)
    return {
        "peers": peers,
        "killed": replaced,
        "joined": replaced,
        "accuracy": with_churn["accuracy"],
        "accuracy_undisturbed": baseline["accuracy"],
        "lost_points": 100.0 * (baseline["accuracy"] - with_churn["accuracy"]),
        "round_s": with_churn["round_s"],
        "longest_round_s": with_churn["longest_round_s"],
        "longest_round_undisturbed_s": baseline["longest_round_s"],
        "longest_wait_s": with_churn["longest_wait_s"],
        "longest_wait_undisturbed_s": baseline["longest_wait_s"],
        "deadline_s": with_churn["deadline_s"],
        "false_deaths": with_churn["false_deaths"],
        "false_deaths_undisturbed": baseline["false_deaths"],
    }


def _run_with_churn(peers: int, rounds: int, replaced: int, on_progress: Callable[[str], None]) -> dict[str, Any]:
    """Train while `replaced` peers are killed and replaced by new ones, and return the metrics of the survivors."""
    names = [f"peer-{position + 1}" for position in range(peers + peers // 5)]
    checker = GuaranteeChecker(names, max_stall_s=1e9, max_recovery_s=1e9)  # only records, without time limits
    settings = {**soak_settings(peers, 0), "rounds": rounds, "steps": 20, "min_peers": peers}
    deaths: list[tuple[float, PeerGone]] = []
    waits: dict[str, list[float]] = {}
    key = NetworkKey(f"churn-{os.getpid()}-{replaced}", os.urandom(32))

    def record_event(event: RunEvent) -> None:
        if isinstance(event, RoundFinished):
            waits.setdefault(event.peer, []).append(event.wait_s)
        if isinstance(event, PeerGone) and event.reason == "dead":
            deaths.append((swarm.now_s, event))

    with PeerProcessPool() as processes:
        swarm = Swarm(processes, checker, key, settings, None, sink=record_event)
        for position in range(peers):
            swarm.launch(position)

        # Every second peer is replaced in turn, at rounds spread evenly over the middle half of the run.
        due_rounds = [rounds // 4 + (rounds // 2) * number // max(1, replaced) for number in range(replaced)]
        number = 0  # of the next replacement
        deadline = time.monotonic() + 60.0 + 20.0 * rounds
        while swarm.running_positions:
            swarm.poll_events(0.05)
            current_round = max(
                (checker.current_process(position).round for position in swarm.running_positions), default=0
            )
            while number < replaced and current_round >= due_rounds[number]:
                swarm.kill(2 * number)
                swarm.launch(peers + number)
                on_progress(f"round {current_round}: killed {names[2 * number]} and started {names[peers + number]}")
                number += 1
            if time.monotonic() > deadline:
                raise P2pflError(
                    f"the run did not finish within the time limit: {len(swarm.running_positions)} peers are still "
                    "running"
                )

    killed = {checker.current_process(2 * number).peer for number in range(replaced)}
    survivors = [history[-1] for history in checker.process_history if history and history[-1].peer not in killed]
    accuracies = [process.accuracies[-1] for process in survivors if process.accuracies]
    gaps = [after - before for process in survivors for before, after in pairwise(process.round_ends_s)]
    round_s = statistics.median(gaps)

    # A death is false if the peer that was declared dead had neither been killed nor exited.
    false_deaths = []
    for at_s, event in deaths:
        if event.other not in killed and not _had_exited(checker, event.other, at_s):
            false_deaths.append((at_s, event))
    for at_s, event in false_deaths[:10]:
        on_progress(f"{at_s:.1f} s: peer {event.peer[:6]} wrongly declared {event.name} dead")
    return {
        "accuracy": sum(accuracies) / len(accuracies),
        "round_s": round_s,
        "longest_round_s": max(gaps),
        "longest_wait_s": max(wait for peer, peer_waits in waits.items() if peer not in killed for wait in peer_waits),
        "deadline_s": max(2.0, 3.0 * round_s),
        "false_deaths": len(false_deaths),
    }


def _had_exited(checker: GuaranteeChecker, peer: str, at_s: float) -> bool:
    """Return whether a peer's process had exited at a time, or did so just afterward."""
    process = checker.find_process(peer)
    if process is None or process.ended_s is None:
        return False
    return process.ended_s <= at_s + _EXIT_DELAY_S
