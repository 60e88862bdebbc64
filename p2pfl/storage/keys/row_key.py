"""Stores the secret key with which this machine hashes rows, and encrypts the files that contain the hashes."""

import base64
import hashlib
import secrets
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from p2pfl.errors import UsageError
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import (
    explain_write_errors,
    read_text,
)
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE

_KEY_BYTES = 32
_NONCE_BYTES = 12


def load_or_create_key(folder: Path) -> bytes:
    """Read this machine's secret key for hashing dataset rows, creating the key on first use."""
    path = folder / "rows.key"
    if not path.exists():
        if JsonFile(folder / "rows.json", dict[str, object]).read():
            raise _damaged_file_error(path, "is missing")
        with explain_write_errors(path):
            atomic_files.create(path, base64.b64encode(secrets.token_bytes(_KEY_BYTES)) + b"\n", PRIVATE_FILE_MODE)
    try:
        key = base64.b64decode(read_text(path) or "", validate=False)
    except ValueError:
        key = b""
    if len(key) != _KEY_BYTES:
        raise _damaged_file_error(path, "is damaged")
    return key


def derive_key(key: bytes, purpose: bytes) -> bytes:
    return hashlib.blake2b(purpose, digest_size=_KEY_BYTES, key=key).digest()


def write_encrypted(path: Path, key: bytes, stored: object) -> None:
    nonce = secrets.token_bytes(_NONCE_BYTES)
    # Encrypt the hashes: equal cells have equal hashes, so their frequencies could reveal a column's contents.
    sealed = ChaCha20Poly1305(derive_key(key, b"files")).encrypt(nonce, msgspec.msgpack.encode(stored), None)
    atomic_files.write(path, nonce, sealed, mode=PRIVATE_FILE_MODE)


def read_encrypted[T](path: Path, key: bytes, kind: type[list[T]]) -> list[T]:
    try:
        sealed = path.read_bytes()
    except FileNotFoundError:
        return []
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from error
    try:
        text = ChaCha20Poly1305(derive_key(key, b"files")).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None)
        return msgspec.msgpack.decode(text, type=kind)
    except (InvalidTag, ValueError) as error:  # msgspec errors are subclasses of ValueError
        raise _damaged_file_error(path, "is damaged") from error


def _damaged_file_error(path: Path, problem: str) -> UsageError:
    folder = path.parent if path.name == "rows.key" else path.parent.parent
    return UsageError(
        f"{path} {problem}, so copies of known datasets cannot be recognized. Restore the file from a backup. If "
        f"there is no backup, delete rows.key, rows.json and rows/ in {folder}. Privacy budgets are then linked only "
        "between files that are read afterwards."
    )
