"""Renders a report as a single self-contained HTML file with embedded figures and tables."""

import base64
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from html import escape
from typing import TYPE_CHECKING

from p2pfl.analysis.formats.numbers import is_number, typeset_numbers
from p2pfl.analysis.plots.style import CaptionedFigure, as_svg
from p2pfl.runtime.worker_pool import run_on_all_cores

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True)
class ReportSection:
    """A section of the report, with text, tables and figures in that order.

    Attributes:
        collapsed: Whether the section is collapsed on screen. It is always expanded in print.
        terms: The entries of a definition list at the end of the section.
    """

    title: str
    text: Sequence[str] = ()
    tables: Sequence["pd.DataFrame"] = ()
    figures: Sequence[CaptionedFigure] = ()
    collapsed: bool = False
    terms: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class InteractiveViews:
    """The interactive views of a report, which are shown only if the browser runs scripts.

    Attributes:
        style: The CSS rules, which apply to the entire page.
        body: The HTML, including its scripts.
        nonce: The Content-Security-Policy nonce that each script carries.
    """

    style: str
    body: str
    nonce: str


_STYLE = """
:root { color-scheme: light dark; --ink: #1a1f26; --soft: #59636f; --line: #d5dbe2; --back: #fff; --band: #f4f6f9; }
@media (prefers-color-scheme: dark) {
  :root { --ink: #e8ecf1; --soft: #a4afbb; --line: #36404b; --back: #14181d; --band: #1d232a; }
}
* { box-sizing: border-box; }
body { margin: 0; background: var(--back); color: var(--ink); font: 16px/1.5 system-ui, sans-serif; }
.report { margin: 0 auto; padding: 0 clamp(1rem, 3vw, 3rem); max-width: 110rem; }
header.report { padding-top: 2rem; } footer.report { padding-bottom: 4rem; }
.report h1 { font-size: 1.55rem; line-height: 1.25; margin: 0 0 .3rem; }
.report h2 { font-size: 1.15rem; margin: 2.4rem 0 .6rem; padding-top: .8rem; border-top: 1px solid var(--line); }
.report p { max-width: 46rem; margin: .5rem 0; }
header.report p, .report figcaption, .report .note { color: var(--soft); }
.report nav ol { display: flex; flex-wrap: wrap; gap: .2rem 1.2rem; list-style: none; padding: 0; margin: .8rem 0 0; }
.report a { color: inherit; text-underline-offset: .15em; }
.report .scrolls { overflow-x: auto; margin: .8rem 0; }
.report table { border-collapse: collapse; font-size: .86rem; font-variant-numeric: tabular-nums; width: auto; }
.report .answer { color: var(--ink); margin: .3rem 0; font-weight: 500; }
.report th, .report td { padding: .32rem .7rem; text-align: right; vertical-align: baseline; white-space: nowrap;
  border: 0; }
.report th { font-size: inherit; font-weight: 600; color: inherit; border-bottom: 1.5px solid var(--ink);
  vertical-align: bottom; }
.report td.text, .report th.text { text-align: left; }
.report td.long { white-space: normal; min-width: 16rem; color: var(--soft); }
.report tbody tr:nth-child(even) { background: var(--band); }
.report figure { margin: 1.2rem 0 1.8rem; }
.report figure img { display: block; background: #fff; border: 1px solid var(--line); border-radius: 4px;
  padding: .4rem; max-width: none; }
.report figcaption { font-size: .86rem; max-width: 46rem; margin-top: .4rem; }
.figures { display: flex; flex-wrap: wrap; gap: 0 1.4rem; }
.figures figure { max-width: 100%; }
.figures figcaption { max-width: min(46rem, var(--width)); }
.report details { margin: .6rem 0; }
.report summary { cursor: pointer; font-weight: 600; font-size: 1.15rem; padding: .8rem 0 .2rem; }
.report details.part { border-top: 1px solid var(--line); margin-top: 2.4rem; }
.report dl { display: grid; grid-template-columns: minmax(7rem, max-content) 1fr; gap: .25rem 1.2rem;
  font-size: .9rem; }
.report dt { font-weight: 600; } .report dd { margin: 0; color: var(--soft); overflow-wrap: anywhere; }
@media (max-width: 34rem) { .report dl { grid-template-columns: 1fr; } .report dd { margin-bottom: .4rem; } }
@media print {
  :root { --ink: #000; --soft: #333; --line: #bbb; --back: #fff; --band: #fff; }
  .report { max-width: none; padding: 0; } body { font-size: 10pt; }
  #app, .report nav { display: none; } .report .scrolls { overflow: visible; }
  .report figure img { max-width: 100%; height: auto; border: 0; }
  .report figure, .report tr { break-inside: avoid; } .report h2, .report summary { break-after: avoid; }
  details::details-content { content-visibility: visible; block-size: auto; }
}
"""
_MAX_UNWRAPPED_CHARS = 32  # table cells with more characters may wrap
_DPI = 96  # CSS pixels per inch
_ZOOM = 1.25  # figures are sized for paper, and screens are viewed from farther away


