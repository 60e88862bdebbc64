"""Stores the identities of this machine's peers, and ensures that only one process uses an identity at a time."""

import os
import re
import secrets
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.errors import UsageError
from p2pfl.storage.files.file_lock import FileLock, read_lock_note
from p2pfl.storage.files.home import explain_write_errors, home, make_private_folder, network_folder
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.trust.identity import SECRET_BYTES, Identity
from p2pfl.trust.network_key import KeyRing
from p2pfl.types import PeerId

_STARTS_SHIFT = 16  # incarnation = starts << 16, which leaves 65,536 incarnations per run for refutations
_MAX_PEERS_PER_NAME = 1000
_MAX_NOTED_ADDRESSES, _MAX_NOTED_ADDRESS_BYTES = 8, 100  # a lock file's note is limited to 1,024 bytes
_REPLACED_SUFFIX = ".former"  # file name suffix of identities that were replaced


class IdentityInUse(UsageError):
    """Raised when another process on this machine has locked an identity file."""


class _StoredIdentity(msgspec.Struct, frozen=True):
    peer: PeerId  # only for human readers, since the ID is derived from the secret
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    starts: Annotated[int, Meta(ge=0, lt=1 << 24)] = 0


class _LockNote(msgspec.Struct, frozen=True):
    pid: int
    tag: str = ""
    banned: int = 0
    addresses: tuple[str, ...] = ()


class RunningLocalPeer(msgspec.Struct, frozen=True):
    """A peer that is running on this machine, together with the network key that it uses."""

    name: str
    pid: int
    tag: str  # tag of the peer's network key, or empty if not yet known
    banned: int  # number of peers on its ban list
    addresses: tuple[str, ...] = ()  # an address at which the peer listens, followed by those that its user provided


class LockedIdentity:
    """A peer identity that is locked for this process until `release` is called or the `with` block ends."""

    def __init__(self, path: Path, stored: _StoredIdentity, lock: FileLock) -> None:
        self.path = path
        self.identity = Identity(stored.secret)
        self.incarnation = stored.starts << _STARTS_SHIFT
        self._lock = lock

    def record_key_ring(self, ring: KeyRing, addresses: Iterable[str] = ()) -> None:
        """Record the peer's network key and addresses in the lock file, for the `p2pfl network` commands."""
        short = tuple(address for address in addresses if len(address.encode()) <= _MAX_NOTED_ADDRESS_BYTES)
        note = _LockNote(os.getpid(), ring.key.tag, len(ring.banned), short[:_MAX_NOTED_ADDRESSES])
        try:
            self._lock.write_note(msgspec.json.encode(note))
        except OSError:
            return  # the disk is full, and the note is only informational

    def renew(self) -> PeerId:
        """Replace the peer's identity with a new key pair, and return the new peer ID.

        The old identity is kept in a separate file, so that its runs can still be resumed.

        Raises:
            UsageError: The identity files cannot be written.
        """
        file = JsonFile(self.path, _StoredIdentity, error_path=self.path)
        if (stored := file.read()) is not None:
            JsonFile(_unused_backup_path(self.path), _StoredIdentity, error_path=self.path).write(stored)
        secret = secrets.token_bytes(SECRET_BYTES)
        self.identity, self.incarnation = Identity(secret), 1 << _STARTS_SHIFT
        file.write(_StoredIdentity(self.identity.peer, secret, 1))
        return self.identity.peer

    def release(self) -> None:
        """Release the lock on the peer identity, so that another process can use it."""
        self._lock.release()

    def __enter__(self) -> "LockedIdentity":
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def lock_identity(
    network: str,
    name: str,
    *,
    file: Path | str | None = None,
    peer: PeerId | None = None,
    strict: bool = False,
    after_incarnation: int = 0,
) -> LockedIdentity:
    """Lock the identity of a local peer, creating the identity if necessary, and increment its start count.

    Args:
        network: The name of the peer's network.
        name: The name of the peer. If its identity is in use, the process becomes a different peer and uses the next
            free file (`NAME-2.json` and so on).
        file: The identity file to use instead of the default.
        peer: The ID that the identity must have, for resuming a run.
        strict: Whether to raise an error if the identity is in use, instead of using the next free file.
        after_incarnation: An incarnation number that other peers may have seen. The new incarnation will be higher.

    Raises:
        UsageError: The identity is in use, missing, unreadable or not writable. The message names the file.
    """
    folder = network_folder(network) / "identities"
    make_private_folder(folder)
    if file is not None:
        path = Path(file).expanduser()
        return _lock_identity_file(path, after_incarnation, _check_resumable(path, peer))
    if peer is not None:
        return _lock_identity_file(_find_identity_file(folder, peer, name), after_incarnation, peer)
    stem = _file_stem(name)
    if strict:
        return _lock_identity_file(folder / f"{stem}.json", after_incarnation, None)
    for number in range(1, _MAX_PEERS_PER_NAME):
        locked_identity = _try_lock_identity_file(
            folder / (f"{stem}.json" if number == 1 else f"{stem}-{number}.json"), after_incarnation
        )
        if locked_identity is not None:
            return locked_identity
    raise UsageError(
        f"too many peers named {name!r} are running in network {network!r} (the limit is {_MAX_PEERS_PER_NAME}). "
        "Choose another name."
    )


