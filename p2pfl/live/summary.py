"""Builds the contents of a live peer's summary.json."""

from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from p2pfl.live.peer import Peer
from p2pfl.live.result import Result
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.telemetry.run_folder.summary import PeerSummary, mean_and_worst
from p2pfl.telemetry.version import installed_version


def build_summary(
    peer: Peer, result: Result, recipe: NetworkRecipe, folder: Path | None, *, encrypted: bool, stopped_by: str = ""
) -> PeerSummary:
    """Return the summary of a peer's run, including the entries of its extensions."""
    if stopped_by:
        result = replace(result, extras={**result.extras, "stopped_by": stopped_by})
    tally = result.tally
    summary: PeerSummary = {
        "version": installed_version(),
        "peer": peer.name,
        "network": peer.network,
        "encrypted": encrypted,
        "attacks": peer.attacks,
        "peers": len(result.members),
        "members": result.members,
        "rounds": result.round,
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
        "alone": None,
        "verdict": None,
        "pooled": None,
        "consensus_distance": None,
        "bytes_sent": tally.sent,
        "bytes_received": tally.received,
        "control_bytes_sent": tally.control_sent,
        "failures": tally.failures,
        "release_warnings": list(tally.release_warnings),
        "metrics_address": None,
        "folder": None if folder is None else str(folder),
        "model": str(result.file) if result.file is not None else None,
        "personalization": result.personalization,
        "error": result.error or None,
        "stopped_by": None,
        "outcome": result.outcome.to_dict(),
    }
    if result.share_bytes is not None:
        summary["share_bytes"] = result.share_bytes
    cast(dict[str, Any], summary).update(result.extras)
    return summary
