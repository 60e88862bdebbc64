"""Tests for `FlatModule`, in which a module and a flat vector share their memory."""

import torch
from torch import nn

from p2pfl.learning.step.flat_module import FlatModule

CPU = torch.device("cpu")


class Counter(nn.Module):
    """Replaces its buffer with a new tensor instead of updating it in place."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.tensor([2.0, 3.0]))
        self.register_buffer("seen", torch.zeros(1))

    def forward(self, inputs):
        self.seen = self.seen + len(inputs)
        return inputs * self.weight


def test_module_and_vector_share_memory():
    flat = FlatModule(nn.Linear(2, 1), CPU, "refuse")
    flat.load(torch.tensor([1.0, 2.0, 3.0]))
    assert flat.module(torch.tensor([10.0, 100.0])).item() == 213.0
    with torch.no_grad():
        flat.module.bias.fill_(7.0)
    assert flat.vector.tolist() == [1.0, 2.0, 7.0]


def test_replaced_buffer_is_reattached_to_vector():
    flat = FlatModule(Counter(), CPU, "mix")
    flat.module(torch.ones(5, 2))
    assert flat.vector.tolist() == [2.0, 3.0, 0.0]
    flat.sync()
    assert flat.vector.tolist() == [2.0, 3.0, 5.0]
    flat.load(torch.tensor([2.0, 3.0, 8.0]))
    assert flat.module.seen.item() == 8.0


def test_frozen_parameters_are_excluded_and_restored_with_values():
    module = nn.Linear(2, 1)
    flat = FlatModule(module, CPU, "refuse")
    flat.load(torch.tensor([1.0, 2.0, 3.0]))
    assert not flat.leave_out_frozen(True)  # nothing is frozen yet
    module.weight.requires_grad_(False)
    assert flat.leave_out_frozen(True)
    assert flat.vector.tolist() == [3.0]
    flat.load(torch.tensor([5.0]))
    assert flat.leave_out_frozen(False)
    assert flat.vector.tolist() == [1.0, 2.0, 5.0]
