"""Names the peers of live runs whose records an analysis lacks. Every table and figure takes its note from here."""

from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass
from typing import Any

from p2pfl.analysis.loading.interface import Measured, unrecorded_members
from p2pfl.analysis.loading.join import shared_scores_of
from p2pfl.printable import format_names, printable

CSV_COLUMN = "missing_records"
ADVICE = "To include all records, also pass the folders of those peers."
_MAX_CLAUSES = 3
_MAX_FOLDERS = 2  # in one clause


@dataclass(frozen=True)
class MissingRecord:
    """A member of a live run whose curves, traffic and timings are unknown.

    Attributes:
        folder: The folder of the run.
        shared_score: The name of the final score that the member has shared, or None.
    """

    folder: str
    peer: str
    shared_score: str | None


def find_missing_records(runs: Iterable[Measured]) -> list[MissingRecord]:
    """Return one entry for each run and member without a record."""
    records = []
    for run in runs:
        final = shared_scores_of(run).final
        folder = str(getattr(run, "folder", "an in-memory run"))
        for name in unrecorded_members(run):
            records.append(MissingRecord(folder, name, final[name].metric if name in final else None))
    return records


def missing_records_to_json(runs: Iterable[Measured]) -> list[dict[str, Any]]:
    """Return the value of the JSON key `missing_records`."""
    return [asdict(record) for record in find_missing_records(runs)]


def list_missing_records(runs: Iterable[Measured]) -> str:
    """Return a CSV cell with all names, such as "bob (shared its final accuracy), carol"."""
    names = (
        f"{record.peer} (shared its final {record.shared_score})" if record.shared_score else record.peer
        for record in find_missing_records(runs)
    )
    return ", ".join(dict.fromkeys(names))


def describe_missing_records(runs: Collection[Measured]) -> str:
    """Return the sentences that say whose records the values of some runs lack, or "" if they lack none."""
    records = find_missing_records(runs)
    if not records:
        return ""
    peers: dict[tuple[str, str | None], list[str]] = {}
    for record in records:
        peers.setdefault((record.folder, record.shared_score), []).append(record.peer)
    folders: dict[tuple[tuple[str, ...], str | None], list[str]] = {}
    for (folder, score), names in peers.items():
        folders.setdefault((tuple(names), score), []).append(folder)
    clauses = []
    for (members, score), affected in folders.items():
        clause = format_names(members, conjunction="and")
        if len(affected) < len(runs):
            clause += f" in {format_names(affected, _MAX_FOLDERS, conjunction='and', overflow_label='more runs')}"
        clauses.append(f"{clause} (the shared final {score} is included)" if score else clause)
    listed = "; ".join(clauses[:_MAX_CLAUSES]) + ("; and others" if len(clauses) > _MAX_CLAUSES else "")
    has_scores = any(record.shared_score for record in records)
    subject = "Other values, such as mean curves, traffic and timings," if has_scores else "The values"
    return printable(f"Missing records: {listed}. {subject} do not describe the whole network.")
