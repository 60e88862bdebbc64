"""Tests that a run is reported as done only if its owners averaged into one model, and as incomplete otherwise."""

import asyncio
import json
from collections.abc import Container
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from rich.console import Console
from typer.testing import CliRunner

from p2pfl.cli.app import app
from p2pfl.cli.grid import runs as runs_command
from p2pfl.desk.scientist.trainings import describe_run
from p2pfl.errors import UsageError
from p2pfl.events import Finished, PeerGone, PeerJoined, RoundFinished, RunEvent, ShareReceived, ShareRejected
from p2pfl.graphs import named
from p2pfl.grid.messages.training import MAX_SPANS, AveragingHistory, ProposalStatus, State
from p2pfl.grid.node.requests import MAX_INLINE_BYTES
from p2pfl.grid.training import proposing, run_records
from p2pfl.grid.training.contributions import AveragingCounter
from p2pfl.grid.training.participation import describe_averaging, describe_participation, format_owner_count
from p2pfl.grid.training.run_records import OwnerReply, RunRecord, fetch_model, find_run
from p2pfl.telemetry.run_folder.outcome import Score
from tests.support.messages import naming
from tests.support.platforms import IS_WINDOWS
from tests.support.proposals import SCIENTIST, proposal


def owner_reply(
    name: str, sources: str | None, state: State = "done", *, rounds: int = 10, round: int | None = None, **last: int
) -> OwnerReply:
    """Return the reply of an owner that averaged with `sources` (one letter per owner) in every round.

    `last` maps each additional partner to the last round in which the owner averaged with it.
    """
    round = rounds if round is None else round
    ends = {**dict.fromkeys(sources or "", round - 1), **last}
    counts = {other: AveragingHistory(end + 1, ((0, end),), round - 1 - end) for other, end in ends.items()}
    averaged = None if sources is None else counts
    done = state == "done"
    status = ProposalStatus(
        state=state,
        round=round,
        rounds=rounds,
        averaged=averaged,
        metrics={"accuracy": 0.9} if done and name != "c" else {},
        model_bytes=int(done),
    )
    return OwnerReply(owner=name, name=name.upper(), dataset="scans", standing=status)


def make_run(*answers: OwnerReply, **settings: Any) -> RunRecord:
    proposed = proposal(**{"min_peers": 2, **settings})
    return RunRecord(
        id=proposed.request_id(SCIENTIST), network="home", scientist="sofia", proposal=proposed, answers=answers
    )


def ring(rounds: int) -> list[OwnerReply]:
    names = "abcdef"
    return [owner_reply(name, names[i - 1] + names[(i + 1) % 6], rounds=rounds) for i, name in enumerate(names)]


def mark_offline(answer: OwnerReply) -> OwnerReply:
    return msgspec.structs.replace(answer, unheard="the owner is offline")


