"""Decides whether a dataset's budget forbids a kind of release.

The release gate enforces these rules. Commands and the review of proposals ask first, before others depend on them.
"""

from collections.abc import Sequence
from pathlib import Path

from p2pfl.budget.ledger import Ledger, counted, counted_as
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.budget.lost_entries import count_lost_entries, may_have_lost_limit, outdated_ledger_error
from p2pfl.budget.model_cost import model_cost, unaccounted_runs
from p2pfl.budget.source import ReleaseSource


def provenance_refusal_reason(
    source: ReleaseSource, ledger: Ledger, log: Sequence[ReleaseLogEntry] | None = None
) -> str:
    """Return an error message if a model has learned a dataset with a privacy budget without noise, or else ""."""
    if source.provenance is None:
        return ""
    if log is None:
        log = open_release_log().entries
    named = set(source.provenance.runs)
    datasets = [run.data for run in unaccounted_runs(ledger, log) if run.run in named and not run.has_noise]
    if model_cost(source.provenance, source.data, ledger, log).lacks_noise:
        datasets.append(source.data)
    for data in datasets:
        if ledger.limit(data) is not None:
            return (
                f"{data} has a privacy budget, but this model's weights may have learned its rows without noise. "
                "Use a model that was trained by p2pfl start with --epsilon from the beginning."
            )
    return ""


def model_refusal_reason(source: ReleaseSource, ledger: Ledger, log: Sequence[ReleaseLogEntry] | None = None) -> str:
    """Return the reason why a stored model must not be sent to any peer, or an empty string if it may be sent.

    A model may be sent if its dataset has no privacy budget, or if its run is recorded in the privacy ledger. No run
    that it comes from may have trained without noise on a dataset that has a budget. An outdated ledger cannot tell
    what a private model costs.
    """
    if reason := provenance_refusal_reason(source, ledger, log):
        return reason
    if (error := outdated_ledger_error(ledger)) and _uses_privacy_budget(source, ledger, log):
        return error
    if ledger.limit(source.data) is None or any(
        release.run and release.run == source.run for release in ledger.releases_for(source.data)
    ):
        return ""
    return (
        f"{source.data} has a privacy budget, but the training of this model is not recorded in the privacy ledger. "
        "Use a model that was trained by p2pfl start with --epsilon."
    )


def _uses_privacy_budget(source: ReleaseSource, ledger: Ledger, log: Sequence[ReleaseLogEntry] | None) -> bool:
    """Return whether a stored model's dataset has a budget, or the model may come from a run with noise."""
    if source.run or ledger.limit(source.data) is not None:  # a named run may be one that the ledger has lost
        return True
    if may_have_lost_limit(ledger, source.data):
        return True
    if source.provenance is None:
        return False
    if log is None:
        log = open_release_log().entries
    private_runs = {release.run for release in ledger.releases} | {entry.run for entry in log if entry.noise}
    private_runs |= {run for run, _ in count_lost_entries(ledger)}
    return not private_runs.isdisjoint(source.provenance.runs)


def totals_refusal_reason(data: str) -> str:
    """Return the reason why exact totals of a dataset must not be released, or an empty string if they may be."""
    advice = "Exact totals contain no noise and cannot be charged to the budget. Query a different dataset."
    enclosing_dataset = counted_as(Path(data)) if Path(data).is_absolute() else ""
    if name := data if data in counted() else enclosing_dataset:
        return f"{name} has a privacy budget. {advice}"
    ledger = Ledger()
    if may_have_lost_limit(ledger, data):
        return f"{data} has a privacy budget. {advice}"
    if sharing_note := ledger.shared_budget_note(data):
        return " ".join(
            filter(None, (f"{sharing_note.removesuffix('.')}. {advice}", ledger.separate_budget_hint(data)))
        )
    return ""
