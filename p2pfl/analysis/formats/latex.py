"""Formats tables as publication-quality LaTeX, with booktabs rules, minus signs and powers of ten."""

import re
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from p2pfl.analysis.formats.numbers import is_number

if TYPE_CHECKING:
    import pandas as pd

# pandas escapes only ten ASCII characters. pdfLaTeX misprints or rejects the others in this table.
_LATEX_ESCAPES = {
    "\\": r"\textbackslash{}",
    "&": r"\&",
    "%": r"\%",
    "$": r"\$",
    "#": r"\#",
    "_": r"\_",
    "{": r"\{",
    "}": r"\}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "|": r"\textbar{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "±": r"$\pm$",
    "−": r"$-$",
    "–": "--",
    "·": r"$\cdot$",
    "²": r"$^2$",
    "Ξ": r"$\Xi$",
    "τ": r"$\tau$",
    "ρ": r"$\rho$",
    "≥": r"$\geq$",
    "≤": r"$\leq$",
    "∞": r"$\infty$",
    "∇": r"$\nabla$",
    "‖": r"$\Vert$",
    "×": r"$\times$",
    "√": r"$\surd$",
    "≈": r"$\approx$",
    "→": r"$\to$",
    "…": r"\ldots{}",
    "α": r"$\alpha$",
    "β": r"$\beta$",
    "γ": r"$\gamma$",
    "ε": r"$\varepsilon$",
    "λ": r"$\lambda$",
    "μ": r"$\mu$",
    "σ": r"$\sigma$",
    "Σ": r"$\Sigma$",
    "\n": " ",
}
_FORMULAS = {  # expressions that must be typeset in math mode as a whole
    "f(x̄) − f*": r"$f(\bar{x}) - f^*$",
    "‖∇f(x̄)‖": r"$\Vert\nabla f(\bar{x})\Vert$",
    "Ξ/‖x̄‖": r"$\Xi/\Vert\bar{x}\Vert$",
    "paired t": "paired $t$",
}
_UNSIGNED = r"\d+(?:\.\d+)?|\.\d+"
_SCIENTIFIC = rf"({_UNSIGNED})e([-+]\d+)"
_NUMBER_START = r"(?<![\w.)])"  # start of a number that is not part of a name
_POWER = re.compile(rf"(-?){_SCIENTIFIC}(?![\w.])")
_SIGNED = re.compile(rf"{_NUMBER_START}[-−+](?:{_UNSIGNED})(?!\w)")
_SUPERSCRIPT = re.compile(rf"\^(-?(?:{_UNSIGNED}))(?![\w.])")
_FORMULA = re.compile("|".join(map(re.escape, _FORMULAS)))
_OVERBAR = re.compile("(\\w)\u0304")
_SHRINK_TO_FIT = r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}"


def escape(text: str) -> str:
    """Escape text for LaTeX, and typeset signed numbers and powers of ten in math mode."""
    renderers: tuple[tuple[re.Pattern[str], Callable[[re.Match[str]], str]], ...] = (
        (_FORMULA, lambda match: _FORMULAS[match[0]]),
        (_SUPERSCRIPT, lambda match: f"$^{{{match[1]}}}$"),
        (_POWER, lambda match: f"${match[1]}{_format_scientific(match[2], match[3])}$"),
        (_SIGNED, lambda match: f"${match[0].replace('−', '-')}$"),
        (_OVERBAR, lambda match: rf"$\bar{{{match[1]}}}$"),
    )
    for pattern, render in renderers:
        if match := pattern.search(text):
            return escape(text[: match.start()]) + render(match) + escape(text[match.end() :])
    return "".join(_LATEX_ESCAPES.get(character, character) for character in text)


def to_latex(
    table: "pd.DataFrame",
    caption: str = "",
    label: str = "",
    *,
    bold: Collection[tuple[int, str]] = (),
    compact: bool = False,
) -> str:
    """Convert a data frame to a LaTeX table with booktabs rules and escaped cells.

    Text is left-aligned and numbers are right-aligned. Columns that contain only dashes are omitted. LaTeX scales the
    table down if it is too wide.

    Args:
        table: A data frame of strings.
        label: The label for cross-references, or an empty string for no label.
        bold: The (row position, column name) of the cells to set in bold. A name selects every column that has it.
        compact: Whether to fit one column of a two-column page, in a smaller font. Otherwise the table spans the page.
    """
    environment = "table" if compact else "table*"
    lines = [r"% needs \usepackage{booktabs,graphicx}", rf"\begin{{{environment}}}", r"\centering"]
    if caption:
        lines.append(rf"\caption{{{escape(caption)}}}")
    if label:
        lines.append(rf"\label{{{label}}}")
    if compact:
        lines.append(r"\smallskip\footnotesize\setlength{\tabcolsep}{3pt}")
    lines += [_SHRINK_TO_FIT + "{%", _tabular(table, bold).rstrip() + "}", rf"\end{{{environment}}}"]
    return "\n".join(lines) + "\n"


def _tabular(table: "pd.DataFrame", bold: Collection[tuple[int, str]]) -> str:
    """Return the `tabular` environment of `to_latex`."""
    cells = table.map(str).reset_index(drop=True)
    cells = cells.loc[:, (cells != "–").any()]
    alignments = ["r" if all(map(is_number, column)) else "l" for _, column in cells.items()]
    styler = cells.style.hide(axis="index").format(_escape_cell).format_index(_escape_cell, axis="columns")
    for row, name in bold:  # a formatter, because pandas cannot apply styles if column names repeat
        styler = styler.format(_bold_cell, subset=([row], [name]))
    return styler.to_latex(column_format="".join(alignments), hrules=True)


def _escape_cell(value: object) -> str:
    text = escape(str(value))
    if text.startswith(("[", "*")):  # LaTeX would read it as an option of the preceding line break
        return "{}" + text
    return text


def _bold_cell(value: object) -> str:
    return rf"\textbf{{{_escape_cell(value)}}}"


def _format_scientific(factor: str, power: str) -> str:
    return f"10^{{{int(power)}}}" if factor == "1" else rf"{factor} \times 10^{{{int(power)}}}"
