"""Tests for the view of a sweep that is finished, has failed runs, or is still in progress."""

import shutil

import pytest

from p2pfl.page.runs.sweep_view import SweepView, is_sweep


@pytest.fixture(scope="module")
def sweep_folder(tmp_path_factory):
    from p2pfl.sweeps.sweep import sweep

    out = tmp_path_factory.mktemp("runs") / "swept"
    base = {"peers": 4, "rounds": 3, "steps": 1, "data": "digits", "model": "logistic"}
    # 4 peers cannot form this torus
    sweep(base, {"topology": ["ring", "torus:rows=3"], "seed": [1, 0]}, out=out, workers=1)
    return out


@pytest.mark.exhaustive
def test_runs_are_labeled_by_varied_settings_and_show_errors(sweep_folder) -> None:
    snapshot = SweepView(sweep_folder).snapshot()
    assert is_sweep(sweep_folder)
    assert not is_sweep(sweep_folder.parent)
    assert (snapshot["title"], snapshot["compared"], snapshot["done"], snapshot["total"]) == (
        "swept",
        "topology, seed",
        4,
        4,
    )
    assert [run["label"] for run in snapshot["runs"][:2]] == ["topology ring, seed 0", "topology ring, seed 1"]
    assert [run["state"] for run in snapshot["runs"]] == ["finished", "finished", "broken off", "broken off"]
    run = snapshot["runs"][0]
    assert [round for round, _ in run["curve"]] == [0, 1, 2]
    assert run["curve"][-1][1] == pytest.approx(run["accuracy"], abs=1e-3)
    assert all("torus" in run["error"] for run in snapshot["runs"][2:])


@pytest.mark.slow
def test_sweep_in_progress_shows_runs_as_they_start(sweep_folder, tmp_path) -> None:
    first, second = (sweep_folder / run["id"] for run in SweepView(sweep_folder).snapshot()["runs"][:2])
    shutil.copy(sweep_folder / "plan.json", tmp_path)
    shutil.copytree(first, tmp_path / first.name)
    view = SweepView(tmp_path)
    assert (view.snapshot()["done"], view.progress()) == (1, (1, 4))
    unfinished = tmp_path / second.name
    shutil.copytree(second, unfinished)
    (unfinished / "summary.json").unlink()
    for name in ("rounds.csv", "events.jsonl"):
        lines = (second / name).read_bytes().splitlines(keepends=True)
        (unfinished / name).write_bytes(b"".join(lines[:-1]))
    snapshot = view.snapshot()
    run = next(run for run in snapshot["runs"] if run["id"] == second.name)
    assert (run["state"], run["round"], len(run["curve"]), snapshot["done"]) == ("running", 2, 2, 1)
    assert snapshot["left_s"] > 0
    shutil.copy(second / "rounds.csv", unfinished)
    assert len(next(run for run in view.snapshot()["runs"] if run["id"] == second.name)["curve"]) == 3
