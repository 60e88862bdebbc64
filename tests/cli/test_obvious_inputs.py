"""Tests that commands accept input with only one sensible reading, and still refuse input with two."""

import json

import numpy as np
import pandas as pd
import pytest
import torch

import p2pfl
from p2pfl.data.schema.compare import compare_datasets
from p2pfl.errors import DataError, ModelError, SuspectData
from p2pfl.recipe.user_code.model_definitions import name_only_model
from tests.support.commands import run_command
from tests.support.messages import line_mentions, naming
from tests.support.shell import split_command

NET = "class Net(nn.Module):\n    def __init__(self):\n        self.block = Block()\n"
BLOCK = "class Block(nn.Module):\n    pass\n"
BATCH_NORM = """from torch import nn

def build(input_shape, outputs):
    return nn.Sequential(nn.Linear(input_shape[0], 4), nn.BatchNorm1d(4), nn.Linear(4, outputs))
"""


@pytest.fixture
def run(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: run_command(monkeypatch, capsys, *arguments)


def patients(rows=120, seed=0):
    """Return a table with a text ID, free text, an empty column and a few empty cells."""
    random = np.random.default_rng(seed)
    table = pd.DataFrame({"age": random.normal(60, 9, rows).round(2), "ward": random.choice(["a", "b"], rows)})
    table["ill"] = np.where(table["age"] > 60, "yes", "no")
    table["record"] = [f"P{seed}-{number}" for number in range(rows)]
    table["remark"] = [f"seen on day {number} of the study" for number in range(rows)]
    table["unused"] = np.nan
    table.loc[[3, 9], "age"] = np.nan
    table.loc[5, "ward"] = np.nan
    return table


def test_auto_reads_a_table_as_the_explicit_options_would(tmp_path):
    patients().to_csv(file := tmp_path / "rows.csv", index=False)
    with pytest.raises(DataError):
        p2pfl.load_data(file, target="ill")
    automatic = p2pfl.load_data(file, target="ill", auto_encoding=True)
    options = {"ignore": ["record", "remark", "unused"], "missing": "category"}
    explicit = p2pfl.load_data(file, target="ill", auto_encoding=True, **options)
    assert automatic.preparation == explicit.preparation
    assert torch.equal(automatic.train.inputs, explicit.train.inputs)
    assert line_mentions("\n".join(automatic.notes), "ignored", "record", "remark", "unused")


def test_auto_ignores_texts_that_seldom_repeat_only_if_they_are_called_names(tmp_path):
    table = patients()[["age", "ill"]].assign(Name=[f"make {row % 90}x" for row in range(120)])
    table.to_csv(file := tmp_path / "rows.csv", index=False)
    data = p2pfl.load_data(file, target="ill", auto_encoding=True)
    assert data.train.rows.schema.names("ignored") == ("Name",)
    assert line_mentions("\n".join(data.notes), "ignored", "Name")
    for heading in ("speaker", "occupation"):  # groups, or an input that a larger site hashes
        table.rename(columns={"Name": heading}).to_csv(file, index=False)
        with pytest.raises(DataError, match=heading):
            p2pfl.load_data(file, target="ill", auto_encoding=True)


@pytest.mark.slow
def test_correction_for_auto_also_suits_a_site_with_other_empty_cells(run):
    table = patients().assign(dose=["see chart", *(f"{row / 7:.2f}" for row in range(119))])
    table.dropna(subset="ward").to_csv("a.csv", index=False)
    table.to_csv("b.csv", index=False)
    flags = ("--target", "ill", "--model", "auto")
    status, _, err = run("start", "--insecure", "--no-page", "--data", "a.csv", *flags)
    correction = split_command(err.partition("use:  ")[2].splitlines()[0])
    assert status == 2
    assert run("simulate", "--data", "b.csv", *flags, *correction, "--peers", "2", "--rounds", "1")[0] == 0


def test_auto_takes_many_repeated_texts_for_classes(tmp_path):
    table = pd.DataFrame({"x": np.arange(260) % 7, "letter": [chr(ord("A") + row % 26) for row in range(260)]})
    table.to_csv(file := tmp_path / "rows.csv", index=False)
    assert p2pfl.load_data(file, target="letter", auto_encoding=True).outputs == 26


def test_creating_a_network_again_keeps_its_key(run):
    key = p2pfl.create_network("home")
    status, out, _ = run("network", "create", "home")
    assert (status, "already exists" in out, p2pfl.create_network("home", exist_ok=True)) == (0, True, key)


@pytest.mark.slow
@pytest.mark.parametrize("columns", ["remark ill", "remark id ill", "dose ward ill", "pressure ward ill", "died ward"])
def test_auto_refuses_what_may_need_a_correction(tmp_path, columns):
    columns = columns.split()
    table = patients().assign(id=range(120), dose=["high?", *map(str, np.arange(119) + 0.5)])
    table = table.assign(pressure=[f"{100 + row}/80" for row in range(120)], died=["yes", None, "no", None] * 30)
    table[columns].to_csv(file := tmp_path / "rows.csv", index=False)
    with pytest.raises(DataError, match=columns[0]):
        p2pfl.load_data(file, target="ill" if "ill" in columns else "died", auto_encoding=True)


@pytest.mark.computes
def test_peer_without_a_model_follows_the_choices_of_auto(live, tmp_path):
    patients(seed=1).dropna(subset=["age", "ward"])[["age", "ward", "ill"]].to_csv(tmp_path / "a.csv", index=False)
    patients(seed=2).to_csv(tmp_path / "b.csv", index=False)
    flags = ("--target", "ill", "--rounds", "2", "--alone", "no")
    bob = live.start("bob", "--data", str(tmp_path / "b.csv"), *flags)
    alice = live.start("alice", "--data", str(tmp_path / "a.csv"), "--model", "auto", *flags)
    for peer in (alice, bob):
        assert peer.wait_for_exit() == 0, peer.output_tail()
        assert peer.logged("the same at 2 of 2")
        assert not peer.output_contains("Fill it in")


@pytest.mark.parametrize(
    ("source", "name"),
    [
        (BLOCK + NET, "Net"),
        (BATCH_NORM, "build"),
        (BLOCK + NET + 'def make():\n    """Build it."""\n    return Net()\n', "make"),
        (BLOCK + "def train():\n    model = Block()\n    print(model)\n", "Block"),
        ("def make():\n    model = nn.Linear(1, 1)\n    return model\ndef helper():\n    return 1\n", "make"),
    ],
)
def test_only_model_of_a_file_is_found(tmp_path, source, name):
    (file := tmp_path / "model.py").write_text(source)
    assert name_only_model(str(file)) == f"{file}:{name}"


@pytest.mark.parametrize(
    ("source", "facts"),
    [
        (BLOCK + BATCH_NORM, ("Block", "build")),
        (BLOCK + "def make():\n    model = Block()\n    initialize(model)\n    return model\n", ("Block", "make")),
        ("x = 1\n", ("model.py:NAME",)),
        (BLOCK + "def build():\n    model = resnet18()\n    model.fc = Block()\n    return model\n", ("NAME",)),
        (BLOCK + "class Net(ResNet):\n    block = Block\n", ("NAME",)),
        (BLOCK + "def build():\n    return Block().apply(initialize)\n", ("NAME",)),
        ("def (\n", ("Python",)),
    ],
)
def test_file_without_exactly_one_model_is_refused(tmp_path, source, facts):
    (file := tmp_path / "model.py").write_text(source)
    with pytest.raises(ModelError, match=naming(*facts)):
        name_only_model(str(file))


@pytest.mark.slow
def test_model_file_with_batch_norm_trains_and_its_folder_predicts(run, tmp_path):
    (tmp_path / "model.py").write_text(BATCH_NORM)
    patients().dropna(subset=["age", "ward"])[["age", "ward", "ill"]].to_csv("rows.csv", index=False)
    command = ("simulate", "--data", "rows.csv", "--target", "ill", "--peers", "2", "--rounds", "1")
    status, out, err = run(*command, "--model", "model.py", "--out", "default")
    assert (status, "BatchNorm" in out, "model.py:build" in err) == (0, True, True)
    assert run(*command, "--model", "model.py:build", "--buffers", "mix", "--out", "explicit")[0] == 0
    answers = [
        json.loads(run("predict", source, "rows.csv", "--model", "model.py", "--json")[1])["predictions"]
        for source in ("default", "explicit/models/mean.safetensors")
    ]
    assert answers[0] == answers[1]
    evaluate = ("evaluate", "default", "--model", "model.py", "--json")
    assert run(*evaluate, "rows.csv") == run(*evaluate, "--data", "rows.csv")
    assert [run(*evaluate, *data)[0] for data in ((), ("rows.csv",), ("rows.csv", "--data", "mnist10k"))] == [2, 0, 2]
    for refused in (("--buffers", "refuse"), ("--noise", "1")):
        status, _, err = run(*command, "--model", "model.py", *refused)
        assert (status, "BatchNorm" in err) == (2, True)


@pytest.mark.slow
def test_peers_average_running_statistics():
    network = p2pfl.LocalNetwork(steps=2, batch_size=8)
    for name, shift in (("ann", 0.0), ("bob", 10.0)):
        model = torch.nn.Sequential(torch.nn.BatchNorm1d(1, momentum=1.0), torch.nn.Linear(1, 2))
        network.add(name, model, (torch.full((16, 1), shift), torch.arange(16) % 2))
    for result in network.run(1).values():
        assert float(result.model[0].running_mean) == pytest.approx(5.0)


@pytest.mark.slow
def test_topologies_to_compare_may_be_separated_by_commas(run):
    flags = ("--peers", "6", "--json")
    assert run("topology", "compare", "ring,star", *flags) == run("topology", "compare", "ring", "star", *flags)


def test_names_that_differ_only_in_case_are_reported(tmp_path):
    (file := tmp_path / "edges.csv").write_text("from,to\nalice,bob\nbob,carol\ncarol,Alice\n")
    with pytest.warns(SuspectData, match=naming("alice", "Alice")):
        assert len(p2pfl.load_topology(str(file)).labels) == 4


@pytest.mark.slow
def test_chance_match_with_another_peer_does_not_return_a_trained_row(run):
    random, network = np.random.default_rng(0), p2pfl.LocalNetwork(steps=1)
    for name in ("north", "south"):
        table = pd.DataFrame({"age": random.normal(60, 12, 600).round(), "bmi": random.normal(27, 4, 600).round(1)})
        table.assign(ill=random.choice(["no", "yes"], 600)).to_csv(f"{name}.csv", index=False)
        network.add(name, "logistic", f"{name}.csv", target="ill", out=name)
    results = network.run(1)
    report = json.loads(run("evaluate", "north", "--data", "north.csv", "--json")[1])
    assert 600 - report["left_out"] == results["north"].verdict.rows
    at_south = json.loads(run("evaluate", "north", "--data", "south.csv", "--json")[1])
    assert 600 - at_south["left_out"] == results["south"].verdict.rows


@pytest.mark.slow
@pytest.mark.parametrize("has_classes", [False, True])
def test_equal_rows_do_not_change_a_score_but_get_a_second_score(run, has_classes):
    random = np.random.default_rng(0)
    table = pd.DataFrame({"age": random.normal(60, 12, 900).round(), "crp": random.lognormal(1.5, 1.4, 900).round(1)})
    table["cost"] = random.choice(["low", "high"], 900) if has_classes else random.normal(size=900)
    for name, rows in {"old": table[:600], "new": table[600:], "mixed": table[450:]}.items():
        rows.to_csv(f"{name}.csv", index=False)
    result = p2pfl.simulate(data="old.csv", target="cost", model="logistic", peers=2, rounds=1, out="run")
    new, everything, mixed = (
        json.loads(run("evaluate", "run", "--data", *arguments, "--json")[1])
        for arguments in (["new.csv"], ["new.csv", "--all"], ["mixed.csv"])
    )
    assert (new["left_out"], new["loss"]) == (0, everything["loss"])
    trained = table.iloc[result.problem.data.train.rows.positions].drop_duplicates()
    others = table[450:].merge(trained, how="left", indicator=True).query("_merge == 'left_only'")
    others[table.columns].to_csv("others.csv", index=False)
    expected = json.loads(run("evaluate", "run", "--data", "others.csv", "--json", "--all")[1])
    assert (mixed["left_out"], mixed["examples"], mixed["copies"]) == (0, 450, 450 - len(others))
    assert mixed["copies"] >= 100  # four fifths of the 150 reused rows were trained on
    assert mixed["without_copies"]["loss"] == pytest.approx(expected["loss"]) != mixed["loss"]
    assert f"Without the {mixed['copies']} rows" in run("evaluate", "run", "--data", "mixed.csv")[1]


@pytest.mark.parametrize("second", [["--target", "cost"], ["--target=cost"]])
def test_two_targets_are_refused(run, second):
    status, _, error = run("simulate", "--data", "rows.csv", "--target", "ill", *second)
    assert status
    assert "(ill, cost)" in error


def sales(seed, repeats=0):
    """Return a table with a numeric ID, of which the first `repeats` values occur twice."""
    random = np.random.default_rng(seed)
    ids = random.choice(10**6, 100, replace=False)
    ids[100 - repeats :] = ids[:repeats]
    return pd.DataFrame({"id": ids, "area": (area := random.normal(90, 9, 100).round(2)), "price": 3 * area})


@pytest.mark.slow
def test_auto_uses_a_numeric_id_at_no_site_whether_or_not_it_repeats(tmp_path):
    network = p2pfl.LocalNetwork()
    network.add("alice", "auto", sales(0, repeats=1), target="price", out=tmp_path)
    network.add("bob", "auto", sales(1), target="price")
    model = p2pfl.load_model(network.run(1)["alice"].file)
    assert model.predict(sales(2)).tolist() == model.predict(sales(2).drop(columns="id")).tolist()


@pytest.mark.parametrize(("version", "inputs"), [(1, ["id", "area"]), (2, ["area"])])
def test_only_the_first_encoding_of_auto_keeps_a_numeric_id(version, inputs):
    data = p2pfl.load_data(sales(1), target="price", encoding_version=version, auto_encoding=True, reading_version=4)
    assert [column["name"] for column in data.preparation["columns"]] == inputs


@pytest.mark.parametrize(("name", "cells"), [("row", range(100)), ("seen", ["2024-01-31", "2024-02-29"] * 50)])
def test_no_model_gets_ids_or_dates_as_categories(name, cells):
    data = p2pfl.load_data(sales(1).assign(**{name: cells}), target="price")
    assert [column["name"] for column in data.preparation["columns"]] == ["area"]


def cars():
    """Return a table in which both the name and the engine determine the price."""
    kinds = np.arange(240) % 40
    prices = np.random.default_rng(0).normal(100, 9, 40).round(2)[kinds]
    columns = {"name": [f"n{kind}" for kind in kinds], "engine": [f"e{kind}" for kind in kinds]}
    return pd.DataFrame({**columns, "km": np.arange(240) + 0.5, "price": prices})


def test_table_is_grouped_by_only_one_column():
    assert p2pfl.load_data(cars(), target="price").train.rows.schema.split_column("group") == "name"
    assert p2pfl.load_data(cars(), target="price", group="engine").train.rows.schema.split_column("group") == "engine"


@pytest.mark.parametrize(("group", "is_error"), [("engine", True), ("none", False)])
def test_sites_with_different_groups_are_told_the_cause(group, is_error):
    groups = {"alice": "name", "bob": group}
    errors, warnings = compare_datasets(
        {site: p2pfl.load_data(cars(), target="price", group=groups[site]) for site in groups}
    )
    assert bool(errors) == is_error
    assert line_mentions("\n".join(errors or warnings), "alice", "bob", "'name'", "--group")
    assert "--rename" not in " ".join(errors)
