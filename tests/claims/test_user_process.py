"""Tests that p2pfl leaves the user's process as it found it."""

import json
import pickle
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from p2pfl.errors import suppress_warnings
from p2pfl.runtime.worker_thread import DaemonExecutor
from tests.support.slack import SLACK

PROGRAM = Path(__file__).parents[1] / "support/user_process.py"
CALLS = {
    "plain": "public_names load_data simulate private predict export sweep plots pretrained async_peers workers ray",
    "own zeroconf": "own_zeroconf local_network peers fit",
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("calls", CALLS.values(), ids=CALLS)
def test_public_api_leaves_process_unchanged(tmp_path, calls):
    """Needs a new interpreter, because pytest has its own log handlers, and imports take effect only once."""
    command = [sys.executable, PROGRAM, *calls.split()]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100 * SLACK, check=False)
    assert process.returncode == 0, process.stderr
    assert json.loads(process.stdout.splitlines()[-1]) == {}


@pytest.mark.slow
@pytest.mark.parametrize("has_filters", [True, False])
def test_scikit_learn_works_while_warnings_are_suppressed(has_filters):
    """A custom metric runs inside such a block, and scikit-learn passes the filters on to its jobs."""
    from sklearn.ensemble import RandomForestClassifier

    if not has_filters:
        warnings.resetwarnings()
    before = list(warnings.filters)
    with suppress_warnings("noise"):
        RandomForestClassifier(2).fit([[0], [1]], [0, 1])
        pickle.dumps(warnings.filters)
    assert warnings.filters == before


def test_many_workers_restore_switch_interval():
    before, workers = sys.getswitchinterval(), [DaemonExecutor("worker") for _ in range(15)]
    during = [worker.submit(sys.getswitchinterval).result() for worker in workers]
    for worker in workers:
        worker.shutdown()
    assert (during[-1], sys.getswitchinterval()) == pytest.approx((0.0005, before))
