"""Draws up to three runs of one network from a seed, with faults across their boundaries, and plays them.

python -m tests.support.sequences 17        # replay one seed, and print its history
python -m tests.support.sequences 0 3000    # search a range of seeds
"""

import os
import random
import sys
import tempfile
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from unittest.mock import patch

from p2pfl.events import Finished, Started, Told, Warned
from tests.support.scenarios import prepare_search
from tests.support.sequence_invariants import SequenceChecker
from tests.support.virtual import VirtualNetwork, resume_arguments
from tests.support.virtual_peer import VirtualPeer

QUORUM_WAIT_S = 40.0
RUN_BOUND_S = 400.0
FAULTS = ("sleep", "sleep", "stop", "stop", "kill", "crash", "restart", "restart all", "full disk", "join")
RESUME_FORMS = ("plain", "plain", "same rounds", *["fewer peers"] * 3, "more rounds", "no common model")


@dataclass
class Experiment:
    """One run as its users see it, whatever ID the peers give it.

    Attributes:
        peers: The latest process of each machine that has taken part.
        initial: The machines that were meant to start the run.
        affected: The machines that a fault has taken out of the run, or whose disk is full.
        first_results: The processes that existed when the run was over.
        is_extended: Whether a user has asked for more rounds, so that its folders may get a later result.
    """

    settings: dict
    network: str
    predecessor: "Experiment | None" = None
    peers: dict[int, VirtualPeer] = field(default_factory=dict)
    processes: list[VirtualPeer] = field(default_factory=list)
    initial: list[int] = field(default_factory=list)
    affected: set[int] = field(default_factory=set)
    first_results: dict[int, VirtualPeer] = field(default_factory=dict)
    is_extended: bool = False


