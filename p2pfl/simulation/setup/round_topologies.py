"""Determines the graph of each round if only some peers take part, or if the topology adapts to the models."""

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from p2pfl.averaging.compatibility import topology_incompatibility
from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.errors import RecipeError
from p2pfl.graphs import named
from p2pfl.graphs.connectivity import GraphUnion
from p2pfl.graphs.mixing import mixing_values
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import apply_mixing_method
from p2pfl.recipe.checks import setting_error
from p2pfl.recipe.recipe import Recipe
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.engine_interface import PeerFloats
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.topology import client_inputs, with_nodes_named
from p2pfl.specs import plugins
from p2pfl.vectors.layout import load_vector_into_module

# Chooses the graph of a round from the trained models [peers, size] and the training losses of that round.
Adapt: TypeAlias = Callable[[int, torch.Tensor, PeerFloats], None]
_NEEDS_ALL_PEERS = ("overlap", "secure", "robust", "exact_average", "churn", "attack")


def is_adaptive(recipe: Recipe) -> bool:
    """Return whether the run averages over a topology that is chosen anew after each round's local training."""
    return recipe.averages_models and named.is_adaptive(recipe.topology)


def participants(recipe: Recipe, peers: int, round: int) -> npt.NDArray[np.bool_]:
    """Return a mask of the peers that take part in a round. It depends on neither the topology nor the algorithm."""
    if recipe.participation == 1:
        round = 0  # all rounds share one cached mask
    return _draw_participants(recipe.participant_count(peers), recipe.seed, peers, round)


def server_rows(recipe: Recipe, peers: int, round: int) -> list[int]:
    """Return the peers whose models a server's round needs: the sampled ones, and one that keeps the global model."""
    is_sampled = participants(recipe, peers, round)
    return [*np.flatnonzero(is_sampled).tolist(), *np.flatnonzero(~is_sampled)[:1].tolist()]


def sample_clients(recipe: Recipe, round: int, present: npt.NDArray[np.bool_]) -> list[int]:
    """Return the clients that a server samples among the present peers. Without churn, they are `participants`."""
    candidates = np.flatnonzero(present)
    order = np.argsort(_draw_ranks(recipe.seed, len(present), round)[candidates])
    return sorted(candidates[order[: recipe.participant_count(len(candidates))]].tolist())


def check_rounds_can_differ(recipe: Recipe) -> None:
    """Raise `RecipeError` if other settings do not support partial participation or an adaptive topology."""
    algorithm = recipe.method.algorithm
    if is_adaptive(recipe) and (recipe.overlap or algorithm.mixes > 1):
        raise RecipeError(
            f"topology {recipe.topology} adapts once per round, between training and averaging. Remove overlap, and "
            "use an algorithm that averages once per round, such as gossip."
        )
    if recipe.participation == 1 or recipe.has_server:
        return
    if recipe.algorithm == "pooled" and not recipe.fair_baselines:
        message = (
            "algorithm pooled trains a single model. To give it as many samples as the participants see, set "
            "fair_baselines. Otherwise, remove participation."
        )
        raise setting_error("participation", message, recipe.participation)
    has_state = bool(algorithm.begin(torch.zeros(1))) or algorithm.own_as_sent or algorithm.mixes > 1
    conflicts = recipe.changed_settings(_NEEDS_ALL_PEERS)
    if has_state or algorithm.exchange != "average":
        conflicts.append(f"algorithm {recipe.algorithm}")
    if conflicts:
        message = f"{conflicts[0]} needs every peer in every round. Use gossip or fedavg, or remove participation."
        raise setting_error("participation", message, recipe.participation)


def with_round_topologies(problem: Problem, warn: Callable[[str], None] | None = None) -> tuple[Problem, Adapt | None]:
    """Return the problem with the graphs that its rounds use, which is how an engine must start.

    For an adaptive topology, a round's graph exists once the engine has called the returned function for that round.
    In the last round, `warn` is called if those graphs together have not connected all peers.
    """
    recipe = problem.recipe
    schedule = problem.schedule
    adapt = None
    if is_adaptive(recipe):
        chosen: dict[int, Topology] = {}
        schedule = Schedule(schedule.name, problem.peers, None, chosen.pop)
        adapt = _create_adapt(problem, chosen, warn)
    if recipe.participation < 1 and not recipe.has_server:
        schedule = Schedule(schedule.name, problem.peers, None, partial(_among_participants, recipe, schedule))
    return replace(problem, schedule=schedule), adapt


