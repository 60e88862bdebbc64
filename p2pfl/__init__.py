"""p2pfl: peer-to-peer decentralized learning for PyTorch.

Peers discover each other on the LAN, train a PyTorch model on data that stays on their machines, and average their
weights with their neighbors in a topology of your choice. No central server is needed.

    import p2pfl

    with p2pfl.gossip(model, optimizer, every=50):
        train()  # your own loop

Or let p2pfl train the model:

    data = p2pfl.load_data("mnist10k", part=(1, 2))
    peer = p2pfl.Peer("alice", p2pfl.build_model("mlp", data.input_shape, data.outputs), data.train, data.test)
    print(peer.run_sync(rounds=5).accuracy)

The same code can also simulate many peers on one machine:

    print(p2pfl.simulate(topology="torus", peers=64, alpha=0.1).summary["accuracy"])

The public modules are `analysis`, `audit`, `demo`, `plots`, `presets` and `schedules`, and the callbacks' modules
`huggingface` and `lightning`. All other paths are internal.
"""

import importlib
import random
from typing import TYPE_CHECKING

from p2pfl.lazy_exports import lazy_getattr

if TYPE_CHECKING:
    from p2pfl.analysis.curve_table import load_curves
    from p2pfl.analysis.diagnosis import Diagnosis, diagnose
    from p2pfl.analysis.loading.run import Run, load_run
    from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, StepCorrection
    from p2pfl.averaging.compression.compressor import Compressor
    from p2pfl.averaging.robust.rule import Rule
    from p2pfl.budget.ledger import Ledger
    from p2pfl.data.clients.forms import Client
    from p2pfl.data.sources.load import Data, load_data
    from p2pfl.errors import P2pflError
    from p2pfl.fits.peers import secure_fit, secure_fit_async
    from p2pfl.fits.queries.secure_statistics import Statistics, secure_statistics, secure_statistics_async
    from p2pfl.fits.result import FitResult
    from p2pfl.fits.study.result import StudyResult
    from p2pfl.graphs.schedule import Schedule
    from p2pfl.graphs.topology import Topology
    from p2pfl.grid.client import connect
    from p2pfl.grid.remote.loader import FederatedDataLoader, FederatedDataset, federate, sandbox
    from p2pfl.grid.remote.models import sendable
    from p2pfl.grid.remote.workers import workers
    from p2pfl.learning.inference.predictor import load_model
    from p2pfl.learning.learner import Learner
    from p2pfl.learning.models.named import build_model
    from p2pfl.learning.training.torch_learner import TorchLearner
    from p2pfl.learning.verdict.record import Verdict
    from p2pfl.live.local import LocalNetwork
    from p2pfl.live.peer import Peer, Result
    from p2pfl.loop.peer import LoopPeer, gossip
    from p2pfl.recipe.recipe import Recipe
    from p2pfl.recipe.topology_files import load_topology
    from p2pfl.simulation.recommendation.recommend import recommend
    from p2pfl.simulation.results.simulated_run import SimulatedRun
    from p2pfl.simulation.scalars.engine import average
    from p2pfl.simulation.simulate import simulate
    from p2pfl.storage.keys.network_keys import create_network, join_network
    from p2pfl.sweeps.sweep import sweep
    from p2pfl.telemetry.run_folder.outcome import Outcome

