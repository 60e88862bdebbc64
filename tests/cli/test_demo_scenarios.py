"""Tests for the demo scenarios whose data has natural owners, such as hospitals and voices."""

import json
import os
import re
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

import pytest

import p2pfl
from p2pfl.data.sources.load import load_data
from p2pfl.demo.scenarios import SCENARIOS, digits_settings, scenario_named
from p2pfl.errors import UsageError
from tests.support import forked, programs
from tests.support.messages import line_mentions, mentions, naming
from tests.support.platforms import needs_pty
from tests.support.slack import SLACK

HOSPITALS = ["cleveland", "hungary", "switzerland", "va-long-beach"]


def run_demo(*arguments, within_s=60 * SLACK):
    return programs.python("-m", "p2pfl.cli.app", "demo", *arguments, within_s=within_s)


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory):
    """Return the summary and the output folder of a short `p2pfl demo hospital` run."""
    folder = tmp_path_factory.mktemp("hospital") / "run"
    process = run_demo("hospital", "--rounds", "8", "--json", "--out", str(folder))
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout), folder


@pytest.mark.exhaustive
def test_peers_are_named_after_hospitals(hospitals):
    summary, folder = hospitals
    assert summary["scenario"] == "hospital"
    assert list(summary["by_peer"]) == HOSPITALS
    assert summary["topology"] == "complete"
    assert summary["accuracy"]["mean"] > summary["alone"]["mean"] + 0.03
    assert json.loads((folder / "summary.json").read_text(encoding="utf-8")) == summary


@pytest.mark.exhaustive
def test_each_hospital_is_evaluated_on_its_own_patients(hospitals):
    members = hospitals[0]["members"]
    assert [member["name"] for member in members] == HOSPITALS
    assert [member["holder"] for member in members] == ["Cleveland", "Hungary", "Switzerland", "VA Long Beach"]
    assert sum(member["trained_on"] + member["tested_on"] for member in members) == 920
    for member in members:
        for metrics in (member["alone"], member["together"]):
            assert set(metrics) == {"accuracy", "auc", "sensitivity", "specificity", "cases", "others"}
            assert metrics["cases"] + metrics["others"] == member["tested_on"]
        assert member["verdict"] in ("gains", "loses", "no clear difference")


@pytest.mark.slow
def test_scenario_holders_match_dataset():
    for scenario in SCENARIOS.values():
        if not scenario.extra:
            assert load_data(scenario.data).holders == scenario.holders
        assert len(scenario.holders) == len(set(scenario.names)) == scenario.peers


def test_scenario_describes_members_and_processes():
    descriptions = {name: scenario.who for name, scenario in SCENARIOS.items()}
    assert mentions(descriptions["hospital"], "4 hospitals", "separate processes", "patients")
    assert mentions(descriptions["keyboard"], "60 writers", "2 processes", "words")


@pytest.mark.parametrize(("peers", "alone"), [(2, None), (20, None), (30, 1)])
def test_keyboard_scenario_supports_fewer_writers(peers, alone):
    scenario = SCENARIOS["keyboard"].with_peers(peers)
    title = f"The keyboards of {peers} people learn to predict the next word"
    assert (scenario.title, scenario.data, scenario.peers, scenario.alone) == (
        title,
        f"chats:writers={peers}",
        peers,
        alone,
    )
    assert scenario.names == [f"writer-{number}" for number in range(1, peers + 1)]


@pytest.mark.parametrize(("name", "peers"), [("keyboard", 60), ("keyboard", 1), ("hospital", 3), ("hospital", 31)])
def test_scenario_is_unchanged_if_peer_count_does_not_apply(name, peers):
    assert SCENARIOS[name].with_peers(peers) == SCENARIOS[name]


def test_more_keyboards_than_writers_are_rejected():
    with pytest.raises(UsageError, match=naming("keyboard", "--peers 60")):
        SCENARIOS["keyboard"].with_peers(61)


def test_scenario_lookup_ignores_case_and_has_none_for_digits():
    assert scenario_named("digits") is None
    assert scenario_named(" Hospital ") is SCENARIOS["hospital"]


