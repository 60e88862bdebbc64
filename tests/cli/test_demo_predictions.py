"""Tests for the last step of a demo: predictions for an entered patient, and the confused digits of each voice."""

import io
import re

import pytest
import torch
from rich.console import Console

from p2pfl.cli.demo.hospital import parse_answer, predict_probabilities, print_predictions, prompt_for_patients
from p2pfl.cli.demo.voice import compute_confusions, format_mistakes, print_confused_digits
from p2pfl.data.sources.load import load_data
from p2pfl.errors import UsageError
from p2pfl.learning.models.named import build_model
from p2pfl.storage.models.model_files import save_model
from p2pfl.vectors.layout import module_layout

pytestmark = pytest.mark.slow

PAIN = ("asymptomatic", "atypical angina", "non-anginal", "typical angina")


def save_constant_model(folder, kind, name, data, case_bias, model_spec):
    """Save a model that ignores its inputs and adds `case_bias` to the logit of the second class."""
    model = build_model("logistic", data.input_shape, data.outputs, 0)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.zero_()
        list(model.parameters())[1][1] = case_bias
    layout = module_layout(model)
    vector = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])
    save_model(folder / kind / f"{name}.safetensors", vector, layout, data.model_metadata(model_spec))


def write_finished_demo(folder, name, holder, data, model="logistic"):
    """Write the files of a finished one-member demo whose models predict 50 % alone and 88 % together."""
    for kind, bias in (("alone", 0.0), ("models", 2.0)):
        (folder / kind).mkdir(parents=True)
        save_constant_model(folder, kind, name, data, bias, model)
    (folder / "summary.json").write_text(f'{{"members": [{{"name": "{name}", "holder": "{holder}"}}]}}')
    return folder


@pytest.mark.parametrize(
    ("typed", "declared", "answer"),
    [
        ("58", (20.0, 90.0), 58.0),
        (" 1,5 ", (-2.0, 4.0), 1.5),
        ("?", (20.0, 90.0), None),
        ("Asym", PAIN, "asymptomatic"),
        ("4", PAIN, "typical angina"),
        ("unknown", ("no", "yes", "missing"), None),
        ("Y", ("no", "yes", "missing"), "yes"),
    ],
)
def test_parse_answer_accepts_informal_input(typed, declared, answer):
    assert parse_answer(typed, declared) == answer


@pytest.mark.parametrize(
    ("typed", "declared", "message"),
    [
        ("580", (20.0, 90.0), "Enter a number from 20 to 90"),
        ("old", (20.0, 90.0), "Enter a number from 20 to 90"),
        ("nan", (20.0, 90.0), "Enter a number from 20 to 90"),
        ("5", PAIN, "its number from 1 to 4"),
        ("a", PAIN, "one of the listed values"),  # an ambiguous prefix
    ],
)
def test_invalid_answer_error_describes_valid_input(typed, declared, message):
    with pytest.raises(UsageError, match=message):
        parse_answer(typed, declared)


@pytest.mark.exhaustive
def test_entered_patient_gets_predictions_alone_and_together(tmp_path, monkeypatch):
    folder = write_finished_demo(tmp_path, "north", "North Hospital", load_data("heart"))
    monkeypatch.setattr("sys.stdin", io.StringIO("580\n58\n" + "\n" * 10))
    console = Console(file=io.StringIO(), width=100)
    prompt_for_patients(folder, console)
    output = console.file.getvalue()
    assert "Enter a number from 20 to 90" in output
    assert "cholesterol (100 to 400 mg/dl) [250]:" in output
    assert re.search(r"^North Hospital +50 % +88 %$", output, re.MULTILINE)
    assert "not medical advice" in output


def test_unknown_patient_values_are_treated_as_missing(tmp_path):
    folder = write_finished_demo(tmp_path, "north", "North Hospital", load_data("heart"))
    alone, together = predict_probabilities(folder, {"age": 58.0, "cholesterol": None, "ecg": None})["North Hospital"]
    assert (alone, together) == (pytest.approx(0.5), pytest.approx(0.8808, abs=1e-4))


def test_custom_models_are_used_for_predictions(tmp_path):
    code = "from torch import nn\ndef f(shape, outputs): return nn.Sequential(nn.Flatten(), nn.Linear({}, outputs))\n"
    (tmp_path / "own.py").write_text(code.format("__import__('math').prod(shape)"))
    custom_spec = f"{tmp_path}/own.py:f"
    folder = write_finished_demo(tmp_path / "hospital", "north", "North", load_data("heart"), custom_spec)
    assert predict_probabilities(folder, {"age": 58.0}, custom_spec)["North"] == (
        pytest.approx(0.5),
        pytest.approx(0.8808, abs=1e-4),
    )
    folder = write_finished_demo(
        tmp_path / "voice", "voice-1", "voice 1", load_data("spoken-digits:each=20"), custom_spec
    )
    assert compute_confusions(folder, custom_spec)["voice 1"].keys() == {"alone", "together"}


def test_range_of_predictions_is_printed():
    console = Console(file=io.StringIO(), width=100)
    print_predictions(console, {"North": (0.2, 0.61), "South": (0.9, 0.6)})
    assert re.search(r"(?s)\b70 percentage points\D*alone\D*\b1\b\D*together", console.file.getvalue())


def test_confused_digits_are_printed_per_voice(tmp_path):
    data = load_data("spoken-digits:each=20")
    folder = write_finished_demo(tmp_path, "voice-1", "voice 1", data)
    console = Console(file=io.StringIO(), width=100)
    print_confused_digits(folder, console)
    output = console.file.getvalue()
    assert "0 → 1 (100)" in output  # the collaborative model always predicts 1
    assert "1 → 0 (100)" in output  # the local-only model always predicts 0


def test_most_frequent_mistakes_come_first():
    assert format_mistakes([[6, 4, 0], [0, 9, 1], [10, 0, 0]]) == "2 → 0 (100), 0 → 1 (40), 1 → 2 (10)"
