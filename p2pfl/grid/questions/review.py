"""Decides whether an owner may answer a statistics query or a fit, based on its policy, schema and earlier answers."""

import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from p2pfl.budget import queried_groups
from p2pfl.budget.log import open_release_log
from p2pfl.budget.refusals import totals_refusal_reason
from p2pfl.errors import Denied, UsageError
from p2pfl.fits.requests.plan import parse_plan
from p2pfl.fits.requests.request import FitError
from p2pfl.grid.catalog.published_datasets import PublishedDataset, get_published_dataset
from p2pfl.grid.messages.questions import MAX_GROUPS, ColumnQuery, ParticipationOffer, Study, format_column_names
from p2pfl.grid.policy.decision import ReleaseHistory, RequestTerms, decide_request
from p2pfl.grid.policy.policy import DatasetPolicy, RequestKind, parse_policy
from p2pfl.grid.policy.release_counts import count_answers
from p2pfl.grid.policy.study_queue import StudyRequest, require_approval
from p2pfl.grid.questions.columns import local_column_name, schema_mismatch_reason
from p2pfl.grid.questions.plan_check import plan_mismatch_reason
from p2pfl.limits import MIN_OWNERS
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import companion_network_name
from p2pfl.types import PeerId

_HASH_PERSONALIZATION = b"p2pfl rows 1"


class Asker(NamedTuple):
    """The scientist who sends a query."""

    id: PeerId
    name: str


def review_question(
    dataset: str,
    queries: Sequence[ColumnQuery] | Study,
    scientist: Asker,
    network: str,
    identity: Identity,
    owners: int | None = None,
) -> ParticipationOffer:
    """Check whether this owner may answer a statistics query or a plan, and return its conditions for participating.

    A plan with a title is stored for the owner's decision, if the policy asks for one.

    Args:
        identity: The owner's identity. Its secret keys the hash of the rows, so that the hash reveals nothing.
        owners: The number of owners in the secure sum. Defaults to the minimum that the policy requires.

    Raises:
        Denied: If the owner does not participate. The message contains no private information.
        UsageError: If the owner's files cannot be read.
    """
    try:
        published = get_published_dataset(dataset)
    except UsageError:
        raise Denied("not allowed", f"dataset {dataset!r} is no longer published") from None
    policy = parse_policy(published.policy, str(published.policy_path))
    min_owners = required_owners(policy)
    if owners is not None and owners < min_owners:
        raise Denied("not allowed", f"the secure sum includes {owners} owners, but at least {min_owners} are required")

    # Apply the policy. Only a plan with a title can wait for the owner's decision; other queries are denied instead.
    study = queries if isinstance(queries, Study) else None
    now = datetime.now(UTC)
    kind: RequestKind = "fits" if study else "statistics"
    terms = RequestTerms(proposer=scientist.id, kind=kind, samples=published.samples, summed=min_owners)
    decision = decide_request(policy, terms, ReleaseHistory(), now.date())
    can_wait = study is not None and bool(study.plan.title)
    if decision.verdict == "denied" or (decision.verdict == "queued" and not can_wait):
        hint = ". Ask the owner to add you to the dataset's policy." if decision.verdict == "queued" else ""
        if kind == "fits" and "statistics" in policy.kinds and "fits" not in policy.kinds:
            hint = '. The owner can allow fits with the policy preset "fits".'
        raise Denied("not allowed", "; ".join(decision.reasons) + hint)

    # Check that the dataset can answer the question.
    if isinstance(queries, Study):
        columns, reason = _review_study(published, queries, identity.peer)
    else:
        columns = tuple(query.column for query in queries)
        reason = schema_mismatch_reason(published.schema, queries)
    if not reason:
        num_answers = len(study.plan.fits) if study else 1
        reason = answer_limit_refusal(published, policy, scientist.id, num_answers)
    if reason:
        raise Denied("not allowed", reason)
    if published.change_warning():
        raise Denied(
            "not allowed", "the dataset has changed since it was published. Its owner must run p2pfl dataset update."
        )

    if study and decision.verdict == "queued":
        require_approval(
            StudyRequest(
                plan=study.plan,
                scientist=scientist.id,
                scientist_name=scientist.name,
                network=network,
                dataset=dataset,
                amendments=study.amendments,
                policy=policy,
                received=now,
            )
        )

    # The offer lists the groups of owners with which this owner has answered before.
    keys = group_history_keys(published, columns)
    earlier_groups = queried_groups.load_queried_groups(group_history_folder(network), keys)
    return ParticipationOffer(
        mark=keyed_rows_hash(published, identity.secret),
        owners=min_owners,
        before=tuple(tuple(group) for group in earlier_groups[-MAX_GROUPS:]),
    )


def _review_study(published: PublishedDataset, study: Study, owner: PeerId) -> tuple[tuple[str, ...], str]:
    """Return the columns of a study, and the reason why the dataset cannot take part or else ""."""
    try:
        plan = parse_plan(study.plan)
    except FitError as error:
        return (), str(error)
    if study.amendments.get(owner, 0) != published.amendments:
        return (), "the request does not name the latest amendment of the rows. Repeat it."
    return plan.columns, plan_mismatch_reason(published.schema, plan) or budget_refusal(published)


def required_owners(policy: DatasetPolicy) -> int:
    """Return the minimum number of owners over which a policy allows totals."""
    return max(MIN_OWNERS, policy.secure)


def budget_refusal(published: PublishedDataset) -> str:
    """Return a refusal reason if a dataset has or shares a privacy budget, or "" otherwise. It names no file."""
    has_budget = totals_refusal_reason(published.ledger_name)
    return "the dataset has a privacy budget, which an exact fit would bypass" if has_budget else ""


def answer_limit_refusal(
    published: PublishedDataset, policy: DatasetPolicy, scientist: PeerId, answers: int = 1
) -> str:
    """Return a refusal reason if more `answers` would exceed the policy's limit for a scientist, or "" otherwise.

    Raises `UsageError` if the release log is corrupt.
    """
    if count_answers(open_release_log().entries, published.ledger_name, scientist) + answers <= policy.releases:
        return ""
    reason = f"the owner's limit of {policy.releases} statistics queries and fits per scientist has been reached"
    if answers > 1:
        reason += f", or the {answers} fits of the plan would exceed it"
    return reason


def group_history_keys(published: PublishedDataset, columns: Sequence[str]) -> list[str]:
    """Return the column names under which the group of owners that answers a query is recorded."""
    return [local_column_name(published.schema, name) for name in columns] or [format_column_names(())]


def group_history_folder(network: str) -> str:
    """Return the name of the folder that stores the owner groups of a network's earlier statistics queries."""
    return companion_network_name(network, "questions")


def keyed_rows_hash(published: PublishedDataset, secret: bytes) -> str:
    """Return a keyed hash that identifies the current rows of a dataset without revealing anything about them."""
    rows = (published.rows_id or published.source_id).encode()
    return hashlib.blake2b(rows, digest_size=8, key=secret[:64], person=_HASH_PERSONALIZATION).hexdigest()
