"""Implements an append-only log in which each signature covers all entries so far.

    FOLDER/NAME.jsonl    one entry per line
    FOLDER/key           the key that signs the entries
    FOLDER/begun.json    exists only if the log was rebuilt (see `LogOffset`)

Several processes may write to the same log. An incomplete line left by a crash is replaced by the next entry. A
modified or removed line causes an error that gives the line number. Missing lines at the end can only be detected by
peers that know a later head of the hash chain (see `privacy.release_chain`).
"""

import base64
import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Protocol

import msgspec
from msgspec import Meta

from p2pfl.errors import BudgetError, UsageError
from p2pfl.privacy.release_chain import INITIAL_HEAD, next_head
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import (
    explain_write_errors,
    home,
    lock_folder,
    make_private_folder,
    read_text,
)
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE
from p2pfl.trust.identity import SECRET_BYTES, Identity, is_valid_signature

OFFSET_FILE = "begun.json"


class HashedEntry(Protocol):
    """The interface of an entry in a signed log."""

    @property
    def digest(self) -> bytes:
        """The 32-byte hash of the log entry, which does not change when the entry is written and read back."""
        ...


class _SignedLine[E: HashedEntry](msgspec.Struct, frozen=True):
    entry: E = msgspec.field(name="release")
    signature: bytes = msgspec.field()  # signs the head of the hash chain after this entry


class LogOffset(msgspec.Struct, frozen=True):
    """The starting position of a rebuilt log, which lies after all lost entries that other peers may have seen.

    Attributes:
        count: The number of entries that precede the first entry of the rebuilt log.
    """

    count: Annotated[int, Meta(ge=0)] = 0


def readable_entries[E: HashedEntry](path: Path, entry_type: type[E]) -> list[E]:
    """Return the entries of a damaged log that can still be decoded, without verifying their signatures."""
    line_type = _SignedLine[entry_type]  # type: ignore[valid-type]  # msgspec needs the class at run time
    decoder: msgspec.json.Decoder[_SignedLine[E]] = msgspec.json.Decoder(line_type)
    entries = []
    for line in path.read_bytes().splitlines() if path.exists() else ():
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            entries.append(decoder.decode(line).entry)
    return entries


