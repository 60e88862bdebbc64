"""A user's program that calls p2pfl, and prints as JSON which process-wide settings each call has changed.

Its arguments name the functions to call. It writes to the working directory.
"""

import asyncio
import gc
import json
import logging
import os
import random
import signal
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import matplotlib
import numpy as np
import pandas as pd
import torch
from PIL import Image

TABLE = {"data": "rows.csv", "target": "ill"}
SMALL = {**TABLE, "model": "mlp", "peers": 3, "rounds": 2}


def process_state():
    with ThreadPoolExecutor(1) as pool:
        default_threads = pool.submit(torch.get_num_threads).result()
    loop = None
    with suppress(RuntimeError):
        loop = asyncio.get_event_loop()
    # A library may configure its own warning classes when it is imported, whoever imports it.
    filters = [each for each in warnings.filters if each[2].__module__.startswith(("builtins", "p2pfl"))]
    state = {
        "warnings": (warnings.showwarning, warnings.formatwarning),
        **{f"filter {each}": position for position, each in enumerate(reversed(filters))},
        "random": hash(random.getstate()),
        "numpy.random": hash(tuple(np.asarray(part).tobytes() for part in np.random.get_state())),
        "torch.random": hash(torch.get_rng_state().numpy().tobytes()),
        "numpy": (np.geterr(), np.get_printoptions()),
        "torch threads": (torch.get_num_threads(), default_threads, torch.get_num_interop_threads()),
        "torch defaults": (torch.get_default_dtype(), torch.get_default_device(), torch.get_float32_matmul_precision()),
        "torch modes": (torch.is_grad_enabled(), torch.are_deterministic_algorithms_enabled()),
        "torch backends": (torch.backends.mkldnn.enabled, torch.backends.cudnn.enabled, torch.backends.cudnn.benchmark),
        "torch.distributions": torch.distributions.Distribution._validate_args,
        "interpreter": (sys.getswitchinterval(), sys.getrecursionlimit(), gc.isenabled(), gc.get_threshold()),
        "hooks": (sys.excepthook, threading.excepthook, sys.stdout, sys.stderr),
        "event loop": loop,
        "folder": Path.cwd(),
        "zeroconf": logging.getLogger("zeroconf").filters,  # the library sets its own level and handler
        "pillow": Image.MAX_IMAGE_PIXELS,
        "logging": (logging.root.manager.disable, logging.getLoggerClass(), logging.getLogRecordFactory()),
        **{f"signal {number}": signal.getsignal(number) for number in signal.valid_signals()},
        **{f"${name}": value for name, value in os.environ.items()},
        **{f"matplotlib {name}": value for name, value in dict.items(matplotlib.rcParams)},
    }
    for name in ("root", "p2pfl", "asyncio", "aiohttp", "aiohttp.server", "torch", "matplotlib"):
        logger = logging.getLogger(name)
        state[f"logger {name}"] = (logger.level, logger.handlers, logger.filters, logger.propagate, logger.disabled)
    return {name: repr(value) for name, value in state.items()}


def public_names(p2pfl):
    for name in (*p2pfl.__all__, "analysis", "audit", "demo", "plots", "presets", "schedules"):
        getattr(p2pfl, name)


def load_data(p2pfl):
    p2pfl.load_data("days.csv", target="ill", time="day")


def simulate(p2pfl):
    p2pfl.simulate(**SMALL, out="run")
    p2pfl.simulate(**SMALL, engine="event")
    p2pfl.average(peers=4, rounds=3)


def private(p2pfl):
    p2pfl.simulate(**SMALL, noise=1.0)


def predict(p2pfl):
    p2pfl.load_model("run/models/mean.safetensors").predict(pd.read_csv("rows.csv"))


def export(p2pfl):
    import typer

    from p2pfl.cli.app import app

    typer.main.get_command(app)(["export", "run", "--out", "model.onnx"], standalone_mode=False)
    assert Path("model.onnx").exists()


def sweep(p2pfl):
    p2pfl.sweep(SMALL, {"topology": ["ring", "star"]}, out="sweep", workers=1)


def plots(p2pfl):
    p2pfl.plots.save(p2pfl.plots.compare("sweep").plot().figure, Path("sweep.pdf"))


def pretrained(p2pfl):
    p2pfl.build_model("test_resnet", (3, 32, 32), 2, downloads=False)


def local_network(p2pfl):
    network = p2pfl.LocalNetwork()
    for index in range(6):
        rows = torch.utils.data.TensorDataset(torch.full((20, 2), index / 6), torch.arange(20) % 2)
        network.add(f"peer{index}", p2pfl.build_model("mlp", (2,), 2), torch.utils.data.DataLoader(rows, 4, True))
    network.run(1)


def _on_three_peers(call):
    with ThreadPoolExecutor() as pool:
        others = pool.map(call, "bc")
        call("a")
        list(others)


def peers(p2pfl):
    p2pfl.create_network("study")
    options = {"target": "ill", "min_peers": 3, "interface": "127.0.0.1", "share_cores": True}
    _on_three_peers(lambda name: p2pfl.Peer(name, "mlp", "rows.csv", **options).run_sync(rounds=2))


def async_peers(p2pfl):
    p2pfl.create_network("async")
    options = {"target": "ill", "network": "async", "min_peers": 2, "interface": "127.0.0.1", "share_cores": True}
    runs = [p2pfl.Peer(name, "mlp", "rows.csv", **options).run(rounds=2) for name in "de"]
    asyncio.get_event_loop().run_until_complete(asyncio.gather(*runs))


def own_zeroconf(p2pfl):
    """Import zeroconf before p2pfl does."""
    assert "zeroconf" not in sys.modules
    __import__("zeroconf")


def fit(p2pfl):
    _on_three_peers(
        lambda name: p2pfl.secure_fit(
            pd.read_csv("rows.csv"), "logistic", "ill ~ dose", name=name, min_peers=3, interface="127.0.0.1"
        )
    )


def workers(p2pfl):
    (alice,) = p2pfl.workers("alice")
    p2pfl.sendable(torch.ones(3)).send(alice).sum().get()


def ray(p2pfl):
    """Import the real Ray, but replace the start of a cluster with its effects on this process."""
    from p2pfl.simulation.ray import cluster

    def connect(*_):
        os.environ["PYTHONBREAKPOINT"] = f"ray {random.random()}"
        signal.signal(signal.SIGTERM, print)

    cluster._connect = connect
    with cluster.connect_to_cluster():
        pass


def main():
    draw = np.random.default_rng(0)
    rows = pd.DataFrame({"dose": draw.normal(size=200).round(2), "ill": draw.choice(["no", "yes"], 200)})
    rows.to_csv("rows.csv", index=False)
    rows.assign(day=pd.date_range("2024-01-01", periods=200)).to_csv("days.csv", index=False)
    torch.optim.SGD([torch.zeros(1)])  # the first optimizer makes PyTorch finish its own setup
    torch.set_num_threads(2)
    asyncio.set_event_loop(loop := asyncio.new_event_loop())
    __import__("scipy.sparse")  # it configures its own warnings
    changes, before = {}, process_state()
    import p2pfl

    for call in sys.argv[1:]:
        globals()[call](p2pfl)
        after = process_state()
        for name in {name for name, _ in before.items() ^ after.items()}:
            changes[f"{call}: {name}"] = before.get(name), after.get(name)
        before = after
    loop.close()
    print(json.dumps(changes))


if __name__ == "__main__":
    main()