@lru_cache(16)
def _draw_participants(count: int, seed: int, peers: int, round: int) -> npt.NDArray[np.bool_]:
    return _draw_ranks(seed, peers, round) < count


def _draw_ranks(seed: int, peers: int, round: int) -> npt.NDArray[np.int64]:
    return np.random.default_rng(derive_seed(seed, "participants", round)).permutation(peers)


def _among_participants(recipe: Recipe, schedule: Schedule, round: int) -> Topology:
    """Return a round's graph without the edges of absent peers. Each peer keeps the weight of its missing neighbors."""
    graph = schedule.at(round)
    by_samples = recipe.sample_weight_fn is not None and graph.link_weights is None  # see `sample_weighted_row`
    values = 1 / (1 + graph.degrees[graph.links[:, 0]]) if by_samples else mixing_values(graph)[1]
    takes_part = participants(recipe, graph.nodes, round)
    is_kept = takes_part[graph.links].all(axis=1)
    links = graph.links[is_kept]
    values = values[is_kept]
    nodes = np.arange(graph.nodes)
    own = np.column_stack([nodes, nodes, 1 - np.bincount(links[:, 0], values, graph.nodes)])
    weights = np.concatenate([np.column_stack([links, values]), own])
    edges = graph.pairs[takes_part[graph.pairs].all(axis=1)]
    return Topology(
        graph.name, graph.nodes, edges, graph.directed, weights, graph.drifting or graph.directed or by_samples
    )


def _create_adapt(problem: Problem, chosen: dict[int, Topology], warn: Callable[[str], None] | None) -> Adapt:
    union = GraphUnion()
    rounds_seen = 0

    def adapt(round: int, trained: torch.Tensor, losses: PeerFloats) -> None:
        nonlocal rounds_seen
        chosen[round] = _choose_graph(problem, round, trained, losses)
        union.add(chosen[round])
        rounds_seen += 1
        has_seen_all = rounds_seen == problem.recipe.rounds  # a resumed run does not know its earlier graphs
        if warn is not None and has_seen_all and not union.is_connected:
            warn(union.warning())

    return adapt


def _choose_graph(problem: Problem, round: int, trained: torch.Tensor, losses: PeerFloats) -> Topology:
    """Call the user's topology function for a round, and return the weighted graph.

    Args:
        trained: The models [peers, size] after the round's local steps.

    Raises:
        RecipeError: The algorithm does not support the graph.
    """
    recipe = problem.recipe
    spec = recipe.topology
    layout = recipe.model_layout(problem.build())

    def to_module(vector: torch.Tensor) -> nn.Module:
        module = problem.build()
        load_vector_into_module(module, layout, vector.cpu())
        return module.eval()

    # Compute only the arguments that the function asks for by name.
    providers: dict[str, Callable[[], Any]] = {
        "round": lambda: round,
        "memory": lambda: problem.memories.setdefault(("topology", None), {}),
        "losses": losses.copy,
        "vectors": lambda: trained[:, : parameter_element_count(layout)].to("cpu", copy=True),
        "models": lambda: list(map(to_module, trained)),
    }
    inputs = {name: providers[name]() for name in named.requested_inputs(spec) if name in providers}
    inputs |= client_inputs(spec, problem.data, problem.parts, problem.names)
    if plugins.function_parameters(spec).get("rounds"):
        inputs["rounds"] = recipe.rounds

    schedule = named.schedule_for_clients(spec, problem.peers, recipe.seed_for("topology"), inputs, round)
    schedule = with_nodes_named(schedule, problem.names, named.requested_inputs(spec))
    graph = apply_mixing_method(schedule, recipe.mixing).at(round)
    if error := topology_incompatibility(recipe.method, Schedule(spec, problem.peers, None, lambda _: graph)):
        raise RecipeError(f"in round {round + 1}, {error}")
    return graph