ONE_WAY_REPLIES = (owner_reply("a", ""), owner_reply("b", "a"), owner_reply("c", "a"))
RUNS = {
    "complete graph": ("done", [owner_reply("a", "bc"), owner_reply("b", "ac"), owner_reply("c", "ab")]),
    "ring": ("done", ring(3)),
    "directed ring": ("done", [owner_reply("a", "b"), owner_reply("b", "c"), owner_reply("c", "a")]),
    "one left early": (
        "done",
        [owner_reply("a", "b", c=1), owner_reply("b", "a"), owner_reply("c", "ab", "failed", round=2)],
    ),
    "one went offline": (
        "done",
        [owner_reply("a", "b", c=1), owner_reply("b", "a"), mark_offline(owner_reply("c", "a", "running", round=2))],
    ),
    "one denied": ("done", [owner_reply("a", "b"), owner_reply("b", "a"), owner_reply("c", None, "denied", round=0)]),
    "one a round behind": ("done", [owner_reply("a", "b"), owner_reply("b", "a", "running", round=9)]),
    "outdated report": (
        "done",
        [owner_reply("a", "b"), mark_offline(owner_reply("b", "", "running", round=0)), owner_reply("c", "b")],
    ),
    "no counts": ("done", [owner_reply("a", None), owner_reply("b", None)]),
    "owner without counts reached": ("done", [owner_reply("a", "b"), owner_reply("b", None), owner_reply("c", "b")]),
    "owner without counts not reached": (
        "incomplete",
        [owner_reply("a", "c"), owner_reply("b", None), owner_reply("c", "a")],
    ),
    "last round missed": ("done", [owner_reply("a", "", b=8), owner_reply("b", "", a=8)]),
    "last round of two missed": ("done", [owner_reply("a", "", rounds=2, b=0), owner_reply("b", "", rounds=2, a=0)]),
    "offline and never averaged": (
        "incomplete",
        [
            owner_reply("a", "b"),
            mark_offline(owner_reply("b", "a", "running", round=9)),
            mark_offline(owner_reply("c", "", "running", round=9)),
        ],
    ),
    "offline and not a partner of the other": (
        "incomplete",
        [
            owner_reply("a", "b"),
            mark_offline(owner_reply("b", "a", "running", round=5)),
            mark_offline(owner_reply("c", "", "running", round=9)),
        ],
    ),
    "all isolated": ("incomplete", [owner_reply("a", ""), owner_reply("b", ""), owner_reply("c", "")]),
    "two groups": (
        "incomplete",
        [owner_reply("a", "b"), owner_reply("b", "a"), owner_reply("c", "d"), owner_reply("d", "c")],
    ),
    "one way only": ("incomplete", ONE_WAY_REPLIES),
    "split after two rounds": (
        "incomplete",
        [owner_reply("a", "b", c=1), owner_reply("b", "a", c=1), owner_reply("c", "", a=1, b=1)],
    ),
    "ring longer than the rounds": ("incomplete", ring(2)),
    "only partner failed immediately": ("incomplete", [owner_reply("a", ""), owner_reply("b", "", "failed", round=0)]),
    "trained in isolation and left": (
        "incomplete",
        [owner_reply("a", "b"), owner_reply("b", "a"), owner_reply("c", "", "failed", round=4)],
    ),
    "unknown partner": ("incomplete", [owner_reply("a", "z"), owner_reply("b", "z")]),
    "isolated and still training": (
        "running",
        [owner_reply("a", "b"), owner_reply("b", "a"), owner_reply("c", "", "running", round=1)],
    ),
}


@pytest.mark.parametrize("case", RUNS)
def test_run_state_follows_from_averaging_partners(case: str) -> None:
    state, answers = RUNS[case]
    assert make_run(*answers).state == state


def test_single_owner_and_pairwise_runs_need_no_direct_exchange() -> None:
    assert make_run(owner_reply("a", ""), min_peers=1).state == "done"
    assert make_run(owner_reply("a", ""), owner_reply("b", ""), min_peers=1).state == "incomplete"
    assert make_run(*ring(2), algorithm="pairwise").state == "done"


def test_counter_counts_only_shares_that_were_averaged() -> None:
    def share(other: str, round: int) -> RunEvent:
        return ShareReceived(peer="a", round=round, other=other, bytes=1)

    def round_finished(round: int, missing: int = 0) -> RunEvent:
        return RoundFinished(peer="a", round=round, steps=1, neighbors=2, missing=missing)

    counter = AveragingCounter({"b": AveragingHistory(1, ((0, 0),))})
    rejected = ShareRejected(peer="a", round=1, other="c", reason="absurd norm")
    for event in (
        *(share("b", 0), round_finished(0, 1)),  # repeated after a restart
        *(share("b", 1), share("c", 1), rejected, round_finished(1, 1)),
        *(share("c", 2), round_finished(2, 2)),  # a failed secure sum
        *(share("d", 2), Finished(peer="a", round=3, reason="rounds")),
        *(share("c", 3), Finished(peer="a", round=3, reason="stopped")),
    ):
        counter.handle_event(event)
    assert counter.averaged == {"b": AveragingHistory(2, ((0, 1),)), "d": AveragingHistory(1, ((2, 2),))}


