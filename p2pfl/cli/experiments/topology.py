"""`p2pfl topology`: lists and plots network topologies, and predicts how fast peers reach consensus on them."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer
from rich.console import Console

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.tables import number_column, print_key_values, print_table, text_column
from p2pfl.errors import TopologyError, UsageError
from p2pfl.printable import pluralize

if TYPE_CHECKING:
    from p2pfl.graphs.noise import Estimate
    from p2pfl.graphs.prediction import Prediction
    from p2pfl.graphs.schedule import Schedule

EXAMPLES = """Examples:

p2pfl topology list

p2pfl topology show torus --peers 25 --plot torus.pdf

p2pfl topology compare ring torus exponential base:k=4 --peers 25

p2pfl topology save stl-fw:k=4 graph.toml --clients sites/ --target outcome

p2pfl topology measure runs/ --out network.toml

p2pfl topology leakage ring --peers 16"""

_NOT_COMPUTED = "not computed for this many peers"
_DEFAULT_PARAMETERS = 101_770  # parameter count of the default model, a 784-128-10 MLP

# Definitions of the technical terms that appear in result tables.
_LEGEND = {
    "consensus distance": "Mean squared distance of the peers' models from the average model, after the last round. 0 "
    "means that all models are identical. The neighbor distance shown by demo and start compares only neighbors, "
    "before averaging.",
    "training objective": "Loss of each peer's model on the training data of all peers, with weight decay.",
    "excess loss": "Loss on the training data of all peers, with weight decay, minus the lowest possible loss.",
    "degree": "Number of neighbors that send to a peer per round.",
    "spectral gap": "How fast averaging makes the models agree, from 0 (never) to 1 (in one round).",
    "neighborhood skew": "Distance between the label mix that a peer averages over and that of all peers, from 0 "
    "(equal) to 1. Lower is better.",
    "effective neighbors": "Number of peers over which gradient noise is effectively averaged. Higher is better. γ is "
    "the fraction of the noise that remains after a training step.",
    "noise floor": "Predicted mean squared distance of the models from their average, if every peer adds noise of "
    "variance 1 in every round. It depends only on the topology. Lower is better.",
    "s to consensus": "Seconds of rounds in which every peer waits for all neighbors, until the models are 1,000 "
    "times closer to their average. ≤ marks a time that depends on a limit for which only a lower bound is known.",
    "rounds to consensus": "Rounds of averaging until the models' distance from their average has fallen to 1 %, from "
    "the worst start. – means never or not computed.",
}

app = CommandApp(
    help="List, compare, plot and save network topologies without training a model.",
    epilog=EXAMPLES,
    no_args_is_help=True,
)

TopologyArgument = Annotated[
    str,
    typer.Argument(metavar="NAME", help="Topology name, such as ring, torus:rows=2, base:k=4 or petersen, or a file."),
]
PeersOption = Annotated[int | None, typer.Option(min=1, help="Number of peers. Not needed for a topology file.")]
MixingOption = Annotated[
    str, typer.Option(help="Mixing weights: auto, metropolis, max-degree, uniform, lazy, best-constant or finite-time.")
]
SeedOption = Annotated[
    int,
    typer.Option(
        min=0, help="Seed for Monte Carlo estimates, and for random topologies that do not set seed= themselves."
    ),
]
ParametersOption = Annotated[
    int | None,
    typer.Option(
        min=1, help=f"Number of model parameters, used to estimate traffic \\[default: {_DEFAULT_PARAMETERS:,}]."
    ),
]
DtypeOption = Annotated[
    Literal["float32", "float64"], typer.Option(help="Data type of the parameters (4 or 8 bytes each).")
]
ModelMbOption = Annotated[
    float | None, typer.Option(min=0, max=1e12, help="Model size in MB, as an alternative to --parameters.")
]
PlotOption = Annotated[Path | None, typer.Option(help="Save a plot to this .png, .svg or .pdf file.")]


@app.command("list", epilog="Example:\n\np2pfl topology list --json")
def list_(json: options.Json = False) -> None:
    """List the topologies that are generated for any number of peers, and the bundled topology files."""
    from p2pfl.graphs import named
    from p2pfl.recipe.topology_files import list_files, load_note, load_topology

    generated = [{"name": name, "what": named.describe(name)} for name in (*named.NAMES, *named.DESIGN_NAMES)]
    files = []
    for name in list_files():
        topology = load_topology(name, None)
        counts = {"peers": topology.nodes, "edges": len(topology.pairs)}
        files.append({"name": name, **counts, "note": load_note(name)})
    if json:
        printing.print_json({"topologies": generated, "files": files})
        return
    console = printing.console(json)
    print_table(
        console, ("generated topologies", text_column()), ((entry["name"], entry["what"]) for entry in generated)
    )
    console.print()
    columns = ("bundled files", number_column("peers"), number_column("edges"), text_column())
    print_table(console, columns, (tuple(map(str, file.values())) for file in files))


@app.command(
    epilog="Examples:\n\np2pfl topology show torus --peers 25\n\np2pfl topology show base:k=2 --peers 25 --json"
)
def show(
    name: TopologyArgument,
    peers: PeersOption = None,
    mixing: MixingOption = "auto",
    seed: SeedOption = 0,
    parameters: ParametersOption = None,
    dtype: DtypeOption = "float32",
    model_mb: ModelMbOption = None,
    plot: PlotOption = None,
    width: options.FigureWidth = None,
    json: options.Json = False,
) -> None:
    """Predict a topology's convergence speed, remaining disagreement between models, and traffic per round."""
    model_bytes = model_size_bytes(parameters, dtype, model_mb)
    check_plot_options(plot, width)
    with printing.console(json=True).status(f"computing {name} …"):
        prediction = predict_topologies([name], peers, mixing, seed)[0]
        summary = prediction_to_json(prediction, model_bytes) | {"mixing": mixing}
        if plot is not None:
            _save_plot(prediction, plot, width)
    if json:
        printing.print_json(summary)
    else:
        _print_prediction(summary, prediction, model_bytes, printing.console(json=False))
        if plot is not None:
            typer.echo(f"Saved the plot to {plot}")


