"""Tests for `p2pfl statistics` between processes over TLS."""

import json
import signal

import numpy as np
import pytest

from tests.support.live import LOOPBACK, Live, LiveProcess

ROWS = {"north": 40, "south": 55, "west": 70}
QUERY_FLAGS = ("--column", "age", "--bins", "age=0:100:5", "--column", "weight")


def table(index: int) -> np.ndarray:
    """Return a [rows, 2] array of ages and weights. The weights have decimals that binary floats cannot represent."""
    rng = np.random.default_rng(index)
    rows = list(ROWS.values())[index]
    return np.stack([rng.integers(18, 100, rows), rng.normal(75, 12, rows).round(1)], axis=1)


def start_query(live: Live, name: str, *flags: str) -> LiveProcess:
    path = live.folder / f"{name}.csv"
    lines = [f"{age:g},{weight:g}" for age, weight in table(list(ROWS).index(name))]
    path.write_text("\n".join(["age,weight", *lines]))
    peer_flags = ("--data", str(path), "--name", name, "--network", live.network, "--interface", LOOPBACK)
    return live.command(name, "statistics", *peer_flags, *QUERY_FLAGS, "--min-peers", "3", *flags)


def test_three_processes_get_exact_statistics_of_pooled_rows(live: Live) -> None:
    processes = [start_query(live, name, "--json") for name in ROWS]
    assert [process.wait_for_exit() for process in processes] == [0, 0, 0]
    answers = [json.loads("\n".join(process.out)) for process in processes]
    assert answers[0] == answers[1] == answers[2]
    assert (answers[0]["network"], answers[0]["members"]) == (live.network, list(ROWS))
    ages, weights = np.concatenate([table(index) for index in range(3)]).T
    columns = answers[0]["columns"]
    assert columns["age"]["count"] == columns["weight"]["count"] == 165
    assert (columns["age"]["sum"], columns["age"]["mean"]) == (ages.sum(), ages.sum() / 165)
    assert columns["age"]["histogram"] == np.histogram(ages, (0, 40, 60, 80, 100))[0].tolist()  # 4 are below 20
    tenths = np.rint(10 * weights).astype(int).tolist()
    assert columns["weight"]["sum"] == sum(tenths) / 10
    variance = (165 * sum(tenth**2 for tenth in tenths) - sum(tenths) ** 2) / (10 * 165) ** 2
    assert columns["weight"]["variance"] == pytest.approx(variance, rel=1e-15)


def test_ctrl_c_notifies_other_peers(live: Live) -> None:
    north, west = start_query(live, "north"), start_query(live, "west")
    live.wait_until(
        "the peers to connect", lambda: north.output_contains("found west") and west.output_contains("found north")
    )
    west.signal(signal.SIGINT)
    assert west.wait_for_exit() == 130
    live.wait_until("west to leave", lambda: north.output_contains("west has left"))
    assert not north.ended
