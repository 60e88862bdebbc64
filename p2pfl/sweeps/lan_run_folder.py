"""Writes the folder of a live sweep's run from the records of its machines, which are untrusted."""

import re
from collections import Counter
from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from p2pfl.errors import UsageError
from p2pfl.events import Finished, Listening, RoundFinished, ShareReceived, ShareRejected, Started, StateChanged
from p2pfl.reasons import EXPLANATIONS
from p2pfl.recipe.auto import AUTOMATIC_SETTINGS, is_auto
from p2pfl.recipe.from_settings import convert_types, peer_settings_error
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.sweeps.jobs import SweepJob, add_identity, to_json_values
from p2pfl.standby.messages import RunSpec
from p2pfl.standby.record import (
    MAX_LABELS,
    MAX_METRICS,
    DownloadEntry,
    Entry,
    LabelEntry,
    ParticipationEntry,
    PhaseEntry,
    RejectionEntry,
    ResultEntry,
    RoundEntry,
    StartEntry,
)
from p2pfl.standby.terms import named_function
from p2pfl.storage.run_layout import LIVE_FILES, PARTITION_FILE, RECIPE_FILE, SUMMARY_FILE
from p2pfl.sweeps.placement import PlacedPeer
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import (
    Outcome,
    Participant,
    SavedModel,
    choose_metric,
    combine_scores,
    merge_outcomes,
)
from p2pfl.telemetry.run_folder.summary import LanSummary, mean_and_worst
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from p2pfl.telemetry.version import installed_version

_CHOICE = re.compile(r"[\w.:=,+-]{1,200}")
_OTHER_FILES = (RECIPE_FILE, PARTITION_FILE, SUMMARY_FILE)