@app.command(epilog="Example:\n\np2pfl topology plot random-regular:k=4 --peers 25 --width 180 network.pdf")
def plot(
    name: TopologyArgument,
    file: Annotated[Path, typer.Argument(help="Output file: .png, .svg or .pdf.")],
    peers: PeersOption = None,
    mixing: MixingOption = "auto",
    seed: SeedOption = 0,
    width: options.FigureWidth = None,
) -> None:
    """Plot the graph, mixing matrix and eigenvalues of a topology."""
    check_plot_options(file, width)
    with printing.console(json=True).status(f"drawing {name} …"):
        _save_plot(predict_topologies([name], peers, mixing, seed)[0], file, width)
    typer.echo(f"Saved the plot to {file}")


def prediction_to_json(prediction: "Prediction", model_bytes: int) -> dict[str, Any]:
    """Return the predicted properties of a topology as a dictionary for `--json`.

    None means "never" or "infinite", unless the key is listed under "left_out" as too expensive to compute. If the
    noise floor has no formula or exact solution, "noise_floor" is None and "noise_floor_estimate" contains a Monte
    Carlo estimate.
    """
    from p2pfl.graphs.links import diameter, finite_time_rounds
    from p2pfl.graphs.prediction import GAMMAS
    from p2pfl.graphs.slicing import link_bytes
    from p2pfl.graphs.weighting import supports_finite_time

    schedule = prediction.schedule
    links = prediction.links
    finite_rounds = finite_time_rounds(schedule.at(0)) if schedule.static else None
    floor = prediction.noise_floor
    exact_floor = None
    estimated_floor = None
    if floor is not None and floor.how == "monte carlo":
        estimated_floor = floor
    else:
        exact_floor = floor
    consensus = prediction.consensus_rounds
    neighbors = {gamma: prediction.effective_neighbors(gamma) for gamma in GAMMAS}
    summary: dict[str, Any] = {
        "name": schedule.name,
        "peers": schedule.nodes,
        "period": schedule.period,
        "directed": links.directed,
        "edges": _int_if_integral(links.edges),
        "degree": {"min": links.degree_min, "max": links.degree_max},
        "diameter": diameter(schedule),
        "doubly_stochastic": prediction.doubly_stochastic,
        "spectral_gap": prediction.spectral_gap,
        "singular_gap": prediction.singular_gap,
        "gaps_how": prediction.estimation_method,
        "mixing_time": prediction.mixing_time,
        "consensus_rounds": None if consensus is None else int(consensus.value),
        "consensus_rounds_how": _method_of(consensus),
        "contraction": _estimate_to_json(prediction.contraction),
        "effective_neighbors": {str(gamma): _value_of(estimate) for gamma, estimate in neighbors.items()},
        "effective_neighbors_how": _method_of(neighbors[GAMMAS[0]]),
        "noise_floor": _value_of(exact_floor),
        "noise_floor_how": _method_of(floor),
        "noise_floor_estimate": _estimate_to_json(estimated_floor),
        "exact_rounds": prediction.exact_rounds,
        "finite_time_rounds": finite_rounds,
        "finite_time_serves": finite_rounds is not None and supports_finite_time(schedule.at(0)),
        "model_bytes": model_bytes,
        "bytes_per_round": _int_if_integral(links.shares * link_bytes(schedule, model_bytes)),
        "busiest_peer_bytes_per_round": _int_if_integral(links.busiest * link_bytes(schedule, model_bytes)),
    }
    return summary | {"left_out": list(_skipped_metrics(summary, prediction.exact_unknown))}


