"""Tests that a pandas DataFrame gives the results of the same table in a file."""

import numpy as np
import pandas as pd
import pytest
import torch

import p2pfl
from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.budget.module_origin import check_may_leave, module_provenance
from p2pfl.errors import BudgetError, DataError, NetworkError, UsageError
from p2pfl.live.access.discovery import no_discovery
from tests.support.patients import patients
from tests.support.platforms import has_mode

SETTINGS = {"target": "ill", "missing": "category", "model": "logistic"}
ALONE = {"interface": "127.0.0.1", "discovery": no_discovery}


def table(rows, seed):
    frame = patients(rows, seed).assign(ward=np.random.default_rng(seed).choice(["Süd", "a, b", None], rows))
    frame.loc[::9, "age"] = np.nan
    return frame


@pytest.fixture
def forms(tmp_path):
    """Return three tables as frames, and as the paths of files."""
    frames = [table(rows, seed) for seed, rows in enumerate((90, 60, 50))]
    paths = [str(tmp_path / f"{index}.csv") for index in range(3)]
    for frame, path in zip(frames, paths, strict=True):
        frame.to_csv(path, index=False)
    return frames, paths


def test_frame_is_loaded_like_its_file_and_has_one_placeholder(forms, home):
    frames, paths = forms
    expected = p2pfl.load_data(paths[0], target="ill", missing="category")
    for frame in (frames[0], frames[0].set_axis(range(500, 590))):
        data = p2pfl.load_data(frame, target="ill", missing="category")
        assert data.preparation == expected.preparation
        assert torch.equal(data.train.inputs, expected.train.inputs)
    [stored] = home.glob("frames/*.csv")
    assert has_mode(stored, 0o600)
    assert len(stored.read_bytes().splitlines()) == 1


def end_process(monkeypatch):
    """Forget the frames, as the end of the process does."""
    monkeypatch.setattr("p2pfl.storage.files.memory_files._contents", {})


@pytest.mark.slow
def test_later_process_resumes_only_with_the_frame(forms, tmp_path, monkeypatch):
    frame, out = forms[0][0], tmp_path / "run"
    p2pfl.simulate(data=frame, **SETTINGS, peers=2, rounds=1, out=out)
    end_process(monkeypatch)
    with pytest.raises(DataError, match="DataFrame"):
        p2pfl.simulate(out=out, rounds=2, resume=True)
    assert p2pfl.simulate(data=frame, out=out, rounds=2, resume=True).summary["rounds"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_live", [False, True])
def test_later_budget_recognizes_the_rows_of_a_frame(forms, tmp_path, monkeypatch, is_live):
    (frame, *_), (same, other, _) = forms
    p2pfl.create_network("lab")
    if is_live:
        reading = {"target": "ill", "missing": "category"}
        model = p2pfl.Peer("a", "logistic", frame, min_peers=1, **reading, **ALONE).run_sync(1).model
    else:
        p2pfl.simulate(data=frame, **SETTINGS, peers=2, rounds=1, out=tmp_path / "run")
        model = p2pfl.load_model(tmp_path / "run/models/mean.safetensors")
    end_process(monkeypatch)
    set_limit(other, Limit(4.0))
    check_may_leave(module_provenance(model))
    set_limit(same, Limit(4.0))
    with pytest.raises(UsageError, match="budget"):
        check_may_leave(module_provenance(model))


@pytest.mark.slow
def test_named_index_is_a_column():
    frame = patients(40).rename_axis("bed")
    assert "bed" in [column["name"] for column in p2pfl.load_data(frame, target="ill").preparation["columns"]]


def test_levels_of_column_names_are_refused():
    with pytest.raises(DataError, match="levels"):
        p2pfl.load_data(pd.concat({"site": patients(40)}, axis=1), target="ill")


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "arguments",
    [
        lambda tables: {"clients": dict(zip("abc", tables, strict=True))},
        lambda tables: {"clients": {"a": (tables[0], tables[2]), "b": p2pfl.Client("b", tables[1], tables[2])}},
        lambda tables: {"train": tables[0], "peers": 2},
        lambda tables: {"recipe": {"data": tables[0], "peers": 2}},
        lambda tables: {"data": tables[0], "peers": 2},
        lambda tables: {"recipe": p2pfl.Recipe(data=tables[0], peers=2)},
        lambda tables: {"recipe": p2pfl.Recipe(clients=list(tables))},
    ],
    ids=["clients", "test tables", "train", "recipe", "data", "data of a Recipe", "clients of a Recipe"],
)
def test_simulation_has_the_loss_of_the_files(forms, arguments):
    from_frames, from_files = (p2pfl.simulate(**arguments(tables), **SETTINGS, rounds=2).summary for tables in forms)
    assert from_frames["mean_model"]["loss"] == from_files["mean_model"]["loss"]


@pytest.mark.exhaustive
def test_sweep_has_the_scores_of_the_files(forms, tmp_path):
    from_frames, from_files = (
        p2pfl.sweep(SETTINGS, {"data": tables[:2]}, out=tmp_path / name, peers=2, rounds=2, workers=2)
        for name, tables in zip(("frames", "files"), forms, strict=True)
    )
    assert sorted(from_frames["loss_mean"]) == sorted(from_files["loss_mean"])


@pytest.mark.exhaustive
def test_peers_end_with_the_weights_of_the_files(forms):
    weights = []
    for tables in forms:
        network = p2pfl.LocalNetwork()
        for name, rows in zip("ab", tables, strict=False):
            network.add(name, "logistic", rows, target="ill", missing="category")
        weights.append(network.run(2)["a"].model.state_dict())
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.fixture
def budgeted(forms):
    """Return a frame whose rows have a privacy budget under the name of their file."""
    frames, paths = forms
    p2pfl.create_network("lab")
    set_limit(paths[0], Limit(4.0))
    return frames[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        lambda frame, **options: p2pfl.secure_fit(frame, "linear", "bp ~ weight", **options),
        lambda frame, **options: p2pfl.secure_statistics(frame[["bp", "weight", "pulse", "sugar"]], **options),
        lambda frame, **options: p2pfl.secure_statistics({"bp": frame.bp}, dataset=frame, **options),
    ],
    ids=["fit", "statistics", "dataset"],
)
def test_exact_query_refuses_only_the_rows_that_have_a_budget(budgeted, query):
    with pytest.raises(BudgetError):
        query(budgeted, min_peers=3, wait_s=0.01, **ALONE)
    with pytest.raises(NetworkError):  # the query waits for other peers
        query(table(90, seed=7), min_peers=3, wait_s=0.01, **ALONE)


@pytest.mark.slow
def test_own_loop_refuses_a_frame_whose_rows_have_a_budget(budgeted):
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with (
        pytest.raises(UsageError, match="budget"),
        p2pfl.gossip(model, optimizer, dataset=budgeted, min_peers=1, **ALONE),
    ):
        pass


@pytest.mark.slow
def test_peer_refuses_tensors_of_a_frame_whose_rows_have_a_budget(budgeted):
    samples = torch.randn(20, 2), torch.arange(20) % 2
    peer = p2pfl.Peer("a", torch.nn.Linear(2, 2), samples, dataset=budgeted, min_peers=1, **ALONE)
    with pytest.raises(UsageError, match="budget"):
        peer.run_sync(1)
