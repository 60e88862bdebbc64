"""Summarizes the plan of a study for the data owner who decides on it, on the page and in the terminal."""

from datetime import timedelta

from p2pfl.desk.requests.summary import OwnerDecision, OwnerRecords, RequestSummary
from p2pfl.grid.policy.queue import approval_expiry, explain_closing
from p2pfl.grid.policy.study_queue import StudyRequest
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import pluralize, printable

_DECISIONS: dict[str, tuple[OwnerDecision, ...]] = {"waiting": ("approve", "deny"), "approved": ("revoke",)}


def summarize_study(request: StudyRequest, records: OwnerRecords) -> RequestSummary:
    """Summarize a scientist's study plan for the owner, with its current stage and the possible decisions."""
    plan = request.plan
    stage = request.state(records.now)
    who = printable(request.scientist_name) or f"member {request.scientist[:8]}"
    amended = [
        f"{records.names.get(owner) or owner[:8]} has amended its rows {pluralize(count, 'time')}."
        for owner, count in request.amendments.items()
    ]

    facts = [
        ("Study", plan.title),
        ("Scientist", f"{who} (ID {request.scientist[:8]})"),
        ("Amendments", " ".join(amended)),
        ("Included rows", " and ".join(plan.include) or "All"),
        *((f"Column {column.name}", str(column)) for column in plan.derived),
        *((f"Analysis {fit.name}", str(fit)) for fit in plan.fits),
        (
            "What is released",
            f"Only the final tables over all owners. They are exact, and are checked together with all earlier answers "
            f"so that none describes fewer than {MIN_ROWS} patients. The checks do not detect every attack.",
        ),
    ]
    text_by_stage = {
        "waiting": "The plan is waiting for your decision.",
        "approved": f"You approved the plan. {who} can run it until {request.expires or records.now:%Y-%m-%d}.",
        "denied": f"You denied the plan: {request.denied.rstrip('.')}.",
        "expired": "Your approval has expired.",
        "closed": f"The plan is closed, because {explain_closing(request.closed)}.",
    }

    return RequestSummary(
        id=request.id,
        who=who,
        title=f"{who} asks to run a study on {request.dataset}",
        purpose=printable(plan.title),
        stage=stage,
        standing=printable(text_by_stage[stage]),
        received=request.received.timestamp(),
        facts=tuple((printable(title), printable(text)) for title, text in facts if text),
        decisions=_DECISIONS.get(stage, ()),
        reasons=("The patients' consent does not cover this study.", "Our ethics committee has not approved it."),
        until=f"{approval_expiry(request.policy, records.now) - timedelta(seconds=1):%Y-%m-%d}",
        is_study=True,
    )
