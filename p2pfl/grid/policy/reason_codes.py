"""Defines the phrases that identify the reasons for a policy's decision.

Reasons are sent and stored as sentences. The console explains those that contain one of these phrases, and shows all
others as they are.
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


def decode_reason(reason: str) -> set[ReasonCode]:
    """Return the codes that a reason contains."""
    return {code for code in ReasonCode if code.value in reason}
