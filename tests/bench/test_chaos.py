"""Tests for fault plans and the guarantee checker of the chaos test. No processes are started."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from typer.testing import CliRunner

from p2pfl.bench.chaos.guarantees import FaultRecord, GuaranteeChecker, ProcessRecord, ResourceSnapshot, find_leaks
from p2pfl.bench.chaos.plan import FAULT_KINDS, Injection, plan_faults
from p2pfl.bench.chaos.soak import read_common_models
from p2pfl.bench.chaos.swarm import Swarm
from p2pfl.cli import app
from p2pfl.errors import UsageError
from p2pfl.events import (
    CHECKPOINT_LOST,
    LOCAL_MODEL_DIVERGED,
    Listening,
    PeerGone,
    PeerJoined,
    Refusal,
    RoundFinished,
    ShareReceived,
    ShareRejected,
    ViewTaken,
    Warned,
)
from p2pfl.live.processes.pool import BaselineJob, PeerProcessPool, PeerSpec
from p2pfl.storage.models.model_files import ModelMetadata
from p2pfl.trust.network_key import NetworkKey
from tests.support.messages import mentions
from tests.support.platforms import needs_symlinks
from tests.support.saved_models import write_model

LOOPBACK_FAULTS = [name for name, kind in FAULT_KINDS.items() if not kind.needs_hosts]


# Fault plans


def test_plan_is_determined_by_seed() -> None:
    assert plan_faults(1, 8, 300.0, LOOPBACK_FAULTS) == plan_faults(1, 8, 300.0, LOOPBACK_FAULTS)
    assert plan_faults(1, 8, 300.0, LOOPBACK_FAULTS) != plan_faults(2, 8, 300.0, LOOPBACK_FAULTS)


def test_plan_for_seed_is_stable_across_releases() -> None:
    """The seed in a report is only useful while it produces the same plan."""
    first, second, *_ = plan_faults(1, 4, 60.0, ["kill", "pause"])
    assert (first, second) == (
        Injection(at_s=0.842, kind="kill", targets=(1,), seconds=6.658),
        Injection(at_s=20.81, kind="pause", targets=(2,), seconds=2.057),
    )


@pytest.mark.exhaustive
@settings(deadline=None, max_examples=60)
@given(seed=st.integers(0, 1000), peers=st.integers(4, 16), seconds=st.floats(30.0, 2000.0))
def test_plan_limits_concurrently_disrupted_peers(seed: int, peers: int, seconds: float) -> None:
    planned = plan_faults(seed, peers, seconds, list(FAULT_KINDS))
    assert [fault.at_s for fault in planned] == sorted(fault.at_s for fault in planned)
    for fault in planned:
        assert fault.end_s <= seconds + 0.01
        assert all(0 <= target < peers for target in fault.targets)
        disrupted = [
            target
            for other in planned
            if FAULT_KINDS[other.kind].is_disruptive and other.at_s <= fault.at_s < other.end_s
            for target in other.targets
        ]
        assert len(disrupted) == len(set(disrupted))
        assert len(disrupted) <= max(1, peers // 3) or any(
            FAULT_KINDS[other.kind].affects_all and other.at_s <= fault.at_s < other.end_s for other in planned
        )


@pytest.mark.slow
def test_fault_kinds_are_injected_equally_often() -> None:
    planned = [fault.kind for fault in plan_faults(3, 8, 1800.0, LOOPBACK_FAULTS)]
    assert len(planned) > 200
    counts = [planned.count(kind) for kind in LOOPBACK_FAULTS]
    assert max(counts) - min(counts) <= 1


@pytest.mark.parametrize(
    ("peers", "kinds", "facts"),
    [
        (8, ["kill", "flood"], ("flood", "kill, replace, leave")),
        (8, [], ("none", "kill")),
        (3, ["kill"], ("3 peers", "4 or more")),
        (5, ["pause-pair"], ("5 peers", "pause-pair", "--peers 6")),
    ],
)
def test_impossible_plan_error_suggests_fix(peers: int, kinds: Sequence[str], facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError) as raised:
        plan_faults(0, peers, 60.0, kinds)
    assert mentions(raised.value, *facts)


# Peer processes


class RecordingPool(PeerProcessPool):
    """A process pool that records the files of a peer instead of starting it."""

    def launch(self, spec: PeerSpec | BaselineJob) -> int:
        assert isinstance(spec, PeerSpec)
        assert spec.out is not None
        self.files = sorted(path.name for path in Path(spec.out).iterdir())
        return 1


@needs_symlinks
def test_peer_is_duplicated_while_writing_file(tmp_path: Path) -> None:
    original = tmp_path / "ann"
    original.mkdir()
    (original / "identity.json").touch()
    (original / "metrics.csv.part").symlink_to("gone")  # as if renamed after the folder was listed
    pool = RecordingPool()
    swarm = Swarm(pool, GuaranteeChecker(["ann"], 9.0, 10.0), NetworkKey("home", bytes(32)), {}, tmp_path)
    next(swarm.run_duplicate(0, 0, 60.0, Counter()))
    assert pool.files == ["identity.json"]


# Guarantee checker


def make_checker(count: int = 2) -> tuple[GuaranteeChecker, list[ProcessRecord]]:
    """Return a checker and the records of `count` peers that are listening."""
    checker = GuaranteeChecker([f"peer-{number + 1}" for number in range(count)], max_stall_s=9.0, max_recovery_s=10.0)
    processes = [checker.record_start(position, 0.0) for position in range(count)]
    for process in processes:
        name = checker.names[process.position]
        checker.handle_event(process, Listening(peer=f"id-{process.position}", name=name, seat="0", addresses=()), 0.0)
    return checker, processes


def round_finished(round: int, neighbors: int = 0, missing: int = 0, **fields: Any) -> RoundFinished:
    return RoundFinished(peer="id-0", round=round, steps=1, neighbors=neighbors, missing=missing, **fields)


def add_fault(
    checker: GuaranteeChecker, kind: str, targets: tuple[int, ...], started_s: float, ended_s: float | None = None
) -> FaultRecord:
    """Record a fault that started at the given time, and return its record."""
    fault = FaultRecord(Injection(started_s, kind, targets, 1.0), started_s, ended_s)
    checker.faults.append(fault)
    return fault


def test_valid_rounds_cause_no_violation() -> None:
    checker, (process, _) = make_checker()
    checker.handle_event(process, ShareReceived(peer="id-0", round=0, other="id-1", bytes=8), 1.0)
    checker.handle_event(process, round_finished(0, 2, 1, row_sum=1.0), 2.0)
    checker.handle_event(process, round_finished(1, 2, 2, row_sum=1.0 - 1e-12), 4.0)
    assert (checker.violations, checker.rows_checked, checker.rounds, checker.longest_gap_s) == ({}, 2, 2, 2.0)


@pytest.mark.parametrize(
    ("events", "guarantee", "term"),
    [
        ([round_finished(0, row_sum=0.999)], "rows sum to one", "must sum to 1"),
        ([round_finished(3), round_finished(3)], "rounds only grow", "must increase"),
        ([round_finished(3), round_finished(2)], "rounds only grow", "must increase"),
        ([round_finished(0, 2, 1)], "what was received is what was mixed", "must average exactly"),
        (
            [
                ShareRejected(peer="id-0", round=0, other="id-1", reason="not finite"),
                ShareReceived(peer="id-0", round=0, other="id-1", bytes=8),
            ],
            "no refused share is taken in",
            "must not be accepted",
        ),
        (
            [PeerGone(peer="id-0", other="id-1", name="peer-2", reason="dead")],
            "nobody is declared dead who can be reached",
            "must not be declared dead",
        ),
    ],
)
def test_violation_is_counted_and_described(events: Sequence[Any], guarantee: str, term: str) -> None:
    checker, (process, _) = make_checker()
    for number, event in enumerate(events):
        checker.handle_event(process, event, 100.0 + number)
    assert checker.violations == {guarantee: 1}
    assert mentions(checker.violation_messages[0], term)
    assert "peer-1 (process 1)" in checker.violation_messages[0]


def test_abandoned_and_late_rejected_shares_cause_no_violation() -> None:
    checker, (process, _) = make_checker()
    checker.handle_event(process, ShareReceived(peer="id-0", round=3, other="id-1", bytes=8), 1.0)
    checker.handle_event(process, ShareReceived(peer="id-0", round=5, other="id-1", bytes=8), 1.0)
    checker.handle_event(process, ShareReceived(peer="id-0", round=5, other="id-2", bytes=8), 1.0)
    checker.handle_event(process, ShareRejected(peer="id-0", round=5, other="id-2", reason="absurd norm"), 1.5)
    checker.handle_event(process, round_finished(5, 2, 1), 2.0)
    assert checker.violations == {}


@pytest.mark.parametrize(("meets_again", "faults"), [(False, 0), (True, 1)])
def test_death_report_is_valid_until_restarted_peer_has_joined(meets_again: bool, faults: int) -> None:
    checker, (process, other) = make_checker()
    joined = PeerJoined(peer="id-0", other="id-1", name="peer-2", seat="1")
    checker.handle_event(process, joined, 1.0)
    other.is_exit_expected = True
    checker.record_exit(other, 2.0, "killed")
    restarted = checker.record_start(1, 3.0)
    checker.handle_event(restarted, Listening(peer="id-1", name="peer-2", seat="1", addresses=()), 3.0)
    if meets_again:
        checker.handle_event(process, joined, 99.0)
    checker.handle_event(process, PeerGone(peer="id-0", other="id-1", name="peer-2", reason="dead"), 100.0)
    assert checker.violations.total() == faults


def test_interrupted_share_may_arrive_later() -> None:
    checker, (process, _) = make_checker()
    checker.handle_event(process, ShareRejected(peer="id-0", round=0, other="id-1", reason="broken off"), 1.0)
    checker.handle_event(process, ShareReceived(peer="id-0", round=0, other="id-1", bytes=8), 2.0)
    assert (checker.violations, checker.rejected_shares) == ({}, {"broken off": 1})


def test_stall_is_excused_only_for_faulted_peer() -> None:
    checker, (process, other) = make_checker()
    add_fault(checker, "pause", (0,), started_s=101.0, ended_s=111.0)
    checker.handle_event(process, round_finished(0), 100.0)
    checker.handle_event(process, round_finished(1), 112.0)
    assert checker.violations == {}
    checker.handle_event(other, round_finished(0), 100.0)
    checker.handle_event(other, round_finished(1), 112.0)
    assert checker.violations == {"no stall is longer than a round may wait": 1}
    assert checker.longest_gap_s == 12.0


@pytest.mark.parametrize(
    ("kind", "target", "excused"),
    [
        ("pause", 1, True),  # the paused peer is declared dead
        ("pause", 0, False),  # the paused peer declares another peer dead
        ("link", 0, True),  # the disconnected peer declares the others dead
        ("garbage", 1, False),
        ("hog", 1, False),
        ("split", 0, True),
        ("split", 1, True),
    ],
)
def test_death_report_is_excused_by_pause_or_network_fault(kind: str, target: int, excused: bool) -> None:
    checker, (process, _) = make_checker()
    add_fault(checker, kind, (target,), started_s=10.0)
    checker.handle_event(process, PeerGone(peer="id-0", other="id-1", name="peer-2", reason="dead"), 17.0)
    assert (checker.violations == {}) is excused


def test_exited_process_may_be_declared_dead() -> None:
    checker, (process, other) = make_checker()
    other.is_exit_expected = True
    checker.record_exit(other, 5.0, "the child process ended with signal 9")
    checker.handle_event(process, PeerGone(peer="id-0", other="id-1", name="peer-2", reason="dead"), 50.0)
    assert checker.violations == {}


def test_unexpected_exit_is_violation() -> None:
    checker, (process, _) = make_checker()
    checker.record_exit(process, 5.0, "the child process ended with status 1")
    assert checker.violations == {"no process ends by itself": 1}


def test_evidence_is_attributed_to_active_fault() -> None:
    checker, (process, other) = make_checker()
    kill_fault = add_fault(checker, "kill", (1,), started_s=1.0)
    disk_fault = add_fault(checker, "disk", (0,), started_s=1.0)
    garbage_fault = add_fault(checker, "garbage", (0,), started_s=1.0)
    checker.record_exit(other, 1.1, "")
    checker.handle_event(process, PeerGone(peer="id-0", other="id-1", name="peer-2", reason="dead"), 2.0)
    checker.handle_event(process, Refusal(peer="id-0", what="connection", reason="said nothing"), 2.0)
    checker.handle_event(process, Warned(peer="id-0", text="the disk is full", reason=CHECKPOINT_LOST), 2.0)
    assert (kill_fault.evidence, disk_fault.evidence, garbage_fault.evidence) == (
        {"dead": 1},
        {"warnings": 1},
        {"refusals": 1},
    )
    assert checker.refusals == {"said nothing": 1}


def test_local_divergence_warning_counts_as_evidence() -> None:
    checker, (process, _) = make_checker()
    fault = add_fault(checker, "explode", (0,), started_s=1.0)
    checker.handle_event(process, Warned(peer="id-0", text="the model has diverged", reason=LOCAL_MODEL_DIVERGED), 2.0)
    assert fault.evidence == {"warnings": 1}


def test_final_checks_report_missed_recovery_and_incomplete_view() -> None:
    checker, (process, other) = make_checker()
    recovered, unrecovered = add_fault(checker, "kill", (0,), 1.0, 2.0), add_fault(checker, "kill", (1,), 1.0, 2.0)
    checker.handle_event(process, ViewTaken(peer="id-0", round=0, members=("peer-1", "peer-2"), topology="ring"), 3.0)
    checker.handle_event(other, ViewTaken(peer="id-1", round=0, members=("peer-2",), topology="ring"), 3.0)
    checker.handle_event(process, round_finished(0), 5.0)
    checker.run_final_checks(60.0)
    assert recovered.recovery_s == 3.0
    assert unrecovered.recovery_s is None
    assert checker.violations == {"all views are equal, and whole, in the end": 1, "who had a fault is back in time": 1}


@pytest.mark.parametrize(
    ("kind", "started_s", "recovery_s", "is_late"),
    [
        ("pause", 127.8, 11.3, False),
        ("pause", 127.8, 15.4, True),
        ("pause", 133.0, 11.3, True),
        ("pause", 120.0, 11.3, True),
        ("garbage", 127.8, 11.3, True),
    ],
)
def test_recovery_limit_starts_again_if_another_peer_fails_within_it(kind, started_s, recovery_s, is_late) -> None:
    checker, _ = make_checker()
    add_fault(checker, "leave", (0,), 117.7, 122.5).recovery_s = recovery_s
    add_fault(checker, kind, (1,), started_s, 143.3).recovery_s = 3.0
    checker.run_final_checks(180.0)
    assert ("who had a fault is back in time" in checker.violations) == is_late


def test_split_recovers_when_all_views_are_complete() -> None:
    checker, processes = make_checker(4)
    split = add_fault(checker, "split", (0, 1), 1.0, 9.0)
    half_view, full_view = ("peer-1", "peer-2"), tuple(checker.names)
    for process in processes:
        checker.handle_event(process, ViewTaken(peer=process.peer, round=0, members=half_view, topology="ring"), 5.0)
        checker.handle_event(process, round_finished(0), 10.0)
    assert split.recovery_s is None
    for number, process in enumerate(processes):
        checker.handle_event(process, ViewTaken(peer=process.peer, round=1, members=full_view, topology="ring"), 11.0)
        checker.handle_event(process, round_finished(1), 12.0 + number)
        assert split.recovery_s == (6.0 if number == 3 else None)


def test_accuracy_averages_last_rounds_of_all_peers() -> None:
    checker, (process, other) = make_checker()
    for round, accuracy in enumerate((0.1, 0.8, 0.8, 0.8, 0.8, 0.8)):
        checker.handle_event(process, round_finished(round, test_accuracy=accuracy), round)
    checker.handle_event(other, round_finished(0, test_accuracy=0.6), 0.0)
    assert checker.accuracy == pytest.approx(0.7)


@pytest.mark.parametrize(
    ("common", "facts"),
    [
        ({"ann": 1.0, "ben": 1.0, "cem": 1.0}, ()),
        ({"ann": 1.0, "ben": 1.0, "cem": 1.0000001}, ("ben", "cem", "differ")),
        ({"ann": 1.0}, ("1 of 4",)),
        ({}, ("0 of 4",)),
    ],
)
def test_common_model_needs_two_or_more_identical_files(
    tmp_path: Path, common: dict[str, float], facts: tuple[str, ...]
) -> None:
    claim = ModelMetadata(common_model="model 3fa9c2, the same at 3 of 4 members")
    for name, weight in {**common, "dora": 2.0}.items():
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, weight)
        file = tmp_path / name / "models" / f"{name}.safetensors"
        write_model(file, model, claim if name in common else ModelMetadata())
    checker, _ = make_checker(4)
    checker.check_common_model(read_common_models(tmp_path), 60.0)
    assert checker.violations == ({"the common model is identical": 1} if facts else {})
    assert all(mentions(message, *facts) for message in checker.violation_messages)


def make_snapshots(
    memory_mb: float = 200.0, descriptors: int = 40, tasks: int = 20, growth: float = 1.0
) -> list[ResourceSnapshot]:
    """Return 90 s of snapshots in which every resource grows linearly by the factor `growth`."""
    samples = 46
    factors = [1.0 + (growth - 1.0) * index / (samples - 1) for index in range(samples)]
    return [
        ResourceSnapshot(2.0 * index, memory_mb * factor, int(descriptors * factor), int(tasks * factor))
        for index, factor in enumerate(factors)
    ]


def test_leak_detection_reports_growth_but_not_noise() -> None:
    assert list(find_leaks(make_snapshots())) == []
    assert list(find_leaks(make_snapshots(growth=1.05))) == []
    messages = list(find_leaks(make_snapshots(growth=2.0)))
    assert [text.split(" grew")[0] for text in messages] == ["memory use", "open file descriptors", "asyncio tasks"]
    assert list(find_leaks(make_snapshots(growth=2.0)[:20])) == []  # observed too briefly
    assert list(find_leaks([])) == []


# Command line


@pytest.mark.parametrize(
    ("faults", "facts"),
    [
        ("kill,flood", ("flood", "kill, replace, leave")),
        ("kill,link,loss", ("link, loss", "--hosts")),
    ],
)
def test_command_rejects_unavailable_faults(tmp_path: Path, faults: str, facts: tuple[str, ...]) -> None:
    result = CliRunner().invoke(app.app, ["bench", "chaos", "--faults", faults, "--out", str(tmp_path / "run")])
    assert isinstance(result.exception, UsageError)
    assert mentions(result.exception, *facts)
    assert not (tmp_path / "run" / "events.jsonl").exists()
