"""Synchronizes the records of who was admitted to a network between a live peer and the local disk."""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.events import RunEvent, Told
from p2pfl.printable import printable
from p2pfl.protocol.messages import AdmissionRecord
from p2pfl.protocol.participant import PeersAdmitted
from p2pfl.storage.files.home import network_folder
from p2pfl.storage.keys.admissions import link_local_peers, load_admissions, store_admissions
from p2pfl.trust.identity import Identity

_POLL_INTERVAL_S = 2.0  # interval between checks of the admissions file, which `p2pfl network invite` also writes
_RECENT_ADMISSION_S = 3600.0  # only admissions more recent than this are reported
_MAX_LISTED_ADMISSIONS = 5  # maximum number of admissions listed at once, since a hostile member can forge many


async def watch_admissions(
    network: str,
    identity: Identity,
    name: str,
    get_admissions: Callable[[], Sequence[AdmissionRecord]],
    submit: Callable[[PeersAdmitted], None],
    emit: Callable[[RunEvent], None],
) -> None:
    """Synchronize admission records between a live peer and the admissions file, until canceled.

    Args:
        identity: The identity of the live peer.
        name: The name of the live peer.
        get_admissions: Function that returns the admissions that the peer knows, from other members and from `submit`.
            It returns a different object if and only if they have changed.
        submit: Callback that passes the admissions stored on this machine to the peer.
        emit: Callback that receives an event for each newly admitted peer.
    """
    with suppress(UsageError):
        await asyncio.to_thread(link_local_peers, network, identity, name)
    path = network_folder(network) / "admissions.json"
    current = get_admissions()
    saved: Sequence[AdmissionRecord] | None = None
    last_version: tuple[int, int, int] | None = None
    while True:
        previous, current = current, get_admissions()
        if current is not saved:
            saved = current
            with suppress(UsageError):  # if the disk is full, other members resend the records in the next run
                await asyncio.to_thread(store_admissions, network, current)
            for message in _admission_messages(set(current).difference(previous)):
                emit(Told(peer=identity.peer, text=message))
        version = await asyncio.to_thread(_file_version, path)
        if version != last_version:
            last_version = version
            submit(PeersAdmitted(await asyncio.to_thread(load_admissions, network)))
        await asyncio.sleep(_POLL_INTERVAL_S)


def _admission_messages(admissions: Iterable[AdmissionRecord]) -> list[str]:
    """Return messages that announce the peers that were recently admitted with an invitation code."""
    recent = [
        admission
        for admission in admissions
        if admission.way == "code" and abs(time.time() - admission.at) < _RECENT_ADMISSION_S
    ]
    if len(recent) > _MAX_LISTED_ADMISSIONS:
        return [f"{len(recent)} peers were admitted to the network. Run  p2pfl peers  to see who admitted them."]
    return [
        f"{printable(admission.name)} was admitted to the network by {printable(admission.by_name)}"
        for admission in recent
    ]


def _file_version(path: Path) -> tuple[int, int, int] | None:
    """Return a file's inode, modification time and size to detect changes, or None if the file is inaccessible."""
    try:
        stat = path.stat()
    except OSError:
        return None
    return (stat.st_ino, stat.st_mtime_ns, stat.st_size)
