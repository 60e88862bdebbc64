"""Parses Google-style docstrings and converts them to Markdown."""

import inspect
import re
import textwrap
from collections.abc import Collection
from dataclasses import dataclass, field

from tests.support.reference.formatting import bullets, escape, fence, paragraph

_SECTION = re.compile(r"(Args|Attributes|Options|Returns|Yields|Raises|Examples?):\n")
_SECTIONS_WITH_ENTRIES = ("Args", "Attributes", "Options", "Raises")
_SECTION_TITLES = {"Args": "Parameters"}
_SOURCE = re.compile(r"Sources?: ")


@dataclass
class Docstring:
    """The parts of a docstring.

    Attributes:
        blocks: The paragraphs, lists and indented code blocks, starting with the summary.
        sections: The unindented text of each section, by heading, such as "Args".
        source: The citation after "Source:".
    """

    blocks: list[str] = field(default_factory=list)
    sections: dict[str, str] = field(default_factory=dict)
    source: str = ""

    @classmethod
    def parse(cls, text: str | None) -> "Docstring":
        docstring, section = cls(), None
        for block in filter(None, inspect.cleandoc(text or "").split("\n\n")):
            if heading := _SECTION.match(block):
                section = heading[1]
                docstring.sections[section] = textwrap.dedent(block[heading.end() :])
            elif section and block.startswith(" "):
                docstring.sections[section] += "\n\n" + textwrap.dedent(block)
            elif block.startswith(" ") and docstring.blocks and docstring.blocks[-1].startswith(" "):
                docstring.blocks[-1] += "\n\n" + block
            elif label := _SOURCE.match(block):
                docstring.source, section = " ".join(block[label.end() :].split()), None
            else:
                docstring.blocks.append(block)
                section = None
        return docstring

    @property
    def summary(self) -> str:
        """The first sentence, in Markdown."""
        return escape(re.split(r"(?<=\.) (?=[A-Z`])", " ".join(self.blocks[0].split()))[0]) if self.blocks else ""

    def entries(self, section: str) -> dict[str, str]:
        """Return the Markdown description of each name in a section such as "Args"."""
        return dict(self._entry_pairs(section))

    def description(self) -> list[str]:
        """Return the Markdown blocks of the text outside the sections."""
        return [_format_block(block) for block in self.blocks]

    def details(self, omitted: Collection[str] = ()) -> list[str]:
        """Return the Markdown blocks of the sections and the source, without the entries named in `omitted`."""
        blocks = []
        for heading, text in self.sections.items():
            blocks.append(f"**{_SECTION_TITLES.get(heading, heading)}**")
            if heading in _SECTIONS_WITH_ENTRIES:
                pairs = self._entry_pairs(heading)
                blocks.append(bullets(f"`{name}`: {meaning}" for name, meaning in pairs if name not in omitted))
            else:
                blocks.append(fence("py", text) if heading.startswith("Example") else bullets([escape(text)]))
        return [*blocks, paragraph(f"**Source:** {escape(self.source)}")] if self.source else blocks

    def _entry_pairs(self, section: str) -> list[tuple[str, str]]:
        entries = filter(None, re.split(r"\n(?=\S)", self.sections.get(section, "")))
        parts = (" ".join(entry.split()).partition(": ") for entry in entries)
        return [(name, escape(meaning)) for name, _, meaning in parts]


def _format_block(block: str) -> str:
    if block.startswith(" "):
        return fence("py", textwrap.dedent(block))
    text, *items = re.split(r"(?:^|\n)- ", block)
    return "\n\n".join(filter(None, [paragraph(escape(text)), bullets(map(escape, items))]))