def _skipped_metrics(summary: dict[str, Any], exact_unknown: bool) -> Iterable[str]:
    """Yield the names of the metrics that are None because computing them would take too long."""
    if summary["spectral_gap"] is None:
        yield "spectral_gap"
    if summary["singular_gap"] is None:
        yield "singular_gap"
    never_converges = summary["spectral_gap"] is not None and summary["spectral_gap"] <= 1e-12
    if summary["noise_floor_how"] is None and not never_converges:
        yield "noise_floor"
    if summary["effective_neighbors"]["0.9"] is None:
        yield "effective_neighbors"
    if summary["diameter"] is None and summary["period"] and not never_converges:
        yield "diameter"
    if summary["consensus_rounds"] is None and not never_converges:
        yield "consensus_rounds"
    if exact_unknown:
        yield "exact_rounds"
    if (
        summary["finite_time_rounds"] is None
        and summary["period"] == 1
        and not summary["directed"]
        and not never_converges
    ):
        yield "finite_time_rounds"


def predict_topologies(
    names: Sequence[str], peers: int | None, mixing: str, seed: int, default_peers: int = 0
) -> "list[Prediction]":
    """Predict the properties of the named topologies, which are generated (such as ring) or read from files.

    Without `peers`, generated topologies take the size of the topology files, or `default_peers` if there are none.
    """
    from p2pfl.graphs.prediction import predict
    from p2pfl.graphs.weighting import apply_mixing_method
    from p2pfl.recipe.size_limits import check_topology_size

    for name in filter(_is_generated, names):
        check_topology_size(name, peers or default_peers or 1, for_prediction=True)

    file_schedules: dict[str, Schedule] = {}
    if not peers:
        file_schedules = {name: load_topology_schedule(name, None, seed) for name in names if not _is_generated(name)}
    file_sizes = {schedule.nodes for schedule in file_schedules.values()}
    if len(file_sizes) == 1:
        peers = file_sizes.pop()
    if not peers:
        peers = default_peers if default_peers and not file_sizes else None

    schedules = []
    for name in names:
        schedule = file_schedules.get(name) or load_topology_schedule(name, peers, seed)
        schedules.append(apply_mixing_method(schedule, mixing))
    return predict(schedules, seed)


def load_topology_schedule(name: str, peers: int | None, seed: int) -> "Schedule":
    """Load a topology schedule by name or from a file.

    Raises:
        TopologyError: The topology cannot be loaded, or it needs a number of peers and `peers` is None.
    """
    from p2pfl.recipe.topology_files import load_schedule

    if peers is None and _is_generated(name):
        raise TopologyError(f"topology {name!r} needs a number of peers. Add it, for example --peers 16.")
    return load_schedule(name, peers, seed)


