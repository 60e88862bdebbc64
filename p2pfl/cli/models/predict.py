"""Implements `p2pfl predict`, which runs a saved model on images, texts or table rows."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.models.evaluate import MODEL_MISSING_DEFAULT, CustomModelOption, ModelFile, warn_if_untrained
from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import check_output_file
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.options.run_folders import select_model_file
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import TableColumn, number_column, print_table, text_column
from p2pfl.errors import DataError, ModelError, UsageError
from p2pfl.printable import format_digits, format_names, format_percent, pluralize, printable
from p2pfl.recipe.read_options import read_arguments
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import find_name, unused_name
from p2pfl.storage.files.atomic_files import write_output
from p2pfl.telemetry.csv_text import dataframe_to_csv

if TYPE_CHECKING:
    from p2pfl.learning.inference.predict import SavedModel

EXAMPLES = """Examples:

p2pfl predict runs/alice digit.png

p2pfl predict alice.safetensors scans/*.jpg --invert yes --top 3

p2pfl predict alice.safetensors houses.csv --out answers.csv

p2pfl predict alice.safetensors age=63 smokes=yes

p2pfl predict alice.safetensors "how are"

p2pfl predict alice.safetensors letter.txt"""

Answer: TypeAlias = tuple[dict[str, Any], dict[str, Any]]  # the cells that identify an input, and its prediction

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
    out: Annotated[Path | None, typer.Option(help="CSV file for the IDs, predictions and probabilities.")] = None,
    read_settings: Settings,
    json: options.Json = False,
) -> None:
    """Make predictions with a saved model on images, texts or the rows of a .csv file."""
    from p2pfl.learning.decision import describe_decision
    from p2pfl.learning.inference.predictor import open_saved_model, predict_images

    file = select_model_file(file)
    saved = open_saved_model(file, model)
    warn_if_untrained(file, saved.facts)
    metadata = saved.facts
    kind = metadata.preparation.get("kind")

    # The inputs are one table row if all of them have the form COLUMN=VALUE.
    files = [Path(name) for name in inputs]
    cells = [text for text, path in zip(inputs, files, strict=True) if "=" in text and not path.exists()]
    is_typed_row = len(cells) == len(inputs)
    file_flags = read_arguments({key: value for key, value in read_settings.items() if key not in _HARMLESS_SETTINGS})
    if file_flags and (kind != "table" or is_typed_row):
        raise UsageError(
            f"{file_flags[0]} applies only to table files. Remove it, and give any typed values in the model's units."
        )
    is_next_word = "next word" in (kind, metadata.preparation.get("predicts"))
    labels = () if is_next_word else metadata.labels
    if out is not None:
        check_output_file(out, ".csv", [file, *files])
        top = len(labels) or top  # the file has the probability of every class

    answers: list[Answer] = []
    if kind in ("text", "next word"):
        predictions = _predict_texts(saved, inputs, top)
    elif kind == "image":
        predictions = predict_images(saved, files, invert, top or 1, _print_note)
    elif kind == "table":
        if is_typed_row:
            predictions = [_predict_single_row(saved, cells, top or 1)]
        else:
            predictions, answers = _predict_tables(saved, files, top or 1, read_settings, has_answers=bool(out))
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

    if rule := describe_decision(labels, metadata.decision_weights):
        _print_note(printable(rule))
    if out is not None:
        if not answers:
            for prediction in predictions:
                identifiers: dict[str, Any] = {key: prediction[key] for key in ("input", "row") if key in prediction}
                answers.append((identifiers, prediction))
        write_output(out, _format_answers(answers, labels).encode(errors="surrogateescape"), mode=0o600)
        skipped = len(answers) - len(predictions)
        remark = f" ({skipped} empty or skipped, and so without a prediction)" if skipped else ""
        typer.echo(f"Wrote {pluralize(len(answers), 'row')} to {printable(str(out))}{remark}.", err=json)
    if json:
        printing.print_json({"model": str(file), "task": metadata.task, "predictions": predictions})
    elif out is None:
        _print_predictions(predictions, printing.console(json=False), is_next_word)


def _predict_texts(model: "SavedModel", inputs: Sequence[str], top: int | None) -> list[dict[str, Any]]:
    """Return a prediction for each input text. A file or folder path is expanded to the texts that it contains."""
    from p2pfl.data.text.reading import TEXT_COLUMN_EXAMPLE, TEXT_EXTENSIONS, parse_text_source, read_texts
    from p2pfl.learning.inference.predict_text import NUM_SUGGESTIONS, predict_texts, predicts_next_word

    texts: list[str] = []
    origins: list[dict[str, Any]] = []  # for each text, the argument and the table row that it came from
    for argument in inputs:
        source = parse_text_source(argument) if argument else None
        if source is None:
            if Path(argument).suffix.lower() in (*TEXT_EXTENSIONS, ".csv"):
                raise DataError(
                    f"no text was found in {argument}. Check the path. For a table, also name the text column, as in "
                    f"{TEXT_COLUMN_EXAMPLE}."
                )
            texts.append(argument)
            origins.append({"input": argument})
            continue
        corpus = read_texts(replace(source, predict="words"))
        locations = [{"row": row} for row in corpus.rows] or [{}] * len(corpus.texts)
        for location, text in zip(locations, corpus.texts, strict=True):
            texts.append(text)
            origins.append({"input": argument, **location})

    default_top = NUM_SUGGESTIONS if predicts_next_word(model.facts) else 1
    predictions = predict_texts(model, texts, top or default_top)
    return [{**origin, **prediction} for origin, prediction in zip(origins, predictions, strict=True)]


def _predict_tables(
    model: "SavedModel", paths: Sequence[Path], top: int, settings: Settings, *, has_answers: bool
) -> tuple[list[dict[str, Any]], list["Answer"]]:
    """Return the predictions for table files, and if requested an answer for each row, even a skipped one."""
    from p2pfl.learning.inference.predictor import predict_table

    predictions, answers = [], []
    for path in paths:
        table, by_row = predict_table(model, path, top, settings, _print_note)
        header_offset = table.file.rows.file_row_number(0) - 1
        predictions += [
            {"input": str(path), "row": row - header_offset, "file_row": row, **prediction}
            for row, prediction in by_row.items()
        ]
        for row, cells in table.identifying_cells() if has_answers else ():
            file = {unused_name("input", cells): str(path)} if len(paths) > 1 else {}
            answers.append((file | cells, by_row.get(row, {})))
    return predictions, answers


def _format_answers(answers: Sequence["Answer"], labels: Sequence[str]) -> str:
    """Format answers as CSV. The user's columns keep their names, and a new column that clashes gets a suffix."""
    import pandas as pd

    from p2pfl.learning.inference.predictor import class_probabilities

    cells = pd.DataFrame([cells for cells, _ in answers])
    results = pd.DataFrame(
        [[each.get("label", each.get("value")), *class_probabilities(each, labels)] for _, each in answers],
        columns=[unused_name(name, cells) for name in ("prediction", *(f"probability_{label}" for label in labels))],
    )
    return dataframe_to_csv(pd.concat([cells, results], axis=1))


def _predict_single_row(model: "SavedModel", cells: Sequence[str], top: int) -> dict[str, Any]:
    """Return the prediction for one row given as COLUMN=VALUE arguments. Omitted columns count as missing."""
    from p2pfl.data.tables.encoding import preprocessing
    from p2pfl.data.tables.encoding.manual_row import parse_manual_row, strip_units
    from p2pfl.learning.inference.predict import check_codes, predict_rows, preprocess_rows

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
    numbers = strip_units(texts, table)
    for name, number in numbers.items():
        note = f"{name}: read {texts[name]!r} as {number}. Units are not converted, so use the model's unit."
        _print_note(printable(note))
    frame, problems = parse_manual_row(texts | numbers, table)
    for column in table.columns:
        if column.name in problems and isinstance(column, preprocessing.CategoricalColumn):
            value, known = printable(texts[column.name]), printable(format_names(column.categories, 8))
            raise DataError(
                f"column {column.name!r}: the model was not trained on the category {value!r}. Use one of: {known}."
            )
        if column.name in problems:
            raise DataError(f"{column.name}: {problems[column.name]}")
    rows = preprocess_rows(frame, table, "mean", lambda note: _print_note(printable(note)))
    check_codes(model, frame, table, _print_note)
    (prediction,) = predict_rows(model, rows, top, table)
    return {"input": ", ".join(cells), **prediction}


def _print_note(text: str) -> None:
    typer.echo(f"p2pfl: {text}", err=True)


def _print_predictions(predictions: Sequence[Mapping[str, Any]], console: Console, is_next_word: bool = False) -> None:
    """Print a table of the first predictions, and notes on its row numbers and on the rows that are left out."""
    first = predictions[0]
    show_input = "row" not in first or len({prediction["input"] for prediction in predictions}) > 1
    columns = []
    if show_input:
        columns.append(TableColumn("input"))
    if "row" in first:
        columns.append(number_column("row"))
    if "label" in first:
        columns += [text_column("next word" if is_next_word else "label"), number_column("probability")]
    else:
        columns.append(number_column(printable(first.get("target", "value"))))
    rows = []
    for prediction in predictions[:_MAX_PRINTED_ROWS]:
        rows += _prediction_rows(prediction, show_input)
    print_table(console, columns, rows)
    first_of_each_input = {prediction["input"]: prediction for prediction in reversed(predictions)}
    for prediction in first_of_each_input.values():
        if prediction.get("file_row") != prediction.get("row"):
            location = f"row {prediction['file_row']} when {printable(prediction['input'])} is opened in a spreadsheet"
            typer.echo(f"Note: row {prediction['row']} of this output is {location}.", err=True)
    if len(predictions) > _MAX_PRINTED_ROWS:
        typer.echo(
            f"p2pfl: {len(predictions) - _MAX_PRINTED_ROWS} more rows are not shown. Add --out or --json to get them.",
            err=True,
        )


def _prediction_rows(prediction: Mapping[str, Any], show_input: bool) -> list[list[str | Text]]:
    """Return the table rows of a prediction: one for a value, or one for each of the most likely labels."""
    leading_cells = []
    if show_input:
        leading_cells.append(printable(prediction["input"]))
    if "row" in prediction:
        leading_cells.append(str(prediction["row"]))
    if "label" not in prediction:
        values = prediction["value"] if isinstance(prediction["value"], list) else [prediction["value"]]
        return [[*leading_cells, "  ".join(format_digits(value, 6) for value in values)]]
    rows: list[list[str | Text]] = []
    for rank, candidate in enumerate(prediction["top"]):
        label = Text(printable(candidate["label"]), style="bold" if rank == 0 else "")
        rows.append([*leading_cells, label, format_percent(candidate["probability"])])
        leading_cells = [""] * len(leading_cells)  # only the first row names the input
    return rows