class LanRunFolder:
    """One folder with the rows of all peers of a run. Every name in it comes from the placement.

    Attributes:
        round: The number of rounds that the fastest peer has completed, or None before the run starts.
        fingerprints: The fingerprint of each peer's own data, by name.
    """

    def __init__(self, job: SweepJob, spec: RunSpec, peers: Sequence[PlacedPeer], warn: Callable[[str], None]) -> None:
        self._job = job
        self._spec = spec
        self._peers = peers
        self._names = tuple(peer.name for peer in peers)
        self._files = RunFolderSink(Path(job.folder), warn)
        self._started: set[int] = set()
        self._settings = spec.settings
        self._recipe = convert_types(job.settings, Recipe)
        self._last_rounds: dict[int, RoundEntry] = {}
        self._rounds: Counter[int] = Counter()  # by seat
        self._steps: Counter[int] = Counter()
        self._metric_names: set[str] = set()
        self._labels: dict[int, dict[str, int]] = {seat: {} for seat in range(len(peers))}
        self._results: dict[int, ResultEntry] = {}
        self._participants: dict[int, dict[str, Participant]] = {seat: {} for seat in range(len(peers))}
        self.round: int | None = None
        self.fingerprints: dict[str, str] = {}

    def open(self) -> None:
        """Replace the files of an earlier attempt with empty ones, or raise `OSError`."""
        self.discard()
        self._files.open()
        for seat, name in enumerate(self._names):
            self._files(Listening(peer=name, name=name, seat=str(seat), addresses=()))

    def close(self) -> None:
        self._files.close()

    def discard(self) -> None:
        """Delete what has been written, or raise `OSError`."""
        self.close()
        parts = RunFolder(self._files.folder).event_files()
        for path in (*parts, *(self._files.folder / name for name in (*LIVE_FILES, *_OTHER_FILES))):
            path.unlink(missing_ok=True)

    def add(self, entries: Sequence[Entry], seats: Container[int]) -> None:
        """Write entries of the machine that has these seats, or raise `ValueError` at the first invalid one."""
        for entry in entries:
            if entry.seat not in seats or entry.seat in self._results:
                raise ValueError("an entry is about the peer of another machine, or follows the peer's result")
            if isinstance(entry, StartEntry):
                self._add_start(entry)
            else:
                self._check(entry)
                self._add(entry)

    def has_results(self, seats: Sequence[int]) -> bool:
        return all(seat in self._results for seat in seats)

    def _add_start(self, entry: StartEntry) -> None:
        if entry.seat in self._started:
            raise ValueError("a peer has started twice")
        if not self._started:
            self._adopt_choices(entry)
        self._started.add(entry.seat)
        self.round = self.round or 0
        peer = self._names[entry.seat]
        if entry.fingerprint:
            self.fingerprints[peer] = entry.fingerprint
        started = Started(peer=peer, settings=self._settings, round=0, members=self._names, ids=self._names)
        self._files(replace(started, time_s=entry.time_s))

    def _adopt_choices(self, entry: StartEntry) -> None:
        """Add what `auto` has chosen, and a learning rate that was left open. A machine can change nothing else."""
        requested = self._spec.settings
        open_keys = {"lr"} - requested.keys()
        if is_auto(requested.get("model")):
            open_keys = {"model", *AUTOMATIC_SETTINGS, "algorithm"} - (requested.keys() - {"model"})
        choices = {key: value for key, value in entry.choices.items() if key in open_keys}
        self._settings = requested | choices
        are_builtin = all(
            _CHOICE.fullmatch(str(value)) and not named_function(str(value)) for value in choices.values()
        )
        if not are_builtin or peer_settings_error(self._settings):
            raise ValueError("the choices of auto are invalid")
        # The topology now needs no file or function, and `drop_last` may have been set for the machines' own data.
        resolved = {key: value for key, value in requested.items() if key in ("topology", "drop_last")}
        resolved["data"] = self._spec.data
        if self._recipe.algorithm == "fedavg":  # live peers have no server
            resolved["fair_baselines"] = False
        try:
            self._recipe = convert_types(self._job.settings | resolved | choices, Recipe)
        except UsageError as error:
            raise ValueError("the choices of auto are invalid") from error
        self._files.recipe = self._recipe

    def _check(self, entry: Entry) -> None:
        """Raise `ValueError` if an entry from a machine does not fit the run. Also collects the names of metrics."""
        if entry.seat not in self._started:
            raise ValueError("an entry precedes the peer's start")
        if getattr(entry, "other", 0) >= len(self._names):
            raise ValueError("an entry names a seat that the run does not have")
        if max(getattr(entry, name, 0) for name in ("round", "rounds", "model_round")) > self._recipe.rounds:
            raise ValueError("an entry is about a round that the run does not have")
        if isinstance(entry, RejectionEntry) and entry.reason not in EXPLANATIONS:
            raise ValueError("an entry has an unknown reason code")
        if isinstance(entry, LabelEntry) and len(self._labels[entry.seat]) >= MAX_LABELS:
            raise ValueError("a peer has too many labels")
        if isinstance(entry, RoundEntry):
            self._metric_names |= entry.metrics.keys()
            if len(self._metric_names) > MAX_METRICS or not self._metric_names.isdisjoint(METRICS_COLUMNS):
                raise ValueError("the run has too many metrics, or one with the name of a column")
            if entry.seat in self._last_rounds and entry.round <= self._last_rounds[entry.seat].round:
                raise ValueError("a peer's rounds are not in order")
        if isinstance(entry, ParticipationEntry) and _lacks_counts(entry):
            raise ValueError("a shortfall lacks its counts")
        if isinstance(entry, ResultEntry):
            self._check_result(entry)

    def _check_result(self, result: ResultEntry) -> None:
        is_short = result.end == "completed" and result.rounds < self._recipe.rounds
        if result.seat not in self._last_rounds or is_short:
            raise ValueError("a peer has a result without its rounds")
        if not 0 <= result.scores.get("accuracy", 0) <= 1:
            raise ValueError("an accuracy is not a fraction")

    def _add(self, entry: Entry) -> None:
        peer = self._names[entry.seat]
        fields: dict[str, Any] = asdict(entry)
        del fields["seat"]
        if "other" in fields:
            fields["other"] = self._names[fields["other"]]
        match entry:
            case PhaseEntry():
                self._files(StateChanged(peer=peer, **fields))
            case DownloadEntry():
                self._files(ShareReceived(peer=peer, **fields))
            case RejectionEntry():
                self._files(ShareRejected(peer=peer, **fields))
            case RoundEntry():
                self._files(RoundFinished(peer=peer, **fields))
                self._last_rounds[entry.seat] = entry
                self._rounds[entry.seat] += 1
                self._steps[entry.seat] += entry.steps
                self.round = max(self.round or 0, entry.round + 1)
            case LabelEntry():
                self._labels[entry.seat][entry.label] = entry.count
            case ParticipationEntry():
                name = self._names[entry.other]
                counts = (entry.steps, entry.planned_steps, entry.averages, entry.expected_averages)
                self._participants[entry.seat][name] = Participant(name, entry.trained_rounds, *counts, entry.shortfall)
            case ResultEntry():
                self._results[entry.seat] = entry

    def finish(self) -> dict[str, Any]:
        """Write and return the summary once every peer has a result, or raise `OSError`."""
        for seat, result in self._results.items():
            self._files(Finished(peer=self._names[seat], round=result.rounds, reason="rounds"))
        self.close()
        folder = RunFolder(self._files.folder)
        counts = [(self._names[seat], *item) for seat, labels in self._labels.items() for item in labels.items()]
        if counts:
            folder.write_partition(counts)
        summary = add_identity(self._job, to_json_values(self._summarize()))
        folder.write_summary(summary)
        return summary

    def _summarize(self) -> LanSummary:
        """Merge the results of all peers into the summary of the run."""
        results = [self._results[seat] for seat in range(len(self._names))]
        outcome = merge_outcomes([self._outcome_of(result) for result in results])
        metrics = {name: score.mean for name, score in outcome.scores.items() if name not in ("accuracy", "loss")}
        epsilons = [result.epsilon for result in results if result.epsilon is not None]
        if epsilons:
            metrics["epsilon"] = max(epsilons)
        topology = str(self._job.settings.get("topology", self._recipe.topology))
        if topology.endswith(".toml"):
            topology = Path(topology).stem

        summary: LanSummary = {
            "version": installed_version(),
            "peers": len(results),
            "members": self._names,
            "machines": {peer.name: peer.machine for peer in self._peers},
            "encrypted": True,
            "rounds": outcome.rounds,
            "steps": self._steps.total(),
            "topology": topology,
            "algorithm": self._recipe.algorithm,
            "objective": self._recipe.objective,
            "seed": self._recipe.seed,
            "data": self._recipe.data,
            "wall_s": round(max(result.wall_s for result in results), 3),
            "accuracy": mean_and_worst(_reported_scores(results, "accuracy")),
            "loss": mean_and_worst(_reported_scores(results, "loss"), worst=max),
            "metrics": metrics,
            "alone": None,
            "pooled": None,
            "consensus_distance": None,  # the models stay on the machines
            "bytes_sent": sum(result.bytes_sent for result in results),
            "bytes_received": sum(result.bytes_received for result in results),
            "control_bytes_sent": sum(result.control_bytes_sent for result in results),
            "failures": self._files.failures,
            "stopped": False,
            "error": None,
            "folder": self._job.folder,
            "outcome": msgspec.to_builtins(outcome),
        }
        self._add_optional_entries(summary, results)
        if self._recipe.tune:
            self._separate_tuned_scores(summary)
        return summary

    def _add_optional_entries(self, summary: LanSummary, results: Sequence[ResultEntry]) -> None:
        if self.fingerprints:
            summary["data_fingerprints"] = self.fingerprints
        if results[0].share_bytes is not None:
            summary["share_bytes"] = results[0].share_bytes
        if any(result.versus_trivial for result in results):
            summary["versus_trivial"] = {self._names[result.seat]: result.versus_trivial for result in results}

    def _separate_tuned_scores(self, summary: LanSummary) -> None:
        """Move the final scores to "tuned", so that the main keys have those before fine-tuning, as in a simulation."""
        last_rounds = self._last_rounds.values()
        accuracies = [entry.test_accuracy for entry in last_rounds if entry.test_accuracy is not None]
        losses = [entry.test_loss for entry in last_rounds if entry.test_loss is not None]
        summary["tuned"] = summary["accuracy"] or summary["loss"]
        summary["accuracy"] = mean_and_worst(accuracies)
        summary["loss"] = mean_and_worst(losses, worst=max)

    def _outcome_of(self, result: ResultEntry) -> Outcome:
        name = self._names[result.seat]
        scores = combine_scores([result.scores])
        accuracies = {name: result.scores["accuracy"]} if "accuracy" in result.scores else {}
        participants = {name: Participant(name, self._rounds[result.seat], self._steps[result.seat])}
        participants |= self._participants[result.seat]
        return Outcome(
            result.end,
            rounds=result.rounds,
            planned_rounds=self._recipe.rounds,
            metric=choose_metric(scores, filter(None, [result.metric])),
            model=SavedModel(result.model_kind, result.model_round, scores, accuracies=accuracies),
            participants=tuple(participants.values()),
        )


def _reported_scores(results: Sequence[ResultEntry], metric: str) -> list[float]:
    """Return a metric's value for each peer that has reported it."""
    return [result.scores[metric] for result in results if metric in result.scores]


def _lacks_counts(entry: ParticipationEntry) -> bool:
    """Return whether an entry states a shortfall without the counts that describe it."""
    counts = {
        "late": (entry.averages, entry.expected_averages),
        "slow": (entry.steps, entry.planned_steps),
        "absent": (entry.trained_rounds,),
    }
    return entry.shortfall is not None and None in counts[entry.shortfall]
