"""Logs rejected and lost messages, and optionally writes all events as JSON Lines.

Messages go to child loggers of the `p2pfl` logger. Repeated messages are sampled and logged with a count (see
`repeats`), so a flood of requests cannot fill the disk. Secrets are redacted from all output.
"""

import logging
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, TextIO

import msgspec

from p2pfl.errors import UsageError
from p2pfl.events import DATA_NOTE, PeerGone, Refusal, RunEvent, ShareRejected, Sink, Warned
from p2pfl.printable import escape_control_characters, printable, printable_lines
from p2pfl.reasons import explain_reason
from p2pfl.storage.files.permissions import open_private
from p2pfl.storage.files.rotation import Rotation
from p2pfl.telemetry.append_only_files import AppendOnlyFiles
from p2pfl.telemetry.log_sampling import LogSampler, RefusalSampler, RepeatCounter

LOGGER = "p2pfl"
REDACTED = "[redacted]"
_TAIL_BYTES = 1 << 16  # longer than any log line
_SECRET = re.compile(
    # network token; peer IDs are four characters shorter
    r"(?<![a-z2-7])(?:[a-z2-7]{7}[-\s]?){7}[a-z2-7]{7}(?![a-z2-7])"
    r"|-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)",
    re.IGNORECASE | re.DOTALL,
)
_OPENSSL = re.compile(r"_ssl\.c\b|^\[(SSL|ASN1|X509|CRYPTO)\b")  # OpenSSL messages, which only repeat the reason

_log = logging.getLogger(f"{LOGGER}.seen")


def redact_secrets(text: str) -> str:
    """Replace the network keys and private keys in a string with `REDACTED`."""
    return _SECRET.sub(REDACTED, text)


def log_refusals() -> Sink:
    """Return an event sink that logs rejected and lost messages.

    Each log line includes the reason and, if known, the peer, round, connection and remote address.
    """
    refusals, repeats = RefusalSampler(), RepeatCounter()

    def sink(event: RunEvent) -> None:
        line = _format_log_line(event)
        if line is None:
            return
        count = refusals.count(event) if isinstance(event, Refusal) else repeats.count(_repeat_key(event))
        if count is not None:
            count_suffix = f" ({count} times)" if count > 1 else ""
            _log.info("%s%s", printable(line), count_suffix, extra={"event": event, "times": count})

    return sink


def _format_log_line(event: RunEvent) -> str | None:
    """Format an event as a human-readable log line, or return None if this kind of event is not logged."""
    match event:
        case Refusal():
            fields = {
                "peer": event.other[:8],
                "remote": event.remote,
                "connection": event.connection or "",
                "round": event.round + 1 if event.round else "",
                "detail": "" if _OPENSSL.search(event.detail) else event.detail,
            }
            details = ", ".join(f"{key} {value}" for key, value in fields.items() if value != "")
            return (
                f"refused {event.what}: {event.reason}{f' ({details})' if details else ''}. "
                f"{explain_reason(event.reason)}"
            )
        case ShareRejected():
            source = f"peer {event.other[:8]}, round {event.round + 1}"
            return f"model rejected or lost: {event.reason} ({source}). {explain_reason(event.reason)}"
        case PeerGone(reason="dead"):
            return f"peer {event.other[:8]} ({event.name}) stopped responding and is presumed dead"
        case Warned() if event.reason != DATA_NOTE:
            return event.text
        case _:
            return None


def _repeat_key(event: RunEvent) -> object:
    """Return a key that is equal for events that count as repeats of each other."""
    if isinstance(event, ShareRejected):
        return ("share", event.reason, event.other)
    return (type(event).__name__, _format_log_line(event))


class JsonLogWriter:
    """A writer that logs events and log records as JSON Lines, with a timestamp and the elapsed time.

    Peer IDs are written in full because `p2pfl network ban` needs them, and details are written unchanged. After a
    stream error, the writer calls `warn` and stops, while the run continues.
    """

    def __init__(self, stream: "TextIO | _LogFile", warn: Callable[[str], None]) -> None:
        self._stream: TextIO | _LogFile | None = stream
        self._warn = warn
        self._sampler = LogSampler()
        self._start_time = time.monotonic()

    def __call__(self, event: RunEvent) -> None:
        """Write an event as a JSON line, unless it is suppressed as a repeat."""
        sampled, count = self._sampler.sample(event)
        if sampled is not None:
            self._write({**msgspec.structs.asdict(sampled), "event": type(sampled).__name__}, event.time_s, count)

    def write_record(self, record: logging.LogRecord) -> None:
        """Write a log record as a JSON line. Records of events are skipped, because events are written directly."""
        if hasattr(record, "event"):
            return
        text = record.getMessage()
        if record.exc_info:
            text += "\n" + logging.Formatter().formatException(record.exc_info)
        fields = {"event": "Logged", "level": record.levelname.lower(), "logger": record.name, "text": text}
        self._write(fields, time.monotonic() - self._start_time, 1)

    def _write(self, fields: dict[str, Any], time_s: float, count: int) -> None:
        if self._stream is None:
            return
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        line = {"time": now, **fields, "time_s": round(time_s, 6)}
        if count > 1:
            line["times"] = count
        try:
            self._stream.write(escape_control_characters(redact_secrets(msgspec.json.encode(line).decode())) + "\n")
            self._stream.flush()
        except (OSError, ValueError) as error:  # ValueError: the stream was closed
            self._stream = None
            self._warn(f"cannot write the JSON log: {error}. The run continues without it.")


