"""Measures the round time over slow links with and without overlapping training and communication.

The baselines are the time for training only and the time for sending only. Hosts are emulated with network namespaces.
Training mostly sleeps, for as long as sending takes, which leaves the CPU free for networking as GPU training does.
"""

import asyncio
import os
import statistics
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from typing import TYPE_CHECKING, Any

from p2pfl.bench.chaos import hosts as machines
from p2pfl.bench.harness.children import run_children
from p2pfl.bench.harness.peers import WARM_UP_ROUNDS, RoundLog, body_service, build_peer, make_credentials, slow_loss
from p2pfl.bench.harness.repetitions import Measurements
from p2pfl.errors import UsageError
from p2pfl.printable import without_period

if TYPE_CHECKING:
    from torch import nn

_PORT = 7470
_SKIPPED_LAST_ROUNDS = (
    1  # final rounds that are not measured, because with overlap the last one includes an extra exchange
)
_CLASSES = 10
TITLES = {  # row labels of the `p2pfl bench overlap` table
    "training_s": "time for training only (s)",
    "sending_s": "time for sending only, to both neighbors concurrently (s)",
    "round_s": "round time with overlap (s)",
    "ratio": "ratio to max(training, sending) with overlap (target: at most 1.25)",
    "wait_s": "time per round spent waiting for neighbors (s)",
    "mix_s": "time per round spent on averaging and evaluation (s)",
    "cpu_s": "CPU time per peer and round (s)",
    "sequential_round_s": "round time without overlap (s)",
    "sequential_ratio": "ratio to max(training, sending) without overlap",
}


def measure(
    peers: int = 4,
    model_mb: float = 25.0,
    mbit_per_s: float = 200.0,
    rounds: int = 8,
    on_progress: Callable[[str], None] = lambda line: None,
) -> dict[str, Any]:
    """Measure the steady-state round time on a ring with slow links, and the training and sending times separately.

    The "ratio" entry is the round time with overlap, including averaging and evaluation, divided by the longer of the
    training and sending times. Entries with the prefix "sequential_" are measured without overlap.

    Args:
        mbit_per_s: Bandwidth of each host's full-duplex link in each direction.
        rounds: Total number of rounds, including those that are not measured.
        on_progress: Callback that receives progress messages.

    Raises:
        UsageError: If network namespaces cannot be created on this machine.
    """
    if (blocker := machines.namespace_blocker()) is not None:
        raise UsageError(
            f"{without_period(blocker)}. This benchmark uses network namespaces to emulate hosts with slow links."
        )
    secret = os.urandom(32)
    with machines.virtual_lan(peers) as hosts:
        for host in hosts:
            host.limit_bandwidth(mbit_per_s)
        host_addresses = [(host.namespace, host.address) for host in hosts]
        on_progress(
            f"sending a {model_mb:g} MB model between neighbors on {peers} hosts with {mbit_per_s:g} Mbit/s links"
        )
        send_results = run_children(_sender_main, peers, host_addresses, model_mb, secret)
        sending_s = statistics.median(s for result in send_results for s in result["sending_s"])
        on_progress(
            f"sending takes {sending_s:.2f} s; running {rounds} rounds with overlap and {rounds} without, with the "
            "same training time per round"
        )
        train_results = run_children(_trainer_main, peers, host_addresses, model_mb, secret, sending_s, rounds)

    # With perfect overlap, a round takes as long as the longer of training and sending.
    training_s = statistics.median(s for result in train_results for s in result["training_s"])
    longer_s = max(training_s, sending_s)
    mean = {
        name: statistics.mean(result[name] for result in train_results)
        for name in train_results[0]
        if name != "training_s"
    }
    return {
        "peers": peers,
        "topology": "ring",
        "model_mb": send_results[0]["bytes"] / 1e6,
        "mbit_per_s": mbit_per_s,
        "rounds": rounds - WARM_UP_ROUNDS - _SKIPPED_LAST_ROUNDS,
        "training_s": training_s,
        "sending_s": sending_s,
        **mean,
        "ratio": mean["round_s"] / longer_s,
        "sequential_ratio": mean["sequential_round_s"] / longer_s,
    }


def _build_model(model_mb: float) -> "nn.Module":
    """Build a float32 MLP classifier whose parameters take about `model_mb` MB."""
    from torch import nn

    width = round((model_mb * 250_000) ** 0.5)
    return nn.Sequential(nn.Linear(width, width - _CLASSES), nn.ReLU(), nn.Linear(width - _CLASSES, _CLASSES))


def _sender_main(
    index: int,
    barrier: Barrier,
    pipe: Connection,
    host_addresses: Sequence[tuple[str, str]],
    model_mb: float,
    secret: bytes,
    repeats: int = 3,
) -> None:
    from p2pfl.live.processes.child import enter_namespace

    enter_namespace(host_addresses[index][0])
    pipe.send(
        asyncio.run(
            _time_downloads(index, barrier, [address for _, address in host_addresses], model_mb, secret, repeats)
        )
    )


