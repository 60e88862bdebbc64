"""Implements `p2pfl evaluate` for models that were trained on text."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer
from rich.text import Text

from p2pfl.cli.output import printing
from p2pfl.errors import ModelError
from p2pfl.printable import format_percent, pluralize, printable

if TYPE_CHECKING:
    from p2pfl.data.sources.load import Data
    from p2pfl.storage.models.model_files import ModelMetadata


def load_text_dataset(file: Path, metadata: "ModelMetadata", name: str, target: str | None, whole: bool) -> "Data":
    """Load a text dataset with the preprocessing that is stored in a model file.

    Raises:
        DataError: The texts cannot be read.
        ModelError: `name` is not a source of text.
    """
    from p2pfl.data.sources.load import load_data
    from p2pfl.data.text.reading import TEXT_COLUMN_EXAMPLE, parse_text_source

    if parse_text_source(name, target) is None:
        raise ModelError(
            f"{file} expects text, but {name} is not a text dataset. Pass a .txt file, a folder of .txt files, or a "
            f"table column such as --data {TEXT_COLUMN_EXAMPLE}."
        )
    data = load_data(name, target=target, preparation=metadata.preparation, whole=whole)
    for note in data.notes:
        typer.echo(f"p2pfl: {name}: {printable(note)}", err=True)
    return data


def evaluate_next_word_model(
    file: Path,
    metadata: "ModelMetadata",
    build: Callable[..., Any],
    name: str,
    data: "Data",
    selection: dict[str, Any],
    json: bool,
) -> None:
    """Evaluate a next-word model on the test split, and print its accuracy and perplexity."""
    import msgspec

    from p2pfl.learning.inference.predict import SavedModel
    from p2pfl.learning.inference.predict_text import evaluate_next_word_model

    metrics = evaluate_next_word_model(SavedModel(str(file), metadata, build), data.test)
    if json:
        report = {"model": str(file), "data": name, "task": "next word", "examples": len(data.test)}
        printing.print_json(report | selection | msgspec.to_builtins(metrics))
        return
    line = Text(
        f"top-1 accuracy {format_percent(metrics.accuracy)}   top-3 accuracy {format_percent(metrics.among_three)}"
    )
    line.append("" if metrics.perplexity is None else f"   perplexity {metrics.perplexity:.4g}")
    line.stylize("bold")
    line.append(
        f"   {metrics.words} words in {pluralize(len(data.test), 'test sample')} from {printable(name)}",
        style="not bold",
    )
    printing.console(False).print(line)
    if data.holders and not metadata.preparation.get("predicts"):
        typer.echo(
            "p2pfl: these scores are for the model alone. The keyboards in the demo also use each writer's personal "
            "word counts.",
            err=True,
        )
