"""Tests for `p2pfl evaluate` and `p2pfl predict`, on models trained by a network."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

from p2pfl.cli.models.evaluate import confusion_matrix, match_labels
from p2pfl.cli.models.evaluate_report import top_misclassifications
from p2pfl.data.examples import hold_back
from p2pfl.data.sources.load import Data, load_data
from p2pfl.data.tables.parsing.files import read_table
from p2pfl.learning.models.named import build_model
from p2pfl.live.local import LocalNetwork
from p2pfl.live.peer import Result
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata
from tests.support import forked
from tests.support.commands import run_command
from tests.support.messages import line_mentions, mentions
from tests.support.saved_models import make_metadata, write_model
from tests.support.strict_warnings import WARNING_ACTION

Run = Callable[..., tuple[int, str, str]]


@dataclass(frozen=True)
class TrainedModel:
    file: str
    data: Data
    result: Result


def train(folder: Path, data: Data, spec: str, rounds: int, lr: float) -> TrainedModel:
    network = LocalNetwork(seed=1, lr=lr)
    model = build_model(spec, data.input_shape, data.outputs, 1)
    peer = network.add("alice", model, data.train, data.test, out=folder, facts=lambda: make_metadata(data, spec))
    result = network.run(rounds)["alice"]
    return TrainedModel(str(peer.model_path), data, result)


@pytest.fixture(scope="module")
def digits(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    return train(tmp_path_factory.mktemp("digits"), load_data("mnist10k"), "mlp:hidden=32", 2, 0.1)


def price(rooms: float, age: float) -> float:
    return 1000 * rooms - 200 * age


@pytest.fixture(scope="module")
def houses(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    folder = tmp_path_factory.mktemp("houses")
    rows = [(i % 10, i // 10) for i in range(100)]
    table = folder / "houses.csv"
    table.write_text("rooms,age,price\n" + "".join(f"{a},{b},{price(a, b):.1f}\n" for a, b in rows))
    return train(folder, load_data(table, target="price"), "logistic", 20, 0.1)


@pytest.fixture(scope="module")
def digit(digits: TrainedModel, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path, str]:
    """Return a digit that the model classifies confidently: as an MNIST image, as a large paper scan, and its label."""
    folder, images = tmp_path_factory.mktemp("digit"), digits.data.test
    assert digits.result.model is not None
    with torch.inference_mode():
        outputs = digits.result.model(images.batch(torch.arange(200))[0]).softmax(1)
    true_class_probability = outputs[torch.arange(200), images.targets[:200]]
    index = int(true_class_probability.argmax())
    pixels = images.inputs[index, 0].numpy()
    mnist, scan = folder / "mnist.png", folder / "scan.jpg"
    Image.fromarray(pixels).save(mnist)
    Image.fromarray(255 - pixels).resize((140, 140)).convert("RGB").save(scan)
    return mnist, scan, str(int(images.targets[index]))


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `p2pfl …` in-process, giving (status, stdout, stderr)."""

    def run(*arguments: object, columns: int = 80) -> tuple[int, str, str]:
        monkeypatch.setenv("COLUMNS", str(columns))
        return run_command(monkeypatch, capsys, *arguments)

    return run


def json_report(run: Run, *arguments: object) -> dict[str, Any]:
    code, out, _ = run(*arguments, "--json")
    assert code == 0
    return dict(json.loads(out))


def usage_error(run: Run, *arguments: object) -> str:
    code, out, err = run(*arguments)
    assert (code, out) == (2, "")
    assert err.startswith("p2pfl: ")
    assert err.count("\n") == 1
    return err


# evaluate


@pytest.mark.system
def test_evaluate_matches_metrics_of_training_run(run: Run, digits: TrainedModel) -> None:
    result = json_report(run, "evaluate", digits.file, "--data", "mnist10k")
    assert result["accuracy"] == pytest.approx(digits.result.accuracy)
    assert result["loss"] == pytest.approx(digits.result.loss, rel=1e-5)
    assert result["accuracy"] > 0.8
    assert result["examples"] == 2000
    confusion = np.array(result["confusion"])
    assert confusion.sum() == 2000
    assert np.trace(confusion) == round(2000 * result["accuracy"])
    assert confusion.sum(1).tolist() == digits.data.test.targets.bincount().tolist()  # rows are true classes
    assert result["labels"] == [str(n) for n in range(10)]
    assert result["mse"] is None


