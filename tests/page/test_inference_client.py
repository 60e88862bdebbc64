"""Tests for the page's inference queries on the models of a run."""

import asyncio
import base64
import io
import os
from pathlib import Path

import msgspec
import pytest
import torch
from PIL import Image

from p2pfl.data.sources.load import load_data
from p2pfl.errors import P2pflError
from p2pfl.learning.models.graph_files import load_model, write_model
from p2pfl.learning.models.named import build_model
from p2pfl.page.inference import client, worker
from p2pfl.page.inference.client import InferenceClient
from p2pfl.page.inference.worker import InferenceRequest, handle_request, run_inference
from p2pfl.runtime.processes import start_child
from p2pfl.safe_graph.export import export
from p2pfl.storage.models.checkpoint import CheckpointContents, CheckpointFiles
from p2pfl.storage.models.model_files import CheckpointMetadata, ModelMetadata, read_model_metadata, save_model
from p2pfl.vectors.layout import module_layout
from tests.support import programs
from tests.support.messages import mentions, naming
from tests.support.platforms import SIGKILL, needs_posix_file_names

pytestmark = pytest.mark.slow

SEVEN = [[[10, 10], [40, 10], [22, 50]]]  # small and off-center
ONE = [[[200, 20], [196, 260]]]


def save(path, module, **metadata):
    vector = torch.cat([parameter.detach().reshape(-1) for parameter in module.parameters()])
    save_model(path, vector, module_layout(module), ModelMetadata(**metadata))
    return str(path)


def save_digits(path, **metadata):
    """Save a model that classifies each digit by the nearest class mean."""
    data = load_data("mnist10k")
    inputs, targets = data.train.batch(torch.arange(len(data.train)))
    means = torch.stack([inputs[targets == digit].mean(0).flatten() for digit in range(10)])
    model = build_model("logistic", data.input_shape, 10)
    with torch.no_grad():
        model[1].weight.copy_(means)
        model[1].bias.copy_(-means.square().sum(1) / 2)
    defaults = msgspec.structs.asdict(data.model_metadata("logistic", 3))
    return save(path, model, **{**defaults, **metadata})


@pytest.fixture(scope="module")
def digits_model(tmp_path_factory):
    return save_digits(tmp_path_factory.mktemp("run") / "models" / "alice.safetensors", peer="alice")


COLUMNS = [
    {"kind": "number", "name": "age", "mean": 40.0, "std": 10.0},
    {"kind": "number", "name": "smokes", "mean": 0.25, "std": 0.1875**0.5},
    {"kind": "category", "name": "<b>ward</b>", "categories": ["north", "south"]},
]


@pytest.fixture(scope="module")
def days_model(tmp_path_factory):
    """Return the file of a regression model that sums its four inputs, so ten years of age add one day."""
    model = build_model("logistic", (4,), 1)
    with torch.no_grad():
        model[1].weight.fill_(1.0)
        model[1].bias.zero_()
    table = {"kind": "table", "columns": COLUMNS, "target": "days", "task": "regression"}
    preprocessing = {**table, "labels": [], "target_mean": 5.0, "target_std": 1.0}
    metadata = {"model": "logistic", "input_shape": (4,), "outputs": 1, "task": "regression", "data": "patients"}
    return save(
        tmp_path_factory.mktemp("run") / "models" / "ann.safetensors", model, preparation=preprocessing, **metadata
    )


def run_query(file, alone="", **question):
    return run_inference(InferenceRequest(question=question, file=file, alone=alone))


def encode_png(image):
    file = io.BytesIO()
    image.save(file, "PNG")
    return base64.b64encode(file.getvalue()).decode()


# Model descriptions


def test_newest_model_of_each_peer_is_listed(tmp_path):
    model, metadata = build_model("logistic", (4,), 2), {"model": "logistic", "input_shape": (4,), "outputs": 2}
    for folder, name, round in (
        ("models", "alice", 2),
        ("models", "mean", 5),
        ("alone", "bob", 5),
        ("models", "10", 5),
    ):
        peer = "" if name == "mean" else name
        save(tmp_path / folder / f"{name}.safetensors", model, peer=peer, round=round, **metadata)
    (tmp_path / "models" / "cut.safetensors").write_bytes(b"\x10")
    checkpoint = CheckpointMetadata(peer="", seat="0", name="", network="", incarnation=0, round=4, settings={})
    layout = module_layout(model)
    for name in ("alice", "bob", "9"):
        saved = CheckpointContents(
            checkpoint, torch.zeros(layout.size), model_metadata=ModelMetadata(peer=name, round=4, **metadata)
        )
        for _ in range(2):  # the second write creates a backup checkpoint
            CheckpointFiles(tmp_path / "checkpoints" / f"{name}.safetensors", print).write(saved, layout)
    assert InferenceClient(tmp_path).describe_models()["models"] == [
        {"name": "alice", "round": 4, "alone": False},
        {"name": "bob", "round": 4, "alone": True},
        {"name": "9", "round": 4, "alone": False},
        {"name": "10", "round": 5, "alone": False},
        {"name": "mean", "round": 5, "alone": False, "average": True},
    ]