@pytest.mark.parametrize(("reason", "partners"), [("exploded", {"c"}), ("second share", {"b", "c"})])
def test_received_model_counts_unless_it_is_left_out(reason: str, partners: set[str]) -> None:
    counter = AveragingCounter({})
    counter.handle_event(ShareReceived(peer="a", round=0, other="b", bytes=1))
    counter.handle_event(ShareRejected(peer="a", round=0, other="b", reason=reason))
    simulate_round(counter, 0, "c")
    assert set(counter.averaged) == partners


def reply_from_counter(name: str, counter: AveragingCounter, rounds: int) -> OwnerReply:
    answer = owner_reply(name, "", rounds=rounds)
    return msgspec.structs.replace(answer, standing=msgspec.structs.replace(answer.standing, averaged=counter.averaged))


def simulate_round(counter: AveragingCounter, round: int, sources: str, missing: str = "") -> None:
    for other in sources:
        counter.handle_event(ShareReceived(peer="", round=round, other=other, bytes=1))
    for other in missing:
        counter.handle_event(ShareRejected(peer="", round=round, other=other, reason="missing"))
    counter.handle_event(
        RoundFinished(peer="", round=round, steps=1, neighbors=len(sources + missing), missing=len(missing))
    )


@pytest.mark.parametrize("symptom", ["missing", "gone", "unlinked"])
@pytest.mark.parametrize(
    ("connected", "state"),
    [
        ({50}, "incomplete"),
        ({0, 99}, "incomplete"),
        (range(60), "incomplete"),
        (range(99), "done"),
        ({*range(10), *range(80, 100)}, "done"),
        (range(0, 100, 2), "done"),
    ],
)
def test_link_counts_as_broken_until_missed_rounds_are_made_up(
    connected: Container[int], state: str, symptom: str
) -> None:
    answers = []
    for name, other in ("ab", "ba"):
        counter = AveragingCounter({}, is_static=symptom == "unlinked")
        for round in range(100):
            if round in connected:
                simulate_round(counter, round, other)
                continue
            if symptom == "gone":
                counter.handle_event(PeerGone(peer=name, other=other, name=other, reason="dead"))
            simulate_round(counter, round, "", other if symptom == "missing" else "")
        answers.append(reply_from_counter(name, counter, 100))
    assert make_run(*answers).state == state


def test_partner_counts_as_missed_after_restart_until_it_connects() -> None:
    counter = AveragingCounter(dict.fromkeys("bc", AveragingHistory(1, ((0, 0),), 1)))
    counter.handle_event(PeerJoined(peer="a", other="b", name="b", seat=""))
    simulate_round(counter, 2, "")
    assert {other: count.missed for other, count in counter.averaged.items()} == {"b": 1, "c": 2}


@pytest.mark.slow
@pytest.mark.parametrize(("count", "rounds"), [(3, 5), (4, 5), (4, 10), (5, 3), (4, 200)])
def test_contributors_follow_order_of_random_matchings(count: int, rounds: int) -> None:
    names = "abcde"[:count]
    for seed in range(40 if rounds < 100 else 2):
        schedule = named.schedule("random-matching", count, seed)
        counters = {name: AveragingCounter({}) for name in names}
        contained = {name: {name} for name in names}
        for round in range(rounds):
            partner = {
                names[node]: names[other] for a, b in schedule.at(round).edges for node, other in ((a, b), (b, a))
            }
            contained = {name: contained[name] | contained[partner.get(name, name)] for name in names}
            for name, counter in counters.items():
                simulate_round(counter, round, partner.get(name, ""))
        record = make_run(*(reply_from_counter(name, counter, rounds) for name, counter in counters.items()))
        assert {name: record.contributions.contributors(name) for name in names} == contained
        assert (record.state == "done") == (set(names) in contained.values())


