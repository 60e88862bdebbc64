"""Explains a policy in plain language: what is released, to whom, and how individual rows are protected."""

import math
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.grid.policy.policy import MEMBERS, DatasetPolicy, parse_policy
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.limits import MIN_OWNERS, MIN_ROWS
from p2pfl.printable import pluralize

if TYPE_CHECKING:  # NumPy is slow to import and is not needed for listing published datasets
    from p2pfl.privacy.accounting import Spend

_DEFAULT_DELTA = DatasetPolicy().delta

RECOMMENDED_PRESET = "research"  # the preset that is suggested first

_PRESET_DESCRIPTIONS = {
    "research": (
        "Private training and statistics",
        "Members may train models on your data, with noise that protects individual rows, and request statistics "
        "aggregated over several owners. Requests are approved automatically.",
    ),
    "train-dp": (
        "Private training only",
        "Members may train models on your data, with noise that protects individual rows. No statistics are "
        "released. Requests are approved automatically.",
    ),
    "train-ask": (
        "Private training with manual approval",
        "Members may request to train models with noise that protects individual rows. Each request needs your "
        "approval.",
    ),
    "statistics": (
        "Statistics only",
        "Members may request counts, means and histograms aggregated over several owners. No models are trained on "
        "your data. Requests are approved automatically.",
    ),
    "fits": (
        "Statistics and regressions",
        "Members may request statistics, regressions, survival curves and baseline tables over several owners. The "
        "results are exact, with checks against revealing individual rows. Requests are approved automatically.",
    ),
    "train-clip": (
        "Training without noise, with manual approval",
        "Members may request to train models without noise. Such models are more accurate but can reveal individual "
        "rows. Each request needs your approval.",
    ),
    "locked": (
        "No access",
        "Members cannot train on your data or request statistics. They see only that the dataset exists, and its "
        "description.",
    ),
}


class PolicyPreset(NamedTuple):
    """A built-in policy preset, with its description in plain language.

    Attributes:
        name: The name by which an owner selects the preset.
        title: A short title.
        summary: A brief description of what other members may learn.
        sentences: The full explanation of the policy, with the most important sentence first.
        recommended: Whether this preset is suggested first.
    """

    name: str
    title: str
    summary: str
    sentences: tuple[str, ...]
    recommended: bool


def list_presets() -> list[PolicyPreset]:
    """Return all built-in policy presets, with the recommended preset first."""
    return [
        PolicyPreset(
            name, title, summary, tuple(explain_policy(parse_policy(PRESETS[name], name))), name == RECOMMENDED_PRESET
        )
        for name, (title, summary) in _PRESET_DESCRIPTIONS.items()
    ]


def find_preset(name: str) -> PolicyPreset | None:
    """Return the built-in policy preset with the given name, or None for a custom policy."""
    return next((preset for preset in list_presets() if preset.name == name), None)


def explain_policy(policy: DatasetPolicy) -> Iterator[str]:
    """Yield sentences that explain what a policy releases and to whom, how it protects rows, and its limits."""
    if not policy.recipes:
        yield "All requests are denied, and nothing is released."
        return
    if policy.expires is not None:
        yield f"This policy expires on {policy.expires}. From that day on, nothing is released."
    allows_training, allows_statistics = bool("train" in policy.kinds or policy.graphs), "statistics" in policy.kinds
    if allows_training:
        yield from _explain_training(policy)
    if allows_statistics:
        yield _explain_statistics(policy)
    if "fits" in policy.kinds:
        yield (
            "Regressions, survival curves and baseline tables may be fitted over at least "
            f"{max(MIN_OWNERS, policy.secure)} owners, unless the dataset has a privacy budget. Formulas that single "
            f"out fewer than {MIN_ROWS} rows are refused, but not every such formula can be detected."
        )
    yield from _explain_approval(policy)
    if allows_training:
        yield from _explain_protection(policy)
    if allows_statistics or "fits" in policy.kinds:
        budget_note = (
            " They do not count toward the privacy budget for training." if allows_training and policy.noise else ""
        )
        yield (
            f"Statistics are exact, with no noise added.{budget_note} Each member receives at most {policy.releases} "
            "answers."
        )
    yield (
        "A request that exceeds a limit is denied immediately. An approval is valid for "
        f"{pluralize(policy.days, 'day')}."
    )
    yield f"Nothing is released if the dataset has fewer than {policy.min_samples} training rows."


