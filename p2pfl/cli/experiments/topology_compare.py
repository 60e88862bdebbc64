"""`p2pfl topology compare`: ranks topologies by their predicted noise floor, or recommends settings for a dataset."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.cli.experiments.recommendation import (
    RECOMMENDATION_PANEL,
    NetworkBudget,
    recommendation_option,
    run_recommendation,
)
from p2pfl.cli.experiments.topology import (
    DtypeOption,
    MixingOption,
    ModelMbOption,
    ParametersOption,
    PeersOption,
    PlotOption,
    SeedOption,
    check_plot_options,
    format_noise_floor,
    format_number,
    format_range,
    model_size_bytes,
    predict_topologies,
    prediction_to_json,
    print_legend,
)
from p2pfl.cli.experiments.topology_save import schedules_for_clients
from p2pfl.cli.experiments.topology_times import TIME_TITLES, NetworkOptions, format_times, predict_times
from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import split_alternatives
from p2pfl.cli.options.recipe_flags import Settings, setting_option, with_settings
from p2pfl.cli.options.table_options import suggest_table_options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.errors import UsageError
from p2pfl.printable import printable
from p2pfl.recipe.read_options import read_options
from p2pfl.simulation.network.file import read_network_file
from p2pfl.types import Setting

if TYPE_CHECKING:
    from p2pfl.graphs.prediction import Prediction

EXAMPLES = """Examples:

p2pfl topology compare ring torus exponential base:k=4 epidemic-oracle --peers 25

p2pfl topology compare ring star complete one-peer-exponential --peers 8 --upload-limit 2.5 --model-mb 10

p2pfl topology compare ring complete one-peer-exponential --network-file network.toml

p2pfl topology compare --data digits --peers 16 --alpha 0.1

p2pfl topology compare stl-fw:k=4 random-regular:k=4 --data digits --peers 20 --split shards --limit 0

