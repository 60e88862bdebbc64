"""Tests for peers that train one model on local CSV files with different columns, classes and value ranges."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from msgspec import convert
from msgspec.structs import replace

import p2pfl
from p2pfl.data.schema.common_schema import build_agreement
from p2pfl.data.schema.schema import PeerSchema, decode_agreed_schema, encode_schema
from p2pfl.errors import RecipeError
from p2pfl.events import INCOMPATIBLE, Warned
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.storage.models.checkpoint import CheckpointFiles
from p2pfl.storage.models.model_files import CheckpointMetadata, read_model_metadata
from tests.support.live import Live
from tests.support.messages import naming

TRAINING_FLAGS = ("--rounds", "40", "--min-peers", "2", "--batch-size", "16")


def write_patients(path: Path, columns: str, classes: str, ages: tuple[int, int], seed: int) -> Path:
    """Write 400 patients whose risk class rises with age and blood pressure, keeping only those in `classes`."""
    rng = np.random.default_rng(seed)
    lines = [f"{columns},ill"]
    while len(lines) <= 400:
        age, bp = rng.integers(*ages), rng.integers(90, 181)
        risk = (age - 50) / 10 + (bp - 135) / 15
        row = {"age": age, "bp": bp, "weight": bp, "ill": "low" if risk < -0.7 else "mid" if risk < 0.7 else "high"}
        if row["ill"] in classes:
            lines.append(",".join(str(row[name]) for name in (*columns.split(","), "ill")))
    path.write_text("\n".join(lines), encoding="utf-8")
    return path


def model_path(live: Live, name: str) -> Path:
    return live.folder / name / "models" / f"{name}.safetensors"


def test_peers_with_different_tables_train_one_common_model(live: Live, tmp_path: Path) -> None:
    young = write_patients(tmp_path / "young.csv", "age,bp", "low mid", (20, 61), 1)
    old = write_patients(tmp_path / "old.csv", "bp,age", "mid high", (40, 81), 2)
    all_patients = write_patients(tmp_path / "all.csv", "age,bp", "low mid high", (20, 81), 3)

    def train_and_evaluate(*flags: str) -> list[float]:
        peers = [
            live.start(file.stem, "--data", str(file), "--target", "ill", *TRAINING_FLAGS, *flags)
            for file in (young, old)
        ]
        for peer in peers:
            assert peer.wait_for_exit(90.0) == 0, peer.output_tail()
        accuracies = []
        for name in ("young", "old"):
            evaluation = live.command(
                f"evaluate {name}", "evaluate", str(model_path(live, name)), "--data", str(all_patients), "--json"
            )
            assert evaluation.wait_for_exit() == 0, evaluation.output_tail()
            accuracies.append(json.loads("".join(evaluation.out))["accuracy"])
        return accuracies

    assert min(train_and_evaluate("--classes", "high,low,mid")) > 0.8  # although neither peer has all three classes
    metadata = [read_model_metadata(model_path(live, name)) for name in ("young", "old")]
    assert metadata[0].labels == ("high", "low", "mid")
    assert metadata[0].preparation == metadata[1].preparation
    assert min(train_and_evaluate("--resume", "--rounds", "45")) > 0.8
    assert read_model_metadata(model_path(live, "old")).preparation == metadata[0].preparation


def test_peers_match_columns_by_name_and_scale_them_as_pooled_training_rows(tmp_path: Path) -> None:
    network = p2pfl.LocalNetwork(rounds=2, steps=10, lr=1.0, out=tmp_path)
    training_rows = []
    for name, columns, classes, ages in (
        ("a", "age,bp", "low mid", (20, 61)),
        ("b", "bp,age", "mid high", (40, 81)),
        ("c", "age,bp", "low mid high", (30, 71)),
    ):
        file = write_patients(tmp_path / f"{name}.csv", columns, classes, ages, ord(name))
        network.add(name, "logistic", str(file), target="ill", device="cpu")
        data = p2pfl.load_data(file, target="ill")
        own_scales = pd.DataFrame(data.preparation["columns"]).set_index("name")
        inputs = pd.DataFrame(data.train.inputs.double().numpy(), columns=own_scales.index)
        training_rows.append(inputs * own_scales["std"] + own_scales["mean"])
    pooled = pd.concat(training_rows)
    new_rows = pd.DataFrame({"bp": [100, 135, 170], "age": [30, 50, 70]})
    for result in network.run().values():
        scales = pd.DataFrame(read_model_metadata(result.file).preparation["columns"]).set_index("name")
        assert dict(scales["mean"]) == pytest.approx(dict(pooled.mean()), rel=1e-4)
        assert dict(scales["std"]) == pytest.approx(dict(pooled.std(ddof=0)), rel=1e-3)
        assert result.accuracy > 0.6
        model = p2pfl.load_model(result.file)
        assert model.predict(new_rows).tolist() == ["low", "mid", "high"]
        scaled = ((new_rows - scales["mean"]) / scales["std"])[scales.index].to_numpy("float32")
        expected = result.model(torch.tensor(scaled)).softmax(1).detach().numpy()
        assert model.predict_proba(new_rows) == pytest.approx(expected, abs=1e-5)


@pytest.mark.exhaustive
def test_local_network_trains_on_csv_paths(tmp_path: Path) -> None:
    network = p2pfl.LocalNetwork(rounds=40, batch_size=16)
    for name, columns, classes, ages in (
        ("a", "age,bp", "low mid", (20, 61)),
        ("b", "bp,age", "mid high", (40, 81)),
        ("c", "age,bp", "low mid high", (30, 71)),
    ):
        file = write_patients(tmp_path / f"{name}.csv", columns, classes, ages, ord(name))
        network.add(name, "mlp:hidden=16", str(file), target="ill")
    results = network.run()
    assert min(result.accuracy for result in results.values()) > 0.85
    assert {result.model[-1].out_features for result in results.values()} == {3}


@pytest.mark.exhaustive
def test_peer_with_one_class_and_empty_column_participates(tmp_path: Path) -> None:
    network = p2pfl.LocalNetwork(rounds=40, batch_size=16)
    for name, classes in (("a", "low"), ("b", "low high")):
        file = write_patients(tmp_path / f"{name}.csv", "age,bp", classes, (30, 71), ord(name))
        if name == "a":
            text = file.read_text(encoding="utf-8")
            file.write_text(re.sub(r"(?m)^(\d+),\d+", r"\1,", text), encoding="utf-8")
        network.add(name, "mlp:hidden=16", str(file), target="ill")
    results = network.run()
    assert results["b"].accuracy > 0.85


def test_renamed_column_is_reported_by_both_peers_before_training(live: Live, tmp_path: Path) -> None:
    files = [
        write_patients(tmp_path / f"{columns[-2:]}.csv", columns, "low mid", (20, 61), 1)
        for columns in ("age,bp", "age,weight")
    ]
    peers = [
        live.start(file.stem, "--data", str(file), "--target", "ill", "--wait", "8", *TRAINING_FLAGS) for file in files
    ]
    for peer in peers:
        assert peer.wait_for_exit() == 2, peer.output_tail()
        assert peer.logged("ht has the column 'weight'", "--rename weight=bp"), peer.output_tail()
        assert "--rename weight=bp" in peer.err[-1]  # the last line must also give the reason
        assert not peer.rounds()


@pytest.mark.slow
def test_local_network_raises_if_no_majority_is_compatible(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.live.local._POLL_INTERVAL_S", 0.01)
    events = []
    network = p2pfl.LocalNetwork(rounds=1, sinks=[events.append])
    for name, columns in (("a", "age,bp"), ("b", "age,weight")):
        file = write_patients(tmp_path / f"{name}.csv", columns, "low mid", (20, 61), 1)
        network.add(name, "logistic", str(file), target="ill")
    with pytest.raises(RecipeError, match=naming('start b with rename="weight=bp"')):
        network.run()
    assert {event.member for event in events if isinstance(event, Warned) and event.reason == INCOMPATIBLE} == {"b"}


def test_refused_peer_adds_only_the_conflicts_of_other_members(monkeypatch: pytest.MonkeyPatch) -> None:
    network = p2pfl.LocalNetwork(rounds=1)
    peer = network.add("a", torch.nn.Linear(1, 2), (torch.zeros(8, 1), torch.arange(8) % 2))

    async def refuse(_rounds: int | None, _on_result: object) -> None:
        for member, text in (("a", "the columns of a differ"), ("b", "a class of b is unknown")):
            network._observe("c", Warned(peer="c", text=text, reason=INCOMPATIBLE, member=member))
        raise RecipeError("refused")

    monkeypatch.setattr(peer, "run", refuse)
    with pytest.raises(RecipeError) as raised:
        network.run()
    assert str(raised.value).splitlines() == ["a: refused", "a class of b is unknown"]


@pytest.mark.slow
def test_local_network_reports_units_together_with_columns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.live.local._POLL_INTERVAL_S", 0.01)
    network = p2pfl.LocalNetwork(rounds=1)
    for name, columns, factor in (("a", "age,bp", 1), ("b", "age,weight", 365)):
        file = write_patients(tmp_path / f"{name}.csv", columns, "low mid", (20, 61), 1)
        network.add(name, "logistic", str(file), target="ill", factor={"age": factor})
    with pytest.raises(RecipeError, match=naming('rename="weight=bp"', 'factor="age=')):
        network.run()


@pytest.mark.slow
def test_local_network_raises_if_models_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.live.local._POLL_INTERVAL_S", 0.01)
    network = p2pfl.LocalNetwork(rounds=1)
    for outputs in (2, 3):
        network.add(f"n{outputs}", torch.nn.Linear(1, outputs), (torch.randn(8, 1), torch.arange(8) % 2))
    with pytest.raises(RecipeError, match=naming("different models")):
        network.run()


@pytest.mark.slow
def test_notes_of_file_are_logged_once_without_sinks(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = write_patients(tmp_path / "a.csv", "age,bp", "low mid", (20, 61), 1)
    file.write_text(file.read_text(encoding="utf-8") + "\n,120,low", encoding="utf-8")
    network = p2pfl.LocalNetwork(rounds=1)
    network.add("a", "logistic", str(file), target="ill", missing="drop")
    network.run()
    assert caplog.text.count("a: dropped 1 row") == 1


@pytest.mark.slow
def test_python_api_accepts_table_reading_options(tmp_path: Path) -> None:
    file = write_patients(tmp_path / "a.csv", "age,bp", "low mid high", (20, 81), 1)
    rows = file.read_text(encoding="utf-8").splitlines()
    rows_with_names = ["name," + rows[0], *(f"p{number},{row}" for number, row in enumerate(rows[1:])), "p,,120,low"]
    (tmp_path / "b.csv").write_text("\n".join(rows_with_names), encoding="utf-8")
    network = p2pfl.LocalNetwork(rounds=1)
    network.add("a", "logistic", str(file), target="ill")
    network.add("b", "logistic", str(tmp_path / "b.csv"), target="ill", missing="drop", ignore=["name"])
    assert {result.model[-1].in_features for result in network.run().values()} == {2}


@pytest.mark.exhaustive
def test_scale_sum_is_not_repeated_after_rows_change(live: Live, tmp_path: Path) -> None:
    """The difference between the two sums would reveal the changed rows."""
    files = [write_patients(tmp_path / f"{name}.csv", "age,bp", "low high", (30, 71), ord(name)) for name in "abc"]

    def train_and_read_scales() -> dict[str, float]:
        flags = ("--target", "ill", "--rounds", "1", "--min-peers", "3")
        peers = [live.start(file.stem, "--data", str(file), *flags) for file in files]
        for peer in peers:
            assert peer.wait_for_exit() == 0, peer.output_tail()
        preparations = [read_model_metadata(model_path(live, name)).preparation for name in "abc"]
        for name in "abc":
            shutil.rmtree(live.folder / name)
        assert preparations[0] == preparations[1] == preparations[2]
        return {column["name"]: column["std"] for column in preparations[0]["columns"]}

    pooled_scales = train_and_read_scales()
    assert len(str(pooled_scales["age"])) > 6
    files[1].write_text(files[1].read_text(encoding="utf-8") + "\n99,170,high" * 9, encoding="utf-8")
    (live.home / "networks" / live.network / "scales.json").unlink()
    assert train_and_read_scales() == {"age": 10, "bp": 30}  # the rounded scales of the peer with the lowest seat


@pytest.mark.slow
def test_resume_rejects_checkpoint_with_different_classes(tmp_path: Path) -> None:
    """The model's outputs would refer to different classes than the network's."""
    file = str(write_patients(tmp_path / "a.csv", "age,bp", "low mid", (20, 61), 1))
    builder = LearnerBuilder(file, options={"target": "ill"})
    builder.apply_schema(b"")
    assert builder.local_schema is not None
    schema = decode_agreed_schema(builder.local_schema.common)
    fields = {"peer": "", "seat": "", "name": "a", "network": "", "incarnation": 0, "round": 3, "settings": {}}
    metadata = convert({**fields, "meaning": builder.local_schema.common.decode()}, CheckpointMetadata)
    resumed = LearnerSetup(
        builder, (None, None), {}, "0", None, (metadata, CheckpointFiles(tmp_path / "a.safetensors", pytest.fail))
    )
    with pytest.raises(RecipeError, match=naming("different columns", "classes", "checkpoint")):
        resumed.build({"model": "logistic"}, encode_schema(replace(schema, labels=("high", "mid"))))


def write_sites(folder: Path, *classes: str) -> list[str]:
    return [str(write_patients(folder / f"{n}.csv", "age,bp", each, (20, 81), n)) for n, each in enumerate(classes)]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("classes", "weighting"), [("mid high", "peers"), ("low mid high", "examples")])
def test_auto_weights_sites_alike_only_if_each_lacks_a_class(classes, weighting, tmp_path: Path) -> None:
    files = write_sites(tmp_path, "low mid", classes)
    simulated = p2pfl.simulate(clients=files, target="ill", model="auto", rounds=1, steps=1, classes="high,low,mid")
    assert simulated.summary["objective"] == f"mean over {weighting}"
    for rounds in (1, 2):
        network = p2pfl.LocalNetwork(steps=1, classes="high,low,mid")
        for name, file in zip("ab", files, strict=True):
            network.add(name, "auto", file, target="ill", out=tmp_path / name, resume=rounds > 1)
        result = network.run(rounds)["a"]
        assert (result.round, result.settings["weighting"]) == (rounds, weighting)


@pytest.mark.parametrize(("classes", "is_split"), [(("mid", "high"), True), (("mid",), False)])
def test_split_classes_are_stated_if_every_member_lacks_a_class(classes, is_split) -> None:
    schema = PeerSchema("table", "classification", ("low", "mid"), is_auto=True)
    members = {0: schema, 1: replace(schema, classes=classes)}
    assert (b"split_classes" in build_agreement(members, False, ()).common) == is_split
