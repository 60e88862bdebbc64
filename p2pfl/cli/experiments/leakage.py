"""`p2pfl topology leakage`: computes how much peers can infer about each other's values during averaging.

Plain gossip is compared with secure aggregation, in which a peer sees only the sum of its neighbors' values.
"""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.cli.experiments.topology import (
    MixingOption,
    PeersOption,
    PlotOption,
    SeedOption,
    TopologyArgument,
    check_plot_options,
    load_topology_schedule,
)
from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.errors import UsageError
from p2pfl.printable import pluralize

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

    from p2pfl.graphs.schedule import Schedule
    from p2pfl.privacy.leakage import LeakageResult

EXAMPLES = """Examples:

p2pfl topology leakage ring --peers 16 --rounds 8

p2pfl topology leakage random-regular:k=4 --peers 16 --rounds 20 --noise 2 --plot leakage.png"""

_MAX_ROUNDS = 1_000_000
_MAX_PEERS = 400


def command(
    name: TopologyArgument,
    peers: PeersOption = None,
    rounds: Annotated[
        int, typer.Option(min=1, max=_MAX_ROUNDS, help="Number of averaging rounds that an observing peer sees.")
    ] = 8,
    noise: Annotated[
        float | None,
        typer.Option(
            help="Standard deviation of the Gaussian noise that each peer adds to its value once, as a multiple of "
            "the sensitivity (the most that a value can change)."
        ),
    ] = None,
    delta: Annotated[
        float, typer.Option(help="Delta of the differential privacy guarantee. Used with --noise.")
    ] = 1e-5,
    mixing: MixingOption = "auto",
    seed: SeedOption = 0,
    plot: PlotOption = None,
    width: options.FigureWidth = None,
    json: options.Json = False,
) -> None:
    """Compute how much of each peer's value the other peers can recover from the messages they receive.

    The result is a worst case, because it assumes that peers only average fixed values. Training changes the values in
    every round.
    """
    if noise is not None and not noise > 0:
        raise UsageError(
            "--noise must be greater than 0. Use a value such as 2, or omit the flag if peers add no noise."
        )
    if not 0 < delta < 1:
        raise UsageError("--delta must be greater than 0 and less than 1. Use a value such as 1e-5.")
    check_plot_options(plot, width)
    from p2pfl.graphs.weighting import apply_mixing_method
    from p2pfl.privacy.leakage import compute_leakage as views

    nodes = peers or load_topology_schedule(name, peers, seed).nodes
    if nodes > _MAX_PEERS:
        raise UsageError(
            f"{nodes} peers are too many, because leakage is computed for all {nodes}² pairs. Use at most "
            f"{_MAX_PEERS} peers."
        )
    schedule = apply_mixing_method(load_topology_schedule(name, peers, seed), mixing)
    leakage_by_kind: dict[str, LeakageResult] = {}
    with printing.console(json=True).status("") as status:
        for kind in ("plain", "sums"):

            def report_progress(done: int, kind: str = kind) -> None:
                status.update(f"computing leakage ({kind}): peer {done} of {schedule.nodes} …")

            leakage_by_kind[kind] = views(schedule, rounds, sums=kind == "sums", progress=report_progress)
        if plot is not None:
            from p2pfl.analysis.plots import leakage, style

            with style.width(width):
                style.save(leakage.plot_leakage(leakage_by_kind["plain"], leakage_by_kind["sums"], schedule.name), plot)
    summary = _summarize_leakage(schedule, rounds, leakage_by_kind, noise, delta)
    if json:
        printing.print_json(summary)
        return
    _print_leakage(summary)
    if plot is not None:
        typer.echo(f"Saved the plot to {plot}")