@pytest.mark.slow
@pytest.mark.parametrize("columns", [60, 80])
def test_ten_class_confusion_matrix_fits_terminal(run: Run, digits: TrainedModel, columns: int) -> None:
    code, out, err = run("evaluate", digits.file, "--data", "mnist10k", columns=columns)
    assert (code, err) == (0, "")
    lines = out.splitlines()
    assert max(map(len, lines)) <= columns
    header = next(index for index, line in enumerate(lines) if line.endswith("accuracy"))
    assert lines[header].split() == [*map(str, range(10)), "accuracy"]
    confusion = json_report(run, "evaluate", digits.file, "--data", "mnist10k")["confusion"]
    assert lines[header + 6].split()[:11] == ["5", *(str(count or "·") for count in confusion[5])]


@pytest.mark.slow
def test_narrow_terminal_lists_misclassifications_instead_of_matrix(run: Run, digits: TrainedModel) -> None:
    _, out, _ = run("evaluate", digits.file, "--data", "mnist10k", columns=40)
    assert "most frequent misclassifications" in out
    assert max(map(len, out.splitlines())) <= 40


def test_long_class_names_label_rows_and_indices_label_columns(run: Run, tmp_path: Path) -> None:
    file, table = write_animals(tmp_path, ("bird", "[red]cat\x1b[31m", "long-haired dog"))
    code, out, _ = run("evaluate", file, "--data", table)
    assert code == 0
    lines = [line.split() for line in out.splitlines()]
    assert ["0", "1", "2", "accuracy"] in lines
    assert ["1", "[red]cat[31m", "·", "5", "·", "100.0", "%"] in lines
    assert ["2", "long-haired", "dog", "·", "·", "5", "100.0", "%"] in lines
    assert "\x1b" not in out


def write_animals(folder: Path, labels: tuple[str, ...], shown: tuple[str, ...] | None = None) -> tuple[str, Path]:
    """Write a model that classifies one-hot inputs, and a dataset with five test samples per class in `shown`."""
    shown = shown or labels
    model = nn.Sequential(nn.Flatten(), nn.Linear(len(labels), len(labels), bias=False))
    with torch.no_grad():
        model[1].weight.copy_(torch.eye(len(labels)))
    data = folder / "animals.npz"
    y = np.array([label for label in shown for _ in range(25)])
    x = np.array([np.eye(len(labels))[labels.index(label)] for label in y], dtype=np.float32)
    is_train = np.arange(len(y)) % 5 > 0
    np.savez(data, x_train=x[is_train], y_train=y[is_train], x_test=x[~is_train], y_test=y[~is_train])
    (folder / "identity_model.py").write_text(
        "from torch import nn\n"
        "def net(shape, outputs):\n"
        "    return nn.Sequential(nn.Flatten(), nn.Linear(shape[0], outputs, bias=False))\n"
        "open('imported', 'w').close()\n"
    )
    metadata = ModelMetadata(
        model="logistic", input_shape=(len(labels),), outputs=len(labels), task="classification", labels=labels
    )
    # `logistic` has a bias.
    biased = build_model("logistic", (len(labels),), len(labels), 0)
    with torch.no_grad():
        for parameter in biased.parameters():
            parameter.copy_(torch.eye(len(labels)) if parameter.ndim == 2 else torch.zeros(len(labels)))
    write_model(folder / "own.safetensors", model, ModelMetadata(model="identity_model:net"))
    return write_model(folder / "animals.safetensors", biased, metadata), data


@pytest.fixture
def patients(tmp_path: Path) -> str:
    """Return the path of a heart disease model that uses only the chest pain column."""
    data = load_data("heart")
    model = build_model("logistic", data.input_shape, 2, 0)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.zero_()
        next(model.parameters())[1, 3], next(model.parameters())[0, 4:7] = 1.0, 1.0
    return write_model(tmp_path / "patients.safetensors", model, data.model_metadata("logistic"))


