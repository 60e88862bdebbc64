"""Writes a live peer's summary.json from its result."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

import msgspec

from p2pfl.live.peer import Peer
from p2pfl.live.result import Result
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.summary import PeerSummary, alone_entry, mean_and_worst
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from p2pfl.telemetry.version import installed_version

# The entries that a resumed peer cannot measure again without training a round.
_EARLIER_KEYS = (
    *("peers", "members", "isolated", "undelivered", "accuracy", "loss", "metrics", "personalization"),
    *("alone", "verdict", "best", "converged", "discarded_rounds"),
)


def write_summary(
    peer: Peer,
    result: Result,
    files: RunFolderSink | None,
    warn: Callable[[str], None],
    *,
    encrypted: bool,
    metrics_address: str | None = None,
    label_counts: Callable[[], Mapping[str, int]] | None = None,
) -> PeerSummary:
    """Return the summary of a peer's run, and write it to the run folder if there is one.

    Args:
        warn: Callback that receives a message if the folder cannot be written.
        label_counts: Returns the number of training samples per label, for partition.csv.
    """
    summary = _build_summary(peer, result, files, encrypted=encrypted)
    summary["metrics_address"] = metrics_address
    if files is None:
        return summary
    if result.earlier_outcome is not None:
        _copy_earlier_entries(summary, result, files.folder)
    try:
        if files.has_content:
            folder = RunFolder(files.folder)
            if label_counts is not None:
                folder.write_partition((peer.name, label, count) for label, count in label_counts().items())
            folder.write_summary(summary)
    except OSError as error:
        warn(f"cannot write the run summary to {files.folder}: {error.strerror}")
    return summary


def _build_summary(peer: Peer, result: Result, files: RunFolderSink | None, *, encrypted: bool) -> PeerSummary:
    """Return the JSON summary of a peer's run. `files` is the writer of the run folder, if there is one."""
    settings = files.settings if files is not None and files.settings else result.settings
    recipe = build_network_recipe(settings)
    outcome = result.outcome
    tally = result.tally
    summary: PeerSummary = {
        "version": installed_version(),
        "peer": peer.name,
        "network": peer.network,
        "encrypted": encrypted,
        "attacks": peer.attacks,
        "peers": len(result.members),
        "members": result.members,
        "rounds": outcome.rounds,
        "rounds_trained": tally.rounds,
        "rounds_mixed": tally.mixed,
        "isolated": result.isolated,
        "undelivered": result.undelivered,
        "topology": recipe.topology,
        "algorithm": recipe.algorithm,
        "objective": recipe.objective,
        "seed": recipe.seed,
        "resumed": result.resumed,
        "wall_s": round(tally.wall_s, 3),
        "accuracy": mean_and_worst([result.accuracy]) if result.accuracy is not None else None,
        "loss": result.loss,
        "metrics": dict(result.metrics),
        "best": None if result.best is None else result.best.summary,
        "converged": result.converged,
        "alone": alone_entry(outcome),
        "verdict": msgspec.to_builtins(result.verdict),
        "pooled": None,
        "consensus_distance": None,
        "bytes_sent": tally.sent,
        "bytes_received": tally.received,
        "control_bytes_sent": tally.control_sent,
        "failures": tally.failures,
        "metrics_address": None,
        "folder": None if files is None else str(files.folder),
        "model": str(result.file) if result.file is not None else None,
        "personalization": result.personalization,
        "error": result.error or None,
        "stopped_by": result.stopped_by or None,
        "outcome": outcome.to_dict(),
    }
    if result.share_bytes is not None:
        summary["share_bytes"] = result.share_bytes
    cast(dict[str, Any], summary).update(result.extras)
    return summary


def _copy_earlier_entries(summary: PeerSummary, result: Result, folder: Path) -> None:
    """Keep the entries of the folder's summary that describe the model which the resumed peer still has."""
    earlier = RunFolder(folder).summary_or_empty()
    cast(dict[str, Any], summary).update({key: earlier[key] for key in _EARLIER_KEYS if key in earlier})
    summary["wall_s"] = max(earlier.get("wall_s") or 0.0, summary["wall_s"])
    if result.model_kind == "common":  # the peer has only served the result
        summary["stopped_by"] = earlier.get("stopped_by")
