"""Builds the table of sample counts that a notebook shows for a dataset."""

from collections.abc import Sequence

import torch

from p2pfl.printable import html_table

_MAX_CLASSES_SHOWN = 12  # maximum number of class columns in the notebook table
_MAX_OWNERS_SHOWN = 20  # maximum number of data owner rows per split in the notebook table


def sample_counts_html(
    title: str,
    parts: Sequence[tuple[str, torch.Tensor, torch.Tensor | None]],
    labels: Sequence[str],
    holders: Sequence[str],
) -> str:
    """Return an HTML table of sample counts per split, data owner and class.

    Args:
        title: The caption above the table.
        parts: For each split, its name, its targets, and the owner of each sample as an index into `holders`.
        labels: The class names. Empty for regression.
        holders: The names of the data owners.
    """
    by_class = 0 < len(labels) <= _MAX_CLASSES_SHOWN and all(targets.ndim == 1 for _, targets, _ in parts)
    rows = []
    for name, targets, held_by in parts:
        rows.append([name, *_format_counts(targets, len(labels) if by_class else 0)])
        if held_by is not None:
            for owner_index, holder in enumerate(holders[:_MAX_OWNERS_SHOWN]):
                rows.append(
                    [f"– {holder}", *_format_counts(targets[held_by == owner_index], len(labels) if by_class else 0)]
                )
    headings = ["", "samples", *(labels if by_class else ())]
    return html_table(title, headings, rows)


def _format_counts(targets: torch.Tensor, classes: int) -> list[str]:
    counts = targets.bincount(minlength=classes).tolist() if classes else []
    return [f"{count:,}" for count in (len(targets), *counts)]
