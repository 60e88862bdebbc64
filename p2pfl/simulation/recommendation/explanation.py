"""Explains a recommendation in plain language, based on the data, theory and the trial results."""

import math
from collections.abc import Sequence
from dataclasses import replace

from p2pfl.data.heterogeneity import Heterogeneity
from p2pfl.printable import pluralize
from p2pfl.simulation.recommendation.search import SearchResult
from p2pfl.simulation.recommendation.topologies import TopologyCandidate
from p2pfl.simulation.recommendation.trials import NUM_FOLDS, Trial

_MODERATE_SKEW, _STRONG_SKEW = 0.1, 0.4  # total variation thresholds for moderately and strongly skewed data
_MINUTE_S = 60
_EXACT_CONSENSUS_FLOOR = 1e-9  # largest noise floor that counts as exact consensus
_ALGORITHM_REASONS = {
    "quasi-global-momentum": "its momentum tracks the progress of the whole network instead of one peer's gradients, "
    "with no extra traffic",
    "gradient-tracking": "it corrects each step toward the average gradient of all peers, at the cost of twice the "
    "traffic",
    "d2": "it cancels the bias that non-IID data adds to each step, with no extra traffic, so fewer neighbors are "
    "needed",
    "gossip": "plain averaging is sufficient for this data",
}


def describe_heterogeneity(heterogeneity: Heterogeneity, peers: int) -> str:
    """Describe in one sentence how much the peers' class distributions and dataset sizes differ."""
    variation = heterogeneity.total_variation
    size_note = (
        ""
        if heterogeneity.gini < 0.1
        else f", and their dataset sizes are unequal (Gini coefficient {heterogeneity.gini:.2f})"
    )
    if variation is None:
        return f"the {peers} peers have no class labels to compare{size_note}"
    degree = (
        ("nearly identical")
        if variation < _MODERATE_SKEW
        else "somewhat different"
        if variation < _STRONG_SKEW
        else "very different"
    )
    return (
        f"the {peers} peers have {degree} class distributions (total variation {variation:.2f}, "
        f"{heterogeneity.effective_classes:.1f} effective classes per peer){size_note}"
    )


def format_score(score: float) -> str:
    """Format a trial's score for display. A non-negative score is an accuracy, and a negative one is a negated loss."""
    if not math.isfinite(score):
        return "no result (diverged)"
    return f"{100 * score:.1f} % accuracy" if score >= 0 else f"a validation loss of {-score:.4g}"


def explain_recommendation(
    result: SearchResult, topologies: Sequence[TopologyCandidate], peers: int
) -> tuple[str, ...]:
    """Return an explanation for each recommended setting, comparing trials after the same number of rounds."""
    best, trials = result.best, result.trials
    if best is None:
        no_trials_note = "no trial could be run, so the recommendation is based on theory only"
        if not result.num_validation_samples:
            return (f"{no_trials_note}. To validate models, at least one peer must have {NUM_FOLDS} or more samples.",)
        time_hint = (
            f" (a time limit of {_MINUTE_S * math.ceil(result.needed_s / _MINUTE_S)} seconds would allow short trials)"
        )
        return (f"{no_trials_note}{time_hint if result.needed_s else ''}",)
    lines = (
        _explain_topology(best, trials, topologies, peers),
        _explain_algorithm(best, trials),
        _explain_compressor(best, trials),
        _explain_learning_rate(best, trials),
        ""
        if result.sample_fraction >= 1
        else f"because of the time limit, the trials used only {100 * result.sample_fraction:.0f} % of the samples",
    )
    return tuple(f"{line}." for line in lines if line)


def _explain_topology(best: Trial, trials: Sequence[Trial], topologies: Sequence[TopologyCandidate], peers: int) -> str:
    """Describe the traffic and consensus of the recommended topology, and the scores of the others that were tried."""
    recommended = next(candidate for candidate in topologies if candidate.name == best.choice.topology)
    recipients = recommended.shares / peers
    text = (
        f"{recommended.name}: each peer sends its model to {recipients:.3g} other "
        f"{'peer' if recipients == 1 else 'peers'} per round"
    )
    if recommended.noise_floor < _EXACT_CONSENSUS_FLOOR:
        text += ", and all peers have the same model after each round"
    elif math.isfinite(recommended.noise_floor):
        text += (
            f", and the predicted consensus distance under unit noise is {recommended.noise_floor:.2g} (noise floor)"
        )

    for other in topologies:
        pair = _find_comparison_pair(best, trials, "topology", other.name)
        if pair is None:
            continue
        alternative, counterpart = pair
        traffic_ratio = f"{other.shares / recommended.shares:.2g} times as many models per round"
        text += f". Topology {other.name}, which sends {traffic_ratio}, reached {format_score(alternative.score)}"
        if alternative.choice.algorithm != best.choice.algorithm:
            text += f" with {alternative.choice.algorithm}"
        if alternative.rounds != best.rounds:
            text += f" in {format_rounds(alternative.rounds)} (the same training time)"
        text += _comparison_clause(best, counterpart, recommended.name)
    return text


