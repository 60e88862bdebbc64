"""Infers from a sample's loss whether the sample was in the training set (membership inference)."""

from dataclasses import dataclass

import torch
from torch import nn

from p2pfl.learning.dp.dp_sgd import make_per_sample_loss
from p2pfl.learning.learner import Loss

FALSE_POSITIVE_RATE = 0.01  # target of the false positive rate at which the true positive rate is reported
_BATCH_SIZE = 1000


@dataclass(frozen=True)
class MembershipInferenceScores:
    """The success metrics of a membership inference attack. Random guessing has an AUC of 0.5."""

    auc: float  # probability that a training sample has a lower loss than a held-out sample
    tpr: float  # fraction of training samples detected at a false positive rate of `fpr`
    fpr: float = FALSE_POSITIVE_RATE  # expected rate on new samples, which few held-out samples put above the target


def membership_inference_attack(train_losses: torch.Tensor, held_out_losses: torch.Tensor) -> MembershipInferenceScores:
    """Evaluate a membership inference attack that separates training from held-out samples by a loss threshold.

    The arguments are the per-sample losses of the two sets, with shapes [n] and [m].

    Source: Yeom et al., "Privacy risk in machine learning", CSF 2018, section 3; for the low false positive rate:
    Carlini et al., "Membership inference attacks from first principles", S&P 2022, section 3.
    """
    held_out_losses = held_out_losses.sort().values
    num_below, num_at_most = (torch.searchsorted(held_out_losses, train_losses, right=right) for right in (False, True))
    auc = 1 - (num_below + num_at_most).double().mean() / (2 * len(held_out_losses))  # ties count as one half
    rank = int(FALSE_POSITIVE_RATE * len(held_out_losses))
    tpr = (train_losses < held_out_losses[rank]).double().mean()
    return MembershipInferenceScores(float(auc), float(tpr), (rank + 1) / (len(held_out_losses) + 1))


def sample_losses(model: nn.Module, loss: Loss | None, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the loss of each sample, with shape [n], computed with the model in evaluation mode."""
    model.eval()
    per_sample_loss = make_per_sample_loss(loss)
    with torch.inference_mode():
        batches = zip(torch.split(inputs, _BATCH_SIZE), torch.split(targets, _BATCH_SIZE), strict=True)
        return torch.cat(
            [per_sample_loss(model(batch_inputs), batch_targets) for batch_inputs, batch_targets in batches]
        )