def test_run_without_models_rejects_queries(tmp_path):
    inference = InferenceClient(tmp_path / "none")
    assert inference.describe_models() == {"models": []}
    with pytest.raises(P2pflError, match=naming("model is not available")):
        asyncio.run(inference.infer({"model": "../../alice", "strokes": []}))


def test_form_fields_match_table_columns(days_model):
    description = InferenceClient(Path(days_model).parents[1]).describe_models()
    assert (description["kind"], description["target"]) == ("table", "days")
    assert description["fields"] == [
        {"name": "age", "mean": 40.0, "std": 10.0},
        {"name": "smokes", "yes": 0.25},
        {"name": "<b>ward</b>", "values": ("north", "south")},
    ]


def test_single_file_with_graph_supports_inference_without_code(days_model, tmp_path):
    model, metadata = load_model(days_model), read_model_metadata(Path(days_model))
    graph, weights = export(model, torch.zeros(2, 4))
    write_model(tmp_path / "model.safetensors", graph, weights, msgspec.structs.replace(metadata, model=""))
    description = InferenceClient(tmp_path / "model.safetensors").describe_models()
    assert description["models"] == [{"name": "", "round": 0, "alone": False}]
    assert (description["kind"], description["target"]) == ("table", "days")
    response = run_query(str(tmp_path / "model.safetensors"), row={"age": "50", "smokes": "", "<b>ward</b>": "south"})
    assert response["together"]["value"] == pytest.approx(7.0)


def test_custom_code_is_not_loaded_and_predict_command_is_shown(tmp_path):
    save(tmp_path / "models" / "a.safetensors", build_model("logistic", (4,), 2), model="my_models:net")
    description = InferenceClient(tmp_path).describe_models()
    assert description["kind"] == "other"
    assert description["command"].endswith("a.safetensors IMAGE.png --model my_models:net")


@needs_posix_file_names
def test_predict_command_quotes_control_characters_in_path(tmp_path):
    save(tmp_path / "a\tb" / "models" / "a.safetensors", build_model("logistic", (4,), 2), model="my_models:net")
    assert (
        f"$'{tmp_path}/a\\x09b/models/a.safetensors'" in InferenceClient(tmp_path / "a\tb").describe_models()["command"]
    )


def test_digit_model_accepts_drawings_files_and_test_samples(digits_model):
    description = InferenceClient(Path(digits_model).parents[1]).describe_models()
    expected = {
        "kind": "image",
        "height": 28,
        "width": 28,
        "channels": 1,
        "draw": True,
        "files": True,
        "examples": True,
    }
    assert expected.items() <= description.items()
    assert description["labels"] == [str(digit) for digit in range(10)]


# Images


@pytest.mark.parametrize(("strokes", "digit"), [(SEVEN, "7"), (ONE, "1")])
def test_drawn_digit_is_recognized_at_any_size_and_position(digits_model, strokes, digit):
    response = run_query(digits_model, strokes=strokes)
    assert response["together"]["label"] == digit
    assert len(response["together"]["top"]) == 10
    assert response["seen"].startswith("data:image/png;base64,")


def test_response_includes_local_only_prediction(digits_model, tmp_path):
    mislabeled = save_digits(tmp_path / "alice.safetensors", labels=tuple("abcdefghij"))
    response = run_query(digits_model, alone=mislabeled, strokes=SEVEN)
    assert (response["together"]["label"], response["alone"]["label"]) == ("7", "h")


def test_sample_query_is_reproducible_and_has_true_label(digits_model):
    responses = [run_query(digits_model, example=number) for number in range(20)]
    assert sum(response["truth"] == response["together"]["label"] for response in responses) > 10
    assert len({response["seen"] for response in responses}) > 15
    assert run_query(digits_model, example=3) == responses[3]


def test_image_is_inverted_automatically_unless_disabled(digits_model):
    image = Image.new("L", (280, 280), 255)
    image.paste(0, (130, 40, 150, 240))
    response = run_query(digits_model, image=encode_png(image))
    assert (response["inverted"], response["together"]["label"]) == (True, "1")
    assert run_query(digits_model, image=encode_png(image), invert=False)["inverted"] is False


