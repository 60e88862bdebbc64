"""Tests `p2pfl export`: the model card, and the ONNX file in onnxruntime."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from scipy.special import expit

import p2pfl
from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.budget.model_files import save_model_source
from p2pfl.budget.source import ReleaseSource
from tests.support.clinic import SEEN, write_clinic_model, write_image_model
from tests.support.messages import mentions

pytestmark = pytest.mark.slow

Run = Callable[..., tuple[int, str, str]]
MODEL = Path("run/models/alice.safetensors")
ROWS = {
    "seen": np.array([SEEN - 1, SEEN + 2, np.nan, SEEN - 3]),
    "ward": np.array(["01", "KÖLN", "", "Paris"], dtype=object),
}
OUTPUTS = np.array([-0.5, 2, -1, -1.5])
VERDICT = {
    "sentence": "Together is better.",
    "metric": "AUC",
    "scores": {"together": {"AUC": 0.912}, "alone": {"AUC": 0.8}, "trivial": {"AUC": 0.5}},
    "versus_alone": None,
    "versus_trivial": {"value": 0.4, "low": 0.3, "high": 0.5, "outcome": "better"},
    "rows": 80,
    "groups": 80,
}


def write_run() -> None:
    write_clinic_model(MODEL, peer="alice", network="clinics")
    summary = {"peer": "alice", "network": "clinics", "peers": 2, "members": ["alice", "<b>[bob](x)"]}
    Path("run/summary.json").write_text(json.dumps(summary | {"verdict": VERDICT}))
    Path("run/recipe.toml").write_text('secure = true\nloss = "/home/me/loss.py:focal"')
    Path("run/partition.csv").write_text("peer,label,count\nalice,no,300\nalice,yes,21\n")


def card(run: Run, source: object) -> str:
    assert run("export", source, "--card-only", "--out", "out.onnx")[0] == 0
    return Path("out.card.md").read_text(encoding="utf-8")


def exported(run: Run, file: str) -> Any:
    import onnxruntime

    status, _, err = run("export", file, "--out", "out.onnx")
    assert status == 0, err
    assert b".py" not in Path("out.onnx").read_bytes()
    return onnxruntime.InferenceSession("out.onnx")


def test_card_states_what_the_run_records_without_markup_or_folders(run: Run) -> None:
    write_run()
    text = card(run, "run")
    assert mentions(text, "321", "seen, ward", "privacy: none", "aggregation: yes", "together: AUC 0.912")
    assert mentions(text, "loss=loss.py:focal", r"\<b\>\[bob\](x)")


@pytest.mark.parametrize(
    ("name", "peer"), [("models/best/alice", "alice"), ("alone/alice", "alice"), ("models/b", "b")]
)
def test_card_of_another_model_has_no_results(run: Run, name: str, peer: str) -> None:
    write_run()
    file = write_clinic_model(Path(f"run/{name}.safetensors"), peer=peer, network="clinics")
    assert "## Results\n\n- not recorded" in card(run, file)


def test_card_without_run_claims_nothing_about_privacy(run: Run) -> None:
    assert mentions(card(run, write_clinic_model(Path("m"))), "privacy: not recorded", "aggregation: not recorded")


def test_privacy_budget_withholds_totals_and_warns(run: Run) -> None:
    write_run()
    save_model_source(MODEL, ReleaseSource("patients"))
    set_limit("patients", Limit(1.0))
    assert mentions(run("export", "run", "--card-only")[2], "privacy budget")
    assert not any(number in card(run, "run") for number in ("321", "0.912"))


def test_threshold_is_explained_and_withheld_under_a_budget(run: Run) -> None:
    write_clinic_model(MODEL, decision_weights=(1.0, 4.0))
    assert mentions(card(run, MODEL), "20.0 %", "frequencies in training", "decision weights")
    save_model_source(MODEL, ReleaseSource("patients"))
    set_limit("patients", Limit(1.0))
    assert "20.0 %" not in card(run, MODEL)


def test_folder_with_several_models_is_rejected(run: Run) -> None:
    for name in ("alice", "bob"):
        write_clinic_model(MODEL.with_stem(name))
    status, _, err = run("export", "run")
    assert (status, mentions(err, "alice.safetensors", "bob.safetensors")) == (2, True)


def test_missing_extra_is_named_after_card_is_written(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    monkeypatch.delitem(sys.modules, "p2pfl.learning.inference.onnx_export", raising=False)
    status, _, err = run("export", write_clinic_model(MODEL))
    assert (status, "[onnx]" in err, MODEL.with_suffix(".card.md").exists()) == (2, True, True)


@pytest.mark.exhaustive
def test_classifier_encodes_raw_columns_and_applies_decision_weights(run: Run) -> None:
    session = exported(run, write_clinic_model(MODEL, decision_weights=(1.0, 2.0)))
    labels, probabilities = session.run(None, ROWS)
    respelled = ROWS | {"ward": np.array(["1.0", " köln", "", "Paris"], dtype=object)}
    assert session.run(None, respelled)[1].tolist() == probabilities.tolist()
    assert labels.tolist() == ["yes", "yes", "no", "no"]
    assert probabilities[:, 1] == pytest.approx(expit(OUTPUTS), abs=1e-7)


@pytest.mark.exhaustive
def test_regression_has_unit_of_target(run: Run) -> None:
    (values,) = exported(run, write_clinic_model(MODEL, ())).run(["value"], ROWS)
    assert values.tolist() == (5e5 + 1e3 * OUTPUTS).tolist()


@pytest.mark.exhaustive
@pytest.mark.parametrize("channels", [1, 3])
def test_images_of_any_size_match_predict(run: Run, channels: int) -> None:
    session = exported(run, write_image_model(Path("m"), channels))
    for size in ((8, 10), (3, 4), (101, 47)):
        pixels = np.random.default_rng(1).integers(0, 256, (1, *size, channels), dtype=np.uint8)
        Image.fromarray(pixels.squeeze()).save("pet.png")
        expected = p2pfl.load_model("m").predict_proba("pet.png", invert="no")
        assert session.run(None, {"pixels": pixels})[1] == pytest.approx(expected, abs=1e-6)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("inputs", "problem"),
    [("x if x.sum() > 0 else -x", "cannot convert"), ("x + torch.rand_like(x)", "differs")],
    ids=["branch", "noise"],
)
def test_custom_model_that_onnx_cannot_match_is_refused(run: Run, inputs: str, problem: str) -> None:
    Path("custom.py").write_text(
        "import torch\nclass Net(torch.nn.Sequential):\n"
        "    def __init__(self): super().__init__(torch.nn.Flatten(), torch.nn.Linear(4, 2))\n"
        f"    def forward(self, x): return super().forward({inputs})\n"
    )
    status, _, err = run("export", write_clinic_model(MODEL), "--model", "custom.py:Net")
    assert (status, problem in err, MODEL.with_suffix(".onnx").exists()) == (2, True, False), err


def test_card_names_the_round_that_supplied_the_model(run: Run) -> None:
    write_run()
    Path("run/summary.json").write_text(json.dumps({"peer": "alice", "best": {"round": 3, "final": True}}))
    assert "from round 3 (the best by validation)" in card(run, "run")


@pytest.mark.parametrize(("is_secure", "is_agreed"), [(True, True), (True, False), (False, True)])
def test_card_says_that_an_agreed_secure_model_may_be_from_another_round(
    run: Run, is_secure: bool, is_agreed: bool
) -> None:
    write_run()
    write_clinic_model(MODEL, peer="alice", network="clinics", common_model="3fa9c2" if is_agreed else "")
    Path("run/recipe.toml").write_text(f"secure = {str(is_secure).lower()}")
    Path("run/summary.json").write_text(json.dumps({"peer": "alice", "best": {"round": 3, "final": True}}))
    assert ("sum was incomplete" in card(run, "run")) == (is_secure and is_agreed)
