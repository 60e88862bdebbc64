"""Tests that only models of an approved run are released, and only after they are clipped, quantized and logged."""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import NamedTuple

import msgspec
import pytest
import torch
from torch import nn

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.budget.log import open_release_log
from p2pfl.budget.model_cost import UnaccountedRun, record_unaccounted_run
from p2pfl.errors import BudgetError
from p2pfl.events import RoundFinished, RunEvent
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.checks import POST_TRAINING_CHECKS, PRE_TRAINING_CHECKS, LoopSettings
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.quantization import quantization_step, quantize
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.grid.policy.release_counts import count_ledger_differences
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.local import LocalNetwork
from p2pfl.live.result import Result
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN
from p2pfl.privacy.release_chain import releases_visible_to
from p2pfl.privacy.secure_random import SecureGenerator
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.vectors.layout import vector_digest
from tests.support.messages import mentions, naming
from tests.support.proposals import NO_NOISE_POLICY, NOW, OTHER, SCIENTIST, WEIGHTS, make_gate, proposal, request

LOOP_SETTINGS = LoopSettings(samples=1000, batch=50, noise=0.0, clip=1.0, lr=0.1)
CHANGED = msgspec.structs.replace(proposal(), graph=b"{ }")
INITIAL_WEIGHTS = torch.linspace(-1, 1, 1000)


def submit_request(policy: str = NO_NOISE_POLICY, proposed: Proposal | None = None) -> str:
    return RequestQueue().put(request(policy, proposed), WEIGHTS).id


class GatedRun(NamedTuple):
    approved: ApprovedRun
    gate: ReleaseGate


def start_run(
    id: str,
    proposed: Proposal | None = None,
    proposer: str = SCIENTIST,
    samples: int = 1000,
    account: Account | None = None,
    now: datetime = NOW,
) -> GatedRun:
    approved = ApprovedRun(RequestQueue(), id, proposed or proposal(), proposer, samples, now=lambda: now)
    return GatedRun(approved, make_gate(approved, account))


def release_round(run: GatedRun, round: int, applied: LoopSettings = LOOP_SETTINGS, sum_size: int = 0) -> torch.Tensor:
    vector = run.approved.prepare_release(round, INITIAL_WEIGHTS, INITIAL_WEIGHTS + 0.01, applied)
    run.gate.record(round, 20, ["bob"], sum_size)
    return vector


class TestRelease:
    def test_each_model_is_logged_before_release(self) -> None:
        gated_run = start_run(submit_request())
        models = [release_round(gated_run, round) for round in range(3)]
        log = open_release_log().entries
        assert [(entry.round, entry.recipients, entry.content) for entry in log] == [
            (round, ("bob",), vector_digest(model)) for round, model in enumerate(models)
        ]
        assert log[0].also == ("ann", "ben", SCIENTIST)  # the proposal's owners and its proposer
        assert log[0].grid == quantization_step(0.1, 1.0, 50, False)

    def test_checks_run_in_fixed_order(self) -> None:
        assert [*PRE_TRAINING_CHECKS, *POST_TRAINING_CHECKS] == [
            "identity",
            "recipe",
            "samples",
            "counts",
            "epsilon",
            "clip and noise",
            "quantization",
            "secure averaging",
        ]


