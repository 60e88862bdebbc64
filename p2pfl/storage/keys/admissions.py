"""Stores the records of which member admitted which peer to a network. Running peers share these records."""

import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Literal, TypeAlias

from p2pfl.errors import UsageError
from p2pfl.printable import printable
from p2pfl.protocol.membership.admissions import SIBLING, find_machine_peers, merge_admissions, sign_admission
from p2pfl.protocol.messages import AdmissionRecord
from p2pfl.storage.files.home import create_and_lock_folder, network_folder
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.keys.identities import load_or_create_identity, local_peer_ids
from p2pfl.storage.keys.known_peers import known_peer_names
from p2pfl.trust.identity import Identity
from p2pfl.types import PeerId

AdmissionMethod: TypeAlias = Literal["code", "machine", "sibling"]  # see `AdmissionRecord.way`

_MAX_NAME_LENGTH = 64
_LINK_LOCK = ".links.lock"  # keeps peers that start together from forming separate groups


def record_admission(
    network: str,
    newcomer: PeerId,
    newcomer_name: str,
    *,
    inviter: Identity,
    inviter_name: str,
    way: AdmissionMethod = "code",
    at: float | None = None,
) -> AdmissionRecord:
    """Create, sign and store a record that a new peer was admitted to a network.

    The peers on this machine send the record to the other members immediately, or when the next one starts. The new
    peer can also store the returned record with `store_admissions` and then distribute it itself.

    Args:
        newcomer: The ID that the new peer will have in the network.
        inviter: The identity of the local peer that admitted the new peer.
        at: The time of admission as a Unix timestamp. Defaults to the current time.

    Raises:
        UsageError: The network's folder is not writable.
    """
    admission = _sign(network, newcomer, newcomer_name, inviter, inviter_name, way, at)
    _merge_and_store(network, (admission,), prefer_new=True)
    return admission


def _sign(
    network: str,
    peer: PeerId,
    name: str,
    signer: Identity,
    signer_name: str,
    way: AdmissionMethod,
    at: float | None = None,
) -> AdmissionRecord:
    admission = AdmissionRecord(
        peer=peer,
        name=printable(name)[:_MAX_NAME_LENGTH] or "a peer",
        by=signer.peer,
        by_name=printable(signer_name)[:_MAX_NAME_LENGTH] or "a peer",
        by_key=signer.public,
        at=int(time.time() if at is None else at),
        way=way,
    )
    return sign_admission(admission, network, signer)


def store_admissions(network: str, records: Iterable[AdmissionRecord]) -> None:
    """Add verified admission records to those stored for a network, up to the size limit. Raises UsageError."""
    _merge_and_store(network, records, prefer_new=False)


def load_admissions(network: str) -> tuple[AdmissionRecord, ...]:
    """Load the records of which peers were admitted to a network.

    Other members resend the records, so a missing or damaged file gives an empty result.
    """
    try:
        return _admissions_file(network).read() or ()
    except UsageError:
        return ()


def link_local_peers(network: str, identity: Identity, name: str) -> None:
    """Record that the peers stored in the home folder are on one machine, so that a ban can include all of them.

    Each peer that lacks a link is linked to the latest peer that has one, and both sign a record. If that peer has been
    admitted, its record also shows other members where the second name comes from, such as `NAME-scientist`.

    The starting peer's `identity` is not linked if it is stored elsewhere. It may belong to a guest from another
    machine, and a link is permanent.

    Raises:
        UsageError: The identities cannot be read, or the records cannot be stored.
    """
    names = {peer: stem for stem, peer in local_peer_ids(network).items()}
    if identity.peer in names:
        names[identity.peer] = name
    if len(names) < 2:
        return

    def load_identity(peer: PeerId) -> Identity:
        return identity if peer == identity.peer else load_or_create_identity(network, names[peer])

    with create_and_lock_folder(network_folder(network), _LINK_LOCK):
        stored = load_admissions(network)
        admitted = set(group_by_admitted_peer(stored))
        by_time = sorted(stored, key=lambda record: record.at)
        linkable = [record.peer for record in by_time if record.peer in names]
        anchor = linkable[-1] if linkable else min(names)  # the peer to which the others are linked

        records = []
        for peer in sorted(names.keys() - find_machine_peers(stored, anchor)):
            way: AdmissionMethod = "machine" if anchor in admitted and peer not in admitted else "sibling"
            records.append(_sign(network, anchor, names[anchor], load_identity(peer), names[peer], "sibling"))
            records.append(_sign(network, peer, names[peer], load_identity(anchor), names[anchor], way))

        known = {(record.peer, record.by) for record in stored}
        if new := [record for record in records if (record.peer, record.by) not in known]:
            _merge_and_store(network, new, prefer_new=True)


def group_by_admitted_peer(admissions: Iterable[AdmissionRecord]) -> Mapping[PeerId, Sequence[AdmissionRecord]]:
    """Group admission records by the ID of the admitted peer, with each group sorted from oldest to newest.

    Sibling records are left out, because they admit nobody.
    """
    groups: dict[PeerId, list[AdmissionRecord]] = {}
    for admission in sorted(admissions, key=lambda admission: admission.at):
        if admission.way != SIBLING:
            groups.setdefault(admission.peer, []).append(admission)
    return groups


def admissions_to_json(admissions: Iterable[AdmissionRecord]) -> list[dict[str, object]]:
    """Convert admission records to JSON-serializable dictionaries, omitting keys, signatures and sibling records."""
    return [
        {
            "id": admission.peer,
            "name": admission.name,
            "by": admission.by_name,
            "by_id": admission.by,
            "at": admission.at,
            "way": admission.way,
        }
        for admission in admissions
        if admission.way != SIBLING
    ]


def describe_admissions(admissions: Sequence[AdmissionRecord], now: datetime | None = None) -> str:
    """Describe who admitted a peer and when, as in "by ann, 3 May", or return "" if there are no records."""
    today = now or datetime.now().astimezone()
    return " and ".join(_describe_admission(admission, today) for admission in admissions)


def _describe_admission(admission: AdmissionRecord, today: datetime) -> str:
    if admission.way == "machine":
        return f"with {printable(admission.by_name)}, on the same machine"
    day = datetime.fromtimestamp(admission.at, today.tzinfo)
    return f"by {printable(admission.by_name)}, {day.day} {day:%b}" + (f" {day.year}" if day.year != today.year else "")


def _merge_and_store(network: str, records: Iterable[AdmissionRecord], *, prefer_new: bool) -> None:
    """Merge admission records into the stored ones. If `prefer_new` is True, new records win when space runs out."""
    known_names = known_peer_names(network)
    with create_and_lock_folder(network_folder(network)):
        stored = load_admissions(network)
        merged = (
            merge_admissions(tuple(records), stored, known_names.__contains__)
            if prefer_new
            else merge_admissions(stored, records, known_names.__contains__)
        )
        if set(merged) != set(stored):
            _admissions_file(network).write(merged)


def _admissions_file(network: str) -> JsonFile[tuple[AdmissionRecord, ...]]:
    path = network_folder(network) / "admissions.json"
    return JsonFile(path, tuple[AdmissionRecord, ...], error_path=path)
