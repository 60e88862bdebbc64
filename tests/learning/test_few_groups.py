"""Tests that a score on few groups is reported with an interval that counts groups, and not rows."""

import re

import numpy as np
import pandas as pd
import pytest
from scipy import stats

import p2pfl
from p2pfl.learning.verdict.few_groups import describe_few_groups

pytestmark = pytest.mark.slow


def readings(devices, count=20, seed=0):
    """Return readings that identify their device, but say nothing about its fault."""
    rng = np.random.default_rng(seed)
    values = rng.normal(size=(devices, 3)).repeat(count, 0) + 0.1 * rng.normal(size=(devices * count, 3))
    ids = np.arange(devices).repeat(count)
    return pd.DataFrame(values.round(3), columns=[*"abc"]).assign(subject_id=1000 * seed + ids, faulty=ids % 2)


def interval(text):
    low, high = re.search(r"(\d+) % to (\d+) %", text).groups()
    return int(low) / 100, int(high) / 100


@pytest.mark.parametrize("truth", [0.1, 0.51, 0.8])
@pytest.mark.parametrize("devices", [20, 100])
def test_interval_covers_the_accuracy_if_each_group_is_all_right_or_all_wrong(devices, truth):
    test = p2pfl.load_data(readings(devices, count=5), target="faulty").test
    groups = len({*test.rows.groups})
    coverage = 0.0
    for right in range(groups + 1):
        low, high = interval(describe_few_groups(test, right / groups))
        coverage += stats.binom.pmf(right, groups, truth) * (low <= truth <= high)
    assert coverage >= 0.95


@pytest.mark.parametrize(("devices", "group"), [(200, "subject_id"), (20, "none")])
def test_many_groups_or_single_rows_need_no_sentence(devices, group):
    test = p2pfl.load_data(readings(devices, count=5), target="faulty", group=group).test
    assert describe_few_groups(test, 0.5) == ""


def test_simulation_and_live_peers_state_the_interval():
    simulated = p2pfl.simulate(data=readings(20), target="faulty", model="logistic", peers=2, rounds=1)
    network = p2pfl.LocalNetwork()
    for seed, name in enumerate("ab"):
        network.add(name, "logistic", readings(20, seed=seed), target="faulty")
    for text in (simulated.summary["uncertainty"], " ".join(network.run(1)["a"].verdict.findings)):
        low, high = interval(text)
        assert high - low > 0.6
