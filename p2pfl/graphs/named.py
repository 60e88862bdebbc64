"""Builds topologies and schedules from spec strings of the form `NAME[:key=value,…]`.

To add a topology, write a builder and register it in `_BUILDERS`. Its first parameter must be the number of nodes, and
all other parameters need annotations and defaults. Specs received from other peers are safe to build because nothing is
imported and no file is read. Custom topologies are functions registered in `plugins`.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from typing import Any

from p2pfl.command_lines import command_line
from p2pfl.errors import RecipeError, TopologyError
from p2pfl.graphs import builders, expander, random_graphs, schedules
from p2pfl.graphs.designed import stl_fw
from p2pfl.graphs.schedule import Schedule, cache_schedules
from p2pfl.graphs.topology import Topology, check_node_limit
from p2pfl.specs import convert_options, create_from_spec, parse, parse_name, plugins, spec_has_name
from p2pfl.specs.calling import seeded

_BUILDERS: Mapping[str, Callable[..., Topology | Schedule]] = {
    "ring": builders.ring,
    "chain": builders.chain,
    "star": builders.star,
    "complete": builders.complete,
    "grid": builders.grid,
    "torus": builders.torus,
    "hypercube": builders.hypercube,
    "exponential": builders.exponential,
    "exponential-symmetric": builders.exponential_symmetric,
    "random-regular": builders.random_regular,
    "erdos-renyi": random_graphs.erdos_renyi,
    "small-world": random_graphs.small_world,
    "barabasi-albert": random_graphs.barabasi_albert,
    "tree": builders.tree,
    "barbell": builders.barbell,
    "equi-static": random_graphs.equi_static,
    "expander": expander.expander,
    "one-peer-exponential": schedules.one_peer_exponential,
    "one-peer-hypercube": schedules.one_peer_hypercube,
    "base": schedules.base,
    "random-matching": schedules.random_matching,
    "epidemic-oracle": schedules.epidemic_oracle,
    "epidemic-local": schedules.epidemic_local,
    "equi-dynamic": schedules.equi_dynamic,
    "moshpit": schedules.moshpit,
    "cycle": schedules.cycle,
    "graph": builders.graph,
}
NAMES = tuple(_BUILDERS)
_DESIGNS: Mapping[str, Callable[..., Topology]] = {"stl-fw": stl_fw}  # their first parameter is `label_counts`
DESIGN_NAMES = tuple(_DESIGNS)
CLIENT_INPUTS = ("names", "sizes", "label_counts", "train")  # what a topology function can ask for in a simulation
ROUND_INPUTS = ("round", "models", "vectors", "losses", "memory")  # these make it adaptive
_SIZE_INPUTS = ("peers", "nodes", "n")  # the names of the number of peers


def build(spec: str | Topology | Schedule, nodes: int, round: int = 0, seed: int = 0) -> Topology:
    """Build the topology that a spec defines for one round. See `schedule` for the other arguments."""
    return schedule(spec, nodes, seed).at(round)


def schedule(spec: str | Topology | Schedule, nodes: int, seed: int = 0) -> Schedule:
    """Build the topology schedule (the communication graph of every round) that a spec describes.

    Args:
        spec: A string of the form `NAME` or `NAME:key=value,…`. For a `Topology` or `Schedule` object, only the number
            of nodes is checked.
        nodes: Number of nodes.
        seed: Random seed for random topologies whose spec has no `seed=` option.

    Raises:
        TopologyError: If the name, an option or a value is invalid, or the topology does not support this many nodes.
        UsageError: If the spec string is malformed.
    """
    if isinstance(spec, Schedule):
        return check_node_count(spec, nodes)
    if isinstance(spec, Topology):
        return Schedule.from_topology(check_node_count(spec, nodes))
    return _cached_schedule_builder(nodes)(spec, nodes, seed, plugins.revision())


def _build_schedule(spec: str, nodes: int, seed: int, revision: int = 0) -> Schedule:
    check_node_limit(nodes)
    check_needs_no_clients(spec)
    if is_custom(spec):
        parameters = plugins.function_parameters(spec)
        sizes = [name for name in _SIZE_INPUTS if parameters.get(name)] if "nodes" not in parameters else []
        arguments = {**dict.fromkeys(sizes[:1] or ["nodes"], nodes), "seed": seed}
        result = _build_custom_schedule(spec, nodes, seed, 0, arguments)
        if result.origin is not None:
            return result
        return replace(result, origin=(schedule, (spec, nodes, seed)), revision=revision)
    parsed = parse(spec)
    options = _builder_options(parsed.name)
    values = convert_options("topology", parsed, options, TopologyError)
    if "seed" in options:
        values.setdefault("seed", seed)
    built = _BUILDERS[parsed.name](nodes, **values)
    result = built if isinstance(built, Schedule) else Schedule.from_topology(built)
    return replace(result, origin=(schedule, (result.name, nodes)))  # the name includes all options and the seed


_cached_schedule_builder = cache_schedules(_build_schedule)


def requested_inputs(spec: str) -> list[str]:
    """Return what a topology needs to know about the clients or the round, from `CLIENT_INPUTS` and `ROUND_INPUTS`."""
    if parse_name(spec) in _DESIGNS:
        return ["label_counts"]
    parameters = plugins.function_parameters(spec) if is_custom(spec) else {}
    return [name for name in (*CLIENT_INPUTS, *ROUND_INPUTS) if parameters.get(name)]


def is_adaptive(spec: str) -> bool:
    """Return whether a topology is a function that chooses each round's graph from the state of the simulation."""
    return any(name in ROUND_INPUTS for name in requested_inputs(spec))