def test_completeness_depends_on_owner_of_downloaded_model() -> None:
    chain = make_run(
        owner_reply("a", "b", rounds=1), owner_reply("b", "ac", rounds=1), owner_reply("c", "b", rounds=1)
    ).contributions
    assert [chain.is_complete(2, source) for source in (None, "b", "a")] == [True, True, False]


def test_status_with_max_partners_fits_inline_response() -> None:
    averaged = {
        f"{index:026}": AveragingHistory(60_000, ((60_000, 60_000),) * MAX_SPANS, 60_000) for index in range(255)
    }
    status = ProposalStatus(state="done", members=("n" * 32,) * 256, averaged=averaged)
    assert len(msgspec.msgpack.encode(status)) < MAX_INLINE_BYTES


def test_stored_record_without_counts_loads_as_done_with_note() -> None:
    stored = msgspec.to_builtins(make_run(owner_reply("a", ""), owner_reply("b", "")))
    for answer in stored["answers"]:
        del answer["standing"]["averaged"]
    loaded = msgspec.json.decode(json.dumps(stored), type=RunRecord)
    assert (loaded.state, format_owner_count(loaded)) == ("done", "2 of 2")
    assert "no record" in describe_averaging(loaded, loaded.answers[0])


class FakeNode:
    """A fake scientist's node, for which every owner except those in `refusing` returns its model."""

    def __init__(self, refusing: str = "") -> None:
        self._refusing = refusing

    async def ask(self, peer: str, request: object, timeout_s: float) -> bytes:
        if peer in self._refusing:
            raise UsageError("the owner is offline")
        return b"model"


@pytest.mark.parametrize(("refusing", "source", "count"), [("", "b", "2 of 3"), ("bc", "a", "1 of 3")])
def test_best_available_model_is_fetched_and_described(
    monkeypatch: pytest.MonkeyPatch, refusing: str, source: str, count: str
) -> None:
    monkeypatch.setattr("p2pfl.safe_graph.graph.SafeGraph.of_json", lambda graph: None)
    monkeypatch.setattr("p2pfl.learning.models.graph_files.join_weights", lambda *files: None)
    monkeypatch.setattr("p2pfl.storage.models.model_files.read_model_metadata", lambda path: None)
    monkeypatch.setattr("p2pfl.learning.models.graph_files.write_model", lambda path, *parts: path.touch())
    record = make_run(*ONE_WAY_REPLIES)
    record.save()
    asyncio.run(fetch_model(cast(Any, FakeNode(refusing)), record))
    assert (find_run(record.id).model_owner, format_owner_count(record)) == (source, count)
    assert f"from {source.upper()}" in describe_participation(record)


class OfflineSession:
    node = SimpleNamespace(network="home", name="sofia")

    def run_coroutine(self, work: Any) -> Any:
        return work()

    def __enter__(self) -> "OfflineSession":
        return self

    def __exit__(self, *error: object) -> None:
        pass


@pytest.fixture
def incomplete_run(monkeypatch: pytest.MonkeyPatch) -> proposing.ProposedRun:
    """A stored incomplete run with a downloaded model, whose owners always return the same status."""
    record = make_run(*ONE_WAY_REPLIES)
    record.save()
    record.model_path.touch()
    session = OfflineSession()
    monkeypatch.setattr(proposing, "refresh_run", lambda node, record: record)
    monkeypatch.setattr(proposing, "fetch_model", lambda node, record: record.model_path)
    monkeypatch.setattr(runs_command, "connect_as_proposer", lambda *where: session)
    return proposing.ProposedRun(cast(Any, session), record)


def test_wait_raises_for_incomplete_run_and_reports_partners(incomplete_run: proposing.ProposedRun) -> None:
    with pytest.raises(
        UsageError, match=naming("incomplete", "A did not average", "any other owner", "no contribution from B, C")
    ):
        incomplete_run.wait()
    assert incomplete_run.averaged_with == {"A": {}, "B": {"A": 10}, "C": {"A": 10}}
    assert incomplete_run.metric_owners == {"accuracy": 2}


