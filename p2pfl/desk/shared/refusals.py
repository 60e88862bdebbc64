"""Translates an owner's reasons for denying a training proposal into plain language, with fixes for the form."""

from typing import NamedTuple


class _DenialExplanation(NamedTuple):
    part: str  # substring of a denial reason from `grid.policy.decision`
    why: str
    mend: str


_DESELECT_OWNER_FIX = "deselect this owner"
_DENIAL_EXPLANATIONS = (
    _DenialExplanation(
        "set epsilon lower", "the request exceeds the remaining privacy budget", "choose a smaller privacy budget"
    ),
    _DenialExplanation("only the owner can allow more", "the privacy budget is exhausted", _DESELECT_OWNER_FIX),
    _DenialExplanation(
        "set epsilon, or noise", "the policy requires noise to protect each row", "choose a privacy budget"
    ),
    _DenialExplanation(
        "set rounds lower", "the request has more rounds than the policy allows", "request fewer rounds"
    ),
    _DenialExplanation(
        "runs of one proposer may release",
        "the request would exceed the policy's limit on released models",
        _DESELECT_OWNER_FIX,
    ),
    _DenialExplanation(
        "smaller than the policy's minimum", "the dataset has too few rows for training", _DESELECT_OWNER_FIX
    ),
    _DenialExplanation("set batch_size higher", "the dataset has too few rows for training", _DESELECT_OWNER_FIX),
    _DenialExplanation(
        "models may leave in sums over", "the policy requires more owners to train together", "select more owners"
    ),
    _DenialExplanation(
        "the owner allows only statistics", "the policy does not allow training on this dataset", _DESELECT_OWNER_FIX
    ),
    _DenialExplanation(
        "permits no requests", "the policy currently allows no requests for this dataset", _DESELECT_OWNER_FIX
    ),
    _DenialExplanation("the owner's policy ended on", "the policy for this dataset has expired", _DESELECT_OWNER_FIX),
)
# Phrases that owners with an earlier release send, and their current equivalents.
_LEGACY_PHRASES = {
    "samples, which the owner asks for": "smaller than the policy's minimum",
    "the owner allows statistics alone": "the owner allows only statistics",
    "nothing leaves this data set": "permits no requests",
}


def _matching_explanations(reason: str) -> list[_DenialExplanation]:
    """Return the explanations that apply to a denial reason, in its current or earlier wording."""
    for legacy_phrase, phrase in _LEGACY_PHRASES.items():
        reason = reason.replace(legacy_phrase, phrase)
    return [explanation for explanation in _DENIAL_EXPLANATIONS if explanation.part in reason]


def explain_denial(reason: str) -> str:
    """Rewrite an owner's denial reason in plain language with a suggested fix, or return it unchanged if unknown."""
    matches = _matching_explanations(reason)
    if not matches:
        return reason
    explanations, fixes = (
        dict.fromkeys(texts) for texts in zip(*((entry.why, entry.mend) for entry in matches), strict=True)
    )
    return f"{', and '.join(explanations)}. To fix this, {', or '.join(fixes)}"


def explain_denial_to_owner(reason: str) -> str:
    """Rewrite a denial reason in plain language for the data owner, without the fix meant for the proposer."""
    return ", and ".join(dict.fromkeys(refusal.why for refusal in _matching_explanations(reason))) or reason


def explain_all_denials(message: str) -> str:
    """Rewrite the denial reasons in an error message that has one "OWNER: REASON" line per owner."""
    parts = (line.partition(": ") for line in message.splitlines())
    return "\n".join(f"{owner}{colon}{explain_denial(reason)}" for owner, colon, reason in parts)
