"""Writes the figures, tables and report of `p2pfl analyze`, and prints its tables."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from rich.console import Console
from rich.text import Text

from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.lazy_torch import import_for_command

if TYPE_CHECKING:
    import pandas as pd
    from rich.status import Status

    from p2pfl.analysis.plots.style import CaptionedFigure
    from p2pfl.analysis.report.figure_record import FigureRecord


Drawing: TypeAlias = "tuple[list[CaptionedFigure], Callable[[], str]]"  # figures, and a function for their report


@dataclass
class AnalysisOutput:
    """The output options of one `p2pfl analyze` call, and the tables that it has written."""

    folder: Path
    format: str
    target: float | None
    width: float | None
    html: Path | None
    console: Console
    status: "Status"
    record: "FigureRecord"
    written: list[Path] = field(default_factory=list)

    def draw(self, plot: "Callable[[], Drawing]") -> None:
        """Write the figures and the HTML report, unless they are up to date."""
        if self.record.was_up_to_date:
            return
        import_for_command("matplotlib", "p2pfl.analysis.report.figures")
        from p2pfl.analysis import tables
        from p2pfl.analysis.plots import style

        self.status.update("drawing plots …")
        with style.width(self.width):
            plots, compose_report = plot()
            by_name = {f"{captioned.name}.{self.format}": captioned for captioned in plots}
            style.save_all({self.folder / name: captioned.figure for name, captioned in by_name.items()})
            if self.html is not None:
                tables.write(self.html, compose_report())
        self.record.save({name: captioned.caption for name, captioned in by_name.items()})

    def files(self) -> dict[str, Any]:
        """Return the entries of the JSON output that list the files."""
        return {
            "target": self.target,
            "figures": [str(self.folder / name) for name in self.record.captions],
            "tables": [str(path) for path in self.written],
            "report": None if self.html is None else str(self.html),
        }


def print_frame(console: Console, title: str, frame: "pd.DataFrame", key_columns: int = 1) -> None:
    """Print a data frame of strings as a titled table.

    The first `key_columns` columns identify the row.
    """
    from p2pfl.analysis.tables import is_number

    columns = []
    for column in frame.columns:
        is_numeric = all(is_number(str(cell)) for cell in frame[column])
        columns.append(number_column(str(column)) if is_numeric else text_column(str(column)))
    rows = [[str(cell).replace(" ± ", "±") for cell in row] for row in frame.itertuples(index=False)]
    console.print(Text(f"\n{title}\n", style="bold"))
    print_table(console, columns, rows, keys=key_columns)
