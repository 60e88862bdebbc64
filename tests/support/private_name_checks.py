"""Runs checks on a copy of p2pfl, from which some private names are hidden.

    python private_name_checks.py FOLDER_OF_COPY CHECK...

The checks import p2pfl themselves, because a forked process starts with the original package.
"""

import gc
import json
import multiprocessing
import os
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn


def run_command(*arguments):
    from p2pfl.cli.app import main

    sys.argv = ["p2pfl", *arguments, "--debug"]
    try:
        main()
    except SystemExit as request:
        if request.code:
            raise


def commands():
    run_command("demo", "--peers", "2", "--rounds", "1", "--steps", "1", "--no-baselines", "--out", "demo")
    run_command("simulate", "--rounds", "1", "--out", "simulated")


def imports():
    import p2pfl

    for name in p2pfl.__all__:
        getattr(p2pfl, name)


def samples(*shape):
    torch.manual_seed(0)
    return torch.randn(32, *shape), torch.arange(32) % 2


def training():
    """Save the results of simulations that use every fast path and every kind of hook."""
    import p2pfl
    from p2pfl.simulation.training import vectorized

    def simulate(layer, shape=(4,), **settings):
        train = samples(*shape)
        model = nn.Sequential(layer, nn.Flatten(), nn.Linear(4, 2))
        settings = {"peers": 4, "rounds": 2, "batch_size": 4, "dtype": "float64", "workers": 1, **settings}
        return p2pfl.simulate(model=model, train=train, test=train, progress=False, **settings).vectors.tolist()

    def double_gradient(parameter):
        parameter.grad.mul_(2)

    torch.manual_seed(0)
    hooked = nn.Linear(4, 4)
    hooked.weight.register_hook(torch.neg)
    hooked.bias.register_post_accumulate_grad_hook(double_gradient)
    results = {
        "hooks": simulate(hooked),
        "images": simulate(nn.Conv2d(1, 1, 2), (1, 3, 3)),
        "buffers": simulate(nn.BatchNorm1d(4), buffers="mix"),
        "events": simulate(nn.LayerNorm(4), engine="event"),
    }
    for optimizer in ("sgd:weight_decay=0.1", "sgd:momentum=0.9", "adam", "adamw"):
        results[optimizer] = simulate(nn.LayerNorm(4), optimizer=optimizer)
    vectorized._MIN_STEPS_FOR_TRACING = 0
    results["traced"] = simulate(nn.LayerNorm(4))
    Path("training.json").write_text(json.dumps(results), encoding="utf-8")


def inspection():
    from p2pfl.learning.modules import has_only_known_layers
    from p2pfl.torch_fallbacks import is_batch_norm, is_loss_module, stacked_norms

    for register in (nn.Module.register_forward_hook, nn.Module.register_forward_pre_hook):
        layer = nn.Linear(1, 1)
        with register(layer, print):
            assert not has_only_known_layers(layer)
        assert has_only_known_layers(layer)
    layers = (nn.SyncBatchNorm(1), nn.InstanceNorm1d(1), nn.CrossEntropyLoss())
    assert list(map(is_batch_norm, layers)) == [True, False, False]
    assert list(map(is_loss_module, layers)) == [False, False, True]
    assert stacked_norms([torch.tensor([3.0, 4.0]), torch.tensor([-2.0])]).tolist() == [5, 2]


def private_training():
    import p2pfl

    model = nn.Linear(4, 2)
    model.generator = np.random.RandomState(0)
    network = p2pfl.LocalNetwork()
    network.add("ann", model=model, train=samples(4), noise=1.0, clip=1.0, rounds=1, steps=1)
    network.run()


def safe_graph():
    from p2pfl.safe_graph.export import export
    from p2pfl.safe_graph.module import SafeModule

    SafeModule(*export(nn.Linear(4, 2), torch.ones(1, 4)))


def remote_tensor():
    import p2pfl

    p2pfl.sendable(torch.ones(1))


if __name__ == "__main__":
    for loaded in [name for name in sys.modules if name.partition(".")[0] == "p2pfl"]:
        del sys.modules[loaded]
    sys.meta_path[:] = [finder for finder in sys.meta_path if not type(finder).__module__.startswith("p2pfl")]
    multiprocessing.current_process()._config.pop("p2pfl.recipe.user_code.loading", None)  # of earlier tests
    folder, *checks = sys.argv[1:]
    sys.path[0] = folder
    os.environ["PYTHONPATH"] = folder
    sys.dont_write_bytecode = False
    gc.freeze()  # scanning the objects of the preloaded libraries would take a second
    for check in checks:
        globals()[check]()
    assert Path(sys.modules["p2pfl"].__file__).is_relative_to(folder)