class Sequence:
    """The runs of one seed on the virtual network. Each machine has one process at a time."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(f"sequence {seed}")
        self.net = VirtualNetwork(lambda rng: rng.uniform(0.001, 0.02), seed)
        self.net.quorum_wait_s = QUORUM_WAIT_S
        self.experiments: list[Experiment] = []
        self.awake_since: dict[str, float] = {}  # by address
        self._machines: dict[int, VirtualPeer | None] = {}
        self._reserved: set[int] = set()  # machines whose next process is scheduled
        self._train_s = self._rng.choice([0.3, 1.0])
        self._log: list[tuple[float, str]] = []
        self._checker = SequenceChecker(self)

    def run(self) -> None:
        """Play all runs, and check the invariants. Only processes fail here, so nothing needs to be synced."""
        with tempfile.TemporaryDirectory() as home, patch.object(os, "fsync"):
            self.net.home = Path(home)
            for _ in range(self._rng.choice([1, 2, 2, 3])):
                self._play(self._begin_experiment())
            self._bring_back_leftovers(within_s=5.0, wakes_all=True)
            self.net.run(until=self.net.now + RUN_BOUND_S, when=self._is_quiet)
            self._checker.check()

    def _is_quiet(self) -> bool:
        return not self._reserved and not self.net.living

    def _note(self, text: str) -> None:
        self._log.append((self.net.now, text))

    def _is_free(self, machine: int) -> bool:
        node = self._machines[machine]
        return machine not in self._reserved and (node is None or not node.alive or node.done is not None)

    def _new_machine(self) -> int:
        self._machines[len(self._machines)] = None
        return len(self._machines) - 1

    # Starting peers

    def _launch(self, experiment: Experiment, machine: int, delay: float, flags: dict, folder=None) -> None:
        """Start a process after a delay. With a folder that has a checkpoint, it resumes."""

        def start() -> None:
            arguments = {"asked": flags, "folder": folder}
            if folder is not None and folder.checkpoint is not None:
                arguments = resume_arguments(folder, flags)
            self._note(f"START n{machine} in experiment {self.number_of(experiment)}: {'resumed' in arguments} {flags}")
            train_s = self._train_s * self._rng.uniform(1, 1.3)
            node = self.net.add(
                machine, at=self.net.now, network=experiment.network, train_s=lambda _: train_s, wait_s=60, **arguments
            )
            self._machines[machine] = experiment.peers[machine] = node
            experiment.processes.append(node)
            self.awake_since[node.address] = self.net.now
            self.net.at(self.net.now, lambda: self._reserved.discard(machine))

        self._reserved.add(machine)
        self.net.at(self.net.now + delay, start)

    def number_of(self, experiment: Experiment) -> int:
        return [id(each) for each in self.experiments].index(id(experiment))

    def _begin_experiment(self) -> Experiment:
        rng, previous = self._rng, self.experiments[-1] if self.experiments else None
        finished = [] if previous is None else self._finished_machines(previous)
        if previous is not None and len(finished) >= 2 and "secure" not in previous.settings and rng.random() < 0.25:
            return self._continue(previous, finished)
        self._reserved.update(finished[:1])  # whoever starts the next run first has seen the last one end
        self._bring_back_leftovers(within_s=10.0)
        self._reserved.difference_update(finished[:1])
        settings = self._draw_settings() if previous is None or rng.random() < 0.6 else dict(previous.settings)
        free = sorted(filter(self._is_free, self._machines), key=lambda machine: machine not in finished[:1])
        machines = [*free, *(self._new_machine() for _ in range(settings["min_peers"] - len(free)))]
        machines = machines[: settings["min_peers"]]
        # A run that may still be alive is one that new peers join, so a separate one needs a name.
        is_named = any(not self._has_finished(each, machines[0]) for each in self.experiments) or rng.random() < 0.1
        experiment = Experiment(settings, f"test/{len(self.experiments)}" if is_named else "test", initial=machines)
        self.experiments.append(experiment)
        spread_s = rng.choice([0.2, 2.0, 8.0])
        self._launch(experiment, machines[0], 0.0, settings)
        for machine in machines[1:]:
            self._launch(experiment, machine, rng.uniform(0.1, spread_s), rng.choice([settings, settings, {}]))
        return experiment

    def _draw_settings(self) -> dict:
        rng = self._rng
        peers = 13 if rng.random() < 0.01 else rng.choice([2, 3, 3, 3, 4, 4, 5, 5])
        settings = {"min_peers": peers, "rounds": rng.choice([6, 14]), "patience": rng.choice([3.0, 4.0])}
        settings["topology"] = "ring" if peers > 5 else rng.choice(["ring", "star", "complete"])
        if rng.random() < 0.85:
            settings["common_model"] = True
        if peers in (4, 5) and rng.random() < 0.35:
            settings |= {"secure": True, "topology": "complete"}
        return settings

    def _continue(self, previous: Experiment, machines: list[int]) -> Experiment:
        """Ask for more rounds in the finished folders, while the other members return."""
        flags = {"rounds": previous.settings["rounds"] + 8, "min_peers": len(machines)}
        experiment = Experiment(previous.settings | flags, previous.network, previous, initial=machines)
        previous.is_extended = True
        for machine in machines:
            self._launch(experiment, machine, self._rng.uniform(0, 3), flags, previous.peers[machine].folder)
        self._bring_back_leftovers(within_s=10.0)
        self.experiments.append(experiment)
        return experiment

    def _has_finished(self, experiment: Experiment, machine: int) -> bool:
        node = experiment.first_results.get(machine)
        if node is None or node.done is None or machine in experiment.affected:
            return False
        if node.agreement.problem:  # without a result, the run is unfinished even after its last round
            return False
        return node.done.round == experiment.settings["rounds"] and node.folder.model is not None

    def _finished_machines(self, experiment: Experiment) -> list[int]:
        return [machine for machine in experiment.initial if self._has_finished(experiment, machine)]

    def _bring_back_leftovers(self, within_s: float, *, wakes_all: bool = False) -> None:
        """Wake the sleepers, empty the full disks, and let some machines resume a folder of an earlier run."""
        rng = self._rng
        for node in self.net.nodes:
            node.disk.is_full = False
            if node.is_suspended and (wakes_all or rng.random() < 0.8):
                self.net.at(self.net.now + rng.uniform(0, within_s), partial(self._wake, node))
        for experiment in reversed(self.experiments):
            form, helping_share = rng.choice(RESUME_FORMS), rng.choice([0.0, 0.0, 0.5, 1.0])
            if not wakes_all and form in ("more rounds", "no common model"):
                form = "plain"  # these forms can start a living run, which the next run's peers would join
            for machine, node in experiment.peers.items():
                share = 0.9 if machine in experiment.affected else helping_share
                if self._is_free(machine) and self._owns_folder(experiment, node) and rng.random() < share:
                    flags = self._resume_flags(experiment, form)
                    self._launch(experiment, machine, rng.uniform(0, within_s), flags, node.folder)

    def _owns_folder(self, experiment: Experiment, node: VirtualPeer) -> bool:
        later = self.experiments[self.number_of(experiment) + 1 :]
        is_continued = any(other.folder is node.folder for each in later for other in each.processes)
        return node.folder.checkpoint is not None and not is_continued

    def _resume_flags(self, experiment: Experiment, form: str) -> dict:
        rounds, fewest = experiment.settings["rounds"], 4 if "secure" in experiment.settings else 2
        experiment.is_extended |= form == "more rounds"
        return {
            "plain": {},
            "same rounds": {"rounds": rounds},
            "fewer peers": {"min_peers": fewest},
            "more rounds": {"rounds": rounds + 4, "min_peers": fewest},
            "no common model": {"common_model": False, "min_peers": fewest},
        }[form]

    def _wake(self, node: VirtualPeer) -> None:
        if node.is_suspended:
            self._note(f"WAKE {node.name}")
            self.awake_since[node.address] = self.net.now
            self.net.wake(node)

    # Faults

    def _play(self, experiment: Experiment) -> None:
        rng, net = self._rng, self.net
        faults = [
            (rng.choice(["middle", "middle", "middle", "end", "vote"]), rng.choice(FAULTS))
            for _ in range(rng.choice([0, 1, 1, 2, 3]))
        ]
        if len(experiment.initial) == 5 and rng.random() < 0.35:
            faults.append(("middle", "exodus"))  # a majority leaves, one member after another

        def is_over() -> bool:
            is_scheduled = self._reserved.intersection([*experiment.initial, *experiment.peers])
            return not is_scheduled and not any(map(_is_running, experiment.peers.values()))

        def has_started() -> bool:
            return len(experiment.peers) == len(experiment.initial) and all(n.saves for n in experiment.peers.values())

        def is_ending() -> bool:
            return any(node.progress[0] == "finished" for node in experiment.peers.values())

        def is_voting() -> bool:
            endings = filter(None, (node.agreement.ending for node in experiment.peers.values()))
            return any(ending.voter._vote.value and ending.voter._vote.value.record for ending in endings)

        triggers = ("middle", has_started, 2 * self._train_s), ("end", is_ending, 0.25), ("vote", is_voting, 0.04)
        for trigger, has_come, within_s in triggers:
            net.run(until=net.now + RUN_BOUND_S, when=lambda has_come=has_come: has_come() or is_over())
            for kind in (kind for when, kind in faults if when == trigger):
                net.at(net.now + rng.uniform(0, within_s), partial(self._inject, experiment, kind))
        net.run(until=net.now + RUN_BOUND_S, when=is_over)
        assert is_over(), "a member never finishes"
        experiment.first_results = dict(experiment.peers)

    def _inject(self, experiment: Experiment, kind: str) -> None:
        rng, net = self._rng, self.net
        running = {m: node for m, node in experiment.peers.items() if _is_running(node) and m in experiment.initial}
        if not running or experiment.first_results or self._reserved.intersection(experiment.initial):
            return
        machine = rng.choice(sorted(running))
        node = running[machine]
        self._note(f"FAULT {kind} {node.name}")
        if kind == "join":
            newcomer = self._new_machine()
            self._launch(experiment, newcomer, 0.0, experiment.settings)
        elif kind == "restart all":
            self._restart_all(experiment, running)
        elif kind == "exodus":
            for number in range(len(running) - 2):
                net.at(net.now + number * (0.6 + self._train_s), partial(self._inject, experiment, "stop"))
        else:
            experiment.affected.add(machine)
            self._take_out(node, kind)
            if kind == "restart":
                self._launch(experiment, machine, rng.choice([0.01, 1.0, 5.0]), {}, node.folder)

    def _restart_all(self, experiment: Experiment, initial: dict[int, VirtualPeer]) -> None:
        """Kill and resume the run, including the peers that have joined it. A survivor would refuse the new flags."""
        flags = self._resume_flags(experiment, "fewer peers")
        runs = {node.agreement.lineage.id for node in initial.values()} - {""}
        running = {machine: node for machine, node in self._machines.items() if node and _is_running(node)}
        folders = {}
        for machine, node in running.items():
            if experiment.peers.get(machine) is node or node.agreement.lineage.id in runs:
                self.net.kill(node)
                if machine in initial or node.folder.checkpoint is not None:
                    folders[machine] = node.folder
        if not experiment.settings.get("common_model"):  # such a run has no result to hand to a latecomer
            flags["min_peers"] = max(flags["min_peers"], len(folders))
        for machine, folder in folders.items():
            self._launch(experiment, machine, self._rng.uniform(0.1, 1), flags, folder)

    def _take_out(self, node: VirtualPeer, kind: str) -> None:
        if kind == "sleep":
            node.is_suspended = True
        elif kind == "stop":
            self.net.stop(node)
        elif kind == "full disk":
            node.disk.is_full = True
        else:
            self.net.kill(node, silent=kind == "crash")

    def history(self) -> str:
        """Return the users' actions, the faults, and each peer's starts, messages and ends."""
        lines = list(self._log)
        for node in self.net.nodes:
            for time, event in node.events:
                if isinstance(event, Told | Warned):
                    lines.append((time, f"{node.name}: {event.text[:120]}"))
                elif isinstance(event, Started):
                    lines.append((time, f"{node.name}: starts round {event.round} with {len(event.members)} members"))
                elif isinstance(event, Finished):
                    end = node.done.error or node.agreement.problem or f"has result: {node.agreement.has_result}"
                    run = node.agreement.lineage.id[:4]
                    lines.append((time, f"{node.name}: leaves run {run} in round {event.round}; {end[:150]}"))
        return "\n".join(f"{time:8.2f} {text}" for time, text in sorted(lines))


def _is_running(node: VirtualPeer) -> bool:
    return node.alive and node.done is None and not node.is_suspended


def violation(seed: int) -> str:
    """Play a seed, and return the violated invariant and the history, or an empty string."""
    sequence = Sequence(seed)
    try:
        sequence.run()
    except AssertionError as error:
        return f"seed {seed}: {error}\n{sequence.history()}"
    return ""


if __name__ == "__main__":
    prepare_search()
    if len(sys.argv) == 2:
        replay = Sequence(int(sys.argv[1]))
        try:
            replay.run()
        finally:
            print(replay.history())
    else:
        status = 0
        for text in filter(None, map(violation, range(*map(int, sys.argv[1:])))):
            print(text, flush=True)
            status = 1
        sys.exit(status)
