"""Formats text for display, and sanitizes text from other machines against terminal, log and HTML injection."""

import html
import os
import re
import shlex
from collections.abc import Iterable, Sequence
from itertools import pairwise

# Matches C0 controls except tab and newline, DEL, C1 controls, bidirectional controls, line separators, and the C1
# bytes of undecodable file names.
CONTROL_CHARACTERS = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\udc80-\udc9f]"
)
_MAX_PLAIN_NUMBER = 1e12  # larger numbers keep their exponent
MAX_LISTED = 6  # default maximum number of names in one message

# PowerShell reads a leading @ as a variable, and splits an argument such as -a.b at the period.
_PLAIN_ON_WINDOWS = re.compile(r"(?!@|-[A-Za-z_].*[.:])[\w@+=:./\\-]+", re.ASCII)
_CMD_VARIABLE = re.compile(r"%[\w()]+(:[^%]*)?%")
_POWERSHELL_SPECIAL = re.compile(r"[`“”„]|\$(?![ )=,]|\Z)")  # what PowerShell interprets inside double quotes
_POWERSHELL_CODE = re.compile(r"[`“”„]|\$[({]")  # what can run a command there, or end the quotes


def escape_control_characters(text: str) -> str:
    r"""Replace control characters with escapes such as `\u001b`. Encoded JSON stays valid and keeps its values."""
    return CONTROL_CHARACTERS.sub(lambda control_match: f"\\u{ord(control_match[0]):04x}", text)


def shell_quote(argument: object) -> str:
    """Quote a path or name as a single argument of a command that the user can paste into this platform's shell."""
    text = str(argument)
    if os.name != "nt":
        return quote_for_posix(text)
    return quote_for_windows(text, is_below_cmd="PROMPT" in os.environ)  # only cmd.exe sets this variable


def quote_for_windows(text: str, *, is_below_cmd: bool) -> str:
    """Quote an argument so that PowerShell runs no part of it, even if that PowerShell was started from cmd.exe.

    Both shells get the same result, unless the text has characters that one of them interprets in quotes.
    """
    if is_below_cmd and not _POWERSHELL_CODE.search(text):
        return quote_for_cmd(text)
    return quote_for_powershell(text)


def quote_for_cmd(text: str) -> str:
    """Quote an argument for the prompt of cmd.exe, which has no syntax for control characters."""
    if _PLAIN_ON_WINDOWS.fullmatch(text):
        return text
    text = escape_control_characters(text).replace("\n", r"\u000a")
    # Variables are expanded even inside quotes. %"NAME"% is no variable, and the program removes the quotes.
    pieces = text.split("%") if _CMD_VARIABLE.search(text) else [text]
    # The C runtime halves the backslashes before a quote.
    return "%".join(_double_quote(re.sub(r'(\\+)(?="|\Z)', r"\1\1", piece)) for piece in pieces)


def quote_for_powershell(text: str) -> str:
    """Quote an argument for PowerShell, with the double quotes that cmd.exe also accepts."""
    if _PLAIN_ON_WINDOWS.fullmatch(text):
        return text
    pieces = (
        character if character.isprintable() else f"$([char]::ConvertFromUtf32({ord(character)}))"
        for character in _POWERSHELL_SPECIAL.sub(r"`\g<0>", text)
    )
    return _double_quote("".join(pieces))


def _double_quote(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'


def quote_for_posix(text: str) -> str:
    r"""Quote an argument for a POSIX shell.

    An argument with control characters is written as `$'a\x1bb'`, which bash and zsh parse and a terminal does not
    interpret.
    """
    if text.isprintable():
        return shlex.quote(text)
    pieces = (
        character
        if character.isprintable() and character not in "'\\"
        else "".join(f"\\x{byte:02x}" for byte in _encode_character(character))
        for character in text
    )
    return f"$'{''.join(pieces)}'"


def _encode_character(character: str) -> bytes:
    return character.encode(errors="surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass")


def shell_join(arguments: Iterable[object]) -> str:
    """Join arguments into a shell command line, quoting each argument as needed."""
    return " ".join(map(shell_quote, arguments))


def printable(text: str) -> str:
    """Return text as a single line that is safe to print, with control and invisible characters removed.

    Whitespace characters, including newlines, are replaced with spaces.
    """
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else " " if character.isspace() else "" for character in text)


def printable_lines(text: str) -> str:
    """Remove control characters from each line of a text, and indent all lines after the first.

    The indentation prevents untrusted text from imitating a separate line of output.
    """
    return "\n  ".join(printable(line) for line in text.split("\n"))