def test_binary_evaluation_reports_clinical_metrics_and_positive_class(run: Run, patients: str) -> None:
    result = json_report(run, "evaluate", patients, "--data", "heart")
    (true_negatives, false_positives), (false_negatives, true_positives) = result["confusion"]
    metrics = result["two_classes"]
    assert metrics["case"] == "ill = yes"
    assert (metrics["cases"], metrics["others"]) == (false_negatives + true_positives, true_negatives + false_positives)
    assert metrics["sensitivity"] == pytest.approx(true_positives / metrics["cases"])
    assert metrics["specificity"] == pytest.approx(true_negatives / metrics["others"])
    assert 0.6 < metrics["auc"] < 0.9
    assert result["trivial"] == max(metrics["cases"], metrics["others"]) / result["examples"]
    _, out, _ = run("evaluate", patients, "--data", "heart:fold=2")
    assert re.search(r"^AUC 0\.\d{3}   sensitivity [\d.]+ %   specificity [\d.]+ %$", out, re.MULTILINE)
    assert re.search(r"^\d+ cases \(ill = yes\), \d+ others$", out, re.MULTILINE)
    assert re.search(
        r"^95 % confidence intervals: sensitivity \d+ to \d+ %, specificity \d+ to \d+ %$", out, re.MULTILINE
    )


def test_positive_class_is_inferred_even_if_listed_first(run: Run, tmp_path: Path) -> None:
    file, data = write_animals(tmp_path, ("ill", "well"))
    result = json_report(run, "evaluate", file, "--data", data)
    assert result["two_classes"]["case"] == "ill"
    assert result["two_classes"]["cases"] == sum(result["confusion"][0])


def test_case_option_selects_positive_class(run: Run, tmp_path: Path) -> None:
    file, data = write_animals(tmp_path, ("Died", "survived"))
    arguments = ("evaluate", file, "--data", data)
    inferred = json_report(run, *arguments)["two_classes"]
    chosen = json_report(run, *arguments, "--case", "Survived")["two_classes"]
    assert (inferred["case"], chosen["case"]) == ("Died", "survived")
    assert (chosen["cases"], chosen["sensitivity"]) == (inferred["others"], inferred["specificity"])
    assert mentions(usage_error(run, *arguments, "--case", "dead"), "--case", "'dead'", "Died", "survived")
    file, data = write_animals(tmp_path, ("bird", "cat", "dog"))
    code, _, err = run("evaluate", file, "--data", data, "--case", "dog")
    assert (code, err.count("\n")) == (2, 1)
    assert mentions(err, "--case", "'dog'", "two classes", 3)


def test_multiclass_evaluation_has_no_binary_metrics(run: Run, tmp_path: Path) -> None:
    file, data = write_animals(tmp_path, ("bird", "cat", "dog"))
    assert json_report(run, "evaluate", file, "--data", data)["two_classes"] is None


@pytest.mark.exhaustive
def test_empty_cells_are_handled_as_in_training(run: Run, tmp_path: Path) -> None:
    table = tmp_path / "patients.csv"
    rows = [f"{n % 10},{('yes', 'no', '')[n % 3]},{'ill' if n % 10 > 4 else 'well'}" for n in range(100)]
    table.write_text("\n".join(["pain,smokes,state", *rows, ",yes,ill"]))
    file = train(tmp_path, load_data(table, target="state", missing="category"), "logistic", 5, 0.1).file
    code, out, err = run("evaluate", file, "--data", table)
    assert (code, "AUC" in out) == (0, True), err
    assert line_mentions(err, "category", "'missing'", "smokes")
    assert mentions(
        usage_error(run, "evaluate", file, "--data", table, "--missing", "refuse"),
        "empty",
        "'pain' (1 cell)",
        "'smokes' (33 cells)",
    )
    table.write_text("\n".join(["pain,state", *(f"{n % 10},{'ill' if n % 10 > 4 else 'well'}" for n in range(100))]))
    assert mentions(usage_error(run, "evaluate", file, "--data", table), "required column", "'smokes'")


@pytest.mark.exhaustive
def test_model_trained_on_different_table_is_rejected(run: Run, houses: TrainedModel) -> None:
    assert mentions(usage_error(run, "evaluate", houses.file, "--data", "heart"), "different table", "heart")


def test_classes_match_by_name_if_dataset_has_fewer(run: Run, tmp_path: Path) -> None:
    file, data = write_animals(tmp_path, ("bird", "cat", "dog"), ("cat", "dog"))
    result = json_report(run, "evaluate", file, "--data", data)
    assert result["accuracy"] == 1.0
    assert result["confusion"] == [[0, 0, 0], [0, 5, 0], [0, 0, 5]]


