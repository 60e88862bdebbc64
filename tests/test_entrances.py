"""Tries each rule that protects a user's rows and results at every entrance to which it applies."""

import json
import multiprocessing.util
import os
import signal
import stat
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import p2pfl
from p2pfl.cli import app
from p2pfl.errors import UsageError
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.toml import states_seed
from p2pfl.telemetry.run_folder.writer import format_recipe_file
from tests.support.commands import run_command
from tests.support.entry_points import PREPARATION, SIZES, draw_patients, propose
from tests.support.live import LOOPBACK, TIMEOUT_S, Live
from tests.support.loops import Loops, Site, results
from tests.support.loops import start as start_thread
from tests.support.platforms import windows_lacks
from tests.support.standby import StandbyLab

MARK = "Jane Marked"  # in a column that no run uses
LEARNED = 100.0  # the size of the weights that stand for earlier training. New ones are below 1.
FUNCTION = f"""\
import sys, torch

def net():
    layer = torch.nn.Linear(64, 10)
    if "alice" in sys.argv:
        layer.weight.data = {LEARNED} + torch.arange(640.0).view(10, 64)
    return torch.nn.Sequential(torch.nn.Flatten(), layer)
"""


@dataclass
class Entrances:
    """Each method trains on the user's table through one entrance, and saves the run in `out`."""

    folder: Path
    monkeypatch: pytest.MonkeyPatch
    capsys: pytest.CaptureFixture[str] | None  # None in a process of its own

    def __post_init__(self):
        multiprocessing.util.get_temp_dir()  # the fork server's socket must outlive this test's folder
        (self.folder / "temporary").mkdir(exist_ok=True)
        self.monkeypatch.setenv("TMPDIR", str(self.folder / "temporary"))
        self.monkeypatch.setattr(tempfile, "tempdir", str(self.folder / "temporary"))
        self.table = draw_patients(150, 0.5, seed=0)[["age", "bmi", "ward", "ill"]].assign(name=MARK)
        self.file = self.folder / "patients.csv"
        self.table.to_csv(self.file, index=False)
        self.preparation = self.folder / "columns.toml"
        self.preparation.write_text(PREPARATION, encoding="utf-8")
        self.reading = {"target": "ill", "ignore": ["name"]}
        self.loops = Loops()

    def command(self, *words):
        if self.capsys is None:
            self.monkeypatch.setattr("sys.argv", ["p2pfl", *map(str, words)])
            return app.main()
        status, _, err = run_command(self.monkeypatch, self.capsys, *words)
        if status == 2:
            raise UsageError(err)
        assert status == 0, err
        return None

    def start(self, out, rounds):
        data = ("--data", self.file, "--target", "ill", "--ignore", "name", "--model", "logistic", "--rounds", rounds)
        alone = ("--min-peers", 1, "--name", "a", "--interface", LOOPBACK, "--no-page", "--alone", "no")
        self.command("start", *data, *alone, "--device", "cpu", "--out", out)

    def peer(self, out, rounds):
        options = self.loops.options("a", min_peers=1, out=out, **self.reading)
        p2pfl.Peer(model="logistic", train=self.table, **options).run_sync(rounds)

    def local_network(self, out, rounds):
        network = p2pfl.LocalNetwork()
        network.add("a", "logistic", self.table, out=out, **self.reading)
        network.run(rounds)

    def gossip(self, out, rounds):
        self.loops.train(Site(0), 2 * rounds, min_peers=1, out=out, dataset=self.table)

    def simulate(self, out, rounds, **settings):
        settings |= {"model": "logistic", "preparation": str(self.preparation), "peers": 2, "rounds": rounds}
        p2pfl.simulate(data=self.table, out=out, **self.reading, **settings)

    def simulate_command(self, out, rounds, **settings):
        flags = [word for name, value in settings.items() for word in (f"--{name}", value)]
        data = ("--data", self.file, "--target", "ill", "--ignore", "name", "--preparation", self.preparation)
        self.command("simulate", *data, "--model", "logistic", "--peers", 2, "--rounds", rounds, "--out", out, *flags)

    def sweep(self, out, rounds, **settings):
        settings |= {"model": "logistic", "preparation": str(self.preparation), "peers": 2, "rounds": rounds}
        p2pfl.sweep(data=self.table, out=out, workers=1, save_models=True, **self.reading, **settings)

    def standby(self, out, rounds):
        out.mkdir(exist_ok=True)
        with StandbyLab(out, self.monkeypatch) as lab:
            for name in "ab":
                lab.add(name, data=str(self.file), read_settings={"target": "ill", "ignore": "name"})
            lab.sweep(data="own", peers=2, rounds=rounds)

    def propose(self, out, rounds):
        """The owners keep their runs in their home folders, so `out` gets only the scientist's model."""
        for name, rows in SIZES.items():
            draw_patients(rows, 0.2, rows).assign(name=MARK).to_csv(self.folder / f"{name}.csv", index=False)
        reading = ("--target", "ill", "--ignore", "name", "--preparation", str(self.preparation))
        settings = ("--model", "auto", "--rounds", str(min(rounds, 50)))  # the policy's limit
        propose(self.folder, reading, settings, "train-clip", self.monkeypatch)
        out.mkdir()
        (self.folder / "proposed.safetensors").rename(out / "proposed.safetensors")


