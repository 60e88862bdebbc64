"""Averages the values that a loop logs during one round."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch

from p2pfl.errors import UsageError
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS

RESERVED_NAMES = {*METRICS_COLUMNS, "epsilon", "epsilon_left"} - {"train_loss", "test_loss", "test_accuracy"}


class LoggedValues:
    """The sums of logged values. Tensors stay on their device until the round ends, so logging waits for no GPU."""

    def __init__(self) -> None:
        self._sums: dict[str, Any] = {}
        self._counts: Counter[str] = Counter()

    def add(self, values: Mapping[str, Any]) -> None:
        """Add values by name, or raise `UsageError` if a name is reserved or a value is not one number."""
        for given, value in values.items():
            name = "loss" if given == "train_loss" else given
            if name in RESERVED_NAMES:
                raise UsageError(f"{name!r} is a column that p2pfl writes itself. Log the value under another name.")
            number = _as_number(name, value)
            if name == "test_accuracy" and number > 1:
                raise UsageError(f"test_accuracy is {number:g}, but it must be a fraction from 0 to 1.")
            self._sums[name] = self._sums.get(name, 0.0) + number
            self._counts[name] += 1

    def means(self) -> dict[str, float]:
        """Return the mean of each value since the last call of `pop_means`."""
        return {name: float(total) / self._counts[name] for name, total in self._sums.items()}

    def pop_means(self) -> dict[str, float]:
        """Return `means`, and start anew."""
        means = self.means()
        self._sums = {}
        self._counts = Counter()
        return means


def _as_number(name: str, value: Any) -> torch.Tensor | float:
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return value.detach().reshape(()).float()
    try:
        return float(value)
    except (TypeError, ValueError) as error:
        raise UsageError(f"the logged value {name!r} is not a single number. Log its mean, for example.") from error
