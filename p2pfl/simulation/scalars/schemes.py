"""Defines schemes for averaging one number per peer, as functions on arrays of shape [restarts, peers].

Each restart (independent repetition) uses only its own random generator, so its results do not depend on the other
restarts in the batch. A peer that fails in a round skips that round and keeps its value.
"""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
from scipy.sparse import csr_array

from p2pfl.errors import UsageError
from p2pfl.graphs.mixing import mixing_csr, push_sum_csr
from p2pfl.graphs.schedule import Schedule, cache_per_topology
from p2pfl.specs import ParsedSpec, parse

Floats: TypeAlias = npt.NDArray[np.float64]  # shape [restarts, peers]
Ints: TypeAlias = npt.NDArray[np.int64]
Alive: TypeAlias = npt.NDArray[np.bool_]  # shape [restarts, peers], true for peers that take part in the round
Generators: TypeAlias = Sequence[np.random.Generator]  # one generator per restart
State: TypeAlias = Mapping[str, npt.NDArray[np.generic]]  # named arrays of shape [restarts, peers]

_MAX_DIMS = 64  # cell indices of a grid with more axes would overflow 64 bits
_MAX_CELLS = 1 << 27  # limit on the grid size, because a permutation of all cells is drawn


@dataclass(frozen=True)
class AveragingScheme:
    """A distributed averaging scheme, defined by functions that initialize, advance and read its state.

    Attributes:
        name: The spec string, with all options written out.
        init: A function that returns the initial state for the given values.
        step: A function that returns the state after a zero-based round. Its `alive` argument is None if no peer fails.
        estimate: A function that returns each peer's estimate of the average.
    """

    name: str
    init: Callable[[Floats, Generators], State]
    step: Callable[[State, int, Alive | None, Generators], State]
    estimate: Callable[[State], Floats]


def gossip(schedule: Schedule) -> AveragingScheme:
    """Return the gossip scheme, in which each peer takes a weighted average of its own and its neighbors' values.

    A peer adds the weight of a failed neighbor to its own weight.
    """
    matrix_at = cache_per_topology(schedule, mixing_csr)

    def step(state: State, round: int, alive: Alive | None, _: Generators) -> State:
        matrix, values = matrix_at(round), _values(state)
        if alive is None:
            return {"x": _multiply_rows(matrix, values)}
        alive_weight = _multiply_rows(matrix, alive.astype(np.float64))  # total weight of the peers that did not fail
        mixed = _multiply_rows(matrix, np.where(alive, values, 0.0)) + (1 - alive_weight) * values
        return {"x": np.where(alive, mixed, values)}

    return AveragingScheme("gossip", _initial_state, step, _values)


def push_sum(schedule: Schedule) -> AveragingScheme:
    """Return the push-sum scheme, in which each peer estimates the average as the ratio of a sum and a weight.

    In each round, a peer splits its sum x and its weight w evenly among itself and its out-neighbors. The scheme is
    correct on any strongly connected directed graph. Σx and Σw = n are conserved, because a sender keeps the portion
    intended for a failed peer.

    Source: Kempe, Dobra and Gehrke, "Gossip-based computation of aggregate information", 2003, section 2; on graphs,
    Nedić and Olshevsky, "Distributed optimization over time-varying directed graphs", 2015, section 2.
    """
    matrix_at = cache_per_topology(schedule, push_sum_csr)
    transposed_at = cache_per_topology(schedule, lambda topology: csr_array(push_sum_csr(topology).T))

    def step(state: State, round: int, alive: Alive | None, _: Generators) -> State:
        matrix = matrix_at(round)
        x, w = _values(state), np.asarray(state["w"], dtype=np.float64)
        if alive is None:
            return {"x": _multiply_rows(matrix, x), "w": _multiply_rows(matrix, w)}
        retained_fraction = np.where(alive, 1 - _multiply_rows(transposed_at(round), alive.astype(np.float64)), 1.0)

        def push(amounts: Floats) -> Floats:
            return (
                np.where(alive, _multiply_rows(matrix, np.where(alive, amounts, 0.0)), 0.0)
                + retained_fraction * amounts
            )

        return {"x": push(x), "w": push(w)}

    def read(state: State) -> Floats:
        return _values(state) / np.asarray(state["w"], dtype=np.float64)

    return AveragingScheme("push-sum", lambda values, _: {"x": values, "w": np.ones_like(values)}, step, read)