def load_or_create_identity(network: str, name: str) -> Identity:
    """Return the key pair of a local peer for signing, even while the peer is running. Create it if necessary.

    Raises:
        UsageError: The identity cannot be read or written.
    """
    stored = JsonFile(network_folder(network) / "identities" / f"{_file_stem(name)}.json", _StoredIdentity).read()
    if stored is not None:
        return Identity(stored.secret)
    with lock_identity(network, name, strict=True) as locked_identity:
        return locked_identity.identity


def running_peers(network: str) -> list[RunningLocalPeer]:
    """List the peers of a network that are running on this machine and have their identity in `P2PFL_HOME`."""
    peers = []
    for path in sorted((network_folder(network) / "identities").glob(".*.json.lock")):
        note = read_lock_note(path)
        if note is not None:
            name = path.name.removeprefix(".").removesuffix(".json.lock")
            try:
                lock_note = msgspec.json.decode(note, type=_LockNote)
            except msgspec.MsgspecError:
                lock_note = _LockNote(0)  # the peer is still starting
            peers.append(RunningLocalPeer(name, lock_note.pid, lock_note.tag, lock_note.banned, lock_note.addresses))
    return peers


def find_running_peer(network: str, name: str) -> RunningLocalPeer | None:
    """Return the running local peer that uses the identity for `name`, or None if there is no such peer."""
    return next((peer for peer in running_peers(network) if peer.name == _file_stem(name)), None)


def local_peer_ids(network: str) -> dict[str, PeerId]:
    """Return the peer IDs of a network's identities stored on this machine, keyed by file name without `.json`.

    Replaced identities are excluded, because another machine may be using them.
    """
    peer_ids = {}
    for path in _identity_files(network):
        stored = JsonFile(path, _StoredIdentity).read()
        if stored is not None:
            peer_ids[path.stem] = Identity(stored.secret).peer
    return peer_ids


def networks_with_identities() -> list[str]:
    """List the networks in which peers on this machine have participated, including networks without a key."""
    return sorted(path.parent.name for path in (home() / "networks").glob("*/identities"))


def network_of_local_peer(peer: PeerId) -> str:
    """Return the network in whose folder a peer's identity is stored, or "" unless there is exactly one."""
    found = []
    for network in networks_with_identities():
        with suppress(UsageError):  # a damaged identity is reported where it is used
            if peer in local_peer_ids(network).values():
                found.append(network)
    return found[0] if len(found) == 1 else ""


