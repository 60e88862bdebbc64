"""Tests that jobs run in forked child processes, and that the fork server stops when it is idle."""

import pytest

from tests.support import programs

TWO_JOBS_SCRIPT = """
import asyncio, multiprocessing.forkserver
from p2pfl.errors import Denied
from p2pfl.grid.child import process
from p2pfl.grid.child.jobs import ReleaseModelJob

process._fork_server.idle_timeout_s = 0.0

async def main():
    for _ in range(2):
        try:
            await process.run_job(ReleaseModelJob(request="none", recipient="p"), 60.0)
        except Denied as error:
            print(error.reason, error.detail)
        while multiprocessing.forkserver._forkserver._forkserver_pid:
            await asyncio.sleep(0)
        print("the server has ended")

asyncio.run(main())
"""


@pytest.mark.exhaustive
def test_fork_server_restarts_for_next_job_after_idle_timeout() -> None:
    result = programs.python("-c", TWO_JOBS_SCRIPT, within_s=60)
    assert result.stderr == ""
    refusal = "not ready no request has an ID starting with 'none'. To list the requests, run: p2pfl requests"
    assert result.stdout.splitlines() == [refusal, "the server has ended"] * 2
