"""Implements `p2pfl search`, which searches a network for published datasets."""

from typing import TYPE_CHECKING, Any

import typer

from p2pfl.cli.options import common as options
from p2pfl.cli.options.keys import check_not_locked_out, resolve_key_ring
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import TableColumn, number_column, print_table, text_column
from p2pfl.grid.catalog.titles import display_rows
from p2pfl.printable import printable

if TYPE_CHECKING:
    from p2pfl.grid.questions.found_datasets import FoundDatasets

EXAMPLES = """Examples:

p2pfl search
p2pfl search "#mnist #train"
p2pfl search "#xray lungs" --network clinics --json"""


def command(
    query: options.Query = "",
    network: options.Network = None,
    seconds: options.Seconds = 3.0,
    peer: options.Peer = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Search a network for datasets, and list their owners, sample counts and policies."""
    key_ring = resolve_key_ring(network, None)
    console = printing.console(json)
    with console.status(f"searching network {key_ring.name!r} for datasets …"):
        from p2pfl.desk.scientist.datasets import policy_permissions
        from p2pfl.grid.catalog.queries import CatalogQuery
        from p2pfl.grid.client import connect

        CatalogQuery.parse(query)  # reject an invalid query before connecting
        with connect(key_ring.name, peers=tuple(peer or ()), interface=interface, wait_s=seconds) as client:
            datasets = client.search(query)
            check_not_locked_out(client)
    if not datasets:
        typer.echo(f"p2pfl: {printable(datasets.advice)}", err=True)
    if json:
        printing.print_json({"network": key_ring.name, "datasets": _datasets_to_json(datasets)})
    elif datasets:
        columns, *rows = display_rows(datasets.rows())
        column_types = {"samples": number_column, "schema": text_column, "tags": text_column}
        print_table(console, [column_types.get(title, TableColumn)(title) for title in columns], rows)
        for policy in sorted({entry.policy for entry in datasets}):
            printing.print_line(
                console, printable(f"{policy}: the owner {policy_permissions(policy).says}"), style="dim"
            )


def _datasets_to_json(datasets: "FoundDatasets") -> list[dict[str, Any]]:
    import msgspec

    return [
        {
            "owner": entry.owner_name,
            "id": entry.owner,
            "here": entry.owner not in datasets.away,
            "name": entry.name,
            "samples": entry.samples,
            "schema": msgspec.to_builtins(entry.schema),
            "tags": entry.tags,
            "description": entry.description,
            "offers": entry.policy,
        }
        for entry in datasets
    ]
