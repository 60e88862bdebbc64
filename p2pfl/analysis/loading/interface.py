"""Defines the interface through which the analysis reads a run's tables, peers and topology."""

from collections.abc import Hashable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from p2pfl.errors import DataError, TopologyError
from p2pfl.storage.run_layout import ROUNDS_FILE, TOPOLOGY_FILE
from p2pfl.telemetry.run_folder.machines import describe_shared_machines, read_machines
from p2pfl.types import Seat, seat_order

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.graphs.schedule import Schedule
    from p2pfl.recipe.recipe import Recipe
    from p2pfl.telemetry.run_folder.outcome import Outcome

_MAX_LABEL_LENGTH = 40


class Measured(Protocol):
    """A run that can be analyzed: the result of `load_run` or of `simulate`."""

    @property
    def recipe(self) -> "Recipe": ...
    @property
    def summary(self) -> Mapping[str, Any]: ...
    @property
    def outcome(self) -> "Outcome": ...
    @property
    def metrics(self) -> "pd.DataFrame": ...
    @property
    def edges(self) -> "pd.DataFrame": ...
    @property
    def partition(self) -> "pd.DataFrame": ...


def members(run: Measured) -> tuple[str, ...]:
    """Return the names of a run's peers in seat order, so that index i is node i of the topology.

    The order comes from the run's events. Without those, it is the order of the data partition table, or else the
    order of the names.
    """
    recorded_lists = member_lists(run)
    if recorded_lists:
        # The longest list sets the order. Peers that appear only in other lists follow it.
        longest = max(recorded_lists, key=len)
        names = list(longest)
        for member_list in recorded_lists:
            names.extend(member_list)
        return tuple(dict.fromkeys(names))  # keeps the first occurrence of each name

    try:
        partition_peers = tuple(dict.fromkeys(run.partition["peer"].astype(str)))
    except DataError:  # no partition table: the peers used their own local data
        partition_peers = ()
    reporting_peers = set(run.metrics["peer"].astype(str))
    if reporting_peers <= set(partition_peers):
        return partition_peers
    return tuple(sorted(reporting_peers, key=seat_order))


def unrecorded_members(run: Measured) -> tuple[str, ...]:
    """Return the members of a live run that have neither metrics nor a summary in its folders."""
    folder = getattr(run, "folder", None)
    if folder is None or is_simulated(run) or (folder / ROUNDS_FILE).exists():
        return ()
    writers = (part.summary.get("peer") for part in getattr(run, "parts", (run,)))
    recorded = {*map(str, run.metrics["peer"].unique()), *writers}
    return tuple(name for name in members(run) if name not in recorded)


def member_lists(run: Measured) -> list[tuple[str, ...]]:
    """Return the lists of members that a run's folder has recorded, ordered by the first round that used each."""
    if not hasattr(run, "folder"):
        return []
    from p2pfl.events import Started, ViewTaken

    changes = [event for event in getattr(run, "events", ()) if isinstance(event, Started | ViewTaken)]
    return [event.members for event in sorted(changes, key=lambda event: event.round)]


def sample_counts(run: Measured) -> "pd.DataFrame | None":
    """Return the number of training samples with shape [peers, labels], or None unless every peer has recorded its own.

    The rows are in seat order.
    """
    try:
        partition = run.partition
    except DataError:  # a peer was killed, or ran its own loop
        return None
    counts = partition.groupby(["peer", "label"])["count"].sum().unstack(fill_value=0)
    names = members(run)
    if is_simulated(run) and run.recipe.algorithm == "pooled":
        return counts
    if len(names) < peers_of(run) or not set(names) <= set(counts.index):
        return None
    return counts.loc[list(names)]