def _is_generated(name: str) -> bool:
    """Return whether a topology is generated for any number of peers, rather than loaded from a fixed-size file."""
    from p2pfl.graphs.named import DESIGN_NAMES, NAMES
    from p2pfl.specs import plugins

    built_in, _, arguments = name.partition(":")
    return plugins.split_function_spec(name) is not None or (
        built_in.strip() in (*NAMES, *DESIGN_NAMES) and "files=" not in arguments
    )


def model_size_bytes(parameters: int | None, dtype: str, model_mb: float | None) -> int:
    if parameters is not None and model_mb is not None:
        raise UsageError("--parameters and --model-mb both set the model size. Use only one of them.")
    if model_mb is not None:
        return round(model_mb * 1e6)
    bytes_per_parameter = 8 if dtype == "float64" else 4
    parameter_count = parameters or _DEFAULT_PARAMETERS
    return bytes_per_parameter * parameter_count


def check_plot_options(file: Path | None, width: float | None) -> None:
    """Raise `UsageError` if the file extension or width requested for a plot is invalid."""
    if file is None:
        if width is not None:
            raise UsageError("--width sets the width of a plot, but no plot was requested. Add --plot FILE.")
        return
    from p2pfl.analysis.plots.style import FORMATS, check_width

    check_width(width)
    if file.suffix.removeprefix(".").lower() not in FORMATS:
        raise UsageError(
            f"cannot save a plot as {file.name!r}: unsupported format. Use one of the extensions "
            f".{', .'.join(FORMATS)}."
        )


def _save_plot(prediction: "Prediction", file: Path, width: float | None) -> None:
    from p2pfl.analysis.plots import style, topologies

    with style.width(width):
        style.save(topologies.plot_topology(prediction), file)


def _print_prediction(summary: dict[str, Any], prediction: "Prediction", model_bytes: int, console: Console) -> None:
    period = summary["period"]
    period_text = {1: "", None: ", new random graph in each round"}.get(period, f", repeats after {period} rounds")
    console.print(f"{summary['name']}: {pluralize(summary['peers'], 'peer')}{period_text}", style="bold")
    rows = _graph_rows(summary) | _consensus_rows(summary, prediction)
    busiest = printing.format_bytes(round(summary["busiest_peer_bytes_per_round"]))
    cost = f"{printing.format_bytes(round(summary['bytes_per_round']))} in total, {busiest} from the busiest peer"
    rows["traffic per round"] = f"{cost} (model: {printing.format_bytes(model_bytes)})"
    print_key_values(console, rows.items())
    print_legend(console, rows)
    if not prediction.doubly_stochastic:
        from p2pfl.graphs.weighting import drift_warning

        console.print(
            f"The mixing matrix is not doubly stochastic: {drift_warning(prediction.schedule)}.", style="yellow"
        )
    if summary["left_out"]:
        console.print(
            f"Not computed, because it would take minutes at this size: {', '.join(summary['left_out'])}", style="dim"
        )


def _graph_rows(summary: dict[str, Any]) -> dict[str, str]:
    period = summary["period"]
    rows: dict[str, str] = {}
    per_round = "" if period == 1 else " per round"
    edge_label = "directed edges" if summary["directed"] else "edges"
    rows[edge_label + per_round] = f"{format_number(summary['edges'])}{'' if period else ', mean of 40 rounds'}"
    rows["degree"] = f"{format_range(summary['degree'])} senders per peer per round"
    if period:
        diameter_note = "" if period == 1 else ", using the edges of all rounds"
        rows["diameter"] = f"{format_number(summary['diameter'])}{diameter_note}"
    return rows


