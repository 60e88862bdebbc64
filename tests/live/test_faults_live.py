"""Tests for faults with many peers on loopback: suspended processes, saturated cores, churn, and soak tests."""

import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from threading import Event
from time import monotonic
from typing import Any

import pytest

from p2pfl.bench.chaos.descriptors import count_descriptors
from p2pfl.bench.chaos.plan import FAULT_KINDS
from p2pfl.bench.chaos.soak import SoakConfig, run_soak_test
from tests.support.live import TIMEOUT_S, Live, LiveProcess
from tests.support.namespaces import namespace_blocker
from tests.support.slack import SLACK

SUSPEND_S = 20.0
BUSY_S = 12.0  # twice the failure detection time (`p2pfl bench faults` uses a minute)
CHURN_S = 20
ADDRESS_TASKS = ("PathFinder._compare_until_closed", "follow_fastest_address")  # a direct link has one of each
DEAD_WITHIN_S = 6.0 * SLACK
REJOIN_WITHIN_S = 10.0 * SLACK
SETTINGS: dict[str, Any] = {"rounds": 0, "steps": 4, "step_s": 0.2, "max_wait_s": 8.0}


def start_peers(live: Live, count: int, **settings: Any) -> list[LiveProcess]:
    """Start `count` peers, and wait until they have finished a few rounds together."""
    names = [f"p{number:02}" for number in range(count)]
    started = [
        live.peer(name, seat=str(i), target=1.0 + i, **{"min_peers": count, **SETTINGS, **settings})
        for i, name in enumerate(names)
    ]
    live.wait_until("all peers are training", lambda: all(peer.rounds()[-1:] >= [3] for peer in started), 3 * TIMEOUT_S)
    return started


def latest_view(peer: LiveProcess) -> list[str]:
    """Return the members of the peer's latest view."""
    members: list[str] = peer.find_events("ViewTaken")[-1]["members"]
    return members


def declared_dead(processes: Sequence[LiveProcess]) -> set[str]:
    """Return the names of the peers that any of the processes declared dead."""
    return {gone["name"] for peer in processes for gone in peer.find_events("PeerGone", reason="dead")}


def stop_peers(processes: Sequence[LiveProcess]) -> None:
    """Stop all peers, and assert that they exit cleanly and that their round numbers always increased."""
    for peer in processes:
        peer.signal(signal.SIGTERM)
    for peer in processes:
        assert peer.wait_for_exit() == 0, peer.output_tail()
        assert all(before < after for before, after in pairwise(peer.rounds())), peer.rounds()


def process_state(peer: LiveProcess) -> str:
    """Return the process state from /proc, where T means stopped."""
    return Path(f"/proc/{peer.pid}/stat").read_text().rpartition(")")[2].split()[0]


@pytest.mark.exhaustive
@pytest.mark.fault(16)
def test_suspended_peer_is_dropped_rejoins_and_declares_no_peer_dead(live: Live) -> None:
    *others, suspended = processes = start_peers(live, 4)
    start_time = live.suspend(suspended)
    for peer in others:
        live.wait_until(
            "the suspended peer is dropped",
            lambda peer=peer: peer.has_event("PeerGone", other=suspended.id),
            DEAD_WITHIN_S,
        )
        assert peer.find_events("PeerGone")[0]["reason"] == "dead"
    Event().wait(SUSPEND_S - (monotonic() - start_time))
    assert process_state(suspended) == "T"  # confirms the fault
    suspended.signal(signal.SIGCONT)
    names = [peer.name for peer in processes]
    live.wait_until(
        "all peers have the same view", lambda: all(latest_view(peer) == names for peer in others), REJOIN_WITHIN_S
    )
    live.wait_until(
        "the suspended peer trains again",
        lambda: (
            latest_view(suspended) == names
            and suspended.find_events("RoundFinished")[-1]["at"] > start_time + SUSPEND_S
        ),
    )
    assert declared_dead([suspended]) == set()
    assert declared_dead(others) == {suspended.name}
    stop_peers(processes)


@pytest.mark.exhaustive
@pytest.mark.alone
@pytest.mark.fault(17)
def test_no_peer_is_declared_dead_under_cpu_saturation(live: Live) -> None:
    processes = start_peers(live, 8)
    hog_command = [
        sys.executable,
        "-c",
        f"import time\nend = time.monotonic() + {BUSY_S}\nwhile time.monotonic() < end: pass",
    ]
    hogs = [subprocess.Popen(hog_command) for _ in range(2 * (os.cpu_count() or 1))]
    try:
        idle_before, start_time = idle_s(), monotonic()
        Event().wait(BUSY_S - 1.0)
        idle_fraction = (idle_s() - idle_before) / (monotonic() - start_time) / (os.cpu_count() or 1)
        assert all(process.poll() is None for process in hogs)
    finally:
        for process in hogs:
            process.kill()
            process.wait()
    assert idle_fraction < 0.05  # confirms the fault
    for peer in processes:
        assert not peer.has_event("PeerGone")
        assert peer.find_events("RoundFinished")[-1]["at"] > start_time
    stop_peers(processes)


def idle_s() -> float:
    """Return the total idle time of all cores in seconds."""
    return int(Path("/proc/stat").read_text().split()[4]) / os.sysconf("SC_CLK_TCK")


