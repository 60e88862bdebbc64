"""Models the simulated network: step times, latency, bandwidth, and the loss of model shares.

Each kind of random draw has a separate generator, seeded from the recipe's seed. The speed of a peer, the bandwidth of
an edge and the loss of a share are seeded by that peer, edge or share, so they do not depend on the course of the run.
"""

import csv
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from p2pfl.errors import RecipeError
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.size_limits import max_table_bytes
from p2pfl.runtime.input_paths import input_path
from p2pfl.seeds import derive_seed
from p2pfl.simulation.network.distributions import Distribution, parse_distribution
from p2pfl.simulation.network.limits import BYTES_PER_MB, NetworkLimits
from p2pfl.simulation.setup.churn import ChurnEvent, initially_absent_peers, parse_churn
from p2pfl.text_files import TextDecodeError, read_text

_SAMPLES_PER_DRAW = 4096
_WILDCARD = "*"


class NetworkModel:
    """The simulated network conditions of a run: step times, latency, bandwidth, message loss and churn."""

    def __init__(self, recipe: Recipe, names: Sequence[str]) -> None:
        """Parse the recipe's network simulation settings.

        Args:
            names: The peer names that .csv files and the churn setting may refer to.

        Raises:
            RecipeError: A setting is invalid. The message names the setting and the expected format.
        """
        seed = recipe.seed
        self.limits = NetworkLimits(recipe, names, recipe.server_limit)
        self.step_s = self.limits.step_s
        self._make_latencies = partial(_make_latency_function, _latency_setting(recipe, self.limits), names)
        self.latency_s, self.preserves_order = self._make_latencies(seed)
        self._bandwidth = _make_bandwidth_function(recipe, names)
        self._loss_rate = recipe.loss_rate
        self._seed = seed
        self.churn: tuple[ChurnEvent, ...] = parse_churn(recipe.churn, names, seed)
        self.initially_absent = initially_absent_peers(self.churn)

    latency_s: Callable[[int, int], float]  # returns the latency of one message, given sender and receiver
    preserves_order: bool  # whether latencies are constant, so that messages on an edge cannot be reordered

    def restart_latencies(self, round: int) -> None:
        """Draw the next random latencies from a round's own generator, so that they do not depend on earlier rounds."""
        if not self.preserves_order:
            self.latency_s, _ = self._make_latencies(derive_seed(self._seed, "latency", round))

    def transfer_s(self, sender: int, receiver: int, size: int) -> float:
        """Return the seconds needed to transfer `size` bytes from the sender to the receiver, excluding latency."""
        return size / BYTES_PER_MB / rate if (rate := self._bandwidth(sender, receiver)) > 0 else 0.0

    def link_bytes_per_s(self, sender: int, receiver: int) -> float:
        """Return the bandwidth of a link, which may be infinite."""
        return self._bandwidth(sender, receiver) * BYTES_PER_MB or math.inf

    def is_lost(self, round: int, sender: int, receiver: int) -> bool:
        """Return whether the sender's model share for this round is lost in transit, including on every retry."""
        if not self._loss_rate:
            return False
        return derive_seed(self._seed, "loss", round, sender, receiver) / 2.0**63 < self._loss_rate


def _latency_setting(recipe: Recipe, limits: NetworkLimits) -> str:
    """Return the recipe's latency, or that of the network file if the recipe has the default."""
    is_default = recipe.latency == SETTINGS["latency"].neutral
    return str(limits.file.latency_s) if is_default and limits.file.latency_s is not None else recipe.latency


def steps_within_budget(budget_s: float | None, step_s: float, max_steps: int) -> int:
    """Return the number of gradient steps that finishes closest to the time budget, between 1 and `max_steps`.

    Live peers count their steps in the same way.
    """
    if budget_s is None or step_s <= 0:
        return max_steps
    return max(1, min(max_steps, math.floor(budget_s / step_s - 0.5) + 1))


def _make_latency_function(latency: str, names: Sequence[str], seed: int) -> tuple[Callable[[int, int], float], bool]:
    if latency.lower().endswith(".csv"):
        return _make_edge_lookup(Path(latency), "latency", "latency_s", names), True
    distribution = parse_distribution(latency, "latency")
    if distribution.constant is not None:
        constant = distribution.constant
        return lambda sender, receiver: constant, True
    draws = _sample_latencies(distribution, seed)
    return lambda sender, receiver: next(draws), False


