"""Draws a whole run and its faults from one seed, plays it on the virtual network, and checks its invariants.

python -m tests.support.scenarios 17        # replay one seed, and print its history
python -m tests.support.scenarios 0 5000    # search a range of seeds
"""

import random
import sys
from collections import defaultdict
from contextlib import nullcontext
from dataclasses import dataclass, field

import torch

from p2pfl.events import Finished, Started, StateChanged, Told, Warned
from p2pfl.extensions.agreement.notices import split_tags, tag_of
from p2pfl.protocol.participant import Mixed
from tests.support.virtual import VirtualNetwork
from tests.support.virtual_gates import release_gates
from tests.support.virtual_peer import VirtualPeer, payload_hash

FAULTS = ("kill", "crash", "restart", "stop", "sleep", "join", "partition", "outage", "lost link", "slow links")
QUORUM_WAIT_S = 120.0
END_BOUND_S = 500.0  # after the last fault; it allows for one wait for a quorum, and for lingering


@dataclass
class Scenario:
    seed: int
    peers: int
    settings: dict
    train_s: float
    is_held: bool
    has_initial_weights: bool
    is_private: bool = False
    faults: list = field(default_factory=list)  # (trigger, delay, kind, peer indices, duration)


def draw(seed: int) -> Scenario:
    rng = random.Random(seed)
    peers = rng.choice([2, 3, 3, 4, 4, 5, 5, 6, 7, 8]) if rng.random() < 0.93 else int(9 * (41 / 9) ** rng.random())
    topologies = ["ring", "complete", "one-peer-exponential", "star"] if peers <= 12 else ["ring", "expander:k=4"]
    settings = {"min_peers": peers, "topology": rng.choice(topologies), "rounds": rng.choice([3, 8, 20])}
    if 4 <= peers <= 12 and rng.random() < 0.25:
        settings |= {"secure": True, "topology": "complete", "recover": rng.random() < 0.5}
    elif rng.random() < 0.15:
        settings["robust"] = True
    settings |= {name: value for name, value in (("overlap", True), ("stop_after", 3)) if rng.random() < 0.35}
    if rng.random() < 0.8:
        settings["common_model"] = True
    scenario = Scenario(seed, peers, settings, rng.choice([0.05, 1.0]), rng.random() < 0.15, rng.random() < 0.15)
    for _ in range(rng.choice([0, 1, 1, 2, 2, 3, 4])):
        trigger, kind = rng.choice(["start", "middle", "end", "end"]), rng.choice(FAULTS)
        delay = rng.uniform(0, settings["rounds"] * scenario.train_s) if trigger == "middle" else rng.random() ** 3
        count = {"partition": rng.randint(1, peers - 1), "outage": peers, "lost link": 2}.get(kind, 1)
        scenario.faults.append((trigger, delay, kind, rng.sample(range(peers), count), rng.choice([0.5, 4, 25])))
    scenario.is_private = peers <= 5 and not settings.keys() & {"overlap", "stop_after"} and rng.random() < 0.2
    return scenario


