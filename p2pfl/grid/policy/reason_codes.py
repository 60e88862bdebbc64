"""Defines the phrases that identify the reasons for a policy's decision.

Reasons are sent and stored as text, and the consoles of earlier releases search that text for these phrases. They are
therefore part of the wire format, and must never change. The rest of a reason can be reworded.
"""

from enum import StrEnum


class ReasonCode(StrEnum):
    """A kind of reason. The text of each such reason contains the value."""

    EPSILON_TOO_HIGH = "set epsilon lower"
    BUDGET_EXHAUSTED = "only the owner can allow more"
    NOISE_REQUIRED = "set epsilon, or noise"
    TOO_MANY_ROUNDS = "set rounds lower"
    TOO_MANY_RELEASES = "runs of one proposer may release"
    TOO_FEW_SAMPLES = "samples, which the owner asks for"
    BATCH_TOO_SMALL = "set batch_size higher"
    SUM_TOO_SMALL = "models may leave in sums over"
    ONLY_STATISTICS = "the owner allows only statistics"  # `decide_request` builds this from the allowed kinds
    LOCKED = "permits no requests"
    EXPIRED = "the owner's policy ended on"
    UNLISTED_PROPOSER = "the policy does not name the proposer"


_LEGACY_PHRASES = {
    "smaller than the policy's minimum": ReasonCode.TOO_FEW_SAMPLES,
    "the owner allows statistics alone": ReasonCode.ONLY_STATISTICS,
    "nothing leaves this data set": ReasonCode.LOCKED,
}


def decode_reason(reason: str) -> set[ReasonCode]:
    """Return the codes in a reason that an owner of any release has sent or stored."""
    phrases = {code.value: code for code in ReasonCode} | _LEGACY_PHRASES
    return {code for phrase, code in phrases.items() if phrase in reason}
