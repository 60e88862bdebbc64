"""Merges the folders written by the individual peers of a live run into a single run."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict, replace

from p2pfl.analysis.loading.interface import Measured, members, unrecorded_members
from p2pfl.analysis.loading.run import Run
from p2pfl.analysis.loading.shared_scores import SharedScores, collect_shared_scores, to_outcome
from p2pfl.events import Listening, PeerJoined, RunEvent, ScoreShared, Started
from p2pfl.storage.run_layout import ROUNDS_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Outcome, is_own_loop, merge_outcomes
from p2pfl.telemetry.run_folder.summary import mean_and_worst

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True)
class JoinedRun(Run):
    """A live run assembled from one folder per peer, and from the scores that the other members have shared.

    Attributes:
        folder: The folder of the first peer.
        parts: The run as recorded by each peer.
    """

    parts: tuple[Run, ...]

    @cached_property
    def summary(self) -> dict[str, Any]:
        """The first peer's summary, with accuracy, consensus distance and traffic aggregated over all peers."""
        summaries = [part.summary for part in self.parts if part.summary]
        if not summaries:
            return {}
        accuracies = [peer_summary["accuracy"]["mean"] for peer_summary in summaries if peer_summary.get("accuracy")]
        return {
            **summaries[0],
            "peers": len(members(self)),
            "accuracy": mean_and_worst(accuracies),
            "consensus_distance": self._final_consensus_distance(),
        } | {
            name: sum(peer_summary.get(name, 0) for peer_summary in summaries)
            for name in ("bytes_sent", "bytes_received")
        }

    @cached_property
    def outcome(self) -> Outcome:
        """The outcome of the whole run. Each model file is relative to the folder of its peer."""
        outcomes = [part.outcome for part in self.parts]
        recorded = merge_outcomes(outcomes)
        shared = [to_outcome(name, score, recorded) for name, score in self.shared_scores.final.items()]
        return merge_outcomes([*outcomes, *shared]) if shared else recorded

    @cached_property
    def shared_scores(self) -> SharedScores:
        """The scores of the members without a folder. Final scores count only beside a saved model."""
        shared = collect_shared_scores((part.events for part in self.parts), unrecorded_members(self))
        has_model = merge_outcomes([part.outcome for part in self.parts]).model is not None
        return shared if has_model else SharedScores(shared.history)

    @cached_property
    def metrics(self) -> "pd.DataFrame":
        """The metrics of all peers, with one row per peer and round."""
        import pandas as pd

        return pd.concat([part.metrics for part in self.parts], ignore_index=True)

    @cached_property
    def edges(self) -> "pd.DataFrame":
        """One row per model transfer, without the duplicates recorded by both sender and receiver."""
        import pandas as pd

        key_columns = ["round", "from", "to"]
        tables = [part.edges.assign(again=part.edges.groupby(key_columns).cumcount()) for part in self.parts]
        return pd.concat(tables).drop_duplicates([*key_columns, "again"]).drop(columns="again").reset_index(drop=True)

    @cached_property
    def partition(self) -> "pd.DataFrame":
        """The number of training samples per peer and label."""
        import pandas as pd

        return pd.concat([part.partition for part in self.parts], ignore_index=True)

    @cached_property
    def events(self) -> tuple[RunEvent, ...]:
        """The events of all peers, concatenated peer by peer."""
        return tuple(event for part in self.parts for event in part.events)

    def _final_consensus_distance(self) -> float | None:
        """Return the consensus distance of the peers that finished the last round, or None if a model is missing."""
        last_rounds = self.metrics.groupby("peer")["round"].max()
        finished = [part for part in self.parts if part.metrics["round"].max() == last_rounds.max()]
        model_files = [path for part in finished for path in RunFolder(part.folder).model_files()]
        is_complete = (
            len(last_rounds) == len(members(self)) and len(model_files) == (last_rounds == last_rounds.max()).sum()
        )
        if not is_complete or self.recipe.tune:
            return None
        hashes = {(part.summary.get("common_model") or {}).get("hash") for part in finished}
        if len(hashes) == 1 and all(part.outcome.model and part.outcome.model.kind == "common" for part in finished):
            return 0.0  # reading the files would import PyTorch, which takes longer than the rest of the analysis
        from p2pfl.live.processes.pool import consensus_distance_from_files

        return consensus_distance_from_files(model_files, self.recipe.share)


