"""Tests that push-sum conserves mass despite message loss, and that a run that violates conservation is stopped."""

from typing import Any

import pytest
import torch

from p2pfl.graphs.topology import Topology
from p2pfl.protocol.participant import Mix
from p2pfl.simulation.mixing.mass_check import ShareLedger, check_sums_preserved
from p2pfl.simulation.simulate import simulate
from tests.support.event_runs import problem, run
from tests.support.messages import naming

PUSH_SUM: dict[str, Any] = {"algorithm": "push-sum", "topology": "exponential", "rounds": 12, "dtype": "float64"}


def mix(*received: tuple[float, torch.Tensor], round: int = 0, own_weight: float = 0.5) -> Mix:
    return Mix(round, torch.zeros(1), own_weight, received)


def test_ledger_detects_lost_and_double_counted_weight() -> None:
    ledger, sent = ShareLedger(), torch.ones(1)
    ledger.record_share("ann", 0, sent)
    ledger.record_share("bob", 0, torch.ones(1))
    ledger.record_mix("ann", mix())
    assert ledger.unmixed_weight("ann") == 0.5
    ledger.check_conserved("ann", 0.5)
    with pytest.raises(AssertionError, match=(naming("lost weight", "shares of ann", 0.5))):
        ledger.check_conserved("ann", 0.0)
    ledger.record_mix("bob", mix((0.5, sent)))
    ledger.check_conserved("ann", 0.0)
    with pytest.raises(AssertionError, match=(naming("share of ann", "round 0", 1.5, "exceeds 1"))):
        ledger.record_mix("bob", mix((0.5, sent), own_weight=0.0))


def test_sum_check_detects_changed_sum() -> None:
    before = torch.tensor([[1.0, 2.0], [3.0, 4.0]])
    check_sums_preserved(before, before.flip(0))
    with pytest.raises(AssertionError, match=(naming("sum over all peers", "by 0.1"))):
        check_sums_preserved(before, before + torch.tensor([0.0, 0.05]))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "network", [{"loss_rate": 0.3}, {"loss_rate": 0.1, "latency": "exponential:mean=0.05", "step_s": "0.01"}]
)
def test_lost_mass_returns_to_sender(network: dict[str, Any]) -> None:
    final, _ = run(problem(**PUSH_SUM, **network))
    assert sum(final.failures.values())
    mass = float(final.memory["memory/mass"].sum())
    assert 4 < mass < 8.0001  # 8 peers; the remaining mass is in transit when the run ends


@pytest.mark.exhaustive
def test_mass_is_conserved_with_slow_peer() -> None:
    """The other peers are many rounds ahead. The engine itself asserts that no mass is counted twice."""
    slow = {"step_s": "lognormal:median=.01,sigma=2.5", "bandwidth": "lognormal:median=.001,sigma=3"}
    short_timeouts = {"patience": 1.5, "min_deadline_s": 0.05, "max_wait_s": 0.5}
    final, _ = run(problem(algorithm="push-sum", topology="ring", rounds=30, steps=3, seed=0, **slow, **short_timeouts))
    assert final.failures["missing"] > 20


@pytest.mark.exhaustive
def test_late_acknowledgments_do_not_double_count_mass() -> None:
    """The engine itself asserts conservation.

    A peer with many unacknowledged shares receives no more until it acknowledges them.
    """
    late = {"latency": "lognormal:median=.01,sigma=2", "min_deadline_s": 0.02}
    final, _ = run(problem(algorithm="push-sum", topology="exponential", peers=10, rounds=60, **late))
    assert final.failures["late"] > 100


@pytest.mark.exhaustive
def test_peer_with_permanently_low_mass_keeps_its_influence() -> None:
    """One peer is attached to a clique of 30 by a single link. All peers converge to the mean of their optima."""
    links = [(a, b) for a in range(30) for b in range(a)] + [(0, 30)]
    topology = Topology("a clique and one", 31, tuple(links))
    result = simulate(
        data="quadratic:dim=2,noise=0,samples=4",
        peers=31,
        topology=topology,
        algorithm="push-sum",
        rounds=400,
        evaluate_every=400,
        steps=1,
        lr=0.02,
        batch_size=4,
        dtype="float64",
    )
    assert result.summary["mean_model"]["loss"] - result.summary["optimum"] < 1e-4
