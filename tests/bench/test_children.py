"""Tests that benchmark child processes leave Ctrl-C, which reaches the whole process group, to their parent."""

import signal
from multiprocessing.connection import Connection

import pytest

from p2pfl.bench.harness.children import run_children


def interrupt_self(index: int, barrier: object, pipe: Connection) -> None:
    signal.raise_signal(signal.SIGINT)
    pipe.send({"index": index})


@pytest.mark.slow
def test_child_ignores_ctrl_c() -> None:
    assert run_children(interrupt_self, 2) == [{"index": 0}, {"index": 1}]
