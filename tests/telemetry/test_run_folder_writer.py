"""Tests for writing and reading a run folder. A write error must never stop the run."""

import csv
import math
import sys
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.analysis.loading.interface import members, peers_of
from p2pfl.cli import app
from p2pfl.errors import DataError, RecipeError
from p2pfl.events import (
    Finished,
    Listening,
    Refusal,
    RoundFinished,
    RunEvent,
    ShareReceived,
    ShareRejected,
    ShareSent,
    Started,
    Warned,
)
from p2pfl.live.local import LocalNetwork
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.storage.files.rotation import Rotation
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.storage.models.model_files import ModelMetadata, save_model
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.writer import RunFolderSink, tee
from p2pfl.vectors.layout import module_layout
from tests.support.full_disk import file_size_limit
from tests.support.messages import mentions, naming
from tests.support.platforms import needs_resource_limits

COLUMNS = (
    "round,step,peer,steps,wall_time_s,simulated_time_s,train_loss,test_loss,test_accuracy,consensus_distance,"
    "neighbor_distance,neighbors,bytes_sent,bytes_received,train_s,wait_s,mix_s"
)


def listening(peer: str, name: str) -> Listening:
    return Listening(peer=peer, name=name, seat=name, addresses=("127.0.0.1:7470",))


def finished(peer: str, round: int, **fields: object) -> RoundFinished:
    return msgspec.structs.replace(
        RoundFinished(peer=peer, round=round, steps=10, neighbors=2, missing=0, bytes_sent=100, bytes_received=90),
        **fields,
    )


STARTED = Started(peer="a", settings={"topology": "ring", "rounds": 2, "lr": 0.5}, round=0, members=("alice", "bob"))
SHARE_EVENTS = ((ShareSent, "a", "b"), (ShareReceived, "b", "a"))  # the sender's and the receiver's event
EVENTS: tuple[RunEvent, ...] = (
    listening("a", "alice"),
    listening("b", "bob"),
    STARTED,
    ShareSent(peer="a", round=0, other="b", bytes=50),
    ShareReceived(peer="b", round=0, other="a", bytes=50),
    ShareRejected(peer="b", round=0, other="c", reason="late"),
    finished("a", 0, test_accuracy=0.5, metrics={"mae": 1.25}),
    finished("b", 0, train_loss=0.123456789, metrics={"mae": 2.5}),
    finished("a", 1, metrics={"mae": 1.0}),
    Finished(peer="a", round=1, reason="rounds"),
)


def test_rotated_event_files_repeat_start_events(tmp_path: Path) -> None:
    files = RunFolderSink(tmp_path, pytest.fail, Rotation(max_bytes=1500, backup_count=2))
    files.open()
    for event in (listening("a", "alice"), STARTED, *(finished("a", round) for round in range(40))):
        files(event)
    files.close()
    assert sorted(path.name for path in tmp_path.glob("events*")) == [
        "events.jsonl",
        "events.jsonl.1",
        "events.jsonl.2",
    ]
    run = p2pfl.load_run(tmp_path)
    rounds = [event.round for event in run.events if isinstance(event, RoundFinished)]
    assert rounds == list(range(rounds[0], 40))
    assert isinstance(run.events[1], Started)
    assert members(run) == ("alice", "bob")
    assert len(run.metrics) == 40


@pytest.mark.fault(56)
def test_rounds_repeated_after_resume_appear_once(tmp_path: Path) -> None:
    start_events = (listening("a", "alice"), listening("b", "bob"), STARTED)
    write_run(
        tmp_path, *start_events, *(finished("a", round) for round in range(3)), finished("b", 2, metrics={"mae": 1.0})
    )
    write_run(tmp_path, *start_events, ShareSent(peer="a", round=2, other="b", bytes=5), finished("a", 2, steps=7))
    # rejoined late, skipping 3
    write_run(tmp_path, *start_events, ShareSent(peer="a", round=2, other="b", bytes=5), finished("a", 4))
    run = p2pfl.load_run(tmp_path)
    rows = run.metrics[["round", "peer", "step"]].itertuples(index=False, name=None)
    assert list(rows) == [(0, "alice", 10), (1, "alice", 20), (2, "bob", 10), (2, "alice", 27), (4, "alice", 37)]
    assert list(run.edges["round"]) == [2]