@pytest.mark.exhaustive
@pytest.mark.fault(20)
@pytest.mark.waits(60)
def test_churn_leaks_no_memory_descriptors_or_tasks(live: Live) -> None:
    """One peer joins or leaves every second, in a network of sixteen."""
    permanent = start_peers(live, 12)
    guests: list[LiveProcess] = []
    departed: list[LiveProcess] = []
    joined = 0

    def add_guest() -> None:
        nonlocal joined
        guests.append(live.peer(f"g{joined:02}", seat=f"{20 + joined}", target=3.0, **SETTINGS))
        joined += 1

    for _ in range(4):
        add_guest()
    live.wait_until(
        "all sixteen peers are in the view", lambda: views_match(permanent, [*permanent, *guests]), 2 * TIMEOUT_S
    )
    before = {peer.name: resource_usage(live, peer, [*permanent, *guests]) for peer in permanent}
    start_time = monotonic()
    for second in range(CHURN_S):
        if second % 2:
            add_guest()
        else:
            departed.append(guests.pop(0))
            departed[-1].signal(signal.SIGTERM)
        Event().wait(max(0.0, start_time + second + 1 - monotonic()))
    assert joined - 4 == len(departed) == CHURN_S // 2  # confirms the fault
    live.wait_until(
        "all peers have the same view",
        lambda: views_match([*permanent, *guests], [*permanent, *guests]),
        2 * REJOIN_WITHIN_S,
    )
    deaths = [gone for peer in (*permanent, *guests) for gone in peer.find_events("PeerGone", reason="dead")]
    assert deaths == [], "\n".join([*map(str, deaths), *(guest.output_tail() for guest in departed)])
    for peer in permanent:
        memory_before, descriptors_before, tasks_before = before[peer.name]
        for _ in range(10):  # retry, because transfers in progress end but leaks persist
            memory_mb, descriptors, tasks = resource_usage(live, peer, [*permanent, *guests])
            if max(descriptors - descriptors_before, tasks - tasks_before) <= 4:
                break
        assert memory_mb - memory_before < 16.0
        assert descriptors - descriptors_before <= 4
        assert tasks - tasks_before <= 4
    stop_peers([*permanent, *guests])


def views_match(observers: Sequence[LiveProcess], members: Sequence[LiveProcess]) -> bool:
    """Return whether the latest view of every observer consists of `members`, which must be in seat order."""
    names = [peer.name for peer in members]
    return all(peer.has_event("ViewTaken") and latest_view(peer) == names for peer in observers)


def resource_usage(live: Live, peer: LiveProcess, members: Sequence[LiveProcess]) -> tuple[float, float, float]:
    """Return a process's memory in MB, descriptor count and task count, as medians of a few samples during training.

    The connections to the members vary in number and direction, so their descriptors and tasks are not counted.
    """
    samples = []
    for number in range(5):
        report_count = len(peer.find_events("Pulse"))
        peer.signal(signal.SIGUSR1)
        live.wait_until(
            "the peer reports its task count",
            lambda report_count=report_count: len(peer.find_events("Pulse")) > report_count,
        )
        memory_mb = int(Path(f"/proc/{peer.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6
        descriptors = count_descriptors(member.pid for member in members)[peer.pid]
        tasks = Counter(peer.find_events("Pulse")[-1]["tasks"])
        links, incoming = tasks["ControlLinks._read_loop"], min(tasks["RequestHandler.start"], descriptors.connections)
        assert 0 < links < 16
        connection_tasks = 3 * links + incoming  # a link has a reader, a writer, and the dial or the request handler
        connection_tasks += sum(min(tasks[name], links) for name in ADDRESS_TASKS)
        samples.append((memory_mb, descriptors.others, tasks.total() - connection_tasks))
        Event().wait(0.05 * number)
    memory, descriptor_counts, tasks = zip(*samples, strict=True)
    return median(memory), median(descriptor_counts), median(tasks)


def run_checked_soak(soak: SoakConfig, folder: Path) -> dict[str, Any]:
    """Run a soak test, assert that no guarantee was violated, and return the report."""
    lines: list[str] = []
    report = run_soak_test(soak, folder, lines.append)
    assert report["told"] == [], "\n".join([*report["told"], *lines])
    assert report["held"]
    assert report["common_model_files"] == soak.peers
    assert report["rows_summed"] == report["rounds_of_all"] > 20 * soak.peers
    assert report["accuracy"] > 0.8
    for row in report["faults"]:
        assert row["seen"] == row["times"] == row["held"] > 0, row
    return report


@pytest.mark.exhaustive
@pytest.mark.fault(48)
@pytest.mark.waits(80)
def test_soak_on_loopback_meets_all_guarantees(tmp_path: Path) -> None:
    """For a long manual run, use `p2pfl bench chaos --peers 8 --minutes 30`."""
    report = run_checked_soak(SoakConfig(peers=8, seconds=60.0, seed=4, slack=SLACK), tmp_path)
    assert len(report["faults"]) == sum(not kind.needs_hosts for kind in FAULT_KINDS.values())
    assert abs(report["accuracy"] - report["reference_accuracy"]) < 0.02


@pytest.mark.exhaustive
@pytest.mark.fault(48)
@pytest.mark.waits(85)
@pytest.mark.namespaces
@pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker()))
def test_soak_between_hosts_meets_all_guarantees(tmp_path: Path) -> None:
    """For a long manual run, use `p2pfl bench chaos --peers 8 --minutes 30 --hosts`."""
    kinds = ["kill", *(name for name, kind in FAULT_KINDS.items() if kind.needs_hosts)]
    soak = SoakConfig(peers=6, seconds=60.0, seed=45, kinds=kinds, hosts=True, reference=False, slack=SLACK)
    assert len(run_checked_soak(soak, tmp_path)["faults"]) == len(kinds)
