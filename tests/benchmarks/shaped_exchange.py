"""Times one exact average of 8 peers with uplinks of 200 Mbit/s, beside gloo. It needs Linux and root.

    python -m tests.benchmarks.shaped_exchange [--mb 48] [--tcp cubic]

The peers share this machine's cores, so the links set the time only while the CPU time stays well below that capacity.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time

import p2pfl
from p2pfl.bench.chaos.hosts import virtual_lan
from p2pfl.bench.harness.children import run_children
from tests.benchmarks.network_time import PAYLOAD_SHARE, PEERS, shape_network

MB_PER_S = 25 * PAYLOAD_SHARE
BURST = "256kb"  # with less, the shaper splits large packets, which takes more CPU time than gloo itself
WARM_UP, MEASURED = 2, 4


def measure(average, weights, index):
    """Return the wall time and the CPU time per average."""
    for round in range(WARM_UP + MEASURED):
        if round == WARM_UP:
            start_s = time.perf_counter()
            start_cpu_s = time.process_time()
        weights.add_(1e-4 * index)
        average()
    return (time.perf_counter() - start_s) / MEASURED, (time.process_time() - start_cpu_s) / MEASURED


def run_peer(index, barrier, pipe, hosts, mb, home):
    import torch
    from torch import distributed

    from p2pfl.live.processes.child import enter_namespace

    enter_namespace(hosts[index][0])
    os.environ.update(P2PFL_HOME=home, GLOO_SOCKET_IFNAME="eth0")
    torch.set_num_threads(1)
    model = torch.nn.Linear(1000, 250 * mb, bias=False)
    weights = model.weight.data

    def all_reduce():
        distributed.all_reduce(weights)
        weights.div_(PEERS)

    barrier.wait()
    distributed.init_process_group("gloo", f"file://{home}/gloo", rank=index, world_size=PEERS)
    times = {"gloo": measure(all_reduce, weights, index)}
    with p2pfl.gossip(model, name=f"p{index}", min_peers=PEERS, topology="complete", progress=False) as member:
        times["p2pfl"] = measure(member.average, weights, index)
    distributed.destroy_process_group()
    pipe.send(times)


def compare(mb, tcp):
    with tempfile.TemporaryDirectory() as home, virtual_lan(PEERS) as hosts:
        command = [sys.executable, "-m", "p2pfl.cli.app", "network", "create", "home"]
        subprocess.run(command, env={**os.environ, "P2PFL_HOME": home}, check=True, stdout=subprocess.DEVNULL)
        shape_network(hosts, [MB_PER_S] * PEERS, 0.0, tcp, queue_ms=20, burst=BURST)
        results = run_children(run_peer, PEERS, [(host.namespace, host.address) for host in hosts], mb, home)
    print(f"the links need {2 * (PEERS - 1) / PEERS * mb / MB_PER_S:.2f} s")
    for name in ("gloo", "p2pfl"):
        wall_s, cpu_s = zip(*(times[name] for times in results), strict=True)
        print(f"{name}: {sum(wall_s) / PEERS:.2f} s per average; all peers use {sum(cpu_s):.2f} s of CPU")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, default=48, help="size of the model")
    parser.add_argument("--tcp", default="cubic", help="congestion control")
    options = parser.parse_args()
    compare(options.mb, options.tcp)