def check_needs_no_clients(spec: str) -> None:
    """Raise `TopologyError` if a topology cannot be built from the number of peers alone."""
    if is_adaptive(spec):
        raise TopologyError(f"topology {spec} adapts to the models of all peers, so it works only in a simulation.")
    if inputs := requested_inputs(spec):
        raise TopologyError(
            f"topology {spec} needs the {' and '.join(inputs).replace('_', ' ')} of all clients, which live peers "
            "never send. Save the graph with "
            f"{command_line('topology save', spec, 'graph.toml', '--clients', 'FILES')}, and use that file as the "
            "topology. To simulate or compare it, add --data or --clients."
        )


def schedule_for_clients(spec: str, nodes: int, seed: int, inputs: Mapping[str, Any], round: int = 0) -> Schedule:
    """Build a topology that has `requested_inputs`, given their values. Raises `TopologyError` as `schedule` does."""
    if not is_custom(spec):
        design = _DESIGNS[parse_name(spec)]
        return Schedule.from_topology(design(**inputs, **{"seed": seed, **parse_topology_options(spec)}))
    parameters = plugins.function_parameters(spec)
    usual = {**dict.fromkeys(_SIZE_INPUTS, nodes), "seed": seed}
    arguments = {**inputs, **{name: usual[name] for name in parameters if name in usual}}
    return _build_custom_schedule(spec, nodes, seed, round, arguments)


def with_seeded_draws(schedule: Schedule, seed: int) -> Schedule:
    """Return a custom schedule whose graph for a round depends on the global generators only through `seed`."""
    if schedule.origin is not None:  # built by p2pfl
        return schedule
    return replace(schedule, draw=partial(_draw_seeded, schedule.draw, seed))


def _draw_seeded(draw: Callable[[int], Topology], seed: int, round: int) -> Topology:
    with seeded("graph", round, seed=seed):
        return draw(round)


def _build_custom_schedule(spec: str, count: int, seed: int, round: int, arguments: Mapping[str, Any]) -> Schedule:
    """Call a user-defined topology function, and convert its result to a `Schedule` with `count` nodes."""
    offered = ("peers", "seed", *CLIENT_INPUTS, *ROUND_INPUTS)
    seeding = seeded("topology", round, seed=seed)
    try:
        built: Any = create_from_spec("topology", spec, {}, seeding=seeding, offered=offered, **arguments)
    except RecipeError as error:
        raise TopologyError(str(error)) from error
    if not isinstance(built, Topology | Schedule):
        try:
            built = _to_topology(built, spec, count)
        except TopologyError as error:
            message = str(error)
            raise TopologyError(message if spec in message else f"topology {spec}: {message}") from error
    if isinstance(built, Topology):
        return check_node_count(Schedule.from_topology(built), count)
    return check_node_count(with_seeded_draws(built, seed), count)


def _to_topology(built: Any, spec: str, nodes: int) -> Topology:
    """Convert a networkx graph, an edge list or a matrix to a `Topology`."""
    if hasattr(built, "is_directed"):
        return Topology.from_networkx(built, spec)
    if built is None or isinstance(built, str):
        raise TopologyError(
            f"the custom topology function returned a value of type {type(built).__name__}. It must return a "
            "p2pfl.Topology, a networkx graph, a list of edges or a matrix."
        )
    if nodes > 2 and isinstance(built, list | tuple | set) and all(isinstance(e, tuple) and len(e) == 2 for e in built):
        if any(isinstance(node, str) for edge in built for node in edge):
            import networkx as nx

            return Topology.from_networkx(nx.Graph(list(built)), spec)
        return Topology(spec, nodes, built)
    return Topology.from_matrix(built, spec)


def is_cycle(spec: str) -> bool:
    """Return whether a topology spec is a `cycle`, which lists the topologies of several rounds."""
    return spec_has_name(spec, "cycle")


def is_custom(spec: str) -> bool:
    """Return whether a topology spec refers to a user-defined function."""
    return parse_name(spec) not in (*NAMES, *_DESIGNS) and plugins.split_function_spec(spec) is not None


