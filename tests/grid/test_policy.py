"""Tests for parsing, applying and explaining an owner's policy. Nothing is released unless a rule allows it."""

import math
from datetime import date
from pathlib import Path

import msgspec
import pytest

from p2pfl.errors import UsageError
from p2pfl.grid.policy.decision import Decision, ReleaseHistory, RequestTerms, decide_request
from p2pfl.grid.policy.explanations import explain_epsilon, explain_policy, list_presets
from p2pfl.grid.policy.policy import DatasetPolicy, parse_policy, read_policy
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.grid.policy.terms import releases_known_to
from p2pfl.limits import MIN_OWNERS
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.release_chain import Release, release_spends
from tests.support.messages import mentions, naming
from tests.support.proposals import OTHER, SCIENTIST

TODAY = date(2027, 1, 31)
NO_NOISE_POLICY = DatasetPolicy(recipes=("train", "ab" * 32), who=("members",), noise=False)
NOISE_POLICY = DatasetPolicy(recipes=("train",), who=("members",), epsilon=4.0)
PLAIN_TERMS = RequestTerms(proposer=SCIENTIST, graph="ab" * 32, samples=1000, batch=50, rounds=10, steps=200, clip=1.0)
PRIVATE_TERMS = msgspec.structs.replace(PLAIN_TERMS, noise=1.5)
AGGREGATION_FACT = f"totals over at least {MIN_OWNERS} owners"


def decide(policy: DatasetPolicy, terms: RequestTerms = PLAIN_TERMS, history: ReleaseHistory | None = None) -> Decision:
    return decide_request(policy, terms, history or ReleaseHistory(), TODAY)


class TestPolicyFile:
    def test_empty_policy_denies_requests(self) -> None:
        assert parse_policy("", "empty.toml") == DatasetPolicy()
        assert decide(DatasetPolicy()).verdict == "denied"
        [reason] = decide(DatasetPolicy()).reasons
        assert mentions(reason, "permits no requests")

    @pytest.mark.parametrize(
        ("text", "facts"),
        [
            ("# a\nepsilom = 1.0", ("x.toml, line 2", "'epsilom'", "'epsilon'")),
            ("min-batch = 3", ("'min_batch'",)),
            ("zebra = 3", ("'zebra'", "recipes, who")),
            ('recipes = ["trian"]', ("x.toml, line 1", "recipes", "'trian'", "'train'")),
            ('who = ["member"]', ("who", "'member'", "'members'")),
            ('who = ["alice"]', ("'members'", "peer IDs")),
            ("min_batch = 1", ("x.toml, line 1", "min_batch", ">= 2", "got 1")),
            ('epsilon = "low"', ("epsilon", "`float`", "'low'")),
            ('model = "everybody"', ("model", "'everybody'")),
            ("epsilon 4", ("x.toml", "TOML")),
        ],
    )
    def test_invalid_policy_is_reported_in_one_line_with_hint(self, text: str, facts: tuple[str, ...]) -> None:
        with pytest.raises(UsageError) as raised:
            parse_policy(text, "x.toml")
        assert mentions(raised.value, *facts)
        assert "\n" not in str(raised.value)

    def test_policy_file_may_have_byte_order_mark(self, tmp_path: Path) -> None:
        (tmp_path / "mine.toml").write_text("epsilon = 2.0\n", encoding="utf-16")
        assert read_policy(str(tmp_path / "mine.toml")).epsilon == 2.0

    def test_unknown_preset_error_suggests_closest_name(self) -> None:
        with pytest.raises(UsageError, match=naming("'train-db'", "'train-dp'")):
            read_policy("train-db")


