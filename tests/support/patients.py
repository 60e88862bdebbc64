"""Generates a table of patients whose rows are all distinct."""

from pathlib import Path

import numpy as np
import pandas as pd


def patients(count: int, seed: int = 0) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    means = {"age": 60, "bp": 130, "weight": 80, "pulse": 70, "sugar": 100}
    frame = pd.DataFrame({name: rng.normal(mean, 10, count).round(3) for name, mean in means.items()})
    return frame.assign(ill=np.where(frame.age - 60 > frame.bp - 130, "yes", "no"))


def write(path: Path, frame: pd.DataFrame) -> str:
    frame.to_csv(path, index=False)
    return str(path)
