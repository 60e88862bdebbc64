"""Defines the contents of summary.json, and formats its results as a table."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NotRequired, TypedDict

from p2pfl.printable import escape_html, format_names, html_table, pluralize
from p2pfl.telemetry.run_folder.outcome import Outcome, Score, format_score, scores_before_tuning

TOGETHER = "together"


class MeanAndWorst(TypedDict):
    """The mean and worst value of an accuracy or loss across peers."""

    mean: float
    worst: NotRequired[float]  # omitted for the pooled baseline, which is a single model


class RunSummary(TypedDict):
    """The keys of summary.json and of the `--json` output that are common to all kinds of runs.

    A baseline (`alone`, `pooled`, `fedavg`) is None if it was not run. If the task has no accuracy, baselines contain
    the loss instead.
    """

    version: str
    peers: int
    rounds: int  # number of finished rounds
    topology: str
    algorithm: str
    objective: str
    seed: int
    wall_s: float
    accuracy: MeanAndWorst | None
    alone: MeanAndWorst | None
    pooled: MeanAndWorst | None
    consensus_distance: float | None
    bytes_sent: int
    bytes_received: int
    failures: Mapping[str, int]  # number of lost or rejected shares, by reason
    error: str | None
    folder: str | None
    outcome: NotRequired[Mapping[str, Any]]  # an `Outcome`
    share_bytes: NotRequired[int | None]  # size of the message that carries a model, unless it is compressed
    unused_settings: NotRequired[dict[str, str]]  # why each given setting had no effect
    personalization: NotRequired[str]  # a sentence that states the outcome of `personalize`
    uncertainty: NotRequired[str]  # a sentence about a test set with few groups


class PeerSummary(RunSummary):
    """The run summary of one live peer."""

    peer: str
    network: str
    encrypted: bool
    attacks: str  # attack that this peer performs, or empty
    members: Sequence[str]
    rounds_trained: int
    rounds_mixed: int
    isolated: bool
    undelivered: bool
    resumed: bool
    loss: float | None
    metrics: Mapping[str, float]
    best: Mapping[str, float | None] | None  # the round with the best validation result
    converged: bool  # whether `stop_after` ended the run
    verdict: Mapping[str, Any] | None  # a `learning.verdict.record.Verdict`
    control_bytes_sent: int
    metrics_address: str | None
    model: str | None  # path of the model file
    stopped_by: str | None
    common_model: NotRequired[Mapping[str, Any] | None]  # whether the members have ended with the same weights
    participation: NotRequired[Mapping[str, Any]]  # the steps and averages of each member, by name
    run_id: NotRequired[str | None]
    previous_run_id: NotRequired[str | None]  # of the run that this one continues
    merged_run_ids: NotRequired[list[str]]  # of the runs that have merged into this one
    discarded_rounds: NotRequired[int]  # rounds that the peer has trained, but that the saved model lacks
    without_model: NotRequired[list[str]]  # the peers of the run that are not known to have saved its common model


class DemoSummary(RunSummary):
    """The run summary of a demo. The optional keys are present only if the demo runs a scenario."""

    encrypted: bool
    stopped: bool
    network_s: float  # duration of the run, excluding the baselines
    loss: MeanAndWorst | None
    by_peer: Mapping[str, float | None]
    alone_by_peer: Mapping[str, float] | None
    control_bytes_sent: int
    scenario: NotRequired[str]
    members: NotRequired[Sequence[Mapping[str, Any]]]  # each member's results, compared with training alone
    words: NotRequired[Mapping[str, Any]]  # terms that the page uses for this scenario
    privacy: NotRequired[Mapping[str, Any] | None]  # the accuracy cost of differential privacy


class LanSummary(RunSummary):
    """The run summary of a sweep's run on standby machines, which covers all its peers."""

    members: Sequence[str]
    machines: Mapping[str, str]  # the machine of each peer
    encrypted: bool
    stopped: bool
    data: str
    steps: int
    loss: MeanAndWorst | None
    metrics: Mapping[str, float]
    control_bytes_sent: int
    data_fingerprints: NotRequired[Mapping[str, str]]  # keyed hashes of the machines' own data, by peer
    versus_trivial: NotRequired[Mapping[str, str | None]]  # the outcome of each peer's verdict on built-in data
    tuned: NotRequired[MeanAndWorst | None]  # result after each peer has fine-tuned its model


class SimulationSummary(RunSummary):
    """The run summary of a simulation."""

    fedavg: MeanAndWorst | None
    trivial: float | None  # test accuracy of always predicting the majority class
    trivial_loss: float | None  # test loss of the best constant prediction
    loss: MeanAndWorst | None
    metrics: Mapping[str, float]
    mean_model: Mapping[str, float | None] | None
    best: Mapping[str, float | None] | None
    relative_distance: float | None
    stopped: bool
    ended_early: str | None
    converged: bool  # whether `stop_after` ended the run
    engine: str
    why: str  # the reason why this engine was selected
    mixing: str
    is_adaptive: bool  # whether a function chose each round's graph from the models
    model: str  # the model as specified in the recipe
    parameters: int
    data: str
    split: str
    alpha: float
    examples: int
    heterogeneity: Mapping[str, float | None]
    optimum: float | None
    lowest: float | None  # minimum of the objective, if it is convex
    lowest_unknown: str | None  # the reason why the minimum is unknown
    objective_decay: NotRequired[float]  # the weight decay that the measured training objective includes
    revision: int  # increases when a release corrects results, so that sweeps repeat the affected runs
    curvature: Sequence[float] | None  # smallest and largest eigenvalue of the Hessian at the minimum
    steps: int
    simulated_s: float | None
    present: int
    warnings: Sequence[str]
    facts: Mapping[str, Any]  # engine-specific statistics
    identity: Mapping[str, str]  # digests of the inputs that the settings only name, such as files and functions
    own_test: NotRequired[dict[str, Any]]  # the scores on the clients' own test data, with the keys of those above
    references: NotRequired[Mapping[str, str]]  # folder of each baseline, relative to the run folder
    tuned_validation: NotRequired[Mapping[str, float | None]]  # mean validation scores of the fine-tuned models
    tuned: NotRequired[MeanAndWorst | None]  # result after each peer has fine-tuned its model


