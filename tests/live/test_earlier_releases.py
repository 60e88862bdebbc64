"""Tests an upgrade with the earlier releases themselves: their peers are refused, and their runs resume."""

import io
import subprocess
import tarfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

import p2pfl
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support.live import Live

ROOT = Path(__file__).resolve().parents[2]
RELEASES = {"0.2.0": "2f6c221", "format 4": "6f7f19f", "format 6": "96c726b", "format 7": "063297ea"}


@pytest.fixture(scope="module", params=["format 7"])
def earlier(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract the package of an earlier release from the git history, and return its folder."""
    git_archive = subprocess.run(
        ["git", "archive", RELEASES[request.param], "p2pfl"], cwd=ROOT, capture_output=True, check=False
    )
    if git_archive.returncode:
        pytest.skip(f"this copy of the repository lacks the history of {request.param}")
    folder = tmp_path_factory.mktemp("earlier")
    with tarfile.open(fileobj=io.BytesIO(git_archive.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.mark.fault(58)
def test_peers_of_two_releases_name_the_machine_to_upgrade(live: Live, earlier: Path) -> None:
    flags = ("--data", "digits", "--model", "logistic", "--min-peers", "2")
    old = live.start("old", *flags, "--part", "1/2", package=earlier)
    new = live.start("new", *flags, "--part", "2/2")
    live.wait_until("the old peer's message", lambda: old.output_contains("update p2pfl on this machine"))
    live.wait_until("the new peer's message", lambda: new.output_contains("update p2pfl on old's machine"))
    assert not new.rounds()


def write_visits(path: Path, seed: int = 0) -> str:
    """Write a table with codes that are numbers, a few text codes, and many codes that each have few patients."""
    rows, random = np.arange(600), np.random.default_rng(seed)
    columns = {
        "patient_id": rows // 3 + 1000 * seed,
        "x": random.normal(size=600).round(4),
        "icd9": random.choice(["250.01", "401.1", "428.0"], 600),
        "diagnosis": random.choice(["E11.9", "I10", "C50.9"], 600),
        "atc": [f"A{10 + row // 18 if row < 216 else 30 + row % 60}BA" for row in rows],
        "ill": random.choice(["no", "yes"], 600),
    }
    pd.DataFrame(columns).to_csv(path, index=False)
    return str(path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
@pytest.mark.parametrize("has_clients", [False, True], ids=["one file", "a file per client"])
def test_auto_simulation_with_clinical_codes_resumes(live: Live, earlier: Path, has_clients: bool) -> None:
    files, out = [write_visits(live.folder / f"site{seed}.csv", seed) for seed in range(2)], live.folder / "run"
    data = ("--clients", ",".join(files)) if has_clients else ("--data", files[0], "--peers", "2")
    flags = ("--target", "ill", "--model", "auto", "--rounds", "1", "--out", str(out))
    old = live.command("old", "simulate", *data, *flags, package=earlier)
    assert old.wait_for_exit() == 0, old.output_tail()
    model = min((out / "models").glob("*.safetensors"))
    preparation = read_model_metadata(model).preparation
    for rounds in (2, 3):
        assert p2pfl.simulate(out=out, resume=True, rounds=rounds, say=lambda line: None).summary["rounds"] == rounds
        assert read_model_metadata(model).preparation == preparation


@pytest.mark.exhaustive
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_run_on_clinical_codes_resumes_after_an_upgrade(live: Live, earlier: Path) -> None:
    files = {name: write_visits(live.folder / f"{name}.csv", seed) for seed, name in enumerate("ab")}
    flags = ("--target", "ill", "--model", "auto", "--min-peers", "2", "--alone", "no")
    for packages, more in (((earlier, earlier), ("--rounds", "2")), ((None, None), ("--rounds", "4", "--resume"))):
        peers = [
            live.start(name, "--data", files[name], *flags, *more, package=package)
            for name, package in zip(files, packages, strict=True)
        ]
        for peer in peers:
            assert peer.wait_for_exit() == 0, peer.output_tail()
        first, second = (load_file(live.folder / name / "models" / f"{name}.safetensors") for name in files)
        torch.testing.assert_close(first, second)
