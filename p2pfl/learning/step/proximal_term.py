"""Defines FedProx's proximal term as a part of the training loss."""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import nn

from p2pfl.averaging.shares.shared_tensors import is_shared


@dataclass(frozen=True)
class ProximalTerm:
    """The term (weight / 2) ‖x − x₀‖² over the trainable parameters that match the pattern `share`.

    Source: Li et al., "Federated optimization in heterogeneous networks", 2020, section 3.2.
    """

    weight: float
    share: str = ""

    def around(self, model: nn.Module) -> Callable[[], torch.Tensor]:
        """Return a function that computes the term, with the model's current parameters as x₀."""
        pairs = [
            (parameter, parameter.detach().clone())
            for name, parameter in model.named_parameters()
            if parameter.requires_grad and is_shared(name, self.share)
        ]

        def compute() -> torch.Tensor:
            squares = ((parameter - start).square().sum() for parameter, start in pairs)
            return self.weight / 2 * sum(squares, torch.zeros(()))

        return compute
