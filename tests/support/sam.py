"""Implements sharpness-aware minimization (SAM) with each of the interfaces that public implementations have.

Source: Foret, Kleiner, Mobahi and Neyshabur, "Sharpness-aware minimization for efficiently improving generalization".
"""

from collections.abc import Callable
from typing import Any

import torch


class TwoHalvesSam(torch.optim.Optimizer):
    """The form without `step`. It wraps SGD with momentum, whose state its own `state_dict` omits."""

    def __init__(self, parameters: Any, lr: float = 0.1, rho: float = 0.3) -> None:
        super().__init__(parameters, {"rho": rho})
        self.base_optimizer = torch.optim.SGD(self.param_groups, lr, momentum=0.9)
        self.param_groups = self.base_optimizer.param_groups

    @torch.no_grad()
    def first_step(self) -> None:
        group = self.param_groups[0]
        parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
        norm = torch.stack([parameter.grad.norm() for parameter in parameters]).norm()
        for parameter in parameters:
            self.state[parameter]["start"] = parameter.clone()
            parameter.add_(parameter.grad * group["rho"] / (norm + 1e-12))

    @torch.no_grad()
    def second_step(self) -> None:
        for parameter, state in self.state.items():
            parameter.data = state["start"]  # common, although it detaches the parameter from its storage
        self.base_optimizer.step()


class Sam(TwoHalvesSam):
    """The usual form, which declares its closure as optional, and expects the first gradient to be present."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        assert closure is not None
        self.first_step()
        torch.enable_grad()(closure)()
        self.second_step()


class RequiredClosureSam(Sam):
    def step(self, closure: Callable[[], Any]) -> None:
        super().step(closure)


class SelfContainedSam(Sam):
    """The form that computes both gradients with the closure."""

    def step(self, closure: Any = None) -> Any:
        loss = closure()
        super().step(closure)
        return loss


class FallingBackSam(Sam):
    """The form that acts as its base optimizer if it gets no closure."""

    def step(self, closure: Any = None) -> None:
        if closure is None:
            self.base_optimizer.step()
        else:
            super().step(closure)