@pytest.mark.exhaustive
def test_invalid_or_oversized_input_is_reported(digits_model):
    huge = encode_png(Image.new("1", (10_000, 10_000)))
    for image, problem in (
        (base64.b64encode(b"GIF89a and no more").decode(), "cannot be read as an image"),
        ("§", "not uploaded completely"),
        (huge, "has 100 megapixels, but the limit is 64. Use a smaller image"),
    ):
        question = {"question": {"image": image}, "file": digits_model}
        assert problem in msgspec.json.decode(handle_request(msgspec.json.encode(question)))["error"]
    with pytest.raises(P2pflError, match="the drawing is invalid"):
        run_query(digits_model, strokes=[[["a", 1]]])
    with pytest.raises(P2pflError, match="Reload the page"):
        run_query(digits_model)


def test_missing_model_file_returns_error_response(tmp_path):
    question = {"question": {"ready": True}, "file": str(tmp_path / "gone")}
    assert "FileNotFoundError" in msgspec.json.decode(handle_request(msgspec.json.encode(question)))["error"]


# Table rows


def test_regression_prediction_uses_unit_of_target(days_model):
    response = run_query(days_model, row={"age": "50,0", "smokes": "", "<b>ward</b>": "south"})
    assert response["together"] == {"target": "days", "value": pytest.approx(7.0)}
    assert [mentions(note, "1 empty cell", "mean") for note in response["notes"]] == [True]


def test_unusual_value_is_reported_per_field_without_advice_for_files(days_model):
    response = run_query(days_model, row={"age": "400", "smokes": "1", "<b>ward</b>": "south"})
    assert (response["deviations"]["age"], response["notes"]) == (36.0, [])


def test_declared_units_are_described(tmp_path):
    table = {"kind": "table", "columns": COLUMNS, "target": "days", "units": [["age", "years"], ["days", "d"]]}
    file = save(tmp_path / "ann.safetensors", build_model("logistic", (4,), 1), preparation=table, model="logistic")
    spec = InferenceClient(Path(file)).describe_models()
    assert (spec["unit"], [field.get("unit") for field in spec["fields"]]) == ("d", ["years", None, None])


def test_validation_errors_are_reported_per_field(days_model):
    response = run_query(days_model, row={"age": "old", "smokes": "1.234,5.6", "<b>ward</b>": "west"})
    assert list(response) == ["problems"]
    assert set(response["problems"]) == {"age", "smokes", "<b>ward</b>"}
    assert mentions(response["problems"]["age"], "'old'", "not a number")
    assert mentions(response["problems"]["smokes"], "'1.234,5.6'", "not a number")
    assert mentions(response["problems"]["<b>ward</b>"], "not know", "list")
    assert "1.234 or 1234" in run_query(days_model, row={"age": "1,234"})["problems"]["age"]
    assert "not a finite number" in run_query(days_model, row={"age": "inf"})["problems"]["age"]


@pytest.fixture(scope="module")
def heart_model(tmp_path_factory):
    """Return the file of a Cleveland heart model that predicts disease for male patients only."""
    data = load_data("heart")
    model = build_model("logistic", data.input_shape, 2)
    categories = [column.get("categories", ("number",)) for column in data.preparation["columns"]]
    male_index = [value for values in categories for value in values].index("male")
    with torch.no_grad():
        model[1].weight.zero_()
        model[1].bias.copy_(torch.tensor([1.0, 0.0]))
        model[1].weight[1, male_index] = 2.0
    metadata = {**msgspec.structs.asdict(data.model_metadata("logistic", 3)), "peer": "cleveland"}
    return save(tmp_path_factory.mktemp("run") / "models" / "cleveland.safetensors", model, **metadata)


def test_held_out_patient_can_be_sampled_and_resubmitted(heart_model):
    description = InferenceClient(Path(heart_model).parents[1]).describe_models()
    assert description["examples"] is True
    assert mentions(description["caution"], "not medical advice")
    assert {"name": "age", "mean": 55.0, "std": 17.5, "low": 20.0, "high": 90.0} in description["fields"]
    assert {"name": "high blood sugar", "values": ("no", "yes")} in description["fields"]
    samples = [run_query(heart_model, example=number) for number in range(20)]
    assert {sample["holder"] for sample in samples} == {"Cleveland"}
    assert {sample["truth"] for sample in samples} == {"no", "yes"}
    for sample in samples:
        assert sample["together"]["label"] == ("yes" if sample["row"]["sex"] == "male" else "no")
        assert run_query(heart_model, row=sample["row"])["together"] == sample["together"]


