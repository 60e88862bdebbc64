"""Tests the part of `GossipCallback` that needs neither Lightning nor transformers, with a minimal trainer."""

import pytest
import torch

from p2pfl.errors import UsageError
from p2pfl.loop.trainers.callback import TrainerPeer
from tests.support.loops import Loops, results, start
from tests.support.messages import line_mentions, naming
from tests.support.target_sites import LR, distinct_sites

ACCUMULATION = 2  # batches in one step


class MinimalTrainer(TrainerPeer):
    """Calls the base class in the order in which the hooks of the real trainers do."""

    def fit(self, site, batches, epochs, score=lambda weights: weights, stops_after=0):
        """Train the site, and return the score of the weights that each epoch's validation has seen."""
        peer = self._start(site.model, 1, [site.optimizer])
        agreed = peer.choose_length(range(batches), ACCUMULATION, epochs) if self._may_repeat else None
        length = (agreed or batches) // ACCUMULATION
        self._total_steps = length * epochs
        self._follow_training(peer, [site.optimizer], 0, self._total_steps, ACCUMULATION)
        validated = []
        for step in range(1, (stops_after * length or self._total_steps) + 1):
            site.step()
            self._log({"loss": step, "val_loss": 3.0})
            self._advance(step)
            if step % length == 0:
                validated.append(self._validate(lambda: score(site.weights)))
        self._finish()
        return torch.stack(validated)

    def _has_final_weights(self):
        return self._step == self._total_steps


def test_trainers_take_equal_steps_validate_averages_and_end_with_the_common_model():
    loops = Loops(weighting="peers")
    sites = distinct_sites(2)
    trainers = [MinimalTrainer(every=2, **loops.options(site.name)) for site in sites]
    futures = [start(trainers[0].fit, sites[0], 10, 3), start(trainers[1].fit, sites[1], 4, 3)]
    # The averages before the validations are those of steps 4 and 10. The last validation has the common model.
    expected = torch.tensor([[(1 - (1 - LR) ** steps) / 2] * 2 for steps in (4, 10, 15)])
    for site, trainer, validated in zip(sites, trainers, results(*futures), strict=True):
        torch.testing.assert_close(validated, expected)
        assert torch.equal(site.weights, validated[-1])
        rounds = [
            (event.steps, event.train_loss, event.test_loss) for event in trainer.peer.result.history if event.steps
        ]
        assert rounds == [(2, step + 0.5, 3.0) for step in range(1, 15, 2)] + [(1, 15.0, 3.0)]


@pytest.mark.slow
def test_short_training_without_every_averages_after_each_epoch():
    loops = Loops(weighting="peers")
    futures = [start(MinimalTrainer(**loops.options(site.name)).fit, site, 26, 3) for site in distinct_sites(2)]
    expected = torch.tensor([[(1 - (1 - LR) ** steps) / 2] * 2 for steps in (13, 26, 39)])
    for validated in results(*futures):
        torch.testing.assert_close(validated, expected)


@pytest.mark.slow
def test_short_training_that_does_not_repeat_averages_every_ten_steps():
    loops, sites = Loops(), distinct_sites(2)
    trainers = [MinimalTrainer(repeat=False, **loops.options(site.name)) for site in sites]
    results(*(start(trainer.fit, site, 26, 3) for trainer, site in zip(trainers, sites, strict=True)))
    assert [round.steps for round in trainers[0].peer.result.history if round.steps] == [10, 10, 10, 9]


@pytest.mark.system
def test_four_trainers_that_do_not_repeat_validate_the_same_weights():
    loops = Loops(min_peers=4, quorum_wait=0)
    trainers = [(MinimalTrainer(every=2, repeat=False, **loops.options(site.name)), site) for site in distinct_sites(4)]
    validated, *others = results(*(start(trainer.fit, site, 4, 3) for trainer, site in trainers))
    assert all(torch.equal(validated, other) for other in others)
    torch.testing.assert_close(validated[:, 0], torch.tensor([(1 - (1 - LR) ** steps) / 4 for steps in (2, 4, 6)]))


@pytest.mark.system
def test_robust_trainers_with_a_step_limit_warn_of_repeated_rows(caplog):
    loops = Loops(min_peers=4, quorum_wait=0, robust="median", topology="complete")

    def fit(site, batches):
        trainer = TrainerPeer(every=2, **loops.options(site.name))
        trainer._loader = range(batches)
        trainer._follow_training(trainer._start(site.model, 1, [site.optimizer]), [site.optimizer], 0, 6, 1)
        for step in range(1, 7):
            site.step()
            trainer._advance(step)
        trainer._finish()

    results(*(start(fit, site, batches) for site, batches in zip(distinct_sites(4), (30, 20, 3, 20), strict=True)))
    assert line_mentions(caplog.text, "p2pfl site-0", "count alike", "rows of site-2 are", "10 times")


def fit_with_means(epochs, stops_after=0):
    """Start two trainers whose score is the mean of the sites' weights plus their numbers."""
    loops = Loops()
    sites = distinct_sites(2)

    def fit(number):
        trainer = MinimalTrainer(every=2, **loops.options(sites[number].name))
        return trainer.fit(sites[number], 10, epochs, lambda weights: trainer.peer.mean(weights + number), stops_after)

    return sites, [start(fit, 0), start(fit, 1)]


@pytest.mark.slow
def test_last_validation_can_take_a_mean_and_scores_all_steps():
    sites, futures = fit_with_means(epochs=3)
    expected = torch.tensor([[(1 - (1 - LR) ** steps) / 2] * 2 for steps in (4, 10, 15)])
    for site, scores in zip(sites, results(*futures), strict=True):
        torch.testing.assert_close(scores, expected + 0.5)
        torch.testing.assert_close(site.weights, expected[-1])


@pytest.mark.slow
def test_first_mean_in_the_last_validation_names_the_fix():
    for future in fit_with_means(epochs=1)[1]:
        with pytest.raises(UsageError, match=naming("last validation", "before")):
            results(future)


@pytest.mark.slow
def test_trainers_that_stop_together_are_not_reported_as_short(caplog):
    results(*fit_with_means(epochs=100, stops_after=2)[1])
    assert not [message for message in caplog.messages if "ends before" in message]
