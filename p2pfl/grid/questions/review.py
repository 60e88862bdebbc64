"""Decides whether an owner may answer a statistics query or a fit, based on its policy, schema and earlier answers."""

import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime

import msgspec

from p2pfl.budget import queried_groups
from p2pfl.budget.gate import totals_refusal_reason
from p2pfl.budget.log import open_release_log
from p2pfl.errors import Denied, UsageError
from p2pfl.fits.formula import parse_request
from p2pfl.fits.request import REVISIONS, FitError, FitRequest
from p2pfl.grid.catalog.published_datasets import PublishedDataset, get_published_dataset
from p2pfl.grid.messages.questions import MAX_GROUPS, ColumnQuery, ParticipationOffer, format_column_names
from p2pfl.grid.policy.decision import ReleaseHistory, RequestTerms, decide_request
from p2pfl.grid.policy.policy import DatasetPolicy, RequestKind, parse_policy
from p2pfl.grid.policy.release_counts import count_answers
from p2pfl.grid.questions.columns import local_column_name, missing_column_reason, schema_mismatch_reason
from p2pfl.grid.questions.grouping import MIN_OWNERS
from p2pfl.trust.network_key import companion_network_name
from p2pfl.types import PeerId

_HASH_PERSONALIZATION = b"p2pfl rows 1"


def review_question(
    dataset: str,
    queries: Sequence[ColumnQuery] | FitRequest,
    scientist: PeerId,
    network: str,
    secret: bytes,
    owners: int | None = None,
) -> ParticipationOffer:
    """Check whether this owner may answer a statistics query or a fit, and return its conditions for participating.

    Args:
        secret: The owner's private key. It keys the hash of the rows, so that the hash reveals nothing to others.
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
    kind: RequestKind = "fits" if isinstance(queries, FitRequest) else "statistics"
    terms = RequestTerms(proposer=scientist, kind=kind, samples=published.samples, summed=min_owners)
    decision = decide_request(policy, terms, ReleaseHistory(), datetime.now(UTC).date())
    if decision.verdict != "approved":
        hint = ". Ask the owner to add you to the dataset's policy." if decision.verdict == "queued" else ""
        if kind == "fits" and "statistics" in policy.kinds and "fits" not in policy.kinds:
            hint = '. The owner can allow fits with the policy preset "fits".'
        raise Denied("not allowed", "; ".join(decision.reasons) + hint)
    if isinstance(queries, FitRequest):
        try:
            columns = parse_request(queries).columns
        except FitError as error:
            raise Denied("not allowed", str(error)) from None
        reason = missing_column_reason(published.schema, columns) or budget_refusal(published)
    else:
        columns, reason = tuple(query.column for query in queries), schema_mismatch_reason(published.schema, queries)
    if reason := reason or answer_limit_refusal(published, policy, scientist):
        raise Denied("not allowed", reason)
    if published.change_warning():
        raise Denied(
            "not allowed", "the dataset has changed since it was published. Its owner must run p2pfl dataset update."
        )
    keys = group_history_keys(published, columns)
    earlier_groups = queried_groups.load_queried_groups(group_history_folder(network), keys)
    return ParticipationOffer(
        mark=keyed_rows_hash(published, secret),
        owners=min_owners,
        before=tuple(tuple(group) for group in earlier_groups[-MAX_GROUPS:]),
        revision=REVISIONS.get(queries.method, 0) if isinstance(queries, FitRequest) else 0,
    )


def required_owners(policy: DatasetPolicy) -> int:
    """Return the minimum number of owners over which a policy allows totals."""
    return max(MIN_OWNERS, policy.secure)


def budget_refusal(published: PublishedDataset) -> str:
    """Return a refusal reason if a dataset has or shares a privacy budget, or "" otherwise. It names no file."""
    has_budget = totals_refusal_reason(published.ledger_name)
    return "the dataset has a privacy budget, which an exact fit would bypass" if has_budget else ""


def answer_limit_refusal(published: PublishedDataset, policy: DatasetPolicy, scientist: PeerId) -> str:
    """Return a refusal reason if a scientist has reached the policy's limit on answers, or "" otherwise.

    Raises `UsageError` if the release log is corrupt.
    """
    if count_answers(open_release_log().entries, published.ledger_name, scientist) < policy.releases:
        return ""
    return f"the owner's limit of {policy.releases} statistics queries and fits per scientist has been reached"


def group_history_keys(published: PublishedDataset, columns: Sequence[str]) -> list[str]:
    """Return the column names under which the group of owners that answers a query is recorded."""
    return [local_column_name(published.schema, name) for name in columns] or [format_column_names(())]


def group_history_folder(network: str) -> str:
    """Return the name of the folder that stores the owner groups of a network's earlier statistics queries."""
    return companion_network_name(network, "questions")


def keyed_rows_hash(published: PublishedDataset, secret: bytes) -> str:
    """Return a keyed hash that identifies the current rows of a dataset without revealing anything about them."""
    source = published.source
    # The split does not affect the rows that a query covers.
    options = sorted(item for item in (source.reading or {}).items() if item[0] not in ("group", "time"))
    rows = msgspec.json.encode(
        (source.data, source.part, source.alpha, source.seed, source.missing, published.fingerprint, *options)
    )
    return hashlib.blake2b(rows, digest_size=8, key=secret[:64], person=_HASH_PERSONALIZATION).hexdigest()
