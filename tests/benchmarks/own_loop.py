"""Measures loops that use `p2pfl.gossip`. Each is a process with TLS sockets, so use a network namespace.

python -m tests.benchmarks.own_loop time    # against the same loops without p2pfl (target: 1.05 times)
python -m tests.benchmarks.own_loop memory  # extra memory with a 100 MB model on a ring (target: 4 models)
python -m tests.benchmarks.own_loop pause   # one loop pauses for two minutes, and one has half the steps
"""

import argparse
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from itertools import pairwise
from statistics import mean, stdev
from tempfile import TemporaryDirectory

import torch
from torch import nn

import p2pfl
from p2pfl.bench.harness.children import peak_mb, reset_peak_memory
from p2pfl.events import PeerGone

ROUNDS = 4  # short runs alternate, because the speed of a shared machine drifts


class Loop:
    def __init__(self, *widths):
        torch.set_num_threads(1)
        layers = [layer for sizes in pairwise(widths) for layer in (nn.Linear(*sizes), nn.ReLU())]
        self.model = nn.Sequential(*layers[:-1])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self._batch = torch.randn(32, widths[0]), torch.randint(widths[-1], (32,))

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            nn.functional.cross_entropy(self.model(self._batch[0]), self._batch[1]).backward()
            self.optimizer.step()

    def gossip(self, number, peers, **options):
        return p2pfl.gossip(self.model, self.optimizer, name=f"site-{number}", min_peers=peers, **options)


def timed_loop(number, peers, barrier, every, uses_peer):
    """Return the seconds that the loop takes, without the start and the end of its block."""
    loop = Loop(784, 128, 10)
    loop.train(100)
    with loop.gossip(number, peers, every=every, progress=False) if uses_peer else nullcontext():
        barrier.wait()
        began = time.perf_counter()
        loop.train(ROUNDS * every)
        return time.perf_counter() - began


def measure_time(run, repeats):
    every = round(ROUNDS * 500 / max(run(timed_loop, 500, False)))
    pairs = [[max(run(timed_loop, every, uses_peer)) for uses_peer in (False, True)] for _ in range(repeats)]
    ratios, round_s = [together / alone for alone, together in pairs], mean(alone for alone, _ in pairs) / ROUNDS
    print(f"ratio {mean(ratios):.3f} ± {stdev(ratios) / repeats**0.5:.3f} (standard error), rounds of {round_s:.2f} s")


def extra_mb(loop, number, peers):
    """Return by how much p2pfl raises the peak memory of a loop, from the start of its block to the end."""
    reset_peak_memory()
    loop.train(2)
    plain_mb = peak_mb()
    with loop.gossip(number, peers, every=2, progress=False) as peer:
        loop.train(12)
    assert peer.result.common_model["agreed"]
    return peak_mb() - plain_mb


def large_loop(number, peers, barrier):
    fixed_mb = extra_mb(Loop(2, 2), number, peers)  # mostly the imported libraries
    barrier.wait()
    loop = Loop(5000, 5000, 10)
    size_mb = sum(parameter.nbytes for parameter in loop.model.parameters()) / 2**20
    return f"{fixed_mb:.0f} MB with any model, and {extra_mb(loop, number, peers) / size_mb:.2f} model sizes"


def pausing_loop(number, peers, barrier):
    loop, events = Loop(784, 128, 10), []
    with loop.gossip(number, peers, every=10, sinks=(events.append,)) as peer:
        loop.train(55)
        busy_until = time.monotonic() + (120 if number == 0 else 0)
        while time.monotonic() < busy_until:  # like a validation pass, this competes for the interpreter
            sum(range(1000))
        loop.train(45 if number == 1 else 145)
    dead = [event.name for event in events if isinstance(event, PeerGone) and event.reason == "dead"]
    return {"rounds": peer.result.round, "declared dead": dead, "result": peer.result.common_model["text"]}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("benchmark", choices=["time", "memory", "pause"])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--repeats", type=int, default=20)
    arguments, context = parser.parse_args(), multiprocessing.get_context("spawn")
    with TemporaryDirectory() as home:
        os.environ.update(P2PFL_HOME=home, OMP_NUM_THREADS="1")
        p2pfl.create_network("home")
        with context.Manager() as manager, ProcessPoolExecutor(peers := arguments.peers, context) as pool:

            def run(function, *more):
                barrier = manager.Barrier(peers)
                futures = [pool.submit(function, number, peers, barrier, *more) for number in range(peers)]
                return [future.result() for future in futures]

            if arguments.benchmark == "time":
                measure_time(run, arguments.repeats)
            elif arguments.benchmark == "memory":
                print(*run(large_loop), sep="\n")
            else:
                print(*run(pausing_loop), sep="\n")


if __name__ == "__main__":
    main()