def _explain_algorithm(best: Trial, trials: Sequence[Trial]) -> str:
    """Give the reason for the recommended algorithm, and compare its score with that of each other one tried."""
    name = best.choice.algorithm
    results: dict[str, list[str]] = {}  # other algorithms' results, by the result they are compared with
    topologies = (best.choice.topology, trials[0].choice.topology)  # other topologies were tried only to reduce traffic
    other_algorithms = dict.fromkeys(trial.choice.algorithm for trial in trials if trial.choice.algorithm != name)
    for other in other_algorithms:
        pairs = _pair_with_counterparts(other, name, trials, topologies)
        if pairs:
            # Compare the rival that trained longest, and among those the best.
            rival, counterpart = max(pairs, key=lambda pair: (pair[0].rounds, pair[0].score))
            result = (
                f"{format_score(counterpart.scores[rival.rounds])} after {format_rounds(rival.rounds)} on "
                f"{rival.choice.topology}"
            )
            results.setdefault(result, []).append(f"{other} reached {format_score(rival.score)}")

    text = f"{name}: {_ALGORITHM_REASONS.get(name, 'you requested this algorithm')}"
    for result, others in results.items():
        text += f". It reached {result}, while {' and '.join(others)}"
    return text


def _pair_with_counterparts(
    rival_algorithm: str, algorithm: str, trials: Sequence[Trial], topologies: Sequence[str]
) -> list[tuple[Trial, Trial]]:
    """Pair each scored trial of `rival_algorithm` on one of the topologies with a comparable trial of `algorithm`."""
    pairs: list[tuple[Trial, Trial]] = []
    for rival in trials:
        if rival.choice.algorithm == rival_algorithm and rival.scores and rival.choice.topology in topologies:
            counterpart = _find_comparable_trial(rival, algorithm, trials)
            if counterpart is not None:
                pairs.append((rival, counterpart))
    return pairs


def _find_comparable_trial(trial: Trial, algorithm: str, trials: Sequence[Trial]) -> Trial | None:
    """Return the best trial of `algorithm` that is comparable with `trial`, or None if there is none.

    A comparable trial has the same topology and compressor, and a learning rate that was tried with both algorithms.
    """
    choice = trial.choice
    rates = {candidate.choice.lr for candidate in trials if candidate.choice.algorithm == choice.algorithm}
    comparable = [candidate for candidate in trials if candidate.choice.lr in rates]
    return _best_trial(
        comparable, trial.rounds, algorithm=algorithm, topology=choice.topology, compressor=choice.compressor
    )


def _explain_compressor(best: Trial, trials: Sequence[Trial]) -> str:
    name = best.choice.compressor
    if name == "none":
        return ""
    text = f"{name}: values are quantized with unbiased rounding"
    for other in dict.fromkeys(trial.choice.compressor for trial in trials):
        pair = _find_comparison_pair(best, trials, "compressor", other)
        if pair is not None:
            text += (
                f". Compressor {other} reached {format_score(pair[0].score)}{_comparison_clause(best, pair[1], name)}"
            )
    return text


def _find_comparison_pair(best: Trial, trials: Sequence[Trial], setting: str, value: str) -> tuple[Trial, Trial] | None:
    """Return the best trial in which `setting` equals `value`, and its counterpart with the recommended value.

    When topologies are compared, each is represented by the algorithm that performed best on it. Returns None if there
    is no such pair.
    """
    recommended = {setting: getattr(best.choice, setting)}
    if setting == "topology":
        recommended["algorithm"] = best.choice.algorithm
    finished = {trial.choice: trial for trial in trials if trial.finished}
    pairs = [
        (trial, finished[counterpart])
        for choice, trial in finished.items()
        for counterpart in (replace(choice, **recommended),)
        if value != recommended[setting] and getattr(choice, setting) == value and counterpart in finished
    ]
    return max(pairs, key=lambda pair: pair[0].score, default=None)


def _comparison_clause(best: Trial, other: Trial, chosen: str) -> str:
    """Return a clause with the recommended value's score in a comparison, or "" if `other` is the best trial."""
    return (
        ""
        if other is best
        else (f", compared with {format_score(other.score)} for {chosen} (both with learning rate {other.choice.lr:g})")
    )


def _explain_learning_rate(best: Trial, trials: Sequence[Trial]) -> str:
    """Compare the recommended learning rate with other rates that were tried with otherwise identical settings."""
    results = {
        trial.choice.lr: f"lr {trial.choice.lr:g} reached {format_score(trial.scores[rounds])}"
        for trial in trials
        if trial.choice != best.choice and replace(trial.choice, lr=best.choice.lr) == best.choice
        for rounds in (best.rounds,)
        if rounds in trial.scores
    }
    others = ", ".join(results[lr] for lr in sorted(results))
    return (
        f"lr {best.choice.lr:g}: this learning rate reached "
        f"{format_score(best.score)}{f', while {others}' if others else ''}"
    )


def _best_trial(trials: Sequence[Trial], rounds: int | None = None, **fixed: str) -> Trial | None:
    """Return the trial with the `fixed` settings that scored best after `rounds` rounds, or None.

    If `rounds` is None, return the best of the trials that ran longest.
    """
    matching = [
        trial
        for trial in trials
        if trial.scores
        and (rounds is None or rounds in trial.scores)
        and all(getattr(trial.choice, name) == value for name, value in fixed.items())
    ]
    if rounds is None:
        return max(matching, key=lambda trial: (trial.rounds, trial.score), default=None)
    return max(matching, key=lambda trial: trial.scores[rounds], default=None)


def format_rounds(count: int) -> str:
    return pluralize(count, "round")


def format_traffic(bytes: float) -> str:
    return f"{bytes / 1e6:.3g} MB" if bytes >= 1e5 else f"{bytes / 1e3:.3g} kB"
