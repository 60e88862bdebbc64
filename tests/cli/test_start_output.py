"""Tests for the messages that `p2pfl start` prints while its peer waits for others."""

from io import StringIO

import pandas as pd
import pytest
from rich.console import Console

import p2pfl
from p2pfl.cli.peer.start_output import PeerPrinter, print_data_summary
from p2pfl.events import Listening, PeerGone, PeerJoined, RoundFinished, ShareRejected, Started, Told, Warned
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.network.discovery.mdns import NO_INTERFACE_WARNING
from p2pfl.recipe.from_settings import build_network_recipe
from tests.support.messages import line_mentions, mentions


def test_waiting_peer_reports_number_of_missing_peers() -> None:
    out = StringIO()
    printer = PeerPrinter(
        Console(file=out, width=200), "a", LearnerBuilder(), "lab", 1, "p2pfl start", encrypted=False, min_peers=3
    )
    printer.handle_event(Listening("a", "a", ("127.0.0.1:7470",), peer="me"))
    printer.handle_event(PeerJoined("1", "b", "b", peer="me"))
    printer.handle_event(PeerGone("1", "b", "left", peer="me"))
    printer.handle_event(PeerJoined("2", "c", "c", peer="me"))
    printer.handle_event(PeerJoined("2", "c", "c", peer="me"))
    printer.handle_event(PeerJoined("3", "d", "d", peer="me"))
    lines = out.getvalue().splitlines()
    assert line_mentions(out.getvalue(), "'lab'", "NOT ENCRYPTED", "127.0.0.1:7470", "3 peers")
    assert mentions(lines[-4], "found b", "1 more")
    assert mentions(lines[-3], "b", "left", "2 more")
    assert mentions(lines[-2], "found c", "1 more")
    assert mentions(lines[-1], "found d")
    assert not mentions(lines[-1], "more")


def test_join_instructions_are_printed_only_with_join_command() -> None:
    lines_by_case = {}
    for command in ("p2pfl start --data mine.csv", ""):
        out = StringIO()
        printer = PeerPrinter(Console(file=out, width=200), "a", LearnerBuilder(), "lab", 1, command, encrypted=True)
        printer.handle_event(Listening("a", "a", ("10.0.0.1:7470",), peer="me"))
        lines_by_case[command] = out.getvalue().splitlines()
    (waiting_line,) = lines_by_case[""]
    assert mentions(waiting_line, "'lab'", "10.0.0.1:7470", "2 peers")
    assert "NOT ENCRYPTED" not in waiting_line
    first, start = lines_by_case["p2pfl start --data mine.csv"]
    assert first == waiting_line
    assert mentions(start, "p2pfl start --data mine.csv")


def test_first_part_states_the_number_of_peers_that_its_command_asks_for() -> None:
    for command, expected in (("p2pfl start --min-peers 5", "5 peers"), ("", "2 peers")):
        out = StringIO()
        console = Console(file=out, width=200)
        printer = PeerPrinter(console, "a", LearnerBuilder(), "lab", 1, command, encrypted=True, added_min_peers=5)
        printer.handle_event(Listening("a", "a", ("10.0.0.1:7470",), peer="me"))
        assert out.getvalue().splitlines()[0].endswith(f"{expected}.")


def test_hints_follow_the_first_fruitless_wait() -> None:
    out = StringIO()
    printer = PeerPrinter(Console(file=out, width=200), "a", LearnerBuilder(), "lab", 1, "p2pfl start", encrypted=True)
    printer.handle_event(Listening("a", "a", ("10.0.0.1:7470",), peer="me"))
    printer.handle_event(Warned(peer="me", text=NO_INTERFACE_WARNING))
    hints = ("p2pfl network invite lab", "--peer 10.0.0.1:7470", "no network interface")
    assert not any(hint in out.getvalue() for hint in hints)
    for _ in range(2):
        printer.handle_event(Told(peer="me", text="waiting for 1 more peer.", is_waiting=True))
    assert [out.getvalue().count(hint) for hint in hints] == [1, 1, 1]


def test_advice_about_multicast_is_dropped_once_a_peer_is_found() -> None:
    out = StringIO()
    printer = PeerPrinter(Console(file=out, width=200), "a", LearnerBuilder(), "lab", 1, "p2pfl start", encrypted=True)
    printer.handle_event(Listening("a", "a", ("10.0.0.1:7470",), peer="me"))
    printer.handle_event(PeerJoined("1", "b", "b", peer="me"))
    printer.handle_event(Told(peer="me", text="waiting for 1 more peer.", is_waiting=True))
    assert "multicast" not in out.getvalue()
    assert "p2pfl network invite lab" in out.getvalue()


def test_missing_model_is_not_reported_for_peer_that_left() -> None:
    out = StringIO()
    printer = PeerPrinter(Console(file=out, width=200), "a", LearnerBuilder(), "lab", 1, "p2pfl start", encrypted=False)
    printer.handle_event(PeerJoined("1", "b", "b", peer="me"))
    printer.handle_event(PeerGone("1", "b", "left", peer="me"))
    printer.handle_event(ShareRejected(round=7, other="1", reason="missing", peer="me"))
    assert "no model" not in out.getvalue()
    printer.handle_event(PeerJoined("1", "b", "b", peer="me"))
    printer.handle_event(ShareRejected(round=8, other="1", reason="missing", peer="me"))
    assert mentions(out.getvalue().splitlines()[-1], "no model", "b", "round 9", "missing")


