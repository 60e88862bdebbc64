"""Runs a demo: trains the peers together, trains the baselines, and writes the summary."""

import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from rich.console import Console
from rich.text import Text

from p2pfl.cli.demo.keyboard import measure_keyboards
from p2pfl.cli.demo.page import DemoPage
from p2pfl.cli.demo.peers import DemoPeers
from p2pfl.cli.options.checks import EvaluationOptions, evaluation_options
from p2pfl.cli.options.run_folders import safe_file_name
from p2pfl.cli.options.suggested_commands import predict_command
from p2pfl.cli.options.table_options import suggest_table_options
from p2pfl.cli.output.live_table import LiveTable
from p2pfl.cli.output.printing import OVERLAP_NOTICE, print_prose
from p2pfl.cli.output.tables import print_column_summary
from p2pfl.command_lines import command_line
from p2pfl.demo.gains import measure_members, measure_privacy_cost
from p2pfl.demo.scenarios import Scenario
from p2pfl.errors import P2pflError, UsageError
from p2pfl.events import Sink
from p2pfl.recipe.read_options import encoding_version, read_arguments, read_options
from p2pfl.specs import is_function_reference
from p2pfl.storage.run_layout import PERSONALIZED_DIR
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Outcome, Score, choose_metric, early_end, merge_outcomes, with_end
from p2pfl.telemetry.run_folder.summary import DemoSummary, describe_personalization, main_score_entry, mean_and_worst
from p2pfl.types import Setting

if TYPE_CHECKING:
    from p2pfl.live.processes.pool import PeerProcessPool, PeerSpec
    from p2pfl.telemetry.run_folder.writer import RunFolderSink

_PEER_NAMES = ("alice", "bob", "carol", "dave", "erin", "frank", "grace", "heidi", "ivan", "judy", "mallory", "niaj")


def default_peer_names(peers: int) -> list[str]:
    return [_PEER_NAMES[i] if i < len(_PEER_NAMES) else f"peer-{i + 1}" for i in range(peers)]