def _consensus_rows(summary: dict[str, Any], prediction: "Prediction") -> dict[str, str]:
    """Return the rows that show how fast and how closely the peers reach consensus."""
    from p2pfl.graphs.named import is_generator_spec

    rows: dict[str, str] = {}
    spectral_gap = format_number(summary["spectral_gap"])
    if summary["gaps_how"] == "monte carlo":
        rows["spectral gap"] = f"{spectral_gap}, estimated from the mean squared contraction"
        bound = ""
    else:
        singular_gap = format_number(summary["singular_gap"])
        rows["spectral gap"] = f"{spectral_gap} from eigenvalues, {singular_gap} from singular values"
        bound = "at most "
    if summary["contraction"]:
        rows["contraction"] = (
            f"{bound}{_format_estimate(summary['contraction'])} of the models' squared distance from their average "
            "remains after one round"
        )
    rows["mixing time"] = _describe_mixing_time(summary)
    if summary["mixing"] != "auto":
        rows["mixing"] = summary["mixing"]
    elif not is_generator_spec(summary["name"]) and prediction.schedule.at(0).link_weights is not None:
        rows["mixing"] = "link weights defined by the topology"
    neighbors = summary["effective_neighbors"]
    rows["effective neighbors"] = ", ".join(
        f"{format_number(value)} at γ={gamma}" for gamma, value in neighbors.items()
    )
    if summary["effective_neighbors_how"] == "monte carlo":
        rows["effective neighbors"] += " (Monte Carlo estimate)"
    rows["noise floor"] = _describe_noise_floor(summary)
    rows["exact consensus"] = _describe_exact_consensus(summary)
    return rows


def _describe_mixing_time(summary: dict[str, Any]) -> str:
    if summary["mixing_time"] is not None:
        return f"{summary['mixing_time']:,} rounds until the models are 1,000 times closer to their average"
    return _NOT_COMPUTED if "spectral_gap" in summary["left_out"] else "never"


def _describe_exact_consensus(summary: dict[str, Any]) -> str:
    if summary["exact_rounds"] is not None:
        return f"after {pluralize(summary['exact_rounds'], 'round')}"
    text = _NOT_COMPUTED if "exact_rounds" in summary["left_out"] else "never"
    if summary["finite_time_serves"]:
        text += f" (after {summary['finite_time_rounds']} with --mixing finite-time)"
    return text


def print_legend(console: Console, labels: Iterable[object]) -> None:
    """Print a definition of each technical term that occurs in the row or column labels of a table."""
    text = "\n".join(map(str, labels)).lower()
    definitions = [(term, definition) for term, definition in _LEGEND.items() if re.search(rf"\b{term}\b", text)]
    if definitions:
        console.print()
    for term, definition in definitions:
        printing.print_prose(console, f"{term}: {definition}")


def _describe_noise_floor(summary: dict[str, Any]) -> str:
    method = summary["noise_floor_how"]
    if method == "monte carlo":
        return f"{_format_estimate(summary['noise_floor_estimate'])} (Monte Carlo estimate)"
    if method is None:
        return "–" if "noise_floor" in summary["left_out"] else "infinite: the peers never reach consensus"
    return f"{format_number(summary['noise_floor'])} {'(closed form)' if method == 'formula' else '(solved exactly)'}"


def format_noise_floor(summary: dict[str, Any]) -> str:
    estimate = summary["noise_floor_estimate"]
    return f"~{format_number(estimate['value'], 3)}" if estimate else format_number(summary["noise_floor"], 3)


def _format_estimate(estimate: dict[str, float]) -> str:
    error = estimate["standard_error"]
    return format_number(estimate["value"]) + (f" ± {error:.1g}" if error > 1e-12 else "")


def _value_of(estimate: "Estimate | None") -> float | None:
    return None if estimate is None else estimate.value


def _method_of(estimate: "Estimate | None") -> str | None:
    return None if estimate is None else estimate.how


def _estimate_to_json(estimate: "Estimate | None") -> dict[str, float] | None:
    return {"value": estimate.value, "standard_error": estimate.standard_error} if estimate else None


def format_range(degree: dict[str, int]) -> str:
    return f"{degree['min']}" if degree["min"] == degree["max"] else f"{degree['min']}–{degree['max']}"


def format_number(value: float | None, digits: int = 4) -> str:
    if value is None:
        return "–"
    if isinstance(value, int) or abs(value) >= 1000:
        return f"{value:,.0f}"
    return "0" if abs(value) < 1e-12 else f"{value:.{digits}g}"


def _int_if_integral(value: float) -> float:
    """Convert a float to an int if it has no fractional part, and return it unchanged otherwise."""
    return int(value) if float(value).is_integer() else value
