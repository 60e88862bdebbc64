"""`p2pfl recipe`: creates starter projects and commented recipe files (training settings), and validates recipes."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.text import Text

from p2pfl.cli.experiments.new_project import denotes_folder, is_local_path, load_user_dataset, write_project
from p2pfl.cli.experiments.simulate import describe_run
from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import check_size_limits
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.printing import print_json, print_line
from p2pfl.cli.output.tables import print_column_summary
from p2pfl.command_lines import command_line
from p2pfl.errors import P2pflError, UsageError
from p2pfl.printable import pluralize
from p2pfl.recipe.read_options import read_arguments

if TYPE_CHECKING:
    from p2pfl.recipe.recipe import Recipe

app = CommandApp(
    help="Create a starter project or a commented recipe (a file of training settings), or validate a recipe.",
    epilog="Examples:\n\np2pfl recipe new my-project/\n\np2pfl recipe new recipe.toml\n\n"
    "p2pfl recipe new sweep.toml --sweep\n\np2pfl recipe check recipe.toml",
    no_args_is_help=True,
)


@app.command(
    epilog="Examples:\n\np2pfl recipe new my-project/\n\np2pfl simulate my-project/\n\n"
    "p2pfl recipe new my-project/ --data patients.csv --target ill\n\np2pfl recipe new recipe.toml"
)
@with_settings("recipe new")
def new(
    *,
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE|FOLDER/",
            help="File or folder to create. A name that ends in / creates a project folder.",
            show_default=False,
        ),
    ],
    data: Annotated[
        str | None,
        typer.Option(
            metavar="FILE|FOLDER",
            help="Base the project on your own table, or folder of images or texts. The data is not copied.",
            show_default=False,
        ),
    ] = None,
    read_settings: Settings,
    sweep: Annotated[
        bool, typer.Option("--sweep", help="Write a sweep file, in which a setting can have a list of values.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
) -> None:
    """Write a recipe file that lists every training setting with its default and an explanation.

    If the path is a folder, write a starter project instead: a model, data and settings that are ready to run and to
    edit.
    """
    path = Path(file).expanduser()
    if denotes_folder(file):
        if sweep:
            raise UsageError(
                "--sweep writes a single file, not a project folder. To sweep the settings of a project, run: "
                + command_line("sweep", file, "--grid", "alpha=.1 10")
            )
        _create_project(path, data, read_settings, force)
        return
    if path.is_dir():
        raise UsageError(f"{file} is a folder. To create a project in it, end the name with a slash: {file}/")
    if data is not None or read_settings:
        raise UsageError(f"--data and --target require a project folder. End the name with a slash: {file}/")
    from p2pfl.recipe.toml import recipe_template

    if path.exists() and not force:
        raise UsageError(f"{file} already exists. Choose another name, or add --force to overwrite it.")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(recipe_template(sweep), encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}") from error
    console = printing.console(json=False)
    console.print(Text(f"Wrote {file}. Next:"))
    print_line(console, f"  {command_line('sweep' if sweep else 'simulate', file)}")
    if not path.suffix:
        console.print(
            Text(f"To create a project folder with a model and data, run:  {command_line('recipe new', file + '/')}")
        )


def _create_project(folder: Path, data: str | None, read_settings: Settings, force: bool) -> None:
    """Create a starter project, from the user's data if provided, and print the files written and the next command."""
    console = printing.console(json=False)
    if data is None and read_settings:
        flag = read_arguments(read_settings)[:1] or ["--target"]
        raise UsageError(f"{flag[0]} applies to a data file, but none was specified. Add --data FILE.")
    user_data = None
    if data is not None:
        with console.status(f"reading {data} …"):
            user_data = load_user_dataset(data, read_settings)
        console.print(
            Text(
                f"{data}: {pluralize(len(user_data.dataset.train), 'training sample')}, "
                f"{pluralize(len(user_data.dataset.test), 'test sample')}"
            )
        )
        print_column_summary(console, user_data.dataset)
        if user_data.ignored_columns:
            names = ", ".join(user_data.ignored_columns)
            console.print(
                Text(
                    f"Ignored columns that are empty or contain names, IDs, dates or long texts: {names}. To change "
                    "this, edit 'ignore' in recipe.toml."
                )
            )
    for file in write_project(folder, user_data, data, force=force):
        print_line(console, f"Wrote {file}")
    if data is not None and is_local_path(data):
        print_line(console, "The project refers to your data at its current location. The data was not copied.")
    console.print(Text("Next:", style="bold"))
    print_line(console, f"  {command_line('simulate', f'{folder}/')}")