class Play:
    """One scenario on the virtual network."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario, self.rng = scenario, random.Random(scenario.seed)
        self.latency_s = 0.02
        self.net = VirtualNetwork(lambda rng: rng.uniform(0.001, self.latency_s), scenario.seed, **scenario.settings)
        self.net.quorum_wait_s = QUORUM_WAIT_S
        self.best_round = self.rng.randrange(scenario.settings["rounds"])
        self.log: list[tuple[float, str]] = []
        self.quiet_from = 0.0
        self.affected: set[int] = set()  # the initial members that a fault has touched
        self.mixed = defaultdict(dict)  # each averaged model, by completed rounds and then by (tag, hash)
        self.current = {index: self._add(index) for index in range(scenario.peers)}
        self._feed, self.net.feed = self.net.feed, self._observe

    def _add(self, index: int, **attributes) -> VirtualPeer:
        scenario, noise = self.scenario, random.Random(f"{self.scenario.seed} {index}")
        losses = [abs(round - self.best_round) + 1 + noise.random() for round in range(64)]
        train_s = scenario.train_s * noise.uniform(1, 1.5)
        return self.net.add(
            index,
            at=self.net.now,
            target=[10 + noise.random(), 10 + noise.random(), 10.0],
            train_s=lambda round: train_s,
            validation_loss=losses.__getitem__,
            control={"holds": scenario.is_held and index == 0},
            weights=[1.0, 2.0, 3.0] if scenario.has_initial_weights and index == 1 and not attributes else None,
            wait_s=60,
            **attributes,
        )

    def _observe(self, node: VirtualPeer, event) -> None:
        if isinstance(event, Mixed):
            completed = min(event.round + 1, self.scenario.settings["rounds"])
            for vector in (event.vector, event.average):
                if vector is not None:
                    self.mixed[completed][tag_of(node.peer), payload_hash(vector)] = vector
        self._feed(node, event)

    def run(self) -> None:
        net, scenario = self.net, self.scenario
        if scenario.is_held:
            net.run(until=30, when=lambda: len(net[0].control.status.ready) == scenario.peers)
            net[0].control.give_order("started")
        net.run(until=60, when=lambda: any(node.core.has_entered_run for node in net.nodes))
        self._schedule("start", "middle")
        if scenario.is_held and self.rng.random() < 0.5:
            net.at(net.now + 2 + self.rng.uniform(0, 8 * scenario.train_s), lambda: net[0].control.give_order("ended"))
        net.run(until=END_BOUND_S, when=lambda: any(node.progress[0] == "finished" for node in net.nodes))
        self._schedule("end")
        net.run(until=max(net.now, self.quiet_from) + END_BOUND_S, max_actions=2_000_000)

    def _schedule(self, *triggers: str) -> None:
        for trigger, delay, kind, indices, duration in self.scenario.faults:
            if trigger in triggers:
                self.quiet_from = max(self.quiet_from, self.net.now + delay + duration)
                self.net.at(self.net.now + delay, lambda fault=(kind, indices, duration): self._inject(*fault))

    def _inject(self, kind: str, indices: list[int], duration: float) -> None:
        net, nodes = self.net, [self.current[index] for index in indices]
        self.log.append((net.now, f"FAULT {kind} {[node.name for node in nodes]} {duration} s"))
        self.affected |= set() if kind in ("join", "slow links") else set(indices)
        if kind in ("kill", "crash", "restart") and nodes[0] in net.living:
            net.kill(nodes[0], silent=kind == "crash")
            if kind == "restart":
                net.at(net.now + duration, lambda: self._resume(indices[0]))
        elif kind == "stop":
            net.stop(nodes[0])
        elif kind == "sleep" and not nodes[0].is_suspended:
            net.suspend(nodes[0], duration)
        elif kind == "join":
            self._add(100 + len(net.nodes))
        elif kind == "slow links":
            self.latency_s = 0.4
            net.at(net.now + duration, lambda: setattr(self, "latency_s", 0.02))
        elif kind in ("partition", "outage", "lost link"):
            if kind == "lost link":
                net.links.block(*nodes)
            for group in {"partition": [nodes], "outage": [[node] for node in nodes]}.get(kind, ()):
                net.links.partition(*group, silent=self.scenario.seed % 2 == 0)
            net.at(net.now + duration, lambda: net.links.heal(retransmits=True))

    def _resume(self, index: int) -> None:
        saves = self.current[index].saves
        checkpoint = {"start_round": max(saves), "init": saves[max(saves)].tolist()} if saves else {}
        self.current[index] = self._add(index, **checkpoint)

    def history(self) -> str:
        """Return the faults, and each peer's changes of state and messages."""
        lines = list(self.log)
        for node in self.net.nodes:
            for time, event in node.events:
                if isinstance(event, Told | Warned):
                    lines.append((time, f"{node.name}: {event.text[:110]}"))
                elif isinstance(event, Started | Finished) or (
                    isinstance(event, StateChanged) and event.state in ("joining", "finished")
                ):
                    lines.append((time, f"{node.name}: {getattr(event, 'state', type(event).__name__)} {event.round}"))
        ends = [f"{node.name}: {_describe_end(node)}" for node in self.net.nodes]
        return "\n".join([str(self.scenario), *(f"{time:8.2f} {text}" for time, text in sorted(lines)[-80:]), *ends])

    # Invariants

    def check(self) -> None:
        ended = [node for node in self.net.nodes if node.done is not None]
        agreed = [node for node in ended if node.agreement.ending and node.agreement.ending.result]
        self._check_one_model(agreed)
        self._check_progress(agreed)
        for node in ended:
            self._check_reports(node, is_agreed=node in agreed)

    def _check_one_model(self, agreed: list[VirtualPeer]) -> None:
        results = defaultdict(set)
        for node in agreed:
            record = node.agreement.ending.voter.state.record
            assert payload_hash(node.core.final_model.vector) == record.hash, "the weights differ from the record"
            results[record.run].add(record)
        assert all(len(records) == 1 for records in results.values()), "one run has two results"

    def _check_progress(self, agreed: list[VirtualPeer]) -> None:
        scenario, net = self.scenario, self.net
        assert not [node for node in net.living if node.core.has_entered_run], "a member never finishes"
        unaffected = [net[index] for index in range(scenario.peers) if index not in self.affected]
        if not scenario.settings.get("common_model") or 2 * len(unaffected) <= scenario.peers:
            return
        problems = {node.agreement.ending.problem for node in net.nodes if node.agreement.ending}
        if not any("no member has a model" in problem for problem in problems) or self._has_model_to_send(unaffected):
            in_run = [node for node in unaffected if node.core.has_entered_run]
            assert all(node in agreed for node in in_run), "a member of the connected majority lacks the result"

    def _has_model_to_send(self, nodes: list[VirtualPeer]) -> bool:
        return not self.scenario.settings.get("secure") and any(node.rounds() for node in nodes)

    def _check_reports(self, node: VirtualPeer, *, is_agreed: bool) -> None:
        final = node.core.final_model
        if final is None or not final.round:
            return
        models = self.mixed[final.round]
        if not is_agreed:
            assert payload_hash(final.vector) in {digest for _, digest in models}, "the weights are from another round"
            return
        ending = node.agreement.ending
        values = torch.stack([*models.values()])
        is_average = (values.amin(0) - 1e-4 <= final.vector) & (final.vector <= values.amax(0) + 1e-4)
        assert is_average.all(), "the result is no average of that round's models"
        trained = {tag_of(other.peer) for other in self.net.nodes if other.trains or other.start_round}
        assert {*split_tags(ending.voter.state.record.contributors)} <= trained, "a contributor has never trained"
        holders = {n.peer for n in self.net.nodes if n.agreement.ending and n.agreement.ending.result}
        assert ending.signatures.keys() <= holders, "a member without the result is counted"


