"""Describes whether a peer has ended with the same model as the other members."""

from collections.abc import Callable, Mapping, Sequence
from typing import TypedDict

from p2pfl.extensions.agreement.consensus.notices import Tag, split_tags, tag_of
from p2pfl.extensions.agreement.protocol import Agreement
from p2pfl.extensions.agreement.runs.records import RunEnd
from p2pfl.extensions.agreement.runs.resumption import HELP_ADVICE
from p2pfl.protocol.messages import MemberRecord

_HASH_CHARS = 6
_MAX_NAMES = 3


class Outcome(TypedDict, total=False):
    """The entry "common_model" of summary.json. The keys from `run` on are present only if `agreed` is true."""

    required: bool  # whether a member has asked for a common model, or the peer has given up without any model
    agreed: bool  # whether this peer has saved the model that the members agreed on
    text: str  # a sentence for the user
    cause: str  # why the run's common model is missing; absent otherwise
    hash: str  # of this peer's shared weights, or empty if it is unknown
    same_at: int  # the members that are known to have these weights, including this peer
    members: int
    run: str
    round: int
    contributors: list[str]
    unconfirmed: list[str]  # the members whose signature has not arrived
    signed: str  # the signed record, in hexadecimal
    signatures: list[dict[str, str]]  # each member's name, Ed25519 key and signature


def describe_outcome(
    agreement: Agreement, members: Sequence[MemberRecord], file_of: Callable[[str], str], *, is_saved: bool = True
) -> Outcome | None:
    """Return the outcome of a run, or None if there is nothing to compare.

    Args:
        file_of: Returns the path of a member's model file.
        is_saved: Whether the peer has saved its final model.
    """
    end = agreement.end
    if end is not None and agreement.has_result and is_saved:
        return describe_end(end.signed_by(agreement.signer), is_required=not agreement.is_optional)
    has_common_model = agreement.ending is not None or agreement.identity.resumption is not None
    if has_common_model:
        return _describe_failure(agreement, members, file_of, is_saved=is_saved)
    return _describe_comparison(agreement, members) if is_saved else None


def _describe_failure(
    agreement: Agreement, members: Sequence[MemberRecord], file_of: Callable[[str], str], *, is_saved: bool
) -> Outcome:
    """Return the outcome for a peer that has not saved its run's common model, with the cause and advice."""
    cause = _failure_cause(agreement)
    if agreement.has_result:
        situation = "has no common model"
        advice = "Free some disk space, and continue with --resume."
    elif agreement.saved_round and is_saved:
        situation = f"has saved its own model of round {agreement.saved_round}, not a common one"
        advice = _advise_asking_others(agreement, members, file_of)
    else:
        situation = "has no common model"
        advice = HELP_ADVICE
    has_nothing = bool(agreement.problem) and not agreement.saved_round
    is_required = not agreement.is_optional or agreement.has_result or has_nothing
    text = f"This peer {situation}: {cause}."
    if is_required:
        text += f" {advice}"
    member_count = max(1, len(_known_voters(agreement)))
    return Outcome(required=is_required, agreed=False, text=text, cause=cause, hash="", same_at=1, members=member_count)


def _failure_cause(agreement: Agreement) -> str:
    """Return why a peer has not saved its run's common model."""
    if agreement.has_result:
        return "the agreed model could not be saved"
    return agreement.problem or "it was stopped before the end of the run"


def _known_voters(agreement: Agreement) -> tuple[Tag, ...]:
    """Return the voters of the run that the peer has entered, or else of the run that it resumes."""
    state = agreement.identity.resumed_state() if agreement.ending is None else agreement.ending.voter.state
    return () if state is None else split_tags(state.voters)