def shared_scores_of(run: Measured) -> SharedScores:
    """Return the shared scores that the analysis of a run includes."""
    return run.shared_scores if isinstance(run, JoinedRun) else SharedScores()


def merge_peer_runs(runs: Sequence[Run]) -> list[Run]:
    """Merge the folders of each live run with each other and with shared scores, and return other runs unchanged.

    Folders with the same recipe belong together if they have the same run ID, or if one's run continues the other's. A
    folder without an ID, such as that of a killed peer, joins one whose events mention its peer.
    """
    groups: list[list[_PeerFolder]] = []
    for part in map(_PeerFolder.from_run, runs):
        matching_group = next((others for others in groups if part.is_same_run(others)), None)
        if matching_group is None:
            groups.append([part])
        else:
            matching_group.append(part)
    merged: list[Run] = []
    for parts in groups:
        first = parts[0].run
        is_joined = len(parts) > 1 or parts[0].has_scores_of_others()
        merged.append(JoinedRun(first.folder, tuple(part.run for part in parts)) if is_joined else first)
    return merged


@dataclass(frozen=True)
class _PeerFolder:
    """A run folder with the IDs of the peers that it mentions.

    Attributes:
        writer_ids: The IDs of the peers that wrote the folder. Empty for a simulated run.
        member_ids: The IDs of all peers that the folder's events list as members.
        run_id: The ID of the run, or an empty string if the summary has none.
        earlier_ids: The IDs of the run that it continues, and of the runs that have merged into it.
    """

    run: Run
    writer_ids: frozenset[str]
    member_ids: frozenset[str]
    run_id: str = ""
    earlier_ids: frozenset[str] = frozenset()

    @classmethod
    def from_run(cls, run: Run) -> "_PeerFolder":
        if (run.folder / ROUNDS_FILE).exists() or run.summary.get("engine") is not None:
            return cls(run, frozenset(), frozenset())
        writer_ids = {event.peer for event in run.events if isinstance(event, Listening | Started)}
        member_ids = {event.other for event in run.events if isinstance(event, PeerJoined)}
        member_ids |= {peer for event in run.events if isinstance(event, Started) for peer in event.ids}
        earlier_ids = frozenset(
            filter(None, [run.summary.get("previous_run_id"), *run.summary.get("merged_run_ids", ())])
        )
        return cls(run, frozenset(writer_ids), frozenset(member_ids), run.summary.get("run_id") or "", earlier_ids)

    def has_scores_of_others(self) -> bool:
        """Return whether a member that did not write the folder has shared a score, in a run with metrics."""
        events = self.run.events if self.writer_ids and self.run.outcome.rounds else ()
        return any(isinstance(event, ScoreShared) and event.other not in self.writer_ids for event in events)

    def _has_related_id(self, other: "_PeerFolder") -> bool:
        return self.run_id in (other.run_id, *other.earlier_ids) or other.run_id in self.earlier_ids

    def is_same_run(self, others: "Iterable[_PeerFolder]") -> bool:
        """Return whether this folder and `others` were written by different peers of the same run."""
        others = list(others)
        if any(self.writer_ids & other.writer_ids for other in others):
            return False
        if not _have_same_recipe(self.run, others[0].run):
            return False
        identified = [other for other in others if other.run_id]
        if self.run_id and identified:
            return any(map(self._has_related_id, identified))
        return any(self.writer_ids & other.member_ids or self.member_ids & other.writer_ids for other in others)


def _have_same_recipe(run: Run, other: Run) -> bool:
    """Return whether two folders agree on the settings. A loop may have left before the others switched topology."""
    if is_own_loop(asdict(run.recipe)):
        return replace(run.recipe, topology=other.recipe.topology) == other.recipe
    return run.recipe == other.recipe
