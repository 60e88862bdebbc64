"""Compares ResNet-20, with its augmentation and its schedule, with a plain PyTorch loop."""

from functools import partial

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.learning.models.named import build_model
from tests.support import hand_resnet
from tests.support.hand_resnet import float_state, plain_copy

SHAPE = (3, 8, 10)
MODEL = "resnet20:augment=crop-flip,mean=0.4914-0.4822-0.4465,std=0.2023-0.1994-0.2010"
NORMS = {"batch": nn.BatchNorm2d, "group": partial(nn.GroupNorm, 2)}
TRAINING = {"rounds": 4, "batch_size": 4, "lr": 0.02}
SETTINGS = {
    **TRAINING,
    "topology": "ring",
    "steps": 1,
    "optimizer": "sgd:momentum=0.9,nesterov=true,weight_decay=1e-4",
    "lr_schedule": "milestones:at=0.5-0.75,warmup=2,first=0.125",
}


def make_images(seed):
    pixels = torch.randint(256, (10, *SHAPE), dtype=torch.uint8, generator=torch.Generator().manual_seed(seed))
    return pixels, torch.arange(10)


def train_by_hand(spec, parts, make_norm):
    start = plain_copy(build_model(spec, SHAPE, 10).double(), make_norm)
    return hand_resnet.train_ring(start, parts, **TRAINING, warmup=2, first=0.125, milestones=[2, 3])


@pytest.mark.parametrize("norm", NORMS)
def test_parameter_count_is_the_published_one(norm):
    model = build_model(f"resnet20:norm={norm}", (3, 32, 32), 10)
    assert sum(parameter.numel() for parameter in model.parameters()) == 269_722  # He et al. round it to 0.27 million


def test_convolutions_start_with_the_variance_of_he_et_al():
    for layer in build_model("resnet20", (3, 32, 32), 10).modules():
        if isinstance(layer, nn.Conv2d):
            assert layer.weight.var().item() == pytest.approx(2 / (9 * layer.in_channels), rel=0.2)


@pytest.mark.parametrize(
    ("norm", "engine"),
    [
        pytest.param("batch", "matrix", marks=pytest.mark.slow),
        pytest.param("group", "matrix", marks=pytest.mark.exhaustive),
        pytest.param("batch", "event", marks=pytest.mark.exhaustive),
    ],
)
def test_simulation_equals_plain_loop_in_float64(norm, engine):
    spec, parts, (images, labels) = f"{MODEL},norm={norm}", [make_images(peer) for peer in range(4)], make_images(9)
    options = {"engine": engine, "dtype": "float64", "device": "cpu", "diagnostics": False}
    if engine == "matrix":
        options["workers"] = 1
    run = p2pfl.simulate(SETTINGS, model=spec, clients=parts, test=(images, labels), **options)
    losses = []
    for peer, expected in enumerate(train_by_hand(spec, parts, NORMS[norm])):
        torch.testing.assert_close(float_state(run.model(peer)), float_state(expected), rtol=0, atol=1e-10)
        outputs = expected.eval()(hand_resnet.normalize((images / 255).double()))  # without augmentation
        losses.append(nn.functional.cross_entropy(outputs, labels).item())
    assert run.summary["loss"]["mean"] == pytest.approx(sum(losses) / 4, rel=1e-6)


@pytest.mark.slow
def test_live_peers_save_the_models_of_their_simulation(tmp_path):
    parts, test = [make_images(peer) for peer in range(2)], make_images(9)
    run = p2pfl.simulate(SETTINGS, model=MODEL, clients=parts, test=test, device="cpu", workers=1, diagnostics=False)
    network = p2pfl.LocalNetwork(**{name: value for name, value in SETTINGS.items() if name != "rounds"}, out=tmp_path)
    for seat, part in enumerate(parts):
        network.add(str(seat), build_model(MODEL, SHAPE, 10), part, test, device="cpu")
    for seat, result in enumerate(network.run(SETTINGS["rounds"]).values()):
        saved = p2pfl.load_model(result.file, build_model(MODEL, SHAPE, 10, seed=1))
        torch.testing.assert_close(float_state(saved), float_state(run.model(seat)), rtol=0, atol=0)