# Public names are imported on first use, so that the command line starts without importing torch.
_HOMES = {
    "Algorithm": "p2pfl.averaging.algorithms.algorithm",
    "Client": "p2pfl.data.clients.forms",
    "Compressor": "p2pfl.averaging.compression.compressor",
    "Data": "p2pfl.data.sources.load",
    "FederatedDataLoader": "p2pfl.grid.remote.loader",
    "FederatedDataset": "p2pfl.grid.remote.loader",
    "FitResult": "p2pfl.fits.result",
    "StudyResult": "p2pfl.fits.study.result",
    "Learner": "p2pfl.learning.learner",
    "Ledger": "p2pfl.budget.ledger",
    "LocalNetwork": "p2pfl.live.local",
    "LocalResult": "p2pfl.averaging.algorithms.algorithm",
    "LoopPeer": "p2pfl.loop.peer",
    "P2pflError": "p2pfl.errors",
    "Peer": "p2pfl.live.peer",
    "Recipe": "p2pfl.recipe.recipe",
    "Result": "p2pfl.live.peer",
    "Rule": "p2pfl.averaging.robust.rule",
    "Run": "p2pfl.analysis.loading.run",
    "Schedule": "p2pfl.graphs.schedule",
    "SimulatedRun": "p2pfl.simulation.results.simulated_run",
    "Statistics": "p2pfl.fits.queries.secure_statistics",
    "StepCorrection": "p2pfl.averaging.algorithms.algorithm",
    "Topology": "p2pfl.graphs.topology",
    "TorchLearner": "p2pfl.learning.training.torch_learner",
    "Verdict": "p2pfl.learning.verdict.record",
    "Outcome": "p2pfl.telemetry.run_folder.outcome",
    "average": "p2pfl.simulation.scalars.engine",
    "build_model": "p2pfl.learning.models.named",
    "connect": "p2pfl.grid.client",
    "create_network": "p2pfl.storage.keys.network_keys",
    "federate": "p2pfl.grid.remote.loader",
    "gossip": "p2pfl.loop.peer",
    "join_network": "p2pfl.storage.keys.network_keys",
    "load_curves": "p2pfl.analysis.curve_table",
    "load_data": "p2pfl.data.sources.load",
    "load_model": "p2pfl.learning.inference.predictor",
    "Diagnosis": "p2pfl.analysis.diagnosis",
    "diagnose": "p2pfl.analysis.diagnosis",
    "load_run": "p2pfl.analysis.loading.run",
    "load_topology": "p2pfl.recipe.topology_files",
    "recommend": "p2pfl.simulation.recommendation.recommend",
    "sandbox": "p2pfl.grid.remote.loader",
    "secure_fit": "p2pfl.fits.peers",
    "secure_fit_async": "p2pfl.fits.peers",
    "secure_statistics": "p2pfl.fits.queries.secure_statistics",
    "secure_statistics_async": "p2pfl.fits.queries.secure_statistics",
    "sendable": "p2pfl.grid.remote.models",
    "simulate": "p2pfl.simulation.simulate",
    "sweep": "p2pfl.sweeps.sweep",
    "workers": "p2pfl.grid.remote.workers",
}
_MODULES = ("analysis", "audit", "demo", "plots", "presets", "schedules")
_CALLBACK_MODULES = ("huggingface", "lightning")  # each imports its library

__all__ = [
    "Algorithm",
    "Client",
    "Compressor",
    "Data",
    "Diagnosis",
    "FederatedDataLoader",
    "FederatedDataset",
    "FitResult",
    "Learner",
    "Ledger",
    "LocalNetwork",
    "LocalResult",
    "LoopPeer",
    "Outcome",
    "P2pflError",
    "Peer",
    "Recipe",
    "Result",
    "Rule",
    "Run",
    "Schedule",
    "SimulatedRun",
    "Statistics",
    "StepCorrection",
    "StudyResult",
    "Topology",
    "TorchLearner",
    "Verdict",
    "average",
    "build_model",
    "connect",
    "create_network",
    "diagnose",
    "federate",
    "gossip",
    "join_network",
    "load_curves",
    "load_data",
    "load_model",
    "load_run",
    "load_topology",
    "recommend",
    "sandbox",
    "secure_fit",
    "secure_fit_async",
    "secure_statistics",
    "secure_statistics_async",
    "sendable",
    "simulate",
    "sweep",
    "workers",
]

# Importing rich draws a random number, which would shift the sequence of a program that has already set its seed.
_random_state = random.getstate()
importlib.import_module("rich.style")
random.setstate(_random_state)
del importlib, random, _random_state

__getattr__ = lazy_getattr(__name__, _HOMES | {name: f"{__name__}.{name}" for name in _MODULES + _CALLBACK_MODULES})


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
