"""Stores the key rings of the networks that this machine belongs to."""

import secrets
import shutil
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import format_names, shell_quote, without_period
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import (
    DamagedFile,
    create_and_lock_folder,
    explain_write_errors,
    home,
    is_readable_by_others,
    is_writable_by_others,
    network_folder,
    read_text,
)
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE
from p2pfl.storage.keys.identities import running_peers
from p2pfl.trust.network_key import KEY_BYTES, MAX_RETIRED_TAGS, KeyRing, NetworkKey
from p2pfl.types import PeerId


class _StoredKeyRing(msgspec.Struct, frozen=True):
    key: str
    epoch: Annotated[int, Meta(ge=0)] = 0
    former: tuple[str, ...] = ()
    banned: tuple[str, ...] = ()
    retired: tuple[str, ...] = ()


def key_path(network: str) -> Path:
    """Return the path of a network's key file, which users copy to other machines."""
    return network_folder(network) / "key"


def networks() -> list[KeyRing]:
    """Return the key rings of all networks on this machine, sorted by name. Raises UsageError for a damaged file."""
    folder = home() / "networks"
    try:
        names = sorted(entry.name for entry in folder.iterdir() if entry.is_dir() and not entry.name.startswith("."))
    except OSError:
        return []
    return [ring for name in names if (ring := load_key_ring(name)) is not None]


def default_network() -> str | None:
    """Return the name of the only network on this machine, or None if there is not exactly one network."""
    rings = networks()
    return rings[0].name if len(rings) == 1 else None


def banned_peers(network: str) -> frozenset[PeerId]:
    """Return the IDs that are banned from a network. Raises UsageError if its key file is damaged.

    Args:
        network: The name of the network, or "" if it is unknown. An ID then counts as banned only if all networks of
            this machine have banned it.
    """
    if network:
        ring = load_key_ring(network)
        return frozenset() if ring is None else ring.banned
    bans = [ring.banned for ring in networks()]
    return frozenset.intersection(*bans) if bans else frozenset()


def ring_paths() -> list[Path]:
    """Return the paths of the files that store the keys and bans of this machine's networks."""
    return sorted((home() / "networks").glob("*/ring.json"))


def other_networks_hint(network: str) -> str:
    """Return sentences on how to choose this machine's other networks, with a leading space, or "" if it has none.

    A key decides whom a peer can see, so the wrong network looks like an empty one, or like a ban.
    """
    try:
        others = [ring.name for ring in networks() if ring.name != network]
    except UsageError:  # a damaged key is reported where it is used
        return ""
    if not others:
        return ""
    flags = " or ".join(f"--network {shell_quote(name)}" for name in others)
    keywords = " or ".join(f"network={name!r}" for name in others)
    choice = f"{flags} ({keywords} in Python)"
    names = format_names([*map(repr, others)], conjunction="and")
    return f" This machine has a key for {names}. If that is what you meant, pass {choice}."


def create_network(name: str, *, exist_ok: bool = False) -> KeyRing:
    """Create a network with a new random key, store the key on this machine, and return the key ring.

    Args:
        name: The name of the network: 1 to 64 characters, without spaces, colons or slashes.
        exist_ok: Whether to return an existing network of the same name instead of raising an error.

    Raises:
        UsageError: A network with this name already exists, or its folder is not writable.
    """
    with create_and_lock_folder(network_folder(name)), explain_write_errors(network_folder(name)):
        if load_key_ring(name) is None:
            ring = KeyRing(NetworkKey(name, secrets.token_bytes(KEY_BYTES)))
            # Machines that share this folder may not see each other's locks.
            if atomic_files.create(key_path(name), ring.token.encode() + b"\n", PRIVATE_FILE_MODE):
                _write_ring(ring)
                return ring
    existing = load_key_ring(name)
    if existing is None or not exist_ok:
        raise UsageError(
            f"network {name!r} already exists on this machine. Use it, choose another name, or remove it with: "
            f"{command_line('network remove', name)}"
        )
    return existing


def join_network(token: str, *, replace: bool = False) -> KeyRing:
    """Store the key of a network that was created on another machine, and return the key ring.

    Args:
        token: The network token, which is the content of the `key` file on a member's machine.
        replace: Whether to replace the key of an existing network of the same name. Its peer identities are kept.

    Raises:
        UsageError: The token is malformed, or a network with this name already exists with a different key.
    """
    provided = KeyRing.of_token(token)
    key = provided.key
    with create_and_lock_folder(network_folder(key.name)):
        ring = load_key_ring(key.name)
        if ring is not None and ring.key == key:
            return ring
        if ring is not None and not replace:
            is_former = key in ring.former
            raise UsageError(
                f"network {key.name!r} already exists on this machine with another key"
                + (", which has replaced the key you provided" if is_former else "")
                + ". If the network key has changed, or the local network was created by mistake, replace the key "
                "with: p2pfl network join --replace FILE"
            )
        if ring is not None and provided.epoch < ring.epoch:
            raise UsageError(
                f"the token contains key version {provided.epoch} of network {key.name!r}, but this machine already "
                f"has version {ring.epoch}. Copy the current `key` file from a member. To return to the older key "
                f"permanently, first run: {command_line('network remove', key.name)}"
            )
        new_ring = KeyRing(key, provided.epoch, banned=ring.banned if ring is not None else frozenset())
        new_ring = new_ring.after(ring) if ring is not None else new_ring
        _write_ring(new_ring)
    return new_ring


