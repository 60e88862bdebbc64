"""Tests sweeps on standby machines that run in the test's process."""

import asyncio
import errno
import json
import shutil
from contextlib import asynccontextmanager

import networkx as nx
import numpy as np
import pytest

import p2pfl
from p2pfl.analysis.diagnosis.state import verdict_outcomes
from p2pfl.analysis.loading.find import find_runs
from p2pfl.analysis.report.caveats import run_warnings
from p2pfl.analysis.study import study
from p2pfl.budget.log import open_release_log
from p2pfl.errors import Denied, NetworkError, UsageError
from p2pfl.grid.node.node import GridNode, default_scientist_name
from p2pfl.standby.machine import StandbyMachine
from p2pfl.standby.messages import DescribeMachine, FetchRecord, Offer, ProjectCode, RecordPart, StartSweepRun
from p2pfl.standby.supervised_run import SupervisedRun
from p2pfl.sweeps.lan_machines import find_machines
from p2pfl.sweeps.lan_settings import wait_by_default
from p2pfl.telemetry.version import installed_version
from tests.support.messages import mentions, naming
from tests.support.standby import SMALL

SCORES = ["accuracy_mean", "accuracy_worst", "loss_mean", "rounds", "steps"]
_MODEL = """\
from pathlib import Path
from torch import nn

class Net(nn.Linear):
    def forward(self, x):
        if self.training and (flag := Path(__file__).with_name("fail")).exists():
            flag.unlink() if flag.read_text() == "once" else None
            raise ZeroDivisionError("a secret row")
        return super().forward(x.flatten(1))

def net():
    return Net(64, 10)
"""
_SLOW_MODEL = """\
import time
from pathlib import Path
from torch import nn

class Net(nn.Linear):
    def forward(self, x):
        time.sleep(float(Path(__file__).with_name("seconds").read_text()) if self.training else 0)
        return super().forward(x.flatten(1))

def net():
    return Net(64, 10)
"""


def _assert_equals_simulation(lab, live, grid=None, **settings):
    simulated = p2pfl.sweep(grid=grid, out=lab.folder / "simulated", workers=1, **SMALL | settings)
    assert live["error"].isna().all(), live["error"].tolist()
    np.testing.assert_allclose(live[SCORES].astype(float), simulated[SCORES].astype(float), rtol=1e-4)
    return simulated


def _assert_has_findings_of_machines(lab, run):
    [whole] = find_runs([folder.parent for name in lab.machines for folder in (lab.folder / name).rglob("metrics.csv")])
    assert set(run.outcome.participants) == set(whole.outcome.participants)
    assert sorted(verdict_outcomes(run, "versus_trivial")) == sorted(verdict_outcomes(whole, "versus_trivial"))
    assert sorted(run_warnings(run)) == sorted(run_warnings(whole))
    return whole


def _project(folder):
    folder.mkdir()
    (folder / "mine.py").write_text(_MODEL)
    return folder


def test_live_run_returns_the_curves_of_its_simulation(lab):
    lab.add("a", max_peers=2)
    lab.add("b")
    settings = {"peers": 3, "alpha": 0.3, "topology": nx.path_graph(3), "seed": 1}
    live = lab.sweep(wait_for_all=None, **settings)
    simulated = _assert_equals_simulation(lab, live, wait_for_all=False, **settings)
    run, truth = (p2pfl.load_run(frame["folder"][0]) for frame in (live, simulated))
    assert run.recipe.wait_for_all
    assert "wait_for_all" not in study([run, truth]).labels
    _assert_has_findings_of_machines(lab, run)
    assert run.summary["machines"] == {"a": "a", "b": "b", "a.2": "a"}
    curves = run.metrics.pivot(index="round", columns="peer", values="test_accuracy")[["a", "b", "a.2"]]
    np.testing.assert_allclose(curves, truth.metrics.pivot(index="round", columns="peer", values="test_accuracy"))
    both = p2pfl.load_curves(live, simulated).pivot(index="round", columns="mode", values="accuracy")
    np.testing.assert_allclose(both.loc[[1, 2, 3], ["lan", "simulation"]].T, 2 * [curves.mean(axis=1)])
    assert set(run.edges["from"] + ">" + run.edges["to"]) == {"a>b", "b>a", "b>a.2", "a.2>b"}
    assert not list((lab.folder / "live").rglob("*.safetensors"))
    assert [len(list((lab.folder / name).rglob("*.safetensors"))) for name in "ab"] == [2, 1]
    assert [(entry.what, *entry.names.values()) for entry in open_release_log().entries] == 2 * [
        ("scores", default_scientist_name())
    ]
    lab.sweep(**settings)
    assert len(lab.children) == 2
    with pytest.raises(UsageError, match="simulated"):
        lab.sweep(out="simulated", **settings)
    with pytest.raises(UsageError, match="LAN"):
        p2pfl.sweep(out=lab.folder / "live", **SMALL)


