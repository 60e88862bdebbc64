"""Decodes the text files of users, and reads small text and TOML files."""

import codecs
import math
import re
import tomllib
from pathlib import Path
from typing import Any, NamedTuple

MAX_DEPTH = 100  # maximum nesting of TOML lists and tables (p2pfl's files need at most 4)
MAX_BYTES = 64 * 10**6  # maximum size of a settings file
_MAX_STREAM_BYTES = 256 * 10**6  # limit for pipes and devices, which may never end
_MAX_DIGITS = 300  # longer integers do not fit in a float
_INTEGER_BOUND = 10**_MAX_DIGITS
_TOO_DEEP = f"lists or tables are nested too deeply (the limit is {MAX_DEPTH} levels)"
_TOO_LONG = f"an integer is too long (the limit is {_MAX_DIGITS} digits)"

_ENCODINGS = ["ascii", "utf_8", "utf_16", "utf_32", "cp1252"]  # "utf_16" and "utf_32" need a byte order mark
_UNMARKED_ENCODINGS = ["utf_16_le", "utf_16_be"]
_HEAD_SIZE = 1 << 16
_MIN_UTF_16_NULL_SHARE = 0.1  # of all bytes; in UTF-16, every ASCII character has a null byte
_MIXED_SAMPLE_BYTES = 1 << 24
_NOT_ASCII = re.compile(r"[^\x00-\x7f]")
_CURLY_DOUBLE_QUOTE = re.compile(
    "[\N{LEFT DOUBLE QUOTATION MARK}\N{RIGHT DOUBLE QUOTATION MARK}\N{DOUBLE LOW-9 QUOTATION MARK}]"
)
_DOUBLE_QUOTED_WINDOWS_PATH = re.compile(r"""=\s*"(\w:|[^"\\:]+)\\[^"]*\"""")
# Closing quotes are optional in these patterns, so that scanning a malformed file also takes linear time.
_KEY_PART = r"""(?:[\w-]++|"(?:[^"\\\n]++|\\.)*+"?|'[^'\n]*+'?)[ \t]*+"""
_TOKEN = re.compile(
    r"#[^\n]*+"
    r'|"""(?:[^"\\]++|\\[\s\S]|"(?!""))*+"{0,5}'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}"
    rf"|{_KEY_PART}(?:\.[ \t]*+{_KEY_PART}){{0,{MAX_DEPTH - 1}}}+(?P<deep>\.[ \t]*+{_KEY_PART})?"
)
_CURLY_SINGLE_QUOTE = re.compile("[\N{LEFT SINGLE QUOTATION MARK}\N{RIGHT SINGLE QUOTATION MARK}]")


class DecodedText(NamedTuple):
    """The text of a file, and Python's name for the encoding that it was stored in, such as "cp1252"."""

    text: str
    encoding: str


class TextDecodeError(ValueError):
    """Raised when a file cannot be decoded as text. The message gives a fix."""


class TextTooLargeError(TextDecodeError):
    """Raised when a text file exceeds the reader's size limit."""


class InvalidTomlError(ValueError):
    """Raised when a string is not valid TOML."""