def test_numbered_classes_match_by_position_with_notice(run: Run, tmp_path: Path) -> None:
    file, _ = write_animals(tmp_path, ("bird", "cat", "dog"))
    numbers = tmp_path / "numbers.npz"
    np.savez(numbers, x=np.tile(np.eye(3, dtype=np.float32), (10, 1)), y=np.tile(np.arange(3), 10))
    code, out, err = run("evaluate", file, "--data", numbers)
    assert code == 0
    assert out.startswith("accuracy 100.0 %")
    assert err.count("\n") == 1
    assert mentions(err, "numbers", "0 is bird", "1 is cat", "2 is dog")


@pytest.mark.slow
def test_many_classes_list_most_frequent_misclassifications(run: Run, tmp_path: Path) -> None:
    names = tuple(f"class {chr(97 + n)}" for n in range(26))
    file, _ = write_animals(tmp_path, names)
    data = tmp_path / "wrong.npz"
    x = np.eye(26, dtype=np.float32)[[1] * 100]
    np.savez(data, x_train=x, y_train=np.array(names * 4)[:100], x_test=x[:30], y_test=np.array(names * 2)[:30])
    code, out, _ = run("evaluate", file, "--data", data)
    assert code == 0
    assert re.search(r"^true +predicted +count +fraction of the true class$", out, re.MULTILINE)
    assert ["class", "a", "class", "b", "2", "100.0", "%"] in [line.split() for line in out.splitlines()]


