"""Evaluates the next-word models of `p2pfl demo keyboard`, and lets the user try them interactively."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeAlias

from rich.console import Console
from rich.text import Text

from p2pfl.cli.output.printing import print_prose
from p2pfl.cli.output.tables import print_table
from p2pfl.demo.gains import read_holders
from p2pfl.telemetry.run_folder.folder import RunFolder

WordPredictor: TypeAlias = Callable[[str], list[tuple[str, float]]]  # maps a text to its most likely next words

_MAX_WORDS = 12  # suggestions are shown for at most this many words at the end of a sentence


def measure_keyboards(folder: Path, data: str, holders: Mapping[str, str]) -> list[dict[str, Any]]:
    """Evaluate each writer's saved next-word models, and return the results for `summary["members"]`.

    Local-only models are included only if every writer has one.

    Args:
        folder: Run folder that contains the models.
        data: Name of the dataset.
        holders: Mapping from each member's name to the writer whose text the member trained on.

    Raises:
        ModelError: A member's model is missing or cannot be read.
    """
    from p2pfl.data.sources.load import load_data
    from p2pfl.demo.keyboards import compare_keyboards
    from p2pfl.runtime.worker_pool import single_threaded

    dataset, results = load_data(data), []
    run = RunFolder(folder)
    has_baselines = all(run.local_baseline_file(name).exists() for name in holders)
    with single_threaded():
        for name, holder in holders.items():
            alone = run.local_baseline_file(name) if has_baselines else None
            comparison = compare_keyboards(dataset, holder, run.model_file(name), alone)
            results.append({"name": name, "holder": holder, **comparison})
    return results


def prompt_for_sentences(folder: Path, console: Console, _custom_model: str | None = None) -> None:
    """Repeatedly prompt for a sentence, and print the first writer's next-word suggestions after each word.

    Args:
        folder: Run folder of a finished demo.
    """
    name, holder = next(iter(read_holders(folder).items()))
    keyboards = load_word_predictors(folder, name)
    console.print(Text(f"Type a sentence to try the keyboard of {holder}", style="bold"))
    print_prose(
        console,
        "The keyboard suggests three next words after each word you type. To quit, enter an empty line or press "
        "Ctrl-C.",
    )
    while True:
        console.print()
        sentence = console.input(Text("sentence: ")).strip()
        if not sentence:
            return
        console.print()
        print_suggestions(console, sentence, keyboards)


def load_word_predictors(folder: Path, name: str) -> dict[str, WordPredictor]:
    """Return a member's next-word predictors by column title: word counts, local-only model and collaborative model."""
    from p2pfl.learning.inference.keyboard import suggest_words, suggest_words_from_counts

    together, alone = RunFolder(folder).model_file(name), RunFolder(folder).local_baseline_file(name)
    predictors: dict[str, WordPredictor] = {"word counts": lambda text: suggest_words_from_counts(together, text)}
    if alone.exists():
        predictors["trained alone"] = lambda text: suggest_words(alone, text)
    return {**predictors, "together": lambda text: suggest_words(together, text)}


def print_suggestions(console: Console, sentence: str, keyboards: Mapping[str, WordPredictor]) -> None:
    """Print a table of the next words that each predictor suggests after each word of a sentence."""
    words = sentence.split()
    rows = []
    for count in range(max(1, len(words) - _MAX_WORDS + 1), len(words) + 1):
        text = " ".join(words[:count])
        rows.append(
            (words[count - 1], *(", ".join(word for word, _ in predictor(text)) for predictor in keyboards.values()))
        )
    print_table(console, ("after", *keyboards), rows)