class TestRejection:
    """Each violation is rejected with a specific reason and leaves the release log empty."""

    @pytest.mark.parametrize(
        ("attack", "facts"),
        [
            (lambda id: start_run(id, proposer=OTHER), ("ssssssssssssssss", "oooooooooooooooo")),
            (
                lambda id: start_run(id, msgspec.structs.replace(proposal(), graph=b"{ }")),
                ("graph", "changed"),
            ),
            (lambda id: start_run(id, proposal(lr=9.0)), ("setting", "changed")),
            (lambda id: start_run(id, samples=99), ("99 samples", "100")),
        ],
        ids=["other proposer", "changed graph", "changed setting", "too few samples"],
    )
    def test_mismatch_with_approved_request_is_rejected(
        self, attack: Callable[[str], GatedRun], facts: tuple[str, ...]
    ) -> None:
        gated_run = attack(submit_request())
        assert mentions(gated_run.gate.refusal(), *facts)
        with pytest.raises(BudgetError, match=naming(*facts)):
            release_round(gated_run, 0)
        assert open_release_log().entries == []

    @pytest.mark.parametrize(
        ("applied", "facts"),
        [
            ({"clip": 0.0}, ("norm 0", "1", "approved")),
            ({"clip": 2.0}, ("norm 2", "1", "approved")),
            ({"batch": 1}, ("batch size 1", "1000 samples", "minimum")),
            ({"samples": 20}, ("20 samples", "minimum")),
        ],
    )
    def test_unapproved_clip_norm_batch_size_or_sample_count_is_rejected(
        self, applied: dict[str, float], facts: tuple[str, ...]
    ) -> None:
        loop_settings = LoopSettings(**{**msgspec.to_builtins(LOOP_SETTINGS), **applied})
        with pytest.raises(BudgetError, match=naming(*facts)):
            release_round(start_run(submit_request()), 0, loop_settings)
        assert open_release_log().entries == []

    def test_model_not_prepared_by_gate_is_rejected(self) -> None:
        gated_run = start_run(submit_request())
        release_round(gated_run, 0)
        with pytest.raises(BudgetError, match=naming("not", "gate")):
            gated_run.gate.record(1, 20, ["bob"])

    def test_model_outside_large_enough_secure_sum_is_rejected(self) -> None:
        id = submit_request(
            NO_NOISE_POLICY + "secure = 4", proposed := proposal(secure=True, topology="complete", min_peers=5)
        )
        RequestQueue().approve(id, NOW)  # needed because the policy does not list the other owners
        release_round(start_run(id, proposed), 0, sum_size=4)
        with pytest.raises(BudgetError, match=naming("over 3", "at least 4")):
            release_round(start_run(id, proposed), 1, sum_size=3)
        with pytest.raises(BudgetError, match=naming("unmasked")):
            release_round(start_run(id, proposed), 1)

    def test_approval_cannot_be_reused_for_second_run(self) -> None:
        id = submit_request()
        for round in range(3):
            release_round(start_run(id), round)
        assert RequestQueue().put(request(), WEIGHTS).id == id  # the same request is submitted again
        assert mentions(start_run(id).gate.refusal(), "approval", "one run")

    def test_releases_beyond_approved_count_are_rejected(self) -> None:
        id = submit_request()
        RequestQueue().approve(id, NOW, releases=2)
        release_round(start_run(id), 0)
        release_round(start_run(id), 0)  # the round is repeated after a crash
        with pytest.raises(BudgetError, match=naming("approval", "2 model releases")):
            release_round(start_run(id), 1)

    def test_revoked_or_expired_approval_stops_run(self) -> None:
        id = submit_request()
        gated_run, expired_run = start_run(id), start_run(id, now=NOW + timedelta(days=30))
        release_round(gated_run, 0)
        assert mentions(expired_run.gate.refusal(), "expired")
        RequestQueue().revoke(id)
        assert mentions(gated_run.gate.refusal(), "revoked")
        with pytest.raises(BudgetError, match=naming("revoked")):
            release_round(gated_run, 1)
        with pytest.raises(BudgetError, match=naming("revoked")):
            gated_run.gate.show(1, "newcomer")

    @pytest.mark.parametrize(("audience", "initials"), [("owners", ""), ("proposer", "s"), ("members", "so")])
    def test_final_model_is_released_only_to_policy_audience(self, audience: str, initials: str) -> None:
        gated_run = start_run(submit_request(NO_NOISE_POLICY + f'model = "{audience}"'))
        recipients = []
        for peer in (SCIENTIST, OTHER):
            try:
                gated_run.approved.release_final_model(3, peer)
            except BudgetError:
                continue
            recipients.append(peer[0])
        assert "".join(recipients) == initials
        assert [entry.recipients[0][0] for entry in open_release_log().entries] == recipients