def _summarize_leakage(
    schedule: "Schedule", rounds: int, leakage_by_kind: "dict[str, LeakageResult]", noise: float | None, delta: float
) -> dict[str, Any]:
    """Return each kind of leakage as JSON values, both per pair of peers and by the number of hops between them."""
    from p2pfl.privacy.leakage import pairwise_epsilon

    hops = _hop_distances(schedule, rounds)
    summary: dict[str, Any] = {"topology": schedule.name, "peers": schedule.nodes, "rounds": rounds}
    if noise is not None:
        summary |= {"noise": noise, "delta": delta, "local_epsilon": pairwise_epsilon(1.0, noise, delta)}
    is_reachable = hops > 0
    for kind, view in leakage_by_kind.items():
        summary[kind] = {
            "mean": view.mean.tolist(),
            "worst": view.worst.tolist(),
            "known": view.known.tolist(),
            "recovered": view.recovered.tolist(),
        }
        if noise is not None:
            epsilons = [pairwise_epsilon(float(fraction), noise, delta) for fraction in view.recovered[is_reachable]]
            summary[kind]["epsilon"] = {
                "mean": sum(epsilons) / len(epsilons) if epsilons else 0.0,
                "worst": max(epsilons, default=0.0),
            }

    summary["by_hops"] = []
    for distance in sorted({int(distance) for distance in hops[is_reachable]}):
        is_at_distance = hops == distance
        entry: dict[str, float] = {"hops": distance, "pairs": int(is_at_distance.sum())}
        for kind, view in leakage_by_kind.items():
            recovered = view.recovered[is_at_distance]
            entry[f"{kind}_mean"] = float(_mean(recovered))
            entry[f"{kind}_worst"] = float(_max(recovered))
        summary["by_hops"].append(entry)
    return summary


def _mean(values: "npt.NDArray[np.float64]") -> float:
    return float(values.mean())


def _max(values: "npt.NDArray[np.float64]") -> float:
    return float(values.max())


def _hop_distances(schedule: "Schedule", rounds: int) -> "npt.NDArray[np.int64]":
    """Return the shortest path lengths between all peers, as a matrix indexed by [observer, peer].

    Paths may use the links of any round. An entry is -1 if there is no path.
    """
    import numpy as np
    from scipy.sparse.csgraph import shortest_path

    adjacency = np.zeros((schedule.nodes, schedule.nodes))
    for round in range(1 if schedule.static else rounds):
        topology = schedule.at(round)
        for node in range(schedule.nodes):
            adjacency[node, list(topology.sources(node))] = 1
    distances = shortest_path(adjacency, unweighted=True)
    return np.asarray(np.where(np.isinf(distances), -1, distances), np.int64)


def _print_leakage(summary: dict[str, Any]) -> None:
    console = printing.console(json=False)
    column_keys = ("plain_mean", "plain_worst", "sums_mean", "sums_worst")
    rows = [
        (str(row["hops"]), str(row["pairs"]), *(f"{row[key]:.3f}" for key in column_keys)) for row in summary["by_hops"]
    ]
    heading = f"{summary['topology']}, {summary['peers']} peers"
    console.print(
        f"{heading}: fraction of another peer's value that a peer can recover in "
        f"{pluralize(summary['rounds'], 'round')}",
        soft_wrap=True,
    )
    titles = ("hops", "pairs", "plain, mean", "plain, worst", "sums, mean", "sums, worst")
    print_table(console, map(number_column, titles), rows)
    for kind, label in (("plain", "plain gossip"), ("sums", "neighborhood sums")):
        stats = summary[kind]
        exact_fraction = stats["known"][-1]
        exact_text = (
            "all values recovered exactly"
            if exact_fraction == 1
            else f"exact recovery for {100 * exact_fraction:.0f} % of peer pairs"
        )
        first, last = (
            f"worst case {stats['worst'][0]:.3f} after round 1",
            f"mean {stats['mean'][-1]:.3f} after the last round",
        )
        line = f"{label}: {first}, {last}, {exact_text}"
        if "epsilon" in stats:
            line += f"; epsilon {stats['epsilon']['mean']:.2f} on average, {stats['epsilon']['worst']:.2f} at worst"
        console.print(line, soft_wrap=True)
    if "noise" in summary:
        local_epsilon_text = f"epsilon {summary['local_epsilon']:.2f} at delta {summary['delta']:g}"
        console.print(f"for comparison, if every peer saw all noisy values: {local_epsilon_text}")
    console.print(
        "1 means that the value is recovered exactly. With plain gossip, a peer sees each neighbor's value. With "
        "sums (secure aggregation), it sees only their weighted sum. This worst case assumes that values never "
        "change and that observers store everything they receive.",
        style="dim",
    )
