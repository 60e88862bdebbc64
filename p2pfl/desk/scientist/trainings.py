"""Describes the status of the training runs proposed from this machine in plain language."""

from typing import Any

from p2pfl.command_lines import command_line
from p2pfl.desk.shared.refusals import explain_denial
from p2pfl.grid.training.participation import (
    INCOMPLETE_ADVICE,
    describe_accuracy_source,
    describe_averaging,
    describe_participation,
)
from p2pfl.grid.training.run_records import FINAL_STATES, OwnerReply, RunRecord
from p2pfl.grid.training.scores import describe_scores
from p2pfl.grid.training.training_records import display_reason
from p2pfl.printable import without_period


def all_owners_finished(run: RunRecord) -> bool:
    """Return whether every owner in a training run has reached a final state.

    One owner may still be training after the model of the other owners has become available.
    """
    return all(answer.standing.state in FINAL_STATES for answer in run.answers)


def describe_run(run: RunRecord) -> dict[str, Any]:
    """Describe a proposed training run as JSON values for the console.

    Returns:
        A dict with "id", "name", "network", "purpose", "state", "round", "rounds" and these keys:

        - "says", "brief": A sentence on the overall status, with and without details about individual owners.
        - "accuracy", "accuracy_source": The test accuracy (None if unreported), and how many owners reported it.
        - "scores": The scores that suit the task, in words and beside the trivial baseline, or "".
        - "advice": The suggested fix for an incomplete run.
        - "over", "epsilon": Whether the run has ended, and the requested privacy budget.
        - "owners": A list of {id, name, dataset, state, says, averaging, exact}, where "exact" is the original reason
          from the owner's node.
        - "questions": The owners' open questions, as a list of {owner, question}.
        - "model", "command", "python": The model's path and two usage examples, once it has been downloaded.
    """
    running_statuses = [answer.standing for answer in run.answers if answer.standing.state == "running"]
    description = {
        "id": run.id,
        "name": run.proposal.name,
        "network": run.network,
        "purpose": run.proposal.purpose,
        "state": run.state,
        "says": describe_run_status(run),
        "brief": describe_run_status(run, is_brief=True),
        "round": max((status.round for status in running_statuses), default=0),
        "rounds": int(run.proposal.settings.get("rounds") or 0),
        "epsilon": run.proposal.settings.get("epsilon") or 0,
        "accuracy": run.metrics.get("accuracy"),
        "scores": describe_scores(run.metrics),
        "accuracy_source": describe_accuracy_source(run),
        "advice": INCOMPLETE_ADVICE if run.state == "incomplete" else _sentence(run.epsilon_warning),
        "over": run.state in FINAL_STATES,
        "owners": [
            {
                "id": f"{answer.owner}/{answer.dataset}",
                "name": answer.name,
                "dataset": answer.dataset,
                "state": answer.standing.state,
                "says": describe_owner_status(answer, run.state in FINAL_STATES),
                "averaging": describe_averaging(run, answer),
                "exact": answer.standing.why,
            }
            for answer in run.answers
        ],
        "questions": [{"owner": name, "question": question} for name, question in run.questions.items()],
    }
    if run.model_path.exists():
        path = str(run.model_path)
        description["model"] = path
        description["command"] = command_line("predict", path, "FILE")
        description["python"] = f"p2pfl.load_model({path!r})"
    return description


def _sentence(text: str) -> str:
    return text[:1].upper() + text[1:]


def describe_run_status(run: RunRecord, *, is_brief: bool = False) -> str:
    """Summarize the status of a training run in one sentence, using the same wording as `p2pfl runs`."""
    if run.state == "denied" and run.possible:
        return f"The training cannot start: it needs {run.needed} owners, but only {run.possible} can take part."
    if run.state == "incomplete":
        return f"Incomplete: {describe_participation(run, is_brief=is_brief)}."
    state_texts = {"done": "training has finished", "running": "training is in progress"}
    if text := describe_participation(run, is_brief=is_brief) or state_texts.get(run.state, ""):
        return _sentence(f"{text}.")
    return f"{run.answers[0].name} {describe_owner_status(run.answers[0]).rstrip('.')}."


def describe_owner_status(answer: OwnerReply, has_ended: bool = False) -> str:
    """Describe one owner's status in a training run, as a phrase that follows the owner's name."""
    status = answer.standing
    reason_suffix = f": {explain_denial(display_reason(status.why))}" if status.why else ""
    pending_reason = display_reason(status.why)
    text = {
        "waiting": f"has not decided yet{f' ({without_period(pending_reason)})' if pending_reason else ''}",
        "denied": f"denied the proposal{reason_suffix}",
        "approved": "approved the proposal and is waiting for the other owners",
        "running": f"is training ({status.round} of {status.rounds} rounds done)",
        "done": "has finished training",
        "failed": f"did not finish{reason_suffix}",
    }[status.state]
    if not answer.asked:
        return (
            "was offline and did not receive the proposal" if has_ended else "is offline (proposal not delivered yet)"
        )
    return f"is offline, last status: {text}" if answer.unheard and not has_ended else text
