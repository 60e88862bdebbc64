"""Plays sequences of runs with random faults on the virtual network. See `tests/support/sequences.py`."""

import pytest

from tests.support.planted_faults import SEQUENCE_FAULTS
from tests.support.sequences import violation

FOUND_FAULTS = {
    14: "a setting from a leftover's checkpoint stopped the peers that asked for more rounds",
    335: "a secure run that resumed from checkpoints of different rounds made no progress",
    529: "the bridge to the only holder of a result was closed as a spare one",
    1009: "a restart lost the last complete secure sum, so no model could become the result",
    1271: "a peer that had missed the end of its run invited the peers of the next run",
}
FOUND_BY = {
    "finished members agree again": (42, "one run has two results"),
    "resumed members count the voters": (821, "one run has two results"),
    "a woken peer meets the next run as a member": (242, "is stopped"),
    "a secure run trains on without sums": (16, "uses up its rounds"),
    "a member signs without having saved": (8, "without the file is counted"),
    "a restarted voter forgets its promise": (65, "has forgotten a promise"),
    "a peer in its next run hands nothing over": (372, "does not get the model"),
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", sorted({*range(40), *FOUND_FAULTS, *(seed for seed, _ in FOUND_BY.values())}))
def test_invariants_hold(seed):
    assert not (text := violation(seed)), text


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", SEQUENCE_FAULTS)
def test_planted_fault_is_found(fault):
    seed, invariant = FOUND_BY[fault]
    with SEQUENCE_FAULTS[fault]():
        assert invariant in violation(seed).partition("\n")[0]
