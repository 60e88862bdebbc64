"""Finds the true state of a simulation from what happens afterward. It shares no code with the diagnosis.

Gains count steps: one point of accuracy, or 5 % of a loss. The future of a quadratic problem is its expected loss, from
a plain NumPy loop. That of any other run is a simulation with three times as many rounds.
"""

import json
import math
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import torch

import p2pfl
from p2pfl.data.sources.quadratic import exact_objective, loss_for_dataset
from p2pfl.graphs.mixing import mixing_csr

ACCURACY_STEP = 0.01
LOSS_STEP = 0.05
_REPETITIONS = 200


@dataclass
class Run:
    """The files of a simulation."""

    folder: Path

    def __post_init__(self):
        self.summary = json.loads((self.folder / "summary.json").read_text())
        self.table = pd.read_csv(self.folder / "rounds.csv")
        self.has_failed = bool(self.summary["error"])
        self.keeps_best = bool((self.summary["best"] or {}).get("final"))
        self.is_quadratic = self.summary["data"].startswith("quadratic")
        self.losses = self.table["test_loss"].dropna()
        self.accuracies = self.table["test_accuracy"].dropna()
        self.training_losses = self.table["train_loss"].dropna()

    def saved(self, name: str) -> float:
        """Return a score of the saved models, or NaN."""
        if name == "excess loss":
            return self.saved("loss") - self.summary["optimum"]
        if name == "training loss":
            return level(self.training_losses)
        return (self.summary[name.removeprefix("test ")] or {"mean": math.nan})["mean"]


def level(values: pd.Series) -> float:
    """Return the mean of the last fifth of the values."""
    return values.iloc[-max(1, round(len(values) / 5)) :].mean()


def loss_step(now: float, first: float) -> float:
    """Return 5 % of a loss. A loss that approaches 0 counts as a fiftieth of its first value."""
    return LOSS_STEP * max(now, 0.02 * first)


@dataclass(frozen=True)
class Change:
    """How a score changes if a run lasts three times as long, in steps of which higher is better.

    Attributes:
        best: The gain in the best of four parts of the added rounds.
        last: The gain in the last part.
        error: The standard error of such a gain.
        lost: By how much the score was already below its best value.
    """

    best: float
    last: float
    error: float
    lost: float


