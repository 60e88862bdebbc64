"""Trains four small peers in plain PyTorch and averages them by hand, as a reference for live and simulated runs."""

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

NAMES = "abcd"
SIZES = torch.tensor([4.0, 6.0, 10.0, 20.0])  # every batch has all rows of its peer, so their order has no effect
ROUNDS = 3
STEPS = 2
LR = 0.1
RING = torch.tensor([[1, 1, 0, 1], [1, 1, 1, 0], [0, 1, 1, 1], [1, 0, 1, 1]]) / 3
STAR = torch.tensor([[1, 1, 1, 1], [1, 3, 0, 0], [1, 0, 3, 0], [1, 0, 0, 3]]) / 4
COMPLETE = torch.full((4, 4), 1 / 4)


def make_rows(seed, count):
    draws = torch.Generator().manual_seed(seed)
    return torch.randn(count, 3, generator=draws), torch.randint(2, (count,), generator=draws)


def make_model(seed):
    model = nn.Linear(3, 2)
    vector_to_parameters(torch.randn(8, generator=torch.Generator().manual_seed(seed)), model.parameters())
    return model


TRAIN = [make_rows(seat, int(size)) for seat, size in enumerate(SIZES)]
TEST = make_rows(9, 25)


def train_by_hand(mix, optimizer=torch.optim.SGD, rates=(LR,) * ROUNDS):
    """Return the weights [peers, size] of loops that start from the first peer's. `mix` maps trained to new weights."""
    models = [make_model(0) for _ in NAMES]
    optimizers = [optimizer(model.parameters(), lr=LR) for model in models]
    for rate in rates:
        for model, own_optimizer, (inputs, targets) in zip(models, optimizers, TRAIN, strict=True):
            own_optimizer.param_groups[0]["lr"] = rate
            for _ in range(STEPS):
                own_optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs), targets).backward()
                own_optimizer.step()
        for model, row in zip(models, mix(stack_weights(models)), strict=True):
            vector_to_parameters(row.clone(), model.parameters())
    return stack_weights(models)


def stack_weights(models):
    return torch.stack([parameters_to_vector(model.parameters()).detach() for model in models])


def score(model):
    """Return the accuracy and the loss of a model on the test rows."""
    inputs, targets = TEST
    outputs = model(inputs)
    return (outputs.argmax(1) == targets).float().mean().item(), nn.functional.cross_entropy(outputs, targets).item()
