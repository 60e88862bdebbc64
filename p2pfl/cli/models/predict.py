"""Implements `p2pfl predict`, which runs a saved model on images, texts or table rows."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.models.evaluate import MODEL_MISSING_DEFAULT, CustomModelOption, ModelFile
from p2pfl.cli.options import common as options
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import TableColumn, number_column, print_table, text_column
from p2pfl.errors import DataError, ModelError, UsageError
from p2pfl.printable import printable, shell_quote
from p2pfl.recipe.read_options import read_arguments, read_options
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import find_name
from p2pfl.types import Missing

if TYPE_CHECKING:
    from p2pfl.data.images.decoding import Pixels
    from p2pfl.learning.inference.predict import SavedModel

EXAMPLES = """Examples:

p2pfl predict runs/demo/models/alice.safetensors digit.png

p2pfl predict alice.safetensors scans/*.jpg --invert yes --top 3

p2pfl predict alice.safetensors houses.csv --json

p2pfl predict alice.safetensors age=63 smokes=yes

p2pfl predict alice.safetensors "how are"

p2pfl predict alice.safetensors letter.txt"""

_HARMLESS_SETTINGS = ("target", "task", "missing", "ignore", "image_size")  # these never change an input value
_MAX_PRINTED_ROWS = 1000  # maximum number of predictions that are printed as a table


@with_settings("predict", missing=MODEL_MISSING_DEFAULT)
def command(
    *,
    file: ModelFile,
    inputs: Annotated[
        list[str],
        typer.Argument(
            metavar="INPUT",
            help="Inputs to predict on. An image model takes image files. A table model takes .csv files, or one row "
            "as COLUMN=VALUE …. A text model takes strings or .txt files.",
            show_default=False,
        ),
    ],
    model: CustomModelOption = None,
    invert: Annotated[
        str,
        typer.Option(
            metavar="auto|yes|no",
            help="Whether to invert the image brightness, since MNIST digits are white on black but digits on paper "
            "are black on white.",
        ),
    ] = "auto",
    top: Annotated[
        int | None,
        typer.Option(min=1, help="Number of most likely classes or words to show.", show_default="1 class, 3 words"),
    ] = None,
    read_settings: Settings,
    json: options.Json = False,
) -> None:
    """Make predictions with a saved model on images, texts or the rows of a .csv file."""
    from p2pfl.learning.inference.predict import SavedModel
    from p2pfl.learning.models.load_for_inference import load_for_inference
    from p2pfl.storage.models.model_files import read_model_metadata

    if invert not in ("auto", "yes", "no"):
        raise UsageError(f"--invert {invert!r} is not valid. Choose auto, yes or no.")
    metadata = read_model_metadata(file)
    saved = SavedModel(str(file), metadata, partial(load_for_inference, file, metadata, model))
    kind = metadata.preparation.get("kind")
    files = [Path(name) for name in inputs]
    cells = [text for text, path in zip(inputs, files, strict=True) if "=" in text and not path.exists()]
    is_typed_row = len(cells) == len(inputs)
    file_flags = read_arguments({key: value for key, value in read_settings.items() if key not in _HARMLESS_SETTINGS})
    if file_flags and (kind != "table" or is_typed_row):
        raise UsageError(
            f"{file_flags[0]} applies only to table files. Remove it, and give any typed values in the model's units."
        )
    if kind in ("text", "next word"):
        predictions = _predict_texts(saved, inputs, top)
    elif kind == "image":
        predictions = _predict_images(saved, files, invert, top or 1)
    elif kind == "table":
        if is_typed_row:
            predictions = [_predict_single_row(saved, cells, top or 1)]
        else:
            predictions = _predict_tables(saved, files, top or 1, read_settings)
    else:
        problem = (
            (f"expects inputs of type {printable(str(kind))[:32]!r}")
            if kind
            else "does not record how its inputs were preprocessed"
        )
        raise ModelError(
            f"{file} {problem}, and this command only supports images, texts and tables. Load the model in Python with "
            "p2pfl.load_model instead."
        )
    if json:
        printing.print_json({"model": str(file), "task": metadata.task, "predictions": predictions})
    else:
        _print_predictions(
            predictions, printing.console(False), "next word" in (kind, metadata.preparation.get("predicts"))
        )


def _predict_texts(model: "SavedModel", inputs: Sequence[str], top: int | None) -> list[dict[str, Any]]:
    """Return a prediction for each input text. A file or folder path is expanded to the texts that it contains."""
    from p2pfl.data.text.reading import TEXT_COLUMN_EXAMPLE, TEXT_EXTENSIONS, parse_text_source, read_texts
    from p2pfl.learning.inference.predict_text import NUM_SUGGESTIONS, predict_texts, predicts_next_word

    queries: list[tuple[dict[str, Any], str]] = []
    for argument in inputs:
        source = parse_text_source(argument) if argument else None
        if source is None:
            if Path(argument).suffix.lower() in (*TEXT_EXTENSIONS, ".csv"):
                raise DataError(
                    f"no text was found in {argument}. Check the path. For a table, also name the text column, as in "
                    f"{TEXT_COLUMN_EXAMPLE}."
                )
            queries.append(({"input": argument}, argument))
            continue
        corpus = read_texts(replace(source, predict="words"))
        locations = [{"row": row} for row in corpus.rows] or [{}] * len(corpus.texts)
        queries += [
            ({"input": argument, **location}, text) for location, text in zip(locations, corpus.texts, strict=True)
        ]
    default_top = NUM_SUGGESTIONS if predicts_next_word(model.facts) else 1
    predictions = predict_texts(model, [text for _, text in queries], top or default_top)
    return [{**location, **prediction} for (location, _), prediction in zip(queries, predictions, strict=True)]


def _predict_images(model: "SavedModel", paths: Sequence[Path], invert: str, top: int) -> list[dict[str, Any]]:
    import numpy as np
    import torch

    from p2pfl.data.tables.decoding import is_table
    from p2pfl.learning.inference.predict import input_image_shape, predict, read_images

    image_format = input_image_shape(model)
    tables = [path for path in paths if is_table(path)]
    if folder := next(filter(Path.is_dir, paths), None):
        raise UsageError(f"{folder} is a folder. Pass the image files in it, as in {shell_quote(folder)}/*.jpg.")
    if tables:
        raise ModelError(f"{model.name} expects images, but {tables[0]} is a table. Pass image files instead.")
    prepared = read_images([(str(path), path) for path in paths], image_format, _print_note)
    inverted = [
        _should_invert(path, pixels, model.facts.data, invert) for path, pixels in zip(paths, prepared, strict=True)
    ]
    inputs = np.stack(
        [255 - item if was_inverted else item for item, was_inverted in zip(prepared, inverted, strict=True)]
    )
    predictions = predict(model, torch.from_numpy(inputs), top, model.facts.task)
    return [
        {"input": str(path), "inverted": was_inverted, **item}
        for path, was_inverted, item in zip(paths, inverted, predictions, strict=True)
    ]


def _should_invert(path: Path, pixels: "Pixels", data: str, invert: str) -> bool:
    """Return whether to invert an image's brightness, and print a note if --invert auto finds a bright border."""
    from p2pfl.learning.inference.predict import is_inverted

    if pixels.min() == pixels.max():
        _print_note(f"{path} contains only one color, apart from any transparent areas")
    if invert != "auto":
        return invert == "yes"
    inverted = is_inverted(pixels, data)
    if inverted is None:
        _print_note(f"{path} has a bright border. If the training images have a dark background, add --invert yes.")
    elif inverted:
        _print_note(f"{path} has a bright border, so its brightness was inverted. To prevent this, add --invert no.")
    return bool(inverted)


def _predict_tables(
    model: "SavedModel",
    paths: Sequence[Path],
    top: int,
    settings: Settings,
) -> list[dict[str, Any]]:
    """Return a prediction for each row of the table files."""
    from p2pfl.data.tables import preprocessing
    from p2pfl.data.tables.decoding import is_table
    from p2pfl.data.tables.missing_values import handle_missing_values
    from p2pfl.data.tables.reading import read_with_schema
    from p2pfl.learning.inference.predict import predict_rows, preprocess_rows

    table = preprocessing.decode_table_preprocessing(model.facts.preparation)
    options, missing = read_options(settings), cast("Missing", settings.get("missing", "mean"))
    names = [column.name for column in table.columns]
    predictions: list[dict[str, Any]] = []
    for path in paths:
        if not is_table(path, table.target):
            columns = printable(", ".join(names[:8])) + (" …" if len(names) > 8 else "")
            raise ModelError(
                f"{model.name} expects table rows, but {path} is not a table. Pass a .csv file with the columns "
                f"{columns}, or one row as {shell_quote(f'{names[0]}=…')} …"
            )
        read = read_with_schema(path, options, table)
        table_file = read.file
        read.check_numbers([name for name in table.numeric_columns if name != table.target], required=True)
        frame = read.frame[[*read.schema.names("input")]]
        if missing != "mean":
            frame = handle_missing_values(frame, "", missing, read)
        if not len(frame):
            raise DataError(f"{path} has no data rows. Add at least one row below the header line.")
        notes = [printable(note) for note in read.notes]
        try:
            rows = preprocess_rows(frame, table, missing if "missing" in settings else "refuse", notes.append)
        except DataError as error:
            raise DataError(f"{path}: {error}") from error
        for note in notes:
            _print_note(f"{path}: {note}")
        header_offset = table_file.rows.file_row_number(0) - 1
        for index, prediction in zip(frame.index.tolist(), predict_rows(model, rows, top, table), strict=True):
            row = table_file.rows.file_row_number(index)
            predictions.append({"input": str(path), "row": row - header_offset, "file_row": row, **prediction})
    return predictions


def _predict_single_row(model: "SavedModel", cells: Sequence[str], top: int) -> dict[str, Any]:
    """Return the prediction for one row given as COLUMN=VALUE arguments. Omitted columns count as missing."""
    from p2pfl.data.tables import preprocessing
    from p2pfl.data.tables.manual_row import parse_manual_row
    from p2pfl.learning.inference.predict import predict_rows, preprocess_rows
    from p2pfl.printable import format_names

    table = preprocessing.decode_table_preprocessing(model.facts.preparation)
    names = [column.name for column in table.columns]
    texts: dict[str, str] = {}
    for cell in cells:
        name, _, value = cell.partition("=")
        if (known_name := find_name(name, names)) is None:
            suggestion = did_you_mean_suffix(name.strip(), names)
            raise DataError(
                f"the model has no input column {name.strip()!r} (its columns are {format_names(names, 8)}){suggestion}"
            )
        texts[known_name] = value
    frame, problems = parse_manual_row(texts, table)
    for column in table.columns:
        if column.name in problems and isinstance(column, preprocessing.CategoricalColumn):
            value, known = printable(texts[column.name]), printable(format_names(column.categories, 8))
            raise DataError(
                f"column {column.name!r}: the model was not trained on the category {value!r}. Use one of: {known}."
            )
        if column.name in problems:
            raise DataError(f"{column.name}: {problems[column.name]}")
    rows = preprocess_rows(frame, table, "mean", lambda note: _print_note(printable(note)))
    (prediction,) = predict_rows(model, rows, top, table)
    return {"input": ", ".join(cells), **prediction}


def _print_note(text: str) -> None:
    typer.echo(f"p2pfl: {text}", err=True)


def _print_predictions(predictions: Sequence[Mapping[str, Any]], console: Console, is_next_word: bool = False) -> None:
    first = predictions[0]
    show_input = "row" not in first or len({prediction["input"] for prediction in predictions}) > 1
    columns = [TableColumn("input")] if show_input else []
    columns += [number_column("row")] if "row" in first else []
    classes = [text_column("next word" if is_next_word else "label"), number_column("probability")]
    columns += classes if "label" in first else [number_column(printable(first.get("target", "value")))]
    rows: list[list[str | Text]] = []
    for prediction in predictions[:_MAX_PRINTED_ROWS]:
        leading_cells = [printable(prediction["input"])] if show_input else []
        leading_cells += [str(prediction["row"])] if "row" in prediction else []
        if "label" not in prediction:
            values = prediction["value"] if isinstance(prediction["value"], list) else [prediction["value"]]
            rows.append([*leading_cells, "  ".join(f"{value:.6g}" for value in values)])
            continue
        for rank, candidate in enumerate(prediction["top"]):
            label = Text(printable(candidate["label"]), style="" if rank else "bold")
            rows.append(
                [
                    *([""] * len(leading_cells) if rank else leading_cells),
                    label,
                    printing.format_percent(candidate["probability"]),
                ]
            )
    print_table(console, columns, rows)
    for prediction in {prediction["input"]: prediction for prediction in reversed(predictions)}.values():
        if prediction.get("file_row") != prediction.get("row"):
            location = f"row {prediction['file_row']} when {printable(prediction['input'])} is opened in a spreadsheet"
            typer.echo(f"Note: row {prediction['row']} of this output is {location}.", err=True)
    if len(predictions) > _MAX_PRINTED_ROWS:
        typer.echo(
            f"p2pfl: {len(predictions) - _MAX_PRINTED_ROWS} more rows are not shown. Add --json to print all rows.",
            err=True,
        )