@dataclass
class Demo:
    """One demo run: collaborative training, followed by local-only and centralized baselines."""

    settings: dict[str, Setting]
    names: list[str]  # peer names
    data: str
    read_settings: dict[str, Setting]  # how the data file is read
    folder: Path
    console: Console
    insecure: bool
    sinks: tuple[Sink, ...]
    page: DemoPage
    scenario: Scenario | None = None  # set if the peers are the scenario's data holders
    metric_options: EvaluationOptions = field(default_factory=lambda: evaluation_options(None, 0.0, None))
    survivors: list[str] = field(default_factory=list)  # names of the peers that did not fail
    start_time: float = field(default_factory=time.monotonic)

    @property
    def peers(self) -> int:
        return len(self.names)

    def model_path(self, name: str) -> Path:
        return RunFolder(self.folder).model_file(name)

    def run(self, baselines: bool) -> DemoSummary:
        """Train the peers and, if requested, the baselines, then write and return the summary."""
        from p2pfl.live.processes.pool import PeerProcessPool, PeerSpec
        from p2pfl.telemetry.run_folder.writer import RunFolderSink
        from p2pfl.trust.network_key import KEY_BYTES, NetworkKey

        network = f"demo-{safe_file_name(self.folder.name)}"[-40:].lstrip(".-")
        key = None if self.insecure else NetworkKey(network, secrets.token_bytes(KEY_BYTES)).token
        shared_processes = self.scenario.processes if self.scenario is not None else 0
        specs = [
            PeerSpec(
                name=name,
                seat=str(index),
                network=network,
                key=key,
                data=self.data,
                read_settings=self.read_settings,
                part=(index + 1, self.peers),
                settings=self.settings,
                own_model=str(self.settings["model"]) if "model" in self.settings else None,
                out=str(self.folder),
                **self.metric_options,
                mdns=not shared_processes,
            )
            for index, name in enumerate(self.names)
        ]

        files = RunFolderSink(self.folder, lambda text: self.console.print(Text(text)))
        files.encoding_version = lambda: encoding_version(read_options(self.read_settings))
        try:
            files.open()
        except OSError as error:
            self._warn_not_written(error)

        # Train the peers, and then the baselines. Ctrl-C skips the remaining steps.
        demo_peers: DemoPeers | None = None
        alone: list[float] = []  # accuracy of each peer when it trains alone
        pooled: list[float] = []  # accuracy of one model that trains on all data
        members: list[dict[str, Any]] = []
        privacy_cost: dict[str, Any] | None = None
        try:
            self._print_header()
            with PeerProcessPool() as processes:
                demo_peers = DemoPeers(processes, specs, self.page, (files, *self.sinks), shared_processes)
                with LiveTable(self.console, self.names, int(self.settings["rounds"])) as watch:
                    demo_peers.run(watch)
                stopped = demo_peers.stopped
                if not files.last_rounds and not stopped:
                    raise P2pflError("no peer finished a round")
                self.survivors = [name for name in self.names if name not in demo_peers.failed_peers]
                network_s = time.monotonic() - self.start_time
                if baselines and not stopped:
                    try:
                        alone, pooled = self._train_baselines(processes, specs)
                    except KeyboardInterrupt:
                        stopped = True
            if not stopped:
                members, privacy_cost, stopped = self._measure_gains_and_privacy(files)
        except KeyboardInterrupt:
            if demo_peers is not None and demo_peers.is_training:
                self.console.print(Text(f"Stopped. The results of the completed rounds are in {self.folder}"))
            raise
        finally:
            files.close()

        # Write the summary first, so that the results are kept if one of the exceptions below is raised.
        summary = self._write_summary(files, demo_peers, alone, pooled, network_s, members, privacy_cost)
        self.page.show_results(summary, [command for command, _ in self.next_commands()])
        if demo_peers.failure is not None:
            raise UsageError(demo_peers.failure.error)
        if stopped:
            self.console.print(
                Text(f"Stopped. The peers' models and the results of the completed rounds are in {self.folder}")
            )
            raise KeyboardInterrupt
        return summary

    def _print_header(self) -> None:
        from p2pfl.data.sources.load import load_data
        from p2pfl.data.tables.interpreting.reading import reads_as_table
        from p2pfl.learning.training.peer_data import preprocessing_privacy_warning
        from p2pfl.recipe.from_settings import build_network_recipe

        recipe = build_network_recipe(self.settings)
        description = f"{self.peers} peers, each in its own process with a partition of {self.data}"
        if self.scenario is not None:
            self.console.print(Text(self.scenario.title, style="bold"))
            description = self.scenario.who
        averaging = f", {recipe.averaging_summary}" if recipe.averaging_summary else ""
        self.console.print(Text(f"{description}; topology {recipe.topology}{averaging}"))
        if recipe.overlap:
            print_prose(self.console, OVERLAP_NOTICE)
        if self.scenario is not None and self.scenario.name != "keyboard":  # otherwise each peer uses its own test set
            print_prose(
                self.console, f"accuracy: fraction of correct predictions on the test {self.scenario.everybodys}"
            )
        options = read_options(self.read_settings)
        if reads_as_table(self.data, options):  # report an invalid table once here, rather than from every peer
            with suggest_table_options(self.data, options):
                print_column_summary(self.console, load_data(self.data, **options))
        privacy_warning = preprocessing_privacy_warning(self.data, recipe.privacy, options.get("target"))
        if privacy_warning:
            self.console.print(Text(f"warning: {privacy_warning}"))
        if self.insecure:
            warning = "traffic is not encrypted, and any process on this machine can join the network"
            self.console.print(Text(f"INSECURE: {warning}", style="bold red"))

    def _train_baselines(
        self, processes: "PeerProcessPool", specs: "list[PeerSpec]"
    ) -> tuple[list[float], list[float]]:
        """Train the baselines, and return the accuracies of the local-only models and of the centralized model.

        The first list is empty unless a local-only model is trained for every peer.
        """
        from p2pfl.live.processes.pool import BaselineJob, run_jobs

        with_pooled = self.scenario is None or self.scenario.pooled
        alone_specs = specs if self.scenario is None else specs[: self.scenario.alone]
        covers_all_peers = len(alone_specs) == len(specs)
        jobs = [BaselineJob(spec=specs[0], pooled=True)] if with_pooled else []
        jobs += [BaselineJob(spec=spec) for spec in alone_specs]

        status_text = "each peer alone" if covers_all_peers else f"{', '.join(spec.name for spec in alone_specs)} alone"
        if with_pooled:
            status_text += ", and one model on all data"
        status_text = f"training baselines: {status_text} …"
        with self.console.status(status_text) as status:

            def report_progress(count: int) -> None:
                self.page.show_baseline_progress(count, len(jobs))
                status.update(f"{status_text} {count}/{len(jobs)}")

            self.page.show_baseline_progress(0, len(jobs))
            results = run_jobs(processes, jobs, max_parallel=2, on_progress=report_progress)

        alone: list[float] = []
        pooled: list[float] = []
        for job, result in zip(jobs, results, strict=True):
            if result.error:
                label = "all data in one place" if job.pooled else f"{job.spec.name} alone"
                self.console.print(Text(f"{label}: {result.error}"))
            if result.accuracy is None:
                continue
            if job.pooled:
                pooled.append(result.accuracy)
            elif covers_all_peers:
                alone.append(result.accuracy)
        return alone, pooled

    def _measure_gains_and_privacy(
        self, files: "RunFolderSink"
    ) -> tuple[list[dict[str, Any]], dict[str, Any] | None, bool]:
        """Measure each member's gain and the cost of differential privacy after training.

        Returns:
            The per-member results, the privacy cost (or None), and whether Ctrl-C interrupted the measurement. Results
            obtained before an interruption or error are still returned.
        """
        members: list[dict[str, Any]] = []
        current_step = "the gain of each member"
        try:
            members = self._measure_members()
            current_step = "the cost of differential privacy"
            return members, self._measure_privacy_cost(files), False
        except KeyboardInterrupt:
            return members, None, True
        except P2pflError as error:
            self.console.print(Text(f"{current_step} could not be measured: {error}"))
            return members, None, False

    def _measure_members(self) -> list[dict[str, Any]]:
        """Return each member's results on its own test data, or an empty list if the demo has no scenario."""
        if self.scenario is None:
            return []
        holders = {
            name: holder
            for name, holder in zip(self.names, self.scenario.holders, strict=True)
            if name in self.survivors and self.model_path(name).exists()
        }
        if self.scenario.name == "keyboard":
            return measure_keyboards(self.folder, self.data, holders)
        custom_model = str(self.settings["model"]) if "model" in self.settings else None
        return measure_members(self.folder, self.data, holders, custom_model)

    def _measure_privacy_cost(self, files: "RunFolderSink") -> dict[str, Any] | None:
        """Return the accuracy cost of differential privacy, or None if the demo has no scenario or adds no noise."""
        if self.scenario is None or not (self.settings.get("epsilon") or self.settings.get("noise")):
            return None
        from p2pfl.recipe.from_settings import build_network_recipe

        epsilon_spent = max(event.metrics.get("epsilon", 0.0) for event in files.last_rounds.values())
        with self.console.status("training without noise, for comparison …"):
            return {
                "epsilon": epsilon_spent,
                "delta": build_network_recipe(self.settings).delta,
                **measure_privacy_cost(self.settings, self.peers, self.data),
            }

    def _write_summary(
        self,
        files: "RunFolderSink",
        demo_peers: DemoPeers,
        alone: list[float],
        pooled: list[float],
        network_s: float,
        members: list[dict[str, Any]],
        privacy_cost: dict[str, Any] | None,
    ) -> DemoSummary:
        """Build the summary of the demo, write it to the run folder, and return it."""
        from p2pfl.live.processes.pool import consensus_distance_from_files
        from p2pfl.recipe.from_settings import build_network_recipe
        from p2pfl.telemetry.version import installed_version

        recipe = build_network_recipe(self.settings)
        finished_rounds = self._finished_rounds(files)
        rounds = recipe.rounds
        if demo_peers.stopped or recipe.stops_early:
            rounds = min(finished_rounds.values(), default=0)

        # Collect the final scores of the peers that reported a result.
        accuracy_by_peer: dict[str, float | None] = dict.fromkeys(sorted(finished_rounds))
        accuracies = []
        losses = []
        peer_outcomes = []
        for name in finished_rounds:
            final = demo_peers.results.get(name)
            if final is None:
                continue
            accuracy_by_peer[name] = final.accuracy
            if final.accuracy is not None:
                accuracies.append(final.accuracy)
            if final.loss is not None:
                losses.append(final.loss)
            if final.outcome is not None:
                peer_outcomes.append(final.outcome)
        outcome = msgspec.structs.replace(
            _merge_peers(demo_peers, peer_outcomes, rounds),
            planned_rounds=recipe.rounds or None,
            baselines=_baseline_scores(alone, pooled),
        )

        summary: DemoSummary = {
            "version": installed_version(),
            "peers": self.peers,
            "encrypted": not self.insecure,
            "rounds": outcome.rounds,
            "stopped": demo_peers.stopped,
            "error": None if demo_peers.failure is None else outcome.reason,
            "topology": recipe.topology,
            "algorithm": recipe.algorithm,
            "objective": recipe.objective,
            "seed": recipe.seed,
            "wall_s": round(time.monotonic() - self.start_time, 3),
            "network_s": round(network_s, 3),
            "accuracy": mean_and_worst(accuracies),
            "alone": main_score_entry(outcome.baselines.get("alone", {})),
            "pooled": main_score_entry(outcome.baselines.get("pooled", {})),
            "loss": mean_and_worst(losses, worst=max),
            "by_peer": accuracy_by_peer,
            "alone_by_peer": dict(zip(self.names, alone, strict=True)) if len(alone) == self.peers else None,
            "consensus_distance": consensus_distance_from_files(
                [self.model_path(name) for name in self.survivors], recipe.share
            ),
            "bytes_sent": files.bytes_sent,
            "bytes_received": files.bytes_received,
            "control_bytes_sent": files.control_bytes_sent,
            "failures": files.failures,
            "folder": str(self.folder),
            "outcome": outcome.to_dict(),
        }
        if self.scenario is not None:
            summary |= {
                "scenario": self.scenario.name,
                "members": members,
                "words": self.page.words,
                "privacy": privacy_cost,
            }
        folder = RunFolder(self.folder)
        if recipe.personalize:
            helped = [name for name in self.survivors if folder.model_file(name, PERSONALIZED_DIR).exists()]
            summary["personalization"] = describe_personalization(helped, self.peers)
        try:
            folder.write_partition(
                (name, label, count) for name, counts in demo_peers.partition.items() for label, count in counts.items()
            )
            folder.write_summary(summary)
        except OSError as error:
            self._warn_not_written(error)
        return summary

    def _finished_rounds(self, files: "RunFolderSink") -> dict[str, int]:
        """Return the number of finished rounds by name, for the surviving peers that have finished one."""
        rounds = {files.peer_name(peer): event.round + 1 for peer, event in files.last_rounds.items()}
        return {name: rounds[name] for name in self.survivors if name in rounds}

    def _warn_not_written(self, error: OSError) -> None:
        self.console.print(Text(f"cannot write to {self.folder}: {error.strerror}. The run continues."))

    def next_commands(self) -> list[tuple[str, str]]:
        """Return the commands to suggest after the demo, as (command, purpose) pairs."""
        from p2pfl.storage.models.model_files import read_model_metadata

        model = self.model_path(self.names[0])
        arguments = [str(model), "--data", self.data, *read_arguments(self.read_settings)]
        model_spec = str(self.settings.get("model", ""))
        arguments += ["--model", model_spec] if is_function_reference(model_spec) else []
        kind = read_model_metadata(model).preparation.get("kind") if model.exists() else None
        asking = predict_command(str(model), kind, model_spec, self.read_settings) if kind in ("table", "text") else ""
        return [
            (command_line("analyze", self.folder), "plot the results"),
            *([(command_line("evaluate", *arguments), "evaluate the model")] if model.exists() else []),
            *([(asking, "make predictions")] if asking else []),
            (command_line("network create", "home"), "create a network for your own peers"),
        ]


def _merge_peers(demo_peers: DemoPeers, peers: Sequence[Outcome], rounds: int) -> Outcome:
    """Return a demo's outcome without its baselines, given the outcomes of the peers that have a result."""
    outcome = Outcome("completed", rounds=rounds)
    if peers:
        merged = merge_outcomes([msgspec.structs.replace(peer, rounds=rounds) for peer in peers])  # also early stops
        outcome = msgspec.structs.replace(merged, metric=choose_metric(merged.scores))
    if demo_peers.failure is not None:
        return with_end(outcome, early_end(demo_peers.failure.reason_code, demo_peers.failure.error))
    return with_end(outcome, early_end("interrupted", "")) if demo_peers.stopped else outcome


def _baseline_scores(alone: Sequence[float], pooled: Sequence[float]) -> dict[str, dict[str, Score]]:
    """Return the scores of the baselines that were trained, given the accuracies of their models."""
    baselines = {}
    if alone:
        baselines["alone"] = {"accuracy": Score(sum(alone) / len(alone), min(alone))}
    if pooled:
        baselines["pooled"] = {"accuracy": Score(pooled[0])}
    return baselines
