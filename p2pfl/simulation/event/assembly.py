"""Creates the trainer, the averaging state and the work queue of the event engine's peers."""

from functools import partial

import torch

from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.schedule import cache_per_topology
from p2pfl.learning.devices import is_gpu, widest_float_dtype
from p2pfl.learning.training.peer_data import preprocessing_privacy_warning
from p2pfl.recipe.from_settings import dp_defaults_hint
from p2pfl.recipe.protocol_rules import build_averaging
from p2pfl.simulation.event.batched import BatchedTrainer, batching_failure
from p2pfl.simulation.event.deferred import DeferredWork, PeerTrainer
from p2pfl.simulation.event.immediate import ImmediateWork
from p2pfl.simulation.event.peer_averaging import AveragerGroup
from p2pfl.simulation.event.peers import simulated_peer_ids
from p2pfl.simulation.event.sequential import SequentialTrainer
from p2pfl.simulation.mixing.attackers import Attackers
from p2pfl.simulation.mixing.strategies import make_neighbor_index
from p2pfl.simulation.setup.engine_interface import Recorder
from p2pfl.simulation.setup.problem import Problem
from p2pfl.vectors.layout import Vector


def make_trainer(problem: Problem, recorder: Recorder, first_round: int) -> PeerTrainer:
    """Create the fastest trainer that suits the problem, and report its warnings."""
    # Pairwise peers train one at a time, which the CPU does faster without batching.
    is_pairwise = problem.recipe.method.algorithm.exchange == "pairs"
    is_batching_useful = is_gpu(problem.choose_device()) or not is_pairwise
    if problem.recipe.batched and problem.recipe.privacy is None and is_batching_useful:
        reason = batching_failure(problem)
        if reason is None:
            return BatchedTrainer(problem)
        if reason:
            recorder.warn(f"peers are trained one at a time, which is slower than batched training: {reason}")
    learners = SequentialTrainer(problem, first_round)
    recipe = problem.recipe
    for message in (
        learners.checkpoint_warning,
        *learners.privacy_notes,
        dp_defaults_hint(recipe),
        preprocessing_privacy_warning(recipe.data, recipe.privacy, recipe.target),
    ):
        if message:
            recorder.warn(message)
    return learners


def make_work(problem: Problem, trainer: PeerTrainer, averagers: AveragerGroup | None) -> ImmediateWork | DeferredWork:
    """Create the executor of the peers' training and mixing."""
    work: ImmediateWork | DeferredWork
    if problem.recipe.method.algorithm.exchange == "pairs":
        work = ImmediateWork(trainer, problem.peers, averagers)
    else:
        is_batched = isinstance(trainer, BatchedTrainer)
        device = problem.choose_device()
        is_plain = is_batched and averagers is None and not problem.recipe.secure
        if not is_plain or widest_float_dtype(device) != torch.float64:  # the reports average in float64
            device = torch.device("cpu")
        work = DeferredWork(trainer, problem.peers, is_batched, averagers, device)
    work.checks_divergence = not problem.recipe.attack
    return work


def make_averagers(problem: Problem, trainer: PeerTrainer, initial_model: Vector) -> AveragerGroup | None:
    """Create the averaging state of all peers, or return None for plain model averaging without attackers."""
    recipe = problem.recipe
    if recipe.is_plain_dpsgd and not recipe.attack:
        return None
    neighbor_index = cache_per_topology(problem.schedule, lambda topology: make_neighbor_index(mixing_csr(topology)))
    attackers = Attackers(recipe, problem.peers, neighbor_index) if recipe.attack else None
    return AveragerGroup(
        partial(_make_averager, problem, trainer, initial_model),
        simulated_peer_ids(problem.peers),
        trainer.local_loss,
        attackers,
    )


def _make_averager(problem: Problem, trainer: PeerTrainer, initial_model: Vector, peer: int) -> PeerAverager:
    averager = build_averaging(problem.recipe, trainer.layout, str(peer), len(problem.parts[peer]))
    averager.store_private_tensors(initial_model)
    averager.checks_divergence = not problem.recipe.attack  # so that attacks measure the robust rule alone
    return averager
