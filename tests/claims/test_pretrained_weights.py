"""Tests that peers only train together on identical pretrained weights, and that timm models get a valid size."""

from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import p2pfl
from p2pfl.errors import ModelError, RecipeError
from p2pfl.protocol.frozen_weights import FrozenWeights
from p2pfl.protocol.messages import RunDescriptor
from p2pfl.service import install as service
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support.messages import naming
from tests.support.platforms import needs_service_manager

MODEL = "test_resnet:size=32,augment=none"


def custom_model(mean, site_scale=1.0):
    norm = nn.BatchNorm1d(2)
    norm.track_running_stats = False
    norm.running_mean += mean
    model = nn.Sequential(nn.Sequential(nn.Linear(2, 2), norm).requires_grad_(False), nn.Linear(2, 2))
    model.register_buffer("site_scale", torch.tensor(site_scale))
    return model


def train(models, inits=(None, None), **settings):
    network = p2pfl.LocalNetwork(**settings)
    for name, model, init in zip("ab", models, inits, strict=True):
        network.add(name, model, (torch.randn(8, 2), torch.arange(8) % 2), init=init)
    network.run(1)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"share": "*"}, {"buffers": "local"}])
def test_peer_with_other_frozen_buffers_is_rejected(settings):
    with pytest.raises(RecipeError, match=naming("pretrained", 'buffers="mix"')):
        train([custom_model(0), custom_model(1)], **settings)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("mean", "settings"), [(0, {}), (1, {"buffers": "mix"})])
def test_accepted_peers_have_identical_backbones(mean, settings):
    first, second = custom_model(0), custom_model(mean, site_scale=2.0)
    train([first, second], **settings)
    torch.testing.assert_close(first[0].state_dict(), second[0].state_dict(), rtol=0, atol=0)


@pytest.mark.exhaustive
def test_backbones_that_are_not_shared_may_differ():
    train([custom_model(0), second := custom_model(1)], share="1.*")
    assert second[0][1].running_mean.tolist() == [1, 1]


@pytest.mark.exhaustive
def test_buffers_of_initial_weights_are_compared(tmp_path):
    save_file(custom_model(5).state_dict(), file := tmp_path / "init.safetensors")
    with pytest.raises(RecipeError, match="`init`"):
        train([custom_model(0), custom_model(0)], (None, file))
    train(models := [custom_model(0), custom_model(1)], (file, file))
    assert [model[0][1].running_mean.tolist() for model in models] == [[5, 5]] * 2


def test_run_of_earlier_release_is_joined_unless_revision_differs():
    running, local = RunDescriptor({}, "", "", (), 0, frozen="1"), FrozenWeights(buffers="a:b", revision="timm/x@7")
    assert not replace(local, digest="1").buffers_error(running)
    assert "timm/x@7" in replace(local, digest="2").buffers_error(running)


@pytest.fixture
def publish(tmp_path, monkeypatch):
    """A function that puts a new revision into the hub's cache, and returns its weights."""
    import huggingface_hub
    import timm

    def publish(commit):
        backbone = timm.create_model("test_resnet")
        backbone(torch.randn(4, 3, 32, 32))
        (tmp_path / commit).mkdir()
        save_file(backbone.state_dict(), file := tmp_path / commit / "model.safetensors")
        monkeypatch.setattr(huggingface_hub, "hf_hub_download", lambda *_, **__: str(file))
        return backbone.state_dict()

    return publish


def simulate(out, **options):
    p2pfl.simulate(data="digits", model=MODEL, peers=2, steps=1, test_samples=8, out=out, **options)
    return out / "models/mean.safetensors"


def run_peer(out, rounds, **options):
    peer = p2pfl.Peer(
        "a", MODEL, "digits", steps=1, min_peers=1, insecure=True, interface="127.0.0.1", out=out, **options
    )
    peer.run_sync(rounds=rounds)
    return out / "models/a.safetensors"


@pytest.mark.exhaustive
@pytest.mark.parametrize("run", [simulate, run_peer])
def test_revision_is_recorded_and_resumed_run_keeps_its_weights(run, publish, tmp_path):
    published = publish("first")
    assert read_model_metadata(run(tmp_path / "run", rounds=1)).revision == "timm/test_resnet.r160_in1k@first"
    publish("second")
    saved = load_file(file := run(tmp_path / "run", rounds=2, resume=True))
    assert all(saved[f"backbone.{name}"].equal(published[name]) for name in published if not name.startswith("fc"))
    assert not read_model_metadata(file).revision


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("name", "side"), [("dla46_c", 150), ("halonet26t", 64), ("inception_v3", 40)])
def test_default_size_works_and_unsupported_size_is_rejected(name, side):
    model = p2pfl.build_model(name, (3, side, side), 2, downloads=False)
    assert model(torch.rand(1, 3, side, side, requires_grad=True)).shape == (1, 2)
    with pytest.raises(ModelError, match=f"size={side}"):
        p2pfl.build_model(f"{name}:size={side}", (3, side, side), 2, downloads=False)


@needs_service_manager
def test_service_inherits_hub_settings_without_secrets(monkeypatch):
    public = {
        "HF_HOME": "/data/hub",
        "HF_HUB_OFFLINE": "1",
        "HF_TOKEN_PATH": "/t",
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1",
    }
    for name, value in {**public, "HF_TOKEN": "hunter2", "HF_ENDPOINT": "https://me:hunter2@hub.example"}.items():
        monkeypatch.setenv(name, value)
    written = []
    monkeypatch.setattr(service.shutil, "which", lambda name: name == "systemctl")
    monkeypatch.setattr(service, "_run_manager_command", lambda arguments: None)
    monkeypatch.setattr(service, "_write_service_file", lambda file, text: written.append(text))
    _, report = service.install_service("study", "ann", ["start"])
    assert all(f'Environment="{name}={value}"' in written[0] for name, value in public.items())
    assert "hunter2" not in f"{written} {report}"
    assert "HF_TOKEN" in report["secrets"]
