"""Tests that the release log always bounds the number of models that a run has sent, using few entries."""

import json
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.budget.runs import LogReservations, summarize_sent_models
from p2pfl.errors import UsageError

ANN, BEN, CLEO = "a" * 52, "b" * 52, "c" * 52
TIME = "2026-12-01T10:00:00+00:00"
MODEL = ReleaseLogEntry(time=TIME, request="", data="rows", proposer="", run="r", round=0, recipients=(ANN,))


def summarize(entries, cost=0.0):
    [run] = summarize_sent_models(entries, lambda run: cost)
    return run


@pytest.mark.parametrize("seed", range(5))
def test_count_is_upper_bound_after_every_round_and_exact_at_end(seed):
    rng, entries, actual = random.Random(seed), [], Counter()
    reservations = LogReservations(entries.append)
    for round in range(200):
        recipients, summed = tuple(rng.sample([ANN, BEN, CLEO], rng.randint(1, 3))), rng.choice([0, 3, 4])
        reservations.record_model(replace(MODEL, round=round, recipients=recipients, summed=summed))
        actual.update((peer, summed > 0) for peer in recipients)
        logged = {(record.to, record.masked): record for record in summarize(entries).sent}
        assert logged.keys() == actual.keys()
        assert all(
            record.count - record.unsure <= actual[key] <= record.count < 2 * actual[key]
            for key, record in logged.items()
        )
    reservations.close()
    assert {(record.to, record.masked): (record.count, record.unsure) for record in summarize(entries).sent} == {
        key: (count, 0) for key, count in actual.items()
    }
    assert max(record.last_round for record in summarize(entries).sent) == 200


def test_resumed_run_keeps_reservation_from_before_crash():
    entries = []
    for rounds in (range(5), range(5, 8)):
        reservations = LogReservations(entries.append)
        for round in rounds:
            reservations.record_model(replace(MODEL, round=round))
    reservations.close()
    assert [(record.count, record.unsure, record.last_round) for record in summarize(entries).sent] == [(10, 3, 8)]


@pytest.mark.slow
def test_long_run_writes_few_entries():
    entries = []
    reservations = LogReservations(entries.append)
    for _ in range(100_000):
        reservations.record_model(replace(MODEL, recipients=(ANN, BEN)))
    assert len(entries) < 120


def test_slow_run_writes_one_entry_per_hour():
    entries, now = [], 0.0
    reservations = LogReservations(entries.append, lambda: now)
    for _ in range(20):
        reservations.record_model(MODEL)
        now += 3600
    assert len(entries) == 20


def test_failed_write_reserves_nothing():
    entries = []

    def append(entry):
        if is_disk_full:
            raise UsageError("the disk is full")
        entries.append(entry)

    reservations, is_disk_full = LogReservations(append), True
    for _ in range(3):
        with pytest.raises(UsageError):
            reservations.record_model(MODEL)
    is_disk_full = False
    reservations.record_model(MODEL)
    assert len(entries) == 1


def test_format_2_run_continues_in_log_with_epsilon_from_ledger(home):
    stored = {"to": ANN, "name": "ann", "count": 17, "unsure": 16, "first": TIME, "last": TIME, "last_round": 1}
    (home / "log" / "runs").mkdir(parents=True)
    run = {"run": "r", "network": "lab", "peer": "me", "data": "rows", "sent": [stored]}  # killed before saving epsilon
    (home / "log" / "runs" / "r.json").write_text(json.dumps(run))
    assert summarize([]).epsilon is None
    assert summarize([], cost=2.5).epsilon == 2.5
    resumed = summarize([replace(MODEL, round=7, noise=1.0)], cost=3.0)
    assert [(record.name, record.count, record.unsure, record.last_round) for record in resumed.sent] == [
        ("ann", 18, 16, 8)
    ]
    assert resumed.epsilon == 3.0
