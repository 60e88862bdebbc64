"""Compares the round of `p2pfl bench round` with the least that a synchronous, encrypted round has to do.

    python -m tests.benchmarks.round_overhead

The same four processes train alone, with a barrier after each round, with two baselines, and as peers. The baselines
average with both neighbors on a ring, over blocking TLS sockets or with one aiohttp request per neighbor. They have no
offers, signatures, checks or deadlines.
"""

import asyncio
import os
import socket
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch
from aiohttp import ClientSession, web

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
from p2pfl.network.http.downloads import receive_body
from p2pfl.recipe.from_settings import build_network_recipe
from tests.benchmarks.plain_average import CHUNK_BYTES

PEERS = 4
ROUNDS = 12
TURNS = 15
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


async def time_aiohttp_rounds(learner, index, barrier, secret, worker):
    """Train in a worker thread, and download both neighbors' models without a copy, as peers do."""
    loop = asyncio.get_running_loop()
    credentials = make_credentials(index, secret)
    tag, context = credentials.client_contexts()[0]
    size = sum(weight.numel() for weight in learner.model.parameters())
    first, second, *shares = torch.empty(4, size)  # a neighbor may still download the previous round's share
    trained = defaultdict(asyncio.Event)
    log = RoundLog()

    def train(round):
        learner.train(round, None, lambda: False)
        learner.parameters(shares[round % 2])

    def average(round):
        learner.load(first.add_(second).add_(shares[round % 2]).div_(3))
        learner.evaluate()

    async def serve(request):
        round = int(request.path[1:])
        await trained[round].wait()
        data = shares[round % 2].numpy().data.cast("B")
        response = web.StreamResponse(headers={"Content-Length": str(len(data))})
        await response.prepare(request)
        for start in range(0, len(data), CHUNK_BYTES):
            await response.write(data[start : start + CHUNK_BYTES])
        return response

    async def download(neighbor, round, vector):
        url = f"https://127.0.0.1:{FIRST_PORT + neighbor % PEERS}/{round}"
        async with session.get(url, ssl=context, server_hostname=tag) as response:
            await receive_body(response, vector.numpy().data.cast("B"), stall_s=60)

    server = web.ServerRunner(web.Server(serve, access_log=None))
    await server.setup()
    await web.TCPSite(server, "127.0.0.1", FIRST_PORT + index, ssl_context=credentials.server_context).start()
    barrier.wait()
    async with ClientSession(read_bufsize=first.nbytes) as session:
        for round in range(ROUNDS):
            await loop.run_in_executor(worker, train, round)
            trained[round].set()
            await asyncio.gather(download(index - 1, round, first), download(index + 1, round, second))
            await loop.run_in_executor(worker, average, round)
            log.mark_round_end()
    await loop.run_in_executor(worker, barrier.wait)
    await server.cleanup()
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
        with ThreadPoolExecutor(1, initializer=torch.set_num_threads, initargs=[1]) as worker:
            times["aiohttp"] = asyncio.run(time_aiohttp_rounds(learner, index, barrier, secret, worker))
        turns.append(times)
    pipe.send({"turns": turns})


if __name__ == "__main__":
    results = run_children(measure_peer, PEERS, os.urandom(32))
    timings = medians_by_repetition(result["turns"] for result in results)
    for name, seconds in timings.medians().items():
        comparison = timings.compare(name, "alone")
        lowest, *_, highest = comparison["ratio_by_turn"]
        print(f"{name:9} {seconds:.3f} s, {comparison['ratio']:.2f} times alone ({lowest:.2f} to {highest:.2f})")