def mean_and_worst(values: Sequence[float], worst: Callable[[Sequence[float]], float] = min) -> MeanAndWorst | None:
    """Return the mean and the worst of a sequence of values, or None if it is empty."""
    return {"mean": sum(values) / len(values), "worst": worst(values)} if values else None


def score_entry(score: Score | None) -> MeanAndWorst | None:
    """Return a score as summary.json stores it outside the outcome."""
    if score is None:
        return None
    return {"mean": score.mean} if score.worst is None else {"mean": score.mean, "worst": score.worst}


def main_score_entry(scores: Mapping[str, Score], prefix: str = "") -> MeanAndWorst | None:
    """Return the entry for a baseline or for adapted models: their accuracy, or their loss if they have no accuracy."""
    return score_entry(scores.get(f"{prefix}accuracy") or scores.get(f"{prefix}loss"))


def alone_entry(outcome: Outcome) -> MeanAndWorst | None:
    """Return the entry "alone" of a live peer's summary."""
    scores = outcome.baselines.get("alone", {})
    name = next((name for name in ("accuracy", "top-3 accuracy", "mae") if name in scores), None)
    return None if name is None else mean_and_worst([scores[name].mean])


def describe_personalization(names: Sequence[str], peers: int) -> str:
    """Return a sentence that states which of several peers have a personalized model, given their names."""
    if not names:
        return "Not personalized: no gain was found on validation samples. Use the common model."
    helped = f"{len(names)} of {pluralize(peers, 'peer')} ({format_names(names)})"
    return f"Personalizing lowered the validation loss of {helped}. For their own data, use the files in models/tuned/."


def comparison_rows(
    summary: Mapping[str, Any], outcome: Outcome, prefix: str = ""
) -> tuple[str, list[tuple[str, str, str]]]:
    """Return the metric name and the rows of a table that compares a run with its baselines.

    Each row contains the training mode, the formatted mean, and the formatted value of the worst peer.

    Args:
        summary: The contents of summary.json for a simulation, live peer or demo.
        prefix: "own_" for the scores on the clients' own test data.
    """
    is_tuned = outcome.model is not None and bool(outcome.model.scores_before_tuning)
    together = scores_before_tuning(outcome)
    name = "accuracy" if f"{prefix}accuracy" in together else "loss"
    if "peer" in summary and outcome.metric is not None:  # a peer's baseline has only the scores of its verdict
        name = outcome.metric
    others = {model.kind: model.scores for model in outcome.other_models}
    rows: dict[str, Mapping[str, Score] | None] = {
        "each peer alone": outcome.baselines.get("alone"),
        TOGETHER: together,
        "after local fine-tuning": outcome.scores if is_tuned else None,
        "personalized": others.get("personalized"),
        "average of all models": others.get("average"),
        "exact average each round (fedavg)": outcome.baselines.get("fedavg"),
        "all data in one place": outcome.baselines.get("pooled"),
    }
    if summary.get("optimum") is not None:
        rows["lowest possible loss"] = {"loss": Score(summary["optimum"])}
    formatted = []
    for title, scores in rows.items():
        if scores and (score := scores.get(prefix + name)):
            worst = "" if score.worst is None else format_score(name, score.worst)
            formatted.append((title, format_score(name, score.mean), worst))
    return f"test {name}", formatted


def comparison_table(summary: Mapping[str, Any], outcome: Outcome) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return the headings and rows of `comparison_rows`, with two more columns if clients have their own test data."""
    metric, rows = comparison_rows(summary, outcome)
    if not summary.get("own_test"):
        return [metric, "mean", "worst peer"], [*rows]
    _, own_rows = comparison_rows(summary, outcome, "own_")
    common = _cells_by_title(rows)
    own = _cells_by_title(own_rows)
    empty = ("", "")
    joined: list[tuple[str, ...]] = []
    for title in common | own:
        joined.append((title, *common.get(title, empty), *own.get(title, empty)))
    return [metric, "mean", "worst peer", "on own data", "worst peer"], joined


def _cells_by_title(rows: Sequence[tuple[str, str, str]]) -> dict[str, tuple[str, str]]:
    return {title: (mean, worst) for title, mean, worst in rows}


def describe_run(summary: Mapping[str, Any]) -> str:
    """Return a one-line description of a run with its peer count, topology, dataset and number of rounds."""
    parts = [
        pluralize(summary["peers"], "peer"),
        str(summary.get("topology") or ""),
        str(summary.get("data") or ""),
        pluralize(summary["rounds"], "round"),
        str(summary.get("ended_early") or summary.get("error") or ""),
    ]
    return ", ".join(part for part in parts if part)


def results_html(summary: Mapping[str, Any], outcome: Outcome, folder: str) -> str:
    """Return a run's results as an HTML table for notebooks, with a description and the output folder."""
    files = f"<div>Files: {escape_html(folder)}</div>" if folder else ""
    return html_table(describe_run(summary), *comparison_table(summary, outcome)) + files