def test_custom_model_is_imported_only_with_model_option(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, data = write_animals(tmp_path, ("bird", "cat", "dog"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    assert "--model identity_model:net" in usage_error(run, "evaluate", "own.safetensors", "--data", data)
    assert not Path("imported").exists()
    result = json_report(run, "evaluate", "own.safetensors", "--data", data, "--model", "identity_model:net")
    assert result["accuracy"] == 1.0
    assert result["labels"] == ["bird", "cat", "dog"]


@pytest.mark.slow
def test_regression_errors_are_in_target_units(run: Run, houses: TrainedModel, tmp_path: Path) -> None:
    table = tmp_path / "few.csv"
    rows = [(a, 1) for a in range(10)]
    table.write_text("age,rooms,price\n" + "".join(f"{b},{a},{price(a, b) + 50}\n" for a, b in rows), encoding="utf-8")
    predicted = [row["value"] for row in json_report(run, "predict", houses.file, table)["predictions"]]
    test = range(len(rows))
    errors = np.array([predicted[i] - price(*rows[i]) - 50 for i in test])

    result = json_report(run, "evaluate", houses.file, "--data", table)
    assert result["mae"] == pytest.approx(np.abs(errors).mean(), rel=1e-3)
    assert result["mse"] == pytest.approx((errors**2).mean(), rel=1e-3)
    assert result["mae"] < 200  # scaling by these ten rows instead of the training rows would give thousands
    assert (result["target"], result["accuracy"], result["examples"]) == ("price", None, len(test))

    _, out, _ = run("evaluate", houses.file, "--data", table)
    expected = f"MAE {result['mae']:.4g} price   MSE {result['mse']:.4g} price²   10 rows from {table}"
    assert "".join(out.split()).startswith("".join(expected.split()))  # the path may be wrapped


@pytest.mark.slow
def test_regression_reports_r_squared(run: Run, houses: TrainedModel, tmp_path: Path) -> None:
    table = tmp_path / "many.csv"
    rows = [(a, b) for a in range(10) for b in range(1, 5)]
    table.write_text("age,rooms,price\n" + "".join(f"{b},{a},{price(a, b) + 50}\n" for a, b in rows), encoding="utf-8")
    parsed = read_table(table)
    prices = [price(*rows[index]) for index in hold_back(parsed.rows[row] for row in parsed.frame.index)[1]]
    result = json_report(run, "evaluate", houses.file, "--data", table)
    assert result["r2"] == pytest.approx(1 - 50**2 / np.var(prices), abs=1e-3)
    _, out, _ = run("evaluate", houses.file, "--data", table)
    assert mentions(out, f"R² {result['r2']:.3f}", "perfect", "mean")
    assert out.index("R²") < out.index("Always")  # or it reads as the baseline's


@pytest.mark.slow
def test_model_and_data_mismatch_error_describes_both(
    run: Run, digits: TrainedModel, houses: TrainedModel, tmp_path: Path
) -> None:
    assert "1×28×28" in usage_error(run, "evaluate", digits.file, "--data", "houses.csv")
    assert mentions(usage_error(run, "evaluate", houses.file, "--data", "mnist10k"), "rows", "table")
    file, data = write_animals(tmp_path, ("bird", "cat", "dog"))
    message = usage_error(run, "evaluate", digits.file, "--data", data)
    assert "expects inputs of shape 1×28×28 for classification (10 classes)" in message
    assert "has shape 3 for classification (3 classes)" in message
    (tmp_path / "other").mkdir()
    _, other = write_animals(tmp_path / "other", ("ant", "bee", "cow"))
    assert mentions(usage_error(run, "evaluate", file, "--data", other), "bird, cat, dog", "ant, bee, cow")
    assert "Check --model" in usage_error(run, "evaluate", digits.file, "--data", "mnist10k", "--model", "cnn")


@pytest.mark.slow
def test_invalid_file_or_option_gives_one_line_error(run: Run, digits: TrainedModel, tmp_path: Path) -> None:
    noise = tmp_path / "noise.safetensors"
    noise.write_bytes(b"\x00" * 100)
    for file in (noise, tmp_path / "absent", tmp_path):
        assert str(file) in usage_error(run, "evaluate", file, "--data", "mnist10k")
    assert "Did you mean mnist10k" in usage_error(run, "evaluate", digits.file, "--data", "mnist10")
    status, _, err = run("evaluate", digits.file, "--data", "mnist10k", "--missing", "x")
    assert (status, mentions(err, "--missing", "mean", "category")) == (2, True)


@pytest.mark.slow
def test_file_declaring_oversized_model_is_rejected(run: Run, digits: TrainedModel, tmp_path: Path) -> None:
    metadata = make_metadata(digits.data, "mlp:hidden=1048576-1048576")
    assert digits.result.model is not None
    file = write_model(tmp_path / "huge.safetensors", digits.result.model, metadata)
    assert mentions(usage_error(run, "evaluate", file, "--data", "mnist10k"), "huge.safetensors", "same tensors")


# predict


@pytest.mark.slow
def test_paper_scan_is_inverted_with_notice(run: Run, digits: TrainedModel, digit: tuple[Path, Path, str]) -> None:
    mnist, scan, label = digit
    code, out, err = run("predict", digits.file, mnist, scan, "--json")
    assert code == 0
    first, second = json.loads(out)["predictions"]
    assert (first["label"], first["inverted"]) == (label, False)
    assert first["probability"] > 0.9
    assert (second["label"], second["inverted"]) == (label, True)
    assert err.count("\n") == 1
    assert mentions(err, scan, "bright border", "--invert no")


def test_invert_option_overrides_detection(run: Run, digits: TrainedModel, digit: tuple[Path, Path, str]) -> None:
    mnist, scan, _ = digit
    for choice, expected in (("yes", True), ("no", False)):
        code, out, err = run("predict", digits.file, mnist, scan, "--invert", choice, "--json")
        assert (code, err) == (0, "")
        assert [entry["inverted"] for entry in json.loads(out)["predictions"]] == [expected, expected]


def test_images_are_not_inverted_for_unknown_dataset(
    run: Run, digits: TrainedModel, digit: tuple[Path, Path, str], tmp_path: Path
) -> None:
    assert digits.result.model is not None
    metadata = msgspec.structs.replace(make_metadata(digits.data, "mlp:hidden=32"), data="my-scans")
    file = write_model(tmp_path / "m", digits.result.model, metadata)
    code, out, err = run("predict", file, digit[1], "--json")
    assert code == 0
    assert json.loads(out)["predictions"][0]["inverted"] is False
    assert mentions(err, "bright border", "--invert yes")


def test_image_folder_is_resized_to_model_input_shape(run: Run, tmp_path: Path) -> None:
    for kind in ("cat", "dog"):
        (tmp_path / "scans" / kind).mkdir(parents=True)
        for number in range(10):
            Image.new("L", (6, 4), number).save(tmp_path / "scans" / kind / f"{number}.png")
    data = load_data(tmp_path / "scans", private=True)
    file = write_model(tmp_path / "m", build_model("logistic", (3, 32, 32), 2, 0), data.model_metadata("logistic"))
    assert 0 <= json_report(run, "evaluate", file, "--data", tmp_path / "scans")["accuracy"] <= 1


def test_top_classes_are_sorted_and_printed(run: Run, digits: TrainedModel, digit: tuple[Path, Path, str]) -> None:
    mnist, _, label = digit
    top = json_report(run, "predict", digits.file, mnist, "--top", "3")["predictions"][0]["top"]
    assert [entry["probability"] for entry in top] == sorted((entry["probability"] for entry in top), reverse=True)
    assert len(top) == 3
    _, out, _ = run("predict", digits.file, mnist, "--top", "3", columns=200)
    lines = out.splitlines()
    assert lines[0].split() == ["input", "label", "probability"]
    assert lines[1].split()[:2] == [str(mnist), label]
    assert [line.split()[0] for line in lines[2:]] == [entry["label"] for entry in top[1:]]
    everything = json_report(run, "predict", digits.file, mnist, "--top", "99")["predictions"][0]["top"]
    assert sum(entry["probability"] for entry in everything) == pytest.approx(1)


@pytest.mark.parametrize(("upright", "label"), [({"upright": True}, "upper right"), ({}, "lower left")])
def test_images_are_transposed_for_model_trained_on_raw_emnist(
    run: Run, tmp_path: Path, upright: dict[str, bool], label: str
) -> None:
    model = build_model("logistic", (1, 2, 2), 2, 0)
    layer = next(module for module in model.modules() if isinstance(module, nn.Linear))
    with torch.no_grad():
        layer.weight.copy_(torch.tensor([[0.0, 9.0, 0.0, 0.0], [0.0, 0.0, 9.0, 0.0]]))
    preprocessing = {"kind": "image", "channels": 1, "height": 2, "width": 2, **upright}
    labels = ("upper right", "lower left")
    fields: dict[str, Any] = {"model": "logistic", "input_shape": (1, 2, 2), "outputs": 2, "task": "classification"}
    metadata = ModelMetadata(**fields, labels=labels, data="emnist:split=digits", preparation=preprocessing)
    file = write_model(tmp_path / "m.safetensors", model, metadata)
    Image.fromarray(np.array([[0, 255], [0, 0]], dtype=np.uint8)).save(tmp_path / "corner.png")
    result = json_report(run, "predict", file, tmp_path / "corner.png", "--invert", "no")
    assert result["predictions"][0]["label"] == label


def test_table_predictions_are_in_target_units(run: Run, houses: TrainedModel, tmp_path: Path) -> None:
    table = tmp_path / "new.csv"
    table.write_text("id,age,rooms\nx,1,2\ny,5,8\nz,,8\n")
    code, out, err = run("predict", houses.file, table, "--json")
    assert code == 0
    values = [entry["value"] for entry in json.loads(out)["predictions"]]
    assert values == pytest.approx([price(2, 1), price(8, 5), price(8, 4.5)], abs=200)
    assert err.count("\n") == 1
    assert mentions(err, table, "1 empty cell", "'age'", "mean")
    _, out, err = run("predict", houses.file, table)
    assert f"row 1 of this output is row 2 when {table} is opened" in err
    assert out.splitlines()[0].split() == ["row", "price"]
    assert out.splitlines()[2].split() == ["2", f"{values[1]:.6g}"]


def test_row_can_be_passed_as_arguments(run: Run, houses: TrainedModel, patients: str) -> None:
    (result,) = json_report(run, "predict", houses.file, "Rooms=8", "age=5,0")["predictions"]
    assert result["input"] == "Rooms=8, age=5,0"
    assert result["value"] == pytest.approx(price(8, 5), abs=200)
    assert mentions(usage_error(run, "predict", houses.file, "romos=8"), "'romos'", "'rooms'")
    assert mentions(usage_error(run, "predict", houses.file, "rooms=many"), "rooms", "'many'", "number")
    assert mentions(
        usage_error(run, "predict", patients, "chest pain=odd"), "'odd'", "'chest pain'", "not trained", "asymptomatic"
    )


@pytest.mark.slow
def test_spreadsheet_export_is_parsed_as_in_training(run: Run, houses: TrainedModel, tmp_path: Path) -> None:
    table = tmp_path / "new.csv"
    table.write_text("Homes;\n;\nage;rooms\n1,0;2\n;3\n5,0;8\n")
    code, out, err = run("predict", houses.file, table, "--missing", "drop", "--json")
    assert code == 0
    result = json.loads(out)["predictions"]
    assert [entry["row"] for entry in result] == [1, 3]
    assert result[1]["value"] == pytest.approx(price(8, 5), abs=200)
    assert len(err.splitlines()) == 2
    assert line_mentions(err, table, "'Homes'", "header")
    assert line_mentions(err, table, "commas", "decimal", "age")
    assert mentions(usage_error(run, "predict", houses.file, table, "--missing", "refuse"), "1 empty cell", "'age'")
    assert "'price' and the task regression" in usage_error(run, "predict", houses.file, table, "--target", "age")
    assert mentions(usage_error(run, "predict", houses.file, table, "--ignore", "age"), "required column", "'age'")
    assert run("predict", houses.file, table, "--ignore", "age", "--missing", "mean")[0] == 0  # the suggested fix


@pytest.mark.slow
def test_column_in_different_unit_causes_warning(run: Run, houses: TrainedModel, tmp_path: Path) -> None:
    table = tmp_path / "months.csv"
    rows = [(i % 10, i // 10) for i in range(100)]
    table.write_text("rooms,age,price\n" + "".join(f"{a},{12 * b + 60},{price(a, b):.1f}\n" for a, b in rows))
    for command in (("predict", houses.file, table), ("evaluate", houses.file, "--data", table)):
        _, _, err = run(*command)
        assert line_mentions(err, "'age'", "114", "training data")
        assert "'rooms'" not in err


@pytest.mark.slow
def test_invalid_predict_input_gives_one_line_error(
    run: Run, digits: TrainedModel, houses: TrainedModel, digit: tuple[Path, Path, str], tmp_path: Path
) -> None:
    mnist, _, _ = digit
    text = tmp_path / "text.png"
    text.write_text("no image")
    message = usage_error(run, "predict", digits.file, mnist, text, tmp_path / "absent.png")
    assert f"{text} (damaged" in message
    assert f"{tmp_path / 'absent.png'} (no such file)" in message
    deep = tmp_path / "deep.tif"
    Image.fromarray(np.full((28, 28), -5, dtype=np.float32)).save(deep)
    assert "black = " in usage_error(run, "predict", digits.file, deep)
    assert mentions(usage_error(run, "predict", digits.file, "rows.csv"), "table", "image files")
    assert "columns rooms, age" in usage_error(run, "predict", houses.file, mnist)
    assert mentions(usage_error(run, "predict", digits.file, mnist, "--invert", "perhaps"), "auto", "yes", "no")
    assert "--factor" in usage_error(run, "predict", houses.file, "rooms=3", "--factor", "rooms=2")
    short = tmp_path / "short.csv"
    short.write_text("rooms\n1\n")
    assert "'age'" in usage_error(run, "predict", houses.file, short)
    short.write_text("rooms,age\n")
    assert "no data rows" in usage_error(run, "predict", houses.file, short)
    file, _ = write_animals(tmp_path, ("bird", "cat", "dog"))
    assert mentions(usage_error(run, "predict", file, mnist), "inputs", "preprocessed")


@pytest.mark.parametrize(
    "preparation",
    [
        {"kind": "image", "channels": 2, "height": 28, "width": 28},
        {"kind": "image", "channels": 1, "height": 1 << 40, "width": 28},
        {"kind": "image"},
        {"kind": "table", "columns": "all"},
        {"kind": ["image"]},
    ],
)
def test_file_with_invalid_preprocessing_is_rejected(
    run: Run, digits: TrainedModel, digit: tuple[Path, Path, str], tmp_path: Path, preparation: dict[str, Any]
) -> None:
    assert digits.result.model is not None
    metadata = make_metadata(digits.data, "mlp:hidden=32", preparation=preparation)
    usage_error(run, "predict", write_model(tmp_path / "m", digits.result.model, metadata), digit[0])


@pytest.mark.exhaustive
def test_piped_output_is_plain_text_or_pure_json(digits: TrainedModel, digit: tuple[Path, Path, str]) -> None:
    environment = {**os.environ, "COLUMNS": "60", "NO_COLOR": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [forked.python(), "-W", WARNING_ACTION, "-m", "p2pfl.cli.app", "predict", digits.file, digit[1].name]
    options = {"capture_output": True, "text": True, "timeout": 60, "env": environment, "cwd": digit[1].parent}
    plain, as_json = (subprocess.run([*command, *flags], **options) for flags in ([], ["--json"]))
    assert (plain.returncode, as_json.returncode) == (0, 0)
    assert "\x1b" not in plain.stdout + plain.stderr
    assert max(map(len, plain.stdout.splitlines())) <= 60
    assert json.loads(as_json.stdout)["predictions"][0]["label"] == digit[2]


@pytest.mark.slow
def test_command_modules_import_no_heavy_library() -> None:
    code = "import sys, p2pfl.cli.models.evaluate, p2pfl.cli.models.predict, p2pfl.cli.peer.peers; print(*sys.modules)"
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, env=environment)
    assert not {"torch", "pandas", "PIL", "numpy", "aiohttp", "zeroconf"} & set(process.stdout.split())
    assert "p2pfl.cli.peer.peers" in process.stdout.split()


# Helper functions


def test_confusion_matrix_has_true_rows_and_predicted_columns() -> None:
    matrix = confusion_matrix(torch.tensor([1, 1, 2, 0]), torch.tensor([1, 0, 0, 0]), 3)
    assert matrix == [[1, 1, 1], [0, 1, 0], [0, 0, 0]]


def test_top_misclassifications_are_largest_off_diagonal_entries() -> None:
    assert top_misclassifications([[9, 1, 3], [0, 8, 4], [0, 0, 7]], 2) == [(1, 2, 4), (0, 2, 3)]


@pytest.mark.parametrize(
    ("model", "data", "expected"),
    [
        (("a", "b", "c"), ("a", "b", "c"), [0, 1, 2]),
        (("a", "b", "c"), ("a", "c"), [0, 2]),
        (("a", "b", "c"), ("0", "1"), [0, 1]),
        (("0", "1", "2"), ("a", "b"), [0, 1]),
        (("0", "1", "2"), ("2", "1"), [2, 1]),
        (("a", "b"), ("0", "1", "2"), None),
        (("a", "b"), ("a", "x"), None),
    ],
)
def test_classes_match_by_name_or_number(model: tuple[str, ...], data: tuple[str, ...], expected: object) -> None:
    assert match_labels(model, data) == expected


def test_model_of_a_run_without_rounds_is_reported_as_untrained(run: Run, houses: TrainedModel, tmp_path: Path) -> None:
    table, file = tmp_path / "new.csv", tmp_path / "untrained.safetensors"
    table.write_text("age,rooms,price\n1,2,3\n5,8,4\n", encoding="utf-8")
    metadata = msgspec.structs.replace(read_model_metadata(Path(houses.file)), round=0, split="current")
    write_model(file, build_model("logistic", (2,), 1), metadata)
    for command in ("evaluate", "predict"):
        code, _, err = run(command, file, table)
        assert (code, "initial weights" in err, "trained on" in err) == (0, True, False)
        assert "initial weights" not in run(command, houses.file, table)[2]


def test_large_predictions_are_printed_without_an_exponent(run: Run, houses: TrainedModel) -> None:
    printed = run("predict", houses.file, "rooms=2000", "age=0")[1].split()[-1]
    assert printed.isdigit()
    assert int(printed) == pytest.approx(price(2000, 0), rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("gap", "treatment"), [("", "the category 'missing'"), ("b", "no category")])
def test_evaluate_and_predict_describe_empty_cells_alike(run: Run, tmp_path: Path, gap: str, treatment: str) -> None:
    table, new = tmp_path / "old.csv", tmp_path / "new.csv"
    table.write_text("kind,price\n" + "".join(f"{('a', gap)[row % 2]},{row}.5\n" for row in range(60)), "utf-8")
    new.write_text("kind,price\na,1.25\n,2.25\n", "utf-8")
    model = train(tmp_path, load_data(table, target="price", missing="category"), "logistic", 1, 0.1)
    for command in ("evaluate", "predict"):
        assert line_mentions(run(command, model.file, new, "--missing", "category")[2], "empty", treatment, "kind")
