"""Runs loops that call `mean` on the virtual network. A loop leaves the run after an error, as a real one does."""

import random
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from p2pfl.events import Told, Warned
from p2pfl.extensions.agreement.consensus.notices import split_tags, tag_of
from p2pfl.extensions.loops.means.protocol import MeanExchange
from p2pfl.loop.peer.mean_values import WeightedValue
from p2pfl.protocol.loop_roster import LoopNotice, LoopRoster
from p2pfl.protocol.mean_request import MeanRequest
from p2pfl.protocol.participant import Tick, TrainRound
from tests.support.virtual import VirtualNetwork


@dataclass
class Call:
    """A planned call, which follows `delay_s` of training. `mean`, `contributors` and `error` are its outcome."""

    round: int
    value: object
    weight: float = 1.0
    delay_s: float = 0.1
    request: MeanRequest | None = None
    mean: object = None
    contributors: list[str] = field(default_factory=list)
    error: Exception | None = None


class VirtualLoop:
    def __init__(self, net, node, calls):
        self.node = node
        self.calls = calls
        self.released = []
        self.roster = LoopRoster(LoopNotice(), wake_loop=lambda: net.at(net.now, self._read_answer))
        self._net = net
        self._exchange = node.core.attach(
            partial(MeanExchange, self.roster, lambda *entry: self.released.append(entry))
        )
        self._round = None  # the effect that is held back until the round's calls have returned
        self._open = None

    def start_round(self, effect):
        self._round = effect
        if self._open is None:
            self._continue()

    def _continue(self):
        round = self._round.round
        self._open = next((call for call in self.calls if call.round <= round and call.request is None), None)
        if self._open is None:
            self.roster.publish(trained=round + 1.0)
            VirtualNetwork._execute(self._net, self.node, self._round)
        else:
            self._net.at(self._net.now + self._open.delay_s, self._call)

    def _call(self):
        weighted = WeightedValue(self._open.value, self._open.weight)
        self._open.request = self.roster.mean_request = MeanRequest(self._round.round, weighted.layout, weighted.sums)
        self._net.feed(self.node, Tick())

    def _read_answer(self):
        call = self._open
        call.error = call.request.error
        if call.error is not None:
            self._net.stop(self.node)
            return
        call.mean = WeightedValue(call.value, call.weight).mean_from(call.request.totals)
        names = {tag_of(node.peer): node.name for node in self._net.nodes}
        call.contributors = sorted(names[tag] for tag in split_tags(self._exchange.decision.contributors))
        self._continue()

    @property
    def is_unfinished(self):
        """Whether the peer is still running, and has calls without an answer."""
        is_running = self.node.alive and self.node.done is None
        return is_running and not all(call.request and call.request.is_answered for call in self.calls)

    def messages(self, kind=(Told, Warned)):
        return [event.text for event in self.node.find_events(kind) if "mean" in event.text]


class LoopNetwork(VirtualNetwork):
    """A network whose peers wait for each other as long as loops do."""

    def __init__(self, sites, latency=lambda rng: 0.01, seed=0, **settings):
        super().__init__(latency, seed, **{"min_peers": sites, "rounds": 3, "min_deadline_s": 600.0, **settings})
        self.loops = {}

    def add_loop(self, index, *calls, **attributes):
        node = self.add(index, **attributes)
        self.loops[node.address] = VirtualLoop(self, node, list(calls))
        return self.loops[node.address]

    def _execute(self, node, effect):
        if isinstance(effect, TrainRound) and node.address in self.loops:
            self.loops[node.address].start_round(effect)
        else:
            super()._execute(node, effect)


FAULTS = (
    "kill",
    "crash",
    "restart",
    "stop",
    "sleep",
    "partition",
    "silent partition",
    "lost link",
    "slow call",
    "join",
)


def play(seed):
    """Play the run and the faults that a seed draws. Return the network, its first loops and the number of faults."""
    rng = random.Random(seed)
    sites = rng.choice([2, 3, 3, 4, 4, 5, 5, 6, 7]) if rng.random() < 0.96 else 14
    settings = {"topology": rng.choice(["ring", "complete", "star"]) if sites <= 12 else "ring", "max_wait_s": 60.0}
    if 4 <= sites <= 12 and rng.random() < 0.4:
        settings |= {"secure": True, "topology": "complete"}
    longest_s = rng.choice([0.005, 0.05, 0.3])
    net = LoopNetwork(sites, lambda rng: rng.uniform(0.001, longest_s), seed, **settings)
    rounds = sorted(rng.choices(range(3), k=4))
    size = rng.choice([1, 3, 300])  # the largest notices are announced and fetched, instead of pushed
    numbers = np.random.default_rng(seed)

    def draw_calls():
        return [Call(round, numbers.normal(size=size), rng.uniform(1, 99), rng.uniform(0, 0.2)) for round in rounds]

    loops = [net.add_loop(index, *draw_calls()) for index in range(sites)]

    def inject(kind, index):
        node = loops[index].node
        duration_s = rng.choice([0.5, 4, 25])
        if kind in ("kill", "crash", "restart"):
            net.kill(node, silent=kind == "crash")
        if kind == "restart":
            net.add_loop(index, *draw_calls(), at=net.now + rng.choice([0.01, duration_s]))
        elif kind == "join":
            net.add_loop(len(net.nodes), *draw_calls(), at=net.now)
        elif kind == "stop":
            net.stop(node)
        elif kind == "sleep":
            net.suspend(node, duration_s)
        elif kind == "slow call":
            rng.choice(loops[index].calls).delay_s = rng.choice([20, 61, 200])
        elif kind == "lost link":
            net.links.block(node, loops[index - 1].node)
        elif "partition" in kind:
            net.links.partition(*rng.sample(net.nodes, rng.randint(1, sites - 1)), silent=kind != "partition")
        if kind == "lost link" or "partition" in kind:
            net.at(net.now + duration_s, partial(net.links.heal, retransmits=True))

    faults = rng.choice([0, 1, 1, 2, 2, 3])
    for target in sorted(rng.choices(range(len(rounds)), k=faults)):  # aim each fault at a call
        net.run(net.now + 300, lambda target=target: any(loop.calls[target].request for loop in loops))
        net.at(net.now + rng.uniform(0, 0.2 + 4 * longest_s), partial(inject, rng.choice(FAULTS), rng.randrange(sites)))
    for until in np.arange(net.now + 30, net.now + 1200, 10):
        net.run(float(until))
        if not any(loop.is_unfinished for loop in net.loops.values()):
            break
    return net, loops, faults
