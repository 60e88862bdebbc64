"""Plays runs with random features and faults on the virtual network. See `tests/support/scenarios.py`."""

import pytest

from p2pfl.events import Warned
from p2pfl.protocol.peer.newcomer import OLDER_MODEL_WARNING
from tests.support.planted_faults import PLANTED_FAULTS
from tests.support.scenarios import FIRST_SLICED_SEED, Play, draw, violation

FOUND_FAULTS = {
    44: "a peer that only downloaded the last model counted as a contributor",
    115: "with secure aggregation, a joining peer took an old snapshot for the current round's",
    161: "a late joiner did not count the members that it had never reached",
    167: "the voters kept proposing a model that was withheld from one of them",
    307: "a run that its opener ended did not report that the models may differ",
    317: "a joining peer and the finished members waited a minute for each other",
    359: "members whose links were lost before the start counted as present",
    380: "a minority left with the result while the majority was cut off",
    865: "a pause tripled the wait for a lost validation loss",
    1412: "a voter that resumed after its last round never counted as present",
    1582: "a restarted member brought the model of another round into the closing rounds",
    1833: "a member waited ten minutes for a newcomer whose snapshot was lost in the last round",
    1935: "a pause in the first round tripled the wait for a lost validation loss",
    2048: "all peers waited forever if the source of the initial weights failed at the start",
    3115: "after two outages, every peer waited for a model from the others",
    4062: "a peer that woke after the end of a secure run waited for a newcomer that could get no model",
    4174: "a peer that was cut off stayed a minute for members that had exited",
    4305: "a leaf of a star used up its fast rounds before it noticed that it was cut off",
    1001070: "a peer that woke ignored the hello of a second connection, and never learned that it was declared dead",
    1002388: "a peer that slept through the end of a run trained on alone, and did not report that the models differ",
}
FOUND_IN_LARGE_NETWORKS = {
    398: "a peer whose run ended while it waited for validation losses spun on an expired timer",
    435: "a peer without any link trained on",
    992: "a peer whose links had fallen silent trained on",
    1161: "a peer that woke with the result stayed a minute for members that had exited",
    1894: "after an outage, a death that few members had recorded never reached the others",
    2039: "after an outage, a peer waited ten minutes for a neighbor that it did not dial",
    2052: "the last peer waited for verdicts on members that it had no link to",
    2778: "after an outage, a ping waited 40 s for its reply",
    3360: "after an outage, the neighbors of a crashed peer kept it alive",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [s if s < 6 and draw(s).peers <= 8 else pytest.param(s, marks=pytest.mark.exhaustive) for s in range(100)]
)
def test_invariants_hold(seed):
    assert not (text := violation(seed)), text


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(FIRST_SLICED_SEED, FIRST_SLICED_SEED + 40))
def test_invariants_hold_with_slices(seed):
    assert not (text := violation(seed)), text


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    "seed", [*FOUND_FAULTS, *(pytest.param(s, marks=pytest.mark.exhaustive) for s in FOUND_IN_LARGE_NETWORKS)]
)
def test_fault_that_a_seed_found_stays_fixed(seed):
    assert not (text := violation(seed)), text


@pytest.mark.exhaustive
@pytest.mark.parametrize(("seed", "fault"), [*zip([12, 65, 107, 66, 8, 711, 1, 4008], PLANTED_FAULTS, strict=True)])
def test_planted_fault_is_found(seed, fault):
    with PLANTED_FAULTS[fault]():
        assert violation(seed)


@pytest.mark.slow
def test_seed_replays_exactly():
    first, second = Play(draw(1412)), Play(draw(1412))
    first.run()
    second.run()
    assert first.history() == second.history()


@pytest.mark.exhaustive
def test_peer_that_continues_from_an_older_model_warns():
    play = Play(draw(3115))
    play.run()
    assert any(event.text == OLDER_MODEL_WARNING for node in play.net.nodes for event in node.find_events(Warned))
