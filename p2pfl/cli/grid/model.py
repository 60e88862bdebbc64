"""Implements `p2pfl model`, which publishes trained models to a network and downloads published models."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.cli.models.evaluate import CustomModelOption
from p2pfl.cli.options import common as options
from p2pfl.cli.options.keys import check_not_locked_out, resolve_key_ring
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.tables import TableColumn, number_column, print_key_values, print_table, text_column
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.titles import display_rows
from p2pfl.printable import pluralize, printable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from p2pfl.grid.catalog.cards import ModelCard
    from p2pfl.grid.client import Network

app = CommandApp(
    help="Publish trained models to the other members of a network, and download their models.",
    epilog="Examples:\n\np2pfl model publish digits runs/home/models/alice.safetensors\n\n"
    'p2pfl model list "#digits"\n\np2pfl model get digits --out digits.safetensors',
    no_args_is_help=True,
)


@app.command(
    epilog='Examples:\n\np2pfl model publish digits runs/home/models/alice.safetensors --tags "mnist digits"\n\n'
    'p2pfl model publish lungs ju43kd7a --describe "Pneumonia, from three clinics"\n\n'
    "p2pfl model publish own alice.safetensors --model my_models:net --data mnist10k"
)
def publish(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="Name under which to publish the model.", show_default=False)
    ],
    source: Annotated[
        str,
        typer.Argument(
            metavar="FILE|ID",
            help="A model file from runs/…/models/, or the ID of a training run from p2pfl runs or p2pfl requests.",
            show_default=False,
        ),
    ],
    tags: Annotated[
        str | None,
        typer.Option(
            help='Search tags, such as "mnist digits" \\[default: the words in the model name].', show_default=False
        ),
    ] = None,
    describe: Annotated[str, typer.Option(help="Short description of the model.", show_default=False)] = "",
    model: CustomModelOption = None,
    data: Annotated[
        str | None, typer.Option(help="Dataset that the model was trained on, if the model file does not record it.")
    ] = None,
    json: options.Json = False,
) -> None:
    """Publish a trained model to all members of the network. Downloaded copies cannot be recalled."""
    with printing.console(json).status("reading the model …"):
        from p2pfl.grid.publication.publish import publish as publish_

        tag_list = None if tags is None else [tags]
        published = publish_(name, source, model=model, data=data, tags=tag_list, description=describe)
    if json:
        printing.print_json(_card_to_json(published.card))
        return
    console = printing.console(False)
    printing.print_line(
        console, f"Published {name}. While p2pfl serve is running, other members can find it and see the following:"
    )
    _print_model_card(published.card)


@app.command(name="list", epilog='Examples:\n\np2pfl model list\n\np2pfl model list "#mnist" --json')
def list_(
    query: options.Query = "",
    network: options.Network = None,
    seconds: options.Seconds = 3.0,
    peer: options.Peer = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """List the models published in a network, with their accuracy and privacy loss (epsilon)."""
    from p2pfl.grid.catalog.queries import CatalogQuery

    CatalogQuery.parse(query)  # reject an invalid query before connecting
    with _connect(network, seconds, peer, interface, json) as client:
        models = client.models(query)
        check_not_locked_out(client)
        network_name = client.node.network
    if not models:
        typer.echo(f"p2pfl: {printable(models.advice)}", err=True)
    if json:
        printing.print_json(
            {
                "network": network_name,
                "models": [{**_card_to_json(card), "here": card.owner not in models.away} for card in models],
            }
        )
    elif models:
        titles, *rows = display_rows(models.rows())
        column_types = {"accuracy": number_column, "epsilon": number_column, "data": text_column, "tags": text_column}
        print_table(printing.console(False), [column_types.get(title, TableColumn)(title) for title in titles], rows)


@app.command(
    epilog="Examples:\n\np2pfl model get digits\n\np2pfl model get north/digits --out digits.safetensors\n\n"
    "p2pfl evaluate digits.safetensors --data mnist10k"
)
def get(
    name: Annotated[
        str,
        typer.Argument(
            metavar="[OWNER/]NAME", help="Name of the model, as shown by p2pfl model list.", show_default=False
        ),
    ],
    out: Annotated[
        Path | None, typer.Option(help="File to write \\[default: NAME.safetensors].", show_default=False)
    ] = None,
    network: options.Network = None,
    seconds: options.Seconds = 3.0,
    peer: options.Peer = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Download a published model. The file is self-contained and includes no executable code."""
    path = out or Path(f"{name.rpartition('/')[2]}.safetensors")
    if path.exists():
        raise UsageError(f"{path} already exists. Choose a different file with --out.")
    with _connect(network, seconds, peer, interface, json) as client:
        from p2pfl.grid.publication.search import download_by_name
        from p2pfl.storage.files.atomic_files import write_output

        card, file = download_by_name(client, name)
        write_output(path, file)
    if json:
        printing.print_json({**_card_to_json(card), "file": str(path)})
        return
    _print_model_card(card)
    message = f"Saved the model to {path}. Use it with p2pfl evaluate, p2pfl predict, or p2pfl.load_model in Python."
    printing.print_line(printing.console(False), printable(message))


@app.command(epilog="Examples:\n\np2pfl model remove digits")
def remove(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the published model.", show_default=False)],
    json: options.Json = False,
) -> None:
    """Stop publishing a model. Members that have already downloaded it keep their copies."""
    from p2pfl.grid.catalog.published_models import withdraw_model

    withdraw_model(name)
    if json:
        printing.print_json({"name": name})
    else:
        printing.console(False).print(
            f"{name} is no longer published. Members that have already downloaded it keep their copies.", soft_wrap=True
        )


def _connect(
    network: str | None, seconds: float, peer: "Sequence[str] | None", interface: str | None, json: bool
) -> "Network":
    key_ring = resolve_key_ring(network, None)
    with printing.console(json).status(f"connecting to the members of network {key_ring.name!r} …"):
        from p2pfl.grid.client import connect

        return connect(key_ring.name, peers=tuple(peer or ()), interface=interface, wait_s=seconds)


def _print_model_card(card: "ModelCard") -> None:
    """Print the public description of a model, one field per line."""
    outputs = f"{card.outputs} classes" if card.task == "classification" else pluralize(card.outputs, "numeric value")
    label_list = f": {', '.join(card.labels)}" if card.labels else ""
    scope = card.privacy or "trained without differential privacy, so the model may reveal training data"
    rows = [
        ("tags", " ".join(f"#{tag}" for tag in card.tags)),
        ("description", card.description),
        ("data", card.data),
        ("trained by", f"{card.owners} owners" if card.owners > 1 else "1 owner"),
        ("rounds", str(card.rounds or "")),
        ("recipe", ", ".join(f"{key} = {value}" for key, value in card.recipe.items())),
        ("epsilon", f"{card.epsilon:g} ({scope})" if card.epsilon else f"none ({scope})"),
        ("metrics", ", ".join(f"{key} {value:g}" for key, value in card.metrics.items())),
        ("input shape", "×".join(map(str, card.shape))),
        ("outputs", outputs + label_list),
        ("size", printing.format_bytes(card.file_bytes)),
    ]
    print_key_values(printing.console(False), ((title, printable(text)) for title, text in rows if text), indent=2)


def _card_to_json(card: "ModelCard") -> dict[str, Any]:
    import msgspec

    return {key: value for key, value in msgspec.structs.asdict(card).items() if value != ""}
