"""Tests which weights a Hugging Face trainer scores and saves. `support/trainers.py` derives the expected values."""

import subprocess
import sys
from copy import deepcopy

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from tests.support.trainers import add_weight, count_warnings, neighbor

pytestmark = [pytest.mark.exhaustive, pytest.mark.filterwarnings("ignore")]

SAMPLE = {"labels": torch.ones(1)}
SETTINGS = {"optim": "sgd", "learning_rate": 1, "lr_scheduler_type": "constant", "max_grad_norm": 0, "use_cpu": True}
WORSENING = {"metric_for_best_model": "loss", "greater_is_better": True}


class Module(nn.Module):
    def __init__(self):
        super().__init__()
        add_weight(self, -100.0)
        self.trained = []
        self.scored = []

    def forward(self, labels):
        (self.trained if self.training else self.scored).append(self.weight.item())
        return {"loss": -self.weight.sum()}


@pytest.fixture
def transformers():
    import transformers

    return transformers


@pytest.fixture
def train(transformers, tmp_path):
    from p2pfl.huggingface import GossipCallback

    def train(steps, *after, before=(), model=None, other=None, optimizer=None, **settings):
        settings = {"per_device_train_batch_size": 1, "report_to": [], "disable_tqdm": True, **SETTINGS, **settings}
        arguments = transformers.TrainingArguments(str(tmp_path), **settings)
        model = model or Module()
        data = {"train_dataset": [SAMPLE] * 5, "eval_dataset": [SAMPLE]}
        with neighbor(steps, other) as options:
            gossip = GossipCallback(**options)
            callbacks = [*before, gossip, *after]
            transformers.Trainer(model, arguments, callbacks=callbacks, optimizers=(optimizer, None), **data).train()
        return model, gossip.peer

    return train


def saved_weights(folder):
    paths = folder.glob("checkpoint-*/model.safetensors")
    return {int(path.parent.name.removeprefix("checkpoint-")): load_file(path)["weight"].item() for path in paths}


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["steps", "epoch", "best"])
def test_trainer_scores_and_saves_averages_and_then_the_common_model(train, strategy, tmp_path):
    model, peer = train(15, eval_strategy="epoch", save_strategy=strategy, save_steps=5, metric_for_best_model="loss")
    assert model.trained == [0, 1, 2, 3, 8, 9, 10, 11, 16, 17, 18, 19, 24, 25, 26]
    assert model.scored == [8, 16, 30]
    assert saved_weights(tmp_path) == {5: 8, 10: 16, 15: 30}
    assert [round.steps for round in peer.result.history] == [4, 4, 4, 3]
    assert peer.pace.remaining == 3  # of the planned steps, before the last round
    assert peer.result.metrics["test_loss"] == -30


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("strategy", ["steps", "epoch"])
def test_early_stopping_saves_the_common_model(train, transformers, is_first, strategy, tmp_path):
    stop = transformers.EarlyStoppingCallback()
    settings = {"eval_strategy": "epoch", "save_strategy": strategy, "save_total_limit": 1, **WORSENING}
    model, _ = train(10, before=[stop], **settings) if is_first else train(10, stop, **settings)
    assert saved_weights(tmp_path)[10] == model.weight.item() == 20


def test_earlier_best_checkpoint_is_reported(train, tmp_path, caplog):
    train(15, eval_strategy="epoch", save_strategy="best", **WORSENING)
    assert saved_weights(tmp_path) == {5: 8}
    assert count_warnings(caplog, "best checkpoint") == 1


def test_repeated_scores_use_no_patience(train, transformers, caplog):
    scheduler = {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0}}
    settings = {"eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss", "max_steps": 10}
    model, _ = train(10, transformers.EarlyStoppingCallback(), **settings, **scheduler)
    assert model.scored == [0, 0, 0, 8, 8, 8, 8, 16, 16, 20]
    assert count_warnings(caplog, "every") == 1


@pytest.mark.parametrize("is_first", [True, False])
def test_change_by_another_callback_is_shared_or_reported(train, transformers, is_first, tmp_path):
    class Reset(transformers.TrainerCallback):
        def on_train_end(self, *_, model, **objects):
            model.weight.data.zero_()

    _, peer = train(15, before=[Reset()]) if is_first else train(15, Reset())
    assert peer.result.common_model["agreed"] == is_first
    assert saved_weights(tmp_path) == {15: 33 / 2 if is_first else 30}


