"""Formats tables as publication-quality LaTeX, with booktabs rules, minus signs and powers of ten."""

import re
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from p2pfl.analysis.formats import latex_layout
from p2pfl.analysis.formats.numbers import is_number

if TYPE_CHECKING:
    import pandas as pd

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
_PLUS_MINUS = re.compile(rf"{_NUMBER_START}(-?){_SCIENTIFIC} ± {_SCIENTIFIC}")
_INTERVAL = re.compile(rf"{_NUMBER_START}([-+]?(?:{_UNSIGNED})) … ([-+]?(?:{_UNSIGNED}))")
_POWER = re.compile(rf"(-?){_SCIENTIFIC}(?![\w.])")
_SIGNED = re.compile(rf"{_NUMBER_START}[-−+](?:{_UNSIGNED})(?!\w)")
_SUPERSCRIPT = re.compile(rf"\^(-?(?:{_UNSIGNED}))(?![\w.])")
_FORMULA = re.compile("|".join(map(re.escape, _FORMULAS)))
_OVERBAR = re.compile("(\\w)\u0304")


def escape(text: str) -> str:
    """Escape text for LaTeX, and typeset signed numbers, powers of ten and intervals in math mode."""
    for pattern, render in (
        (_FORMULA, lambda match: _FORMULAS[match[0]]),
        (_SUPERSCRIPT, lambda match: f"$^{{{match[1]}}}$"),
        (_PLUS_MINUS, _format_plus_minus),
        (_INTERVAL, lambda match: f"$[{match[1]}, {match[2]}]$"),
        (_POWER, lambda match: f"${match[1]}{_format_scientific(match[2], match[3])}$"),
        (_SIGNED, lambda match: f"${match[0].replace('−', '-')}$"),
        (_OVERBAR, lambda match: rf"$\bar{{{match[1]}}}$"),
    ):
        if match := pattern.search(text):
            return escape(text[: match.start()]) + render(match) + escape(text[match.end() :])
    return "".join(_LATEX_ESCAPES.get(character, character) for character in text)


def to_latex(
    table: "pd.DataFrame",
    caption: str = "",
    label: str = "",
    names: int = 1,
    *,
    sections: Sequence[str] = (),
    bold: Collection[tuple[int, str]] = (),
    compact: bool = False,
) -> str:
    """Convert a data frame to a LaTeX table with booktabs rules and escaped cells.

    Text is left-aligned and numbers are right-aligned. Columns that contain only dashes are omitted. Headings are
    wrapped if that makes the table fit one text column or the page width. Columns that still do not fit continue in
    additional tables below.

    Args:
        table: A data frame of strings, as returned by `readable`.
        label: The label for cross-references, or an empty string for no label.
        names: The number of leading columns that identify a row. They are repeated in each additional table.
        sections: A title for each row. A subheading is inserted wherever the title changes.
        bold: The (row position, column name) of the cells to set in bold.
        compact: Whether to use a smaller font and narrower gaps, and to wrap the first column to fit one text column.
    """
    table = table[[column for column in table.columns if any(str(value) != "–" for value in table[column])]]
    alignments = ["r" if all(is_number(str(value)) for value in table[column]) else "l" for column in table.columns]
    headings = [re.sub(r"^p(?=, )", "$p$", escape(str(column))) for column in table.columns]
    cells = [[escape(str(value)) for value in table[column]] for column in table.columns]
    for row, name in bold:
        column_cells = cells[list(table.columns).index(name)]
        column_cells[row] = rf"\textbf{{{column_cells[row]}}}"
    cells[0] = [f"{{}}{cell}" if cell.startswith(("[", "*")) else cell for cell in cells[0]]  # not an option of \\
    cell_widths = [max(map(latex_layout.typeset_width, column), default=0.0) for column in cells]
    if compact:
        cells[0], cell_widths[0] = latex_layout.wrap_first_column(headings, cells[0], cell_widths)
    environment, parts = latex_layout.plan_layout(headings, cell_widths, min(names, len(cells)), compact)
    lines = [rf"\begin{{{environment}}}", r"\centering"]
    if caption:
        lines.append(rf"\caption{{{escape(caption)}}}")
    if label:
        lines.append(rf"\label{{{label}}}")
    if compact:
        lines.append(latex_layout.COMPACT_STYLE)
    for number, part in enumerate(parts):
        body = []
        for row in range(len(table)):
            if sections and (row == 0 or sections[row] != sections[row - 1]):
                if row > 0:
                    body.append(r"\midrule")
                body.append(rf"\multicolumn{{{len(part)}}}{{l}}{{\emph{{{escape(sections[row])}}}}} \\")
            body.append(" & ".join(cells[column_index][row] for column_index in part) + r" \\")
        if number > 0:
            lines.append(r"\par\medskip")
        lines += [
            rf"\begin{{tabular}}{{{''.join(alignments[column_index] for column_index in part)}}}",
            r"\toprule",
            *(" & ".join(line) + r" \\" for line in latex_layout.heading_rows(list(part.values()))),
            r"\midrule",
            *body,
            r"\bottomrule",
            r"\end{tabular}",
        ]
    return "% needs \\usepackage{booktabs}\n" + "\n".join([*lines, rf"\end{{{environment}}}"]) + "\n"


def _format_scientific(factor: str, power: str) -> str:
    return f"10^{{{int(power)}}}" if factor == "1" else rf"{factor} \times 10^{{{int(power)}}}"


def _format_plus_minus(match: re.Match[str]) -> str:
    """Format "value ± deviation" with a shared power of ten, unless the deviation would round to zero."""
    sign, value, power, spread, spread_power = match.groups()
    digits = len(value.partition(".")[2])
    scaled_spread = f"{float(spread) * 10.0 ** (int(spread_power) - int(power)):.{digits}f}"
    if not scaled_spread.strip("0."):
        return rf"${sign}{_format_scientific(value, power)} \pm {_format_scientific(spread, spread_power)}$"
    return rf"$({sign}{value} \pm {scaled_spread}) \times 10^{{{int(power)}}}$"