def test_overlap_records_both_last_round_shares_once(tmp_path: Path) -> None:
    start_events = (listening("a", "alice"), msgspec.structs.replace(STARTED, settings={"rounds": 2, "overlap": True}))
    sent, received = (kind(peer=peer, round=0, other=other, bytes=5) for kind, peer, other in SHARE_EVENTS)
    last = [msgspec.structs.replace(event, round=1) for event in (sent, received)]
    write_run(tmp_path, *start_events, sent, received, sent, *last, last[0])
    write_run(tmp_path, *start_events, *last, *last)  # resumes and repeats the last round
    assert list(p2pfl.load_run(tmp_path).edges["round"]) == [0, 1, 1]


def write_run(folder: Path, *events: RunEvent) -> RunFolderSink:
    """Write events to a run folder and return the closed sink. Any warning fails the test."""
    files = RunFolderSink(folder, pytest.fail)
    files.open()
    for event in events:
        files(event)
    files.close()
    return files


# Writing


def test_metrics_csv_has_standard_then_custom_columns(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    assert (tmp_path / "metrics.csv").read_bytes().decode().split("\r\n") == [
        f"{COLUMNS},mae",
        "0,10,alice,10,0,,,,0.5,,,2,100,90,0,0,0,1.25",
        "0,10,bob,10,0,,0.123457,,,,,2,100,90,0,0,0,2.5",
        "1,20,alice,10,0,,,,,,,2,100,90,0,0,0,1",
        "",
    ]


@pytest.mark.fault(56)
def test_events_are_flushed_immediately(tmp_path: Path) -> None:
    files = RunFolderSink(tmp_path, pytest.fail)
    files.open()
    for event in EVENTS[:7]:  # up to the end of alice's first round
        files(event)
    rows = (tmp_path / "metrics.csv").read_text(encoding="utf-8").splitlines()
    assert rows[1:] == ["0,10,alice,10,0,,,,0.5,,,2,100,90,0,0,0,1.25"]
    assert (tmp_path / "edges.csv").read_text(encoding="utf-8") == "round,from,to,bytes\n0,alice,bob,50\n"
    assert p2pfl.load_run(tmp_path).events == EVENTS[:7]
    files.close()


def test_share_reported_by_both_peers_is_one_edge(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    assert (tmp_path / "edges.csv").read_bytes() == b"round,from,to,bytes\r\n0,alice,bob,50\r\n"


def test_events_and_recipe_round_trip(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    run = p2pfl.load_run(tmp_path)
    assert run.events == EVENTS
    assert run.recipe.network == build_network_recipe(STARTED.settings)
    assert run.recipe.lr == 0.5


def test_sink_totals_failures_and_bytes(tmp_path: Path) -> None:
    files = write_run(tmp_path, *EVENTS)
    assert files.failures == {"late": 1}
    assert (files.bytes_sent, files.bytes_received) == (300, 270)
    assert files.last_rounds["a"].round == 1


def test_bytes_sent_after_last_round_are_counted(tmp_path: Path) -> None:
    files = write_run(tmp_path, *EVENTS, ShareSent(peer="a", round=1, other="b", bytes=50))
    assert files.bytes_sent == 350


def test_partition_and_summary_round_trip(tmp_path: Path) -> None:
    files = write_run(tmp_path, *EVENTS)
    RunFolder(files.folder).write_partition([("alice", "cat", 3), ("alice", "dog, wet", 0)])
    RunFolder(files.folder).write_summary({"peers": 2, "accuracy": None})
    run = p2pfl.load_run(tmp_path)
    assert run.partition.to_dict("records") == [
        {"peer": "alice", "label": "cat", "count": 3},
        {"peer": "alice", "label": "dog, wet", "count": 0},
    ]
    assert run.summary == {"peers": 2, "accuracy": None}


def test_duplicate_peer_names_get_id_suffix(tmp_path: Path) -> None:
    twins = (
        listening("aaaaa", "alice"),
        listening("bbbbb", "alice"),
        STARTED,
        finished("aaaaa", 0),
        finished("bbbbb", 0),
    )
    write_run(tmp_path, *twins)
    assert list(p2pfl.load_run(tmp_path).metrics["peer"]) == ["alice-aaaa", "alice-bbbb"]


def test_resumed_run_appends_to_same_files(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    write_run(tmp_path, listening("a", "alice"), finished("a", 2, metrics={"mae": 1.0}))
    with (tmp_path / "metrics.csv").open(newline="") as file:
        assert [(row["round"], row["peer"]) for row in csv.DictReader(file)][-1] == ("2", "alice")
    assert len(p2pfl.load_run(tmp_path).events) == len(EVENTS) + 2


def test_run_that_never_starts_leaves_no_files(tmp_path: Path) -> None:
    write_run(tmp_path, listening("a", "alice"), Warned(peer="a", text="nobody here"))
    assert list(tmp_path.iterdir()) == []


def test_refusal_flood_is_sampled_with_counts(tmp_path: Path) -> None:
    flood = (Refusal(peer="a", what="connection", reason="no TLS", remote=f"10.0.0.9:{n}") for n in range(1000))
    write_run(tmp_path, STARTED, *flood)
    events = p2pfl.load_run(tmp_path).events
    assert [event.times for event in events if isinstance(event, Refusal)] == [1, 10, 100, 1000]


def test_resumed_run_that_never_starts_keeps_files(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    write_run(tmp_path, listening("a", "alice"))
    assert len(p2pfl.load_run(tmp_path).events) == len(EVENTS) + 1


def test_resumed_run_that_never_starts_keeps_files_after_rotation(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    (tmp_path / "events.jsonl").rename(tmp_path / "events.jsonl.1")
    write_run(tmp_path, listening("a", "alice"))
    assert len(p2pfl.load_run(tmp_path).metrics) == 3


def test_tee_forwards_event_to_all_sinks() -> None:
    seen: list[tuple[str, RunEvent]] = []
    tee(lambda event: seen.append(("one", event)), lambda event: seen.append(("two", event)))(STARTED)
    assert seen == [("one", STARTED), ("two", STARTED)]


# Reading


def test_nan_and_infinite_metrics_round_trip(tmp_path: Path) -> None:
    metrics = {"mae": math.nan, "worst": math.inf, "best": -math.inf, "mean": 1.5}
    write_run(tmp_path, STARTED, finished("a", 0, test_loss=math.inf, train_loss=math.nan, metrics=metrics))
    run = p2pfl.load_run(tmp_path)
    event = run.events[-1]
    assert isinstance(event, RoundFinished)
    assert math.isnan(event.metrics.pop("mae"))
    assert event.metrics == {"worst": math.inf, "best": -math.inf, "mean": 1.5}
    assert (event.test_loss, event.train_loss) == (math.inf, None)
    row = run.metrics.iloc[0]
    assert (row["worst"], row["best"], row["mean"], row["test_loss"]) == (math.inf, -math.inf, 1.5, math.inf)
    assert math.isnan(row["mae"])


def test_null_and_nan_metrics_from_earlier_release_are_read(tmp_path: Path) -> None:
    write_run(tmp_path, STARTED, finished("a", 0, metrics={"mae": 1.5}), finished("a", 1, metrics={"mae": 2.5}))
    events, table = tmp_path / "events.jsonl", tmp_path / "metrics.csv"
    events.write_text(events.read_text(encoding="utf-8").replace("1.5", "null"), encoding="utf-8")
    table.write_text(table.read_text(encoding="utf-8").replace("1.5", "nan"), encoding="utf-8")
    run = p2pfl.load_run(tmp_path)
    event = run.events[1]
    assert isinstance(event, RoundFinished)
    assert math.isnan(event.metrics["mae"])
    assert run.metrics["mae"].sum() == 2.5


def test_resume_truncates_partial_last_line(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS[:-1])
    for name in ("events.jsonl", "metrics.csv", "edges.csv"):
        with (tmp_path / name).open("ab") as file:
            file.write(b'{"event":"Fini')
    write_run(tmp_path, EVENTS[-1])
    run = p2pfl.load_run(tmp_path)
    assert run.events == EVENTS
    assert (len(run.metrics), len(run.edges)) == (3, 1)


def test_event_after_partial_line_from_earlier_release_is_read(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    file = tmp_path / "events.jsonl"
    file.write_bytes(b'{"event":"Fini' + file.read_bytes())
    assert p2pfl.load_run(tmp_path).events == EVENTS


def test_unusual_peer_names_round_trip(tmp_path: Path) -> None:
    names = ["7", "nan", "None", "a,b", 'the "one"', "ünï"]
    events: list[RunEvent] = [STARTED]
    for number, name in enumerate(names):
        events += [listening(str(number), name), finished(str(number), 0)]
    write_run(tmp_path, *events)
    metrics = p2pfl.load_run(tmp_path).metrics
    assert list(metrics["peer"]) == names
    assert metrics["train_loss"].isna().all()


def test_folder_without_run_raises_data_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=naming("not a run folder", "events.jsonl")):
        p2pfl.load_run(tmp_path)


def test_missing_file_raises_data_error(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    with pytest.raises(DataError, match=r"cannot read partition\.csv .*: No such file"):
        p2pfl.load_run(tmp_path).partition  # noqa: B018


def test_killed_run_has_empty_summary_and_can_be_analyzed(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS[:-1])
    run = p2pfl.load_run(tmp_path)
    assert run.summary == {}
    assert members(run) == ("alice", "bob")
    assert peers_of(run) == 2


@pytest.mark.parametrize("part", ["summary", "recipe", "metrics", "events"])
def test_corrupt_file_error_names_file(tmp_path: Path, part: str) -> None:
    files = write_run(tmp_path, *EVENTS)
    RunFolder(files.folder).write_summary({})
    suffix = {"summary": ".json", "recipe": ".toml", "metrics": ".csv", "events": ".jsonl"}[part]
    (tmp_path / f"{part}{suffix}").write_text("" if part == "metrics" else "{[\n")
    with pytest.raises(DataError, match=f"{part}{suffix} is (empty or )?corrupt"):
        getattr(p2pfl.load_run(tmp_path), part)


def test_recipe_with_unknown_setting_raises_recipe_error(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    (tmp_path / "recipe.toml").write_text("invented_later = 1\n")
    with pytest.raises(RecipeError, match="invented_later"):
        p2pfl.load_run(tmp_path).recipe  # noqa: B018


def test_partial_last_event_is_ignored(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    file = tmp_path / "events.jsonl"
    file.write_bytes(file.read_bytes()[:-10])
    assert p2pfl.load_run(tmp_path).events == EVENTS[:-1]


def test_run_loads_model_by_peer_name(tmp_path: Path) -> None:
    write_run(tmp_path, *EVENTS)
    model = nn.Sequential(nn.Flatten(), nn.Linear(3, 2))
    vector = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])
    metadata = ModelMetadata(model="logistic", input_shape=(3,), outputs=2)
    save_model(tmp_path / "models" / "bob.safetensors", vector, module_layout(model), metadata)
    run = p2pfl.load_run(tmp_path)
    assert run.peers == ("bob",)
    assert torch.equal(run.model("bob")(torch.ones(1, 3)), model(torch.ones(1, 3)))


# Disk errors


def write_with_size_limit(folder: Path, size: int) -> tuple[RunFolderSink, list[str]]:
    """Write a long run with each file limited to `size` bytes, and return the sink and its warnings."""
    warnings: list[str] = []
    files = RunFolderSink(folder, warnings.append)
    with file_size_limit(size):
        files.open()
        for event in EVENTS[:3]:
            files(event)
        for round in range(400):
            files(finished("a", round))
        files.close()
    return files, warnings


@pytest.mark.parametrize("size", [0, 100, 5000, 9000])
@needs_resource_limits
def test_full_disk_drops_last_lines_and_leaves_no_partial_line(tmp_path: Path, size: int) -> None:
    files, warnings = write_with_size_limit(tmp_path, size)
    assert len(warnings) == 2
    assert mentions(warnings[0], tmp_path, "cannot write", "run continues")
    assert mentions(warnings[1], tmp_path, "last lines", "[Errno 27]")
    assert files.bytes_sent == 400 * 100
    assert files.last_rounds["a"].round == 399
    for path in tmp_path.iterdir():
        assert path.stat().st_size <= size
        assert path.read_bytes()[-1:] in (b"", b"\n")


@needs_resource_limits
def test_writing_resumes_without_gap_when_space_is_freed(tmp_path: Path) -> None:
    warnings: list[str] = []
    files = RunFolderSink(tmp_path / "full", warnings.append)
    files.open()
    for event in EVENTS[:3]:
        files(event)
    with file_size_limit(1000):
        for round in range(50):
            files(finished("a", round))
    assert len(warnings) == 1
    files(finished("a", 50))
    (message,) = warnings[1:]
    assert mentions(message, tmp_path / "full", "No lines were lost")
    files.close()
    write_run(tmp_path / "roomy", *EVENTS[:3], *(finished("a", round) for round in range(51)))
    for name in ("events.jsonl", "metrics.csv", "edges.csv", "recipe.toml"):
        assert (tmp_path / "full" / name).read_bytes() == (tmp_path / "roomy" / name).read_bytes()


def test_folder_creation_is_retried(tmp_path: Path) -> None:
    warnings: list[str] = []
    (tmp_path / "runs").touch()  # a file blocks the folder's path
    files = RunFolderSink(tmp_path / "runs" / "one", warnings.append)
    with pytest.raises(OSError, match="runs"):
        files.open()
    files(EVENTS[0])
    (tmp_path / "runs").unlink()
    for event in EVENTS[1:]:
        files(event)
    files.close()
    (message,) = warnings
    assert mentions(message, tmp_path / "runs" / "one", "No lines were lost")
    assert p2pfl.load_run(tmp_path / "runs" / "one").events == EVENTS


@pytest.mark.slow
@needs_resource_limits
def test_sufficient_disk_space_causes_no_warning(tmp_path: Path) -> None:
    assert write_with_size_limit(tmp_path, 1 << 20)[1] == []


def test_unwritable_folder_raises_os_error_but_events_are_counted(tmp_path: Path) -> None:
    (tmp_path / "metrics.csv").mkdir()
    files = RunFolderSink(tmp_path, pytest.fail)
    with pytest.raises(OSError, match=r"metrics\.csv"):
        files.open()
    for event in EVENTS:
        files(event)
    files.close()
    assert files.bytes_sent == 300


@pytest.mark.exhaustive
@needs_resource_limits
def test_network_continues_when_disk_is_full(tmp_path: Path) -> None:
    warnings: list[str] = []
    rounds = 5

    def sink(event: RunEvent) -> None:
        if isinstance(event, Warned):
            warnings.append(event.text)
        elif isinstance(event, Started) and not full:  # a peer must save its identity in order to start
            full.append(disk.enter_context(file_size_limit(60)))

    full: list[None] = []
    network = LocalNetwork(topology="ring", steps=1, sinks=(sink,))
    with ExitStack() as disk:
        for name in ("alice", "bob"):
            samples = (torch.ones(4, 2), torch.zeros(4, dtype=torch.int64))
            network.add(name, nn.Linear(2, 2), samples, samples, out=tmp_path, device="cpu")
        results = network.run(rounds)
    assert [len(result.history) for result in results.values()] == [rounds, rounds]
    assert any(mentions(text, "checkpoint", "round", "Training continues") for text in warnings)
    assert sum(mentions(text, "cannot save the model in", tmp_path) for text in warnings) == 2
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []  # no partially written file


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc as an unwritable folder")
def test_demo_and_start_finish_with_error_in_unwritable_folder(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    small = ("--rounds", "1", "--steps", "1", "--out", "/proc/1")
    create_network("home")
    monkeypatch.setenv("COLUMNS", "400")
    single_peer = ("--name", "ann", "--min-peers", "1", "--interface", "127.0.0.1", "--device", "cpu")
    for command, terms in (
        (("demo", "--peers", "2", "--no-baselines", *small), ("not be saved", "/proc/1/models", "above")),
        (("start", *single_peer, *small), ("model", "cannot save", "/proc/1/models")),
    ):
        monkeypatch.setattr(sys, "argv", ["p2pfl", *command])
        with pytest.raises(SystemExit) as exit_info:
            app.main()
        assert exit_info.value.code == 2
        out, err = capsys.readouterr()
        assert err.startswith("p2pfl: ")
        assert mentions(err, *terms)
        assert err.count("\n") == 1
        assert "The run continues" in out
        assert "accuracy" in out
        assert "/proc/1/models/" not in out.partition("accuracy")[2]  # no model file is reported
