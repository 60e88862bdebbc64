"""Sets up a training request for `p2pfl audit`, with the owner's training loop and update quantization."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import msgspec
import torch
from safetensors.torch import load

from p2pfl.audit.loop import SEAT, TrainingLoop
from p2pfl.data.examples import Data, Examples
from p2pfl.errors import TopologyError, UsageError
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.grid.catalog.published_datasets import get_published_dataset
from p2pfl.grid.policy.checks import LoopSettings
from p2pfl.grid.policy.decision import RequestTerms
from p2pfl.grid.policy.quantization import quantization_step, quantize
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.training.losses_and_optimizers import parse_optimizer_options
from p2pfl.grid.training.owner_loop import CheckedTraining, proposal_loss
from p2pfl.grid.training.table_preprocessing import load_proposal_data
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.privacy.secure_random import KEY_BYTES, SecureGenerator
from p2pfl.protocol.rounds.neighborhood import why_sums_are_unsafe
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.recipe.recipe import NetworkRecipe, Recipe
from p2pfl.safe_graph.graph import SafeGraph
from p2pfl.safe_graph.module import SafeModule
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.problem import Problem
from p2pfl.specs import ParsedSpec, parse
from p2pfl.vectors.layout import Vector

_MAX_STEPS = 300  # maximum audited steps per sample; without noise, these reveal the sample completely
_MAX_EXTRA_PEERS = 16  # number of network sizes, starting at `min_peers`, that are tried for secure aggregation


def load_audit_problem(request: TrainingRequest) -> tuple[Problem, TrainingLoop]:
    """Load the weights and data of a training request, and return the problem and loop for a privacy audit.

    Raises:
        UsageError: If the weights were deleted because the request was denied.
        DataError: If the data is missing or has changed.
        ProtocolError: If the proposal is invalid.
        ModelError: If the model cannot be trained.
    """
    weights_path = RequestQueue().weights_path(request.id)
    if not weights_path.exists():
        raise UsageError(
            f"cannot audit request {request.id[:8]}: it was denied, and its model weights have been deleted"
        )
    published = get_published_dataset(request.dataset)
    data = load_proposal_data(request.proposal, published)
    return build_audit_problem(request, load(weights_path.read_bytes()), data)


def build_audit_problem(
    request: TrainingRequest, weights: Mapping[str, torch.Tensor], data: Data
) -> tuple[Problem, TrainingLoop]:
    """Build the problem and training loop for auditing the updates that an approved request would send.

    After quantization, a single update from one sample consists of a few integers and reveals little. However, the
    sample contributes again in every round and epoch, and the rounding errors cancel out. The audit therefore includes
    all steps of a run that use a given sample.

    Raises:
        ProtocolError: If the proposal is invalid.
        ModelError: If the model cannot be trained.
    """
    proposal = request.proposal
    proposed_recipe = build_run_recipe(proposal.recipe)
    recipe = msgspec.structs.replace(
        proposed_recipe, rounds=max(1, proposed_recipe.rounds), model=proposal.name, data=request.data
    )
    graph = SafeGraph.of_json(proposal.graph)
    loss = proposal_loss(proposal)
    all_indices = torch.arange(len(data.train)).numpy()
    test = data.test if len(data.test) else None
    build = partial(SafeModule, graph, weights)
    problem = Problem(recipe, data, (all_indices,), test, _smallest_schedule(recipe), build, loss, (request.dataset,))
    return problem, _build_training_loop(request, CheckedTraining(proposal, weights, data, SEAT), recipe)


def _build_training_loop(request: TrainingRequest, checked: CheckedTraining, full_recipe: Recipe) -> TrainingLoop:
    """Build the owner's training loop for an audit, without weight decay.

    An attacker knows the weights, and can therefore subtract the effect of weight decay.
    """
    name, options = parse(request.proposal.optimizer).name, parse_optimizer_options(request.proposal.optimizer)
    without_decay = ParsedSpec(name, {key: repr(value) for key, value in options.items() if key != "weight_decay"})
    adaptive, batch = name == "adam", min(full_recipe.batch_size, len(checked.data.train))
    checked = replace(checked, proposal=msgspec.structs.replace(request.proposal, optimizer=str(without_decay)))

    def learner(examples: Examples, recipe: NetworkRecipe, noise_seed: int) -> TorchLearner:
        draws = SecureGenerator(derive_seed(noise_seed, "grid").to_bytes(KEY_BYTES, "big"))

        def release(round: int, before: Vector, after: Vector, applied: LoopSettings) -> Vector:
            step_size = quantization_step(applied.lr, applied.clip, applied.batch, applied.adaptive)
            return quantize(before, after, step_size, draws)

        if adaptive:  # Adam's step length does not depend on the batch size
            recipe = msgspec.structs.replace(recipe, lr=full_recipe.lr)
        audited_learner = replace(checked, data=replace(checked.data, train=examples)).build_learner(recipe, release)
        audited_learner.noise_seed = noise_seed
        return audited_learner

    rounds, steps = _audited_rounds_and_steps(request.asked)
    gain = float(batch) if adaptive else _momentum_gain(options["momentum"], rounds * steps)
    return TrainingLoop(learner, rounds, steps, gain)


def _audited_rounds_and_steps(terms: RequestTerms) -> tuple[int, int]:
    """Return the number of rounds to audit, and the average number of steps per round that use one sample."""
    rounds = min(max(1, terms.rounds), _MAX_STEPS)
    uses_per_round = terms.batch * terms.steps / max(1, terms.samples * terms.rounds)
    return rounds, min(max(1, round(uses_per_round)), _MAX_STEPS // rounds)


def _momentum_gain(momentum: float, steps: int) -> float:
    """Return the average factor by which momentum amplifies the effect of one gradient, relative to plain SGD."""
    return sum((1 - momentum**step) / (1 - momentum) for step in range(1, steps + 1)) / steps


def _smallest_schedule(recipe: NetworkRecipe) -> Schedule:
    """Return the topology schedule for the fewest peers with which the run can start.

    Secure aggregation requires a minimum number of peers.
    """
    if not recipe.secure:
        return Schedule.from_topology(Topology("alone", 1, ()))
    for peers in range(recipe.min_peers, recipe.min_peers + _MAX_EXTRA_PEERS):
        try:
            schedule = recipe.schedule(peers)
        except TopologyError:
            continue  # the topology does not exist for this number of peers
        if not why_sums_are_unsafe(schedule.at(0), static=schedule.static):
            return schedule
    return recipe.schedule(recipe.min_peers)  # `audit` reports why this topology is unusable