class TestDecision:
    @pytest.mark.parametrize(
        ("preset", "terms", "verdict", "facts"),
        [
            ("locked", PRIVATE_TERMS, "denied", ("permits no requests",)),
            ("research", PRIVATE_TERMS, "approved", ()),
            ("research", PLAIN_TERMS, "denied", ("requires differential privacy",)),
            ("research", RequestTerms(proposer=SCIENTIST, kind="statistics", samples=500, summed=3), "approved", ()),
            (
                "research",
                RequestTerms(proposer=SCIENTIST, kind="statistics", samples=99, summed=3),
                "denied",
                ("minimum of 100",),
            ),
            ("statistics", PRIVATE_TERMS, "denied", ("only statistics",)),
            ("statistics", RequestTerms(proposer=SCIENTIST, kind="statistics", samples=500, summed=3), "approved", ()),
            (
                "statistics",
                RequestTerms(proposer=SCIENTIST, kind="statistics", samples=500, summed=2),
                "denied",
                ("at least 3",),
            ),
            ("train-dp", PRIVATE_TERMS, "approved", ()),
            ("train-dp", PLAIN_TERMS, "denied", ("requires differential privacy",)),
            ("train-clip", PLAIN_TERMS, "queued", ("not name", "proposer")),
            (
                "train-clip",
                RequestTerms(proposer=SCIENTIST, kind="statistics", samples=500),
                "denied",
                ("only training",),
            ),
        ],
    )
    def test_presets_give_expected_verdicts(
        self, preset: str, terms: RequestTerms, verdict: str, facts: tuple[str, ...]
    ) -> None:
        decision = decide(read_policy(preset), terms)
        assert decision.verdict == verdict
        assert mentions("; ".join(decision.reasons), *facts)

    @pytest.mark.parametrize(
        ("change", "facts"),
        [
            ({"batch": 1}, ("batch size of 1", "individual samples")),
            ({"batch": 15, "steps": 670}, ("batch size is 15", "16")),
            ({"samples": 99}, ("100 samples",)),
            ({"rounds": 101}, ("101 rounds", "100")),
            ({"rounds": 0, "steps": 0}, ("not limit the number of rounds",)),
            ({"steps": 3000}, ("10 epochs",)),
            ({"clip": 1.5}, ("norm is 1.5", "1")),
        ],
    )
    def test_request_exceeding_limit_is_denied_with_reason(
        self, change: dict[str, int], facts: tuple[str, ...]
    ) -> None:
        decision = decide(NO_NOISE_POLICY, msgspec.structs.replace(PLAIN_TERMS, **change))
        assert decision.verdict == "denied"
        assert len(decision.reasons) == 1
        assert mentions(decision.reasons[0], *facts)

    def test_denial_lists_all_reasons(self) -> None:
        assert (
            len(decide(NO_NOISE_POLICY, msgspec.structs.replace(PLAIN_TERMS, batch=1, samples=50, clip=2.0)).reasons)
            == 3
        )

    def test_unlisted_proposer_or_suspicious_model_is_queued(self) -> None:
        named = msgspec.structs.replace(NO_NOISE_POLICY, who=(SCIENTIST,))
        assert decide(named).verdict == "approved"
        assert decide(named, msgspec.structs.replace(PLAIN_TERMS, proposer=OTHER)).verdict == "queued"
        warned = msgspec.structs.replace(PLAIN_TERMS, warnings=("a wide dense layer on raw input",))
        assert decide(named, warned) == Decision("queued", warned.warnings)
        assert decide(msgspec.structs.replace(named, others="deny"), warned).verdict == "denied"
        # Noise hides the samples that the model could leak.
        assert decide(named, msgspec.structs.replace(warned, noise=1.5)).verdict == "approved"

    def test_unlisted_graph_without_noise_is_queued(self) -> None:
        """A malicious graph can leak a sample through a single weight, despite clipping and quantization."""
        policy = msgspec.structs.replace(NO_NOISE_POLICY, recipes=("train",))
        assert decide(policy).verdict == "queued"
        assert decide(policy, msgspec.structs.replace(PLAIN_TERMS, noise=1.5)).verdict == "approved"

    def test_strict_policy_requires_other_owners_to_be_listed(self) -> None:
        """A scientist can create any number of fake owners, and knows what they add to a secure sum."""
        with_others = msgspec.structs.replace(PRIVATE_TERMS, others=(OTHER,), summed=3)
        assert decide(NOISE_POLICY, with_others).verdict == "approved"
        for strict in ({"secure": 3}, {"model": "owners"}):
            policy = msgspec.structs.replace(NOISE_POLICY, **strict)
            assert len(reasons := decide(policy, with_others).reasons) == 1
            assert mentions(reasons[0], "not listed", "1 of the 1", "owners")
            named = msgspec.structs.replace(policy, who=("members", OTHER))
            assert decide(named, with_others).verdict == "approved"

    def test_policy_can_allow_single_graph(self) -> None:
        policy = msgspec.structs.replace(NO_NOISE_POLICY, recipes=(PLAIN_TERMS.graph,))
        assert decide(policy).verdict == "approved"
        assert decide(policy, msgspec.structs.replace(PLAIN_TERMS, graph="cd" * 32)).verdict == "queued"

    def test_policy_expires_on_expiry_date(self) -> None:
        assert decide(msgspec.structs.replace(NO_NOISE_POLICY, expires=date(2027, 2, 1))).verdict == "approved"
        assert "ended on 2027-01-31" in decide(msgspec.structs.replace(NO_NOISE_POLICY, expires=TODAY)).reasons[0]

    def test_expiring_policy_queues_requests_while_clock_is_unset(self) -> None:
        expiring = msgspec.structs.replace(NO_NOISE_POLICY, expires=date(2027, 2, 1))
        decision = decide_request(expiring, PLAIN_TERMS, ReleaseHistory(), date(1970, 1, 1))
        assert (decision.verdict, len(decision.reasons)) == ("queued", 1)
        assert mentions(decision.reasons[0], "2027-02-01", "clock", "1970-01-01")
        assert decide_request(NO_NOISE_POLICY, PLAIN_TERMS, ReleaseHistory(), date(1970, 1, 1)).verdict == "approved"

    def test_release_limit_covers_all_runs_of_proposer(self) -> None:
        assert decide(NO_NOISE_POLICY, history=ReleaseHistory(releases=490)).verdict == "approved"
        assert mentions(decide(NO_NOISE_POLICY, history=ReleaseHistory(releases=491)).reasons[0], "9 remain", "500")


