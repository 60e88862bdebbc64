"""Tests that wide LIBSVM files stay sparse, and give the results of their dense form."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.data.feature_ranges import with_features
from p2pfl.data.libsvm import loading
from p2pfl.data.sparse_examples import SparseExamples
from p2pfl.errors import DataError
from tests.support.commands import run_command
from tests.support.messages import naming


def write_wide(name, rows=60, features=1200):
    """Write samples whose first or second feature is their class, and return their inputs."""
    inputs = np.zeros((rows, features), dtype=np.float32)
    lines = []
    for row in range(rows):
        values = {1 + row % 2: 1.0, 3 + row: -0.5, features - row: 0.25}
        inputs[row, np.array(list(values)) - 1] = list(values.values())
        lines.append(" ".join([str(row % 2), *(f"{index}:{value}" for index, value in values.items())]))
    Path(name).write_text("\n".join(lines), encoding="utf-8")
    return torch.from_numpy(inputs)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def stays_sparse(monkeypatch):
    monkeypatch.setattr(SparseExamples, "inputs", property(lambda _: pytest.fail("all samples were made dense")))


def test_samples_stay_sparse_until_all_inputs_are_read():
    inputs = write_wide("wide")
    train = p2pfl.load_data("wide:test=wide").train
    indices = torch.tensor([7, 0, 7])
    assert torch.equal(train.batch(indices)[0], inputs[indices])
    assert torch.equal(train.subset(indices).followed_by(train)[-1][0], inputs[-1])
    fingerprint = train.fingerprint()
    assert isinstance(train, SparseExamples)
    assert torch.equal(train.inputs, inputs)
    assert train.fingerprint() == fingerprint
    train.inputs[0] = 9
    assert train.batch(indices)[0][1].unique().tolist() == [9]


@pytest.mark.parametrize("indices", [range(1300), range(1, 1190), range(1190)])
def test_samples_get_the_features_of_a_model(indices, stays_sparse):
    padded = torch.nn.functional.pad(write_wide("wide"), (1, 100))
    data, _ = with_features(p2pfl.load_data("wide:test=wide"), indices)
    assert torch.equal(data.test.batch(torch.arange(60))[0], padded[:, indices.start : indices.stop])


@pytest.mark.parametrize("value", ["nan", "-inf"])
def test_values_that_are_not_finite_are_rejected(value):
    Path("wide").write_text(f"0 1:1 2:{value} 5000:3\n1 1:1\n", encoding="utf-8")
    with pytest.raises(DataError, match=naming("NaN")):
        p2pfl.load_data("wide:test=wide")


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "settings",
    [
        {"data": "wide", "validation": 0.2, "alpha": 1.0},
        {"data": "wide", "model": "logistic:binary=true", "optimizer": "sgd:weight_decay=0.1"},
        {"data": "wide", "engine": "event"},
        {"data": "wide", "fold": "1/3", "algorithm": "pooled"},
        {"data": "wide", "model": "auto", "rounds": 3},
        {"data": "wide", "noise": 1.0, "seed": 1},
        {"clients": "wide,wider", "peers": 2},
    ],
    ids=str,
)
def test_simulation_gives_the_results_of_dense_samples(settings, stays_sparse, monkeypatch):
    write_wide("wide")
    write_wide("wider", features=1300)
    settings = {"model": "logistic", "peers": 3, "rounds": 2, "batch_size": 8, **settings}
    sparse = p2pfl.simulate(settings, out="sparse")
    assert isinstance(sparse.problem.data.train, SparseExamples)
    monkeypatch.setattr(loading, "_MAX_SPARSE_DENSITY", 0)
    dense = p2pfl.simulate(settings, out="dense")
    assert not isinstance(dense.problem.data.train, SparseExamples)
    assert torch.equal(sparse.vectors, dense.vectors)
    assert all(sparse.summary[name] == dense.summary[name] for name in ("loss", "accuracy", "lowest"))
    digests = [Path(name, "checkpoints/contents.json").read_bytes() for name in ("sparse", "dense")]
    assert digests[0] == digests[1]


@pytest.mark.exhaustive
def test_own_module_trains_on_loaded_samples(stays_sparse):
    write_wide("wide")
    data = p2pfl.load_data("wide")
    run = p2pfl.simulate(model=torch.nn.Linear(1200, 2), train=data.train, test=data.test, peers=3, rounds=9, lr=1.0)
    assert run.summary["accuracy"]["mean"] == 1


@pytest.mark.exhaustive
def test_saved_model_is_evaluated(stays_sparse, monkeypatch, capsys):
    write_wide("wide")
    p2pfl.simulate(data="wide", model="logistic", peers=2, rounds=9, lr=1.0, out="run")
    capsys.readouterr()
    status, output, _ = run_command(monkeypatch, capsys, "evaluate", "run", "--data", "wide", "--json")
    assert (status, json.loads(output)["accuracy"]) == (0, 1)


@pytest.mark.exhaustive
def test_live_peers_train_on_files_of_different_widths(stays_sparse):
    network = p2pfl.LocalNetwork(rounds=5, lr=1.0)
    for name, features in (("a", 1200), ("b", 1300)):
        write_wide(name, features=features)
        network.add(name, "logistic:binary=true,bias=false", name)
    for result in network.run().values():
        assert result.model[1].weight[0, :2].sign().tolist() == [-1, 1]