def test_peer_joining_after_last_round_reports_that_run_ended() -> None:
    out = StringIO()
    printer = PeerPrinter(Console(file=out, width=200), "a", LearnerBuilder(), "lab", 3, "p2pfl start", encrypted=False)
    printer.handle_event(Started(peer="me", settings={"rounds": 3}, round=3, members=("a", "b")))
    assert out.getvalue().count("\n") == 1
    assert mentions(out.getvalue(), "ended", "round 3")


def test_overlap_notice_explains_which_models_are_measured() -> None:
    lines_by_case = {}
    for overlap in (False, True):
        out = StringIO()
        printer = PeerPrinter(
            Console(file=out, width=200), "a", LearnerBuilder(), "lab", 3, "p2pfl start", encrypted=False
        )
        printer.handle_event(
            Started(peer="me", settings={"rounds": 3, "overlap": overlap}, round=0, members=("a", "b"))
        )
        lines_by_case[overlap] = out.getvalue().splitlines()
    assert len(lines_by_case[False]) == 1
    assert len(lines_by_case[True]) == 2
    assert mentions(lines_by_case[True][1], "overlap", "before averaging")


def test_burst_of_arrivals_is_counted_instead_of_listed() -> None:
    out = StringIO()
    printer = PeerPrinter(
        Console(file=out, width=200), "a", LearnerBuilder(), "lab", 1, "", encrypted=True, min_peers=128
    )
    for number in range(100):
        printer.handle_event(PeerJoined(str(number), f"p{number}", "", peer="me"))
    printer.handle_event(PeerJoined("late", "{late}", "", peer="me", time_s=5.0))
    lines = out.getvalue().splitlines()
    assert len(lines) == 13
    assert mentions(lines[-1], "found {late}", "88 other peers", "26 more")


def test_start_prints_epsilon_without_computing_it_on_the_event_loop(monkeypatch) -> None:
    model = "tests.support.live:small_model"
    settings = {"model": model, "noise": 2.0, "rounds": 3, "steps": 2, "batch_size": 4}
    builder = LearnerBuilder("tests.support.live:row_one", own_model=model)
    builder(build_network_recipe(settings))
    monkeypatch.delattr("p2pfl.privacy.differential.compute_epsilon")
    out = StringIO()
    printer = PeerPrinter(Console(file=out, width=200), "a", builder, "lab", 1, "p2pfl start", encrypted=True)
    printer.handle_event(Started(peer="a", settings=settings, round=0, members=("a", "b")))
    assert line_mentions(out.getvalue(), "differential privacy", "epsilon")


def summarize_patients(folder, *, verbose):
    """Return the output for a table with many notes, and the number of lines that it leaves."""
    rows = range(120)
    table = {
        "record_id": rows,
        "patient_id": [f"p{row // 3}" for row in rows],
        "age": [None if row == 7 else 20 + row % 50 for row in rows],
        "pulse": [-999 if row % 20 == 0 else 60 + row % 31 for row in rows],
        "weight": [f"{60 + row % 37}.5 kg" for row in rows],
        "ward": [(" north", "south", None)[row % 7 % 3] for row in rows],
        "ill": [("no", "yes")[row % 11 % 2] for row in rows],
    }
    pd.DataFrame(table).to_csv(file := folder / "patients.csv", index=False)
    builder = LearnerBuilder(str(file), options={"target": "ill"}, own_model="auto")
    out = StringIO()
    return out, print_data_summary(Console(file=out, width=80), builder, verbose=verbose)


@pytest.mark.slow
def test_summary_has_every_applied_fix_and_details_only_on_request(tmp_path) -> None:
    short = summarize_patients(tmp_path, verbose=False)[0].getvalue()
    assert len(short.splitlines()) == 4
    assert mentions(short, "'ill'", "record_id", "--group none", "-999", "empty cells")
    verbose = summarize_patients(tmp_path, verbose=True)[0].getvalue()
    for detail in ("--factor", "categorical"):
        assert detail in verbose
        assert detail not in short


@pytest.mark.slow
def test_long_run_of_many_peers_leaves_ten_lines_for_the_result(tmp_path) -> None:
    out, routine_lines = summarize_patients(tmp_path, verbose=False)
    printer = PeerPrinter(
        Console(file=out), "a", LearnerBuilder(), "lab", 15, "p2pfl start", encrypted=True, routine_lines=routine_lines
    )
    printer.handle_event(Listening("a", "a", ("10.0.0.1:7470",), peer="me"))
    for name in "bcdefgh":
        printer.handle_event(PeerJoined(name, name, name, peer="me"))
    settings = {"rounds": 200, "stop_after": 15}
    printer.handle_event(Started(peer="me", settings=settings, round=0, members=tuple("abcdefgh")))
    for round in range(200):
        printer.handle_event(RoundFinished(round, steps=1, neighbors=7, missing=0, peer="me", time_s=60.0 * round))
    lines = out.getvalue().splitlines()
    assert len(lines) == 9  # and one for the page
    assert lines[-1] == "round 2/200"

    printer.handle_event(PeerGone("b", "b", "left", peer="me"))
    printer.handle_event(PeerJoined("b", "b", "b", peer="me"))
    assert out.getvalue().splitlines()[9:] == ["b has left", "found b"]


@pytest.mark.slow
def test_python_peer_logs_no_details_of_its_table(tmp_path, caplog) -> None:
    table = pd.DataFrame({"weight": [f"{row}.5 kg" for row in range(60)], "ill": ["no", "yes"] * 30})
    table.to_csv(file := tmp_path / "rows.csv", index=False)
    assert p2pfl.load_data(file, target="ill").notes
    network = p2pfl.LocalNetwork()
    network.add("a", "logistic", file, target="ill")
    network.run(rounds=1)
    assert not caplog.messages