class _LogFile:
    """A log file that rotates when it grows large and resumes writing after the disk was full."""

    def __init__(self, path: Path, warn: Callable[[str], None], rotation: Rotation) -> None:
        """Open the log file for appending. Raise `OSError` on failure."""
        with open(path, "a+b", opener=open_private) as file:  # fails if the folder does not exist
            _terminate_last_line(file)
        self._lines = AppendOnlyFiles(path.parent, (path.name,), warn, {path.name: rotation})
        self._lines.open()
        self.write = self._lines[path.name].write
        self.flush = self._lines.flush
        self.close = self._lines.close


def _terminate_last_line(file: BinaryIO) -> None:
    """Append a newline if a file ends with an unterminated line that is not JSON.

    Such a line may be the user's own text. An unterminated JSON line is left as is, and is truncated later.
    """
    file.seek(max(0, file.seek(0, 2) - _TAIL_BYTES))
    last = file.read().rpartition(b"\n")[2]
    if last and not last.startswith(b"{"):
        file.write(b"\n")


class _StderrHandler(logging.Handler):
    """A logging handler that writes human-readable lines to the current `sys.stderr`.

    A live table may have replaced that stream. Warnings are skipped, because the commands print them directly.
    """

    def emit(self, record: logging.LogRecord) -> None:
        if isinstance(getattr(record, "event", None), Warned):
            return
        line = redact_secrets(f"{time.strftime('%H:%M:%S')} {record.levelname.lower()} {self.format(record)}")
        line = printable_lines(line)
        with suppress(OSError, ValueError):  # the terminal may be closed
            sys.stderr.write(line + "\n")


class _JsonHandler(logging.Handler):
    """A logging handler that forwards records to a `JsonLogWriter` writer."""

    def __init__(self, lines: JsonLogWriter) -> None:
        super().__init__()
        self._lines = lines

    def emit(self, record: logging.LogRecord) -> None:
        self._lines.write_record(record)


def _open_log(path: Path, warn: Callable[[str], None], rotation: Rotation) -> TextIO | _LogFile:
    """Open a log for appending, with rotation unless it is a special file such as a pipe.

    Raises `OSError` if the file cannot be opened.
    """
    if path.exists() and not path.is_file():
        return path.open("a", encoding="utf-8")
    return _LogFile(path, warn, rotation)


@contextmanager
def configure_logging(
    json: str | None,
    verbose: bool,
    warn: Callable[[str], None],
    rotation: Rotation = Rotation(),  # noqa: B008
) -> Iterator[tuple[Sink, ...]]:
    """Configure logging inside the `with` block, and yield the sinks that must receive the run's events.

    Args:
        json: The path of a file to append JSON lines to, `-` for stderr, or None to disable JSON logging.
        verbose: Whether to print rejected and lost messages to stderr in human-readable form.
        warn: A callback that receives a message if the log can no longer be written.
        rotation: The rotation policy of the log file.

    Raises:
        UsageError: The file is not writable.
    """
    logger = logging.getLogger(LOGGER)
    level = logger.level
    propagates = logger.propagate
    handlers: list[logging.Handler] = []
    stream: TextIO | _LogFile | None = None
    sinks: list[Sink] = [log_refusals()]
    if json is not None:
        try:
            stream = sys.stderr if json == "-" else _open_log(Path(json), warn, rotation)
        except OSError as error:
            raise UsageError(
                f"cannot write to {json}: {error.strerror}. Pass another file to --log-json, or - for stderr."
            ) from error
        lines = JsonLogWriter(stream, warn)
        sinks.append(lines)
        handlers.append(_JsonHandler(lines))
    if verbose:
        handlers.append(_StderrHandler())
    for handler in handlers:
        logger.addHandler(handler)
    if handlers:
        logger.setLevel(logging.INFO)
        logger.propagate = False  # a handler of the root logger would print each line again
    try:
        yield tuple(sinks)
    finally:
        logger.setLevel(level)
        logger.propagate = propagates
        for handler in handlers:
            logger.removeHandler(handler)
        if stream is not None and stream is not sys.stderr:
            with suppress(OSError):
                stream.close()