def groups(peers: int, size: int = 32) -> AveragingScheme:
    """Return the scheme that averages exactly within random groups of `size` peers in each round.

    Failed peers are excluded, and leftover peers are distributed among the groups.

    Source: Ryabinin et al., "Moshpit SGD", 2021, section 4.1, the baseline of random groups.
    """
    if size < 2:
        raise UsageError(f"groups:size={size} is too small for averaging. Use a size of at least 2.")

    def step(state: State, _: int, alive: Alive | None, generators: Generators) -> State:
        """Shuffle the peers of each restart, cut them into groups, and give each peer the mean of its group."""
        values = _values(state)  # [restarts, peers]
        num_peers = values.shape[1]
        keys = np.stack([rng.random(num_peers) for rng in generators])
        num_alive = np.full(len(values), num_peers) if alive is None else alive.sum(axis=1)
        if alive is not None:
            keys[~alive] = np.inf  # sort failed peers last
        order = keys.argsort(axis=1)

        # Consecutive positions form full groups. The leftover positions join these groups in turn.
        num_groups = np.maximum(1, num_alive // size)[:, None]
        position = np.arange(num_peers)[None]
        num_grouped = num_groups * size
        group_by_position = np.where(position < num_grouped, position // size, (position - num_grouped) % num_groups)
        group = np.empty_like(group_by_position)
        np.put_along_axis(group, order, group_by_position, axis=1)
        return {"x": _group_means(values, group, alive, num_peers // size + 1)}

    return AveragingScheme(f"groups:size={size}", _initial_state, step, _values)


def moshpit(peers: int, size: int | None = None, dims: int = 2) -> AveragingScheme:
    """Return the Moshpit scheme, which places peers on a random grid and averages along one axis per round.

    The grid has `size`^`dims` cells, and round t averages exactly along axis t mod `dims`. On a full grid, the average
    is exact after `dims` rounds. Empty cells and failed peers are excluded from the mean of their line.

    Args:
        peers: The number of peers, which must not exceed the number of cells.
        size: The length of each axis. Defaults to the smallest length that fits all peers.
        dims: The number of axes. More axes give smaller groups but require more rounds.

    Source: Ryabinin et al., "Moshpit SGD", 2021, section 3.2.
    """
    if not 1 <= dims <= _MAX_DIMS:
        raise UsageError(f"moshpit:dims={dims} is invalid: dims must be between 1 and {_MAX_DIMS}")
    if size is None:
        size = max(2, round(peers ** (1 / dims)) - 1)
        while size**dims < peers:
            size += 1
    if not peers <= size**dims <= _MAX_CELLS:
        raise UsageError(
            f"a moshpit grid of {size}^{dims} cells cannot be used for {peers} peers. Set size so that size^dims is "
            f"between {peers} and {_MAX_CELLS}."
        )
    cells = size**dims
    lines = cells // size

    def init(values: Floats, generators: Generators) -> State:
        return {"x": values, "cell": np.stack([rng.permutation(cells)[:peers] for rng in generators])}

    def step(state: State, round: int, alive: Alive | None, _: Generators) -> State:
        cell = np.asarray(state["cell"], dtype=np.int64)
        stride = size ** (dims - 1 - round % dims)  # stride of this round's axis
        line = cell // (stride * size) * stride + cell % stride
        return {"x": _group_means(_values(state), line, alive, lines), "cell": cell}

    return AveragingScheme(f"moshpit:size={size},dims={dims}", init, step, _values)


def all_reduce() -> AveragingScheme:
    """Return the all-reduce scheme, which gives every peer the exact average in any round in which no peer fails."""

    def step(state: State, _: int, alive: Alive | None, __: Generators) -> State:
        values = _values(state)
        all_alive = np.True_ if alive is None else alive.all(axis=1, keepdims=True)
        return {"x": np.where(all_alive, values.mean(axis=1, keepdims=True), values)}

    return AveragingScheme("all-reduce", _initial_state, step, _values)


_TOPOLOGY_SCHEMES: Mapping[str, Callable[[Schedule], AveragingScheme]] = {"gossip": gossip, "push-sum": push_sum}
_TOPOLOGY_FREE_SCHEMES: Mapping[str, Callable[..., AveragingScheme]] = {
    "groups": groups,
    "moshpit": moshpit,
    "all-reduce": lambda peers: all_reduce(),
}
NAMES = (*_TOPOLOGY_SCHEMES, *_TOPOLOGY_FREE_SCHEMES)


def needs_topology(spec: str) -> bool:
    """Return whether an averaging scheme requires a topology, or raise `UsageError` if the scheme is unknown."""
    return _parse_scheme_spec(spec).name in _TOPOLOGY_SCHEMES


def build_scheme(spec: str, peers: int, schedule: Schedule | None) -> AveragingScheme:
    """Build an averaging scheme from a spec of the form `NAME[:key=value,…]`.

    Args:
        spec: One of `NAMES`, with options for the corresponding function.
        schedule: The topology schedule for gossip and push-sum. Other schemes ignore it.

    Raises:
        UsageError: The scheme or an option is unknown, or an option has an invalid value.
    """
    parsed = _parse_scheme_spec(spec)
    if parsed.name in _TOPOLOGY_SCHEMES:
        if parsed.options:
            raise UsageError(
                f"scheme {parsed.name} takes no options. Use the topology to control which peers communicate."
            )
        if schedule is None:
            raise UsageError(f"scheme {parsed.name} requires a topology, such as 'ring'")
        return _TOPOLOGY_SCHEMES[parsed.name](schedule)
    build = _TOPOLOGY_FREE_SCHEMES[parsed.name]
    options = list(inspect.signature(build).parameters)[1:]
    values: dict[str, int] = {}
    for key, text in parsed.options.items():
        if key not in options:
            hint = f"Valid options: {', '.join(options)}." if options else "It takes no options."
            raise UsageError(f"scheme {parsed.name!r} has no option {key!r}. {hint}")
        try:
            values[key] = msgspec.convert(text, int, strict=False)
        except msgspec.ValidationError as error:
            raise UsageError(f"option {key!r} of scheme {parsed.name!r} must be an integer, got {text!r}") from error
        if values[key] > sys.maxsize:
            raise UsageError(f"option {key!r} of scheme {parsed.name!r} must be at most {sys.maxsize}")
    return build(peers, **values)


def _parse_scheme_spec(spec: str) -> ParsedSpec:
    parsed = parse(spec)
    if parsed.name not in NAMES:
        raise UsageError(f"unknown averaging scheme {parsed.name!r}. Choose from: {', '.join(NAMES)}.")
    return parsed


def _values(state: State) -> Floats:
    return np.asarray(state["x"], dtype=np.float64)


def _initial_state(values: Floats, _: Generators) -> State:
    return {"x": values}


def _multiply_rows(matrix: csr_array, values: Floats) -> Floats:
    """Multiply `matrix` with each row of `values`."""
    if len(values) == 1:
        return np.asarray(matrix @ values[0], dtype=np.float64)[None]
    return np.ascontiguousarray((matrix @ np.ascontiguousarray(values.T)).T, dtype=np.float64)


def _group_means(values: Floats, group: Ints, alive: Alive | None, groups: int) -> Floats:
    """Replace the value of each non-failed peer with its group's mean. Group indices start at 0 in every restart."""
    flat_groups = (group + groups * np.arange(len(values))[:, None]).ravel()
    flat_values = values.ravel()
    if alive is not None:
        flat_groups, flat_values = flat_groups[alive.ravel()], flat_values[alive.ravel()]
    sizes = np.bincount(flat_groups, minlength=groups * len(values))
    means = np.bincount(flat_groups, flat_values, minlength=groups * len(values)) / np.maximum(1, sizes)
    mixed = values.copy()
    mixed[np.ones_like(values, dtype=np.bool_) if alive is None else alive] = means[flat_groups]
    return mixed
