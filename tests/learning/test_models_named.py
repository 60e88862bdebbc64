"""Tests for building models by name."""

import random
from pathlib import Path

import pandas as pd
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from p2pfl.data.sources.load import load_data
from p2pfl.errors import ModelError
from p2pfl.learning.models.named import adapt_model_spec, build_model
from p2pfl.learning.models.scattering import Scattering
from tests.support.messages import mentions, naming


def _shapes(model: nn.Module) -> list[list[int]]:
    return [list(parameter.shape) for parameter in model.parameters()]


def test_mlp_defaults_to_784_128_10_on_digits() -> None:
    assert _shapes(build_model("mlp", (1, 28, 28), 10, 0)) == [[128, 784], [128], [10, 128], [10]]


def test_mlp_accepts_hidden_widths_and_dropout() -> None:
    model = build_model("mlp:hidden=32-16,dropout=0.2", (5,), 3, 0)
    assert _shapes(model) == [[32, 5], [32], [16, 32], [16], [3, 16], [3]]
    assert [layer.p for layer in model.modules() if isinstance(layer, nn.Dropout)] == [0.2, 0.2]


def test_logistic_is_single_linear_layer() -> None:
    assert _shapes(build_model("logistic", (1, 28, 28), 10, 0)) == [[10, 784], [10]]


def test_cnn_can_have_the_layers_of_leaf() -> None:
    with torch.device("meta"):
        model = build_model("cnn:channels=32,kernel=5,hidden=2048", (784,), 62)
        assert model(torch.empty(3, 784)).shape == (3, 62)
    assert _shapes(model)[::2] == [[32, 1, 5, 5], [64, 32, 5, 5], [2048, 7 * 7 * 64], [62, 2048]]


def test_table_with_a_square_number_of_columns_is_not_an_image(tmp_path: Path) -> None:
    pd.DataFrame(torch.rand(20, 65).numpy()).add_prefix("c").to_csv(tmp_path / "wide.csv", index=False)
    data = load_data(tmp_path / "wide.csv", target="c0")
    assert data.input_shape == (64,)
    with pytest.raises(ModelError, match=naming("cnn", "table", "mlp")):
        adapt_model_spec(data, "cnn")


def test_cnn_layer_shapes_on_digits() -> None:
    expected = [[16, 1, 3, 3], [16], [32, 16, 3, 3], [32], [128, 32 * 7 * 7], [128], [10, 128], [10]]
    assert _shapes(build_model("cnn", (1, 28, 28), 10, 0)) == expected


@pytest.mark.slow
def test_cnn_stays_small_on_large_images() -> None:
    model = build_model("cnn", (3, 512, 384), 2, 0)
    assert sum(parameter.numel() for parameter in model.parameters()) < 300_000
    assert model(torch.zeros(1, 3, 512, 384)).shape == (1, 2)


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(channels=st.integers(1, 4), height=st.integers(8, 70), width=st.integers(8, 70))
def test_cnn_accepts_images_from_8x8_upward(channels: int, height: int, width: int) -> None:
    model = build_model("cnn:channels=2,hidden=4", (channels, height, width), 3, 0)
    assert model(torch.zeros(2, channels, height, width)).shape == (2, 3)


def test_scattering_trains_one_small_layer_for_any_image_size() -> None:
    assert _shapes(build_model("scattering", (1, 28, 28), 10, 0)) == [[10, 9 * 7 * 7], [10]]
    for shape in ((1, 8, 8), (3, 32, 48), (3, 512, 384), (1, 8, 300)):
        model = build_model("scattering", shape, 10, 0)
        assert sum(parameter.numel() for parameter in model.parameters()) <= 10 * (3 * 9 * 7 * 7 + 1)
        assert model(torch.rand(2, *shape)).shape == (2, 10)
    assert _shapes(build_model("scattering", (5,), 3, 0)) == [[3, 5], [3]]  # non-image inputs skip the transform


def test_scattering_encodes_stroke_orientation_and_position() -> None:
    features = Scattering((1, 28, 28))
    image = torch.zeros(1, 1, 28, 28)
    image[..., 4:12, 7:9] = 1.0  # a vertical stroke in the upper left
    upright = features(image).view(9, 7, 7)
    assert upright[1].argmax() in (1 * 7 + 1, 1 * 7 + 2, 2 * 7 + 1, 2 * 7 + 2)  # the filter for vertical strokes
    transposed = features(image.transpose(2, 3)).view(9, 7, 7)
    assert torch.allclose(transposed[5], upright[1].T, atol=1e-3)  # orientation 5 is perpendicular to orientation 1


@pytest.mark.parametrize("spec", ["mlp", "cnn", "scattering", "logistic"])
def test_initial_weights_depend_only_on_seed(spec: str) -> None:
    torch.manual_seed(1)
    first = build_model(spec, (1, 8, 8), 2, seed=5).state_dict()
    torch.manual_seed(2)
    second = build_model(spec, (1, 8, 8), 2, seed=5).state_dict()
    other = build_model(spec, (1, 8, 8), 2, seed=6).state_dict()
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert not any(torch.equal(first[name], other[name]) for name in first)


