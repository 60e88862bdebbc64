"""Tests for parsing per-member results, privacy results and display terms from a demo's summary."""

import pytest

from p2pfl.page.runs.member_metrics import (
    parse_display_terms,
    parse_member_results,
    parse_peer_results,
    parse_privacy_results,
)
from tests.support.page_runs import peer_verdict

METRICS = {"accuracy": 0.8, "auc": 0.9, "sensitivity": None, "specificity": 1.0, "cases": 0, "others": 5}
MEMBER = {
    "name": "va-long-beach",
    "holder": "VA Long Beach\u202e",
    "trained_on": 150,
    "tested_on": 5,
    "alone": {"accuracy": 0.6},
    "together": METRICS,
    "verdict": "gains",
    "everyone": {"tested_on": 9, "verdict": "loses", "together": METRICS},
    "later": "a field of a newer version",
}


def test_members_are_identified_by_peer_index() -> None:
    summary = {"members": [{**MEMBER, "name": "gone"}, MEMBER]}
    (member,) = parse_member_results(summary, {"va-long-beach": 3}.get)
    assert member == {
        "peer": 3,
        "name": "va-long-beach",
        "holder": "VA Long Beach",
        "trained_on": 150,
        "tested_on": 5,
        "alone": {"accuracy": 0.6},
        "together": {"accuracy": 0.8, "auc": 0.9, "specificity": 1.0, "cases": 0, "others": 5},
        "verdict": "gains",
        "everyone": {"tested_on": 9, "verdict": "loses"},
    }


@pytest.mark.parametrize("members", [None, "all", [1], [{"name": "ann"}], [{**MEMBER, "tested_on": "many"}]])
def test_invalid_members_are_ignored(members: object) -> None:
    assert parse_member_results({"members": members}, lambda name: 0) == []


def test_privacy_results_are_parsed_if_present() -> None:
    audit = {"with_noise": None, "without_noise": "rows can be rebuilt\u202e"}
    privacy = {"epsilon": 4.0, "delta": 1e-5, "without_noise": {**METRICS, "cases": 2.5}, "audit": audit}
    expected = {"epsilon": 4.0, "without_noise": 0.8, "rebuilt": {"without_noise": "rows can be rebuilt"}}
    assert parse_privacy_results({"privacy": privacy}) == expected
    assert parse_privacy_results({}) is None
    assert parse_privacy_results({"privacy": None}) is None


def test_display_terms_are_strings_without_bidi_controls() -> None:
    words = {"title": "Four\u202e hospitals", "member": "hospital", "classes": {"yes": "ill\u202e"}}
    assert parse_display_terms({"words": words}) == {
        "title": "Four hospitals",
        "member": "hospital",
        "classes": {"yes": "ill"},
    }
    assert parse_display_terms({}) == {}
    assert parse_display_terms({"words": {"title": 5}}) == {}


def test_verdict_is_formatted_as_printable_text() -> None:
    results = parse_peer_results({"verdict": peer_verdict(command="p2pfl evaluate\u202e"), "best": {"round": 7}})
    verdict = results["verdict"]
    assert (results["best_round"], verdict["command"], verdict["positive_class"]) == (7, "p2pfl evaluate", "cancer")
    assert [row[:2] for row in verdict["table"][1:]] == [
        ["together", "0.910"],
        ["alone", "0.840"],
        ["trivial", "0.500"],
    ]


@pytest.mark.parametrize("verdict", [None, "good", peer_verdict(scores={})], ids=["none", "text", "no scores"])
def test_missing_or_edited_verdict_is_omitted(verdict: object) -> None:
    results = parse_peer_results({"verdict": verdict, "best": 3, "common_model": 3})
    assert results == {"best_round": None, "common_model": None, "verdict": None}


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        ({"agreed": True, "hash": "3f", "same_at": 2, "members": 3}, "The result is TEXT."),
        ({"agreed": False, "hash": "3f", "same_at": 3, "members": 3}, "The result is TEXT."),
        ({"agreed": False, "hash": "3f", "same_at": 2, "members": 3}, "TEXT"),
        ({"agreed": False, "hash": "", "same_at": 1, "members": 1}, "TEXT"),
    ],
)
def test_only_agreed_or_identical_models_are_called_the_result(outcome: dict, expected: str) -> None:
    assert parse_peer_results({"common_model": {**outcome, "text": "TEXT"}})["common_model"] == expected