class TomlLimitError(InvalidTomlError):
    """Raised when a TOML document is nested too deeply or contains an integer with too many digits."""


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML, and raise `InvalidTomlError` if it is invalid or exceeds the nesting or integer size limit."""
    if any(token["deep"] for token in _TOKEN.finditer(text)):  # tomllib parses dotted keys in quadratic time
        raise TomlLimitError(_TOO_DEEP)
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise TomlLimitError(_TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        raise InvalidTomlError(str(error)) from error
    except ValueError:  # Python's built-in limit on integer digits
        raise TomlLimitError(_TOO_LONG) from None
    level: list[Any] = [table]
    for _ in range(MAX_DEPTH + 1):
        values = [value for parent in level for value in (parent.values() if isinstance(parent, dict) else parent)]
        if any(isinstance(value, int) and abs(value) >= _INTEGER_BOUND for value in values):
            raise TomlLimitError(_TOO_LONG)
        level = [value for value in values if isinstance(value, dict | list)]
    if level:
        raise TomlLimitError(_TOO_DEEP)
    return table


def read_text(path: Path, max_bytes: int = MAX_BYTES) -> str:
    r"""Read a text file, normalizing line endings to \n and removing byte order marks.

    Raises:
        OSError: The file cannot be read.
        TextDecodeError: The file is not text, or is larger than `max_bytes`.
    """
    path = path.expanduser()
    size = path.stat().st_size
    limit = max_bytes if path.is_file() else min(max_bytes, _MAX_STREAM_BYTES)
    if size <= limit:
        with path.open("rb") as file:
            raw = file.read(-1 if path.is_file() else limit + 1)
        if len(raw) <= limit:
            return normalize_lines(decode(raw).text)
    raise TextTooLargeError(
        f"the file is larger than the limit of {limit // 10**6:,} MB. Check that it is the right file."
    )


def decode(raw: bytes) -> DecodedText:
    """Decode the content of a file in UTF-8, UTF-16 or Windows-1252, or raise `TextDecodeError`.

    Accents stay as they are stored, because file paths, seats and the split of texts depend on the exact characters.
    Names are compared with `specs.matching.match_key`.
    """
    from charset_normalizer import from_bytes

    # The library ranks encodings by how much a sample looks like prose, and so misreads short UTF-8 files. With a
    # sample of one byte, the first encoding that fits wins. Only UTF-16 without a byte order mark needs a real sample.
    head = raw[:_HEAD_SIZE]
    may_be_utf_16 = head.count(0) > _MIN_UTF_16_NULL_SHARE * len(head)
    match = from_bytes(
        raw,
        cp_isolation=_ENCODINGS + _UNMARKED_ENCODINGS if may_be_utf_16 else _ENCODINGS,
        steps=1,
        chunk_size=512 if may_be_utf_16 else 1,
        threshold=math.inf,
        preemptive_behaviour=False,
    ).best()
    if match is None:
        raise TextDecodeError("the file has an unsupported text encoding. Save it as UTF-8.")
    # The library returns garbled text for a damaged file, which would then be trained on. `test_text_files.py` has
    # examples of that, and of the files that one fixed choice of sample and encodings would misread.
    text = str(match)
    if "\0" in text[:_HEAD_SIZE]:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise TextDecodeError(f"line {line} has a null byte, so the file is corrupt or not text. Save it as UTF-8.")
    if match.encoding == "cp1252":
        _reject_damaged_utf_8(raw)
    return DecodedText(text, match.encoding)


def _reject_damaged_utf_8(raw: bytes) -> None:
    """Raise `TextDecodeError` if invalid UTF-8 is mostly valid, because Windows-1252 would garble all its accents."""
    sample = raw[:_MIXED_SAMPLE_BYTES].decode(errors="replace")
    invalid_count = sample.count("\N{REPLACEMENT CHARACTER}")
    valid_count = len(_NOT_ASCII.findall(sample)) - invalid_count
    if valid_count <= invalid_count and not raw.startswith(codecs.BOM_UTF8):
        return
    try:
        raw.decode()
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise TextDecodeError(
            f"the file is mostly UTF-8, but line {line} has a character in another encoding. Save it as UTF-8."
        ) from error


def normalize_lines(text: str) -> str:
    r"""End all lines with \n, and remove the byte order marks that concatenated files have in the middle."""
    return text.replace("\N{ZERO WIDTH NO-BREAK SPACE}", "").replace("\r\n", "\n").replace("\r", "\n")


def key_location(path: Path, text: str, key: str) -> str:
    """Return the error prefix "FILE, line N: " for the line that defines a TOML key, or "FILE: " if not found."""
    for number, line in enumerate(text.splitlines(), start=1):
        if key and re.match(rf"\s*\[?\s*[\"']?{re.escape(key)}[\"']?\s*[=\].]", line):
            return f"{path}, line {number}: "
    return f"{path}: "


def toml_hint(text: str) -> str:
    """Return a hint about a common mistake in invalid TOML, such as curly quotes, or "" if none is found."""
    for number, line in enumerate(text.split("\n"), start=1):
        code = line.partition("#")[0]
        if _CURLY_DOUBLE_QUOTE.search(code) or _CURLY_SINGLE_QUOTE.search(code):
            return f'line {number} contains curly quotes (use straight quotes, as in "ring")'
        if code.startswith("```"):
            return f"line {number} is a Markdown code fence (remove that line)"
        if "\N{NO-BREAK SPACE}" in code:
            return f"line {number} contains a non-breaking space (use a regular space)"
        if re.search(r"=\s*[-+]?\d+,\d+\s*$", code):
            return f"line {number} contains a decimal comma (use a decimal point, as in 0.5)"
        if _DOUBLE_QUOTED_WINDOWS_PATH.search(code):
            return (
                f"line {number} contains a Windows path in double quotes (use single quotes, as in "
                "'C:\\data\\rows.csv')"
            )
        if re.search(r"=\s*(True|False|TRUE|FALSE)\s*$", code):
            return f"line {number} contains a capitalized boolean (use lowercase true or false)"
        if re.match(r"\s*[\w-]+\s*:", code):
            return f"line {number} uses a colon after the key (use =, as in alpha = 0.1)"
    return ""
