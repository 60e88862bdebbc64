"""Tests for training until convergence and for rollback, in one learner, in live peers and in simulations."""

import asyncio

import pytest
import torch

import p2pfl
from p2pfl.budget.log import open_release_log
from p2pfl.data.examples import Examples
from p2pfl.errors import TrainingError, UsageError
from p2pfl.events import RoundFinished, Told
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.converged import MovingAverage, reported_loss, train_alone
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.optimization.stopping import StoppingRule, reporting_seats
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.toml import read_recipe
from tests.support.linear_learners import never_stop


def regression(rows=120, seed=0):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(rows, 3, generator=generator)
    return inputs, inputs.sum(1, keepdim=True) + 0.3 * torch.randn(rows, 1, generator=generator)


def test_moving_average_forgets_early_models_quickly_and_returns_copies() -> None:
    average = MovingAverage()
    results = [average.update(torch.tensor([value])) for value in (8.0, 0.0, 0.0)]
    assert torch.cat(results).tolist() == pytest.approx([8.0, 2.0, 0.8])


def test_training_alone_keeps_the_round_that_validates_best() -> None:
    """Each round halves the weight's distance to 1, so its moving average is 1/2, 11/16, 4/5, …"""
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    learner = TorchLearner(model, (torch.ones(4, 1), torch.ones(4, 1)), lr=0.25, steps=1)
    learner.validation_examples = Examples(torch.ones(4, 1), torch.full((4, 1), 0.7))
    rounds = []
    train_alone(learner, NetworkRecipe(rounds=20, stop_after=2), 20, never_stop, rounds.append)
    assert (rounds, model.weight.item()) == ([1, 2, 3, 4], pytest.approx(11 / 16))


@pytest.mark.parametrize(("privacy", "loss"), [(None, 5.0), (PrivacySettings(0.0, 1e-5, 1.0, 1.0, "sample"), None)])
def test_learner_with_differential_privacy_reports_no_validation_loss(privacy, loss) -> None:
    learner = TorchLearner(torch.nn.Linear(3, 1), regression(), privacy=privacy, rounds=1)
    learner.validation_examples = Examples(*regression(rows=10))
    assert reported_loss(learner, Evaluation(metrics={"validation_loss": 0.5})) == loss


def test_learner_repeats_a_diverging_round_with_a_lower_learning_rate() -> None:
    def learner(rollback):
        return TorchLearner(
            torch.nn.Linear(3, 1), regression(), regression(seed=1), lr=300, steps=30, rollback=rollback
        )

    with pytest.raises(TrainingError, match="--model auto"):
        learner(False).train(0, None, never_stop)
    recovering = learner(True)
    assert [recovering.train(round, None, never_stop).lowered_lr for round in (0, 1)] == [pytest.approx(0.3), None]
    assert recovering.evaluate().loss < 0.2


def test_learner_returns_to_its_last_good_model_if_the_average_is_ruined() -> None:
    learner = TorchLearner(torch.nn.Linear(3, 1), regression(), regression(seed=1), steps=30, rollback=True)
    learner.train(0, None, never_stop)
    learner.load(torch.full((4,), 1e30))
    assert learner.train(1, None, never_stop).lowered_lr == 0.1
    assert learner.evaluate().loss < 0.2


def test_class_weights_apply_to_the_validation_loss_but_not_to_the_test_loss() -> None:
    data = Examples(torch.zeros(4, 3), torch.tensor([0, 0, 0, 1]))
    learner = TorchLearner(torch.nn.Linear(3, 2, bias=False), data, data, class_weight="1=5")
    assert learner.validate(data).loss == pytest.approx(2 * learner.evaluate().loss)


@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_simulation_recovers_converges_and_saves_the_best_round(engine, tmp_path) -> None:
    data = {"train": regression(), "test": regression(seed=1), "model": "logistic", "peers": 3, "engine": engine}
    run = p2pfl.simulate(**data, rounds="auto", stop_after=3, lr=300.0, steps=5, out=tmp_path)
    summary = run.summary
    assert (summary["converged"], summary["stopped"], summary["ended_early"]) == (True, False, None)
    assert summary["rounds"] == summary["best"]["round"] + 3 + 1
    assert any("diverged in round 1" in text for text in summary["warnings"])
    inputs, targets = data["test"]
    losses = [torch.nn.functional.mse_loss(run.model(peer)(inputs), targets).item() for peer in range(3)]
    assert summary["loss"]["worst"] == pytest.approx(max(losses), rel=1e-5)
    assert max(losses) < 0.2
    with pytest.raises(UsageError, match="converged"):
        p2pfl.simulate(**data, out=tmp_path, resume=True)


@pytest.mark.slow
def test_large_simulation_stops_by_the_losses_of_the_reporting_seats(monkeypatch) -> None:
    reporters = []
    monkeypatch.setattr(StoppingRule, "_improves", lambda rule, losses: reporters.append(set(map(str, losses))))
    p2pfl.simulate(train=regression(rows=1500), model="logistic", peers=15, rounds=1, stop_after=1, steps=1)
    assert reporters == [reporting_seats([str(seat) for seat in range(15)])]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("engine", ["matrix", "event"])
