"""Tests what an extension can do to a run through the protocol's hooks, in virtual time."""

from dataclasses import replace

import pytest

from p2pfl.averaging.timetable import Timetable
from p2pfl.events import RoundFinished
from p2pfl.protocol.extension.hooks import ProtocolExtension
from tests.support.virtual import network


def run_with(build, **settings):
    net = network(4, **settings)
    for node in net.nodes:
        node.core.attach(build)
    net.run()
    assert all(node.done is not None and not node.done.error for node in net.nodes)
    return [node.find_events(RoundFinished) for node in net.nodes]


@pytest.mark.slow
def test_extension_pauses_a_run_and_ends_it_later() -> None:
    ended_at = {}

    class Pause(ProtocolExtension):
        reviews_rounds = True

        def on_round_mixed(self, event, now):
            self.round, self.deadline = event.round, 500.0 if event.round == 1 else None

        def review_round(self, now):
            if self.deadline is not None and now < self.deadline:
                return [], "wait"
            self.deadline, ended_at[self.round] = None, now
            return [], "end" if self.round == 3 else "continue"

    for rounds in run_with(lambda components: Pause(), rounds=10):
        assert [(event.round, event.neighbors) for event in rounds] == [(round, 2) for round in range(4)]
    assert ended_at[0] < 100 < 500 == ended_at[1]


@pytest.mark.slow
def test_extension_adds_closing_rounds_without_training() -> None:
    planned = []

    class Closing(ProtocolExtension):
        def on_model_built(self, prepared):
            timetable = Timetable(5, trains=lambda round: round < 3)
            return replace(prepared, rules=replace(prepared.rules, rounds=5, timetable=timetable))

        def poll(self, effects, now):
            planned.extend((effect.round, effect.plan.trains) for effect in effects if hasattr(effect, "plan"))
            return effects

    for rounds in run_with(lambda components: Closing(), rounds=3):
        assert [(event.round, event.neighbors) for event in rounds] == [(round, 2) for round in range(5)]
    assert sorted(set(planned)) == [(0, True), (1, True), (2, True), (3, False), (4, False)]


def test_reviewing_extension_is_refused_with_pairwise_gossip() -> None:
    class Reviewer(ProtocolExtension):
        reviews_rounds = True

        def on_model_built(self, prepared):
            return replace(prepared, rules=replace(prepared.rules, exchange="pairs"))

    net = network(2, rounds=3)
    for node in net.nodes:
        node.core.attach(lambda components: Reviewer())
    net.run()
    assert all("pairwise" in node.done.error and not node.find_events(RoundFinished) for node in net.nodes)
