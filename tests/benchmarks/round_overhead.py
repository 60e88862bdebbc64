"""Compares the round of `p2pfl bench round` with the least that a synchronous, encrypted round has to do.

    python -m tests.benchmarks.round_overhead

The same four processes train alone, with a barrier after each round, with a bare exchange over TLS, and as peers. The
bare exchange averages with both neighbors on a ring, over blocking sockets. It has no hashes, checks or deadlines.
"""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch

from p2pfl.bench.harness.children import run_children
from p2pfl.bench.harness.peers import (
    RoundLog,
    make_credentials,
    make_learner_builder,
    ring_settings,
    run_timed_peer,
    steady_durations,
)
from p2pfl.bench.harness.repetitions import medians_by_repetition
from p2pfl.bench.live.round import MODEL
from p2pfl.recipe.from_settings import build_network_recipe

PEERS = 4
ROUNDS = 20
TURNS = 5
FIRST_PORT = 17400


@contextmanager
def neighbor_sockets(index, barrier, secret, threads):
    """Provide an outgoing and an incoming TLS socket for each of the two neighbors."""
    credentials = make_credentials(index, secret)
    tag, context = credentials.client_contexts()[0]

    def accept():
        return credentials.server_context.wrap_socket(server.accept()[0], server_side=True)

    def connect(neighbor):
        connection = socket.create_connection(("127.0.0.1", FIRST_PORT + neighbor % PEERS))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return context.wrap_socket(connection, server_hostname=tag)

    with socket.create_server(("127.0.0.1", FIRST_PORT + index)) as server:
        barrier.wait()
        accepting = [threads.submit(accept), threads.submit(accept)]
        outgoing = [connect(index - 1), connect(index + 1)]
        incoming = [future.result() for future in accepting]
    yield outgoing, incoming
    barrier.wait()
    for connection in outgoing + incoming:
        connection.close()


def make_bare_exchange(learner, outgoing, incoming, threads):
    size = sum(weight.numel() for weight in learner.model.parameters())
    own, first, second = torch.empty(3, size)

    def exchange():
        learner.parameters(own)
        sending = [threads.submit(connection.sendall, own.numpy().data) for connection in outgoing]
        for connection, vector in zip(incoming, (first, second), strict=True):
            remaining = vector.numpy().data.cast("B")
            while remaining:
                remaining = remaining[connection.recv_into(remaining) :]
        for future in sending:
            future.result()
        learner.load(own.add_(first).add_(second).div_(3))

    return exchange


def time_rounds(learner, exchange, barrier):
    barrier.wait()
    log = RoundLog()
    for round in range(ROUNDS):
        learner.train(round, None, lambda: False)
        exchange()
        learner.evaluate()
        log.mark_round_end()
    return steady_durations(log.wall_s)


def measure_peer(index, barrier, pipe, secret):
    builder = make_learner_builder(index, PEERS)
    settings = ring_settings(MODEL, PEERS, ROUNDS)
    turns = []
    for turn in range(TURNS):
        barrier.wait()
        times = {"p2pfl": run_timed_peer(index, PEERS, turn, builder, settings, secret)["round_s"]}
        learner = builder(build_network_recipe(settings))
        times["alone"] = time_rounds(learner, lambda: None, barrier)
        times["barrier"] = time_rounds(learner, barrier.wait, barrier)
        with ThreadPoolExecutor(2) as threads, neighbor_sockets(index, barrier, secret, threads) as sockets:
            times["bare TLS"] = time_rounds(learner, make_bare_exchange(learner, *sockets, threads), barrier)
        turns.append(times)
    pipe.send({"turns": turns})


if __name__ == "__main__":
    results = run_children(measure_peer, PEERS, os.urandom(32))
    timings = medians_by_repetition(result["turns"] for result in results)
    for name, seconds in timings.medians().items():
        comparison = timings.compare(name, "alone")
        lowest, *_, highest = comparison["ratio_by_turn"]
        print(f"{name:9} {seconds:.3f} s, {comparison['ratio']:.2f} times alone ({lowest:.2f} to {highest:.2f})")
