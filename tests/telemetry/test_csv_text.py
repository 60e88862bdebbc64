"""Tests that CSV files contain no spreadsheet formulas, and that readers restore the original strings."""

import ast
import csv
import io
import itertools
from pathlib import Path

import pandas as pd
import pytest

from p2pfl.analysis.loading.run import Run
from p2pfl.telemetry.csv_text import dataframe_to_csv, format_csv_cell, format_csv_row, read_rows
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS, extra_columns
from p2pfl.telemetry.run_folder.truncation import truncate_peer
from tests.support import sources

NAMES = ["=1+1", "@SUM(A1)", "+cmd", "-2+3", " =1", "\t=1", "\r=1", "'=1", "''=1", "'tis", "-1", '=a,"\'=b"', "a\n=b"]


@pytest.mark.parametrize(
    ("value", "written"),
    [
        ("=1+1", '"\'=1+1"'),
        ("-2+3", '"\'-2+3"'),
        ("\uff1d1", '"\'\uff1d1"'),
        ("'=1", "\"''=1\""),
        ("a;=1", '"a;=1"'),
        ("'tis", "'tis"),
        ("-1.5e-3", "-1.5e-3"),
        (-2, "-2"),
        (-0.5, "-0.5"),
    ],
)
def test_format_csv_cell_escapes_formulas(value: object, written: str) -> None:
    assert format_csv_cell(value) == written


def test_short_strings_round_trip_without_formulas() -> None:
    texts = ["".join(characters) for size in range(5) for characters in itertools.product("'\"=-1, \n\r", repeat=size)]
    data = "".join(format_csv_row([text, text]) + "\n" for text in texts)
    assert list(read_rows(data.encode())) == [[text, text] for text in texts]
    for cell, _ in csv.reader(io.StringIO(data, newline="")):
        assert not cell.lstrip().startswith(("=", "-")) or float(cell) < 0


def test_dataframe_csv_has_escaped_header_and_full_precision() -> None:
    frame = pd.DataFrame({"=a": [-1 / 3, None], "n": pd.array([-1, None], dtype="Int64"), "t": ["@x", None]})
    assert dataframe_to_csv(frame) == '"\'=a",n,t\n-0.3333333333333333,-1,"\'@x"\n,,\n'


def test_run_returns_original_names(tmp_path: Path) -> None:
    RunFolder(tmp_path).write_partition([(name, name, 1) for name in NAMES])
    partition = Run(tmp_path).partition
    assert list(partition["peer"]) == list(partition["label"]) == NAMES


def test_file_without_escapes_reads_unchanged(tmp_path: Path) -> None:
    with (tmp_path / "partition.csv").open("w", newline="") as file:
        names = [name for name in NAMES if "\r" not in name] + ["'a,b"]
        csv.writer(file).writerows([("peer", "label", "count"), *(("0", name, 1) for name in names)])
    assert list(Run(tmp_path).partition["label"]) == names


def test_resume_finds_escaped_peer_and_metric(tmp_path: Path) -> None:
    table = tmp_path / "metrics.csv"
    rows = [(*METRICS_COLUMNS, "=own"), (0, 5, "@ann", 5), (1, 10, "@ann", 5)]
    table.write_text("".join(format_csv_row(cells) + "\n" for cells in rows))
    assert extra_columns(table) == ("=own",)
    assert truncate_peer(table, "@ann", 1) == 5
    assert len(table.read_text(encoding="utf-8").splitlines()) == 2


@pytest.mark.slow
def test_no_other_module_writes_csv() -> None:
    writers = {
        path
        for path, tree in sources.modules().items()
        for node in sources.nodes(tree)
        if isinstance(node, ast.Attribute)
        and (node.attr in ("to_csv", "DictWriter") or (node.attr == "writer" and ast.unparse(node) == "csv.writer"))
    }
    assert writers <= {"data/tables/parsing/decoding.py"}  # converts workbooks in memory, for the table reader