def test_custom_table_named_heart_is_not_treated_as_built_in(tmp_path):
    (tmp_path / "heart.csv").write_text("age,ill\n" + "".join(f"{age},{int(age > 50)}\n" for age in range(30, 70)))
    data = load_data(tmp_path / "heart.csv", target="ill")
    model = build_model("logistic", data.input_shape, 2)
    save(tmp_path / "models" / "0.safetensors", model, **msgspec.structs.asdict(data.model_metadata("logistic", 3)))
    description = InferenceClient(tmp_path).describe_models()
    assert (data.name, description["kind"], "examples" in description, "caution" in description) == (
        "heart",
        "table",
        False,
        False,
    )
    assert [set(field) for field in description["fields"]] == [{"name", "mean", "std"}]


def test_confusion_matrix_uses_recordings_of_peers_speaker(tmp_path):
    data = load_data("spoken-digits:each=20")
    model = build_model("logistic", data.input_shape, 10)
    with torch.no_grad():
        model[1].weight.zero_()
        model[1].bias.copy_(torch.arange(10) == 7)  # always predicts 7
    metadata = {**msgspec.structs.asdict(data.model_metadata("logistic", 3)), "peer": "voice-2"}
    file = save(tmp_path / "models" / "voice-2.safetensors", model, **metadata)
    assert InferenceClient(tmp_path).describe_models()["kind"] == "confusion"
    response = run_query(file, alone=file, confusion=True)
    assert (response["holder"], response["tested"], response["labels"][7]) == ("voice 2", 480, "7")
    counts = response["alone"]["counts"]
    assert sum(row[7] for row in counts) == 480
    assert response["together"]["right"] == pytest.approx(counts[7][7] / 480)


def test_next_word_suggestions_come_from_counts_and_each_model(tmp_path):
    data = load_data("chats:writers=2")
    model = build_model("log-bilinear", data.input_shape, data.outputs)
    metadata = {**msgspec.structs.asdict(data.model_metadata("log-bilinear", 3)), "peer": "writer-2"}
    file = save(tmp_path / "models" / "writer-2.safetensors", model, **metadata)
    description = InferenceClient(tmp_path).describe_models()
    assert (description["kind"], description["labels"]) == ("next word", [])
    suggestions = run_query(file, alone=file, text="How are ")["next"]
    assert {source: len(words) for source, words in suggestions.items()} == {"counts": 3, "together": 3, "alone": 3}
    other_data_model = save(tmp_path / "other.safetensors", model, **{**metadata, "data": "os:abort"})
    assert list(run_query(other_data_model, text="How are ")["next"]) == ["together"]


def test_sample_lookup_never_runs_custom_code(days_model, tmp_path):
    metadata = msgspec.structs.replace(read_model_metadata(Path(days_model)), data="os:abort")
    file = save(tmp_path / "a.safetensors", load_model(days_model), **msgspec.structs.asdict(metadata))
    for question in ({"example": 1}, {"confusion": True}):
        with pytest.raises(P2pflError, match="no test samples"):
            run_query(file, **question)


# Worker process


@pytest.mark.exhaustive
def test_worker_restarts_after_being_killed_but_not_after_close(digits_model, monkeypatch):
    programs.fork_context()  # the worker is forked from this server
    monkeypatch.setattr(client, "start_child", lambda function, method: start_child(function))
    inference = InferenceClient(Path(digits_model).parents[1])

    async def infer():
        return await inference.infer({"model": "alice", "strokes": SEVEN})

    response = asyncio.run(infer())
    assert (response["together"]["label"], response["model"], response["round"]) == ("7", "alice", 3)
    first = inference._worker._supervisor.children[0].process
    assert os.getpriority(os.PRIO_PROCESS, first.pid) == min(19, os.getpriority(os.PRIO_PROCESS, 0) + 5)
    os.kill(first.pid, SIGKILL)
    assert asyncio.run(infer()) == response
    second = inference._worker._supervisor.children[0].process
    inference.close()
    second.join(10)
    assert not second.is_alive()
    with pytest.raises(P2pflError, match="process exited"):
        asyncio.run(infer())


def test_idle_worker_exits(digits_model, monkeypatch):
    class IdlePipe:
        def __init__(self):
            self.responses = []

        def poll(self, timeout_s):
            return not self.responses

        def recv_bytes(self):
            return msgspec.json.encode({"question": {"ready": True}, "file": digits_model})

        def send_bytes(self, data):
            self.responses.append(data)

    monkeypatch.setattr(worker, "nice", lambda by: by)
    pipe = IdlePipe()
    worker.serve(pipe)
    assert pipe.responses == [b"{}"]
