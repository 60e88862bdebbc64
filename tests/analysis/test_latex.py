"""Tests for LaTeX tables: numbers are typeset in math mode, and all other text is escaped."""

import pandas as pd
import pytest

from p2pfl.analysis import tables
from p2pfl.analysis.formats.latex import escape, to_latex
from p2pfl.analysis.formats.numbers import format_cell
from p2pfl.analysis.settings.display_labels import for_display
from tests.support.messages import mentions


@pytest.mark.parametrize(
    ("text", "latex"),
    [
        ("-13.06", "$-13.06$"),
        ("−13.06", "$-13.06$"),
        ("+0.5", "$+0.5$"),
        ("3.1e-24", r"$3.1 \times 10^{-24}$"),
        ("-2e+07", r"$-2 \times 10^{7}$"),
        ("1e-05", "$10^{-5}$"),
        ("2.26e-14 ± 2.0e-15", r"$2.26 \times 10^{-14}$ $\pm$ $2.0 \times 10^{-15}$"),
        ("-17.05 … -9.07", r"$-17.05$ \ldots{} $-9.07$"),
        ("< .001", r"\textless{} .001"),
        ("75.6 ± 7.7", r"75.6 $\pm$ 7.7"),
        ("0.12", "0.12"),
        ("–", "--"),
        ("random-regular:k=4", "random-regular:k=4"),
        ("demo-20260101-120000", "demo-20260101-120000"),
        ("noise=1e-3", "noise=$10^{-3}$"),
        ("0.1 at γ=0.9 in 5 % of Ξ/‖x̄‖", r"0.1 at $\gamma$=0.9 in 5 \% of $\Xi/\Vert\bar{x}\Vert$"),
        ("as rounds^-2.01", "as rounds$^{-2.01}$"),
        ("a^b", r"a\textasciicircum{}b"),
    ],
)
def test_cells_are_escaped_and_numbers_use_math_mode(text, latex):
    assert escape(text) == latex


def test_table_uses_booktabs_rules_and_right_aligns_numbers():
    table = pd.DataFrame({"topology": ["ring"], "points": ["-1.50"], "p, Holm": ["–"]})
    assert to_latex(table, "Two of them", "tab:x").splitlines() == [
        r"% needs \usepackage{booktabs,graphicx}",
        r"\begin{table*}",
        r"\centering",
        r"\caption{Two of them}",
        r"\label{tab:x}",
        r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
        r"\begin{tabular}{lr}",
        r"\toprule",
        r"topology & points \\",
        r"\midrule",
        r"ring & $-1.50$ \\",
        r"\bottomrule",
        r"\end{tabular}}",
        r"\end{table*}",
    ]


def test_cell_is_not_an_option_of_the_preceding_line_break():
    lines = to_latex(pd.DataFrame({"[age]": ["*", "[0, 5)"]}), compact=True).splitlines()
    assert lines[1] == r"\begin{table}"
    assert [line for line in lines if line.endswith(r"\\")] == [r"{}[age] \\", r"{}* \\", r"{}[0, 5) \\"]


def test_bold_cells_with_duplicate_column_names():
    table = pd.DataFrame([["a_b", "1", "2"], ["c", "3", "-4"]], columns=["name", "mean", "mean"])
    lines = to_latex(table, bold=[(0, "name"), (1, "mean")]).splitlines()
    assert [line for line in lines if line.endswith(r"\\")] == [
        r"name & mean & mean \\",
        r"\textbf{a\_b} & 1 & 2 \\",
        r"c & \textbf{3} & \textbf{$-4$} \\",
    ]


def test_constant_columns_are_replaced_by_note():
    table = pd.DataFrame(
        {"topology": ["ring", "star"], "seeds": ["3", "3"], "p": ["–", "–"], "q": ["1", "1"], "Ξ²": ["1", "2"]}
    )
    brief, note = tables.drop_constant_columns(table, ["topology"])
    assert (list(brief), note) == (["topology", "Ξ²"], " Same in every row: seeds = 3; q = 1.")
    assert tables.drop_constant_columns(table[:1], ["topology"])[1] == ""


def test_caption_states_what_standard_deviation_covers():
    plain = pd.DataFrame({"seeds": ["3"], "accuracy, %": [format_cell(90.1, 0.2, 1)]})
    without_spread = pd.DataFrame({"accuracy, %": [format_cell(90.1, 0.0, 1)]})
    assert tables.caption("Rings", "comparison", without_spread) == "Rings."
    folded = plain.assign(**{"held-back parts": ["5"]})
    assert mentions(tables.caption("Rings", "comparison", plain), "Rings", "standard deviation", "seeds")
    assert not mentions(tables.caption("Rings", "comparison", plain), "folds")
    assert mentions(tables.caption("Rings", "comparison", folded), "seeds", "folds")
    assert mentions(tables.caption("Rings", "comparison", for_display(folded)), "seeds", "folds")
