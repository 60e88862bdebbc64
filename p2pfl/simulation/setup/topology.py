"""Builds the topology of a simulation, which may depend on the clients' names and data."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from p2pfl.data.examples import Data
from p2pfl.data.partition import Indices
from p2pfl.errors import TopologyError
from p2pfl.graphs import named
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import apply_mixing_method
from p2pfl.printable import format_names
from p2pfl.protocol.rounds.placement import relabel_nodes
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.topology_files import TopologyLike, list_files, load_schedule
from p2pfl.recipe.user_code.loading import register_custom_functions
from p2pfl.simulation.setup.data_split import count_classes, labels_of
from p2pfl.specs import parse_name
from p2pfl.specs.matching import respell


def client_inputs(spec: str, data: Data, parts: Sequence[Indices], names: Sequence[str]) -> dict[str, Any]:
    """Return the facts about the clients that a topology asks for, or raise `TopologyError` if there are no labels."""
    wanted = [name for name in named.requested_inputs(spec) if name in named.CLIENT_INPUTS]
    if "label_counts" in wanted and labels_of(data) is None:
        raise TopologyError(
            f"topology {spec} needs label counts, but {data.name} has no class per sample. Choose another topology."
        )
    counts = count_classes(data, parts)[1] if wanted else np.zeros((0, 0))
    facts = {"names": list(names), "sizes": counts.sum(axis=1), "label_counts": counts}
    if "train" in wanted:
        facts["train"] = [data.train.batch(torch.from_numpy(part)) for part in parts]
    return {name: facts[name] for name in wanted}


def unweighted_schedule(
    recipe: Recipe, data: Data, parts: Sequence[Indices], names: Sequence[str], topology: TopologyLike | None = None
) -> Schedule:
    """Return the topology of every round without the recipe's `mixing`, with node i for the peer `names[i]`.

    Args:
        topology: A custom topology that replaces the recipe's topology.

    Raises:
        TopologyError: The topology does not support these peers.
    """
    spec = recipe.topology
    peers = len(parts)
    seed = recipe.seed_for("topology")
    if topology is not None:
        schedule = load_schedule(topology)
        if schedule.origin is None:  # `at` keeps the graphs that the run's identity has already drawn
            schedule = named.with_seeded_draws(replace(schedule, draw=schedule.at), seed)
    elif named.is_adaptive(spec):
        schedule = Schedule(spec, peers, None, lambda _: Topology(spec, peers, ()))
    elif named.requested_inputs(spec):
        schedule = named.schedule_for_clients(spec, peers, seed, client_inputs(spec, data, parts, names))
    else:
        schedule = load_schedule(spec, peers if named.is_buildable(spec) or not recipe.clients else None, seed)
    if recipe.clients and schedule.at(0).labels:
        schedule = with_nodes_named(schedule, names, named.requested_inputs(spec) if topology is None else ())
    if schedule.nodes != peers:
        raise TopologyError(
            f"topology {schedule.name!r} has {schedule.nodes} nodes, but the run has {peers} peers. Set "
            f"peers={schedule.nodes}, or use a topology that supports any number of peers, such as 'ring'."
        )
    return schedule


def schedule_of(recipe: Recipe, data: Data, parts: Sequence[Indices], names: Sequence[str]) -> Schedule:
    """Return the recipe's topology for these peers, with its mixing weights, or raise `TopologyError`."""
    if named.is_adaptive(register_custom_functions({"topology": recipe.topology})["topology"]):
        raise TopologyError(f"topology {recipe.topology} has no fixed graph. To try it, use p2pfl simulate or sweep.")
    return apply_mixing_method(unweighted_schedule(recipe, data, parts, names), recipe.mixing)


def with_nodes_named(schedule: Schedule, names: Sequence[str], inputs: Sequence[str]) -> Schedule:
    """Reorder a graph's nodes so that each client is on the node of its name.

    A bundled graph keeps its order if its names differ. So does any graph if it or the clients are only numbered.

    Args:
        inputs: The `requested_inputs` of the function that built the graph. If they have one row per client, the
            integer node i belongs to row i, even if another client has that number as its name.

    Raises:
        TopologyError: The nodes and the clients have different names, or the nodes could be either rows or names.
    """
    position = {name: index for index, name in enumerate(names)}
    has_rows = any(name not in ("round", "memory") for name in inputs)

    def reorder(topology: Topology) -> Topology:
        """Return one round's graph with its nodes in the order of the clients."""
        labels = respell(topology.labels, names)
        unknown = [label for label in labels if label not in position]
        absent = sorted(position.keys() - set(labels))
        if not unknown and not absent:
            by_name = relabel_nodes(topology, tuple(position[label] for label in labels))
            may_be_rows = has_rows and topology.has_index_labels
            if not may_be_rows or by_name == topology:
                return by_name
            if "names" in inputs:
                raise TopologyError(
                    f"the nodes of topology {topology.name!r} could be the names of the clients {format_names(names)}, "
                    "or their positions. Return nx.relabel_nodes(graph, str) for names, or "
                    "nx.relabel_nodes(graph, dict(enumerate(names))) for positions."
                )
            return topology
        if not (_are_numbers(labels) or _are_numbers(names) or topology.name in list_files()):
            raise TopologyError(
                f"the nodes of topology {topology.name!r} do not match the clients. Nodes without a client: "
                f"{format_names(unknown) or 'none'}. Clients without a node: {format_names(absent) or 'none'}."
            )
        return topology

    reorder(schedule.at(0))  # fail early if the names do not match
    return replace(schedule, draw=lambda round: reorder(schedule.at(round)), origin=None)


def _are_numbers(names: Sequence[str]) -> bool:
    """Return whether names only count from 0 or from 1."""
    return any({*names} == {*map(str, range(start, start + len(names)))} for start in (0, 1))


def topology_spec(recipe: Recipe, schedule: Schedule, *, is_given: bool) -> str:
    """Return the topology string to store in the recipe, inlining a file's or custom topology's edges if possible."""
    if not is_given and named.is_buildable(recipe.topology):
        return recipe.topology
    if schedule.static and schedule.at(0).link_weights is None:
        return named.to_inline_spec(schedule.at(0))
    if not is_given:
        return recipe.topology
    is_taken = schedule.static and parse_name(schedule.name) in named.NAMES
    return f"own {schedule.name}" if is_taken else schedule.name
