"""Measures how much collaborative training improves next-word prediction for one writer."""

from pathlib import Path
from typing import Any

from p2pfl.data.examples import Data
from p2pfl.data.sources.load import load_data
from p2pfl.demo.members import paired_verdict
from p2pfl.learning.inference.keyboard import Keyboard, WordCounts
from p2pfl.learning.models.load import load_model
from p2pfl.learning.models.next_word import is_in_top3
from p2pfl.learning.verdict.difference import sample_groups


def compare_keyboards(data: str | Data, holder: str, together: Path, alone: Path | None = None) -> dict[str, Any]:
    """Compute the top-3 next-word accuracy of a writer's models on that writer's test messages.

    Args:
        data: Dataset of all writers, or its name.
        holder: Name of the writer.
        together: File of the model that was trained together with the other peers.
        alone: File of the model that was trained on the writer's data only, if there is one.

    Returns:
        A dictionary with the accuracy of the writer's word counts by themselves ("counts"), and of each model combined
        with those counts ("alone", "together"). It also contains the numbers of training and test samples
        ("trained_on", "tested_on") and, if `alone` is provided, the result of a significance test ("verdict").

    Raises:
        DataError: The dataset cannot be loaded.
        ModelError: A model cannot be loaded.
    """
    dataset = load_data(data) if isinstance(data, str) else data
    writer_data = dataset.for_owner(holder)
    counts, test = WordCounts(writer_data.train, dataset.outputs), writer_data.test
    correct = {"counts": is_in_top3(counts.count_probabilities(test.inputs), test.targets)}
    for name, file in (("alone", alone), ("together", together)):
        if file is not None:
            keyboard = Keyboard(dataset.labels, load_model(file), counts)
            correct[name] = is_in_top3(keyboard.probabilities(test.inputs), test.targets)
    result: dict[str, Any] = {"trained_on": len(writer_data.train), "tested_on": len(test)}
    result |= {name: {"accuracy": float(hits.double().mean())} for name, hits in correct.items()}
    if "alone" in correct:
        result["verdict"] = paired_verdict(
            correct["together"], correct["alone"], sample_groups(test, dataset.preparation)
        )
    return result
