"""Tests for the console's privacy audits: progress, results and cancellation."""

import threading

import pytest

from p2pfl.desk.requests.audit_process import audit_request
from p2pfl.desk.requests.audits import AuditRunner
from p2pfl.errors import UsageError
from p2pfl.grid.policy.queue import RequestQueue
from tests.support.audit_requests import AGES, WARDS, make_table_request
from tests.support.messages import mentions


@pytest.fixture
def request_id(tmp_path):
    return make_table_request(tmp_path)


@pytest.fixture
def runner():
    audit_runner = AuditRunner()
    yield audit_runner
    audit_runner.close()
    join_audit_threads()


def join_audit_threads():
    """Wait until all audit threads have finished."""
    for thread in threading.enumerate():
        if thread.name == "p2pfl-audit":
            thread.join(120)
            assert not thread.is_alive()


@pytest.mark.exhaustive
def test_table_audit_reports_real_and_reconstructed_rows(request_id):
    progress = []
    result = audit_request(request_id, lambda **state: progress.append(state), time_limit_s=600)
    assert [state["step"] for state in progress] == list(range(1, 10))
    assert {state["steps"] for state in progress} == {9}
    assert result["verdict"] == "fail"
    assert mentions(result["finding"], "can reconstruct", "rows")
    assert "age within" in result["notes"][0]
    for row in result["rows"]:
        assert row["count"] == len(row["cells"]) == 5
        assert row["right"] == sum(cell["known"] for cell in row["cells"])
        cells = {cell["column"]: cell["real"] for cell in row["cells"]}
        assert int(cells["age"]) in AGES
        assert cells["ward"] in WARDS
        assert cells["smokes"] in ("yes", "no")
    assert sum(row["right"] for row in result["rows"]) > sum(row["guessed"] for row in result["rows"])


@pytest.mark.exhaustive
def test_audit_runs_in_child_process_until_done(request_id, runner):
    assert runner.state(request_id) is None
    runner.start(request_id[:8])
    runner.start(request_id)  # a second start has no effect
    assert runner.state(request_id)["state"] in ("waiting", "running")
    join_audit_threads()
    done = runner.state(request_id)
    assert (done["state"], done["verdict"], len(done["rows"])) == ("done", "fail", 3)
    RequestQueue().deny(request_id, "no consent")
    runner.start(request_id)
    join_audit_threads()
    assert "weights have been deleted" in runner.state(request_id)["why"]


@pytest.mark.exhaustive
def test_audit_can_be_stopped_and_unknown_request_is_rejected(request_id, runner):
    runner.start(request_id)
    runner.stop(request_id)
    assert runner.state(request_id) is None
    join_audit_threads()
    with pytest.raises(UsageError, match="no request has an ID"):
        runner.start("0000")
