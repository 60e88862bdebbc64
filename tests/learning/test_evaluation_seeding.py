"""Tests that evaluation seeds the global generators only for a loss that may draw from them."""

from functools import wraps

import pytest
import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.learning.step import evaluation
from p2pfl.learning.step.loss import BatchLoss


@wraps(nn.functional.l1_loss)
def noisy_loss(outputs, targets):
    return nn.functional.l1_loss(outputs, targets) + torch.rand(())


def create_evaluator(loss) -> evaluation.Evaluator:
    return evaluation.Evaluator(BatchLoss(nn.Linear(2, 1), loss), Examples(torch.ones(3, 2), torch.ones(3, 1)), 3)


def test_random_loss_gives_the_same_score_every_time() -> None:
    evaluate = create_evaluator(noisy_loss)
    assert evaluate({}).loss == evaluate({}).loss


@pytest.mark.parametrize("loss", [None, nn.functional.l1_loss, nn.L1Loss()], ids=["default", "function", "module"])
def test_loss_of_pytorch_needs_no_seeding(loss, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(evaluation, "preserve_rng_state")
    assert create_evaluator(loss)({}).loss is not None
