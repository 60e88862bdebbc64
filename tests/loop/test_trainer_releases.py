"""Tests the callbacks for Lightning and Hugging Face with a release that lacks one of their private names."""

import sys
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from p2pfl.errors import UsageError
from tests.support.messages import naming
from tests.support.trainers import add_weight, count_warnings, neighbor

pytestmark = [pytest.mark.exhaustive, pytest.mark.filterwarnings("ignore")]


def without(kind, hidden):
    """Return a subclass with an attribute that p2pfl cannot see."""

    class Renamed(kind):
        def __getattribute__(self, name):
            if name == hidden and sys._getframe(1).f_globals["__name__"].startswith("p2pfl."):
                raise AttributeError(name)
            return super().__getattribute__(name)

    return Renamed


def fit(callback, network, folder):
    import lightning

    from p2pfl.lightning import GossipCallback

    class Module(lightning.LightningModule):
        def training_step(self, batch, index):
            return -self.weight.sum()

        def configure_optimizers(self):
            return torch.optim.SGD([self.weight], lr=1)

    model = add_weight(Module())
    with network as options:
        callbacks = [GossipCallback(**options), callback]
        trainer = lightning.Trainer(max_epochs=1, logger=False, callbacks=callbacks, default_root_dir=folder)
        trainer.fit(model, torch.utils.data.DataLoader(torch.ones(5)))
    return model


@pytest.mark.parametrize("name", ["_monitor_candidates", "_save_topk_checkpoint", "_save_last_checkpoint"])
def test_lightning_warns_about_the_last_checkpoint(name, tmp_path, caplog):
    from lightning.pytorch.callbacks import ModelCheckpoint

    assert fit(without(ModelCheckpoint, name)(), neighbor(5), tmp_path).weight.item() == 10
    assert count_warnings(caplog, name) == 1


@pytest.mark.parametrize(
    ("kind", "argument", "name"),
    [
        ("EarlyStopping", "loss", "_run_early_stopping_check"),
        ("StochasticWeightAveraging", 0.1, "_average_model"),
        ("StochasticWeightAveraging", 0.1, "_init_n_averaged"),
    ],
)
def test_lightning_refuses_a_callback_before_the_peer_starts(kind, argument, name, tmp_path, monkeypatch):
    from lightning.pytorch import callbacks

    monkeypatch.setattr("p2pfl.lightning.GossipCallback._start", lambda *_: pytest.fail("the peer has started"))
    with pytest.raises(UsageError, match=naming(name)):
        fit(without(getattr(callbacks, kind), name)(argument), nullcontext({}), tmp_path)


@pytest.mark.parametrize("name", ["_get_output_dir", "_save_checkpoint"])
def test_transformers_warns_about_the_last_checkpoint(name, tmp_path, caplog):
    from transformers import Trainer, TrainingArguments

    from p2pfl.huggingface import GossipCallback

    class Module(nn.Module):
        def forward(self, labels):
            return {"loss": -self.weight.sum()}

    arguments = TrainingArguments(str(tmp_path), max_steps=5, report_to=[], use_cpu=True)
    with neighbor(5) as options:
        settings = {"train_dataset": [{"labels": torch.ones(1)}], "callbacks": [GossipCallback(**options)]}
        without(Trainer, name)(add_weight(Module()), arguments, **settings).train()
    assert count_warnings(caplog, name) == 1
