"""Generates synthetic runs for tests of the analysis package, using NumPy to run D-PSGD on quadratics.

The runs have the same tables and files as real runs.
"""

from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pandas as pd

from p2pfl.events import Started
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.recipe.recipe import Recipe, to_toml
from p2pfl.telemetry.run_folder.outcome import Outcome, SavedModel, combine_scores
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome

SHARE_BYTES = 1000  # size of one model share in bytes
PARTITION_HEADER = ["peer", "label", "count"]
PARAMETERS = 5


@dataclass(frozen=True)
class SyntheticRun:
    """An in-memory run with the recipe, summary and tables that the analysis functions read."""

    recipe: Recipe
    summary: dict[str, Any]
    metrics: pd.DataFrame
    edges: pd.DataFrame
    partition: pd.DataFrame
    rounds: pd.DataFrame

    @property
    def outcome(self) -> Outcome:
        return read_outcome(self.summary, msgspec.structs.asdict(self.recipe))


def synthetic_run(
    topology: str = "ring", *, evaluate_every: int = 1, simulated: bool = True, **settings: Any
) -> SyntheticRun:
    """Generate a run in which each peer minimizes a quadratic with a different local optimum.

    A peer's accuracy decreases with its distance from the global optimum, which is 0.
    """
    recipe = Recipe(topology=topology, evaluate_every=evaluate_every, **{"peers": 9, "rounds": 40} | settings)
    n, generator = recipe.peers, np.random.default_rng(recipe.seed)
    optima = generator.standard_normal((n, PARAMETERS))
    optima -= optima.mean(axis=0)
    x = np.full((n, PARAMETERS), 2.0)
    schedule = recipe.schedule(n)
    rows, edges, rounds = [], [], []
    for round in range(recipe.rounds):
        graph = schedule.at(round)
        x = x - recipe.lr * (x - optima + 0.3 * generator.standard_normal(x.shape))
        neighbor_distances = [float(np.mean([np.sum((x[i] - x[j]) ** 2) for j in graph.sources(i)])) for i in range(n)]
        x = mixing_matrix(graph) @ x
        distance = float(np.square(x - x.mean(axis=0)).sum() / n)
        evaluated = (round + 1) % evaluate_every == 0 or round == recipe.rounds - 1
        accuracy = 1 / (1 + np.square(x).sum(axis=1))
        for i in range(n):
            rows.append(
                {
                    "round": round,
                    "step": 3 * (round + 1),
                    "peer": str(i),
                    "steps": 3,
                    "wall_time_s": 0.5,
                    "simulated_time_s": 2.0 * (round + 1) if simulated else None,
                    "train_loss": 1 / (round + 1),
                    "test_loss": float(np.square(x[i]).sum()) if evaluated else None,
                    "test_accuracy": float(accuracy[i]) if evaluated else None,
                    "consensus_distance": distance,
                    "neighbor_distance": neighbor_distances[i],
                    "neighbors": graph.degree(i),
                    "bytes_sent": SHARE_BYTES * len(graph.targets(i)),
                    "bytes_received": SHARE_BYTES * graph.degree(i),
                    "train_s": 0.1,
                    "wait_s": 0.1,
                    "mix_s": 0.1,
                }
            )
        edges += [{"round": round, "from": str(a), "to": str(b), "bytes": SHARE_BYTES} for a, b in graph.arcs]
        rounds.append(
            {
                "round": round,
                "mean_model_accuracy": 1 / (1 + float(np.square(x.mean(axis=0)).sum())) if evaluated else None,
                "relative_distance": distance**0.5 / float(np.linalg.norm(x.mean(axis=0))),
            }
        )
    metrics = pd.DataFrame(rows)
    final_accuracies = metrics[metrics["round"] == recipe.rounds - 1]["test_accuracy"]
    summary = {
        "peers": n,
        "rounds": recipe.rounds,
        "topology": recipe.topology,
        "algorithm": recipe.algorithm,
        "seed": recipe.seed,
        "wall_s": 0.5 * recipe.rounds,
        "accuracy": {"mean": float(final_accuracies.mean()), "worst": float(final_accuracies.min())},
        "loss": {"mean": float(np.square(x).sum(axis=1).mean()), "worst": float(np.square(x).sum(axis=1).max())},
        "mean_model": {"accuracy": rounds[-1]["mean_model_accuracy"]},
        "alone": {"mean": 0.2, "worst": 0.1},
        "pooled": {"mean": 0.98},
        "fedavg": None,
        "consensus_distance": distance,
        "bytes_sent": int(metrics["bytes_sent"].sum()),
        "bytes_received": int(metrics["bytes_received"].sum()),
        "failures": {},
        "parameters": PARAMETERS,
    }
    counts = generator.integers(0, 40, (n, 4))
    partition = pd.DataFrame(
        [(str(i), "abcd"[c], int(counts[i, c]) + (c == i % 4)) for i in range(n) for c in range(4)],
        columns=["peer", "label", "count"],
    )
    return SyntheticRun(recipe, summary, metrics, pd.DataFrame(edges), partition, pd.DataFrame(rounds))


def write_run_files(run: SyntheticRun, folder: Path) -> Path:
    """Write a run's files into a new folder in the format that `load_run` reads, and return the folder."""
    folder.mkdir(parents=True)
    (folder / "recipe.toml").write_text(to_toml(run.recipe), encoding="utf-8")
    (folder / "summary.json").write_bytes(msgspec.json.encode(run.summary))
    names = tuple(map(str, range(run.recipe.peers)))
    started = Started(peer="simulation", settings=msgspec.structs.asdict(run.recipe), round=0, members=names)
    (folder / "events.jsonl").write_bytes(msgspec.json.encode(started) + b"\n")
    for name in ("metrics", "edges", "partition", "rounds"):
        getattr(run, name).to_csv(folder / f"{name}.csv", index=False)
    return folder


def stub_run(rows: list[dict[str, object]], **overrides: object) -> SimpleNamespace:
    """Return a stub run with these metric rows. Columns that the rows omit are empty."""
    columns = ("steps", "wall_time_s", "simulated_time_s", "train_loss", "test_loss", "test_accuracy")
    columns += ("consensus_distance", "neighbor_distance", "bytes_sent")
    metrics = pd.DataFrame([dict.fromkeys(columns, np.nan) | {"bytes_sent": 0, "steps": 0} | row for row in rows])
    rounds = int(metrics["round"].max()) + 1
    last = metrics[metrics["round"] == rounds - 1].rename(columns={"test_accuracy": "accuracy", "test_loss": "loss"})
    model = SavedModel("own", rounds, combine_scores(last[["accuracy", "loss"]].to_dict("records")))
    attributes = {
        "outcome": Outcome("completed", rounds=rounds, model=model),
        "recipe": Recipe(),
        "summary": {"accuracy": {"mean": 0.5, "worst": 0.5}},
        "metrics": metrics,
        "edges": pd.DataFrame(columns=["round", "from", "to", "bytes"]),
        "partition": pd.DataFrame(
            [(name, "a", 1) for name in dict.fromkeys(metrics["peer"])], columns=PARTITION_HEADER
        ),
    }
    return SimpleNamespace(**attributes | overrides)
