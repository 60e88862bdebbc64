"""Checks that the reference pages name every column, summary key, grid request and environment variable."""

import ast
import csv
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import pytest
import torch
from safetensors import safe_open

import p2pfl
from p2pfl.storage import run_layout
from p2pfl.telemetry.run_folder import summary, tables
from tests.support import sources

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference"
IMPLEMENTERS = REFERENCE.with_name("implementers")
TINY_SIMULATION = {"data": "quadratic", "peers": 3, "rounds": 1}


def undocumented(names: Iterable[str], page: str | Path, heading: str = "") -> set[str]:
    """Return the names that do not appear as inline code on a page, or in the section with this heading."""
    text = (REFERENCE / page).read_text(encoding="utf-8")
    if page == "run_files.md":  # its second half has the same headings
        names = undocumented(names, IMPLEMENTERS / "run_folder.md", heading)
    if heading:
        level = heading.count("#")
        text = re.split(rf"^#{{1,{level}}} ", text.partition(f"\n{heading}\n")[2], flags=re.MULTILINE)[0]
    return {name for name in names if f"`{name}`" not in text}


def nested_keys(document: Mapping[str, object]) -> Iterator[str]:
    for key, value in document.items():
        yield key
        if isinstance(value, Mapping):
            yield from nested_keys(value)


def metadata_keys(file: Path) -> Iterator[str]:
    """Yield the metadata entries of a safetensors file, and the keys of its `p2pfl` entry."""
    with safe_open(file, "pt") as opened:
        metadata = opened.metadata()
    yield from metadata
    yield from json.loads(metadata["p2pfl"])


@pytest.mark.parametrize(
    ("file", "columns"),
    [
        (run_layout.METRICS_FILE, tables.METRICS_COLUMNS),
        (run_layout.ROUNDS_FILE, tables.ROUNDS_COLUMNS),
        (run_layout.EDGES_FILE, tables.EDGES_COLUMNS),
        (run_layout.PARTITION_FILE, tables.PARTITION_COLUMNS),
    ],
)
def test_csv_columns_are_documented(file: str, columns: tuple[str, ...]) -> None:
    assert undocumented(columns, "run_files.md", f"## {file}") == set()


def test_file_names_are_documented() -> None:
    constants = vars(run_layout).items()
    names = {value for name, value in constants if name.endswith("_FILE")}
    folders = {value for name, value in constants if name.endswith("_DIR")}
    assert undocumented(names, "run_files.md") == set()
    text = (REFERENCE / "run_files.md").read_text(encoding="utf-8")
    assert {folder for folder in folders if f"`{folder}/" not in text and f"/{folder}/" not in text} == set()


@pytest.mark.parametrize(
    ("kind", "heading"),
    [
        (summary.PeerSummary, "### Keys of a live peer"),
        (summary.SimulationSummary, "### Keys of a simulation"),
        (summary.DemoSummary, "### Keys of a demo"),
    ],
)
def test_declared_summary_keys_are_documented(kind: type, heading: str) -> None:
    specific = undocumented(kind.__annotations__, "run_files.md", "### Keys of every run")
    assert undocumented(specific, "run_files.md", heading) == set()


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_summary_of_a_real_simulation_is_documented(engine: str, tmp_path: Path) -> None:
    p2pfl.simulate({**TINY_SIMULATION, "engine": engine}, out=tmp_path / "run", references=["alone"])
    written = json.loads((tmp_path / "run" / run_layout.SUMMARY_FILE).read_bytes())
    assert undocumented(written["metrics"], "run_files.md", "## metrics.csv") == set()
    keys = nested_keys({**written, "metrics": {}, "outcome": {}})
    assert undocumented(keys, "run_files.md", "## summary.json") == set()
    outcome_keys = undocumented(nested_keys(written["outcome"]), "run_files.md", "## summary.json")
    assert undocumented(outcome_keys, "python_api/peers.md") == set()


@pytest.mark.slow
def test_results_of_a_real_sweep_are_documented(tmp_path: Path) -> None:
    p2pfl.sweep(TINY_SIMULATION, {"seed": [0]}, out=tmp_path, workers=1, references=["alone", "pooled", "fedavg"])
    header = next(csv.reader((tmp_path / run_layout.SWEEP_RESULTS_FILE).read_text(encoding="utf-8").splitlines()))
    plan = json.loads((tmp_path / run_layout.SWEEP_PLAN_FILE).read_bytes())
    assert undocumented([*header, *plan], "run_files.md", "## Sweep folders") == {"seed"}


@pytest.mark.slow
def test_files_of_a_real_local_network_are_documented(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "home"))
    network, folder = p2pfl.LocalNetwork(), tmp_path / "run"
    for name in ("alice", "bob"):
        network.add(name, torch.nn.Linear(2, 2), (torch.eye(2), torch.arange(2)), out=folder)
    network.run(rounds=1)
    assert {path.name for path in folder.iterdir()} == {"models", "checkpoints"}  # the page promises no other files
    model, checkpoint = (metadata_keys(folder / name / "alice.safetensors") for name in ("models", "checkpoints"))
    assert undocumented(model, "run_files.md", "## Model files") == set()
    assert undocumented(checkpoint, IMPLEMENTERS / "file_formats.md", "## Checkpoints") == set()


@pytest.mark.slow
def test_environment_variables_are_documented() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in sources.PACKAGE.rglob("*.py"))
    variables = set(re.findall(r"\bP2PFL_[A-Z_]+", source))
    assert "P2PFL_HOME" in variables
    assert undocumented(variables, "home_folder.md", "## Environment variables") == set()


@pytest.mark.slow
def test_every_grid_request_is_listed() -> None:
    """The generator lists the modules that define requests, so it would miss a request in a new module."""
    requests = {
        node.name
        for path in (sources.PACKAGE / "grid").rglob("*.py")
        if "(Request[" in (source := path.read_text(encoding="utf-8"))
        for node in ast.parse(source).body
        if isinstance(node, ast.ClassDef) and any(ast.unparse(base).startswith("Request[") for base in node.bases)
    }
    text = (IMPLEMENTERS / "wire_protocol.md").read_text(encoding="utf-8")
    assert "Propose" in requests
    assert requests - set(re.findall(r"^\| \[`(\w+)`\]", text, re.MULTILINE)) == set()