def render_page(
    title: str,
    subtitle: str,
    sections: Sequence[ReportSection],
    footer: str,
    interactive: InteractiveViews | None = None,
    answer: Sequence[str] = (),
) -> str:
    """Render the complete HTML page of a report.

    Args:
        subtitle: The sentence below the title.
        footer: The footer text, which names the program that generated the report.
        interactive: The interactive views, placed above the sections.
        answer: The lines with which the report starts.
    """
    policy = "default-src 'none'; img-src data:; style-src 'unsafe-inline'"
    if interactive is not None:  # the views export charts as images through blob: URLs
        policy = f"{policy.replace('data:', 'data: blob:')}; script-src 'nonce-{interactive.nonce}'"
    contents = "".join(
        f'<li><a href="#part-{index}">{escape(section.title)}</a></li>' for index, section in enumerate(sections)
    )
    answer_html = "".join(f'<p class="answer">{escape(line)}</p>\n' for line in answer)
    images = iter(run_on_all_cores([partial(as_svg, each.figure) for section in sections for each in section.figures]))
    body = "\n".join(_render_section(index, section, images) for index, section in enumerate(sections))
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<title>{escape(title)}</title>
<style>{interactive.style if interactive else ""}{_STYLE}</style>
</head>
<body>
<header class="report">
<h1>{escape(title)}</h1>
{answer_html}<p>{escape(subtitle)}</p>
<nav aria-label="Contents"><ol>{contents}</ol></nav>
</header>
{interactive.body if interactive else ""}<main class="report">
{body}
</main>
<footer class="report"><p class="note">{escape(footer)}</p></footer>
</body>
</html>
"""


def _render_section(index: int, section: ReportSection, images: Iterator[bytes]) -> str:
    inner_html = [f"<p>{escape(text)}</p>" for text in section.text]
    inner_html += [_render_table(table) for table in section.tables]
    if section.figures:
        inner_html.append(
            '<div class="figures">' + "\n".join(map(_render_figure, section.figures, images, strict=False)) + "</div>"
        )
    if section.terms:
        inner_html.append(
            "<dl>" + "".join(f"<dt>{escape(t)}</dt><dd>{escape(d)}</dd>" for t, d in section.terms.items())
        )
        inner_html.append("</dl>")
    content = "\n".join(inner_html)
    if section.collapsed:
        return (
            f'<details class="part" id="part-{index}"><summary>{escape(section.title)}</summary>\n{content}\n</details>'
        )
    return f'<section id="part-{index}">\n<h2>{escape(section.title)}</h2>\n{content}\n</section>'


def _render_figure(captioned: CaptionedFigure, svg: bytes) -> str:
    data = base64.b64encode(svg).decode()
    width, height = (round(inches * _DPI * _ZOOM) for inches in captioned.figure.get_size_inches())
    caption = escape(captioned.caption)
    image = f'<img src="data:image/svg+xml;base64,{data}" alt="{caption}" width="{width}" height="{height}">'
    inner_html = f'<div class="scrolls">{image}</div><figcaption>{caption}</figcaption>'
    return f'<figure style="--width: {width}px">{inner_html}</figure>'


def _render_table(table: "pd.DataFrame") -> str:
    attributes = [_class_attribute(column) for _, column in table.items()]
    head = ""
    for heading, attribute in zip(table.columns, attributes, strict=True):
        head += f'<th scope="col"{attribute}>{escape(str(heading))}</th>'
    rows = []
    for row in table.itertuples(index=False):
        cells = ""
        for value, attribute in zip(row, attributes, strict=True):
            cells += f"<td{attribute}>{escape(typeset_numbers(str(value)))}</td>"
        rows.append(f"<tr>{cells}</tr>")
    body = "\n".join(rows)
    return f'<div class="scrolls"><table>\n<thead><tr>{head}</tr></thead>\n<tbody>\n{body}\n</tbody>\n</table></div>'


def _class_attribute(column: Iterable[object]) -> str:
    """Return the HTML attribute that left-aligns a column of text and wraps long cells, or "" for short numbers."""
    cells = [str(value) for value in column]
    classes = []
    if not all(map(is_number, cells)):
        classes.append("text")
    if any(len(cell) > _MAX_UNWRAPPED_CHARS for cell in cells):
        classes.append("long")
    return f' class="{" ".join(classes)}"' if classes else ""