def test_unknown_demo_error_suggests_valid_names():
    with pytest.raises(UsageError, match=naming("'hopsital'", "'hospital'")):
        scenario_named("hopsital")
    with pytest.raises(UsageError, match=naming("'banks'", "digits, hospital, voice")):
        scenario_named("banks")


@pytest.mark.slow
def test_keyboard_demo_has_one_peer_per_custom_text_file(tmp_path):
    for name in ("ann", "ben", "cem"):
        (tmp_path / f"{name}.txt").write_text("I like tea.\n" * 10)
    process = run_demo("keyboard", "--data", str(tmp_path), "--topology", "hypercube", "--no-page")
    assert mentions(process.stderr, "hypercube", "got 3")  # not an error about the model


def test_user_settings_replace_conflicting_scenario_defaults():
    voice = SCENARIOS["voice"]
    assert voice.settings_for({})["steps"] == 4
    assert "steps" not in voice.settings_for({"epochs": 2})
    assert voice.settings_for({"model": "auto"}).keys() <= {"model"}
    assert SCENARIOS["hospital"].settings_for({})["personalize"]
    assert "personalize" not in SCENARIOS["hospital"].settings_for({"epsilon": 4.0})
    assert voice.settings_for({"algorithm": "gradient-tracking"})["topology"] == "ring"


@pytest.mark.exhaustive
@needs_pty
def test_private_hospital_demo_shows_cost_and_prompts_for_patient(tmp_path):
    master, slave = os.openpty()
    noise = ("--epsilon", "4", "--secure")
    settings = (*noise, "--rounds", "2", "--no-baselines", "--no-page", "--out", str(tmp_path / "run"))
    command = [forked.python(), "-m", "p2pfl.cli.app", "demo", "hospital", *settings]
    with subprocess.Popen(
        command, stdin=slave, stdout=slave, stderr=slave, env={**os.environ, "COLUMNS": "100"}
    ) as process:
        watchdog = threading.Timer(120 * SLACK, process.kill)
        watchdog.start()
        os.close(slave)
        output, has_answered = "", False
        with suppress(OSError):  # raised on Linux when the other end is closed
            while data := os.read(master, 65536):
                output += data.decode(errors="replace")
                if "age (20 to 90): " in output and not has_answered:
                    os.write(master, b"58\n" + b"\n" * 10)  # the last empty line ends the prompts
                    has_answered = True
        os.close(master)
        watchdog.cancel()
        assert process.wait(60 * SLACK) == 0  # the process has closed the terminal
    assert line_mentions(output, "protecting each patient", "differential privacy")
    assert line_mentions(output, "Without noise", "can reconstruct")
    assert re.search(r"to make predictions:  p2pfl predict \S+models/cleveland.safetensors NEW.csv\r\n", output)
    assert "not medical advice" in output
    assert "Traceback" not in output


@pytest.mark.fast
def test_digits_settings_yield_to_settings_that_they_may_not_suit() -> None:
    assert digits_settings({"topology": "complete", "alpha": 0.1}, "mnist10k")["algorithm"] == "gradient-tracking"
    assert not digits_settings({}, "patients.csv")
    for chosen in ({"secure": True}, {"epsilon": 4.0}, {"topology": "star"}, {"rounds": "auto"}, {"model": "auto"}):
        assert not digits_settings(chosen, "mnist10k")


@pytest.mark.exhaustive
def test_auto_demo_reports_final_models_and_baselines(tmp_path: Path) -> None:
    process = run_demo("hospital", "--model", "auto", "--json", "--out", str(tmp_path / "run"))
    summary, recipe = json.loads(process.stdout), p2pfl.load_run(tmp_path / "run").recipe
    assert (recipe.stops_early, recipe.personalize) == (True, True)
    assert summary["rounds"] < recipe.rounds
    members = {member["name"]: member["everyone"]["together"]["accuracy"] for member in summary["members"]}
    assert summary["by_peer"] == pytest.approx(members)
    assert summary["alone"]["mean"] < summary["accuracy"]["mean"]
