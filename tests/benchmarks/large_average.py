"""Measures one average of a large model with `p2pfl.gossip`, with gloo, and with two encrypted baselines.

    python -m tests.benchmarks.large_average [--peers 2] [--mb 100] [--topology complete] [--only p2pfl] [--mbit 200]

Each peer is a process with one PyTorch thread. gloo computes the exact average, without encryption. With bare TLS, each
process sends the bytes of an exact average to the next, on a blocking socket, and computes nothing. The baseline
`asyncio` is the exact average of `plain_average`. Memory is the peak above the model itself. Needs Linux, and root for
`--mbit`.

The column "in asyncio" is the CPU time that the event loop spends encrypting, sending, receiving and decrypting.
"""

import argparse
import asyncio
import multiprocessing
import os
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from asyncio import selector_events, sslproto
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import combinations, cycle, islice
from pathlib import Path

import psutil
import torch
from torch import distributed, nn

from p2pfl import gossip
from p2pfl.bench.chaos.hosts import Host, virtual_lan
from p2pfl.live.processes.child import enter_namespace
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.benchmarks.plain_average import PlainAverager

WARM_UP_ROUNDS = 2
LAYER_MB = 4


@dataclass(frozen=True)
class Setup:
    peers: int
    mb: int
    rounds: int
    topology: str
    folder: Path
    key: NetworkKey
    hosts: list[Host]  # empty if the peers use loopback

    def address(self, rank: int) -> str:
        return self.hosts[rank].address if self.hosts else "127.0.0.1"


@dataclass(frozen=True)
class Measurement:
    wall_s: float
    cpu_s: float
    transport_cpu_s: float
    memory: float  # in model sizes


class TransportClock:
    """Sums the CPU time of asyncio's TLS writes and socket reads in this process. Reads include their callbacks."""

    def __init__(self) -> None:
        self.cpu_s = 0.0
        self._wrap(sslproto._SSLProtocolTransport, "write")
        self._wrap(selector_events._SelectorSocketTransport, "_read_ready")

    def _wrap(self, owner: type, name: str) -> None:
        method = getattr(owner, name)

        def timed(*arguments: object) -> None:
            start = time.thread_time()
            method(*arguments)
            self.cpu_s += time.thread_time() - start

        setattr(owner, name, timed)


@contextmanager
def with_p2pfl(model: nn.Module, rank: int, setup: Setup) -> Iterator[Callable[[], None]]:
    with gossip(model, name=f"peer{rank}", min_peers=setup.peers, topology=setup.topology, progress=False) as peer:
        yield peer.average


@contextmanager
def with_gloo(model: nn.Module, rank: int, setup: Setup) -> Iterator[Callable[[], None]]:
    def average() -> None:
        reductions = [distributed.all_reduce(weight.data, async_op=True) for weight in model.parameters()]
        for reduction, weight in zip(reductions, model.parameters(), strict=True):
            reduction.wait()
            weight.data /= setup.peers

    store = (setup.folder / "store").as_uri()
    distributed.init_process_group("gloo", init_method=store, rank=rank, world_size=setup.peers)
    yield average
    distributed.destroy_process_group()


@contextmanager
def with_bare_tls(model: nn.Module, rank: int, setup: Setup) -> Iterator[Callable[[], None]]:
    credentials = TlsCredentials(Identity(os.urandom(32)), KeyRing(setup.key))
    tag, context = credentials.client_contexts()[0]
    ports = distributed.FileStore(str(setup.folder / "store"))
    layers = [weight.detach().numpy().data.cast("B") for weight in model.parameters()]
    models_sent = 2 * (setup.peers - 1) / setup.peers
    blocks = list(islice(cycle(layers), round(models_sent * len(layers))))
    successor = (rank + 1) % setup.peers
    received = memoryview(bytearray(sum(map(len, blocks))))

    def send() -> None:
        for block in blocks:
            outgoing.sendall(block)

    def exchange() -> None:
        sending = thread.submit(send)
        position = 0
        while position < len(received):
            position += incoming.recv_into(received[position:])
        sending.result()

    with socket.create_server((setup.address(rank), 0)) as server, ThreadPoolExecutor(1) as thread:
        ports.set(str(rank), str(server.getsockname()[1]))
        connection = socket.create_connection((setup.address(successor), int(ports.get(str(successor)))))
        accepting = thread.submit(credentials.server_context.wrap_socket, server.accept()[0], server_side=True)
        with context.wrap_socket(connection, server_hostname=tag) as outgoing, accepting.result() as incoming:
            yield exchange


