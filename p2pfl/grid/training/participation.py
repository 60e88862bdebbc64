"""Describes the participation in a proposed training: which owners are training, pending or missing."""

from collections.abc import Collection

from p2pfl.grid.policy.queue import DATASET_REMOVED
from p2pfl.grid.training.run_records import OWNER_BANNED, TRAINED_STATES, OwnerReply, RunRecord
from p2pfl.grid.training.training_records import ENDED_BEFORE_DECISION
from p2pfl.types import PeerId

_MAX_LAG_ROUNDS = 2  # maximum number of rounds that an owner may lag behind and still count as finished
INCOMPLETE_ADVICE = (
    "Owners exchange models with each other. Check that they can connect (run 'p2pfl doctor' on each "
    "owner's machine) and that there are enough rounds for the topology. Then propose the training again."
)


def describe_participation(run: RunRecord, *, is_brief: bool = False) -> str:
    """Describe how many owners take part in a run, or return "" for a single owner.

    Unless `is_brief` is set, the text also states why the other owners do not take part.
    """
    count = len(run.answers)
    if count == 1 and run.needed == 1:
        return ""
    state = run.state
    has_ended = state in TRAINED_STATES
    participants = [reply for reply in run.answers if _is_participating(reply, has_ended=has_ended)]
    summary = _summarize_participation(run, len(participants))
    if is_brief:
        return summary

    absent = [reply for reply in run.answers if reply not in participants]
    if state in ("denied", "failed"):
        absent = [reply for reply in absent if reply.has_dropped_out]
    parts = [summary]
    for reply in absent:
        if explanation := _describe_absence(reply, has_ended=has_ended):
            parts.append(explanation)
    return "; ".join(parts)


def _summarize_participation(run: RunRecord, num_participants: int) -> str:
    """Describe the state of a run in one phrase, such as "2 of 3 owners are training"."""
    count = len(run.answers)
    state = run.state
    match state:
        case "incomplete":
            return f"the owners did not train a joint model: {_describe_contributors(run)}"
        case "done":
            return f"trained by {num_participants} of {count} owners"
        case "running":
            return f"{num_participants} of {count} owners are training"
        case "failed" if run.outcome.rounds:
            return f"the training failed after {run.outcome.rounds} of {run.outcome.planned_rounds} rounds"
        case _ if run.possible < run.needed:
            if run.possible:
                return (
                    f"the training needs {run.needed} of {count} owners to start, but only {run.possible} can take "
                    f"part, so propose it again with --owners {run.possible} (min_peers={run.possible} in Python)"
                )
            return "the training failed before its first round" if state == "failed" else "no owner is taking part"
        case "waiting" | "approved":
            ready = sum(reply.standing.state == "approved" and not reply.unheard for reply in run.answers)
            verb = "is" if ready == 1 else "are"
            return f"the training needs {run.needed} of {count} owners to start, and {ready} {verb} ready"
        case _:
            return "the training ended before all rounds were finished"


def format_owner_count(run: RunRecord) -> str:
    """Return "N of M" for the owners who take part in a run, or who have approved it if it has not started."""
    if run.state == "incomplete":
        return f"{len(model_contributors(run))} of {len(run.answers)}"
    has_started = run.state in ("running", "done")
    is_counted = (
        _is_participating(reply, has_ended=run.state == "done") if has_started else reply.standing.state == "approved"
        for reply in run.answers
    )
    return f"{sum(is_counted)} of {len(run.answers)}"


def model_contributors(run: RunRecord) -> set[PeerId]:
    """Return the owners who contributed to the downloaded model, or else to the best finished model."""
    contributions = run.contributions
    if (owner := run.model_owner) is not None:
        return contributions.contributors(owner)
    finished = (reply.owner for reply in run.answers if reply.standing.state == "done")
    return max(map(contributions.contributors, finished), key=len, default=set())


def describe_averaging(run: RunRecord, reply: OwnerReply) -> str:
    """Describe which owners' models an owner averaged with, and which owners are missing from its model.

    The text has no subject, and is meant to follow the owner's name.
    """
    status = reply.standing
    if not status.round or len(run.answers) == 1:
        return ""
    if (counts := run.averaged_with(reply)) is None:
        return "has no record of its averaging partners"
    partners = [f"{name} in {rounds} of {status.rounds} rounds" for name, rounds in counts.items()]
    text = f"averaged with {', '.join(partners)}" if partners else "did not average with any other owner"
    missing = run.contributions.missing_contributors(reply.owner) if status.state == "done" else set()
    return f"{text}; its model has no contribution from {_list_names(run, missing)}" if missing else text


def incomplete_report(run: RunRecord) -> str:
    """Return the error or warning text for an incomplete run, with each owner's averaging partners and advice."""
    owners = [f"{run.names[reply.owner]} {text}" for reply in run.answers if (text := describe_averaging(run, reply))]
    return "\n".join((f"run {run.id[:8]} is incomplete: {describe_participation(run)}", *owners, INCOMPLETE_ADVICE))


def describe_accuracy_source(run: RunRecord) -> str:
    """Describe how many owners the reported score is based on, or return "" if none was reported."""
    count = run.metric_owners.get(run.outcome.metric or "", 0)
    if not count:
        return ""
    separate = ", each measured on its own model" if count > 1 and run.state == "incomplete" else ""
    return f"{'mean over' if count > 1 else 'reported by'} {count} of {len(run.answers)} owners{separate}"


def _describe_contributors(run: RunRecord) -> str:
    owners, source = model_contributors(run), run.model_owner
    model_label = "the best model" if source is None else f"the model downloaded from {run.names[source]}"
    return (
        f"{model_label} includes contributions from {len(owners)} of {len(run.answers)} owners "
        f"({_list_names(run, owners)})"
    )


def _list_names(run: RunRecord, owners: Collection[PeerId]) -> str:
    return ", ".join(name for owner, name in run.names.items() if owner in owners)


def _is_participating(reply: OwnerReply, *, has_ended: bool) -> bool:
    """Return whether an owner is taking part in a run or, if the run has ended, took part until the end."""
    status = reply.standing
    if status.state != "running" or reply.unheard:
        return status.state == "done"
    # Owners advance through the rounds together, but the slowest one may still be slightly behind.
    return not has_ended or status.rounds - status.round <= max(1, min(_MAX_LAG_ROUNDS, status.rounds // 2))


def _describe_absence(reply: OwnerReply, *, has_ended: bool) -> str:
    """Describe why an owner is not taking part in a run or left early, or return "" if it is about to start."""
    name, status = reply.name, reply.standing
    if status.why == OWNER_BANNED:
        return f"{name} is banned from the network"
    if status.round:
        rounds = f"{status.round} of {status.rounds} rounds"
        return (
            f"{name} took part in {rounds}" if has_ended or not reply.unheard else f"{name} went offline after {rounds}"
        )
    if not reply.asked:
        return (
            f"{name} was offline"
            if has_ended
            else f"{name} is offline and will receive the proposal when it reconnects"
        )
    match status.state:
        case "denied":
            return f"{name} denied the proposal"
        case "failed" if status.why == ENDED_BEFORE_DECISION:
            return f"{name} did not decide in time"
        case "failed" if status.why == DATASET_REMOVED:
            return f"{name} has removed the dataset"
        case "failed":
            return f"{name} did not take part in the training"
        case "waiting":
            return f"{name} did not decide in time" if has_ended else f"{name} has not decided yet"
    if has_ended:
        return f"{name} did not join the training"
    return f"{name} approved the proposal but is offline" if reply.unheard else ""