def test_optimizer_with_modes_continues_from_its_own_weights(train):
    model = Module()

    class Shifting(torch.optim.SGD):
        def train(self, mode=True):
            if self.param_groups[0].get("train_mode", True) != mode:
                model.weight.data += -0.5 if mode else 0.5
            self.param_groups[0]["train_mode"] = mode

        def eval(self):
            self.train(False)

    train(7, model=model, optimizer=Shifting(model.parameters(), 1), eval_strategy="steps", eval_steps=5, max_steps=7)
    assert model.trained == [0, 1, 2, 3, 8, 9, 10]


def test_last_checkpoint_has_the_common_adapters(train, tmp_path):
    import peft

    class Base(nn.Sequential):
        def forward(self, labels):
            return {"loss": self[0](labels).sum()}

    model = peft.get_peft_model(Base(nn.Linear(1, 1)), peft.LoraConfig(r=1, target_modules=["0"]))
    other = deepcopy(model)
    train(6, model=model, other=other, max_steps=6, learning_rate=0.01)
    saved = load_file(tmp_path / "checkpoint-6" / "adapter_model.safetensors")
    torch.testing.assert_close(saved, peft.get_peft_model_state_dict(other), rtol=0, atol=0)


@pytest.mark.parametrize(("scores", "best"), [(WORSENING, 8), ({}, 30)])
def test_load_best_model_at_end_loads_an_average_after_the_run(train, scores, best, tmp_path):
    other = add_weight(nn.Module())
    settings = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True, **scores}
    model, peer = train(15, other=other, **settings)
    assert (model.weight.item(), other.weight.item()) == (best, 30)
    assert saved_weights(tmp_path) == {5: 8, 10: 16, 15: 30}
    assert peer.result.common_model["agreed"] == (best == 30)


def test_resumed_trainer_keeps_the_epochs_of_its_checkpoint(transformers, tmp_path):
    from p2pfl.huggingface import GossipCallback

    def train(other, checkpoint=None):
        settings = {"per_device_train_batch_size": 1, "report_to": [], "save_steps": 14, **SETTINGS}
        arguments = transformers.TrainingArguments(str(tmp_path), **settings)
        trainer = transformers.Trainer(Module(), arguments, train_dataset=[SAMPLE] * 5)
        with other as options:
            trainer.add_callback(GossipCallback(**options))
            trainer.train(checkpoint)
        return trainer.model

    assert train(neighbor(12, epochs=3)).weight.item() == 72
    assert len(train(neighbor(22), str(tmp_path / "checkpoint-14")).trained) == 36 - 14


def test_search_for_a_batch_size_stays_in_the_run(train, tmp_path):
    class Limited(Module):
        def forward(self, labels):
            if len(labels) > 1:
                raise RuntimeError("CUDA out of memory.")
            return super().forward(labels)

    _, peer = train(15, model=Limited(), auto_find_batch_size=True, per_device_train_batch_size=2)
    assert saved_weights(tmp_path) == {15: 30}
    assert [round.steps for round in peer.result.history] == [4, 4, 4, 3]


EXITING_SCRIPT = """
import atexit, sys, threading, torch, transformers
from p2pfl.huggingface import GossipCallback
from tests.support.trainers import add_weight, neighbor

class Module(torch.nn.Module):
    def forward(self, labels):
        return {"loss": -self.weight.sum()}

def main():
    tensors = [torch.ones(1) for _ in range(500_000)]  # takes long to free
    arguments = transformers.TrainingArguments(sys.argv[1], per_device_train_batch_size=1, report_to=[], use_cpu=True)
    data = [{"labels": torch.ones(1)}] * 5
    with neighbor(15, None) as options:
        callbacks = [GossipCallback(**options)]
        transformers.Trainer(add_weight(Module()), arguments, callbacks=callbacks, train_dataset=data).train()
    atexit.register(lambda: print("threads", [thread.name for thread in threading.enumerate()]))

main()
"""


def test_script_exits_normally_right_after_training(tmp_path, pytestconfig):
    command = [sys.executable, "-c", EXITING_SCRIPT, str(tmp_path)]
    process = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, timeout=300)
    assert process.returncode == 0, process.stderr
    threads = process.stdout.splitlines()[-1]
    assert "MainThread" in threads
    assert "p2pfl-trainer" not in threads
