"""Tests a site with two ranks beside a plain loop."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from queue import SimpleQueue

import pytest
import torch
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.events import Listening
from tests.support import rank_script
from tests.support.loops import TIMEOUT_S, Loops, results, start
from tests.support.messages import mentions

pytestmark = pytest.mark.exhaustive
WEIGHT = 30 * (10 * 3 + 6 * 1) / 16  # after 30 steps of size 3 and 1, at sites with 10 and 6 rows


@pytest.fixture
def start_ranks(tmp_path):
    def start_ranks(kind, address):
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        processes = []
        for rank in "01":
            environment = {**os.environ, **group, "RANK": rank, "LOCAL_RANK": rank, "GLOO_SOCKET_IFNAME": "lo"}
            # A forked interpreter would inherit the locks and descriptors of the running neighbor.
            command = [sys.executable, "-m", rank_script.__name__, kind, address]
            processes.append(stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environment, **streams)))
            stack.callback(processes[-1].terminate)
        return processes

    with ExitStack() as stack:
        yield start_ranks


def start_neighbor(take_means=None):
    """Start a loop with three epochs of ten steps, or with means. Return its address and the future of its weight."""
    events = SimpleQueue()
    model = rank_script.Module()
    model.load_state_dict({"weight": torch.zeros(1), "frozen": torch.tensor([7.0])})
    optimizer = torch.optim.SGD([model.weight], lr=3)
    options = Loops(quorum_wait=0).options("neighbor", every=4, sinks=(events.put,))

    def train():
        with p2pfl.gossip(model, optimizer, **options) as peer:
            if take_means:
                return take_means(peer)
            for _ in range(3):
                for _ in peer.prepare(DataLoader(range(10))):
                    model.weight.grad = -torch.ones(1)
                    optimizer.step()
        return model.weight.item()

    future = start(train)
    while not isinstance(event := events.get(timeout=TIMEOUT_S), Listening):
        pass
    return event.addresses[0], future


def output_of(process):
    return process.communicate(timeout=3 * TIMEOUT_S)[0]


@pytest.mark.parametrize("kind", ["loop", "lightning", "transformers"])
def test_both_ranks_and_a_plain_loop_end_with_identical_weights(kind, start_ranks):
    address, neighbor = start_neighbor()
    outputs = [*map(output_of, start_ranks(kind, address))]
    for output in outputs:
        assert f"result {WEIGHT} 7.0 True" in output, outputs
    assert results(neighbor) == [WEIGHT]
    assert "p2pfl ranks" not in outputs[1]


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("failure", ["raises", "dies"])
def test_failure_of_one_rank_ends_the_other(rank, failure, start_ranks):
    address, neighbor = start_neighbor()
    other = start_ranks(f"rank {rank} {failure}", address)[1 - rank]
    assert mentions(output_of(other), "NetworkError", "ZeroDivisionError" if failure == "raises" else "another rank")
    assert other.returncode == 1
    assert results(neighbor) == [WEIGHT]  # the ranks have trained until the planned failure


@pytest.mark.parametrize("differing", ["sites", "ranks"])
def test_ranks_count_as_one_site_in_a_mean_and_get_the_same_error(differing, start_ranks):
    means = []

    def take_means(peer):
        means.append(peer.mean({"loss": torch.tensor(10.0)}, weight=6)["loss"].item())
        peer.mean({"other": 1.0})

    address, neighbor = start_neighbor(take_means)
    outputs = [*map(output_of, start_ranks(f"means of other {differing}", address))]
    assert neighbor.exception(TIMEOUT_S)
    # The ranks' site has the value (2 + 3 * 6) / 4 and the weight 2.
    assert means == [8.75], (neighbor.exception(), outputs)
    for output in outputs:
        assert "mean 8.75" in output
        assert mentions(output, "UsageError", "neighbor passed" if differing == "sites" else "every rank")


def test_block_on_one_rank_is_refused(start_ranks):
    p2pfl.create_network("home")
    assert mentions(output_of(start_ranks("only rank 0", "127.0.0.1:1")[0]), "UsageError", "1 of 2", "every rank")