def _describe_end(node: VirtualPeer) -> str:
    ending, final = node.agreement.ending, node.core.final_model
    state = ending and ending.voter.state
    agreement = state and f"slot {state.slot}, {len(split_tags(state.voters))} voters, {len(ending.signatures)} signed"
    model = final and f"{payload_hash(final.vector).hex()[:6]} of round {final.round}"
    error = (node.done and node.done.error) or (ending and ending.problem)
    return f"{node.core.state if node.alive else 'killed'}, model {model}, {agreement} {error or ''}"


def violation(seed: int) -> str:
    """Play a seed, and return the violated invariant and the history, or an empty string."""
    play = Play(draw(seed))
    try:
        with release_gates(play.net, play.scenario.settings["rounds"]) if play.scenario.is_private else nullcontext():
            play.run()
        play.check()
    except AssertionError as error:
        return f"seed {seed}: {error}\n{play.history()}"
    return ""


if __name__ == "__main__":
    if len(sys.argv) == 2:
        replay = Play(draw(int(sys.argv[1])))
        try:
            replay.run()
        finally:
            print(replay.history())
        replay.check()
    else:
        failures = filter(None, map(violation, range(*map(int, sys.argv[1:]))))
        sys.exit(sum(not print(text, flush=True) for text in failures) > 0)
