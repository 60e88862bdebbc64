"""Reports how the sites of a run are weighted, and warns if equal weights let a small site spoil the model."""

from collections.abc import Collection, Mapping

from p2pfl.printable import format_names
from p2pfl.protocol.loop_roster import LoopNotice
from p2pfl.protocol.messages.rounds import EQUAL_WEIGHT
from p2pfl.types import JSON

_MANY_REPETITIONS = 5
_MAX_NAMES = 12


def describe_weights(notices: Mapping[str, LoopNotice], missing: Collection[str]) -> JSON:
    """Return the rule of the common model's round, and each site's fraction of the weight in its own last round.

    `notices` are by name, and `missing` has the names of the sites that are not in the common model's round.
    """
    weights = {name: notice.weight for name, notice in sorted(notices.items())}
    rule = "examples" if any(notice.weighting == "examples" for notice in notices.values()) else "adaptive"
    least = min((weight for name, weight in weights.items() if name not in missing), default=min(weights.values()))
    if rule == "adaptive" and least <= EQUAL_WEIGHT:
        rule = "peers"
        weights = dict.fromkeys(weights, EQUAL_WEIGHT)
    total = max(1, sum(weights.values()))
    return {"rule": rule, "weights": {name: weight / total for name, weight in weights.items()}}


def warn_of_equal_weights(notices: Mapping[str, LoopNotice], recipe_reason: str, *, asks_adaptive: bool) -> str:
    """Return a warning if the sites count alike although that may do harm and no user has chosen it, or ""."""
    if any(notice.may_prepare or notice.weighting == "examples" for notice in notices.values()):
        return ""
    others = sorted(name for name, notice in notices.items() if notice.weighting != "adaptive")
    is_chosen = any(notice.weighting == "peers" for notice in notices.values())
    if not others or (is_chosen and not asks_adaptive):
        return ""
    reason = recipe_reason or (
        f"adaptive weights are not available at {format_names(others, _MAX_NAMES)} (no loop, no prepare(), "
        'differential privacy, or weighting="peers")'
    )
    repetitions = _count_repetitions(notices)
    repeating = sorted(name for name, count in repetitions.items() if count >= _MANY_REPETITIONS)
    if not repeating:
        return f"all sites count alike, because {reason}." if asks_adaptive else ""
    return (
        f"all sites count alike, because {reason}. The rows of {format_names(repeating, _MAX_NAMES)} are repeated up "
        f"to {max(repetitions.values()):.0f} times in an epoch, so the model may memorize them. Compare it with a "
        'model that the largest site trains alone. To accept equal weights, pass weighting="peers".'
    )


def _count_repetitions(notices: Mapping[str, LoopNotice]) -> dict[str, float]:
    """Return each site's passes over its data during one epoch of the largest site, if they are known."""
    longest = max(notice.pass_steps for notice in notices.values())
    counts = {name: longest / notice.pass_steps for name, notice in notices.items() if notice.pass_steps}
    return counts | {name: own.epoch.length / own.epoch.batches for name, own in notices.items() if own.epoch}
