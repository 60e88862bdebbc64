"""Tests for the recommendations, output and errors of `p2pfl topology compare --data`."""

import json
import sys

import pytest

from p2pfl.cli import app
from tests.support.messages import mentions

SMALL = ("--data", "digits", "--peers", "4", "--model", "logistic", "--rounds", "2", "--limit", "15")


@pytest.fixture
def compare(monkeypatch, capsys, tmp_path):
    """Return a function that runs `p2pfl topology compare` in an empty folder and returns (status, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments, columns=80):
        monkeypatch.setattr(sys, "argv", ["p2pfl", "topology", "compare", *arguments])
        monkeypatch.setenv("COLUMNS", str(columns))
        with pytest.raises(SystemExit) as exit_info:
            app.main()
        out, err = capsys.readouterr()
        return int(exit_info.value.code or 0), out, err

    return run


@pytest.mark.exhaustive
def test_json_contains_settings_score_and_trials(compare):
    code, out, _ = compare("ring", "complete", *SMALL, "--json")
    result = json.loads(out)
    assert code == 0
    assert result["settings"].keys() == {"topology", "algorithm", "compressor", "lr", "rounds"}
    assert {trial["topology"] for trial in result["trials"]} == {"ring", "complete"}
    assert result["measure"] == "accuracy"
    assert 0.5 < result["score"] <= 1
    assert result["uneven"]["total_variation"] < 0.1


@pytest.mark.exhaustive
def test_text_output_has_all_sections_and_next_command(compare):
    code, out, _ = compare("ring", *SMALL)
    assert code == 0
    titles = [line for line in out.splitlines() if line.endswith(":") and not line.startswith(" ")]
    assert titles == ["Recommended settings:", "Expected results:", "Reasons:", "Trials:", "Next:"]
    assert "  p2pfl simulate --data digits --peers 4 --algorithm quasi-global-momentum" in out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ((), ("topologies", "--data")),
        (("ring", "torus", "--alpha", "0.1"), ("--alpha", "--data")),
        (("ring", "--peers", "4", "--bandwidth", "1"), ("--bandwidth", "training")),
        ((*SMALL, "--plot", "a.png"), ("--plot", "cannot be combined", "--data")),
        (("rng", *SMALL), ("'ring'",)),
        (("--data", "digitz"), ("digits",)),
        ((*SMALL, "--seconds", "0"), ("seconds", "positive", "0.0")),
    ],
)
def test_invalid_option_combinations_are_rejected(compare, arguments, facts):
    code, out, err = compare(*arguments)
    assert (code, out) == (2, "")
    assert mentions(err, *facts)


@pytest.mark.exhaustive
def test_explicit_compressor_is_used_in_all_trials(compare):
    result = json.loads(compare("ring", "complete", *SMALL, "--compressor", "none", "--json")[1])
    assert result["settings"]["compressor"] == "none"
    assert {trial["compressor"] for trial in result["trials"]} == {"none"}