def files_in(folder):
    return [file for file in folder.rglob("*") if file.is_file() and file.stat().st_size]


def saved_weights(out):
    [file] = out.rglob("mean.safetensors")
    return torch.cat([tensor.flatten() for tensor in load_file(file).values()])


def leaves_only_private_files_and_no_rows(entrances, name):
    getattr(entrances, name)(entrances.folder / "out", 1)
    written = [*files_in(entrances.folder / "out"), *entrances.folder.rglob("*.safetensors")]
    assert written
    if os.name != "nt":
        assert [file for file in written if file.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)] == []
    assert copies_of_marked_cell(entrances.folder) == []


def copies_of_marked_cell(folder):
    """Search the home, temporary and run folders for the marked cell, except in the user's own tables."""
    tables = {folder / f"{name}.csv" for name in ("patients", *SIZES)}
    everything = {*files_in(folder), *files_in(Path(os.environ["P2PFL_HOME"]))}
    return [file for file in everything - tables if MARK.encode() in file.read_bytes()]


def train_until_killed(arguments):
    folder, name = arguments
    os.setsid()  # so that the kill reaches the entrance's children too
    getattr(Entrances(folder, pytest.MonkeyPatch(), None), name)(folder / "out", 50_000)


def leaves_no_rows_after_a_kill(entrances, name):
    def has_trained():
        return any(any(entrances.folder.rglob(pattern)) for pattern in ("checkpoints/*.safetensors", "metrics.csv"))

    with Live(entrances.folder / "machine", has_key=False) as live:
        process = live.fork(name, train_until_killed, (entrances.folder, name))
        try:
            live.wait_until("the entrance has trained", lambda: process.ended or has_trained(), 3 * TIMEOUT_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        assert process.wait_for_exit() == -signal.SIGKILL, process.output_tail()
    assert copies_of_marked_cell(entrances.folder) == []


def keeps_the_earlier_run(entrances, name):
    out = entrances.folder / "out"
    getattr(entrances, name)(out, 2)
    results_of_run = [file for file in files_in(out) if file.suffix == ".safetensors" or file.name == "metrics.csv"]
    earlier = {file: file.read_bytes() for file in results_of_run}
    assert earlier
    with suppress(UsageError):
        getattr(entrances, name)(out, 1)
    assert {file: file.read_bytes() for file in earlier} == earlier


def draws_secret_noise_without_a_seed(entrances, name):
    def train(out, **settings):
        getattr(entrances, name)(entrances.folder / out, 1, noise=1, **settings)
        return saved_weights(entrances.folder / out)

    seeded = train("seeded", seed=0)
    assert not torch.equal(train("secret"), seeded)
    assert torch.equal(train("seeded again", seed=0), seeded)
    [recipe] = (entrances.folder / "secret").rglob("recipe.toml")
    p2pfl.simulate(recipe, out=entrances.folder / "repeated")
    assert not torch.equal(saved_weights(entrances.folder / "repeated"), seeded)


def sends_no_trained_weights(entrances, name):
    """Alice has the lowest seat, and a module that has learned something. Bob's result must not contain it."""
    names = ["alice", "bob"]
    sites = [Site(number, nn.Linear(4, 2), torch.float32) for number in range(4)]
    sites[0].model.weight.data += LEARNED
    samples = torch.randn(16, 4), torch.arange(16) % 2
    private = {"noise": 1, "lr": 1e-3}
    if name == "local_network":
        network = p2pfl.LocalNetwork(**private)
        for peer, site in zip(names, sites, strict=False):
            network.add(peer, site.model, samples)
        received = network.run(1)["bob"].model.weight
    elif name == "peer":
        peers = [
            p2pfl.Peer(model=site.model, train=samples, **entrances.loops.options(peer, **private))
            for peer, site in zip(names, sites, strict=False)
        ]
        with ThreadPoolExecutor() as pool:
            received = [*pool.map(lambda peer: peer.run_sync(1), peers)][1].model.weight
    elif name == "gossip":
        secure = {"secure": True, "topology": "complete", "min_peers": 4}
        results(*[start_thread(entrances.loops.train, site, 2, **secure) for site in sites])
        received = sites[1].model.weight
    else:
        (entrances.folder / "mine.py").write_text(FUNCTION, encoding="utf-8")
        flags = ("--data", "digits", "--model", f"{entrances.folder / 'mine.py'}:net", "--noise", "1", "--rounds", "1")
        with Live(entrances.folder / "live") as live:
            for process in [live.start(peer, *flags) for peer in names]:
                assert process.wait_for_exit() == 0, process.output_tail()
            assert json.loads((live.folder / "bob/summary.json").read_text(encoding="utf-8"))["rounds"] == 1
            received = load_file(live.folder / "bob/models/bob.safetensors")["1.weight"]
    assert received.abs().max() < LEARNED / 10


FAST, SLOW = pytest.mark.fast, pytest.mark.slow
SYSTEM, EXHAUSTIVE = pytest.mark.system, pytest.mark.exhaustive
NEEDS_KILL = windows_lacks("process groups")
# A standby machine and the owners of a proposal choose their own folders, and are given neither modules nor frames.
RULES = {
    sends_no_trained_weights: {"local_network": FAST, "peer": SLOW, "gossip": SLOW, "start": EXHAUSTIVE},
    leaves_only_private_files_and_no_rows: {
        "local_network": FAST,
        "simulate": FAST,
        "peer": SLOW,
        "gossip": SLOW,
        "sweep": SLOW,
        "start": SYSTEM,
        "standby": SYSTEM,
        "propose": EXHAUSTIVE,
    },
    leaves_no_rows_after_a_kill: {
        "peer": (SYSTEM, NEEDS_KILL),
        **dict.fromkeys(
            ("local_network", "simulate", "gossip", "sweep", "start", "standby", "propose"), (EXHAUSTIVE, NEEDS_KILL)
        ),
    },
    keeps_the_earlier_run: {
        "local_network": FAST,
        "simulate": SLOW,
        "peer": SLOW,
        "gossip": SLOW,
        "sweep": SLOW,
        "start": SYSTEM,
    },
    draws_secret_noise_without_a_seed: {"simulate": SLOW, "simulate_command": EXHAUSTIVE, "sweep": EXHAUSTIVE},
}


@pytest.fixture
def usual_umask():
    earlier = os.umask(0o022)
    yield
    os.umask(earlier)


@pytest.mark.parametrize(
    ("rule", "entrance"),
    [pytest.param(rule, name, marks=tier) for rule, tiers in RULES.items() for name, tier in tiers.items()],
)
@pytest.mark.usefixtures("usual_umask")
def test_entrance_keeps_rule(rule, entrance, tmp_path, monkeypatch, capsys):
    rule(Entrances(tmp_path, monkeypatch, capsys), entrance)


def test_default_seed_of_a_live_run_with_noise_does_not_determine_simulated_noise(tmp_path):
    recipe = tmp_path / "recipe.toml"
    recipe.write_bytes(format_recipe_file(NetworkRecipe(epsilon=1.0)))
    assert not states_seed({}, recipe)


@pytest.mark.slow
def test_default_seed_of_a_stored_recipe_does_not_determine_added_noise(tmp_path):
    table = tmp_path / "rows.csv"
    table.write_text("x,label\n" + "".join(f"{row / 7},{'ab'[row % 2]}\n" for row in range(200)), encoding="utf-8")
    p2pfl.simulate(data=str(table), target="label", model="logistic", peers=2, rounds=1, out=tmp_path / "plain")
    recipe = tmp_path / "plain" / "recipe.toml"
    seeded = p2pfl.simulate(recipe, noise=1, seed=0, out=tmp_path / "seeded").vectors
    assert not torch.equal(p2pfl.simulate(recipe, noise=1).vectors, seeded)
    assert torch.equal(p2pfl.simulate(tmp_path / "seeded" / "recipe.toml").vectors, seeded)
    p2pfl.sweep(recipe, {"noise": [1]}, out=tmp_path / "sweep", workers=1)
    [swept] = (tmp_path / "sweep").rglob("recipe.toml")
    assert "\nseed =" not in swept.read_text(encoding="utf-8")
    recipe.write_text(recipe.read_text(encoding="utf-8").replace("\nnoise = 0.0", "\nnoise = 1.0"), encoding="utf-8")
    edited = p2pfl.simulate(recipe)
    assert edited.recipe.noise == 1
    assert not torch.equal(edited.vectors, seeded)


@pytest.mark.slow
@pytest.mark.parametrize("is_edited", [False, True])
def test_seed_of_a_run_on_built_in_data_does_not_determine_the_noise_for_own_data(tmp_path, is_edited):
    table = tmp_path / "rows.csv"
    table.write_text("x,label\n" + "".join(f"{row / 7},{'ab'[row % 2]}\n" for row in range(200)), encoding="utf-8")
    p2pfl.simulate(data="digits", model="logistic", peers=2, rounds=1, steps=1, noise=1, out=tmp_path / "digits")
    recipe = tmp_path / "digits" / "recipe.toml"
    overrides = {"target": "label"}
    if is_edited:
        recipe.write_text(recipe.read_text(encoding="utf-8").replace('"digits"', f"'{table}'"), encoding="utf-8")
    else:
        overrides["data"] = str(table)
    assert not torch.equal(p2pfl.simulate(recipe, **overrides).vectors, p2pfl.simulate(recipe, **overrides).vectors)
