"""Prompts for a patient's data at the end of `p2pfl demo hospital`, and prints each hospital's prediction."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from rich.console import Console
from rich.text import Text

from p2pfl.cli.output.printing import print_prose
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.demo.gains import read_holders
from p2pfl.errors import UsageError
from p2pfl.telemetry.run_folder.folder import RunFolder

if TYPE_CHECKING:
    from p2pfl.data.tables.declarations.column import ColumnDeclaration

Answer: TypeAlias = "float | str | None"  # None means unknown

_FIRST_COLUMN = "age"
_UNKNOWN = "unknown"
# Default answers, used when the user just presses Enter. Age has no default.
_DEFAULT_ANSWERS: Mapping[str, Answer] = {
    "sex": "male",
    "chest pain": "asymptomatic",
    "blood pressure": 140.0,
    "cholesterol": 250.0,
    "high blood sugar": "no",
    "ecg": "normal",
    "top heart rate": 130.0,
    "exercise angina": "no",
    "st depression": 1.0,
}
_UNITS = {
    "blood pressure": "mm Hg",
    "cholesterol": "mg/dl",
    "top heart rate": "beats per minute",
    "st depression": "mm",
}


def prompt_for_patients(folder: Path, console: Console, custom_model: str | None = None) -> None:
    """Repeatedly prompt for a patient's data, and print each hospital's prediction when trained alone and together.

    Args:
        folder: Run folder of a finished demo.
        custom_model: The user's custom model class or function, if any.
    """
    from p2pfl.data.sources.heart_and_voices import HEART_COLUMNS

    console.print(Text("Enter a patient's data to see the models' predictions", style="bold"))
    print_prose(
        console,
        "Press Enter to accept the value in brackets, or type ? for an unknown number. To quit, leave the age empty "
        "or press Ctrl-C.",
    )
    while True:
        console.print()
        patient: dict[str, Answer] = {}
        for name, declared in HEART_COLUMNS.items():
            answer = _prompt_for_column(console, name, declared)
            if answer is None and name == _FIRST_COLUMN:
                return
            patient[name] = answer
        console.print()
        print_predictions(console, predict_probabilities(folder, patient, custom_model))


def _prompt_for_column(console: Console, name: str, declared: "ColumnDeclaration") -> Answer:
    """Prompt for the value of one column until the user enters a valid answer."""
    values = [_UNKNOWN if value == "missing" else value for value in declared if isinstance(value, str)]
    if values:
        hint = ", ".join(f"{index} {value}" for index, value in enumerate(values, start=1))
    else:
        hint = f"{declared[0]:g} to {declared[1]:g}{f' {_UNITS[name]}' if name in _UNITS else ''}"
    default = _DEFAULT_ANSWERS.get(name)
    default_text = f" [{default:g}]" if isinstance(default, float) else f" [{default}]" if default else ""
    while True:
        typed = console.input(Text(f"{name} ({hint}){default_text}: ")).strip()
        if not typed:
            return default
        try:
            return parse_answer(typed, declared)
        except UsageError as error:
            console.print(Text(f"  {error}"))


def parse_answer(typed: str, declared: "ColumnDeclaration") -> Answer:
    """Parse the user's answer into a number or category, or None for "unknown".

    Args:
        typed: A number with a decimal point or comma, or a category given by its name, a prefix or its 1-based index.
        declared: The column's numeric range or list of categories.

    Raises:
        UsageError: The number is out of range, or the answer does not match exactly one category.
    """
    typed = typed.strip().lower()
    if isinstance(declared[0], str):
        return _parse_category(typed, [str(value) for value in declared])
    low, high = float(declared[0]), float(declared[1])
    if typed in (_UNKNOWN, "?"):
        return None
    try:
        answer = float(typed.replace(",", "."))
    except ValueError:
        answer = float("nan")
    if not low <= answer <= high:
        raise UsageError(f"invalid value. Enter a number from {low:g} to {high:g}, or ? if it is unknown.")
    return answer


def _parse_category(typed: str, values: Sequence[str]) -> str | None:
    """Return the category that the user chose by its number, name or unique prefix, or None for a missing value."""
    if typed.isascii() and typed.isdigit() and 1 <= int(typed) <= len(values):
        matches = [values[int(typed) - 1]]
    else:
        labels = {value: _UNKNOWN if value == "missing" else value for value in values}
        matches = [value for value in values if labels[value] == typed]
        if not matches:
            matches = [value for value in values if labels[value].startswith(typed)]
    if len(matches) != 1:
        raise UsageError(f"invalid choice. Enter one of the listed values, or its number from 1 to {len(values)}.")
    return None if matches[0] == "missing" else matches[0]


def predict_probabilities(
    folder: Path, patient: Mapping[str, Answer], custom_model: str | None = None
) -> dict[str, tuple[float | None, float]]:
    """Predict a patient's probability of heart disease with each hospital's saved models.

    Returns:
        A mapping from hospital name to two probabilities: that of the local-only model (None if there is none), and
            that of the collaboratively trained model.
    """
    import numpy as np
    import pandas as pd

    from p2pfl.data.examples import Examples
    from p2pfl.data.tables.encoding.preprocessing import decode_table_preprocessing, encode_inputs
    from p2pfl.learning.inference.predict import compute_outputs
    from p2pfl.learning.models.load_for_inference import load_for_inference
    from p2pfl.storage.models.model_files import read_model_metadata

    frame = pd.DataFrame([{name: np.nan if value is None else value for name, value in patient.items()}])

    def predict_with(file: Path) -> float:
        import torch

        metadata = read_model_metadata(file)
        rows = torch.from_numpy(encode_inputs(frame, decode_table_preprocessing(metadata.preparation), "category"))
        model = load_for_inference(file, metadata, custom_model, metadata.input_shape, metadata.outputs)
        outputs = compute_outputs(str(file), model, Examples(rows, torch.zeros(1, dtype=torch.int64)))
        return float(outputs.softmax(1)[0, 1])

    predictions, holders = {}, read_holders(folder)
    run = RunFolder(folder)
    for file in run.model_files():
        alone = run.local_baseline_file(file.stem)
        predictions[holders.get(file.stem, file.stem)] = (
            predict_with(alone) if alone.exists() else None,
            predict_with(file),
        )
    return predictions


def print_predictions(console: Console, predictions: Mapping[str, tuple[float | None, float]]) -> None:
    """Print each hospital's predicted probability of heart disease, for the models trained alone and together."""
    rows = [
        (name, *("–" if p is None else f"{100 * p:.0f} %" for p in answers)) for name, answers in predictions.items()
    ]
    print_table(
        console, ("probability of heart disease", number_column("trained alone"), number_column("together")), rows
    )
    alone_probabilities = [alone for alone, _ in predictions.values() if alone is not None]
    if len(alone_probabilities) > 1:
        alone_range = 100 * (max(alone_probabilities) - min(alone_probabilities))
        together = [probability for _, probability in predictions.values()]
        together_range = 100 * (max(together) - min(together))
        console.print()
        print_prose(
            console,
            f"The hospitals' predictions differ by up to {alone_range:.0f} percentage points when trained alone, and "
            f"by up to {together_range:.0f} when trained together.",
        )
    print_prose(console, "This is a demonstration, not medical advice.")
