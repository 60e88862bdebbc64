"""Compares `model="auto"` on four sites with scikit-learn on the pooled rows and at each site alone.

python tests/benchmarks/auto_tables.py FILE.csv:TARGET … [--seeds 2]

A quarter of the rows is the test set. The sites get 50, 25, 15 and 10 % of the others. p2pfl holds out a fifth of each
site's rows as its own test set, so scikit-learn gets four fifths as well. Its score is the better of a linear model and
gradient-boosted trees. Scores are in points: AUC for two classes, accuracy for more, and R² for a regression.
"""

import argparse
import logging
import tempfile
import time
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import accuracy_score, r2_score, roc_auc_score

import p2pfl

SITE_ENDS = (0.5, 0.75, 0.9, 1.0)


def score(model, inputs: pd.DataFrame, targets: pd.Series) -> float:
    if pd.api.types.is_numeric_dtype(targets):
        return 100 * r2_score(targets, model.predict(inputs))
    if len(model.classes_) == 2:
        return 100 * roc_auc_score(targets == model.classes_[1], np.asarray(model.predict_proba(inputs))[:, 1])
    return 100 * accuracy_score(targets, np.asarray(model.classes_)[np.asarray(model.predict_proba(inputs)).argmax(1)])


def best_baseline(train: pd.DataFrame, test: pd.DataFrame, target: str) -> float:
    encoded = pd.get_dummies(pd.concat([train, test]).drop(columns=target), dtype=float)
    seen = encoded.loc[train.index]
    encoded = ((encoded - seen.mean()) / seen.std().replace(0, 1)).fillna(0)
    if pd.api.types.is_numeric_dtype(train[target]):
        models = [Ridge(), HistGradientBoostingRegressor(random_state=0)]
    else:
        models = [LogisticRegression(max_iter=1000), HistGradientBoostingClassifier(random_state=0)]
    fitted = (model.fit(encoded.loc[train.index], train[target]) for model in models)
    return max(score(model, encoded.loc[test.index], test[target]) for model in fitted)


def measure(table: pd.DataFrame, target: str, seed: int, folder: Path) -> tuple[float, float, float, float]:
    """Return the scores of p2pfl, of pooled scikit-learn and of scikit-learn alone, and p2pfl's time in seconds."""
    table = table.sample(frac=1, random_state=seed)
    test, rest = table[: len(table) // 4], table[len(table) // 4 :]
    ends = [round(end * len(rest)) for end in SITE_ENDS]
    sites = [rest[start:end] for start, end in zip([0, *ends], ends, strict=False)]
    network, start_s = p2pfl.LocalNetwork(), time.perf_counter()
    for number, site in enumerate(sites):
        site.to_csv(file := folder / f"site{number}.csv", index=False)
        network.add(file.stem, "auto", str(file), target=target, missing="category", out=folder / file.stem)
    model, seconds = p2pfl.load_model(network.run()["site0"].file), time.perf_counter() - start_s
    parts = [site[: len(site) * 4 // 5] for site in sites]
    alone = np.mean([best_baseline(part, test, target) for part in parts])
    ours = score(model, test.drop(columns=target), test[target])
    return ours, best_baseline(pd.concat(parts), test, target), alone, seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="+", metavar="FILE.csv:TARGET")
    parser.add_argument("--seeds", type=int, default=2)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    print("| Table | Rows | `auto` | Pooled | Alone | Seconds |")
    for file, target in (spec.rsplit(":", 1) for spec in arguments.tables):
        table, runs = pd.read_csv(file).drop(columns="rownames", errors="ignore").dropna(subset=target), []
        for seed in range(arguments.seeds):
            with tempfile.TemporaryDirectory() as folder:
                runs.append(measure(table, target, seed, Path(folder)))
        ours, pooled, alone, seconds = np.mean(runs, axis=0)
        cells = f"{len(table):,} | {ours:.1f} | {pooled:.1f} | {alone:.1f} | {seconds:.0f}"
        print(f"| {Path(file).stem} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
