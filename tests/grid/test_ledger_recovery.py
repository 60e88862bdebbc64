"""Tests that restoring an older privacy ledger loses no spent budget, because the release log fills the gap."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from p2pfl.budget.account import Account
from p2pfl.budget.ledger import Ledger
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.checks import LoopSettings
from p2pfl.grid.policy.ledger_recovery import recover_releases
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from tests.support.proposals import NOW, SCIENTIST, WEIGHTS, make_gate, proposal, request

POLICY = 'recipes = ["train"]\nwho = ["members"]\nepsilon = 100.0\n'
PROPOSAL = proposal(noise=2.0, steps=20)
PLAN = PrivacyPlan(PrivacySettings(0.0, 1e-5, 1.0, 2.0, "sample"), noise=2.0, rate=0.05, steps=20, rounds=3, units=1000)
NOISY_SETTINGS = LoopSettings(samples=1000, batch=50, noise=2.0, clip=1.0, lr=0.1)


def train(queue: RequestQueue, rounds: int = 3) -> None:
    before, id = torch.linspace(-1, 1, 10), queue.put(request(POLICY, PROPOSAL), WEIGHTS).id
    approved = ApprovedRun(queue, id, PROPOSAL, SCIENTIST, 1000, now=lambda: NOW)
    gate = make_gate(approved, Account(Ledger(), "scans", "me", "run", PLAN))
    for round in range(rounds):
        approved.prepare_release(round, before, before + 0.01, NOISY_SETTINGS)
        gate.record(round, 20, ["bob"])


def test_rounds_missing_from_ledger_are_recovered_once() -> None:
    queue = RequestQueue()
    train(queue)
    original = Ledger()
    assert recover_releases(queue) == 0

    original.path.write_bytes(original.path.read_bytes().splitlines(keepends=True)[0])
    assert Ledger().epsilon("scans", 1e-5) < original.epsilon("scans", 1e-5)
    assert recover_releases(queue) == 2
    assert recover_releases(queue) == 0
    recovered = Ledger()
    assert recovered.epsilon("scans", 1e-5) == original.epsilon("scans", 1e-5)
    assert [release.recipients for release in recovered.releases] == [
        release.recipients for release in original.releases
    ]


@pytest.mark.slow
def test_concurrent_recoveries_count_each_round_once() -> None:
    queue = RequestQueue()
    train(queue)
    original = Ledger()
    original.path.write_bytes(original.path.read_bytes().splitlines(keepends=True)[0])
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(recover_releases, [queue] * 8)) == 2
    assert [release.round for release in Ledger().releases] == [0, 1, 2]