def explain_epsilon(epsilon: float, delta: float = _DEFAULT_DELTA, spends: "Iterable[Spend] | None" = None) -> str:
    """Explain an epsilon in terms of how often an attacker could correctly guess whether a row is in the data.

    Args:
        spends: The releases from which the epsilon was computed, or None for a budget that has not been spent yet.
    """
    from p2pfl.privacy.accounting import gaussian_attack_accuracy, max_attack_accuracy

    accuracy = gaussian_attack_accuracy(epsilon, delta) if spends is None else max_attack_accuracy(spends)
    prefix = "with Gaussian noise at this limit, " if spends is None else ""
    return (
        f"{prefix}an attacker who starts from even odds can correctly guess whether a given row is in your data in "
        f"{format_accuracy_bound(accuracy)} cases, compared with 50 for a coin flip. This holds even if the attacker "
        f"knows all other rows, and is considered {protection_strength(epsilon)} protection. A person with several "
        "rows is less well protected. Audit a request to see what real attacks recover"
    )


def format_accuracy_bound(accuracy: float) -> str:
    """Format an upper bound on an attacker's accuracy as "at most 68 of 100", rounding up to keep it a bound."""
    percent = math.ceil(100 * accuracy)
    return f"at most {percent} of 100" if percent < 100 else "nearly 100 of 100"


def protection_strength(epsilon: float) -> str:
    """Rate the privacy protection of an epsilon as "strong", "fair", "weak" or "almost no"."""
    return "strong" if epsilon <= 1 else "fair" if epsilon <= 4 else "weak" if epsilon <= 10 else "almost no"


def _explain_training(policy: DatasetPolicy) -> Iterator[str]:
    if "train" in policy.kinds:
        yield (
            "Models may be trained on your data. The data stays on this machine, and only the trained weights are "
            "released."
        )
    else:
        graphs = ", ".join(graph[:12] for graph in policy.graphs)
        yield (
            f"Only models with these graph digests may be trained on your data: {graphs}. The data stays on this "
            "machine, and only the trained weights are released."
        )
    audience = {
        "owners": "Only the participating owners receive the model. The member who proposed the run does not receive "
        "it.",
        "proposer": "The participating owners and the member who proposed the run receive the model.",
        "members": "Every member of the network may receive the model.",
    }
    yield audience[policy.model]
    if policy.noise:
        yield "Random noise protects each individual row (differential privacy)."
    else:
        yield (
            f"No noise is added. The gradient of each row is clipped to norm {policy.clip:g}, which gives no privacy "
            "guarantee. An attacker may be able to recover individual rows from the model. Audit a request to "
            "measure this risk."
        )


def _explain_statistics(policy: DatasetPolicy) -> str:
    min_owners, requesters = (
        max(MIN_OWNERS, policy.secure),
        "Members" if policy.allows_all_members else "Only the peers listed in the policy",
    )
    return (
        f"{requesters} may request statistics: counts, sums, means and histograms of columns. Statistics are released "
        f"only as totals over at least {min_owners} owners, so your contribution stays hidden unless all other owners "
        "collude."
    )


def _explain_approval(policy: DatasetPolicy) -> Iterator[str]:
    default_outcome = "waits for your decision" if policy.others == "ask" else "is denied"
    peers = [peer for peer in policy.who if peer != MEMBERS]
    if MEMBERS in policy.who:
        yield "Requests from any member that are within these limits are approved automatically."
        if not policy.noise and not policy.secure and ("train" in policy.kinds or policy.graphs):
            yield (
                "A request whose model could memorize rows, with no noise or secure aggregation to protect them, "
                f"{default_outcome}."
            )
    elif peers:
        names = ", ".join(peer[:16] for peer in peers)
        yield f"Requests from {names} that are within these limits are approved automatically."
        yield f"A request from any other member {default_outcome}."
    else:
        yield f"Every request within these limits {default_outcome}."


def _explain_protection(policy: DatasetPolicy) -> Iterator[str]:
    if policy.noise:
        yield (
            f"Each recipient has a total privacy budget of epsilon {policy.epsilon:g} at delta {policy.delta:g} over "
            f"all training runs: {explain_epsilon(policy.epsilon, policy.delta)}."
        )
        yield (
            "Recipients can learn more by combining what they received, so there is also a budget for all recipients "
            "combined."
        )
    if policy.secure:
        yield (
            f"Your model updates are hidden in a secure sum of at least {policy.secure} models. They cannot be read "
            "unless all other participants in the sum collude."
        )
    else:
        yield "The other participating owners see your individual model updates, not just a sum."
    proposers = "one member" if policy.noise else "all members"
    yield (
        f"A training run is limited to {pluralize(policy.rounds, 'round')} of {pluralize(policy.epochs, 'epoch')} "
        "each, with a batch size of at "
        f"least {policy.min_batch} rows. At most {policy.releases} models are released over all runs of {proposers}."
    )
    if policy.metrics:
        yield (
            "The test accuracy or error is reported with added noise, beside that of a constant prediction, provided "
            f"that it was measured on at least {policy.metrics} rows."
        )
    else:
        yield "No test score is reported."
