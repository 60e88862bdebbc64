"""Tests for running several peers or baselines in one child process."""

import os
import signal
import time
from multiprocessing import Pipe

import pytest

from p2pfl.events import Finished, Listening, PeerGone, PeerJoined
from p2pfl.live.processes.child import _ParentPipe
from p2pfl.live.processes.messages import PulseReply, decode_child_message
from p2pfl.live.processes.pool import BaselineJob, ChildResult, PeerProcessPool, PeerSpec, run_jobs
from tests.support.messages import mentions
from tests.support.platforms import IS_WINDOWS, SIGKILL

SETTINGS = {"model": "logistic", "topology": "complete", "steps": 1, "min_deadline_s": 60.0}


def peer_specs(count, rounds):
    settings = {**SETTINGS, "rounds": rounds, "min_peers": count}
    return [
        PeerSpec(
            name=f"peer-{index}",
            seat=str(index),
            network="home",
            data="digits",
            part=(index + 1, count),
            settings=settings,
            mdns=False,
        )
        for index in range(count)
    ]


def introduce(processes, listening):
    for number in listening:
        for other, address in listening.items():
            if other != number:
                processes.send_command(number, "peer", address)


@pytest.mark.exhaustive
def test_four_peers_in_two_processes_train_together():
    listening, finished, results = {}, set(), {}
    with PeerProcessPool() as processes:
        numbers = processes.launch_all(peer_specs(4, rounds=2), processes=2)
        assert [processes.pid(number) == processes.pid(numbers[0]) for number in numbers] == [True, True, False, False]
        while processes.has_children:
            for number, message in processes.poll_messages(60):
                if isinstance(message, Listening):
                    listening[number] = message.addresses[0]
                    if len(listening) == 4:
                        introduce(processes, listening)
                elif isinstance(message, Finished):
                    finished.add(number)
                elif isinstance(message, ChildResult):
                    results[number] = message
    assert sorted(results) == numbers
    assert finished == set(numbers)
    assert [result.error for result in results.values()] == [""] * 4
    assert (
        len({result.accuracy for result in results.values()}) == 1
    )  # on a complete graph, all peers end with the average


@pytest.mark.slow
def test_every_peer_of_killed_process_is_reported_dead():
    outcomes = {}
    listening = set()
    cause = "status 9" if IS_WINDOWS else "signal 9"
    with PeerProcessPool() as processes:
        numbers = processes.launch_together(peer_specs(2, rounds=0))
        while processes.has_children:
            for number, message in processes.poll_messages(60):
                if isinstance(message, Listening):
                    listening.add(number)
                    if listening == set(numbers):
                        os.kill(processes.pid(number), SIGKILL)
                elif isinstance(message, ChildResult):
                    outcomes[number] = (message.kind, message.error)
    assert {number: (kind, mentions(error, cause)) for number, (kind, error) in outcomes.items()} == dict.fromkeys(
        numbers, ("died", True)
    )


@pytest.mark.exhaustive
@pytest.mark.waits(20)
def test_peers_remain_members_while_suspended_but_not_once_killed():
    listening, messages = {}, []

    def listen(seconds, until=lambda: False):
        end = time.monotonic() + seconds
        while time.monotonic() < end and not until():
            for number, message in processes.poll_messages(0.1):
                messages.append(message)
                if isinstance(message, Listening):
                    listening[number] = message.addresses[0]

    def count(kind):
        return sum(isinstance(message, kind) for message in messages)

    with PeerProcessPool() as processes:
        numbers = processes.launch_all(peer_specs(5, rounds=1)[:4], processes=2)  # they wait for a fifth peer
        listen(120, lambda: len(listening) == 4)
        introduce(processes, listening)
        listen(120, lambda: count(PeerJoined) == 12)
        assert count(PeerJoined) == 12
        suspended_pid = processes.pid(numbers[-1])
        os.kill(suspended_pid, signal.SIGSTOP)
        try:
            listen(12)  # twice the silence that is tolerated from other peers
            assert count(PeerGone) == 0
        finally:
            os.kill(suspended_pid, SIGKILL)
        listen(25, lambda: count(PeerGone) == 4)  # sooner than pings could detect it
        assert count(PeerGone) == 4


@pytest.mark.exhaustive
def test_baselines_share_processes_and_results_keep_job_order():
    count, pids = 18, set()
    jobs = [BaselineJob(spec=spec) for spec in peer_specs(count, rounds=1)]
    progress = []
    with PeerProcessPool() as processes:

        def on_progress(num_finished):
            progress.append(num_finished)
            pids.update(processes.pid(number) for number in range(1, count + 1) if number in processes._children)

        results = run_jobs(processes, [BaselineJob(spec=jobs[0].spec, pooled=True), *jobs], 2, on_progress)
        (single,) = run_jobs(processes, jobs[3:4], 1, lambda num_finished: None)
    assert progress == list(range(1, count + 2))
    assert len(pids) <= 3
    assert [result.error for result in results] == [""] * (count + 1)
    assert results[4] == single


def test_child_does_not_block_while_parent_is_not_reading():
    """The parent stops reading if its terminal is paused or has text selected."""
    parent_end, child_end = Pipe()
    num_messages = 5000  # more than fits in a pipe
    with _ParentPipe(child_end) as pipe:
        for number in range(num_messages):
            pipe.send(0, PulseReply(number))  # would hang if it waited for the parent
        assert [decode_child_message(parent_end.recv_bytes())[1].tasks for _ in range(num_messages)] == list(
            range(num_messages)
        )
    parent_end.close()
    child_end.close()
