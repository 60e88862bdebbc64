"""Runs the workload of `p2pfl bench simulate --beside flower` with FedAvg in Flower's Ray-based simulator.

Usage: `python flower.py WORK.npz`. The script requires `flwr[simulation]` and torch, but not p2pfl. The input file and
the output format are described in comparison.py.
"""

import importlib
import json
import os
import runpy
import sys
import time
from functools import cache
from pathlib import Path
from typing import Any

os.environ |= {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}  # Flower reads these on import

import flwr
import numpy as np
import ray
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from torch import nn

_OFFLINE_MODULE = Path(__file__).resolve().parents[2] / "simulation" / "ray" / "offline.py"


@cache
def _load_workload(path: str) -> dict[str, Any]:
    """Load the data and settings from the workload file, once per process."""
    with np.load(path) as file:
        arrays = {name: torch.from_numpy(file[name]) for name in file.files}
    return {name: array if array.ndim else array.item() for name, array in arrays.items()}


def _build_model(workload: dict[str, Any]) -> nn.Module:
    torch.manual_seed(0)
    inputs, outputs = workload["inputs"].shape[1], int(workload["targets"].max()) + 1
    return nn.Sequential(nn.Linear(inputs, workload["hidden"]), nn.ReLU(), nn.Linear(workload["hidden"], outputs))


def train(message: Message, context: Context) -> Message:
    """Train the model received from the server for one epoch on the client's samples."""
    torch.set_num_threads(1)
    workload = _load_workload(message.content["config"]["work"])
    part = workload["parts"][context.node_config["partition-id"]]
    inputs, targets = workload["inputs"][part], workload["targets"][part]
    model = _build_model(workload)
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=workload["lr"])
    batches = torch.split(torch.randperm(len(part)), workload["batch_size"])
    for batch in batches:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs[batch]), targets[batch])
        loss.backward()  # type: ignore[no-untyped-call]  # untyped in torch
        optimizer.step()
    content = {
        "arrays": ArrayRecord(model.state_dict()),
        "metrics": MetricRecord({"num-examples": len(part), "steps": len(batches)}),
    }
    return Message(content=RecordDict(content), reply_to=message)


def main(path: str) -> None:
    """Run all rounds and print the result as JSON, excluding the first round from the timing."""
    workload = _load_workload(path)
    round_end_times: list[float] = []
    steps: list[int] = []
    summary: dict[str, float | str] = {}
    peers = len(workload["parts"])

    def record_round_end(round: int, arrays: ArrayRecord) -> None:
        round_end_times.append(time.perf_counter())

    def count_steps(replies: list[RecordDict], weighted_by: str) -> MetricRecord:
        steps.append(sum(reply["metrics"]["steps"] for reply in replies))
        return MetricRecord({"steps": steps[-1]})

    def serve(grid: Grid, context: Context) -> None:
        strategy = FedAvg(fraction_evaluate=0.0, min_available_nodes=peers, train_metrics_aggr_fn=count_steps)
        result = strategy.start(
            grid=grid,
            initial_arrays=ArrayRecord(_build_model(workload).state_dict()),
            num_rounds=workload["rounds"],
            train_config=ConfigRecord({"work": path}),
            evaluate_fn=record_round_end,
        )
        model = _build_model(workload)
        model.load_state_dict(result.arrays.to_torch_state_dict())
        correct = model(workload["test_inputs"]).argmax(dim=1) == workload["test_targets"]
        summary["accuracy"] = correct.float().mean().item()

    server, client = ServerApp(), ClientApp()
    server.main()(serve)
    client.train()(train)
    offline_options = runpy.run_path(str(_OFFLINE_MODULE))["offline_options"]
    with offline_options(ray) as offline:
        run_simulation(
            server_app=server,
            client_app=client,
            num_supernodes=peers,
            backend_config={
                "client_resources": {"num_cpus": 1, "num_gpus": 0.0},
                "init_args": {"address": "local", **offline},
            },
        )
    summary |= {
        "steps": sum(steps[1:]),
        "seconds": round_end_times[-1] - round_end_times[1],
        "averaging": "by a server",
    }
    print(json.dumps({"package": "flwr", "version": flwr.__version__, **summary}))


if __name__ == "__main__":
    # Import this module by name, so that Ray's workers also import it and keep the loaded workload cached.
    importlib.import_module(Path(__file__).stem).main(str(Path(sys.argv[1]).resolve()))
