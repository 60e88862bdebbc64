"""Tests for clients that have a training file and a test file."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image

import p2pfl
from p2pfl.data.clients.files import describe_trained_test_data, find_clients
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

# The classes of each sample. Client a has a test class that it never trains on, and b has only two test samples.
CLASSES = {"a": ([0, 1] * 6, [1, 2, 2, 0]), "b": ([2, 1, 1] * 3, [2, 2])}
LAYOUTS = ("{role}/{name}", "{name}/{role}", "{name}_{role}")
SETTINGS = {"model": "logistic", "rounds": 2, "topology": "complete", "diagnostics": False, "workers": 1}


def features(classes):
    return np.array([[label + index / 100, (index * 7) % 5] for index, label in enumerate(classes)], dtype=np.float32)


def write_table(path, classes):
    table = pd.DataFrame(features(classes), columns=["u", "v"]).assign(kind=[f"k{label}" for label in classes])
    table.to_csv(f"{path}.csv", index=False)


def write_arrays(path, classes):
    np.savez(f"{path}.npz", x=features(classes), y=np.array(classes))


def write_images(path, classes):
    for index, label in enumerate(classes):
        (path / f"k{label}").mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4), 80 * label + index).save(path / f"k{label}" / f"{index}.png")


def write_clients(folder, layout, write):
    for name, parts in CLASSES.items():
        for role, classes in zip(("train", "test"), parts, strict=True):
            path = folder / layout.format(name=name, role=role)
            path.parent.mkdir(parents=True, exist_ok=True)
            write(path, classes)
    return folder


def assert_has_all_samples(run):
    assert list(run.peers) == ["a", "b"]
    for peer, (name, (train, test)) in enumerate(CLASSES.items()):
        assert sorted(run.problem.examples(peer).targets.tolist()) == sorted(train)
        assert sorted(run.problem.own_tests[name].targets.tolist()) == sorted(test)
        assert run.summary["own_test"]["by_peer"][name]["samples"] == len(test)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("write", [write_table, write_arrays, write_images])
def test_clients_train_on_one_file_and_are_tested_on_the_other(tmp_path, layout, write):
    target = {"target": "kind"} if write is write_table else {}
    folder = write_clients(tmp_path / "sites", layout, write)
    assert_has_all_samples(p2pfl.simulate(clients=folder, out=tmp_path / "run", **SETTINGS, **target))


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", ["{name}/{name}_{role}", "{name}/{role}_{name}"])
def test_files_in_a_clients_folder_may_repeat_its_name(tmp_path, layout):
    assert_has_all_samples(
        p2pfl.simulate(clients=write_clients(tmp_path, layout, write_table), target="kind", **SETTINGS)
    )


@pytest.mark.exhaustive
def test_only_table_in_a_clients_folder_is_its_data(tmp_path):
    for name in CLASSES:
        (tmp_path / name).mkdir()
        write_table(tmp_path / name / "rows", [0, 1] * 10)
    run = p2pfl.simulate(clients=tmp_path, target="kind", **SETTINGS)
    assert run.problem.counts.tolist() == [16, 16]


@pytest.mark.exhaustive
@pytest.mark.parametrize("write", [write_table, write_arrays])
def test_third_file_in_a_clients_folder_is_named_as_the_cause(tmp_path, write):
    write(write_clients(tmp_path, LAYOUTS[1], write) / "a" / "val", [0, 1])
    with pytest.raises(DataError, match=naming("client a", "val", "one training file")):
        p2pfl.simulate(clients=tmp_path, **SETTINGS)


@pytest.mark.exhaustive
def test_test_rows_are_scaled_by_the_training_rows_of_all_clients(tmp_path):
    write_clients(tmp_path, LAYOUTS[0], write_table)
    clients = {name: (tmp_path / f"train/{name}.csv", tmp_path / f"test/{name}.csv") for name in CLASSES}
    run = p2pfl.simulate(clients=clients, target="kind", **SETTINGS)
    assert_has_all_samples(run)
    trained = np.concatenate([features(train) for train, _ in CLASSES.values()])
    expected = (features(CLASSES["a"][1]) - trained.mean(axis=0)) / trained.std(axis=0)
    torch.testing.assert_close(run.problem.own_tests["a"].inputs, torch.from_numpy(expected), atol=1e-4, rtol=0)


@pytest.mark.exhaustive
def test_sweep_repeats_a_run_whose_test_file_has_changed(tmp_path):
    write_clients(tmp_path, LAYOUTS[0], write_arrays)
    clients = {name: (str(tmp_path / f"train/{name}.npz"), str(tmp_path / f"test/{name}.npz")) for name in CLASSES}

    def test_samples():
        frame = p2pfl.sweep({**SETTINGS, "clients": clients}, {"seed": [0]}, out=tmp_path / "sweep", workers=1)
        return p2pfl.load_run(frame["folder"][0]).summary["own_test"]["by_peer"]["b"]["samples"]

    assert test_samples() == 2
    write_arrays(tmp_path / "test/b", [0, 1, 2])
    with pytest.warns(UserWarning, match="clients changed"):
        assert test_samples() == 3


def write_leaf(folder, role, users):
    (folder / role).mkdir(exist_ok=True)
    content = {"users": list(users), "user_data": users}
    (folder / role / "all_data_0.json").write_text(json.dumps(content), encoding="utf-8")


@pytest.mark.exhaustive
def test_users_of_leaf_files_become_clients(tmp_path):
    for position, role in enumerate(("train", "test")):
        classes = {name: parts[position] for name, parts in CLASSES.items()}
        write_leaf(tmp_path, role, {name: {"x": features(y).tolist(), "y": y} for name, y in classes.items()})
    assert_has_all_samples(p2pfl.simulate(clients=tmp_path, **SETTINGS))


@pytest.mark.parametrize(
    ("test_users", "facts"),
    [({"c": {"x": [[1]], "y": [0]}}, ("c", "no training")), ({"a": {"x": ["text"], "y": [0]}}, ("LEAF", "numbers"))],
)
def test_unusable_leaf_file_is_rejected(tmp_path, test_users, facts):
    write_leaf(tmp_path, "train", {"a": {"x": [[1]], "y": [0]}})
    write_leaf(tmp_path, "test", test_users)
    with pytest.raises(DataError, match=naming(*facts)):
        find_clients([str(tmp_path)])


def test_test_file_needs_a_client_but_a_client_needs_no_test_file(tmp_path):
    write_clients(tmp_path, LAYOUTS[0], write_arrays)
    (tmp_path / "test/a.npz").unlink()
    assert [client.test for client in find_clients([str(tmp_path)])] == [None, tmp_path / "test/b.npz"]
    (tmp_path / "train/b.npz").unlink()
    with pytest.raises(DataError, match=naming("b.npz", "no client")):
        find_clients([str(tmp_path)])


@pytest.mark.parametrize(
    ("names", "trained"),
    [("a a_test", "a_test"), ("train_a test_a", "test_a"), ("train test", "test"), ("test_rig_1 test_rig_2", "")],
)
def test_client_named_like_the_test_data_of_another_gets_a_note(names, trained):
    note = describe_trained_test_data(names.split())
    assert f"trains on {trained}" in note if trained else not note


@pytest.mark.exhaustive
def test_run_says_that_it_trains_on_listed_test_files(tmp_path):
    write_clients(tmp_path, LAYOUTS[2], lambda path, classes: write_table(path, classes * 3))
    files = sorted(tmp_path.iterdir())
    messages = []
    p2pfl.simulate(clients=files, target="kind", say=messages.append, **SETTINGS)
    assert any(mentions(message, "trains on", "a_test", "b_test") for message in messages)