class TestEpsilon:
    def test_earlier_runs_count_toward_proposer_budget(self) -> None:
        once = compute_epsilon(PRIVATE_TERMS.spends, 1e-5)
        policy = msgspec.structs.replace(NOISE_POLICY, epsilon=1.2 * once)
        assert decide(policy, PRIVATE_TERMS).verdict == "approved"
        decision = decide(
            policy,
            PRIVATE_TERMS,
            ReleaseHistory(proposer_spends=PRIVATE_TERMS.spends, total_spends=PRIVATE_TERMS.spends),
        )
        assert decision.verdict == "denied"
        assert mentions(
            decision.reasons[0], "proposer", f"epsilon {compute_epsilon(2 * PRIVATE_TERMS.spends, 1e-5):.2f}"
        )
        assert mentions(decision.reasons[0], "lower", f"at most {math.floor(10 * 0.2 * once) / 10:g}")
        twice = ReleaseHistory(proposer_spends=2 * PRIVATE_TERMS.spends, total_spends=PRIVATE_TERMS.spends)
        assert mentions(decide(policy, PRIVATE_TERMS, twice).reasons[0], "exhausted", "owner")

    @pytest.mark.parametrize("other", [Spend(0.8, 1.0, 1), Spend(2.0, 0.05, 400), Spend(30.0, 1.0, 9)])
    def test_composed_epsilon_is_at_most_sum_of_epsilons(self, other: Spend) -> None:
        epsilon_sum = compute_epsilon(PRIVATE_TERMS.spends, 1e-5) + compute_epsilon([other], 1e-5)
        assert compute_epsilon([*PRIVATE_TERMS.spends, other], 1e-5) <= epsilon_sum

    def test_colluding_recipients_are_limited_by_total_budget(self) -> None:
        """A second identity gains nothing: each stays within its own budget, but together they exceed the total."""
        once, twice = (compute_epsilon(n * PRIVATE_TERMS.spends, 1e-5) for n in (1, 2))
        policy = msgspec.structs.replace(NOISE_POLICY, epsilon=1.2 * once)
        history = ReleaseHistory(total_spends=PRIVATE_TERMS.spends, max_total_epsilon=(once + twice) / 2)
        decision = decide(policy, PRIVATE_TERMS, history)
        assert decision.verdict == "denied"
        assert mentions(decision.reasons[0], "combined", f"epsilon {twice:.2f}")

    def test_releases_known_to_several_recipients_count_once(self) -> None:
        fixed = {"data": "x", "peer": "me", "noise": 1.0, "rate": 0.01, "steps": 100, "unit": "sample", "delta": 1e-5}
        rows = [("1", 0, ("a", "b")), ("1", 1, ("a",)), ("2", 0, ("b",)), ("3", 0, ("c",))]
        releases = [
            msgspec.convert({**fixed, "run": run, "round": round_index, "recipients": recipients}, Release)
            for run, round_index, recipients in rows
        ]
        assert releases_known_to(releases, ("a",)) == releases[:2]
        assert releases_known_to(releases, ("a", "b")) == releases[:3]
        union = compute_epsilon(release_spends(releases_known_to(releases, ("a", "b"))), 1e-5)
        assert union == pytest.approx(compute_epsilon([Spend(1.0, 0.01, 300)], 1e-5))


class TestExplanations:
    @pytest.mark.parametrize(
        ("preset", "facts"),
        [
            ("locked", ["All requests are denied"]),
            (
                "statistics",
                ["counts", "means", "histograms", AGGREGATION_FACT, "approved automatically"],
            ),
            (
                "research",
                [
                    "epsilon 8",
                    "delta 1e-05",
                    AGGREGATION_FACT,
                    "do not count toward",
                ],
            ),
            ("train-dp", ["epsilon 8", "delta 1e-05", "who proposed the run receive", "approved automatically"]),
            ("train-clip", ["No noise", "no privacy guarantee", "your decision"]),
        ],
    )
    def test_preset_explanation_contains_key_facts(self, preset: str, facts: list[str]) -> None:
        explanation = " ".join(explain_policy(read_policy(preset)))
        assert [fact for fact in facts if not mentions(explanation, fact)] == []

    def test_every_preset_has_explanation(self) -> None:
        assert all(list(explain_policy(read_policy(name))) for name in PRESETS)

    def test_list_presets_returns_all_with_recommended_first(self) -> None:
        presets = list_presets()
        assert {preset.name for preset in presets} == PRESETS.keys()
        assert [preset.recommended for preset in presets] == [True] + [False] * 6
        assert presets[0].sentences == tuple(explain_policy(read_policy("research")))

    def test_epsilon_is_explained_as_best_attack_accuracy(self) -> None:
        assert "at most 56 of 100" in explain_epsilon(1.0)
        assert "at most 68 of 100" in explain_epsilon(4.0)
        assert "even odds" in explain_epsilon(4.0)
        assert "at most 73 of 100" in explain_epsilon(4.0, 1e-3)
        assert "at most 52 of 100" in explain_epsilon(4.0, spends=[Spend(0.5, 0.05, 1)])
        assert "nearly 100 of 100" in explain_epsilon(100.0)