@pytest.mark.parametrize(
    ("settings", "waits"),
    [({}, True), ({"wait_for_all": False}, False), ({"patience": 2.0}, None), ({"algorithm": "pairwise"}, None)],
)
def test_runs_wait_for_all_unless_their_settings_exclude_it(settings, waits):
    assert wait_by_default(settings).get("wait_for_all") is waits


@pytest.mark.slow
def test_names_in_a_graph_choose_the_machines(lab, monkeypatch):
    for name in ("athens", "berlin", "madrid", "rome"):
        lab.add(name)
    hub = nx.Graph([("madrid", "berlin"), ("madrid", "rome")])
    live = lab.sweep(topology=hub, alpha=0.3)
    edges = p2pfl.load_run(live["folder"][0]).edges
    assert set(edges["from"] + ">" + edges["to"]) == {"madrid>berlin", "berlin>madrid", "madrid>rome", "rome>madrid"}
    assert lab.runs_of("athens") == []
    _assert_equals_simulation(lab, live, topology=hub, alpha=0.3)
    monkeypatch.setattr("p2pfl.sweeps.on_lan.find_machines", lambda node, *_: find_machines(node, 4))  # ends sooner
    with pytest.raises(UsageError, match=naming("oslo", "athens")):
        lab.sweep(topology=nx.Graph([("madrid", "oslo")]))


@pytest.mark.exhaustive
def test_earlier_sweep_keeps_its_defaults_and_repeats_only_a_run_on_the_wrong_machines(lab, tmp_path, monkeypatch):
    for name in "abc":
        lab.add(name)
    (tmp_path / "named.csv").write_text("b,c\n")
    (tmp_path / "labeled.csv").write_text("x,y\n")
    grid = {"topology": ["complete", str(tmp_path / "labeled.csv"), str(tmp_path / "named.csv")]}
    with monkeypatch.context() as earlier:
        earlier.setattr("p2pfl.sweeps.on_lan.find_node_names", lambda job: ())
        earlier.setattr("p2pfl.sweeps.on_lan.wait_by_default", dict)
        lab.sweep(grid, peers=2, wait_for_all=None)
    file = tmp_path / "live/placement.json"
    file.write_text(json.dumps({"seats": json.loads(file.read_text())["seats"]}))
    runs = map(p2pfl.load_run, lab.sweep(grid, peers=2, wait_for_all=None)["folder"])
    assert [run.summary["members"] for run in runs] == [["a", "b"], ["a", "b"], ["b", "c"]]
    assert [len(lab.runs_of(name)) for name in "abc"] == [3, 4, 1]
    assert len(list((tmp_path / "live").glob("*-outdated-1/summary.json"))) == 1


@pytest.mark.exhaustive
def test_slow_machine_is_reported_as_in_the_folders_of_the_machines(lab, tmp_path):
    for name, seconds in {"laptop": 0, "a": 0.01, "b": 0.01, "c": 0.3}.items():
        (tmp_path / f"{name}-code").mkdir()
        (tmp_path / f"{name}-code/mine.py").write_text(_SLOW_MODEL)
        (tmp_path / f"{name}-code/seconds").write_text(str(seconds))
        if seconds:
            lab.add(name, project=str(tmp_path / f"{name}-code"))
    model = f"{tmp_path}/laptop-code/mine.py:net"
    [folder] = lab.sweep(peers=3, model=model, rounds=12, steps=10, wait_for_all=False)["folder"]
    run = p2pfl.load_run(folder)
    whole = _assert_has_findings_of_machines(lab, run)
    limit = p2pfl.diagnose(run).limit
    assert (limit.cause, limit.evidence[:2]) == ("participation", "c ")
    times, true_times = (p2pfl.analysis.curves(each)["wall_s"] for each in (run, whole))
    np.testing.assert_allclose(times, true_times, rtol=1e-4)
    assert times.max() < 1.05 * run.summary["wall_s"]


