"""Runs one live peer of this p2pfl for `live.py`, which documents its arguments and output."""

import json
import resource
import sys
import time
from importlib.metadata import version
from itertools import pairwise

import numpy as np
import torch

import p2pfl
from p2pfl.events import RoundFinished

index, peers, first_port = map(int, sys.argv[2:5])
workload = {name: torch.from_numpy(array) for name, array in np.load(sys.argv[1]).items()}
part = workload["parts"][index]
optimizer, lr = sys.argv[5:] or ("sgd", workload["lr"])
layers = [
    torch.nn.Linear(784, 256),
    torch.nn.ReLU(),
    torch.nn.Linear(256, 128),
    torch.nn.ReLU(),
    torch.nn.Linear(128, 10),
]
round_ends = []


def record_round_end(event):
    """Record the wall-clock time and the CPU time at the end of each round."""
    if isinstance(event, RoundFinished):
        round_ends.append((time.perf_counter(), time.process_time()))


torch.set_num_threads(1)
ports = [first_port + number for number in range(peers)]
peer = p2pfl.Peer(
    f"peer-{index}",
    torch.nn.Sequential(*layers),
    (workload["inputs"][part], workload["targets"][part]),
    (workload["test_inputs"], workload["test_targets"]),
    seat=str(index),
    interface="127.0.0.1",
    port=ports[index],
    peers=tuple(f"127.0.0.1:{port}" for port in ports if port != ports[index]),
    sinks=(record_round_end,),
    topology="ring",
    min_peers=peers,
    batch_size=int(workload["batch_size"]),
    optimizer=optimizer,
    **({"lr": float(lr)} if lr else {}),  # otherwise the optimizer's default
)
peer.use_plain_defaults()
result = peer.run_sync(rounds=int(workload["rounds"]))
intervals = list(pairwise(round_ends))
metrics = {
    "package": "p2pfl",
    "version": version("p2pfl"),
    "optimizer": optimizer,
    "round_s": [after[0] - before[0] for before, after in intervals],
    "cpu_s": [after[1] - before[1] for before, after in intervals],
    "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6,
    "accuracy": result.accuracy,
}
print(json.dumps(metrics), flush=True)
