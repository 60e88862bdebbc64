"""Assesses the privacy risk of a training request, and describes how much of the owner's budgets it uses."""

from collections.abc import Sequence
from typing import Literal, TypeAlias

import msgspec

from p2pfl.grid.policy.budgets import BudgetUsage
from p2pfl.grid.policy.decision import RequestTerms
from p2pfl.grid.policy.explanations import format_accuracy_bound, protection_strength
from p2pfl.privacy.accounting import Spend, max_attack_accuracy

ProtectionLevel: TypeAlias = Literal["good", "fair", "poor"]
SampleNoun: TypeAlias = Literal["row", "picture", "sample"]  # the word for one sample in messages

_LEVELS: dict[str, ProtectionLevel] = {
    "strong": "good",
    "fair": "fair",
}  # keyed by `protection_strength`; the rest are "poor"


class RiskAssessment(msgspec.Struct, frozen=True):
    """The privacy risk rating of a training request, with a short title and an explanation."""

    level: ProtectionLevel
    title: str
    text: str


class BudgetBar(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of one budget before and after a training request, as values for a progress bar and as text."""

    title: str
    text: str
    before: float
    after: float
    allowed: float


def assess_risk(
    terms: RequestTerms, budgets: Sequence[BudgetUsage], proposer_name: str, sample_noun: SampleNoun
) -> RiskAssessment:
    """Rate how well individual samples would be protected if a training request were approved.

    Args:
        budgets: The budgets that the request draws on, as returned by `compute_budget_usage`.
        proposer_name: The proposer's name.
        sample_noun: The word for one sample in the explanation.
    """
    if exceeded := next((budget for budget in budgets if not budget.is_sufficient), None):
        limit_name = "privacy budget" if exceeded.unit == "epsilon" else "model release limit"
        return RiskAssessment(
            "poor",
            "Exceeds your limits",
            f"This request would exceed your {limit_name}, so your machine would stop the training before it finishes.",
        )
    if terms.noise:
        proposer_budget = next(budget for budget in budgets if budget.whose == "proposer")
        strength = protection_strength(proposer_budget.after)
        history_note = f" This includes your earlier releases to {proposer_name}." if proposer_budget.before else ""
        text = explain_membership_risk(proposer_budget.spends, proposer_name, sample_noun) + history_note
        return RiskAssessment(
            _LEVELS.get(strength, "poor"), f"{strength.capitalize()} protection through differential privacy", text
        )
    if terms.summed:
        return RiskAssessment(
            "fair",
            "Protected by secure aggregation",
            f"Your model is only released in sums over at least {terms.summed} owners. It stays hidden unless all "
            "other owners in a sum collude. No noise is added, so a sum can still reveal information about a single "
            f"{sample_noun}.",
        )
    if terms.warnings:
        return RiskAssessment(
            "poor",
            f"Dangerous: individual {sample_noun}s can be extracted from this model",
            f"Models of this kind memorize their training {sample_noun}s, and the model would be released without "
            "noise or secure aggregation.",
        )
    return RiskAssessment(
        "poor",
        "No protection",
        f"Individual {sample_noun}s are not protected. Anyone who receives the model after a round can try to "
        f"reconstruct your {sample_noun}s from it.",
    )


def explain_membership_risk(spends: Sequence[Spend], proposer_name: str, sample_noun: SampleNoun) -> str:
    """Explain how often a recipient of some releases could correctly guess whether a sample is in the dataset."""
    accuracy_text = format_accuracy_bound(max_attack_accuracy(spends))
    subject = "person's row" if sample_noun == "row" else sample_noun
    caveat = f" A person with several {sample_noun}s is less well protected."
    return (
        f"Even with knowledge of all your other data, {proposer_name} could correctly guess whether a given {subject} "
        f"is in the dataset in {accuracy_text} cases, starting from even odds. A coin flip is correct in 50 of "
        f"100.{caveat}"
    )


def describe_budget(budget: BudgetUsage, proposer_name: str) -> BudgetBar:
    """Describe how much of a budget is used before and after a request. The budget must have a limit."""
    assert budget.allowed is not None
    before, after, allowed = map(format_number, (budget.before, budget.after, budget.allowed))
    if budget.unit == "models":
        title, usage = "Model release limit", f"{before} of {allowed} models are already released or approved"
    else:
        recipient = "all recipients combined" if budget.whose == "everybody" else proposer_name
        title, usage = "Privacy budget (epsilon)", f"{before} of {allowed} is already spent or approved for {recipient}"
    warning = "" if budget.is_sufficient else ", which exceeds the limit"
    text = f"{usage}. With this request, the total is {after} of {allowed}{warning}."
    return BudgetBar(title=title, text=text, before=budget.before, after=budget.after, allowed=budget.allowed)


def format_number(value: float) -> str:
    """Format a number with one decimal at most, or two significant digits if it is below 1: 12, 3.5, 0.14."""
    return f"{value:.1f}".removesuffix(".0") if value >= 1 or not value else f"{value:.2g}"
