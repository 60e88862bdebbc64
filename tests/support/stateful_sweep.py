"""A sweep whose functions are random and keep state, and whose table must not depend on how it is run.

project = write_project(tmp_path)
assert_same_results(p2pfl.sweep(project.settings, project.grid, out=tmp_path / "runs"), expected)
"""

import runpy
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd

FUNCTIONS = Path(__file__).with_name("stateful_functions.py")
_COMMON = {"peers": 6, "rounds": 4, "steps": 1, "batch_size": 8, "evaluate_every": 2, "diagnostics": False}
_FUNCTION_BY_SETTING = {"model": "model", "clients": "partition", "loss": "loss", "algorithm": "noisy_gossip"}


@dataclass(frozen=True)
class Project:
    settings: dict[str, Any]
    grid: dict[str, list[Any]]

    @property
    def reversed_grid(self) -> dict[str, list[Any]]:
        return {key: values[::-1] for key, values in self.grid.items()}


def write_project(folder: Path, *, as_objects: bool = False) -> Project:
    """Copy the functions to `folder`/mine.py, and return a sweep of four runs that names them, or passes them."""
    file = shutil.copy(FUNCTIONS, folder / "mine.py")
    objects = runpy.run_path(str(file), run_name="notebook") if as_objects else {}

    def function(name: str) -> Any:
        return objects[name] if as_objects else f"{file}:{name}"

    settings = {key: function(name) for key, name in _FUNCTION_BY_SETTING.items()}
    settings |= {"data": f"{file}:data", "metrics": function("path_length")}
    return Project(_COMMON | settings, {"topology": [function("closest"), function("wandering")], "seed": [0, 1]})


def comparable(table: pd.DataFrame) -> pd.DataFrame:
    """Return a sweep's table in the order of its runs' names, without times and without the sweep's own folder."""
    table = table.assign(folder=[Path(folder).name for folder in table["folder"]])
    times = [name for name in table.columns if name.endswith("_s")]
    return table.drop(columns=times).sort_values("folder", ignore_index=True)


def assert_same_results(table: pd.DataFrame, expected: pd.DataFrame) -> None:
    assert table["error"].fillna("").eq("").all(), table["error"].tolist()
    pd.testing.assert_frame_equal(comparable(table), comparable(expected), check_exact=True)
