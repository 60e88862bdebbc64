"""Describes whether a peer has ended with the same model as the other members."""

from collections.abc import Callable, Sequence
from typing import TypedDict

from p2pfl.extensions.agreement.notices import split_tags, tag_of
from p2pfl.extensions.agreement.protocol import Agreement
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.messages import MemberRecord

_HASH_CHARS = 6
_MAX_NAMES = 3
_ADVICE = "To end with one common model, start the run with --common-model."


class Outcome(TypedDict, total=False):
    """The entry "common_model" of summary.json. The keys from `run` on are present only if `agreed` is true."""

    required: bool  # whether the run has the setting `common_model`
    agreed: bool  # whether this peer has saved the model that the members agreed on
    text: str  # a sentence for the user
    cause: str  # why a required model is missing; absent otherwise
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
    agreement: Agreement, members: Sequence[MemberRecord], file_of: Callable[[str], str]
) -> Outcome | None:
    """Return the outcome of a run, or None if there is nothing to compare. `file_of` names a member's model file."""
    if (ending := agreement.ending) is None:
        return _describe_comparison(agreement, members)
    state, names = ending.voter.state, {tag_of(peer): name for peer, name in display_names(members).items()}
    if (record := state.record) is None or ending.result is None:
        others = [m for m in members if m.peer in ending.signatures or (not record and tag_of(m.peer) in state.voters)]
        files = [f"{m.name} for {file_of(m.name)}" for m in others if m.peer != agreement.me][:_MAX_NAMES]
        advice = f" If the others have finished, ask {', or '.join(files)}." if files else ""
        cause = ending.problem or "it was stopped before the end of the run"
        own = f"has saved its own model of round {agreement.saved_round}, not a common one"
        text = f"This peer {own if agreement.saved_round else 'has no common model'}: {cause}.{advice}"
        voters = len(split_tags(state.voters))
        return Outcome(required=True, agreed=False, text=text, cause=cause, hash="", same_at=1, members=voters)
    signers = [member for member in members if member.peer in ending.signatures]
    count, total = max(1, len(signers)), max(1, len(ending.members))
    return Outcome(
        required=True,
        agreed=True,
        text=_sameness(record.hash, count, total),
        hash=record.hash.hex(),
        same_at=count,
        members=total,
        run=record.run,
        round=record.round,
        contributors=sorted(names.get(tag, tag) for tag in split_tags(record.contributors)),
        unconfirmed=sorted(names.get(tag, tag) for tag in ending.members - {*map(tag_of, ending.signatures)}),
        signed=record.signed_bytes().hex(),
        signatures=[
            {"name": m.name, "key": m.key.hex(), "signature": ending.signatures[m.peer].hex()} for m in signers
        ],
    )


def _describe_comparison(agreement: Agreement, members: Sequence[MemberRecord]) -> Outcome | None:
    """Members that have failed are counted, because they may have gone on without this peer."""
    comparison, round = agreement.comparison, agreement.saved_round
    own, hashes = (comparison.own_hash, comparison.hashes) if comparison else (b"", {})
    tags = {tag_of(m.peer) for m in members if m.since is not None and (m.state != "left" or (m.until or 0) >= round)}
    count, total = max(1, [*hashes.values()].count(own)), len(tags | hashes.keys())
    if total < 2 or not round:
        return None
    if count == total:
        text = _sameness(own, count, total)
    elif len(set(hashes.values())) > 1:
        text = f"The members' models differ. This peer's is from round {round}. {_ADVICE}"
    else:
        text = f"Not all members' models could be compared. This peer's is from round {round}. {_ADVICE}"
    return Outcome(required=False, agreed=False, text=text, hash=own.hex(), same_at=count, members=total)


def _sameness(digest: bytes, count: int, total: int) -> str:
    return f"model {digest.hex()[:_HASH_CHARS]}, the same at {count} of {total} members"
