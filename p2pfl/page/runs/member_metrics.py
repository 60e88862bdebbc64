"""Reads a run's results, a peer's verdict, or a demo's per-member results, privacy results and terms for the page."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from p2pfl.learning.verdict.record import Verdict, conclusion_of
from p2pfl.printable import printable
from p2pfl.telemetry.run_folder.outcome import Outcome, Score, format_score


class _TestMetrics(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metrics of one model on a member's test samples."""

    accuracy: float
    # this and the following fields are for binary tasks; see `learning.inference.binary_metrics`
    cases: int | None = None
    others: int | None = None
    auc: float | None = None
    sensitivity: float | None = None
    specificity: float | None = None


class _CombinedResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The comparison of a member's models on the combined test samples of all members."""

    verdict: str = ""
    tested_on: int = 0


class _MemberResult(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    together: _TestMetrics
    alone: _TestMetrics | None = None  # None if no baselines were trained
    counts: _TestMetrics | None = None  # word-count baseline of the keyboard demo
    personalized: _TestMetrics | None = None
    personalized_verdict: str = ""
    holder: str = ""
    trained_on: int = 0
    tested_on: int = 0
    verdict: str = ""  # "gains", "loses" or "no clear difference"
    everyone: _CombinedResult | None = None


class _AuditResult(msgspec.Struct, frozen=True, omit_defaults=True):
    with_noise: str | None = None
    without_noise: str | None = None


class _AccuracyResult(msgspec.Struct, frozen=True):
    accuracy: float


class _PrivacyResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The privacy budget of a demo with differential privacy, and its results without noise for comparison."""

    epsilon: float
    without_noise: _AccuracyResult
    audit: _AuditResult = _AuditResult()


class _DisplayTerms(msgspec.Struct, frozen=True, omit_defaults=True):
    title: str = ""
    member: str = ""
    example: str = ""
    elsewhere: str = ""
    classes: dict[str, str] = {}


def parse_member_results(summary: Mapping[str, Any], peer_index: Callable[[str], int | None]) -> list[dict[str, Any]]:
    """Return the per-member results of a demo in the format of `RunView.update_run`, or an empty list.

    Args:
        summary: The contents of summary.json, which may be from another machine.
        peer_index: A function that maps a peer name to its index, or to None if the peer is not displayed.
    """
    try:
        members = msgspec.convert(summary.get("members") or [], list[_MemberResult])
    except msgspec.ValidationError:  # written by another version or edited; the rest of the run is still displayed
        return []
    results = []
    for member in members:
        index = peer_index(member.name)
        if index is not None:
            fields = msgspec.to_builtins(member)
            texts = {key: printable(value) for key, value in fields.items() if isinstance(value, str)}
            if member.everyone is not None:
                fields["everyone"]["verdict"] = printable(member.everyone.verdict)
            results.append({**fields, **texts, "peer": index})
    return results


def describe_results(outcome: Outcome, peer_index: Callable[[str], int | None]) -> dict[str, Any]:
    """Return a run's `results`, `own_metric` and, if it has scores, `measure` for `RunView.update_run`."""
    name = "accuracy" if "accuracy" in outcome.scores else "loss"
    model = outcome.model
    results: dict[str, Any] = {"together": _mean_and_worst(outcome.scores.get(name))}
    for baseline in ("alone", "pooled"):
        if score := outcome.baselines.get(baseline, {}).get(name):
            results[baseline] = _mean_and_worst(score)
    if model is not None and (model.accuracies or not outcome.has_last_round_model):
        indices = {peer: peer_index(peer) for peer in model.accuracies}
        results["by_peer"] = {index: model.accuracies[peer] for peer, index in indices.items() if index is not None}
    metadata: dict[str, Any] = {"results": results, "own_metric": ""}
    if name in outcome.scores:
        metadata["measure"] = name
    if (metric := outcome.metric) is not None and metric != name:
        metadata["own_metric"] = f"{printable(metric)} {format_score(metric, outcome.mean(metric))}"
    return metadata


def _mean_and_worst(score: Score | None) -> dict[str, float | None]:
    return {"mean": None, "worst": None} if score is None else msgspec.structs.asdict(score)


def parse_peer_results(summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's `best_round`, `common_model` and `verdict` for `RunView.update_run`. Each may be None."""
    best = summary.get("best")
    results = {"best_round": best.get("round") if isinstance(best, Mapping) else None, "verdict": None}
    outcome = summary.get("common_model")
    results["common_model"] = _describe_final_models(outcome) if isinstance(outcome, Mapping) else None
    with suppress(msgspec.ValidationError, KeyError, StopIteration):  # no verdict, or an edited one
        verdict = msgspec.convert(summary.get("verdict"), Verdict)
        conclusion = conclusion_of(verdict)
        results["verdict"] = {
            "headline": conclusion.headline,
            "details": printable(conclusion.details),
            **{key: printable(getattr(verdict, key) or "") for key in ("sentence", "command", "positive_class")},
            "table": [[printable(cell) for cell in row] for row in verdict.table()],
            "notes": [printable(note) for note in verdict.notes],
        }
    return results


def _describe_final_models(outcome: Mapping[str, Any]) -> str:
    """Return a sentence for the entry `common_model` of a summary, whose text is a phrase if there is one result."""
    text = printable(str(outcome.get("text", "")))
    is_same_everywhere = bool(outcome.get("hash")) and outcome.get("same_at") == outcome.get("members")
    return f"The result is {text}." if outcome.get("agreed") or is_same_everywhere else text


def parse_privacy_results(summary: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a demo's differential privacy results for `RunView.update_run`, or None if it trained without noise."""
    try:
        privacy = msgspec.convert(summary.get("privacy"), _PrivacyResult)
    except msgspec.ValidationError:
        return None
    findings = {key: printable(value) for key, value in msgspec.to_builtins(privacy.audit).items() if value}
    return {"epsilon": privacy.epsilon, "without_noise": privacy.without_noise.accuracy, "rebuilt": findings}


def parse_display_terms(summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return the terms that a demo's page uses for peers, samples and classes, or an empty dict if it has none."""
    try:
        words = msgspec.convert(summary.get("words") or {}, _DisplayTerms)
    except msgspec.ValidationError:
        return {}
    terms: dict[str, Any] = msgspec.to_builtins(words)
    terms = {key: printable(value) if isinstance(value, str) else value for key, value in terms.items()}
    if words.classes:
        terms["classes"] = {printable(label): printable(display_name) for label, display_name in words.classes.items()}
    return terms
