"""Parses the `keep` setting, which selects the rounds whose models are saved, and tracks the best round."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.errors import RecipeError
from p2pfl.specs import split_names

BEST = "best"
BEST_ROUND_METRICS = ("validation_accuracy", "validation_loss", "test_accuracy", "test_loss")
Row = Mapping[str, int | float | None]  # a row of rounds.csv
_EVERY = re.compile(r"every\s*[=:]\s*(\d+)")


@dataclass(frozen=True)
class SavedRounds:
    """The rounds whose models are saved in addition to the final models.

    Attributes:
        rounds: Round numbers, starting at 1 as in the printed output.
        every: Interval in rounds at which models are also saved, or 0 for none.
        best: Whether the round with the best validation score is also saved.
    """

    rounds: frozenset[int] = frozenset()
    every: int = 0
    best: bool = False

    def __contains__(self, round: int) -> bool:
        """Return whether the models are saved after `round` completed rounds."""
        return round in self.rounds or (self.every > 0 and round % self.every == 0)

    def folder_names(self, round: int, *, best: bool) -> list[str]:
        """Return the names of the folders in which to save a round's models.

        `best` indicates that the round has the best validation score so far.
        """
        names = []
        if round in self:
            names.append(f"round-{round}")
        if best and self.best:
            names.append(BEST)
        return names


def parse_keep_setting(text: str, validation: float) -> SavedRounds:
    """Parse the `keep` setting, such as `10,20,best` or `every=10`.

    Args:
        validation: The fraction of samples held out for validation. `best` requires a nonzero value.

    Raises:
        RecipeError: The string is malformed, or it contains `best` and there is no validation set.
    """
    rounds = set()
    every = 0
    best = False
    for part in split_names(text):
        match = _EVERY.fullmatch(part.lower())
        if part.lower() == BEST:
            best = True
        elif match and int(match[1]):
            every = int(match[1])
        elif part.isdecimal() and int(part):
            rounds.add(int(part))
        else:
            raise RecipeError(
                f"keep = {text}: {part!r} is not a valid round. Rounds start at 1. Use a value such as 10,20,best or "
                "every=10.",
                setting="keep",
            )
    if best and not validation:
        raise RecipeError(
            "keep = best: the best round is selected on a validation set, never on the test set, but this run has no "
            "validation set. Set validation = 0.1, for example. With auto, remove best, because the final model is the "
            "best round.",
            setting="keep",
        )
    return SavedRounds(frozenset(rounds), every, best)


@dataclass(frozen=True)
class BestRound:
    """The round with the highest validation accuracy, or with the lowest validation loss. See `beats`.

    Attributes:
        round: The round number, starting at 1.
        figures: The round's validation and test metrics, averaged over peers. The test metrics play no part in the
            selection.
        is_final: Whether this round supplied the run's final model, as with `stop_after`.
    """

    round: int
    figures: Mapping[str, float | None]
    is_final: bool = False

    @classmethod
    def of(cls, row: Row, *, is_final: bool = False) -> "BestRound | None":
        """Create an instance from a row of rounds.csv, or return None if the row has no validation metrics."""
        metrics = {name: row.get(name) for name in BEST_ROUND_METRICS}
        if metrics["validation_accuracy"] is None and metrics["validation_loss"] is None:
            return None
        return cls(int(row["round"] or 0) + 1, metrics, is_final)

    def beats(self, other: "BestRound | None", *, by_loss: bool = False) -> bool:
        """Return whether this round has a strictly better validation score than `other`, or `other` is None.

        Args:
            by_loss: Whether to ignore the accuracy, which rewards a model for never predicting a rare class.
        """
        return other is None or self._score(by_loss) > other._score(by_loss)

    @property
    def summary(self) -> dict[str, int | float | None]:
        """The round number and its metrics, as stored in the run's summary."""
        return {"round": self.round, **self.figures} | ({"final": True} if self.is_final else {})

    def _score(self, by_loss: bool) -> float:
        accuracy, loss = self.figures["validation_accuracy"], self.figures["validation_loss"]
        return accuracy if accuracy is not None and not by_loss else -math.inf if loss is None else -loss
