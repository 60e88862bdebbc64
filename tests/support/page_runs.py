"""Writes minimal run folders for tests of the web page."""

from p2pfl.events import Finished, Listening, RoundFinished, Started
from p2pfl.telemetry.run_folder.writer import RunFolderSink


def write_run(folder, name: str) -> None:
    files = RunFolderSink(folder, print)
    files.open()
    files(Listening(peer=f"id-{name}", name=name, seat="0", addresses=()))
    files(Started(peer=f"id-{name}", settings={"rounds": 1}, round=0, members=(name,)))
    files(RoundFinished(peer=f"id-{name}", round=0, steps=1, neighbors=0, missing=0, test_accuracy=0.5))
    files(Finished(peer=f"id-{name}", round=1, reason="rounds"))
    files.close()


def peer_verdict(**changes) -> dict:
    """Return the `verdict` in the summary of a peer that trained on two classes."""
    names = ("AUC", "accuracy", "sensitivity", "specificity", "Brier score")
    values = {
        "together": (0.91, 0.86, 0.8, 0.87, 0.021),
        "alone": (0.84, 0.83, 0.7, 0.85, 0.064),
        "trivial": (0.5, 0.8, 0.0, 1.0, None),
    }
    return {
        "sentence": "Training together was worth it: AUC 0.910 (95 % confidence interval +0.020 to +0.120).",
        "metric": "AUC",
        "scores": {model: dict(zip(names, row, strict=True)) for model, row in values.items()},
        "versus_alone": {"value": 0.07, "low": 0.02, "high": 0.12, "outcome": "better"},
        "versus_trivial": {"value": 0.41, "low": None, "high": None, "outcome": "too few rows"},
        "rows": 200,
        "groups": 200,
        "positive_class": "cancer",
        "notes": ["The trivial baseline always predicts 'no_cancer'."],
        **changes,
    }
