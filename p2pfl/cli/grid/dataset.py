"""Implements `p2pfl dataset`, which lists local datasets in the network's catalog without sharing the data."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer
from rich.text import Text

from p2pfl.cli.options import checks
from p2pfl.cli.options import common as options
from p2pfl.cli.options.declared_columns import parse_column_declarations, parse_image_shape, parse_names
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.tables import number_column, print_key_values, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.errors import DataError, UsageError
from p2pfl.printable import pluralize, printable
from p2pfl.recipe.read_options import ReadOptions, read_arguments, read_options

if TYPE_CHECKING:
    from p2pfl.grid.catalog.column_advice import TableAdvice
    from p2pfl.grid.catalog.published_datasets import PublishedDataset

app = CommandApp(
    help="Publish datasets so that other members can find them and request training. The data stays on this machine.",
    epilog="Examples:\n\np2pfl dataset columns patients.csv\n\np2pfl dataset add patients patients.csv --target ill\n\n"
    "p2pfl dataset update patients --policy research\n\np2pfl dataset list",
    no_args_is_help=True,
)

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the published dataset.", show_default=False)]
_Tags = Annotated[
    str | None,
    typer.Option(
        help='Search tags, such as "mnist train" \\[default: the words in the dataset name].', show_default=False
    ),
]
_DescriptionOption = Annotated[str | None, typer.Option(help="Short description of the dataset.", show_default=False)]
_Policy = Annotated[
    str | None,
    typer.Option(
        help="Access policy: research (private training and statistics), locked (no access), another preset, or a "
        "TOML file. See p2pfl policy explain \\[default: locked].",
        show_default=False,
    ),
]
_Mock = Annotated[
    str | None,
    typer.Option(
        metavar="auto|DATA",
        help="Public mock data on which other members can test their code. Use auto to generate it from the column "
        "descriptions \\[default: auto].",
        show_default=False,
    ),
]
_Classes = Annotated[
    str | None,
    typer.Option(metavar="A,B,…", help="All possible classes, including classes with no local samples."),
]


@app.command(
    epilog="Examples:\n\np2pfl dataset add patients patients.csv --target ill --column age=0:120 --column sex=f,m\n\n"
    'p2pfl dataset add lungs scans/ --tags "xray lungs" --policy research\n\n'
    "p2pfl dataset add digits mnist10k --part 1/2\n\np2pfl dataset add own package.module:function --mock sample.npz"
)
@with_settings("dataset add")
def add(
    name: Name,
    data: Annotated[
        str,
        typer.Argument(
            metavar="DATA",
            help="A .csv, .xlsx or .npz file, a folder of images with a subfolder for each class, "
            "package.module:function, or mnist10k.",
            show_default=False,
        ),
    ],
    *,
    tags: _Tags = None,
    describe: _DescriptionOption = None,
    policy: _Policy = None,
    mock: _Mock = None,
    settings: Settings,
    column: options.Column = None,
    classes: _Classes = None,
    image_shape: options.ImageShape = None,
    part: Annotated[
        str | None, typer.Option(metavar="I/N", help="Publish only partition I of N, such as 1/2 (for experiments).")
    ] = None,
    alpha: Annotated[
        float | None,
        typer.Option(
            min=0.0,
            help="Dirichlet alpha for the class split of --part: 0.1 is very uneven, 100 is nearly even \\[default: "
            "even].",
        ),
    ] = None,
    json: options.Json = False,
) -> None:
    """Publish a dataset. Other members can see its columns, tags and description, but never its rows."""
    columns, partition = parse_column_declarations(column or ()), checks.parse_part(part) if part is not None else None
    shape = parse_image_shape(image_shape) if image_shape else None
    with printing.console(json).status("reading the data …"):
        from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset

        source = make_dataset_source(
            data,
            part=partition,
            alpha=alpha or None,
            columns=columns,
            classes=parse_names(classes),
            image_shape=shape,
            **read_options(settings),
        )
        dataset = publish_dataset(
            name,
            source,
            tags=None if tags is None else [tags],
            description=describe or "",
            policy=policy or "locked",
            mock=mock or "auto",
            on_note=_print_note,
        )
    _print_published(
        dataset,
        json,
        f"Published {name}. While p2pfl serve is running, other members can find it and see the following:",
    )


@app.command(
    epilog="Examples:\n\np2pfl dataset update patients\n\np2pfl dataset update patients --policy research\n\n"
    "p2pfl dataset update patients --column city=berlin,paris"
)
@with_settings("dataset update", missing="unchanged", task="unchanged")
def update(
    name: Name,
    *,
    tags: _Tags = None,
    describe: _DescriptionOption = None,
    policy: _Policy = None,
    mock: _Mock = None,
    settings: Settings,
    column: options.Column = None,
    classes: _Classes = None,
    image_shape: options.ImageShape = None,
    json: options.Json = False,
) -> None:
    """Reload a published dataset after its files have changed, or change its description or policy."""
    columns = parse_column_declarations(column or ())
    shape = parse_image_shape(image_shape) if image_shape else None
    with printing.console(json).status("reading the data …"):
        from p2pfl.grid.catalog.dataset_publication import update_dataset as update_

        dataset = update_(
            name,
            columns=columns,
            classes=parse_names(classes) or None,
            image_shape=shape,
            tags=None if tags is None else [tags],
            description=describe,
            policy=policy,
            mock=mock,
            on_note=_print_note,
            **cast("ReadOptions", settings),  # unlike `read_options`, this keeps a flag that restores a default
        )
    _print_published(dataset, json, f"Reloaded {name}. Other members see the following:")


@app.command(epilog="Examples:\n\np2pfl dataset columns patients.csv\n\np2pfl dataset columns patients.csv --json")
@with_settings("dataset columns", target="the most likely column")
def columns(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="A .csv file or another table file.", show_default=False)
    ],
    settings: Settings,
    json: options.Json = False,
) -> None:
    """Show how a table is parsed and which columns are suitable for training. Nothing is published."""
    import msgspec

    from p2pfl.desk.publishing.preview import guess_target_column
    from p2pfl.grid.catalog.column_advice import analyze_table
    from p2pfl.specs import did_you_mean_suffix

    reading = read_options(settings)
    with printing.console(json).status("reading the data …"):
        table = analyze_table(file, reading)
    target = reading.get("target")
    names = [column.name for column in table.columns]
    if target is not None and target not in names:
        raise UsageError(
            f"{file.name} has no column {target!r}{did_you_mean_suffix(target, names) or '.'} Set --target to a "
            "column of the file."
        )
    if json:
        printing.print_json(msgspec.to_builtins(table))
        return
    console = printing.console(False)
    console.print(Text(printable(f"{file.name}: {pluralize(table.rows, 'row')}")))
    for note in table.notes:
        printing.print_line(console, printable(note))
    rows = [
        (column.name, "yes" if column.proposed else "no", column.why, str(column.empty or ""))
        for column in table.columns
    ]
    print_table(
        console,
        ("column", "use as input", text_column("contents"), number_column("empty cells")),
        [[printable(cell) for cell in row] for row in rows],
    )
    if target is None and (target := guess_target_column(table.columns)):
        printing.print_line(console, printable(f"The target {target!r} is a guess. To choose another, add --target."))
    console.print(
        Text("To publish the table with these settings, run this command (the --column values become public):")
    )
    command = _build_add_command(file, table, target, reading)
    printing.print_line(console, f"  {printable(command)}")


@app.command(name="list", epilog="Examples:\n\np2pfl dataset list\n\np2pfl dataset list --json")
def list_(json: options.Json = False) -> None:
    """List the datasets that this machine publishes."""
    from p2pfl.grid.catalog.dataset_summary import format_tags
    from p2pfl.grid.catalog.published_datasets import read_published_datasets

    datasets = read_published_datasets().values()
    if json:
        printing.print_json({"datasets": [_dataset_to_json(dataset) for dataset in datasets]})
        return
    console = printing.console(False)
    if not datasets:
        console.print(
            "this machine has no published datasets. To publish one, run: p2pfl dataset add NAME FILE", soft_wrap=True
        )
        return
    rows = (
        (
            dataset.name,
            dataset.policy_name,
            str(dataset.samples),
            format_tags(dataset.tags),
            printable(str(dataset.schema)),
        )
        for dataset in datasets
    )
    print_table(console, ("name", "policy", number_column("samples"), text_column("tags"), text_column("schema")), rows)
    for warning in filter(None, (dataset.change_warning() for dataset in datasets)):
        _print_note(warning)


@app.command(epilog="Examples:\n\np2pfl dataset show patients\n\np2pfl dataset show patients --json")
def show(name: Name, json: options.Json = False) -> None:
    """Show the public description of a dataset and the location of its data."""
    from p2pfl.grid.catalog.published_datasets import get_published_dataset

    dataset = get_published_dataset(name)
    _print_published(dataset, json, f"{name} is read from {dataset.source.data}. Other members see the following:")
    if not json and (warning := dataset.change_warning()):
        _print_note(warning)


@app.command(epilog="Examples:\n\np2pfl dataset remove patients")
def remove(name: Name, json: options.Json = False) -> None:
    """Stop publishing a dataset, and close its open requests. Its files are not deleted."""
    from p2pfl.grid.catalog.published_datasets import get_published_dataset, withdraw_dataset

    source = get_published_dataset(name).source.data
    withdraw_dataset(name)
    if json:
        printing.print_json({"name": name, "data": source})
    else:
        message = (
            f"{name} is no longer published, and any open requests for it are closed. {source} was not modified. "
            "Other members keep the models and statistics that they have already received."
        )
        printing.print_line(printing.console(False), printable(message))


def _print_note(note: str) -> None:
    typer.echo(f"p2pfl: {printable(note)}", err=True)


def _print_published(dataset: "PublishedDataset", json: bool, heading: str) -> None:
    """Print the public description of a dataset, followed by advice for its owner."""
    from p2pfl.budget.ledger import Ledger
    from p2pfl.budget.log import open_release_log
    from p2pfl.grid.catalog.dataset_summary import public_summary

    ledger, requested_datasets = Ledger(), {entry.data for entry in open_release_log().entries if entry.request}
    if shared_budget_note := ledger.shared_budget_note(dataset.ledger_name, requested_datasets):
        printing.print_line(
            printing.console(json), printable(f"{shared_budget_note}. For details, run: p2pfl privacy ledger")
        )
    if hint := ledger.separate_budget_hint(dataset.ledger_name, requested_datasets):
        printing.print_line(printing.console(json), printable(hint))
    if json:
        printing.print_json(_dataset_to_json(dataset))
        return
    console = printing.console(False)
    printing.print_line(console, printable(heading))
    lines = ((printable(title), printable(text)) for title, text in public_summary(dataset))
    print_key_values(console, lines, indent=2)
    for line in _owner_advice(dataset):
        printing.print_line(console, printable(line))


def _owner_advice(dataset: "PublishedDataset") -> Iterable[str]:
    """Yield suggestions for improving the policy and column declarations of a published dataset."""
    from p2pfl.grid.catalog.column_advice import analyze_table, publication_hints
    from p2pfl.grid.policy.blockers import find_blockers
    from p2pfl.grid.policy.explanations import RECOMMENDED_PRESET
    from p2pfl.grid.policy.policy import parse_policy

    policy = parse_policy(dataset.policy, str(dataset.policy_path))
    yield from find_blockers(policy, dataset.samples)
    if not policy.recipes:
        yield (
            "The policy does not allow any requests yet. To allow private training and statistics, run: "
            f"{command_line('dataset update', dataset.name, '--policy', RECOMMENDED_PRESET)}"
        )
    if dataset.schema.columns and not dataset.schema.target:
        if texts := [each.name for each in dataset.schema.columns if not (each.width or each.is_date)]:
            yield (
                f"Not available for statistics and fits: {', '.join(texts)}. To use a text column, declare it with "
                f"{command_line('dataset update', dataset.name)} --column NAME=A,B,… or --column NAME=date."
            )
    elif dataset.schema.columns:
        with suppress(DataError):  # `show` already reports a missing file
            table = analyze_table(
                Path(dataset.source.data), dataset.source.options, version=dataset.source.reading_version
            )
            yield from publication_hints(dataset, table.columns)
    yield f"The access policy of this dataset is stored in {dataset.policy_path}"


def _build_add_command(file: Path, table: "TableAdvice", target: str | None, reading: ReadOptions) -> str:
    """Build the `p2pfl dataset add` command that publishes a table with the suggested column settings."""
    from p2pfl.desk.publishing.preview import unique_dataset_name
    from p2pfl.grid.policy.explanations import RECOMMENDED_PRESET
    from p2pfl.specs import join_names

    arguments = [unique_dataset_name(file.name.partition(".")[0]), str(file)]
    arguments += ["--target", target or "COLUMN", "--policy", RECOMMENDED_PRESET]
    arguments += read_arguments({**reading, "target": None})
    # The target's classes are read from the rows. Declaring a range would turn it into a regression target.
    declared = [column for column in table.columns if column.proposed and (column.name != target or column.amount)]
    arguments += [word for column in declared for word in column.arguments]
    if ignored_columns := [column.name for column in table.columns if not column.proposed and column.name != target]:
        arguments += ["--ignore", join_names(ignored_columns)]
    if "missing" not in reading and any(column.empty for column in table.columns if column.proposed):
        arguments += ["--missing", "category"]
    return command_line("dataset add", *arguments)


def _dataset_to_json(dataset: "PublishedDataset") -> dict[str, Any]:
    import msgspec

    return {
        "name": dataset.name,
        "data": dataset.source.data,
        "tags": dataset.tags,
        "description": dataset.description,
        "policy": dataset.policy_name,
        "policy_file": str(dataset.policy_path),
        "samples": dataset.samples,
        "samples_told": dataset.rounded_samples,
        "schema": msgspec.to_builtins(dataset.schema),
        "mock": "given" if dataset.mocked else "auto",
        "changed": bool(dataset.change_warning()),
    }
