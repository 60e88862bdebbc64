"""Tests which weights a Lightning trainer scores and saves. `support/trainers.py` derives the expected values."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from tests.support.trainers import add_weight, count_warnings, neighbor

pytestmark = [pytest.mark.exhaustive, pytest.mark.filterwarnings("ignore")]

FIVE_BATCHES = DataLoader(torch.arange(10.0).view(10, 1), batch_size=2)
ONE_BATCH = DataLoader(torch.ones(1, 1))


@pytest.fixture
def callbacks():
    from lightning.pytorch import callbacks

    return callbacks


@pytest.fixture
def model():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.norm = nn.Identity()
            self.trained = []
            self.scored = []

        def training_step(self, batch, index):
            self.trained.append(self.weight.item())
            self.norm(batch)
            if not self.automatic_optimization:
                self.weight.grad = -torch.ones(1)
                self.optimizers().step()
            return -self.weight.sum()

        def validation_step(self, batch, index):
            if not self.trainer.sanity_checking:
                self.scored.append(self.weight.item())
            self.log("val_weight", self.weight.item())

        test_step = validation_step

        def configure_optimizers(self):
            return torch.optim.SGD([self.weight], lr=1)

    return add_weight(Module(), -100.0)


@pytest.fixture
def fit(model, tmp_path):
    import lightning

    from p2pfl.lightning import GossipCallback

    def fit(steps, *after, before=(), other=None, ckpt_path=None, module=model, **settings):
        settings = {"max_epochs": 3, "logger": False, "enable_progress_bar": False, "accelerator": "cpu", **settings}
        with neighbor(steps, other) as options:
            model.gossip = lambda: gossip  # a function, because weight averaging copies the module
            gossip = GossipCallback(**options, out=tmp_path / "run")
            trainer = lightning.Trainer(callbacks=[*before, gossip, *after], default_root_dir=tmp_path, **settings)
            trainer.fit(module, FIVE_BATCHES, ONE_BATCH, ckpt_path=ckpt_path)
        return trainer, gossip.peer

    return fit


def saved_weights(folder):
    # In older PyTorch releases, the state of the SWA scheduler contains a function.
    checkpoints = {path.stem: torch.load(path, weights_only=False) for path in folder.rglob("*.ckpt")}
    return {name: checkpoint["state_dict"]["weight"].item() for name, checkpoint in checkpoints.items()}


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_automatic", [True, False])
def test_defaults_score_averages_and_save_the_common_model(fit, model, is_automatic, tmp_path, caplog):
    model.automatic_optimization = is_automatic
    trainer, peer = fit(15)
    trainer.test(dataloaders=ONE_BATCH)
    assert model.trained == [0, 1, 2, 3, 8, 9, 10, 11, 16, 17, 18, 19, 24, 25, 26]
    assert model.scored == [8, 16, 30, 30]
    assert saved_weights(tmp_path) == {"epoch=2-step=15": 30}
    assert [round.steps for round in peer.result.history] == [4, 4, 4, 3]
    assert peer.pace.remaining == (3 if is_automatic else 0)  # of the planned steps, before the last round
    assert peer.result.metrics["val_weight"] == 30
    assert '"val_weight": 30' in (tmp_path / "run" / "summary.json").read_text(encoding="utf-8")
    assert peer.result.common_model["agreed"]
    assert count_warnings(caplog, "checkpoint") == count_warnings(caplog, "every") == 0


@pytest.mark.parametrize("weights_only", [True, False])
def test_last_step_is_saved_between_two_intervals(fit, callbacks, weights_only, tmp_path):
    settings = {"every_n_train_steps": 6, "save_top_k": -1, "save_last": True, "save_weights_only": weights_only}
    fit(9, callbacks.ModelCheckpoint(**settings), max_steps=9)
    assert saved_weights(tmp_path) == {"epoch=1-step=6": 8, "epoch=1-step=9": 18, "last": 18}


def test_time_limit_ends_with_the_common_model(fit, model, callbacks, tmp_path):
    timer = callbacks.Timer({"seconds": 1})
    timer.time_elapsed = lambda *_: len(model.trained)
    fit(1, timer)
    assert model.scored == [2]
    assert saved_weights(tmp_path) == {"epoch=0-step=1": 2}


@pytest.mark.parametrize("interval", [1.0, 5])
def test_early_stopping_saves_the_common_model(fit, callbacks, interval, tmp_path):
    fit(10, callbacks.EarlyStopping("val_weight", patience=1), val_check_interval=interval)
    assert saved_weights(tmp_path) == {"epoch=1-step=10": 20}


def test_earlier_best_checkpoint_is_reported(fit, callbacks, tmp_path, caplog):
    trainer, peer = fit(15, callbacks.ModelCheckpoint(monitor="val_weight", save_last=True))
    assert saved_weights(tmp_path) == {"epoch=0-step=5": 8, "last": 30}
    assert count_warnings(caplog, "best", "epoch=0-step=5", "last.ckpt") == 1
    trainer.test(dataloaders=ONE_BATCH)
    assert count_warnings(caplog, "loaded", "epoch=0-step=5") == 1
    assert not peer.result.common_model["agreed"]


def test_repeated_scores_use_no_patience(fit, model, callbacks, caplog):
    optimizer = torch.optim.SGD([model.weight], lr=1)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", patience=0)
    config = {"scheduler": scheduler, "monitor": "val_weight", "interval": "step"}
    model.configure_optimizers = lambda: {"optimizer": optimizer, "lr_scheduler": config}
    fit(10, callbacks.EarlyStopping("val_weight", mode="max", patience=1), val_check_interval=1, max_epochs=2)
    assert model.scored == [0, 0, 0, 8, 8, 8, 8, 16, 16, 20]
    assert scheduler.last_epoch == 4
    assert count_warnings(caplog, "every") == 1


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("has_batch_norm", [True, False])
def test_swa_is_part_of_the_common_model(fit, model, callbacks, is_first, has_batch_norm, tmp_path):
    other = add_weight(nn.Module())
    if has_batch_norm:
        model.norm = nn.BatchNorm1d(1, affine=False)
        other.norm = nn.BatchNorm1d(1, affine=False)
    swa = callbacks.StochasticWeightAveraging(1.0, swa_epoch_start=1, annealing_epochs=1)
    settings = {"other": other, "max_epochs": 2}
    _, peer = fit(10, before=[swa], **settings) if is_first else fit(10, swa, **settings)
    # The epochs start at 0 and 9, and the neighbor ends at 22.
    assert [model.weight.item(), other.weight.item(), *saved_weights(tmp_path).values()] == [(4.5 + 22) / 2] * 3
    assert peer.result.common_model["agreed"]
    if has_batch_norm:
        assert torch.equal(model.norm.running_mean, other.norm.running_mean)


@pytest.mark.parametrize("is_first", [True, False])
def test_weight_averaging_scores_and_saves_means_of_shared_weights(fit, model, callbacks, is_first, tmp_path):
    if not hasattr(callbacks, "WeightAveraging"):
        pytest.skip("this version of Lightning has no WeightAveraging")
    mean = callbacks.WeightAveraging()
    keep = callbacks.ModelCheckpoint(save_top_k=-1)
    trainer, peer = fit(10, keep, before=[mean], max_epochs=2) if is_first else fit(10, keep, mean, max_epochs=2)
    trainer.validate(model, ONE_BATCH)
    trainer.test(dataloaders=ONE_BATCH)
    common = (sum([1, 2, 3, 4, 9, 10, 11, 12, 17, 18]) / 10 + 22) / 2
    assert model.scored == pytest.approx([8 / 5, (4 * 8 + 2 * 16) / 10, common, common])
    assert saved_weights(tmp_path) == pytest.approx({"epoch=0-step=5": 8 / 5, "epoch=1-step=10": common})
    assert peer.result.common_model["agreed"]


def test_late_ema_starts_from_the_runs_weights_and_keeps_constants(fit, model, callbacks):
    if not hasattr(callbacks, "EMAWeightAveraging"):
        pytest.skip("this version of Lightning has no EMAWeightAveraging")
    other = add_weight(nn.Module())
    for module in (model, other):
        module.frozen = nn.Parameter(torch.linspace(0, 1, 99), requires_grad=False)
        module.loss = nn.CrossEntropyLoss(torch.linspace(0, 1, 99))
    _, peer = fit(15, callbacks.EMAWeightAveraging(decay=0.9, update_starting_at_step=6), other=other)
    assert model.scored[0] == 0
    assert peer.result.common_model["agreed"]


@pytest.mark.parametrize("is_first", [True, False])
def test_change_by_another_callback_is_shared_or_reported(fit, model, callbacks, is_first, tmp_path):
    reset = callbacks.LambdaCallback(on_train_end=lambda *_: model.weight.data.zero_())
    _, peer = fit(15, before=[reset]) if is_first else fit(15, reset)
    assert peer.result.common_model["agreed"] == is_first
    assert saved_weights(tmp_path) == {"epoch=2-step=15": 33 / 2 if is_first else 30}


def test_peer_that_has_left_uses_its_own_weights(fit, model, callbacks, tmp_path):
    fit(15, callbacks.LambdaCallback(on_train_epoch_end=lambda *_: model.gossip().peer.leave()))
    assert model.scored == [8, 14, 19]
    assert saved_weights(tmp_path) == {"epoch=2-step=15": 19}


@pytest.mark.parametrize("is_rewritten", [True, False])
def test_training_resumes_from_the_last_checkpoint(fit, model, is_rewritten):
    if is_rewritten:
        model.on_train_epoch_end = lambda: None
    trainer, _ = fit(5, max_epochs=1)
    path = trainer.checkpoint_callback.best_model_path
    compiled = torch.compile(model, backend="eager")
    with torch.compiler.set_stance("force_eager"):
        trainer, _ = fit(10, other=add_weight(nn.Module(), 10.0), ckpt_path=path, module=compiled)
    assert (trainer.global_step, model.weight.item()) == (15, 30)


def test_second_fit_of_one_trainer_is_another_run(fit, model, tmp_path):
    trainer, _ = fit(5, max_epochs=1)
    trainer.fit_loop.max_epochs = 3
    with neighbor(10, add_weight(nn.Module(), 10.0)) as options:
        model.gossip()._options.update(discovery=options["discovery"], sinks=options["sinks"])
        trainer.fit(model, FIVE_BATCHES, ONE_BATCH)
    assert model.scored == [10, 18, 30]
    assert saved_weights(tmp_path) == {"epoch=2-step=15": 30}


def test_trainer_of_the_other_lightning_package_saves_the_last_step(model, tmp_path):
    import pytorch_lightning

    from p2pfl.lightning import GossipCallback

    class Module(pytorch_lightning.LightningModule):
        configure_optimizers = type(model).configure_optimizers

        def training_step(self, batch, index):
            return -self.weight.sum()

    checkpoints = pytorch_lightning.callbacks.ModelCheckpoint(tmp_path, every_n_train_steps=6)
    with neighbor(9, None) as options:
        callbacks = [GossipCallback(**options), checkpoints]
        trainer = pytorch_lightning.Trainer(callbacks=callbacks, max_steps=9, logger=False, accelerator="cpu")
        trainer.fit(add_weight(Module(), -100.0), FIVE_BATCHES)
    assert saved_weights(tmp_path) == {"epoch=1-step=9": 18}


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("repeat", "accumulation", "steps"), [(True, 1, 30), (True, 2, 30), (False, 1, 15)])
def test_small_trainer_keeps_up_with_a_prepared_loop(model, repeat, accumulation, steps):
    import lightning

    from p2pfl.lightning import GossipCallback

    planned = []

    def configure_optimizers():
        planned.append(trainer.estimated_stepping_batches)
        return torch.optim.SGD([model.weight], lr=1)

    model.configure_optimizers = configure_optimizers
    with neighbor(10, epochs=3) as options:
        settings = {"max_epochs": 3, "accumulate_grad_batches": accumulation, "barebones": True}
        trainer = lightning.Trainer(callbacks=[GossipCallback(repeat=repeat, **options)], **settings)
        trainer.fit(model, FIVE_BATCHES, ONE_BATCH)
    assert planned == [trainer.global_step] == [steps]
    assert (model.scored == [20, 40, 60]) == repeat


def fit_beside_longer_loop(model):
    import lightning

    from p2pfl.lightning import GossipCallback

    with neighbor(10, epochs=3) as options:
        lightning.Trainer(callbacks=[GossipCallback(**options)], max_epochs=3, barebones=True).fit(model, FIVE_BATCHES)


def test_one_cycle_of_the_old_length_equals_one_of_the_new_length(model):
    short, long = (torch.optim.lr_scheduler.OneCycleLR(torch.optim.SGD([model.weight]), 1, steps) for steps in (15, 30))

    def compare(*_):
        assert short.get_last_lr() == pytest.approx(long.get_last_lr())
        long.step()

    model.configure_optimizers = lambda: ([short.optimizer], [{"scheduler": short, "interval": "step"}])
    model.on_train_batch_start = compare
    fit_beside_longer_loop(model)
    assert long.last_epoch == 30


def test_weights_that_a_hook_sets_after_the_start_are_averaged_at_once(model, caplog):
    model.configure_optimizers = lambda: torch.optim.SGD([model.weight], 30 / model.trainer.estimated_stepping_batches)
    model.on_fit_start = lambda: model.weight.data.fill_(100)
    fit_beside_longer_loop(model)
    assert model.trained[0] == (100 + 4 * 3) / 2
    assert count_warnings(caplog, "hook") == 1
