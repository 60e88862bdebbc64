"""Measures the throughput of a bidirectional model transfer between two peers, compared with plain sockets."""

import asyncio
import socket
import statistics
import threading
import time
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from typing import Any

from p2pfl.bench.harness.children import peak_mb, reset_peak_memory, resident_mb, run_children
from p2pfl.bench.harness.peers import RoundLog, body_service
from p2pfl.bench.harness.repetitions import Measurements, pool_measurements

_PORT = 17570
_CHUNK_BYTES = 1 << 20
TITLES = {  # row labels of the `p2pfl bench transfer` table
    "model_mb": "model size (MB)",
    "mb_per_s": "p2pfl throughput per direction, sending both ways (MB/s)",
    "socket_mb_per_s": "plain socket throughput per direction (MB/s)",
    "ratio": "ratio of p2pfl to plain socket throughput",
    "finite_check_s": "time to check for NaN and infinity, measured separately (s)",
    "mix_s": "time to average two models, measured separately (s)",
    "transfer_peak_mb": "peak memory for the local, received and averaged models (MB)",
    "peer_peak_over_import_mb": "peak memory of a training peer, excluding imports (MB)",
}


def measure(model_mb: int = 200, repeats: int = 5) -> dict[str, Any]:
    """Measure the median throughput per direction and the peak memory of a model exchange between two peers.

    The "transfer_peak_mb" entry is the memory that a process needs to hold its parameter vector, receive another and
    average the two. "peer_peak_over_import_mb" is the peak memory of a complete training peer, excluding imports.
    """
    transfer_results = run_children(_transfer_main, 2, model_mb, repeats)
    peer_results = run_children(_trainer_main, 2, model_mb)
    timings = pool_measurements(result["took"] for result in transfer_results)
    median, size = timings.medians(), transfer_results[0]["bytes"] / 1e6
    transfer_s, socket_s = median["transfer_s"], median["socket_s"]
    return {
        "model_mb": size,
        "mb_per_s": size / transfer_s,
        "socket_mb_per_s": size / socket_s,
        "ratio": socket_s / transfer_s,
        "ratio_by_turn": sorted(timings.ratios("socket_s", "transfer_s")),
        "finite_check_s": median["finite_s"],
        "mix_s": median["mix_s"],
        "transfer_peak_mb": max(result["peak_mb"] for result in transfer_results),
        "buffers_allocated": max(result["allocated"] for result in transfer_results),
        "peer_peak_over_import_mb": max(result["peak_mb"] for result in peer_results),
        "peer_round_s": statistics.median(s for result in peer_results for s in result["round_s"]),
    }


def _transfer_main(index: int, barrier: Barrier, pipe: Connection, model_mb: int, repeats: int) -> None:
    pipe.send(asyncio.run(_time_transfers(index, barrier, model_mb, repeats)))


async def _time_transfers(index: int, barrier: Barrier, model_mb: int, repeats: int) -> dict[str, Any]:
    from p2pfl.averaging.mixing.kernel import is_finite, mix
    from p2pfl.live.driver.driver import use_single_thread
    from p2pfl.network.buffers import BufferPool
    from p2pfl.network.http.transport import HttpTransport
    from p2pfl.network.transport import Body, body_from_blocks
    from p2pfl.vectors.layout import ModelLayout

    use_single_thread()
    layout = ModelLayout((("weight", (model_mb * 250_000,)),))
    baseline_mb = resident_mb()
    reset_peak_memory()
    pool = BufferPool()
    vector = layout.vector_in(pool.take(layout.framed_bytes).data).fill_(1.0)  # allocates its pages
    header = memoryview(layout.header)

    def body(token: str, peer: str) -> Body:
        return body_from_blocks(header, vector.numpy().view("uint8").data)

    ports = (_PORT, _PORT + 1)
    transport = HttpTransport(("127.0.0.1",), ports[index])
    timings = Measurements()
    async with transport.serve(body_service(body)):
        for repeat in range(repeats + 1):  # the first repetition is a warm-up that includes page faults
            buffer = pool.take(layout.framed_bytes)
            await asyncio.to_thread(barrier.wait)
            with timings.timing("transfer_s"):
                await transport.fetch(f"127.0.0.1:{ports[1 - index]}", "model", "bench", buffer.data)
            await asyncio.to_thread(barrier.wait)  # the transfer in the other direction may still be running
            received = layout.vector_in(buffer.data)
            with timings.timing("finite_s"):
                is_finite(received)
            mixed = layout.vector_in(pool.take(layout.framed_bytes).data)
            with timings.timing("mix_s"):
                mix(vector, 0.5, [(0.5, received)], mixed)
            del received, mixed
            await asyncio.to_thread(barrier.wait)
            outgoing = vector.numpy().view("uint8").data
            timings["socket_s"].append(
                await asyncio.to_thread(_time_socket_exchange, index, barrier, outgoing, buffer.data)
            )
            del buffer
            if not repeat:
                timings.clear()
    return {
        "took": timings,
        "bytes": layout.framed_bytes,
        "peak_mb": peak_mb() - baseline_mb,
        "allocated": pool.allocated,
    }


def _time_socket_exchange(index: int, barrier: Barrier, outgoing: memoryview, incoming: memoryview) -> float:
    """Exchange the payload in both directions over one plain TCP socket and return the elapsed seconds.

    Sending and receiving run in separate threads. The pages of `incoming` are already in memory.
    """
    if index == 0:
        with socket.create_server(("127.0.0.1", _PORT + 2)) as server:
            barrier.wait()
            connection, _ = server.accept()
    else:
        barrier.wait()
        connection = socket.create_connection(("127.0.0.1", _PORT + 2))
    with connection:
        barrier.wait()
        start_time = time.perf_counter()
        sender = threading.Thread(target=connection.sendall, args=(outgoing,))
        sender.start()
        position = 0
        while position < len(outgoing):
            position += connection.recv_into(incoming[position : position + _CHUNK_BYTES])
        seconds = time.perf_counter() - start_time
        sender.join()
        barrier.wait()
    return seconds


def _trainer_main(index: int, barrier: Barrier, pipe: Connection, model_mb: int) -> None:
    """Run a peer that trains a `model_mb` MB model for one step per round, and report its memory and round times."""
    import torch
    from torch import nn

    from p2pfl.live.driver.driver import use_single_thread
    from p2pfl.live.peer import Peer, no_discovery
    from p2pfl.network.http.transport import HttpTransport

    use_single_thread()
    width = int((model_mb * 250_000) ** 0.5)
    torch.manual_seed(index)
    data = (torch.randn(8, width), torch.randn(8, width))
    baseline_mb = resident_mb()
    reset_peak_memory()
    model = nn.Linear(width, width, bias=False)
    log = RoundLog()
    ports = (_PORT + 3, _PORT + 4)
    peer = Peer(
        f"peer-{index}",
        model,
        data,
        network="bench",
        seat=str(index),
        transport=HttpTransport(("127.0.0.1",), ports[index]),
        discovery=no_discovery,
        peers=(f"127.0.0.1:{ports[1 - index]}",),
        sinks=(log,),
    )
    peer.use_plain_defaults()
    peer.request_settings(rounds=5, batch_size=8, min_peers=2, lr=1e-6)
    barrier.wait()
    asyncio.run(peer.run())
    pipe.send({"peak_mb": peak_mb() - baseline_mb, "round_s": [event.wall_time_s for event in log.rounds[1:]]})