@contextmanager
def with_asyncio(model: nn.Module, rank: int, setup: Setup) -> Iterator[Callable[[], None]]:
    credentials = TlsCredentials(Identity(os.urandom(32)), KeyRing(setup.key))
    ports = distributed.FileStore(str(setup.folder / "store"))
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    nn.utils.vector_to_parameters(weights, model.parameters())  # the parameters become views of the vector
    averager = PlainAverager(weights, rank, setup.peers)
    with asyncio.Runner() as runner:
        for first, second in combinations(range(setup.peers), 2):
            if rank == first:
                with socket.create_server((setup.address(first), 0)) as server:
                    ports.set(f"{first}-{second}", str(server.getsockname()[1]))
                    runner.run(averager.add_peer(second, server.accept()[0], credentials))
            elif rank == second:
                connection = socket.create_connection((setup.address(first), int(ports.get(f"{first}-{second}"))))
                runner.run(averager.add_peer(first, connection, credentials))
        yield lambda: runner.run(averager.average())


METHODS = {"gloo": with_gloo, "tls": with_bare_tls, "asyncio": with_asyncio, "p2pfl": with_p2pfl}


def measure_peer(method: str, rank: int, setup: Setup) -> Measurement:
    if setup.hosts:
        enter_namespace(setup.hosts[rank].namespace)
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    model = nn.ParameterList(torch.rand(LAYER_MB << 18) for _ in range(setup.mb // LAYER_MB))
    model_bytes = sum(weight.nbytes for weight in model)
    initial_bytes = psutil.Process().memory_info().rss
    wall_s, cpu_s, transport_cpu_s = [], [], []
    transport = TransportClock()
    with METHODS[method](model, rank, setup) as average:
        for _ in range(WARM_UP_ROUNDS + setup.rounds):
            for weight in model:
                weight.data += (rank + 1) / 1000
            wall_start, cpu_start = time.perf_counter(), time.process_time()
            transport_start = transport.cpu_s
            average()
            transport_cpu_s.append(transport.cpu_s - transport_start)
            wall_s.append(time.perf_counter() - wall_start)
            cpu_s.append(time.process_time() - cpu_start)
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return Measurement(
        wall_s=statistics.median(wall_s[WARM_UP_ROUNDS:]),
        cpu_s=statistics.median(cpu_s[WARM_UP_ROUNDS:]),
        transport_cpu_s=statistics.median(transport_cpu_s[WARM_UP_ROUNDS:]),
        memory=(peak_bytes - initial_bytes) / model_bytes,
    )


def measure(method: str, setup: Setup) -> Measurement:
    """Return the median times and the largest memory use of all peers."""
    os.environ.update(P2PFL_HOME=str(setup.folder), GLOO_SOCKET_IFNAME="eth0" if setup.hosts else "lo")
    subprocess.run([sys.executable, "-m", "p2pfl", "network", "create", "benchmark"], check=True, capture_output=True)
    with ProcessPoolExecutor(setup.peers, multiprocessing.get_context("spawn")) as processes:
        running = [processes.submit(measure_peer, method, rank, setup) for rank in range(setup.peers)]
        peers = [future.result() for future in running]
    return Measurement(
        wall_s=statistics.median(peer.wall_s for peer in peers),
        cpu_s=statistics.median(peer.cpu_s for peer in peers),
        transport_cpu_s=statistics.median(peer.transport_cpu_s for peer in peers),
        memory=max(peer.memory for peer in peers),
    )


@contextmanager
def shaped_hosts(count: int, mbit: int | None, congestion: str | None) -> Iterator[list[Host]]:
    """Provide a host with a limited uplink for each peer, or no hosts if there is no limit."""
    if mbit is None:
        yield []
        return
    with virtual_lan(count) as hosts:
        for host in hosts:
            host.run(*f"tc qdisc replace dev eth0 root tbf rate {mbit}mbit burst 128kb latency 20ms".split())
            if congestion is not None:
                host.run("sysctl", "-qw", "net.ipv6.conf.eth0.disable_ipv6=1")  # the routes below only apply to IPv4
                for other in hosts:
                    host.run(*f"ip route replace {other.address} dev eth0 congctl {congestion}".split())
        yield hosts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=2)
    parser.add_argument("--mb", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--topology", default="complete")
    parser.add_argument("--only", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--mbit", type=int, help="rate of each uplink in Mbit/s (default: loopback)")
    parser.add_argument("--congestion", help="TCP congestion control with --mbit, e.g. cubic (default: the kernel's)")
    options = parser.parse_args()
    for method in options.only:
        with (
            tempfile.TemporaryDirectory() as folder,
            shaped_hosts(options.peers, options.mbit, options.congestion) as hosts,
        ):
            key = NetworkKey("benchmark", os.urandom(32))
            setup = Setup(options.peers, options.mb, options.rounds, options.topology, Path(folder), key, hosts)
            result = measure(method, setup)
        cpu = f"CPU {result.cpu_s:.3f} s per peer ({result.transport_cpu_s:.3f} s in asyncio)"
        print(f"{method:7} {result.wall_s:.3f} s, {cpu}, memory {result.memory:.2f} models")


if __name__ == "__main__":
    main()