def measure_change(short: pd.Series, longer: pd.Series, step: float) -> Change:
    """Compare the end of a curve with the rounds that follow. `step` is negative for a loss."""
    short, longer = short / step, longer / step
    count = max(1, round(len(short) / 5))
    added = longer[longer.index > short.index[-1]].to_numpy()
    ending = short.iloc[-count:].to_numpy()
    if np.allclose(short.iloc[:-1], longer.reindex(short.index[:-1])):  # center the window on the last round
        ending = np.concatenate([ending, added[: count - 1]])
    else:  # a schedule that stretches with the run
        ending = ending[len(ending) // 2 :]
    parts = np.array([part.mean() for part in np.array_split(added, min(4, len(added)))])
    blocks = [part.mean() for part in np.array_split(added, min(8, len(added)))]
    error = np.sqrt(np.mean(np.diff(blocks, 2) ** 2) / 6) if len(blocks) > 3 else 0.0
    now = ending.mean()
    return Change(parts.max() - now, parts[-1] - now, error, short.rolling(count).mean().max() - now)


def true_states(run: Run, longer: Run, constant: Run | None, *, is_strict: bool) -> set[str]:
    """Return the states that the longer run does not contradict.

    Args:
        constant: The longer run without its learning rate schedule, if it has one.
        is_strict: Whether "still improving" needs a whole step instead of half a step, and noise refutes "converged".
    """
    if run.has_failed or longer.has_failed:
        return {"diverged"}
    fits_more = level(longer.training_losses) < level(run.training_losses.loc[: run.losses.idxmin()])
    worsening = "overfitting" if fits_more else "diverged"  # a private run has no training loss
    if min(level(run.losses), level(longer.losses)) > 4 * run.losses.iloc[0]:
        return {worsening}
    step = loss_step(level(run.losses), run.losses.iloc[0])
    if run.keeps_best:
        gains = [(longer.saved("accuracy") - run.saved("accuracy")) / ACCURACY_STEP] if len(run.accuracies) else []
        changes = [Change(gain, gain, 0, 0) for gain in (*gains, (run.saved("loss") - longer.saved("loss")) / step)]
    else:
        changes = [measure_change(run.accuracies, longer.accuracies, ACCURACY_STEP)] if len(run.accuracies) else []
        changes.append(measure_change(run.losses, longer.losses, -step))
    main, loss = changes[0], changes[-1]
    allowance = 0 if is_strict else 2
    improves = any(change.best - allowance * change.error >= 1 for change in changes)
    gets_worse = max(main.lost, -main.last) - allowance * main.error > 2
    has_learned = beats_constant_prediction(longer)
    leads = [0.0] if constant is None or constant.has_failed else _leads(constant, run, step)
    is_held_back = leads[0] >= 2

    states = set()
    if max(change.best for change in changes) >= (1 if is_strict else 0.5):
        states.add("still improving")
    if not has_learned or (max(leads) >= (2 if is_strict else 1) and not improves):
        states.add("not learning")
    if has_learned and not (improves or gets_worse or is_held_back):
        states.add("converged")
    if loss.last < 0.5 and loss.lost - loss.last >= 1 and main.best - allowance * main.error < 1:
        states.add(worsening)
    if len(run.training_losses) and level(longer.training_losses) > 2 * longer.training_losses.iloc[0]:
        states.add("diverged")
    return states


def _leads(run: Run, other: Run, step: float) -> list[float]:
    """Return by how many steps a run's best tenth leads another run's end, in accuracy if it has one, and in loss."""
    count = max(1, len(run.losses) // 10)
    loss_lead = (level(other.losses) - run.losses.rolling(count).mean().min()) / step
    if not len(run.accuracies):
        return [loss_lead]
    return [(run.accuracies.rolling(count).mean().max() - level(other.accuracies)) / ACCURACY_STEP, loss_lead]


def beats_constant_prediction(run: Run) -> bool:
    has_lower_loss = run.saved("loss") < (1 - LOSS_STEP) * run.summary["trivial_loss"]
    return has_lower_loss or run.saved("accuracy") > (run.summary["trivial"] or 1) + 0.03


def expected_excess(run: Run, rounds: int) -> pd.DataFrame:
    """Return the expected excess loss of the peers' models on a quadratic problem, for each of `rounds` rounds.

    The column `bias` is the part that more training would remove: the excess loss of the expected average model.
    """
    settings = p2pfl.load_run(run.folder).recipe
    recipe = p2pfl.Recipe(rounds=rounds, lr=settings.lr, lr_schedule=settings.lr_schedule)
    peers, batch_size = settings.peers, settings.batch_size
    graphs, momentum = settings.schedule(peers), 0.9 if "momentum" in settings.optimizer else 0.0
    data = p2pfl.load_data(run.summary["data"])
    objective = exact_objective(data, np.arange(len(data.train)))
    hessian = np.eye(len(objective.optimum)) if objective.hessian is None else objective.hessian
    origin = torch.zeros(len(data.train), len(hessian), requires_grad=True)
    loss_for_dataset(data.name)(origin, data.train.targets).backward()
    gradients_at_0 = (len(origin) * origin.grad.double().numpy()).reshape(peers, -1, len(hessian))
    samples = gradients_at_0.shape[1]

    rng = np.random.default_rng(0)
    models = np.zeros((_REPETITIONS, peers, len(hessian)))
    velocities, rows = np.zeros_like(models), []
    orders = np.array([rng.permutation(samples) for _ in range(4000)])
    for round in range(rounds):
        for step in range(settings.steps):
            start = step * batch_size % samples
            if start == 0:  # every round and every epoch shuffles the samples
                chosen = rng.integers(len(orders), size=(_REPETITIONS, peers))
            batch = gradients_at_0[np.arange(peers)[:, None], orders[chosen, start : start + batch_size]]
            velocities = momentum * velocities + models @ hessian + batch.mean(axis=2)
            models = models - recipe.lr_at(round) * velocities
        models = mixing_csr(graphs.at(round)).toarray() @ models
        rows.append((objective.excess(models).mean(), objective.excess(models.mean(axis=(0, 1)))))
    return pd.DataFrame(rows, columns=["excess", "bias"], dtype=float)


def true_quadratic_states(short: pd.DataFrame, longer: pd.DataFrame, *, is_strict: bool) -> set[str]:
    """Return the states that fit the tables of `expected_excess` for a run and for three times as many rounds."""
    first, later = short["excess"].iloc[0], level(longer["excess"])
    if not later < 10 * first:
        return {"diverged"}
    if np.allclose(short["excess"], longer["excess"].iloc[: len(short)]):  # center a window on the last round
        half = len(short) // 5
        now = longer["excess"].iloc[len(short) - 1 - half : len(short) + half].mean()
    else:  # a schedule that stretches with the run
        now, later = short["excess"].iloc[-1], longer["excess"].iloc[-1]
    step = loss_step(now, first)
    gain = (now - later) / step
    states = set()
    if gain >= (1 if is_strict else 0.5):
        states.add("still improving")
    if gain < -2:
        states.add("diverged")
    elif gain < 1:
        states.add("not learning" if longer["bias"].iloc[-1] >= 2 * step else "converged")
    return states
