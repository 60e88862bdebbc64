"""Tests that every argument of a simulation is used, refused or reported as unused."""

import inspect
from pathlib import Path

import pandas as pd
import pytest
import torch
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.errors import DataError, P2pflError, UnusedInput, UsageError
from p2pfl.recipe.settings import SETTINGS
from tests.support.clients import SITES, write_sites_table
from tests.support.messages import mentions, naming

pytestmark = pytest.mark.filterwarnings("error::p2pfl.errors.UnusedInput")

X = torch.arange(16.0).view(8, 2) / 16
TOPIC = torch.arange(8) % 2
COLUMNS = {"x": X, "topic": TOPIC, "labels": 1 - TOPIC, "id": torch.arange(8)}
SAMPLES = [{key: column[row] for key, column in COLUMNS.items()} for row in range(8)]
FRAME = pd.DataFrame(X.numpy(), columns=["a", "b"]).assign(id=range(8))
SMALL = {"model": "logistic", "rounds": 1, "peers": 2}
PAIR = {**SMALL, "train": (X, TOPIC)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [str, Path])
def test_file_as_train_is_the_dataset(tmp_path, kind):
    file = kind(write_sites_table(tmp_path / "rows.csv"))
    data = p2pfl.simulate(train=file, target="outcome", **SMALL).problem.data
    assert len(data.train) + len(data.test) == sum(SITES.values())


@pytest.mark.slow
def test_sweep_reads_a_file_as_train(tmp_path):
    file = write_sites_table(tmp_path / "rows.csv")
    frame = p2pfl.sweep(train=file, target="outcome", out=tmp_path / "out", **SMALL)
    expected = p2pfl.simulate(data=file, target="outcome", **SMALL).summary["accuracy"]["mean"]
    assert frame["accuracy_mean"].tolist() == pytest.approx([expected], abs=1e-5)
    with pytest.raises(UsageError, match=naming("train", "data")):
        p2pfl.sweep(grid={"train": [file]}, out=tmp_path / "out", **SMALL)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        {"train": SAMPLES, "target": "topic"},
        {"train": COLUMNS, "target": "topic"},
        {"train": SAMPLES, "clients": [range(4), range(4, 8)], "target": "topic"},
        {"clients": [SAMPLES[:4], SAMPLES[4:]], "target": "topic"},
        {"train": (FRAME, TOPIC)},
    ],
)
def test_target_and_ignore_select_the_fields(arguments):
    train = p2pfl.simulate(**SMALL, **arguments, ignore="id").problem.data.train
    inputs, targets = train.batch(torch.arange(8))
    assert torch.equal(inputs, X)
    assert torch.equal(targets, TOPIC)


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ({"train": "a.csv", "data": "digits"}, ("a.csv", "digits")),
        ({"train": "a.csv", "test": (X, TOPIC)}, ("a.csv", "test")),
        ({"train": DataLoader(SAMPLES), "target": "topic"}, ("DataLoader", "dataset")),
        ({"train": (FRAME, TOPIC), "target": "id"}, ("'id'", "inputs")),
    ],
)
def test_conflicting_arguments_are_refused(arguments, facts):
    with pytest.raises(UsageError, match=naming(*facts)):
        p2pfl.simulate(**SMALL, **arguments)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["target", "ignore"])
def test_loaded_table_accepts_only_the_columns_that_it_was_loaded_with(tmp_path, name):
    options = {"target": "outcome", "ignore": "site"}
    data = p2pfl.load_data(write_sites_table(tmp_path / "rows.csv"), **options)
    p2pfl.simulate(train=data, **SMALL, **options)
    with pytest.raises(DataError, match=naming(name, "load_data")):
        p2pfl.simulate(train=data, **SMALL, **{name: "a"})
    with pytest.raises(DataError, match=naming(name, "load_data")):
        p2pfl.LocalNetwork().add("a", "logistic", data, **{name: "a"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "unused", [{"data": "digits"}, {"save_models": True}, {"target": "y"}, {"ignore": "id"}, {"missing": "mean"}]
)
def test_harmless_unused_argument_gets_a_warning(unused):
    with pytest.warns(UnusedInput, match=naming(*unused)):
        run = p2pfl.simulate(**PAIR, **unused)
    assert torch.equal(run.vectors, p2pfl.simulate(**PAIR).vectors)


@pytest.mark.slow
def test_references_may_be_an_iterator():
    assert [*p2pfl.simulate(**PAIR, references=iter(["alone"])).references] == ["alone"]


def test_live_peers_report_a_disconnected_graph_and_unused_data(caplog):
    network = p2pfl.LocalNetwork(topology=p2pfl.Topology("pairs", 4, [(0, 1), (2, 3)]))
    network.add("a", lambda recipe: None, (X, TOPIC))
    graph, data = caplog.messages
    assert mentions(graph, "disconnected", "2 and 2")
    assert mentions(data, "train", "TorchLearner")


def keywords(function):
    """Return the named parameters of a function, except for the output folder, which may have any name."""
    return [name for name in inspect.signature(function).parameters if name not in ("out", "settings")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "value", ["nonsense", Path("nonsense"), ["nonsense"], object()], ids=lambda v: type(v).__name__
)
@pytest.mark.parametrize("name", keywords(p2pfl.simulate))
def test_simulate_accepts_no_meaningless_argument(name, value):
    with pytest.raises((P2pflError, UnusedInput)):
        p2pfl.simulate(**PAIR | {name: value})


@pytest.mark.slow
@pytest.mark.parametrize("value", ["nonsense", Path("nonsense"), 0.5, object()], ids=lambda v: type(v).__name__)
@pytest.mark.parametrize("name", keywords(p2pfl.sweep))
def test_sweep_accepts_no_meaningless_argument(tmp_path, name, value):
    with pytest.raises((P2pflError, UnusedInput)):
        p2pfl.sweep(**PAIR | {"out": tmp_path, "workers": 1, name: value})


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(SETTINGS.keys() - {"classes"}))  # any text is a class, and gets a warning
def test_simulate_accepts_no_meaningless_setting(name):
    with pytest.raises((P2pflError, UnusedInput)):
        p2pfl.simulate(**PAIR | {name: "nonsense"})