class SignedLog[E: HashedEntry]:
    """An append-only log file whose entries are hash-chained and signed."""

    def __init__(self, folder: Path, name: str, entry_type: type[E]) -> None:
        """Load and verify the signed log, or start with an empty log if the file does not exist.

        Args:
            folder: The folder of the log. It is created when the first entry is appended.
            name: The file name without the `.jsonl` suffix.
            entry_type: The msgspec struct type of the entries.

        Raises:
            UsageError: The log cannot be read or has been modified.
        """
        self._folder = folder
        self.path = folder / f"{name}.jsonl"
        self.entries: list[E] = []
        self.digests: list[bytes] = []  # one hash per entry
        self._offset = JsonFile(folder / OFFSET_FILE, LogOffset).read() or LogOffset()
        self.heads = [INITIAL_HEAD]  # hash chain heads: the initial one, then one after each entry
        self._decoder = msgspec.json.Decoder(_SignedLine[entry_type])  # type: ignore[valid-type]  # the type is a runtime value
        self._recovery_hint = (
            f"Restore the latest backup of {folder}. If there is no backup, run 'p2pfl privacy rebuild', which keeps "
            "the readable entries and marks every privacy budget as spent."
        )
        self._bytes_read = 0  # bytes of the file that have been read
        self._inode = 0  # inode number of the file, or 0 until it exists
        self._identity: Identity | None = None
        if self.path.exists():
            with explain_write_errors(self.path), self.path.open("rb") as file:
                self._check_not_replaced(file.fileno())
                self._add_lines(file.read())

    @property
    def count(self) -> int:
        """The number of log entries, including those that were lost before the log was rebuilt."""
        return self._offset.count + len(self.entries)

    def matches_head(self, count: int, head: bytes) -> bool:
        """Return whether the log's hash chain had the given `head` after `count` entries.

        Positions that were lost before the log was rebuilt cannot be checked and return True.
        """
        index = count - self._offset.count
        return index < 0 or (index < len(self.heads) and self.heads[index] == head)

    def append(self, entry: E, refusal: Callable[[], str] = lambda: "") -> None:
        """Sign an entry, append it to the log and sync the file to disk.

        Args:
            refusal: Function that returns a reason to reject the entry, or an empty string. It is called after the
                entries of other processes have been read.

        Raises:
            BudgetError: `refusal` returned a reason.
            UsageError: The write failed, or the file has been modified. The entry was not added, so the release that it
                describes must not take place.
        """
        make_private_folder(self._folder) if self._folder.is_relative_to(home()) else self._folder.mkdir(exist_ok=True)
        with lock_folder(self._folder), explain_write_errors(self.path):
            is_new = not self.path.exists()
            descriptor = os.open(
                self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND | getattr(os, "O_BINARY", 0), PRIVATE_FILE_MODE
            )
            try:
                self._catch_up(descriptor)
                if reason := refusal():
                    raise BudgetError(reason)
                head = next_head(self.heads[-1], digest := entry.digest)
                line = msgspec.json.encode(_SignedLine(entry, self._signer.sign(head))) + b"\n"
                atomic_files.write_all(descriptor, memoryview(line))
                atomic_files.sync(descriptor)
            finally:
                os.close(descriptor)
            if is_new:
                atomic_files.sync_folder(self._folder)
            self._add_entry(entry, digest, head)
            self._bytes_read += len(line)

    def refresh(self) -> None:
        """Load the log entries that other processes have appended. Raises UsageError if they are invalid."""
        if self.path.exists():
            with lock_folder(self._folder), explain_write_errors(self.path), self.path.open("rb") as file:
                self._check_not_replaced(file.fileno())
                file.seek(self._bytes_read)
                self._add_lines(file.read())

    def _catch_up(self, descriptor: int) -> None:
        """Load the log entries that other processes have appended, and remove any partial line left by a crash."""
        size = os.fstat(descriptor).st_size
        if size < self._bytes_read:
            raise UsageError(f"{self.path} was truncated while it was in use. {self._recovery_hint}")
        self._check_not_replaced(descriptor)
        os.lseek(descriptor, self._bytes_read, os.SEEK_SET)
        unread = bytearray()
        while len(unread) < size - self._bytes_read and (
            chunk := os.read(descriptor, size - self._bytes_read - len(unread))
        ):
            unread += chunk
        self._add_lines(bytes(unread))
        if self._bytes_read < size:
            os.ftruncate(descriptor, self._bytes_read)

    def _check_not_replaced(self, descriptor: int) -> None:
        """Raise UsageError if the log file was replaced, since the new file may have a different key and offset."""
        inode = os.fstat(descriptor).st_ino
        if self._inode not in (0, inode):
            raise UsageError(f"{self.path} was rebuilt or restored while it was in use. Restart this program.")
        self._inode = inode

    def _add_lines(self, added: bytes) -> None:
        """Decode the complete lines in `added`, verify their signatures and add their entries. Raises UsageError."""
        complete = added[: added.rfind(b"\n") + 1]
        lines = complete.splitlines()
        decoded: list[_SignedLine[E]] = []
        try:
            for line in lines:
                decoded.append(self._decoder.decode(line))
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            raise self._modified_line_error(len(decoded)) from None
        digests = [signed_line.entry.digest for signed_line in decoded]
        heads = list(accumulate(digests, next_head, initial=self.heads[-1]))[1:]
        public = self._signer.public if decoded else b""
        # The last signature covers all entries. The others are checked only to locate the invalid line.
        if decoded and not is_valid_signature(public, heads[-1], decoded[-1].signature):
            invalid = (
                i
                for i, signed_line in enumerate(decoded)
                if not is_valid_signature(public, heads[i], signed_line.signature)
            )
            raise self._modified_line_error(next(invalid))
        for signed_line, digest, head in zip(decoded, digests, heads, strict=True):
            self._add_entry(signed_line.entry, digest, head)
        self._bytes_read += len(complete)

    def _add_entry(self, entry: E, digest: bytes, head: bytes) -> None:
        self.entries.append(entry)
        self.digests.append(digest)
        self.heads.append(head)

    def _modified_line_error(self, index: int) -> UsageError:
        line = len(self.entries) + index + 1
        return UsageError(
            f"line {line} of {self.path} has been modified or was signed with a different key. {self._recovery_hint}"
        )

    @property
    def _signer(self) -> Identity:
        """The key pair that signs the log, which is created together with the first entry."""
        if self._identity is None:
            path = self._folder / "key"
            text = read_text(path)
            if text is None and self.path.exists() and self.path.stat().st_size:
                raise UsageError(f"{path}, the signing key of {self.path.name}, is missing. {self._recovery_hint}")
            if text is None:
                text = base64.b64encode(secrets.token_bytes(SECRET_BYTES)).decode()
                with explain_write_errors(path):
                    atomic_files.write(path, text.encode() + b"\n", mode=PRIVATE_FILE_MODE)
            try:
                self._identity = Identity(base64.b64decode(text, validate=False))
            except ValueError as error:
                raise UsageError(f"{path} is damaged. {self._recovery_hint}") from error
        return self._identity