def test_build_model_preserves_global_rng_state() -> None:
    torch.manual_seed(3)
    before = torch.get_rng_state()
    build_model("mlp", (4,), 2, seed=5)
    assert torch.equal(torch.get_rng_state(), before)


@pytest.fixture
def custom_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Write a module with custom model functions, and return its name."""
    name = f"own_models_{random.getrandbits(64)}"
    (tmp_path / f"{name}.py").write_text(
        "from torch import nn\n"
        "def sized(shape, outputs): return nn.Linear(shape[0], outputs)\n"
        "def fixed(): return nn.Linear(7, 2)\n"
        "def keyword(*, width=3): return nn.Linear(width, 2)\n"
        "def three(a, b, c): return None\n"
        "def text(): return 'linear'\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    return name


def test_custom_function_receives_shape_and_outputs(custom_module: str) -> None:
    model = build_model(f"{custom_module}:sized", (4,), 3, seed=1)
    assert _shapes(model) == [[3, 4], [3]]
    rebuilt = build_model(f"{custom_module}:sized", (4,), 3, seed=1)
    assert torch.equal(model.get_parameter("weight"), rebuilt.get_parameter("weight"))


def test_custom_function_without_positional_parameters_gets_none(custom_module: str) -> None:
    assert _shapes(build_model(f"{custom_module}:fixed", (4,), 3, 0)) == [[2, 7], [2]]
    assert _shapes(build_model(f"{custom_module}:keyword", (4,), 3, 0)) == [[2, 3], [2]]


def test_invalid_custom_function_is_rejected(custom_module: str) -> None:
    with pytest.raises(ModelError, match=naming("(a, b, c)", "input_shape, outputs")):
        build_model(f"{custom_module}:three", (4,), 3, 0)
    with pytest.raises(ModelError, match=naming("str", "torch.nn.Module")):
        build_model(f"{custom_module}:text", (4,), 3, 0)
    with pytest.raises(ModelError, match=naming("function 'absent'")):
        build_model(f"{custom_module}:absent", (4,), 3, 0)
    with pytest.raises(ModelError, match=naming("module 'no_such_module'")):
        build_model("no_such_module:f", (4,), 3, 0)


@pytest.mark.slow
@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("spec", "shape", "outputs", "facts"),
    [
        ("mpl", (4,), 2, ("mean mlp",)),
        (
            "resnet",
            (4,),
            2,
            ("mlp, cnn, resnet20, scattering, logistic, log-bilinear, tabm, bag-of-words, gru, transformer", "package"),
        ),
        ("mlp:width=3", (4,), 2, ("mlp", "option 'width'", "hidden, dropout")),
        ("point:hidden=3", (4,), 2, ("no options",)),
        ("logistic:bias=no", (4,), 2, ("bias", "true or false")),
        ("mlp:hidden", (4,), 2, ("'hidden'", "'mlp:hidden'", "key=value", "mlp:hidden=256-128")),
        ("mlp:hidden=0", (4,), 2, ("hidden", "'0'")),
        ("mlp:hidden=3-", (4,), 2, ("hidden", "''")),
        ("mlp:hidden=a", (4,), 2, ("hidden=128",)),
        ("mlp:dropout=1", (4,), 2, ("dropout=0.2",)),
        ("mlp:dropout=nan", (4,), 2, ("dropout=0.2",)),
        ("mlp:dropout=half", (4,), 2, ("dropout=0.2",)),
        ("cnn", (1, 7, 28), 2, ("8×8", "[1, 7, 28]", "mlp")),
        ("cnn", (785,), 2, ("Use mlp",)),
        ("mlp", (), 2, ("at least 1",)),
        ("mlp", (4, 0), 2, ("at least 1",)),
        ("mlp", (4,), 0, ("at least 1",)),
    ],
)
def test_invalid_model_spec_is_rejected_with_fix(
    spec: str, shape: tuple[int, ...], outputs: int, facts: tuple[str, ...]
) -> None:
    with pytest.raises(ModelError) as caught:
        build_model(spec, shape, outputs, 0)
    assert mentions(caught.value, *facts)
    assert "\n" not in str(caught.value)


def test_scattering_with_hidden_layer_keeps_color() -> None:
    model = build_model("scattering:hidden=8", (3, 8, 8), 2)
    assert _shapes(model) == [[8, 27 * (16 + 2)], [8], [2, 8], [2]]
    image = torch.tensor([1.0, 0.5, 0.0]).view(1, 3, 1, 1).expand(1, 3, 8, 8)
    means = next(model.children())(image)[0, 27 * 16 : 27 * 17]
    assert means[::9].tolist() == [4.0, 2.0, 0.0]