class TestLedger:
    """Runs with noise are also limited by the privacy ledger."""

    POLICY = 'recipes = ["train"]\nwho = ["members"]\nepsilon = 100.0\n'
    PROPOSAL = proposal(noise=2.0, steps=20)
    PLAN = PrivacyPlan(
        PrivacySettings(0.0, 1e-5, 1.0, 2.0, "sample"), noise=2.0, rate=0.05, steps=20, rounds=3, units=1000
    )
    NOISY_SETTINGS = LoopSettings(samples=1000, batch=50, noise=2.0, clip=1.0, lr=0.1)

    def start_with_account(self, policy: str = POLICY) -> GatedRun:
        id = submit_request(policy, self.PROPOSAL)
        return start_run(id, self.PROPOSAL, account=Account(Ledger(), "scans", "me", "run", self.PLAN))

    def test_proposer_is_recorded_as_recipient_of_each_round(self) -> None:
        release_round(self.start_with_account(), 0, self.NOISY_SETTINGS)
        assert Ledger().releases[0].recipients == ("bob", SCIENTIST)
        assert count_ledger_differences(open_release_log().entries, Ledger().releases) == (0, 0)
        assert count_ledger_differences(open_release_log().entries, []) == (1, 0)

    def test_final_model_recipient_is_charged_for_every_round(self) -> None:
        policy = self.POLICY + 'model = "members"'
        gated_run = self.start_with_account(policy)
        for round in range(3):
            release_round(gated_run, round, self.NOISY_SETTINGS)
        start_run(submit_request(policy, self.PROPOSAL), self.PROPOSAL).approved.release_final_model(3, OTHER)
        assert releases_visible_to(Ledger().releases, OTHER)[:3] == Ledger().releases[:3]
        assert Ledger().epsilon("scans", 1e-5) == pytest.approx(compute_epsilon([Spend(2.0, 0.05, 60)], 1e-5))

    def test_only_the_proposer_gets_weights_that_may_lack_noise_once_there_is_a_budget(self) -> None:
        gated_run = self.start_with_account(self.POLICY + 'model = "members"')
        record_unaccounted_run(UnaccountedRun("plain", "scans"))
        release_round(gated_run, 0, self.NOISY_SETTINGS)
        set_limit("scans", Limit())
        gated_run.approved.release_final_model(1, SCIENTIST, UNKNOWN_ORIGIN)
        with pytest.raises(BudgetError, match=naming("scans", "without noise")):
            gated_run.approved.release_final_model(1, OTHER, UNKNOWN_ORIGIN)

    def test_exhausted_dataset_budget_stops_run(self) -> None:
        gated_run = self.start_with_account()
        release_round(gated_run, 0, self.NOISY_SETTINGS)
        set_limit("scans", Limit(epsilon=0.1))
        assert mentions(gated_run.gate.refusal(), "privacy budget", "scans", "exhausted")
        with pytest.raises(BudgetError, match=naming("privacy budget", "scans", "exhausted")):
            release_round(gated_run, 1, self.NOISY_SETTINGS)
        assert len(open_release_log().entries) == len(Ledger().releases) == 1

    def test_less_noise_than_approved_is_rejected(self) -> None:
        for noise in (0.0, 1.9):
            loop_settings = LoopSettings(samples=1000, batch=50, noise=noise, clip=1.0, lr=0.1)
            with pytest.raises(BudgetError, match=naming(f"noise multiplier was {noise:g}", "approved value is 2")):
                release_round(self.start_with_account(), 0, loop_settings)

    def test_noise_without_privacy_account_is_rejected(self) -> None:
        assert (
            "no privacy account" in start_run(submit_request(self.POLICY, self.PROPOSAL), self.PROPOSAL).gate.refusal()
        )

    def test_concurrent_runs_draw_on_same_recipient_budget(self) -> None:
        single_run_epsilon = compute_epsilon([Spend(2.0, 0.05, 20)], 1e-5)
        policy = self.POLICY.replace("100.0", f"{1.2 * single_run_epsilon}")
        runs = []
        # Earlier releases approved each request without regard to the other.
        requests = [request(policy, proposal(index, noise=2.0, steps=20, rounds=1)) for index in range(2)]
        for index, approved in enumerate(requests):
            account = Account(Ledger(), "scans", "me", f"run {index}", self.PLAN)
            runs.append(start_run(RequestQueue().put(approved, WEIGHTS).id, approved.proposal, account=account))
        assert [gated_run.gate.refusal() for gated_run in runs] == ["", ""]
        release_round(runs[0], 0, self.NOISY_SETTINGS)
        assert mentions(runs[1].gate.refusal(), "proposer", "exceed", "epsilon")
        assert runs[1].gate.withholds("bob")
        assert not runs[1].gate.withholds("carol")