def test_wait_includes_owner_who_finishes_after_the_others(monkeypatch):
    first, last = owner_reply("a", "bc"), owner_reply("c", "ab")
    early = make_run(first, owner_reply("b", "ac", "running", round=9), last)
    assert early.state == "done"
    records = iter([early, early, make_run(first, owner_reply("b", "ac"), last)])
    monkeypatch.setattr(proposing, "_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(proposing, "refresh_run", lambda node, record: next(records))
    run = proposing.ProposedRun(OfflineSession(), early).wait()
    assert repr(run).count("scans: done") == 3


def test_wait_ends_although_one_owner_never_finishes(monkeypatch):
    record = make_run(owner_reply("a", "bc"), owner_reply("b", "ac", "running", round=9), owner_reply("c", "ab"))
    monkeypatch.setattr(proposing, "_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(proposing, "_LAST_REPORTS_TIMEOUT_S", 0.01)
    monkeypatch.setattr(proposing, "refresh_run", lambda node, _: record)
    assert proposing.ProposedRun(OfflineSession(), record).wait().state == "done"


@pytest.mark.parametrize("flags", [(), ("--wait",)])
def test_runs_show_exits_with_status_3_for_incomplete_run(
    incomplete_run: proposing.ProposedRun, flags: tuple[str, ...]
) -> None:
    text_result = CliRunner().invoke(app, ["runs", "show", incomplete_run.id, *flags])
    assert text_result.exit_code == 3
    assert all(
        part in text_result.stdout for part in ("incomplete", "mean over 2 of 3 owners", "with A in 10 of 10 rounds")
    )
    assert "trained by" not in text_result.stdout
    json_result = CliRunner().invoke(app, ["runs", "show", incomplete_run.id, "--json", *flags])
    report = json.loads(json_result.stdout)
    assert (json_result.exit_code, report["state"], report["model_contributors"]) == (3, "incomplete", ["a", "b"])
    assert [entry["averaged_with"] for entry in report["owners"]] == [{}, {"A": 10}, {"A": 10}]


def test_run_list_shows_the_noise_beside_the_scores(monkeypatch: pytest.MonkeyPatch) -> None:
    make_run(*ONE_WAY_REPLIES).save()
    scores = {"mae": 189_000, "trivial_mae": 315_000, "noise": 50_000}
    monkeypatch.setattr(run_records, "pool_scores", lambda _: {name: Score(value) for name, value in scores.items()})
    words = CliRunner().invoke(app, ["runs"]).stdout.split()
    assert words.index("189000") < words.index("315000") < words.index("±") == words.index("100000") - 1


def test_run_list_and_console_mark_run_as_incomplete(incomplete_run: proposing.ProposedRun) -> None:
    listing = CliRunner().invoke(app, ["runs"]).stdout
    assert all(part in listing for part in ("incomplete", "2 of 3", "2 owners"))
    description = describe_run(run_records.find_run(incomplete_run.id))
    assert (description["state"], description["over"]) == ("incomplete", True)
    assert description["brief"].startswith("Incomplete")
    assert "2 of 3" in description["accuracy_source"]
    assert "no contribution from C" in description["owners"][1]["averaging"]


def test_answer_command_escapes_control_characters_in_owner_name() -> None:
    status = ProposalStatus(state="waiting", question="why?")
    record = make_run(*(OwnerReply(owner=name, name=f"{name}\tx", dataset="scans", standing=status) for name in "ab"))
    console = Console(record=True)
    runs_command.print_run(console, record, json=False)
    quoted = '"a$([char]::ConvertFromUtf32(9))x"' if IS_WINDOWS else r"$'a\x09x'"
    assert f"--owner {quoted}" in console.export_text()
