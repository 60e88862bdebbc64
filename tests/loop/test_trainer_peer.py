"""Tests the part of `GossipCallback` that needs neither Lightning nor transformers, with a minimal trainer."""

import torch

from p2pfl.loop.trainers.callback import TrainerPeer
from tests.support.loops import Loops, results, start
from tests.support.target_sites import LR, distinct_sites

ACCUMULATION = 2  # batches in one step


class MinimalTrainer(TrainerPeer):
    """Calls the base class in the order in which the hooks of the real trainers do."""

    def fit(self, site, batches, epochs):
        """Train the site, and return the weights that each epoch's validation has seen."""
        peer = self._start(site.model, 1, [site.optimizer])
        length = (peer.choose_length(range(batches), ACCUMULATION, epochs) or batches) // ACCUMULATION
        self._total_steps = length * epochs
        self._follow_training(peer, [site.optimizer], 0, self._total_steps)
        validated = []
        for step in range(1, self._total_steps + 1):
            site.step()
            self._log({"loss": step, "val_loss": 3.0})
            self._advance(step)
            if step % length == 0:
                validated.append(self._validate(lambda: site.weights))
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
