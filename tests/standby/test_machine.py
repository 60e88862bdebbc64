"""Tests the waiting process of a standby machine through its requests."""

import time

import pytest

from p2pfl.budget.source import random_id
from p2pfl.errors import Denied
from p2pfl.events import Told
from p2pfl.standby.messages import DescribeMachine, FetchRecord, StartSweepRun, StopSweepRun
from tests.support.standby import run_spec


def _request(machine, spec=None, seats=(0,)):
    return StartSweepRun(random_id(), spec or run_spec(), seats, machine.id)


def _failure(ask, machine, id):
    offset = 0
    while not (part := ask(machine, FetchRecord(id, offset))).is_last:
        offset += len(part.lines)
        time.sleep(0.01)
    return part.failure


def test_refused_run_imports_reads_and_writes_nothing(lab, tmp_path):
    machine = lab.add("a", project=str(tmp_path))
    ask = lab.member("laptop")
    for request in (
        _request(machine, run_spec({"model": "this:load"})),
        _request(machine, run_spec(data=str(tmp_path / "rows.csv"))),
        _request(machine, run_spec({"topology": "ring.toml"})),
        _request(machine, seats=(0, 1)),
        _request(machine, seats=(2,)),
    ):
        with pytest.raises(Denied, match="not allowed"):
            ask(machine, request)
    assert (lab.children, lab.runs_of("a")) == ([], [])


@pytest.mark.slow
def test_file_with_the_name_of_a_topology_is_not_read(lab, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "edges").write_text("0 1\n")
    machine = lab.add("a", max_peers=2)
    ask = lab.member("laptop")
    request = _request(machine, run_spec({"topology": "edges"}), seats=(0, 1))
    ask(machine, request)
    assert _failure(ask, machine, request.id).error_type == "RecipeError"


def test_only_named_submitters_learn_anything(lab):
    machine = lab.add("a", submitters=frozenset({"x" * 52}))
    ask = lab.member("laptop")
    for request in (DescribeMachine(), _request(machine), FetchRecord(random_id(), 0)):
        with pytest.raises(Denied, match="--submitter"):
            ask(machine, request)


def test_run_belongs_to_its_submitter(lab):
    machine = lab.add("a")
    first, second = lab.member("first"), lab.member("second")
    request = _request(machine)  # its second peer never starts
    first(machine, request)
    first(machine, request)
    assert second(machine, DescribeMachine()).user == "first"
    with pytest.raises(Denied, match="in use by first"):
        second(machine, _request(machine))
    with pytest.raises(Denied):
        second(machine, FetchRecord(request.id, 0))
    second(machine, StopSweepRun(request.id))
    assert first(machine, DescribeMachine()).run == request.id
    first(machine, StopSweepRun(request.id))
    assert _failure(first, machine, request.id).cause == "stopped by submitter"
    assert second(machine, DescribeMachine()).user == ""
    assert [child.process.is_alive() for child in lab.children] == [False]
    assert any(isinstance(event, Told) and event.text.startswith("first") for event in lab.owner_events)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("terms", "cause"), [({"max_hours": 1e-5}, "time limit"), ({"max_bytes": 10**5}, "disk limit")]
)
def test_limit_of_the_owner_ends_the_run_and_prevents_the_next(lab, terms, cause):
    machine = lab.add("a", **terms)
    ask = lab.member("laptop")
    request = _request(machine)
    ask(machine, request)
    (lab.runs_of("a")[0] / "written by the project").write_bytes(bytes(10**5))
    assert _failure(ask, machine, request.id).cause == cause
    with pytest.raises(Denied, match="owner allows"):
        ask(machine, _request(machine))