@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_common_model_weighted_by_examples_predicts_the_mean_of_all_rows(topology, engine) -> None:
    sites = [
        (torch.zeros(rows, 1), torch.full((rows, 1), y)) for rows, y in [(90, 0.0), (5, 8.0), (3, 10.0), (2, 15.0)]
    ]
    training = {"model": lambda: torch.nn.Linear(1, 1), "loss": torch.nn.MSELoss(), "lr": 0.4, "steps": 3, "rounds": 3}
    run = p2pfl.simulate(
        clients=sites, topology=topology, engine=engine, weighting="examples", common_model=True, **training
    )
    assert [run.model(peer).bias.item() for peer in range(4)] == pytest.approx([1.0] * 4, abs=1e-3)


@pytest.mark.exhaustive
def test_common_model_gives_skewed_ring_the_accuracy_of_its_mean_model() -> None:
    settings = {"data": "mnist10k", "model": "logistic", "peers": 64, "topology": "ring", "alpha": 0.1, "rounds": 10}
    plain, common = (p2pfl.simulate(**settings, common_model=is_on) for is_on in (False, True))
    test = p2pfl.load_data("mnist10k").test

    def accuracy(model) -> float:
        return (model(test.inputs / 255).argmax(1) == test.targets).float().mean().item()

    mean_model = plain.model(0)
    states = [plain.model(peer).state_dict() for peer in range(64)]
    mean_model.load_state_dict({name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]})
    expected = accuracy(mean_model)
    assert plain.summary["accuracy"]["mean"] < expected - 0.1
    assert [accuracy(common.model(peer)) for peer in range(64)] == pytest.approx([expected] * 64, abs=1e-6)
    assert common.summary["accuracy"]["worst"] == pytest.approx(expected, abs=1e-6)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("algorithm", ["gossip", "alone"])
def test_resumed_simulation_keeps_a_best_round_from_before_the_stop(algorithm, tmp_path) -> None:
    settings = {"train": regression(), "test": regression(seed=1), "model": "logistic", "peers": 2, "lr": 0.3}
    settings |= {"rounds": 50, "stop_after": 4, "algorithm": algorithm}
    whole, rounds = p2pfl.simulate(**settings), []
    last = whole.summary["rounds"] - 3
    p2pfl.simulate(**settings, out=tmp_path, progress=rounds.append, stopped=lambda: len(rounds) >= last - 1)
    resumed = p2pfl.simulate(**settings, out=tmp_path, resume=True)
    assert resumed.record.first_round == last > whole.summary["best"]["round"]
    assert resumed.summary["rounds"] == whole.summary["rounds"]
    assert resumed.summary["best"] == pytest.approx(whole.summary["best"])
    assert torch.equal(resumed.vectors, whole.vectors)


@pytest.mark.slow
def test_resumed_peer_keeps_a_best_round_from_before_the_stop(tmp_path) -> None:
    def run(out, stop_at=None, resume=False):
        def stop(event):
            if isinstance(event, RoundFinished) and event.round + 1 == stop_at:
                asyncio.get_running_loop().call_soon(peer.stop)

        network = p2pfl.LocalNetwork(sinks=(stop,), rounds=50, stop_after=4, lr=0.3)
        peer = network.add("a", "logistic", regression(), regression(seed=1), out=out, resume=resume)
        return network.run()["a"]

    whole = run(None)
    assert run(tmp_path, stop_at=whole.best.round + 2).round < whole.round
    resumed = run(tmp_path, resume=True)
    assert (resumed.round, resumed.best) == (whole.round, whole.best)
    assert torch.equal(resumed.vector, whole.vector)


@pytest.mark.exhaustive
def test_simulated_auto_run_repeats_from_its_recipe_file(tmp_path) -> None:
    data = {"train": regression(), "test": regression(seed=1)}
    first = p2pfl.simulate(**data, model="auto", peers=2, rounds=2, steps=2, out=tmp_path)
    recipe = read_recipe(tmp_path / "recipe.toml")
    assert recipe.model.startswith("tabm")
    assert torch.equal(p2pfl.simulate(recipe, **data).vectors, first.vectors)


@pytest.mark.system
def test_live_peers_adopt_auto_keep_the_best_model_and_log_their_losses(tmp_path) -> None:
    told = []
    network = p2pfl.LocalNetwork(sinks=(lambda event: isinstance(event, Told) and told.append(event.text),))
    train, test = regression(), regression(seed=1)
    network.add("a", "auto", train, test, stop_after=2, lr=0.05, out=tmp_path, gate=lambda account: account)
    network.add("b", "auto", regression(seed=2), test)
    first, second = network.run().values()
    assert (first.converged, first.round, first.best.round) == (True, first.best.round + 3, second.best.round)
    assert first.settings["model"].startswith("tabm")
    assert sum("tabm" in text and "lr 0.05" in text for text in told) == 2
    saved = p2pfl.load_model(first.file)
    assert torch.nn.functional.mse_loss(saved(test[0]), test[1]).item() == pytest.approx(first.loss, rel=1e-5)
    assert [entry.what for entry in open_release_log().entries].count("validation") == 1
    assert p2pfl.Peer(
        "a", "auto", train, network="local", out=tmp_path, resume=True, insecure=True
    ).completed_model_path(None)


def test_drop_last_skips_the_incomplete_batch() -> None:
    model, sizes = torch.nn.Linear(3, 1), []
    learner = TorchLearner(model, regression(rows=9), batch_size=4, steps=4, drop_last=True)
    model.register_forward_hook(lambda _, inputs, outputs: sizes.append(len(outputs)))
    learner.train(0, None, never_stop)
    assert sizes == [4, 4, 4, 4]
