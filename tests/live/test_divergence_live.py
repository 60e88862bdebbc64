"""Tests that live peers exclude a diverged model, warn once about its peer, and match simulated peers."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.errors import TrainingError
from p2pfl.events import RoundFinished, RunEvent, ShareRejected, Warned
from p2pfl.live.local import LocalNetwork
from p2pfl.simulation.setup.problem import Problem
from tests.support.event_runs import problem, run, stack_models
from tests.support.messages import naming

BAD_VALUE = 1.25  # marks a row when it appears in the first column


class Fragile(nn.Sequential):
    """A model that multiplies its weights by `factor` whenever it is trained on a marked row."""

    factor = 100.0

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.training and bool((inputs[:, 0] == BAD_VALUE).any()):
            with torch.no_grad():
                for weights in self.parameters():
                    weights *= self.factor
        outputs: torch.Tensor = super().forward(inputs)
        return outputs


def diverging_problem(factor: float, **settings: Any) -> Problem:
    """Return a problem in which peer 2 has one row that makes its model diverge."""

    def fragile() -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(7)
            module = Fragile(nn.Linear(4, 2))
        module.factor = factor
        return module

    setup = problem(fragile, **settings)
    inputs = setup.data.train.inputs.clone()
    inputs[setup.parts[2][3], 0] = BAD_VALUE
    return replace(setup, data=replace(setup.data, train=Examples(inputs, setup.data.train.targets)))


@pytest.mark.system
@pytest.mark.fault(50)
@pytest.mark.parametrize(
    ("algorithm", "factor", "reason"),
    [
        ("gossip", 100.0, "exploded"),
        ("gradient-tracking", 100.0, "exploded"),
        ("gossip", 1e4, "absurd norm"),
        ("push-sum", 1e4, "absurd norm"),
    ],
)
def test_live_and_simulated_peers_exclude_diverged_model_and_warn_once(
    algorithm: str, factor: float, reason: str
) -> None:
    setup = diverging_problem(factor, peers=4, topology="complete", algorithm=algorithm)
    simulated, _ = run(setup)
    events_by_peer: list[list[RunEvent]] = [[] for _ in range(4)]
    keys = ("topology", "rounds", "lr", "batch_size", "algorithm")
    network = LocalNetwork(common_model=False, **{key: getattr(setup.recipe, key) for key in keys})
    for peer in range(4):
        part = setup.examples(peer)
        sink: Callable[[RunEvent], None] = events_by_peer[peer].append
        network.add(f"n{peer}", setup.build(), (part.inputs, part.targets), seat=str(peer), device="cpu", sinks=(sink,))
    results = network.run()
    vectors = [result.vector for result in results.values() if result.vector is not None]
    tolerance = 1e-6 if algorithm == "push-sum" else 0  # the weight of a rejected share is added in another order
    torch.testing.assert_close(torch.stack(vectors), simulated.vectors, rtol=0, atol=tolerance)
    assert simulated.vectors.norm(dim=1).max() < 5
    assert simulated.failures == {"exploded": 3 * setup.recipe.rounds}
    for peer, events in enumerate(events_by_peer):
        [text] = {event.text for event in events if isinstance(event, Warned) and "has diverged" in event.text}
        assert ("this peer" if peer == 2 else "n2") in text
        rejected_rounds = [
            event.round for event in events if isinstance(event, ShareRejected) and event.reason == reason
        ]
        assert rejected_rounds == ([] if peer == 2 else list(range(setup.recipe.rounds)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("secure", [False, True])
def test_diverged_peer_recovers_with_overlap(secure: bool) -> None:
    """The training that overlaps with the exchange produces non-finite weights."""
    setup = diverging_problem(1e30, peers=4, topology="complete", overlap=True)
    settings = {"topology": "complete", "rounds": 4, "batch_size": 5, "lr": 0.1, "common_model": False}
    network = LocalNetwork(overlap=True, secure=secure, **settings)
    events: list[RunEvent] = []
    for peer in range(4):
        part = setup.examples(peer)
        sinks = (events.append,) if peer == 2 else ()
        network.add(f"n{peer}", setup.build(), (part.inputs, part.targets), seat=str(peer), device="cpu", sinks=sinks)
    results = network.run()
    norms = [float(result.vector.norm()) for result in results.values() if result.vector is not None]
    assert len(norms) == 4
    assert max(norms) < 5
    if not secure:  # with secure aggregation, a live peer sends nothing, but a simulated one corrupts the sum
        assert torch.equal(stack_models(results.values()), run(setup)[0].vectors)
    assert [event.steps > 0 for event in events if isinstance(event, RoundFinished)] == [True, False, True, False]


@pytest.mark.slow
def test_nan_loss_raises_training_error_with_overlap() -> None:
    network = LocalNetwork(topology="complete", rounds=4, overlap=True)
    for name, value in (("finite", 1.0), ("invalid", float("nan"))):
        network.add(name, nn.Linear(2, 1), (torch.full((8, 2), value), torch.ones(8, 1)), device="cpu")
    with pytest.raises(TrainingError, match=naming("nan", "round 1")):
        network.run()


class FragileOnce(nn.Linear):
    """A model with a huge loss in a single step, the second step of its second round."""

    steps = 0

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.steps += self.training
        outputs = super().forward(inputs)
        return outputs * 1e4 if self.training and self.steps == 5 else outputs


@pytest.mark.exhaustive
def test_single_bad_step_costs_one_round_with_momentum() -> None:
    network = LocalNetwork(topology="complete", rounds=5, batch_size=10, steps=3)
    events: list[RunEvent] = []
    inputs = torch.arange(80.0).view(20, 4) / 80
    for peer, module_class in enumerate((nn.Linear, nn.Linear, FragileOnce)):
        module = module_class(4, 1)
        with torch.no_grad():
            for weights in module.parameters():
                weights.fill_(0.5)
        network.add(
            f"n{peer}",
            module,
            (inputs, inputs[:, :1]),
            seat=str(peer),
            device="cpu",
            optimizer=lambda weights: torch.optim.SGD(weights, lr=0.01, momentum=0.9),
            sinks=(events.append,),
        )
    network.run()
    assert [event.round for event in events if isinstance(event, ShareRejected)] == [1, 1]


@pytest.mark.exhaustive
def test_peer_with_100_times_more_samples_is_not_rejected() -> None:
    events: list[RunEvent] = []
    network = LocalNetwork(rounds=6, lr=0.01, batch_size=32, topology="complete")
    for name, count in (("few", 20), ("many", 2000)):
        generator = torch.Generator().manual_seed(count)
        inputs = torch.randn(count, 2, generator=generator)
        model = nn.Linear(2, 1)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        targets = inputs @ torch.tensor([[3.0], [-2.0]]) + 5
        network.add(name, model, (inputs, targets), device="cpu", sinks=(events.append,))
    results = network.run()
    assert [event for event in events if isinstance(event, ShareRejected)] == []
    for result in results.values():
        assert result.vector is not None
        assert result.vector.tolist() == pytest.approx([3, -2, 5], abs=0.6)