def renew_identities(network: str) -> dict[str, PeerId]:
    """Replace the identities of all local peers in a network, and return the new IDs keyed by file name stem.

    Raises:
        UsageError: One of the peers is running, or its identity file cannot be read or written.
    """
    with ExitStack() as stack:
        # Lock all identities before changing any of them.
        locked_identities = [
            stack.enter_context(_lock_identity_file(path, 0, None)) for path in _identity_files(network)
        ]
        return {identity.path.stem: identity.renew() for identity in locked_identities}


def _identity_files(network: str) -> list[Path]:
    """Return the paths of a network's identity files on this machine, excluding replaced identities."""
    paths = sorted((network_folder(network) / "identities").glob("*.json"))
    return [path for path in paths if not re.search(rf"{_REPLACED_SUFFIX}(-\d+)?$", path.stem)]


def _unused_backup_path(path: Path) -> Path:
    """Return an unused file path under which to keep a replaced peer identity."""
    for number in count(1):
        candidate = path.with_name(f"{path.stem}{_REPLACED_SUFFIX}{f'-{number}' if number > 1 else ''}.json")
        if not candidate.exists():
            break
    return candidate


def _file_stem(name: str) -> str:
    """Convert a peer name to the name of its identity file, without the extension."""
    return re.sub(r"[^\w. -]+", "-", name).strip(". ") or "peer"


def _find_identity_file(folder: Path, peer: PeerId, name: str) -> Path:
    """Return the path of the identity file with the given peer ID. Raises UsageError if there is none."""
    for path in sorted(folder.glob("*.json")):
        stored = JsonFile(path, _StoredIdentity).read()
        if stored is not None and Identity(stored.secret).peer == peer:
            return path
    raise UsageError(
        f"cannot resume: {folder} contains no identity for {name} with the ID {peer}. Resume on the machine where the "
        "run started, copy the identity file from that machine and pass --identity FILE, or start without --resume "
        "as a new peer."
    )


def _check_resumable(path: Path, peer: PeerId | None) -> PeerId | None:
    """Return `peer` unchanged, but raise UsageError if a peer ID is required and the identity file is missing."""
    if peer is not None and not path.exists():
        raise UsageError(
            f"the identity file {path} does not exist. Start without --resume to create a new identity at that path."
        )
    return peer


def _lock_identity_file(path: Path, after_incarnation: int, peer: PeerId | None) -> LockedIdentity:
    """Lock and return the peer identity stored in a file. Raises IdentityInUse if another process is using it."""
    locked_identity = _try_lock_identity_file(path, after_incarnation, peer)
    if locked_identity is None:
        raise IdentityInUse(
            f"the identity {path} is in use by another process. Stop that peer, or start this one with a different "
            "--identity or --name."
        )
    return locked_identity


def _try_lock_identity_file(path: Path, after_incarnation: int, peer: PeerId | None = None) -> LockedIdentity | None:
    """Lock and return the peer identity in a file, creating it if necessary, or return None if it is in use."""
    with explain_write_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        lock = FileLock(path.with_name(f".{path.name}.lock"))
        if not lock.acquire():
            return None
        try:
            file = JsonFile(path, _StoredIdentity, error_path=path)
            if (stored := file.read()) is None:
                secret = secrets.token_bytes(SECRET_BYTES)
                stored = _StoredIdentity(Identity(secret).peer, secret)
            stored_id = Identity(stored.secret).peer
            if peer is not None and stored_id != peer:
                raise UsageError(
                    f"the identity file {path} belongs to peer {stored_id}, but the run to resume belongs to peer "
                    f"{peer}. Pass that peer's file with --identity, or start without --resume."
                )
            starts = max(stored.starts, after_incarnation >> _STARTS_SHIFT) + 1
            stored = _StoredIdentity(stored_id, stored.secret, starts)
            file.write(stored)
        except BaseException:
            lock.release()
            raise
        return LockedIdentity(path, stored, lock)
