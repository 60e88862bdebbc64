"""Tests for `p2pfl demo keyboard`: word suggestions and the live table with many peers."""

import importlib.util
import io
import json
from types import SimpleNamespace

import msgspec
import pytest
import torch
from rich.console import Console

from p2pfl.cli.demo.keyboard import load_word_predictors, measure_keyboards, print_suggestions, prompt_for_sentences
from p2pfl.cli.demo.run import Demo
from p2pfl.cli.output.live_table import LiveTable
from p2pfl.data.sources.load import load_data
from p2pfl.demo.scenarios import SCENARIOS
from p2pfl.errors import UsageError
from p2pfl.events import RoundFinished, ShareRejected, StateChanged
from p2pfl.learning.models.named import build_model
from p2pfl.live.processes import pool
from p2pfl.live.processes.messages import ChildResult, PeerSpec
from p2pfl.storage.models.model_files import save_model
from p2pfl.vectors.layout import module_layout
from tests.support import programs
from tests.support.messages import line_mentions

DATA = "chats:writers=2"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Return the run folder of a finished demo with one writer and untrained models."""
    path, data = tmp_path_factory.mktemp("run"), load_data(DATA)
    model = build_model("log-bilinear", data.input_shape, data.outputs)
    vector = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])
    metadata = msgspec.structs.replace(data.model_metadata("log-bilinear"), peer="writer-2")
    for kind in ("alone", "models"):
        (path / kind).mkdir()
        save_model(path / kind / "writer-2.safetensors", vector, module_layout(model), metadata)
    (path / "summary.json").write_text('{"members": [{"name": "writer-2", "holder": "writer 2"}]}', encoding="utf-8")
    return path


@pytest.mark.exhaustive
def test_suggestions_show_three_words_per_predictor(folder):
    console = Console(file=io.StringIO(), width=120)
    print_suggestions(console, "How are", load_word_predictors(folder, "writer-2"))
    header, how, are = console.file.getvalue().splitlines()
    assert header.split("  ")[0] == "after"
    assert all(title in header for title in ("word counts", "trained alone", "together"))
    assert how.startswith("How ")
    assert are.startswith("are ")
    assert are.count("you") == 3
    assert are.count(", ") == 6


@pytest.mark.exhaustive
def test_sentence_prompt_repeats_until_empty_line(folder, monkeypatch):
    entries = iter(["thank", ""])
    console = Console(file=io.StringIO(), width=120)
    monkeypatch.setattr(console, "input", lambda prompt: next(entries))
    prompt_for_sentences(folder, console)
    assert line_mentions(console.file.getvalue(), "keyboard", "writer 2")
    assert "thank " in console.file.getvalue()


@pytest.mark.exhaustive
def test_measure_keyboards_scores_counts_alone_and_together(folder):
    (member,) = measure_keyboards(folder, DATA, {"writer-2": "writer 2"})
    assert (member["name"], member["holder"]) == ("writer-2", "writer 2")
    assert member["alone"] == member["together"]
    assert 0 < member["counts"]["accuracy"] < 1


@pytest.mark.exhaustive
def test_keyboard_demo_reports_all_scores_for_each_writer(tmp_path):
    folder = tmp_path / "run"
    command = ("keyboard", "--peers", "6", "--rounds", "1", "--steps", "1", "--json", "--out", str(folder))
    result = programs.python("-m", "p2pfl.cli.app", "demo", *command, within_s=120)
    assert result.returncode == 0, result.stderr
    summary = json.loads(result.stdout)
    assert summary["encrypted"]
    assert [member["holder"] for member in summary["members"]] == [f"writer {number}" for number in range(1, 7)]
    assert all(set(member) >= {"counts", "alone", "together", "verdict"} for member in summary["members"])


def test_large_demo_trains_local_baseline_for_first_writer_only(tmp_path, monkeypatch):
    names, trained = [f"writer-{number}" for number in range(1, 31)], []

    def run_jobs(processes, jobs, max_parallel, on_progress):
        trained.extend((job.spec.name, job.pooled) for job in jobs)
        return [ChildResult(accuracy=0.2) for _ in jobs]

    monkeypatch.setattr(pool, "run_jobs", run_jobs)
    console, page = Console(file=io.StringIO()), SimpleNamespace(show_baseline_progress=lambda done, total: None)
    scenario = SCENARIOS["keyboard"].with_peers(30)
    demo = Demo({}, names, scenario.data, {}, tmp_path, console, False, (), page, scenario)
    specs = [PeerSpec(name=name, seat="0", network="home", data="", part=(1, 30), settings={}) for name in names]
    assert demo._train_baselines(None, specs) == ([], [])  # one writer's accuracy does not represent all
    assert trained == [("writer-1", False)]


def test_missing_dataset_error_names_package_to_install(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    SCENARIOS["hospital"].check_installed()
    with pytest.raises(UsageError, match="pip install chitchat-dataset"):
        SCENARIOS["keyboard"].check_installed()


def test_live_table_groups_peers_by_state_if_terminal_is_too_short():
    console = Console(file=io.StringIO(), width=100, height=24, force_terminal=True)
    names = [f"writer-{number}" for number in range(60)]
    with LiveTable(console, names, 10) as live_table:
        for name in names[:40]:
            live_table.handle_event(name, StateChanged(peer=name, state="training", round=2))
        for name, accuracy in zip(names[:2], (0.1, 0.3), strict=True):
            live_table.handle_event(
                name, RoundFinished(peer=name, round=2, steps=1, neighbors=1, missing=0, test_accuracy=accuracy)
            )
        console.file.truncate(0)
    output = console.file.getvalue()
    assert "writer-1" not in output
    assert all(value in output for value in ("40", "20", "2 to 3", "20.0 %", "10.0 %"))


def test_live_table_counts_missing_models_in_large_networks():
    console = Console(file=io.StringIO(), width=200)
    names = [f"writer-{number}" for number in range(20)]
    with LiveTable(console, names, 10) as live_table:
        for round in range(2):
            for name in names:
                if round == 0:
                    live_table.handle_event(
                        name, ShareRejected(peer=name, round=0, other="writer-0", reason="unreachable")
                    )
                live_table.handle_event(
                    name, RoundFinished(peer=name, round=round, steps=1, neighbors=1, missing=1 - round)
                )
    assert console.file.getvalue().splitlines() == ["round 1/10  20 models missing", "round 2/10"]
