"""Translates an owner's reasons for denying a training proposal into plain language, with fixes for the form."""

from typing import NamedTuple

from p2pfl.grid.policy.owner_errors import OwnersError
from p2pfl.grid.policy.reason_codes import ReasonCode, decode_reason


class _DenialExplanation(NamedTuple):
    code: ReasonCode
    why: str
    mend: str


_DESELECT_OWNER_FIX = "deselect this owner"
_DENIAL_EXPLANATIONS = (
    _DenialExplanation(
        ReasonCode.EPSILON_TOO_HIGH,
        "the request exceeds the remaining privacy budget",
        "choose a smaller privacy budget",
    ),
    _DenialExplanation(ReasonCode.BUDGET_EXHAUSTED, "the privacy budget is exhausted", _DESELECT_OWNER_FIX),
    _DenialExplanation(
        ReasonCode.NOISE_REQUIRED, "the policy requires noise to protect each row", "choose a privacy budget"
    ),
    _DenialExplanation(
        ReasonCode.TOO_MANY_ROUNDS, "the request has more rounds than the policy allows", "request fewer rounds"
    ),
    _DenialExplanation(
        ReasonCode.TOO_MANY_RELEASES,
        "the request would exceed the policy's limit on released models",
        _DESELECT_OWNER_FIX,
    ),
    _DenialExplanation(ReasonCode.TOO_FEW_SAMPLES, "the dataset has too few rows for training", _DESELECT_OWNER_FIX),
    _DenialExplanation(ReasonCode.BATCH_TOO_SMALL, "the dataset has too few rows for training", _DESELECT_OWNER_FIX),
    _DenialExplanation(
        ReasonCode.SUM_TOO_SMALL, "the policy requires more owners to train together", "select more owners"
    ),
    _DenialExplanation(
        ReasonCode.ONLY_STATISTICS, "the policy does not allow training on this dataset", _DESELECT_OWNER_FIX
    ),
    _DenialExplanation(
        ReasonCode.LOCKED, "the policy currently allows no requests for this dataset", _DESELECT_OWNER_FIX
    ),
    _DenialExplanation(ReasonCode.EXPIRED, "the policy for this dataset has expired", _DESELECT_OWNER_FIX),
)


def _matching_explanations(reason: str) -> list[_DenialExplanation]:
    codes = decode_reason(reason)
    return [explanation for explanation in _DENIAL_EXPLANATIONS if explanation.code in codes]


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


def explain_all_denials(error: OwnersError) -> str:
    """Return an error's summary and each owner's reason in plain language, without the fix for the command line."""
    return "\n".join([error.summary, *(f"{owner}: {explain_denial(reason)}" for owner, reason in error.reasons)])
