"""Summarizes the results of a privacy audit in sentences, in terms of table cells, images or samples."""

from p2pfl.audit.report import Canary, Report
from p2pfl.printable import format_names

_MAX_LISTED_COLUMNS = 6  # maximum number of columns whose tolerance is listed


def summarize_audit(report: Report, attacker: str = "a neighbor") -> str:
    """Return a sentence, without a final period, that summarizes how much data the audit reconstructed.

    Args:
        attacker: Description of the party that receives the updates, used as the subject of the sentence.
    """
    if report.may_fail_by_chance:
        return (
            "a reconstruction resembles its sample, but the noise alone could cause such a match by chance. To find "
            "out, attack more samples with p2pfl audit --canaries"
        )
    if report.units is not None:
        return _summarize_table_audit(report, attacker)
    noun = "images" if report.has_images else "samples"
    num_exposed = sum(bool(canary.exposed) for canary in report.canaries)
    if not num_exposed:
        return f"none of the {len(report.canaries)} attacked {noun} could be reconstructed"
    return f"{attacker} can reconstruct {num_exposed} of {len(report.canaries)} attacked {noun}"


def count_correct_cells(canary: Canary) -> tuple[int, int, int]:
    """Return the number of correct cells in a row's best reconstruction and in the baseline guess, and the total."""
    cells = canary.cells.get(canary.nearest, ())
    return sum(cell.known for cell in cells), sum(cell.guessed for cell in cells), len(cells)


def describe_cell_scoring(report: Report) -> str:
    """Return a note that explains when a reconstructed table cell counts as correct and what the baseline guess is.

    Returns an empty string if the dataset is not a table.
    """
    if report.units is None:
        return ""
    tolerances = [f"{name} within {tolerance:g}" for name, tolerance in report.units.near.items()]
    tolerance_list = format_names(tolerances, _MAX_LISTED_COLUMNS, overflow_label="more columns")
    tolerance_note = (
        f"a number counts as correct if it is near the true value ({tolerance_list}), and " if tolerances else ""
    )
    return f"{tolerance_note}the baseline guess is each column's median or most frequent value"


def describe_worst_case(num_uses: int) -> str:
    """Return a sentence that describes the worst-case scenario assumed by the audit of a training request.

    Args:
        num_uses: Number of training steps in which each sample is used.
    """
    times = "once" if num_uses == 1 else f"{num_uses} times"
    return (
        f"the audit assumes the worst case: each sample is used {times} in a batch of size 1, and the receiver sums "
        "all updates"
    )


def _summarize_table_audit(report: Report, attacker: str) -> str:
    num_correct, num_baseline_correct, count = (
        sum(numbers) for numbers in zip(*map(count_correct_cells, report.canaries), strict=True)
    )
    cell_summary = (
        f"{num_correct} of {count} cells are correct, compared with {num_baseline_correct} for a baseline guess"
    )
    if report.verdict == "pass":
        return f"no row could be reconstructed: {cell_summary}"
    if num_correct > num_baseline_correct:
        return f"{attacker} can reconstruct rows of the table: {cell_summary}"
    return (
        f"{attacker} can approximate the true rows more closely than a baseline guess, but does not recover more "
        f"cells: {cell_summary}"
    )
