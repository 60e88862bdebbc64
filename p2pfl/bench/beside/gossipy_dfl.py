"""Runs the workload of `p2pfl bench simulate --beside gossipy` with push gossip on a ring, in one process.

Usage: `python gossipy_dfl.py WORK.npz`. The script requires `gossipy-dfl` and torch, but not p2pfl. The input file and
the output format are described in comparison.py. A gossipy node trains for one epoch whenever it receives a neighbor's
model, which is once per round on average.
"""

import json
import sys
import time
from importlib.metadata import version

import numpy as np
import torch
from gossipy.core import AntiEntropyProtocol, StaticP2PNetwork
from gossipy.data import DataDispatcher
from gossipy.data.handler import ClassificationDataHandler
from gossipy.model.handler import TorchModelHandler
from gossipy.model.nn import TorchMLP
from gossipy.node import GossipNode
from gossipy.simul import GossipSimulator
from torch import nn

_ROUND_LENGTH = 100  # in gossipy's simulated time steps


def main(path: str) -> None:
    """Run all rounds and print the result as JSON, excluding the first round from the timing."""
    torch.set_num_threads(1)
    with np.load(path) as file:
        workload = {name: torch.from_numpy(file[name]) for name in file.files}
    inputs = workload["inputs"]
    targets = workload["targets"]
    peers = len(workload["parts"])
    rounds = int(workload["rounds"])
    steps = 0

    def loss(outputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        nonlocal steps
        steps += 1
        return nn.functional.cross_entropy(outputs, labels)

    model = TorchMLP(inputs.shape[1], int(targets.max()) + 1, (int(workload["hidden"]),))
    optimizer = {"lr": float(workload["lr"])}
    handler = TorchModelHandler(model, torch.optim.SGD, optimizer, loss, batch_size=int(workload["batch_size"]))
    data = DataDispatcher(ClassificationDataHandler(inputs, targets, test_size=0.0), peers, auto_assign=False)
    data.set_assignments(workload["parts"].tolist(), None)
    next_neighbor = np.roll(np.eye(peers), 1, axis=1)
    nodes = GossipNode.generate(
        data, StaticP2PNetwork(peers, next_neighbor + next_neighbor.T), handler, _ROUND_LENGTH, sync=True
    )
    simulator = GossipSimulator(nodes, data, _ROUND_LENGTH, AntiEntropyProtocol.PUSH)
    simulator.init_nodes()
    simulator.start(1)
    steps, start_time = 0, time.perf_counter()
    simulator.start(rounds - 1)
    seconds = time.perf_counter() - start_time

    with torch.no_grad():
        correct = [
            node.model_handler.model(workload["test_inputs"]).argmax(dim=1) == workload["test_targets"]
            for node in nodes.values()
        ]
    summary = {
        "package": "gossipy-dfl",
        "version": version("gossipy-dfl"),
        "steps": steps,
        "seconds": seconds,
        "accuracy": torch.stack(correct).float().mean().item(),
        "averaging": "on a ring, pairs",
    }
    print(json.dumps(summary))


if __name__ == "__main__":
    main(sys.argv[1])
