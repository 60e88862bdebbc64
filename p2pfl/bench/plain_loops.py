"""Benchmark baselines that train many peers without p2pfl, in a single-threaded loop over PyTorch modules."""

import time

import torch
from torch import nn

from p2pfl.simulation.setup.problem import Problem


class _BaselineLoop:
    """A baseline that trains one module per peer in sequence and averages each with its two ring neighbors."""

    def __init__(self, problem: Problem) -> None:
        self._modules = [problem.build() for _ in range(problem.peers)]
        self._inputs, self._targets = problem.data.train.batch(torch.arange(len(problem.data.train)))
        self._partitions = [torch.from_numpy(part) for part in problem.parts]
        self._recipe = problem.recipe

    def steps_per_s(self) -> float:
        """Run one round of training and averaging, and return the number of gradient steps per second."""
        start_time = time.perf_counter()
        steps = sum(self._train(peer) for peer in range(len(self._modules)))
        self._mix()
        return steps / (time.perf_counter() - start_time)

    def _train(self, peer: int) -> int:
        """Train one peer's model for one epoch and return the number of gradient steps."""
        raise NotImplementedError

    def _mix(self) -> None:
        old_parameters = [[parameter.detach().clone() for parameter in module.parameters()] for module in self._modules]
        with torch.no_grad():
            for i, module in enumerate(self._modules):
                neighbor_parameters = zip(
                    old_parameters[i - 1], old_parameters[(i + 1) % len(old_parameters)], strict=True
                )
                for parameter, (left, right) in zip(module.parameters(), neighbor_parameters, strict=True):
                    parameter.add_(left).add_(right).mul_(1 / 3)


class PlainLoop(_BaselineLoop):
    """A conventional training loop in which each peer has a `torch.optim.SGD` optimizer and a copy of its samples."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem)
        self._optimizers = [torch.optim.SGD(module.parameters(), lr=self._recipe.lr) for module in self._modules]
        self._peer_data = [(self._inputs[part], self._targets[part]) for part in self._partitions]
        self.steps_per_s()

    def _train(self, peer: int) -> int:
        module = self._modules[peer]
        optimizer = self._optimizers[peer]
        inputs, targets = self._peer_data[peer]
        order = torch.randperm(len(inputs))
        size = self._recipe.batch_size
        starts = range(0, len(order), size)
        for start in starts:
            batch = order[start : start + size]
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(module(inputs[batch]), targets[batch])
            loss.backward()  # type: ignore[no-untyped-call]  # untyped in torch
            optimizer.step()
        return len(starts)


class OptimizedLoop(_BaselineLoop):
    """A hand-optimized training loop, used as the fastest baseline for the simulator.

    All peers share one input tensor, and a peer's samples are gathered once per epoch. The SGD update is written by
    hand to avoid the overhead of `torch.optim`. Gradients are reset to None, so that they are assigned instead of
    accumulated.
    """

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem)
        self.steps_per_s()

    def _train(self, peer: int) -> int:
        module = self._modules[peer]
        part = self._partitions[peer]
        size = self._recipe.batch_size
        order = part[torch.randperm(len(part))]
        parameters = list(module.parameters())
        batches = list(
            zip(torch.split(self._inputs[order], size), torch.split(self._targets[order], size), strict=True)
        )
        for inputs, targets in batches:
            loss = nn.functional.cross_entropy(module(inputs), targets)
            loss.backward()  # type: ignore[no-untyped-call]  # untyped in torch
            with torch.no_grad():
                for parameter in parameters:
                    assert parameter.grad is not None
                    parameter.add_(parameter.grad, alpha=-self._recipe.lr)
                    parameter.grad = None
        return len(batches)