@pytest.mark.slow
def test_run_that_has_filled_a_disk_waits_until_space_is_freed(lab, monkeypatch):
    disk = {"free": 3e6}
    run_child = SupervisedRun._run_child

    async def fail_unless_freed(run):
        if disk["free"] > 3e6:
            await run_child(run)
        else:
            run.stop("disk full")

    def free_space(line):
        lab.lines.append(line)
        if mentions(line, "waiting for a", "disk is full"):
            disk["free"] = 1e9

    monkeypatch.setattr(SupervisedRun, "_run_child", fail_unless_freed)
    monkeypatch.setattr("p2pfl.standby.supervised_run.free_bytes", lambda folder: disk["free"])
    lab.add("a")
    assert lab.sweep(peers=1, say=free_space)["error"].isna().all(), lab.lines
    assert len(lab.runs_of("a")) == 2


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "choco", "compressor": "top-k:fraction=.3"},
        {"algorithm": "gradient-tracking", "compressor": "none", "topology": "star"},
        {"data": "heart", "tune": 2},
        {"data": "quadratic", "model": "mlp", "alpha": 0.0},
        {"data": "chats", "model": "log-bilinear", "alpha": 0.0},
        {"algorithm": "fedavg", "weighting": "examples"},
        {"compressor": "quantize:bits=4", "topology": "one-peer-exponential"},
        {"optimizer": "adam", "lr": 0.1, "common_model": True},
    ],
    ids=lambda settings: "-".join(map(str, settings.values())),
)
def test_other_methods_equal_their_simulations(lab, settings):
    lab.add("a", max_peers=2)
    lab.add("b", max_peers=2)
    settings = {"peers": 4, "alpha": 0.5, **settings}
    _assert_equals_simulation(lab, lab.sweep(**settings), **settings)


@pytest.mark.parametrize(
    ("settings", "word"),
    [
        ({"latency": 0.2}, "latency"),
        ({"split": "shards:each=2"}, "split"),
        ({"algorithm": "pooled"}, "pooled"),
        ({"references": ["alone"]}, "baselines"),
        ({"optimizer": "torch.optim:RMSprop"}, "no code travels"),
        ({"topology": "stl-fw"}, "stl-fw"),
        ({"data": "rows.csv"}, "no data travels"),
    ],
)
def test_what_only_a_simulation_can_do_is_refused_before_connecting(tmp_path, settings, word):
    with pytest.raises(UsageError, match=word):
        p2pfl.sweep(grid={"seed": [0, 1]}, out=tmp_path, on="lan", **SMALL | settings)
    assert not (tmp_path / "plan.json").exists()


@pytest.mark.slow
def test_machines_that_do_not_fit_are_named_before_the_first_run(lab, tmp_path):
    own, changed = _project(tmp_path / "own"), _project(tmp_path / "changed")
    for project, width in ((own, 64), (changed, 32)):
        (project / "parts" / "deep").mkdir(parents=True)
        (project / "parts/deep/sizes.py").write_text(f"WIDTH = {width}")
    (own / "unused.py").touch()
    lab.add("a", project=str(shutil.copytree(own, tmp_path / "copy", ignore=shutil.ignore_patterns("unused.py"))))
    lab.add("b", project=str(changed))
    lab.add("c")
    with pytest.raises(UsageError, match="needs 3 peers"):
        lab.sweep(peers=3, model=f"{own}/mine.py:net")
    assert [line.split()[0] for line in lab.lines] == ["1", "b", "c"]
    assert "parts/deep/sizes.py differs" in lab.lines[1]
    assert "mine.py:net" in lab.lines[2]
    assert lab.children == []


@pytest.mark.slow
def test_exception_in_the_project_is_repeated_and_its_message_stays_on_the_machine(lab, tmp_path):
    laptop, first, second = (_project(tmp_path / name) for name in ("laptop", "first", "second"))
    lab.add("a", project=str(first))
    lab.add("b", project=str(second))
    settings = {"peers": 2, "model": f"{laptop}/mine.py:net"}
    (second / "fail").write_text("once")
    _assert_equals_simulation(lab, lab.sweep(**settings), **settings)
    (second / "fail").write_text("always")
    [error] = lab.sweep(seed=1, **settings)["error"]
    assert error.startswith("b: ")
    assert "ZeroDivisionError in mine.py, line 8" in error
    assert [len(lab.runs_of(name)) for name in "ab"] == [5, 5]
    received = [file.read_text() for file in (tmp_path / "live").rglob("*") if file.is_file()]
    assert not any("secret" in text for text in [*lab.lines, *received])
    assert any("secret" in getattr(event, "text", "") for event in lab.owner_events)