def ignores_seed(spec: str) -> bool:
    """Return whether a spec names a built-in topology that is not random or has its own seed.

    An edge list does not count, because a recipe stores a file's random graph in that form.
    """
    name = parse_name(spec)
    if name not in NAMES or name in ("graph", "cycle"):
        return False
    return "seed" not in _builder_options(name) or "seed" in parse(spec).options


def is_buildable(spec: str) -> bool:
    """Return whether a spec names a built-in or custom topology that `schedule` can build without reading a file."""
    return parse_name(spec) in (*NAMES, *_DESIGNS) or is_custom(spec)


def parse_topology_options(spec: str) -> dict[str, object]:
    """Parse and validate the options of a topology spec without building the topology.

    Raises:
        TopologyError: If the name or an option is unknown, or a value has the wrong type.
        UsageError: If the spec is not of the form `NAME` or `NAME:key=value,…`.
    """
    parsed = parse(spec)
    return convert_options("topology", parsed, _builder_options(parsed.name), TopologyError)


def to_inline_spec(topology: Topology | Schedule) -> str:
    """Serialize a topology as a spec string that lists its edges, for peers that do not have the topology file.

    `schedule` parses the result. Explicit weights are written at full precision. Self-weights are omitted because they
    follow from the other weights.

    Raises:
        TopologyError: If only some rounds are directed or drifting, or the schedule is resampled every round.
    """
    if isinstance(topology, Topology):
        return f"graph:{_format_rounds([topology])}"
    if topology.period is None:
        raise TopologyError(
            f"topology {topology.name!r} is resampled every round, so it cannot be written as an edge list. Specify "
            "it by name instead."
        )
    rounds = [topology.at(round) for round in range(topology.period)]
    if len({(round_topology.directed, round_topology.drifting) for round_topology in rounds}) > 1:
        raise TopologyError(
            f"topology {topology.name!r} cannot be written as an edge list because only some of its rounds are "
            "directed or allow the average to drift. Use directed edges in all rounds."
        )
    return f"{'graph' if topology.static else 'cycle'}:{_format_rounds(rounds)}"


def is_generator_spec(spec: str) -> bool:
    """Return whether a spec names a built-in or custom topology generator, rather than a file, object or edge list."""
    return is_buildable(spec) and parse_name(spec) != "graph"


def describe(name: str) -> str:
    """Return a one-line description of a built-in topology and its options.

    Defaults that depend on the number of nodes are omitted.
    """
    options = _builder_options(name).values()
    option_text = ", ".join(
        option.name if option.default is None else f"{option.name}={_format_value(option.default)}"
        for option in options
    )
    summary = (inspect.getdoc({**_BUILDERS, **_DESIGNS}[name]) or name).splitlines()[0]
    return f"{summary} Options: {option_text}." if option_text else summary


def check_node_count[TopologyOrSchedule: (Topology, Schedule)](
    topology: TopologyOrSchedule, nodes: int
) -> TopologyOrSchedule:
    """Return the topology or schedule unchanged, or raise `TopologyError` if it does not have `nodes` nodes."""
    if topology.nodes != nodes:
        raise TopologyError(
            f"topology {topology.name!r} has {topology.nodes} nodes, but the network has {nodes} peers. Use "
            f"{topology.nodes} peers, or choose a topology that supports any number of peers, such as 'ring'."
        )
    return topology


def unknown_topology_error(name: str, names: tuple[str, ...]) -> TopologyError:
    """Create the error for an unknown topology name, suggesting the closest valid name."""
    matches = get_close_matches(name.lower(), names, n=1)
    suggestion = f". Did you mean {matches[0]!r}?" if matches else "."
    return TopologyError(f"unknown topology {name!r}{suggestion} Available topologies: {', '.join(names)}.")


def _format_rounds(rounds: list[Topology]) -> str:
    first = rounds[0]
    edges = "|".join("/".join(_format_edges(topology)) or "-" for topology in rounds)
    return builders.format_graph_options(edges, first.directed, first.nodes, first.drifting)


def _format_edges(topology: Topology) -> Iterator[str]:
    weights = [topology.incoming_weights(node) for node in range(topology.nodes)]
    for i, j in topology.edges:
        if topology.link_weights is None:
            yield f"{i}-{j}"
        elif topology.directed or weights[j][i] == weights[i][j]:
            yield f"{i}-{j}:{weights[j][i]!r}"
        else:
            yield f"{i}-{j}:{weights[j][i]!r}:{weights[i][j]!r}"


def _format_value(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _builder_options(name: str) -> dict[str, inspect.Parameter]:
    builders = {**_BUILDERS, **_DESIGNS}
    if name not in builders:
        raise unknown_topology_error(name, tuple(builders))
    return dict(list(inspect.signature(builders[name]).parameters.items())[1:])  # skip `nodes` or `label_counts`