def schedule_of(run: Measured) -> "Schedule | None":
    """Return the topology schedule of a run, or None if it has none or its rounds cannot be rebuilt."""
    from p2pfl.graphs import named
    from p2pfl.graphs.schedule import Schedule
    from p2pfl.graphs.weighting import apply_mixing_method
    from p2pfl.recipe.topology_files import load_saved_topology, load_topology
    from p2pfl.specs import parse_name

    recipe, peers = run.recipe, peers_of(run)
    if not recipe.averages_models or recipe.participation < 1 or run.summary.get("is_adaptive"):
        return None

    problem = getattr(run, "problem", None)
    if problem is not None:  # an in-memory simulation, whose topology may have no name
        schedule: Schedule = problem.schedule
        return schedule

    saved_path = getattr(run, "folder", Path()) / TOPOLOGY_FILE
    try:
        if parse_name(recipe.topology) in named.NAMES:
            schedule = recipe.schedule(peers)
            depends_on_seats = schedule.reseat is not None and not is_simulated(run)
            seats = _recorded_seats(run) if depends_on_seats else ()
            return schedule.for_seats(seats) if len(seats) == peers else schedule
        if saved_path.is_file():
            return Schedule.from_topology(load_saved_topology(saved_path, peers))  # it includes the `mixing` weights
        if named.is_buildable(recipe.topology):
            return None  # analyzing a run must not import code named in its files
        return apply_mixing_method(Schedule.from_topology(load_topology(recipe.topology, peers)), recipe.mixing)
    except TopologyError:
        return None


def _recorded_seats(run: Measured) -> tuple[Seat, ...]:
    """Return the seats that a live run's events give for its members, in the order of `members`."""
    from p2pfl.events import Listening, PeerJoined

    events = getattr(run, "events", ())
    seat_by_name = {event.name: event.seat for event in events if isinstance(event, Listening | PeerJoined)}
    if not seat_by_name:
        return ()
    return tuple(seat_by_name[name] for name in members(run) if name in seat_by_name)


def is_simulated(run: Measured) -> bool:
    """Return whether a run was simulated, in which case its summary names a simulation engine."""
    return run.summary.get("engine") is not None


def is_on_lan(run: Measured) -> bool:
    """Return whether a run belongs to a sweep on the LAN."""
    return bool(read_machines(getattr(run, "folder", None), run.summary))


def shared_machines_note(runs: Iterable[Measured]) -> str:
    """Return the caveat on the wall-clock times of runs in which peers shared a machine, or an empty string."""
    live_runs = [run for run in runs if not is_simulated(run)]
    return describe_shared_machines(read_machines(None, run.summary) for run in live_runs)


def peers_of(run: Measured) -> int:
    """Return the number of peers that took part in a run, which the recipe of a live run does not record."""
    if run.recipe.algorithm == "pooled":  # a single model, trained on the data of this many peers
        return run.recipe.peers
    return int(run.summary.get("peers") or len(members(run)))


def topology_label(run: Measured) -> str:
    """Return a short display name for a run's topology, abbreviating an explicit edge list."""
    from p2pfl.graphs.named import is_generator_spec

    spec = run.recipe.topology
    if not run.recipe.averages_models:
        return run.recipe.algorithm
    if not is_generator_spec(spec) or len(spec) > _MAX_LABEL_LENGTH:
        summary_label = str(run.summary.get("topology", ""))
        if summary_label and not summary_label.startswith("graph:") and len(summary_label) <= _MAX_LABEL_LENGTH:
            return summary_label
        edges = spec.partition("edges=")[2].partition(",")[0]
        if not edges:
            return spec[-_MAX_LABEL_LENGTH:]
        return f"graph with {edges.count('/') + 1} edges"
    return spec


def seeds_of(run: Measured) -> tuple[int, ...]:
    """Return a run's seed, and the seeds of its data, initial weights and topology."""
    recipe = run.recipe
    return recipe.seed, recipe.seed_for("data"), recipe.seed_for("init"), recipe.seed_for("topology")


def repetition_of(run: Measured) -> Hashable:
    """Return what tells a run from the other repetitions of its settings: its seeds and its fold."""
    return *seeds_of(run), run.recipe.fold