async def _time_downloads(
    index: int, barrier: Barrier, addresses: Sequence[str], model_mb: float, secret: bytes, repeats: int
) -> dict[str, Any]:
    """Measure the time to download the models of both ring neighbors while all other hosts do the same."""
    from p2pfl.network.http.transport import HttpTransport
    from p2pfl.network.transport import body_from_blocks
    from p2pfl.vectors.layout import module_layout

    size = module_layout(_build_model(model_mb)).framed_bytes
    model = memoryview(os.urandom(size))

    transport = HttpTransport((addresses[index],), _PORT, credentials=make_credentials(index, secret))
    service = body_service(lambda token, peer: body_from_blocks(model))
    neighbors = sorted({(index + 1) % len(addresses), (index - 1) % len(addresses)})
    buffers = [memoryview(bytearray(size)) for _ in neighbors]
    timings = Measurements()
    async with transport.serve(service):
        for _ in range(repeats + 1):  # the first repetition is a warm-up that triggers imports
            await asyncio.to_thread(barrier.wait)
            with timings.timing("sending_s"):
                async with asyncio.TaskGroup() as group:
                    for neighbor, buffer in zip(neighbors, buffers, strict=True):
                        group.create_task(transport.fetch(f"{addresses[neighbor]}:{_PORT}", "model", "bench", buffer))
        await asyncio.to_thread(barrier.wait)  # other hosts may still be downloading from this one
    return {"sending_s": timings["sending_s"][1:], "bytes": size}


def _trainer_main(
    index: int,
    barrier: Barrier,
    pipe: Connection,
    host_addresses: Sequence[tuple[str, str]],
    model_mb: float,
    secret: bytes,
    wait_s: float,
    rounds: int,
) -> None:
    """Time local-only training, then rounds with and without overlap, and send the results through `pipe`."""
    import torch

    from p2pfl.learning.training.torch_learner import TorchLearner
    from p2pfl.live.driver.driver import use_single_thread
    from p2pfl.live.processes.child import enter_namespace

    enter_namespace(host_addresses[index][0])
    use_single_thread()
    torch.manual_seed(0)
    model = _build_model(model_mb)
    inputs = next(model.parameters()).shape[1]
    torch.manual_seed(index + 1)
    train, test = ((torch.randn(64, inputs), torch.randint(_CLASSES, (64,))) for _ in range(2))
    loss = slow_loss(wait_s)
    barrier.wait()
    learner = TorchLearner(model, train, test, loss=loss, steps=1)
    training_s = [learner.train(round, None, lambda: False).seconds for round in range(3)]
    results: dict[str, Any] = {"training_s": training_s[1:]}
    for overlap in (False, True):
        barrier.wait()
        timings = _time_rounds(index, host_addresses, secret, (model, train, test), loss, rounds, overlap)
        results |= {name if overlap else f"sequential_{name}": seconds for name, seconds in timings.items()}
    pipe.send(results)


def _time_rounds(
    index: int,
    host_addresses: Sequence[tuple[str, str]],
    secret: bytes,
    learner_args: Sequence[Any],
    loss: Any,
    rounds: int,
    overlap: bool,
) -> dict[str, float]:
    """Run one peer and return its mean wall-clock, waiting, averaging and CPU time per round, in seconds.

    Only steady-state rounds are included. Their durations vary, because neighbors on a ring can alternate in being the
    first to receive all models.
    """
    log, port = RoundLog(), _PORT + overlap
    addresses = tuple(f"{address}:{port}" for other, (_, address) in enumerate(host_addresses) if other != index)
    network: dict[str, Any] = {"interface": "eth0", "port": port, "peers": addresses}
    peer = build_peer(index, len(host_addresses), 0, *learner_args, secret=secret, loss=loss, sinks=(log,), **network)
    peer.request_settings(
        topology="ring", min_peers=len(host_addresses), rounds=rounds, steps=1, max_wait_s=60.0, overlap=overlap
    )
    asyncio.run(peer.run())
    steady = log.rounds[WARM_UP_ROUNDS:-_SKIPPED_LAST_ROUNDS]
    return {
        "round_s": (log.wall_s[-1 - _SKIPPED_LAST_ROUNDS] - log.wall_s[WARM_UP_ROUNDS - 1]) / len(steady),
        "wait_s": statistics.mean(event.wait_s for event in steady),
        "mix_s": statistics.mean(event.mix_s for event in steady),
        "cpu_s": (log.cpu_s[-1 - _SKIPPED_LAST_ROUNDS] - log.cpu_s[WARM_UP_ROUNDS - 1]) / len(steady),
    }
