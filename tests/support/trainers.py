"""Provides a run whose weights have a closed form, for the tests of the trainers' callbacks.

The model is one weight that starts at 0. Each step adds 1 at the trainer, and 3 at its neighbor. They average after
every 4 steps, so the average after n steps is 2n, and so is the common model of a run with n steps.
"""

from contextlib import contextmanager
from itertools import chain

import torch
from torch import nn

import p2pfl
from tests.support.loops import Loops, results, start
from tests.support.messages import mentions

EVERY = 4


def add_weight(module, value=0.0):
    module.weight = nn.Parameter(torch.tensor([value]))
    return module


@contextmanager
def neighbor(steps, model=None, epochs=0):
    """Run the neighbor, whose weights start the run, and yield the keywords of the trainer's callback.

    With `epochs`, the neighbor prepares a loader with `steps` batches.
    """
    loops = Loops(quorum_wait=0, weighting="peers")
    model = model or add_weight(nn.Module())
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trained, lr=3)

    def train():
        with p2pfl.gossip(model, optimizer, every=EVERY, **loops.options("neighbor")) as peer:
            loaders = [peer.prepare(range(steps))] * epochs if epochs else [range(steps)]
            for _ in chain.from_iterable(loaders):
                trained[0].grad = -torch.ones_like(trained[0])
                optimizer.step()

    running = start(train)
    yield loops.options("trainer", every=EVERY)
    results(running)


def count_warnings(caplog, *facts):
    return sum(mentions(message, "p2pfl trainer", *facts) for message in caplog.messages)