p2pfl topology compare ring torus --data digits --peers 16 --bandwidth 1 --latency .05 --seconds 60"""


@with_settings("topology compare")
def command(
    *,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME",
            help="Two or more topologies to compare. With --data, the candidates to choose from.",
            show_default=False,
        ),
    ] = None,
    peers: PeersOption = None,
    mixing: MixingOption = "auto",
    seed: SeedOption = 0,
    parameters: ParametersOption = None,
    dtype: DtypeOption = "float32",
    model_mb: ModelMbOption = None,
    plot: PlotOption = None,
    width: options.FigureWidth = None,
    upload_limit: Annotated[str | None, setting_option("upload_limit")] = None,
    download_limit: Annotated[str | None, setting_option("download_limit")] = None,
    network_file: Annotated[str | None, setting_option("network_file")] = None,
    step_s: Annotated[str | None, setting_option("step_s", visible=False)] = None,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Run short trials on this dataset (a name or file, as for p2pfl simulate) and recommend a topology, "
            "algorithm, compressor and learning rate.",
            rich_help_panel=RECOMMENDATION_PANEL,
        ),
    ] = None,
    alpha: Annotated[float | None, recommendation_option("alpha")] = None,
    model: Annotated[str | None, recommendation_option("model")] = None,
    rounds: Annotated[int | None, recommendation_option("rounds")] = None,
    seconds: Annotated[
        float | None,
        typer.Option(
            help="Time budget for training, in seconds, at the given --bandwidth and --latency. Training runs as "
            "many rounds as fit, up to --rounds if that is set.",
            rich_help_panel=RECOMMENDATION_PANEL,
        ),
    ] = None,
    bandwidth: Annotated[
        float,
        typer.Option(
            min=0,
            help="Total upload bandwidth of each peer in MB/s, not per link as in `p2pfl simulate`. 0 means unlimited.",
            rich_help_panel=RECOMMENDATION_PANEL,
        ),
    ] = 0.0,
    latency: Annotated[
        float, typer.Option(min=0, help="Latency of a message, in seconds.", rich_help_panel=RECOMMENDATION_PANEL)
    ] = 0.0,
    limit: Annotated[
        float,
        typer.Option(help="Time limit for the trials, in seconds. 0 skips them.", rich_help_panel=RECOMMENDATION_PANEL),
    ] = 60.0,
    settings: Settings,
    split: Annotated[str | None, recommendation_option("split", hidden=True)] = None,
    steps: Annotated[int | None, recommendation_option("steps", hidden=True)] = None,
    epochs: Annotated[int | None, recommendation_option("epochs", hidden=True)] = None,
    batch_size: Annotated[int | None, recommendation_option("batch_size", hidden=True)] = None,
    optimizer: Annotated[str | None, recommendation_option("optimizer", hidden=True)] = None,
    compressor: Annotated[str | None, recommendation_option("compressor", hidden=True)] = None,
    json: options.Json = False,
) -> None:
    """Rank topologies by their predicted training quality or time, or recommend training settings for a dataset."""
    names = [name for text in names or () for name in split_alternatives(text)]
    provided = _given_options(
        alpha=alpha,
        model=model,
        rounds=rounds,
        **settings,
        split=split,
        steps=steps,
        epochs=epochs,
        batch_size=batch_size,
        optimizer=optimizer,
        compressor=compressor,
    )
    limits = _given_options(
        upload_limit=upload_limit, download_limit=download_limit, network_file=network_file, step_s=step_s
    )
    budget = NetworkBudget(seconds, bandwidth, latency)

    # With data, compare the topologies on it, and recommend settings from short trials.
    if data is not None or "clients" in provided:
        has_size_option = parameters or model_mb or dtype != "float32"
        has_plot_option = plot or width is not None
        if has_size_option or has_plot_option:
            raise UsageError(
                "--parameters, --dtype, --model-mb, --width and --plot cannot be combined with --data or --clients. "
                "Remove these options. To plot a designed graph, save it with p2pfl topology save."
            )
        provided |= _given_options(data=data, seed=seed, **limits, peers=peers or None)
        if mixing != "auto":
            provided["mixing"] = mixing
        report: dict[str, Any] = {}
        if names:
            report["topologies"] = _compare_on_data(names, provided, json)
        if limit or not names:
            report |= run_recommendation(provided, names, budget, limit, json)
        if json:
            printing.print_json(report)
        return

    # Without data, rank the topologies by their predicted properties.
    _reject_trial_options(provided, budget, has_limits=bool(limits))
    if not names:
        raise UsageError(
            "no topologies were specified. Name two or more, such as ring torus, or add --data to get a "
            "recommendation for a dataset."
        )
    network = NetworkOptions(seed, latency, steps or 0, **limits) if limits else None
    file = read_network_file(network_file or "")
    if not parameters and model_mb is None:
        model_mb = file.model_mb
    model_bytes = model_size_bytes(parameters, dtype, model_mb)
    check_plot_options(plot, width)
    with printing.console(json=True).status(f"computing {', '.join(names)} …"):
        ranked = predict_topologies(names, peers, mixing, seed, len(file.names))
        rows = [{**prediction_to_json(prediction, model_bytes), "mixing": mixing} for prediction in ranked]
        if plot is not None:
            from p2pfl.analysis.plots import style, topologies

            with style.width(width):
                style.save(topologies.plot_topology_comparison(ranked, [row["bytes_per_round"] for row in rows]), plot)
        if network is not None:
            for row, prediction in zip(rows, ranked, strict=True):
                row.update(predict_times(prediction, network, model_bytes))
            rows.sort(key=lambda row: (row["consensus_s"] is None, row["consensus_s"]))
    if json:
        printing.print_json({"topologies": rows})
        return
    _print_ranking(rows, ranked, model_bytes)
    if plot is not None:
        typer.echo(f"Saved the plot to {plot}")


def _given_options(**values: Any) -> dict[str, Any]:
    """Return the options whose value is not None."""
    return {name: value for name, value in values.items() if value is not None}


def _reject_trial_options(provided: Mapping[str, Setting], budget: NetworkBudget, has_limits: bool) -> None:
    """Raise `UsageError` if an option was given that has no effect without training trials."""
    budget_options = [name for name, value in vars(budget).items() if value]
    for name in (*provided, *budget_options):
        if has_limits and name in ("steps", "latency"):  # a ranking by time uses these too
            continue
        hint = " To rank by time without a dataset, use --upload-limit." if name in ("bandwidth", "latency") else ""
        raise UsageError(
            f"--{name.replace('_', '-')} applies only to training trials, which need a dataset. Add --data.{hint}"
        )


def _cells_by_title(row: dict[str, Any]) -> dict[str, str]:
    """Format the predicted properties of one topology as table cells, keyed by column title."""
    cells = {
        "edges": format_number(row["edges"], 3),
        "degree": format_range(row["degree"]),
        "spectral gap": format_number(row["spectral_gap"], 3),
        "effective neighbors": format_number(row["effective_neighbors"]["0.9"], 3),
        "noise floor": format_noise_floor(row),
        "rounds to consensus": _format_consensus_rounds(row),
        "MB per round": format_number(row["bytes_per_round"] / 1e6, 3),
    }
    if "round_s" in row:
        cells.update(zip(TIME_TITLES, format_times(row), strict=True))
    return cells


def _print_ranking(rows: Sequence[dict[str, Any]], ranked: "Sequence[Prediction]", model_bytes: int) -> None:
    """Print one line per topology, from its JSON entry in `rows`, followed by a legend, notes and warnings."""
    from p2pfl.graphs.weighting import drift_warning

    titles: tuple[str, ...] = (
        "edges",
        "degree",
        "spectral gap",
        "effective neighbors",
        "noise floor",
        "rounds to consensus",
        "MB per round",
    )
    order = "Sorted by noise floor, best first."
    if "round_s" in rows[0]:  # times were predicted, and their columns replace some of the others
        titles = ("degree", "spectral gap", "noise floor", "MB per round", *TIME_TITLES)
        order = (
            f"Sorted by time to consensus among {rows[0]['peers']} peers, best first. The slowest peer trains for "
            f"{rows[0]['training_s']:.3g} s per round (--steps, --step-s), and the latency is "
            f"{rows[0]['latency_s']:g} s (--latency)."
        )

    cells: list[tuple[str, ...]] = []
    for row in rows:
        by_title = _cells_by_title(row)
        cells.append((row["name"], *(by_title[title] for title in titles)))
    console = printing.console(json=False)
    print_table(console, ("topology", *map(number_column, titles)), cells)
    print_legend(console, titles)

    gamma_note = " Effective neighbors are for γ=0.9." if "effective neighbors" in titles else ""
    estimate_note = " ~ marks an estimate." if any(cell.startswith("~") for row in cells for cell in row[1:]) else ""
    notes = [
        f"{order}{estimate_note}{gamma_note} MB per round is the "
        f"total sent by all peers for a model of {format_number(model_bytes / 1e6, 3)} MB. To change the model size, "
        "use --parameters or --model-mb."
    ]
    notes += [
        drift_warning(prediction_item.schedule) for prediction_item in ranked if not prediction_item.doubly_stochastic
    ]
    for note in notes:
        console.print(note, style="dim")
    for warning in dict.fromkeys(warning for row in rows for warning in row.get("warnings", ())):
        printing.print_prose(console, f"warning: {printable(warning)}")


def _format_consensus_rounds(row: Mapping[str, Any]) -> str:
    prefix = "" if row["consensus_rounds_how"] in (None, "exact") else "~"
    return prefix + format_number(row["consensus_rounds"])


def _compare_on_data(names: Sequence[str], settings: Mapping[str, Setting], json: bool) -> list[dict[str, Any]]:
    """Return how well each topology mixes and represents the clients' labels, and print it unless `json` is set."""
    with (
        suggest_table_options(str(settings.get("data", "")), read_options(settings)),
        printing.console(json=True).status(f"computing {', '.join(names)} …"),
    ):
        from p2pfl.graphs.prediction import Prediction

        predictions = [(Prediction(schedule), skew) for schedule, skew in schedules_for_clients(settings, names)[1]]
        rows: list[dict[str, Any]] = [
            {
                "name": name,
                "degree": {"min": prediction.links.degree_min, "max": prediction.links.degree_max},
                "spectral_gap": prediction.spectral_gap,
                "neighborhood_skew": skew,
            }
            for name, (prediction, skew) in zip(names, predictions, strict=True)
        ]
    if not json:
        console, titles = printing.console(json=False), ("degree", "spectral gap", "neighborhood skew")
        cells = [
            (name, format_range(degree), format_number(gap, 3), format_number(skew, 3))
            for name, degree, gap, skew in map(dict.values, rows)
        ]
        print_table(console, ("topology", *map(number_column, titles)), cells)
        print_legend(console, titles)
        console.print()
    return rows