def _sample_latencies(distribution: Distribution, seed: int) -> Iterator[float]:
    rng = np.random.default_rng(derive_seed(seed, "latency"))
    while True:
        yield from distribution.sample(rng, _SAMPLES_PER_DRAW).tolist()


def _make_bandwidth_function(recipe: Recipe, names: Sequence[str]) -> Callable[[int, int], float]:
    """Return a function that maps a sender and receiver to their bandwidth in MB/s, where 0 means unlimited."""
    if recipe.bandwidth.lower().endswith(".csv"):
        return _make_edge_lookup(Path(recipe.bandwidth), "bandwidth", "mb_per_s", names)
    distribution = parse_distribution(recipe.bandwidth, "bandwidth")
    if distribution.constant is not None:
        constant = distribution.constant
        return lambda sender, receiver: constant
    sampled: dict[tuple[int, int], float] = {}

    def rate(sender: int, receiver: int) -> float:
        edge = (sender, receiver)
        if edge not in sampled:
            rng = np.random.default_rng(derive_seed(recipe.seed, "bandwidth", sender, receiver))
            sampled[edge] = float(distribution.sample(rng, 1)[0])
        return sampled[edge]

    return rate


def _make_edge_lookup(path: Path, setting: str, column: str, names: Sequence[str]) -> Callable[[int, int], float]:
    """Return a function that looks up an edge's value in a CSV file with the columns from, to and `column`.

    A `*` in the file matches FedAvg's server, and any peer that has no more specific row.
    """
    table = _read_edge_table(path, setting, column, names)
    ends = [*(f"peer {name}" for name in names), "the server"]

    def edge_value(sender: int, receiver: int) -> float:
        for edge in ((sender, receiver), (sender, None), (None, receiver), (None, None)):
            if edge in table:
                return table[edge]
        raise RecipeError(
            f"{setting}: {path} has no row for the edge from {ends[sender]} to {ends[receiver]}. Add that row, "
            "or add a default row *,*,VALUE."
        )

    return edge_value


def _read_edge_table(
    path: Path, setting: str, column: str, names: Sequence[str]
) -> Mapping[tuple[int | None, int | None], float]:
    """Read a CSV file with the columns from, to and `column`, or raise `RecipeError` that names `setting`.

    Returns:
        The values by the indices of the sender and the receiver. None stands for any peer.
    """
    index: dict[str, int | None] = {name: position for position, name in enumerate(names)}
    index[_WILDCARD] = None
    table: dict[tuple[int | None, int | None], float] = {}
    try:
        lines = read_text(input_path(path), max_table_bytes()).splitlines()
    except (OSError, TextDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise RecipeError(f"{setting}: cannot read {path}: {reason}") from error

    # In locales with a decimal comma, spreadsheets separate cells with semicolons.
    separator, decimal = (";", ",") if lines and ";" in lines[0] else (",", ".")
    rows = csv.DictReader(lines, delimiter=separator, skipinitialspace=True)
    if set(rows.fieldnames or ()) != {"from", "to", column}:
        raise RecipeError(f"{setting}: {path} must start with the header line from,to,{column}")

    for row in rows:
        location = f"{setting}: {path}, line {rows.line_num}"
        if None in row:  # DictReader stores surplus cells under the key None
            raise RecipeError(f"{location}: the row has more than the three expected columns")
        for endpoint in (row["from"], row["to"]):
            if endpoint not in index:
                raise RecipeError(
                    f"{location}: there is no peer {endpoint!r}. Choose a peer from {names[0]} to {names[-1]}."
                )
        table[index[row["from"]], index[row["to"]]] = _parse_non_negative(row[column], location, decimal)
    return table


def _parse_non_negative(text: str | None, location: str, decimal: str) -> float:
    try:
        value = float((text or "").replace(decimal, "."))
    except ValueError:
        value = math.nan
    if not (math.isfinite(value) and value >= 0):
        raise RecipeError(f"{location}: {text!r} is not a finite, non-negative number")
    return value
