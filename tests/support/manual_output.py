"""Runs pages of the manual at full length, and replaces their sample output and their figures. It needs root.

    python -m tests.support.manual_output [PAGE ...]

A comment marks what to replace:

- `<!-- output: COMMAND | FIRST | LAST -->`, before a `text` block. The block receives the output of the latest command
  that contains COMMAND, from the first line that starts with FIRST to the next line that starts with LAST.
- `<!-- figure: PATH -->`, before an image. The image becomes a copy of the file that the page's commands have written.
"""

import re
import shutil
import sys
import tempfile
import textwrap
from pathlib import Path

from tests.support.snippets import ROOT, SnippetRunner, open_runner, read_blocks

OUTPUT = re.compile(r"(<!-- output: (.+) \| (.+) \| (.+) -->\n```text\n)(?s:.*?)(?=```)")
FIGURE = re.compile(r"<!-- figure: (\S+) -->\n!\[.*\]\((\S+)\)")


def wrapped(line: str) -> str:
    """Wrap a sentence that is too long for a page as a terminal would. A command stays on one line."""
    return line if len(line) <= 120 or "p2pfl " in line else textwrap.fill(line, 100)


def excerpt(runner: SnippetRunner, command: str, first: str, last: str) -> str:
    """Return a part of a command's output."""
    lines = [line.rstrip() for line in next(each for each in reversed(runner.processes) if command in each.name).out]
    start = next(number for number, line in enumerate(lines) if line.lstrip().startswith(first))
    end = next(number for number, line in enumerate(lines) if number >= start and line.lstrip().startswith(last))
    return "".join(f"{wrapped(line)}\n" for line in lines[start : end + 1])


def regenerate(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    last_line = text.count("\n", 0, max(match.start() for each in (OUTPUT, FIGURE) for match in each.finditer(text)))
    with tempfile.TemporaryDirectory() as folder, open_runner(Path(folder), shortens=False) as runner:
        blocks = read_blocks(page.relative_to(ROOT).as_posix())
        runner.run_blocks([block for block in blocks if int(block.location.rpartition(":")[2]) <= last_line])
        for plot, image in FIGURE.findall(text):
            shutil.copy(Path(folder, plot), page.parent / image)
        text = OUTPUT.sub(lambda marked: marked[1] + excerpt(runner, *marked.groups()[1:]), text)
    page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    pages = [Path(name).resolve() for name in sys.argv[1:]] or [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    for page in pages:
        if any(marker.search(page.read_text(encoding="utf-8")) for marker in (OUTPUT, FIGURE)):
            print(page.relative_to(ROOT), flush=True)
            regenerate(page)
