"""Tests for `p2pfl algorithm list` and `p2pfl algorithm show`, as text and as JSON."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pfl.recipe.catalog import build_catalog
from p2pfl.recipe.presets import PRESETS
from tests.support.commands import run_command
from tests.support.messages import mentions
from tests.support.shell import split_command

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `p2pfl …` in-process with 100 columns, giving (status, stdout, stderr)."""
    monkeypatch.setenv("COLUMNS", "100")

    def run(*arguments: str) -> tuple[int, str, str]:
        return run_command(monkeypatch, capsys, *arguments)

    return run


@pytest.mark.slow
def test_list_shows_all_components_within_100_columns(run: Run) -> None:
    status, out, _ = run("algorithm", "list")
    assert status == 0
    assert max(map(len, out.splitlines())) <= 100
    text = " ".join(out.split())
    for entry in build_catalog():
        assert f"{entry.name} " in text
    assert mentions(text, "requires: mixing weights", "reliable links", "Nedić, Olshevsky and Shi 2017")
    assert "--preset" in text


def test_list_as_json_groups_components_by_kind(run: Run) -> None:
    catalog = json.loads(run("algorithm", "list", "--json")[1])
    assert {"gossip", "d2"} <= {entry["name"] for entry in catalog["algorithms"]}
    assert "quantize" in {entry["name"] for entry in catalog["compressors"]}
    assert "median" in {entry["name"] for entry in catalog["rules"]}
    assert "alie" in {entry["name"] for entry in catalog["attacks"]}
    assert catalog["presets"].keys() == PRESETS.keys()


def test_show_prints_options_costs_source_and_example(run: Run) -> None:
    text = " ".join(run("algorithm", "show", "choco:gamma=.1")[1].split())
    assert text.startswith("choco: ")
    assert mentions(text, "compressed model differences")
    assert "options gamma=0.3" in text
    assert mentions(text, "1×", "each neighbor")
    assert "ICML 2019, algorithm 2" in text
    assert "--algorithm choco --compressor top-k:fraction=.1" in text


def test_show_prints_attack_requirements_and_source(run: Run) -> None:
    text = " ".join(run("algorithm", "show", "alie")[1].split())
    assert mentions(text, "deviations=1.5", "simulation", "--ATTACK-THE-NETWORK", "Byzantine")
    assert mentions(text, "all models", "source Baruch")
    assert text.endswith("--attack alie")
    assert "source" not in run("algorithm", "show", "replay")[1]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "setting"), [("relay", "algorithm"), ("sign-flip", "attack")])
def test_example_command_runs(run: Run, tmp_path: Path, name: str, setting: str) -> None:
    command = json.loads(run("algorithm", "show", name, "--json")[1])["example"]
    status, _, err = run(*split_command(command)[1:], "--rounds", "2", "--out", str(tmp_path / "run"), "--json")
    assert status == 0, err
    assert f'{setting} = "{name}"' in (tmp_path / "run" / "recipe.toml").read_text(encoding="utf-8")


def test_preset_is_shown_as_flags(run: Run) -> None:
    assert "p2pfl simulate --algorithm" in run("algorithm", "show", "thin")[1]


def test_unknown_name_error_suggests_closest_match(run: Run) -> None:
    status, _, err = run("algorithm", "show", "gradient-traking")
    assert status == 2
    assert mentions(err, "'gradient-traking'", "'gradient-tracking'")


@pytest.mark.slow
def test_show_describes_custom_algorithm_function(run, tmp_path):
    (tmp_path / "mine.py").write_text(
        "import p2pfl\n\n\n"
        "def twice(beta=0.5):\n"
        '    """Average and remember a model."""\n'
        "    return p2pfl.Algorithm(\n"
        '        "twice",\n'
        '        begin=lambda model: {"kept": model.clone()},\n'
        "        send=lambda local, memory: (local.after,),\n"
        "        update=lambda local, own, mixed, memory: (mixed[0], memory),\n"
        "    )\n\n\n"
        "def loss(outputs, targets):\n"
        '    """Compare."""\n'
    )
    description = json.loads(run("algorithm", "show", f"{tmp_path / 'mine.py'}:twice", "--json")[1])
    assert (description["what"], description["options"], description["shares"], description["memory"]) == (
        "Average and remember a model.",
        {"beta": 0.5},
        1,
        1.0,
    )
    assert mentions(run("algorithm", "show", f"{tmp_path / 'mine.py'}:loss")[2], "outputs", "targets", "loss")
