"""Implements `p2pfl export`, which writes a model card and an ONNX file for a saved model."""

from pathlib import Path
from typing import Annotated

import typer

from p2pfl.cli.models.evaluate import CustomModelOption
from p2pfl.cli.options.checks import check_output_file
from p2pfl.cli.options.run_folders import select_model_file
from p2pfl.printable import printable
from p2pfl.storage.files.atomic_files import write_output

EXAMPLES = """Examples:

p2pfl export runs/alice --out risk.onnx

p2pfl export runs/demo/models/alice.safetensors --card-only"""


def command(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="MODEL", help="Model file, run folder, or ID of a finished proposal.", show_default=False
        ),
    ],
    out: Annotated[Path | None, typer.Option(help="ONNX file or folder.", show_default="the model's folder")] = None,
    model: CustomModelOption = None,
    card_only: Annotated[bool, typer.Option("--card-only", help="Write only the model card.")] = False,
) -> None:
    """Write a model card (NAME.card.md), and an ONNX file that includes the preprocessing."""
    from p2pfl.analysis.model_card import model_card
    from p2pfl.budget.ledger import Ledger
    from p2pfl.budget.model_files import resolve_model_source
    from p2pfl.budget.refusals import model_refusal_reason
    from p2pfl.learning.inference.predictor import open_saved_model

    file = select_model_file(file)
    saved = open_saved_model(file, model)
    out = out or file.parent
    if out.is_dir():
        out = out / f"{file.stem}.onnx"
    check_output_file(out, ".onnx", [file])
    source = resolve_model_source(file, saved.facts)
    ledger = Ledger()
    card = out.with_suffix(".card.md")
    if reason := model_refusal_reason(source, ledger):
        typer.echo(printable(f"p2pfl: keep this model on this machine. {reason}"), err=True)
    write_output(card, model_card(file, saved.facts, source).encode())
    typer.echo(printable(f"Wrote the model card {card}."))
    if not card_only:
        from p2pfl.learning.inference.onnx_export import export_onnx

        data, deviation = export_onnx(saved)
        write_output(out, data, mode=0o600)
        typer.echo(printable(f"Wrote {out}, which matches p2pfl predict to {deviation:.1g} on random inputs."))
        typer.echo("Before you share these files, read the card's Privacy section. Copies are not in the release log.")