@pytest.mark.slow
def test_run_that_one_machine_refuses_is_stopped_on_a_machine_that_starts_it_late(lab, monkeypatch):
    start = StandbyMachine._start

    async def start_late_or_refuse(machine, caller, request):
        if 0 in request.seats:
            raise Denied("not ready", "it is busy")
        await asyncio.sleep(0.3)
        await start(machine, caller, request)

    monkeypatch.setattr(StandbyMachine, "_start", start_late_or_refuse)
    monkeypatch.setattr("p2pfl.sweeps.on_lan.MAX_ATTEMPTS", 1)
    lab.add("a")
    lab.add("b")
    assert lab.sweep(peers=2)["error"].tolist() == ["a: it is busy"]
    assert [child.process.is_alive() for child in lab.children] == [False]


@pytest.mark.slow
def test_machine_that_cannot_start_a_process_fails_the_run_and_stays_available(lab, monkeypatch):
    def fail(function, *, environment):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr("p2pfl.standby.supervised_run.start_interpreter", fail)
    monkeypatch.setattr("p2pfl.sweeps.on_lan.MAX_ATTEMPTS", 2)
    lab.add("a")
    assert lab.sweep(peers=1)["error"][0].startswith("a: OSError")
    assert len(lab.runs_of("a")) == 2


_START = {"entry": "start", "seat": 0}
_PHASE = {"entry": "phase", "seat": 0, "state": "training", "round": 0}
_RESULT = {"entry": "result", "seat": 0, "end": "completed", "model_kind": "own", "scores": {}, "epsilon": None}
_RESULT |= dict.fromkeys(("rounds", "model_round", "wall_s", "bytes_sent", "bytes_received", "control_bytes_sent"), 3)
_BAD_RECORDS = {
    "not json": RecordPart(b"\x1b[2J\n"),
    "oversized": RecordPart(b" " * 61_000 + b"\n"),
    "no result": RecordPart(b"", is_last=True),
    **{
        name: RecordPart("".join(f"{json.dumps(entry)}\n" for entry in entries).encode())
        for name, entries in {
            "unknown field": [_START | {"file": "../x"}],
            "other seat": [_START | {"seat": 1}],
            "late round": [_START, _PHASE | {"round": 4}],
            "before start": [_PHASE],
            "no rounds": [_START, _RESULT],
        }.items()
    },
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", _BAD_RECORDS)
def test_bad_record_fails_the_run_and_leaves_no_file(lab, name, monkeypatch):
    monkeypatch.setattr("p2pfl.sweeps.on_lan.MAX_ATTEMPTS", 1)

    @asynccontextmanager
    async def service(node):
        answers = {
            DescribeMachine: Offer(release=installed_version(), max_peers=1, code=ProjectCode()),
            StartSweepRun: None,
            FetchRecord: _BAD_RECORDS[name],
        }

        async def answer(caller, request):
            return answers[type(request)]

        for request_type in answers:
            node.register_handler(request_type, answer)
        yield

    lab.add("a", service)
    [row] = lab.sweep(peers=1).to_dict("records")
    assert row["error"] == "a: it sent an oversized or malformed record"
    assert [file.name for file in (lab.folder / row["folder"]).glob("[!.]*")] == ["sweep.json"]


@pytest.mark.exhaustive
def test_machine_is_asked_again_if_the_first_request_is_lost(lab, monkeypatch):
    ask = GridNode.ask
    lost = set()

    async def lose_first_request(node, peer, request, **options):
        if isinstance(request, DescribeMachine) and peer not in lost:
            lost.add(peer)
            raise NetworkError("the link has closed")
        return await ask(node, peer, request, **options)

    monkeypatch.setattr(GridNode, "ask", lose_first_request)
    lab.add("a", max_peers=2)
    assert lab.sweep(peers=2)["error"].isna().all()