def load_key_ring(name: str) -> KeyRing | None:
    """Load the key ring of a network, or return None if this machine has no key for the network.

    Raises:
        UsageError: A key file cannot be read.
    """
    folder = network_folder(name)
    path = folder / "ring.json"
    stored = JsonFile(path, _StoredKeyRing).read()
    if stored is None:
        token = read_text(folder / "key")
        return None if token is None else _parse_stored_token(folder / "key", token, name)
    return KeyRing(
        _parse_stored_token(path, stored.key, name).key,
        stored.epoch,
        tuple(_parse_stored_token(path, token, name).key for token in stored.former),
        frozenset(stored.banned),
        stored.retired[:MAX_RETIRED_TAGS],
    )


def store_ring(ring: KeyRing) -> KeyRing:
    """Merge a key ring with the stored ring, which may have changed in the meantime, then store and return it.

    Raises:
        UsageError: The network's folder is not writable.
    """
    with create_and_lock_folder(network_folder(ring.name)):
        stored = load_key_ring(ring.name)
        if stored is not None:
            merged = stored.joined(ring)
            former = ring.former if merged.key == ring.key else merged.former
            if stored.key == ring.key:  # accept only former keys that both rings still accept
                former = tuple(key for key in merged.former if key in ring.former)
            ring = merged.with_former_keys(former)
        if stored != ring:
            _write_ring(ring)
    return ring


def remove_network(name: str) -> None:
    """Delete all files of a network from this machine, including its keys, identities and known peers.

    Raises:
        UsageError: The network does not exist, or one of its peers is running.
    """
    folder = network_folder(name)
    if not folder.is_dir():
        raise UsageError(
            f"network {name!r} does not exist on this machine. To see the available networks, run: p2pfl network list"
        )
    local_peers = running_peers(name)
    if local_peers:
        raise UsageError(
            f"network {name!r} still has running peers: {', '.join(peer.name for peer in local_peers)}. Stop them "
            "first."
        )
    with explain_write_errors(folder):
        shutil.rmtree(folder)


class RingWatch:
    """A watcher that detects when another process, such as `p2pfl network rotate`, changes a network's key ring."""

    def __init__(self, network: str) -> None:
        self._network = network
        self._path = network_folder(network) / "ring.json"
        self._last_signature = self._file_signature()

    def news(self) -> KeyRing | None:
        """Return the network's key ring if its file has changed since the last call, otherwise None.

        Checking an unchanged file costs only one `stat` call.

        Raises:
            UsageError: The changed file cannot be read.
        """
        state = self._file_signature()
        if state == self._last_signature:
            return None
        self._last_signature = state
        return load_key_ring(self._network)

    def _file_signature(self) -> tuple[int, int, int] | None:
        try:
            status = self._path.stat()
        except OSError:
            return None
        return (status.st_ino, status.st_mtime_ns, status.st_size)


def exposed_paths(network: str, *more: Path) -> tuple[list[Path], list[Path]]:
    """Return a network's secret files that other users can read, and its folders that other users can write to.

    Args:
        network: The name of the network.
        more: Additional files to check.
    """
    folder = network_folder(network)
    files = (folder / "key", folder / "ring.json", *sorted((folder / "identities").glob("*.json")), *more)
    folders = (home(), home() / "networks", folder, folder / "identities")
    return list(filter(is_readable_by_others, files)), list(filter(is_writable_by_others, folders))


def exposed(network: str, *more: Path) -> list[str]:
    """Return a warning, including the fix, for each of a network's files and folders with unsafe permissions.

    The arguments are the same as for `exposed_paths`.
    """
    files, folders = exposed_paths(network, *more)
    readable = [
        f"{path} can be read by other users of this machine. To fix this, run: chmod 600 {shell_quote(path)}"
        for path in files
    ]
    writable_folders = [
        f"other users of this machine can write to the folder {path}. To fix this, run as its owner: chmod 700 "
        f"{shell_quote(path)}"
        for path in folders
    ]
    return readable + writable_folders


def _write_ring(ring: KeyRing) -> None:
    """Write a network's `ring.json` and then its `key` file.

    With this order, the ring still accepts the old key if a crash prevents the second write.
    """
    folder = network_folder(ring.name)
    former = tuple(key.token for key in ring.former)
    stored = _StoredKeyRing(ring.key.token, ring.epoch, former, tuple(sorted(ring.banned)), ring.retired)
    JsonFile(folder / "ring.json", _StoredKeyRing, layout="indented").write(stored)
    with explain_write_errors(folder):
        atomic_files.write(folder / "key", ring.token.encode() + b"\n", mode=PRIVATE_FILE_MODE)


def _parse_stored_token(path: Path, token: str, name: str) -> KeyRing:
    """Parse a network token read from `path`. Raises UsageError if it is damaged or belongs to another network."""
    try:
        ring = KeyRing.of_token(token)
    except UsageError as error:
        raise DamagedFile(
            f"{path} is damaged: {without_period(error)}", "Restore it from a backup, or delete it.", path
        ) from error
    if ring.name != name:
        raise DamagedFile(
            f"{path} contains the key of a different network, {ring.name!r}",
            "Rename the folder to match that network, or delete it.",
            path,
        )
    return ring
