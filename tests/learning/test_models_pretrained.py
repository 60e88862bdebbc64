"""Tests pretrained image models on timm's tiny `test_resnet`, whose download is replaced with a local file."""

import copy
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

import p2pfl
from p2pfl.errors import MissingExtra, ModelError
from p2pfl.learning.models.named import build_model
from p2pfl.learning.training.torch_learner import TorchLearner
from tests.support.messages import naming

MODEL, SHAPE = "test_resnet:size=32", (1, 12, 20)
IMAGES = torch.rand(10, *SHAPE, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(10) % 2


@pytest.fixture(autouse=True)
def weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The published weights. Deleting the file simulates a machine without the cache and without internet access."""
    import huggingface_hub
    import timm

    file = tmp_path / "model.safetensors"
    with torch.random.fork_rng():
        torch.manual_seed(0)
        save_file(timm.create_model("test_resnet", zero_init_last=False).state_dict(), file)

    def download(repository: str, filename: str, **_: Any) -> str:
        assert (repository, filename) == ("timm/test_resnet.r160_in1k", "model.safetensors")
        return str(file.resolve(strict=True))

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    return file


def _with_random_head(spec: str) -> Any:
    model: Any = build_model(spec, SHAPE, 2)
    torch.nn.init.normal_(model.head.weight, std=0.1, generator=torch.Generator().manual_seed(0))
    return model


def _count_images(model: Any) -> list[int]:
    counts: list[int] = []
    model.backbone.register_forward_pre_hook(lambda _, inputs: counts.append(len(inputs[0])))
    return counts


@pytest.mark.slow
@pytest.mark.parametrize(("unfreeze", "stages"), [("0", set()), ("2", {"layer3", "layer4"})])
def test_only_unfrozen_weights_are_shared_and_batch_norm_stays_fixed(
    unfreeze: str, stages: set[str], weights: Path
) -> None:
    model = _with_random_head(f"{MODEL},unfreeze={unfreeze}")
    learner = TorchLearner(model, (IMAGES, LABELS))
    learner.leave_out_frozen()
    learner.train(0, None, lambda: False)
    shared = {name.removeprefix("backbone.") for name, _ in learner.layout.tensors}
    published = load_file(weights)
    changed = {name for name, tensor in model.backbone.state_dict().items() if not tensor.equal(published[name])}
    assert changed == shared - {"head.weight", "head.bias"}
    assert {name.partition(".")[0] for name in changed} == stages
    assert not any("bn" in name for name in shared)


@pytest.mark.slow
def test_backbone_receives_normalized_rgb_images_of_its_size() -> None:
    model: Any = build_model(MODEL, SHAPE, 2).eval()
    received = []
    model.backbone.register_forward_pre_hook(lambda _, inputs: received.append(inputs[0][0]))
    model(torch.full((1, *SHAPE), 0.25))
    torch.testing.assert_close(received[0], torch.full((3, 32, 32), -0.5))  # the mean and the deviation are 0.5


@pytest.mark.slow
def test_cache_runs_backbone_once_per_image_and_follows_its_weights() -> None:
    model = _with_random_head(MODEL).eval()
    counts = _count_images(model)
    first = model(IMAGES)
    assert model(IMAGES).equal(first)
    assert counts == [8, 8]
    assert not copy.deepcopy(model)._cache
    model.backbone.bn1.weight.data.neg_()
    assert not torch.allclose(model(IMAGES), first)
    torch.testing.assert_close(model(IMAGES), model(IMAGES.clone().requires_grad_()))  # which bypasses the cache


@pytest.mark.slow
@pytest.mark.parametrize(("augment", "views"), [("crop", 4), ("crop-flip", 4), ("none", 1)])
def test_training_views_follow_default_generator(augment: str, views: int) -> None:
    model = _with_random_head(f"{MODEL},augment={augment}").train()
    outputs = []
    for _ in range(2):
        with torch.random.fork_rng():
            torch.manual_seed(0)
            outputs.append(model(IMAGES[:1].expand(24, *SHAPE)).detach())
    assert outputs[0].equal(outputs[1])
    assert len(outputs[0].round(decimals=4).unique(dim=0)) == views


@pytest.mark.exhaustive
def test_saved_model_loads_without_download(weights: Path, tmp_path: Path) -> None:
    run = p2pfl.simulate(model=MODEL, train=(IMAGES, LABELS), peers=2, rounds=1, out=tmp_path / "run", workers=1)
    expected = run.model().eval()(IMAGES)
    weights.unlink()
    file = next((tmp_path / "run" / "models").glob("*.safetensors"))
    torch.testing.assert_close(p2pfl.load_model(file)(IMAGES), expected)
    with pytest.raises(ModelError, match=naming("hf download timm/test_resnet.r160_in1k")):
        build_model(MODEL, SHAPE, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "problem"),
    [
        ("hf-hub:someone/model", "cannot parse"),
        ("local-dir:/tmp", "cannot parse"),
        ("resnet18.unknown", "unknown model"),
        ("resnet18:file=weights.pt", "no option"),
        ("resnet18:size=9999", "32 to 1024"),
        ("vit_tiny_patch16_224:size=64", "224"),
        ("resnet18:unfreeze=-1", "unfreeze"),
        ("resnet18:augment=yes", "crop-flip"),
    ],
)
def test_invalid_spec_is_rejected_before_download(spec: str, problem: str) -> None:
    with pytest.raises(ModelError, match=problem):
        build_model(spec, SHAPE, 2)


@pytest.mark.slow
def test_weights_of_other_publishers_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    import timm

    config = timm.get_pretrained_cfg("test_resnet")
    config.hf_hub_id = "someone/model"
    monkeypatch.setattr(timm, "get_pretrained_cfg", lambda _: config)
    with pytest.raises(ModelError, match="not published"):
        build_model(MODEL, SHAPE, 2)


def test_missing_timm_names_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "timm", None)
    with pytest.raises(MissingExtra, match=naming(".[timm]")):
        build_model("resnet18", SHAPE, 2)
