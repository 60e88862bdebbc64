"""Tests what the callbacks for Lightning and Hugging Face count and log, and that they leave after an exception."""

import pytest
import torch
from torch import nn

from p2pfl.events import PeerGone
from tests.support.loops import TIMEOUT_S, Loops, Site, results, start

pytestmark = [pytest.mark.exhaustive, pytest.mark.filterwarnings("ignore")]


def fit_with_lightning(options, folder, fails):
    import lightning

    from p2pfl.lightning import GossipCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(4, 2).double()

        def training_step(self, batch, index):
            if fails and index == 5:
                raise ZeroDivisionError
            return self.layer(batch).sum() * 0 + 3

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    callback = GossipCallback(every=2, **options)
    trainer = lightning.Trainer(max_epochs=1, accumulate_grad_batches=2, callbacks=[callback], default_root_dir=folder)
    trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(10, 4, dtype=torch.float64)))
    return callback.peer


def fit_with_transformers(options, folder, fails):
    from transformers import Trainer, TrainingArguments

    from p2pfl.huggingface import GossipCallback

    class Module(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer, self.calls = nn.Linear(4, 2).double(), 0

        def forward(self, inputs):
            self.calls += 1
            if fails and self.calls == 6:
                raise ZeroDivisionError
            return {"loss": self.layer(inputs).sum() * 0 + 3}

    callback = GossipCallback(every=2, **options)
    settings = {"max_steps": 5, "gradient_accumulation_steps": 2, "logging_steps": 1, "save_strategy": "no"}
    arguments = TrainingArguments(folder, report_to=[], per_device_train_batch_size=1, **settings)
    samples = [{"inputs": torch.ones(4, dtype=torch.float64)}] * 10
    Trainer(Module(), arguments, train_dataset=samples, callbacks=[callback]).train()
    return callback.peer


def start_neighbor(loops):
    model = nn.Sequential()
    model.add_module("layer", nn.Linear(4, 2))
    site = Site(0, model)
    return site, start(loops.train, site, 9)


@pytest.mark.system
@pytest.mark.parametrize("fit", [fit_with_lightning, fit_with_transformers])
def test_callback_counts_optimizer_steps_logs_the_loss_and_ends_with_the_common_model(fit, tmp_path):
    loops = Loops()
    site, neighbor = start_neighbor(loops)
    result = fit(loops.options("trainer"), tmp_path, fails=False).result
    results(neighbor)
    assert [(round.steps, round.train_loss) for round in result.history if round.steps] == [(2, 3), (2, 3), (1, 3)]
    assert torch.equal(result.model.layer.weight, site.model.layer.weight)


@pytest.mark.system
@pytest.mark.parametrize("fit", [fit_with_lightning, fit_with_transformers])
def test_callback_leaves_after_an_exception(fit, tmp_path):
    loops = Loops(quorum_wait=0)
    _, neighbor = start_neighbor(loops)
    with pytest.raises(ZeroDivisionError):
        fit(loops.options("trainer"), tmp_path, fails=True)
    assert neighbor.result(TIMEOUT_S).result.round == 5
    assert [event.reason for event in loops.events["site-0"] if isinstance(event, PeerGone)] == ["left"]
