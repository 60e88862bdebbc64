"""Tests the participation record in the results of live peers and loops."""

import pytest

from tests.support.loops import Site, train_together
from tests.support.resumed_peers import train_three_peers

pytestmark = pytest.mark.exhaustive


def test_record_covers_the_rounds_before_a_resume(tmp_path):
    before = train_three_peers(tmp_path, 2)
    after = train_three_peers(tmp_path, 5, resume=True)
    for name in after:
        steps = sum(event.steps for event in before[name].history + after[name].history)
        for result in after.values():
            entry = result.participation[name]
            assert (entry["rounds"], entry["steps"], entry["averages"]) == (5, steps, 2 * 5)


def test_short_loop_is_recorded_without_a_shortfall():
    for peer in train_together([Site(0), Site(1)], (40, 4)):
        entries = peer.result.participation.values()
        assert [(entry["steps"], entry["shortfall"]) for entry in entries] == [(40, None), (4, None)]
