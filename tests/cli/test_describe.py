"""Tests `p2pfl describe`."""

import json
import shlex
from pathlib import Path

import pytest
import torch

from p2pfl.data.sources.load import load_data
from tests.support.commands import run_command
from tests.support.messages import mentions


@pytest.fixture
def run(monkeypatch, capfd, tmp_path):
    monkeypatch.chdir(tmp_path)
    rows = (
        f"P{row // 3},{2000 + row}-01-31,{'' if row == 4 else 20 + row % 37},{'fm'[row % 2]},{'BM'[row % 3 > 0]}\n"
        for row in range(90)
    )
    Path("a.csv").write_text('patient,seen,"Alter ""x""\x1b[2J",sex,ill\n' + "".join(rows), encoding="utf-8")
    return lambda *arguments: run_command(monkeypatch, capfd, "describe", *arguments)


@pytest.mark.slow
def test_columns_are_listed_with_the_flags_that_load_them(run):
    status, out, _ = run("a.csv", "--target", "ill")
    assert status == 0
    assert mentions(out, "90 rows", "20 to 56", "M (60)", "--time none", "--missing category")
    assert "\x1b[2J" not in out
    roles = [column["role"] for column in json.loads(run("a.csv", "--json")[1])["files"][0]["columns"]]
    assert roles == ["group", "input", "input", "input", "input"]


@pytest.mark.slow
def test_written_schema_reads_a_later_export_like_the_flags(run):
    flags = shlex.split("--target ill --recode ill:B=no,M=yes --rename SEX=gender")
    assert run("a.csv", *flags, "--out", "site.toml")[0] == 0
    expected = load_data("a.csv", target="ill", missing="mean", ignore=["seen"])
    Path("b.csv").write_text(
        "".join(f"{line},added\n" for line in Path("a.csv").read_text(encoding="utf-8").splitlines()), encoding="utf-8"
    )
    data = load_data("b.csv", preparation="site.toml")
    assert (data.labels, data.preparation["columns"][1]["name"]) == (("no", "yes"), "gender")
    assert sorted(data.test.rows.positions) == sorted(expected.test.rows.positions)
    assert torch.allclose(data.test.inputs.sum(0), expected.test.inputs.sum(0), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--target", "ill")])
def test_outlying_value_is_reported_with_both_readings(run, flags):
    ages = (*range(30, 60), 99, 99, 99)
    Path("b.csv").write_text("age,ill\n" + "".join(f"{age},{'BM'[age % 2]}\n" for age in ages), encoding="utf-8")
    assert mentions(run("b.csv", *flags)[1], "age=99", "age=off")


@pytest.mark.slow
def test_no_command_is_suggested_for_a_table_that_cannot_be_loaded(run):
    out = run("a.csv", "--target", "il")[1]
    assert mentions(out, "error", "'il'")
    assert "p2pfl start" not in out


def test_out_never_replaces_a_data_file(run):
    before = Path("a.csv").read_bytes()
    assert run("a.csv", "--out", "a.csv", "--force")[0] == 2
    assert Path("a.csv").read_bytes() == before


@pytest.mark.slow
@pytest.mark.parametrize("target", [(), ("--target", "ill")])
def test_differences_between_files_are_reported_together(run, target):
    Path("b.csv").write_text(
        Path("a.csv")
        .read_text(encoding="utf-8")
        .replace(",B", ",benign")
        .replace(",M", ",malign")
        .replace("sex", "smokes"),
        encoding="utf-8",
    )
    report = json.loads(run("a.csv", "b.csv", *target, "--json")[1])
    assert mentions(" ".join(report["errors"] + report["warnings"]), "benign", "smokes")
