"""Prints the digits that each speaker's models confuse most often, at the end of `p2pfl demo voice`."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

from rich.console import Console
from rich.text import Text

from p2pfl.cli.models.evaluate import confusion_matrix
from p2pfl.cli.models.evaluate_report import top_misclassifications
from p2pfl.cli.output.printing import print_prose
from p2pfl.cli.output.tables import TableColumn, print_table, text_column
from p2pfl.demo.gains import read_holders
from p2pfl.telemetry.run_folder.folder import RunFolder

ConfusionCounts: TypeAlias = Sequence[Sequence[int]]  # counts indexed by [true class][predicted class]

_MAX_MISTAKES = 3  # number of mistakes listed per model


def print_confused_digits(folder: Path, console: Console, custom_model: str | None = None) -> None:
    """Print the most frequent misclassifications of each speaker's models on that speaker's test recordings.

    Args:
        folder: Run folder of a finished demo.
        custom_model: The user's custom model class or function, if any.
    """
    console.print(Text("Digits that each voice's model confuses most often", style="bold"))
    print_prose(
        console, "Each entry shows: spoken digit → predicted digit (percentage of the recordings of that spoken digit)."
    )
    console.print()
    print_mistakes(console, compute_confusions(folder, custom_model))


def compute_confusions(folder: Path, custom_model: str | None = None) -> dict[str, dict[str, ConfusionCounts]]:
    """Compute the confusion matrices of each speaker's models on that speaker's test recordings.

    The result is keyed by speaker, and then by "alone" or "together".
    """

    from p2pfl.data.sources.load import load_data
    from p2pfl.learning.inference.predict import compute_outputs
    from p2pfl.learning.models.load_for_inference import load_for_inference
    from p2pfl.storage.models.model_files import read_model_metadata

    run = RunFolder(folder)
    matrices: dict[str, dict[str, ConfusionCounts]] = {}
    for name, holder in read_holders(folder).items():
        files = {"alone": run.local_baseline_file(name), "together": run.model_file(name)}
        matrices[holder] = {}
        for variant, file in files.items():
            if file.exists():
                metadata = read_model_metadata(file)
                test_set = load_data(metadata.data).for_owner(holder).test
                model = load_for_inference(file, metadata, custom_model, metadata.input_shape, metadata.outputs)
                outputs = compute_outputs(str(file), model, test_set)
                matrices[holder][variant] = confusion_matrix(outputs.argmax(1), test_set.targets, outputs.shape[1])
    return matrices


def print_mistakes(console: Console, matrices: Mapping[str, Mapping[str, ConfusionCounts]]) -> None:
    """Print a table of each speaker's most frequent misclassifications when trained alone and together."""
    rows = [
        (voice, *(format_mistakes(models.get(variant, ())) for variant in ("alone", "together")))
        for voice, models in matrices.items()
    ]
    print_table(console, (TableColumn("voice"), text_column("trained alone"), text_column("together")), rows)


def format_mistakes(confusion: ConfusionCounts) -> str:
    """Format the most frequent errors in a confusion matrix as "true → predicted (percent)", such as "9 → 5 (31)"."""
    return ", ".join(
        f"{spoken} → {predicted} ({100 * count / sum(confusion[spoken]):.0f})"
        for spoken, predicted, count in top_misclassifications(confusion, _MAX_MISTAKES)
    )