class TestQuantization:
    def test_quantized_update_is_unbiased_multiple_of_step(self) -> None:
        step = quantization_step(0.1, 1.0, 50, False)
        assert step == 2**-9
        change = torch.full((100_000,), 0.3 * step)
        before = torch.zeros(100_000)
        quantized = quantize(before, before + change, step, SecureGenerator(bytes(32)))
        assert set((quantized / step).tolist()) == {0.0, 1.0}
        assert float(quantized.mean()) == pytest.approx(0.3 * step, rel=0.02)

    def test_quantization_removes_data_hidden_in_low_bits(self) -> None:
        """An image hidden below the precision that training needs is readable before quantization, but not after."""
        step = quantization_step(0.1, 1.0, 50, False)
        image = torch.rand(100_000, generator=torch.Generator().manual_seed(0))
        learned = torch.round(torch.linspace(-9, 9, 100_000)) * step
        with_image = learned + 1e-3 * step * image
        quantized = quantize(torch.zeros(100_000), with_image, step, SecureGenerator(bytes(32))) - learned
        correlation_after = float(torch.corrcoef(torch.stack([image, quantized]))[0, 1])
        correlation_before = float(torch.corrcoef(torch.stack([image, (with_image - learned)]))[0, 1])
        assert abs(correlation_after) < 0.03
        assert correlation_before > 0.99  # the image was recoverable before quantization

    def test_adaptive_optimizer_step_is_derived_from_learning_rate(self) -> None:
        assert quantization_step(0.001, 1.0, 50, True) == 2**-10


DATA = torch.randn(200, 4, generator=torch.Generator().manual_seed(0)), torch.arange(200) % 3


def train_two_peers(proposed: Proposal, gated_run: GatedRun, sink: Callable[[RunEvent], None]) -> dict[str, Result]:
    """Run two peers with the live peer code. The models of the peer "owner" pass through the release gate."""

    def build_learner(recipe: NetworkRecipe) -> TorchLearner:
        privacy = recipe.privacy or PrivacySettings(0.0, 1e-5, recipe.clip, 0.0, "sample")
        torch_learner = TorchLearner(
            nn.Linear(4, 3),
            DATA,
            leaving=lambda round, before, after: gated_run.approved.prepare_release(round, before, after, applied),
            **{**recipe.learner_kwargs, "privacy": privacy},  # type: ignore[arg-type]  # merged TypedDict
        )
        assert torch_learner.plan is not None
        applied = LoopSettings(
            torch_learner.plan.units, recipe.batch_size, torch_learner.plan.noise, privacy.clip, recipe.lr
        )
        return torch_learner

    network = LocalNetwork(**proposed.settings)
    network.add("owner", build_learner, DATA, gate=gated_run.approved, dataset="scans", sinks=(sink,))
    network.add("other", nn.Linear(4, 3), DATA)
    return network.run()


@pytest.mark.slow
def test_revoking_owner_leaves_run_while_others_continue() -> None:
    proposed = proposal(rounds=6, steps=2)
    id = submit_request(NO_NOISE_POLICY, proposed)
    messages: list[str] = []

    def revoke_after_two_rounds(event: RunEvent) -> None:
        messages.append(getattr(event, "text", ""))
        if isinstance(event, RoundFinished) and event.round == 1:
            RequestQueue().revoke(id)

    results = train_two_peers(proposed, start_run(id, proposed, samples=200), revoke_after_two_rounds)
    updates = [entry for entry in open_release_log().entries if entry.what == "update"]
    assert [entry.round for entry in updates] == [0, 1]
    assert len(updates[0].recipients) == 1
    assert any(mentions(text, "revoked") for text in messages)
    assert (results["owner"].round, results["other"].round) == (2, 6)


@pytest.mark.exhaustive
def test_release_log_matches_ledger_in_run_with_noise() -> None:
    proposed = proposal(rounds=2, steps=2, epsilon=8.0)
    gated_run = start_run(submit_request(TestLedger.POLICY, proposed), proposed, samples=200)
    assert train_two_peers(proposed, gated_run, lambda event: None)["owner"].round == 2
    assert [entry.round for entry in open_release_log().entries if entry.what == "update"] == [0, 1]
    assert count_ledger_differences(open_release_log().entries, Ledger().releases_for("scans")) == (0, 0)
    assert 0 < Ledger().epsilon("scans", 1e-5) <= 8.0