def _advise_asking_others(agreement: Agreement, members: Sequence[MemberRecord], file_of: Callable[[str], str]) -> str:
    """Return advice that names who may have the common model: its signers if they are known, or else the voters."""
    holders = _known_voters(agreement) if agreement.end is None else agreement.end.signatures
    others = [member for member in members if tag_of(member.peer) in holders and member.peer != agreement.me]
    if not others:
        return HELP_ADVICE
    requests = [f"{member.name} for {file_of(member.name)}" for member in others[:_MAX_NAMES]]
    return f"If the others have finished, resume while one of them is running, or ask {', or '.join(requests)}."


def describe_end(end: RunEnd, *, is_required: bool = True) -> Outcome:
    """Return the outcome for a peer that has saved and signed the agreed model."""
    record = end.record
    names = end.names
    return Outcome(
        required=is_required,
        agreed=True,
        text=_describe_identical_models(record.hash, len(end.signatures), len(end.members)),
        hash=record.hash.hex(),
        same_at=len(end.signatures),
        members=len(end.members),
        run=record.run,
        round=record.round,
        contributors=sorted(names.get(tag, tag) for tag in split_tags(record.contributors)),
        unconfirmed=sorted(names.get(tag, tag) for tag in end.members - end.signatures.keys()),
        signed=record.signed_bytes().hex(),
        signatures=[
            {"name": names.get(tag, tag), "key": key.hex(), "signature": signature.hex()}
            for tag, (key, signature) in sorted(end.signatures.items())
        ],
    )


def _describe_comparison(agreement: Agreement, members: Sequence[MemberRecord]) -> Outcome | None:
    """Return how the final models of a run without a common model compare, or None if there is at most one."""
    comparison = agreement.comparison
    round = agreement.saved_round
    own = comparison.own_hash if comparison else b""
    hashes = comparison.hashes if comparison else {}
    expected = {tag_of(member.peer) for member in members if _may_have_reached(member, round)}
    have_others_left = len(expected | hashes.keys()) < 2  # perhaps because the run was ended while this peer slept
    if have_others_left:
        expected = {tag_of(member.peer) for member in members if member.since is not None}
    total = len(expected | hashes.keys())
    identical = max(1, list(hashes.values()).count(own))  # this peer counts even if its hash is unknown
    if total < 2 or round == 0:
        return None
    if identical == total:
        text = _describe_identical_models(own, identical, total)
    elif have_others_left:
        text = f"The other members left earlier, so their models may differ. This peer's is from round {round}."
    else:
        is_close = comparison.is_close_by_member if comparison else {}
        text = _describe_differences(hashes, is_close, total, round)
    return Outcome(required=False, agreed=False, text=text, hash=own.hex(), same_at=identical, members=total)


def _describe_differences(
    hashes: Mapping[Tag, bytes], is_close: Mapping[Tag, bool], member_count: int, round: int
) -> str:
    """Return the message for final models that are not all known to be identical.

    Args:
        is_close: Whether a member's model equals this peer's up to rounding, for the members of which that is known.
    """
    own_round = f"This peer's is from round {round}."
    if not all(is_close.values()):
        return f"The members' models differ. {own_round}"
    if len(is_close) == member_count:
        return f"The members' shared weights are equal up to rounding. This peer's are from round {round}."
    hashes_differ = len(set(hashes.values())) > 1
    is_distance_unknown = any(tag not in is_close for tag in hashes)  # a model may be zero or not finite
    if hashes_differ and is_distance_unknown:
        return f"The members' models are not identical, but the size of the difference is unknown. {own_round}"
    incomplete = "Not all members' models could be compared, so they may still be the same."
    return f"{incomplete} {own_round}"


def _may_have_reached(member: MemberRecord, round: int) -> bool:
    """Return whether a member may have trained up to a round. A failed one may have continued without this peer."""
    if member.since is None:  # it was never given a first round
        return False
    if member.state == "left":
        left_in_round = member.until or 0
        return left_in_round >= round
    return True


def _describe_identical_models(digest: bytes, count: int, total: int) -> str:
    return f"model {digest.hex()[:_HASH_CHARS]}, the same at {count} of {total} members"