@app.command(epilog="Example:\n\np2pfl recipe check recipe.toml")
def check(
    file: Annotated[Path, typer.Argument(help="Recipe file, sweep file or project folder to validate.")],
    json: options.Json = False,
) -> None:
    """Validate a recipe or sweep file, and summarize what it would run."""
    check_size_limits(file, {})
    from p2pfl.recipe.toml import read_sweep

    plan = read_sweep(file)
    recipes = list(plan.recipes())
    summary = _summarize_recipe(recipes[0], file)
    for recipe in recipes[1:]:
        _check_topology(recipe, file)
    report = {
        "file": str(file),
        "runs": len(recipes),
        "grid": {key: list(values) for key, values in plan.grid.items()},
        "references": list(plan.references),
        **summary,
    }
    if json:
        print_json(report)
        return
    console = printing.console(json)
    description = f"a sweep of {len(recipes)} runs" if plan.grid else "one run"
    console.print(Text(f"{file} is valid: {description}", style="bold"))
    for key, values in plan.grid.items():
        print_line(console, f"  {key}: {', '.join(map(str, values))}")
    for line in ("First run:" if plan.grid else "", *summary["lines"]):
        if line:
            print_line(console, line)


def _summarize_recipe(recipe: "Recipe", file: Path) -> dict[str, Any]:
    """Resolve a recipe without training, and return a summary of its topology, data, model and engine."""
    from dataclasses import asdict

    from p2pfl.data.heterogeneity import measure_heterogeneity
    from p2pfl.recipe.protocol_rules import build_averaging
    from p2pfl.simulation.engines import describe_engine_reason, select_engine
    from p2pfl.simulation.setup.data_split import labels_of
    from p2pfl.simulation.setup.resolve import resolve

    try:
        problem = resolve(recipe)
        _, engine, engine_reason = select_engine(problem)
    except P2pflError as error:
        raise type(error)(f"{file}: {error}") from error

    topology = problem.schedule.at(0)
    sizes = [len(part) for part in problem.parts]
    layout = problem.recipe.model_layout(problem.build())
    share_bytes = build_averaging(problem.recipe, layout, "0").max_share_bytes
    skew = measure_heterogeneity(problem.parts, labels_of(problem.data))
    degrees = {topology.degree(node) for node in range(topology.nodes)}

    degree_text = f"{min(degrees)}" if len(degrees) == 1 else f"{min(degrees)} to {max(degrees)}"
    skew_text = (
        "" if skew.total_variation is None else f", label skew {skew.total_variation:.2f} (total variation distance)"
    )
    samples_text = f"{sizes[0]}" if min(sizes) == max(sizes) else f"{min(sizes)} to {max(sizes)}"
    test_size = len(problem.test) if problem.test is not None else 0
    lines = [
        describe_run(problem.recipe),
        f"topology: {topology.nodes} peers, {len(topology.edges)} "
        f"{'directed edges' if topology.directed else 'edges'}, degree {degree_text}",
        f"data: {samples_text} training samples per peer{skew_text}, {test_size} test samples",
        f"model: {(layout.whole or layout).size:,} parameters, {share_bytes / 1e6:.3g} MB per model sent",
        f"engine: {engine} ({describe_engine_reason(engine_reason)})",
    ]
    return {
        "peers": problem.peers,
        "engine": engine,
        "why": engine_reason,
        "parameters": (layout.whole or layout).size,
        "share_bytes": share_bytes,
        "heterogeneity": asdict(skew),
        "lines": lines,
    }


def _check_topology(recipe: "Recipe", file: Path) -> None:
    """Raise an error if the recipe's topology cannot be built for its number of peers."""
    from p2pfl.graphs.named import requested_inputs
    from p2pfl.graphs.weighting import apply_mixing_method
    from p2pfl.recipe.topology_files import load_schedule

    if recipe.clients or requested_inputs(recipe.topology):
        return  # the graph depends on the data
    try:
        apply_mixing_method(load_schedule(recipe.topology, recipe.peers, recipe.seed_for("topology")), recipe.mixing)
    except P2pflError as error:
        raise type(error)(f"{file}: topology {recipe.topology} with {recipe.peers} peers: {error}") from error
