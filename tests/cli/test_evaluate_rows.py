"""Tests for the rows that `p2pfl evaluate` selects."""

import json
import shutil

import numpy as np
import pytest
from PIL import Image

import p2pfl
from p2pfl.data.sources.seen_rows import match_rows
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
)
from p2pfl.simulation.state.checkpoints import stored_reading_version
from p2pfl.storage.models.model_files import read_model_metadata
from p2pfl.storage.models.training_records import TrainingRecord
from tests.support.commands import run_command
from tests.support.patients import patients, write


@pytest.fixture
def evaluate(monkeypatch, capsys):
    def evaluate(model, data, *flags):
        status, out, err = run_command(monkeypatch, capsys, "evaluate", model, "--data", data, "--json", *flags)
        report = {} if status else json.loads(out)
        return report.get("examples"), report.get("left_out"), " ".join(err.split())

    return evaluate


def simulate(folder, data, rounds=1, **settings):
    return p2pfl.simulate(data=data, peers=2, rounds=rounds, model="logistic", out=folder, **settings).problem


@pytest.mark.slow
def test_rows_outside_the_record_are_used(tmp_path, evaluate, home):
    file = write(tmp_path / "old.csv", patients(100))
    data = simulate(tmp_path / "run", file, target="ill", validation=0.2, keep="1").data
    copy = shutil.copy(tmp_path / "run/models/round-1/mean.safetensors", tmp_path / "copy.safetensors")
    assert evaluate(copy, file)[:2] == (len(data.test), len(data.train))
    assert evaluate(copy, file, "--all")[:2] == (100, 0)
    assert evaluate(copy, write(tmp_path / "one.csv", patients(1, seed=1)))[:2] == (1, 0)
    assert "--all" in evaluate(copy, write(tmp_path / "seen.csv", data.train.rows.frame))[2]
    assert "too high" in evaluate(copy, write(tmp_path / "some.csv", data.train.rows.frame[:3]))[2]
    shutil.rmtree(home)
    count, _, warning = evaluate(copy, file)
    assert count == 100
    assert "may have seen" in warning


@pytest.mark.slow
def test_arrays_are_recorded_and_an_own_test_set_is_kept(tmp_path, evaluate):
    x, y = np.random.default_rng(0).normal(size=(50, 3)), np.arange(50) % 2
    np.savez(tmp_path / "a.npz", x=x, y=y)
    np.savez(tmp_path / "b.npz", x_train=x[:40], y_train=y[:40], x_test=x[40:], y_test=y[40:])
    data = simulate(tmp_path / "run", str(tmp_path / "a.npz")).data
    model = tmp_path / "run/models/0.safetensors"
    assert evaluate(model, tmp_path / "a.npz")[:2] == (len(data.test), len(data.train))
    assert evaluate(model, tmp_path / "b.npz")[:2] == (10, 0)
    assert evaluate(model, tmp_path / "b.npz", "--all")[:2] == (50, 0)


@pytest.mark.slow
def test_unwritable_home_is_a_warning(tmp_path, home):
    home.write_text("")
    simulate(tmp_path / "run", write(tmp_path / "old.csv", patients(50)), target="ill")
    assert "training record" in (tmp_path / "run/summary.json").read_text(encoding="utf-8")


@pytest.mark.exhaustive
def test_resumed_simulation_keeps_its_models_and_its_split(tmp_path):
    file, folder = write(tmp_path / "old.csv", patients(50)), tmp_path / "run"
    simulate(folder, file, target="ill")
    first, contents = (folder / "models/0.safetensors").read_bytes(), folder / "checkpoints/contents.json"
    assert stored_reading_version(folder) == CURRENT_READING
    contents.write_text(
        json.dumps({"training examples": json.loads(contents.read_text(encoding="utf-8"))["training examples"]}),
        encoding="utf-8",
    )
    for rounds in range(2, 7):
        assert simulate(folder, file, rounds, target="ill", resume=True).reading_version == 1
    assert read_model_metadata(folder / "models/0.safetensors").split == "legacy"
    assert (folder / "models/round-1/0.safetensors").read_bytes() == first
    assert sorted(path.name for path in folder.glob("models/round-*")) == [f"round-{n}" for n in (1, 3, 4, 5)]


@pytest.mark.system
def test_model_of_one_peer_knows_the_rows_of_the_others(tmp_path, evaluate):
    network = p2pfl.LocalNetwork()
    files = [write(tmp_path / f"{name}.csv", patients(60, seed)) for seed, name in enumerate("ab")]
    for name, file in zip("ab", files, strict=True):
        network.add(name, "logistic", file, target="ill", out=tmp_path / name)
    network.run(1)
    for model in ("a/models/a.safetensors", "a/checkpoints/a.safetensors"):
        for file in files:
            assert evaluate(tmp_path / model, file)[0] == len(p2pfl.load_data(file, target="ill").test)


@pytest.mark.exhaustive
def test_images_are_recognized_at_another_size_and_in_another_format(tmp_path, evaluate):
    for index, pixels in enumerate(np.random.default_rng(0).integers(0, 255, (20, 8, 8), dtype=np.uint8)):
        for suffix in ("png", "bmp"):
            (tmp_path / suffix / str(index % 2)).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(tmp_path / suffix / str(index % 2) / f"{index}.{suffix}")
    data = simulate(tmp_path / "run", str(tmp_path / "png"), image_size="4").data
    model = tmp_path / "run/models/0.safetensors"
    assert evaluate(model, tmp_path / "bmp")[:2] == (len(data.test), len(data.train))
    record = TrainingRecord(pytest.fail)
    record.include_model(model, read_model_metadata(model))
    assert match_rows(record, p2pfl.load_data(tmp_path / "png", whole=True).test).trained.sum() == len(data.train)
    peer = p2pfl.LocalNetwork().add(
        "a", "logistic", str(tmp_path / "bmp"), init=model, out=tmp_path / "new", min_peers=1
    )
    peer.run_sync(1)
    assert read_model_metadata(peer.model_path).input_shape == (1, 4, 4)