def without_period(message: object) -> str:
    """Return an error or reason without its final period, for embedding in a message that continues after it."""
    return str(message).rstrip().removesuffix(".")


def pluralize(count: int, noun: str) -> str:
    """Format a count with a noun that has a regular plural, as in "0 rounds", "1 round" or "2 rounds"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_names(
    names: Sequence[str], max_names: int = MAX_LISTED, *, conjunction: str = "", overflow_label: str = "more"
) -> str:
    """Join up to `max_names` names with commas and summarize the rest, as in "a, b and 3 more".

    Args:
        conjunction: A word that replaces the last comma if no name is omitted, as in "a, b and c".
        overflow_label: The text that follows the number of omitted names.
    """
    if len(names) > max_names:
        return f"{', '.join(names[:max_names])} and {len(names) - max_names} {overflow_label}"
    if conjunction and len(names) > 1:
        return f"{', '.join(names[:-1])} {conjunction} {names[-1]}"
    return ", ".join(names)


def bin_labels(edges: Sequence[float]) -> list[str]:
    """Return a label for each bin of a histogram whose first and last bin also count the values beyond the edges."""
    inner = [f"{edge:.10g}" for edge in edges[1:-1]]
    if not inner:
        return ["all values"] if edges else []
    between = [f"{low} to {high}" for low, high in pairwise(inner)]
    return [f"below {inner[0]}", *between, f"{inner[-1]} and above"]


def format_path(kind: str, forwarder: str, address: str = "") -> str:
    """Describe the path of a link, as in "direct", "direct, 10.0.0.2:7470" or "forwarded by hub"."""
    path = f"{kind} by {forwarder}" if forwarder else kind
    return f"{path}, {address}" if address else path


def format_columns(rows: Iterable[Sequence[str]]) -> str:
    """Format rows of strings as a plain-text table with left-aligned columns."""
    lines = list(rows)
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(f"{cell:<{width}}" for cell, width in zip(line, widths, strict=True)).rstrip() for line in lines
    )


def escape_html(text: str) -> str:
    """Remove control characters from text and escape it for HTML, so that it is never interpreted as markup."""
    return html.escape(printable(text))


def html_table(title: str, headings: Sequence[str], rows: Iterable[Sequence[str]], *, text_columns: int = 1) -> str:
    """Return an HTML table with all text escaped, for use in `_repr_html_` methods in notebooks.

    Args:
        title: The caption above the table, which screen readers announce.
        headings: The column headings. If empty, the table has no header row.
        text_columns: The number of leading columns that contain text and are left-aligned. The others are
            right-aligned.
    """

    def line(tag: str, cells: Sequence[str], attributes: str = "") -> str:
        alignments = ("left" if number < text_columns else "right" for number in range(len(cells)))
        aligned_cells = zip(alignments, map(escape_html, cells), strict=True)
        row = "".join(
            f'<{tag}{attributes} style="text-align:{alignment}">{text}</{tag}>' for alignment, text in aligned_cells
        )
        return f"<tr>{row}</tr>"

    caption = f'<caption style="text-align:left;caption-side:top;color:inherit">{escape_html(title)}</caption>'
    head = f"<thead>{line('th', headings, ' scope=col')}</thead>" if headings else ""
    body = "".join(line("td", row) for row in rows)
    return f"<table>{caption}{head}<tbody>{body}</tbody></table>"


def format_digits(value: float, digits: int, *, signed: bool = False) -> str:
    """Round a number to significant digits. A large amount, such as a price, keeps all digits before the point."""
    sign = "+" if signed else ""
    text = f"{value:{sign}.{digits}g}"
    return f"{value:{sign}.0f}" if "e+" in text and abs(value) < _MAX_PLAIN_NUMBER else text


def format_percent(fraction: float | None, decimals: int = 1) -> str:
    """Format a fraction as a percentage, with more decimals if it would otherwise be rounded up to 100 %."""
    if fraction is None:
        return "–"
    while round(fraction, 6) < 1 and round(to_percent(fraction), decimals) == 100:
        decimals += 1
    return f"{to_percent(fraction):.{decimals}f} %"


def to_percent(fraction: float) -> float:
    """Convert a fraction to percent, with the six digits that CSV files keep.

    An accuracy such as 0.8485 lies exactly between two printed values, so the order of a sum would otherwise decide.
    """
    return 100 * float(f"{fraction:.6g}")
