"""Fits only the last bias of a model, which adapts its outputs to a peer's class frequencies or mean target."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.learning.modules import preserve_rng_state
from p2pfl.learning.step.loss import BatchLoss


def fit_last_bias(
    model: nn.Module,
    examples: Examples,
    batch_loss: BatchLoss,
    prepare: Callable[[Any, Any], tuple[Any, Any]],
    batch_size: int,
    device: torch.device,
) -> None:
    """Fit the model's last bias to the samples in place, with a standard normal prior on its change.

    Args:
        prepare: Converts the inputs and targets of a batch into the arguments of `batch_loss`.
    """
    from scipy.optimize import minimize  # unlike torch.optim, it does not take seconds to load

    bias = [tensor for name, tensor in model.named_parameters() if name.endswith("bias")][-1]
    start = bias.detach().clone()

    def shift_bias(change: Any) -> None:
        bias.detach().copy_(start + start.new_tensor(change).view_as(start))

    def objective(change: Any) -> tuple[float, Any]:
        shift_bias(change)
        total = change @ change / 2
        gradient = change.copy()
        for inputs, targets, size in examples.batches(torch.arange(len(examples)), batch_size):
            loss = batch_loss(*prepare(inputs, targets)) * size
            total += loss.item()
            gradient += torch.autograd.grad(loss, bias)[0].flatten().tolist()
        return total, gradient

    model.eval()
    with preserve_rng_state(device, seed=0):
        best = minimize(objective, [0.0] * bias.numel(), jac=True, method="L-BFGS-B", options={"maxfun": 10})
        shift_bias(best.x)
