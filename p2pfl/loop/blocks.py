"""Keeps a block of `p2pfl.gossip` out of the runs of earlier blocks, and of other experiments."""

import hashlib
import multiprocessing
import os
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.protocol.messages.starting import Experiment
from p2pfl.storage.files.home import home

_completed_runs: defaultdict[tuple[Path, str, str, str], list[str]] = defaultdict(list)
_open_blocks: set[tuple[threading.Thread, str, str]] = set()


def completed_runs(network: str, run_name: str, peer_name: str) -> list[str]:
    """Return the list with the run ID of each block that a peer has completed. The caller appends to it."""
    return _completed_runs[home(), network, run_name, peer_name]


def describe_experiment(optimizer: object | None) -> Experiment:
    """Return what tells this script apart from others in a network."""
    script = Path(sys.argv[0]).name if sys.argv else ""
    return Experiment(_digest(script), "" if optimizer is None else _digest(type(optimizer).__name__))


def _digest(name: str) -> str:
    return hashlib.blake2b(os.fsencode(name), digest_size=4).hexdigest()


def check_not_worker() -> None:
    """Refuse a process that imports the script again as it starts, as a loader's worker does."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise UsageError(
            "a new process, such as a worker of a DataLoader, runs the whole script again, and would join the run as "
            'another peer. Put the script\'s training under `if __name__ == "__main__":`.'
        )


@contextmanager
def exclusive_block(network: str, run_name: str) -> Iterator[None]:
    """Refuse a block inside another one of the same run, because the thread would wait for itself."""
    block = (threading.current_thread(), network, run_name)
    if block in _open_blocks:
        raise UsageError(
            "this thread is already inside a block with the same network and run_name. Pass all modules to one block, "
            "as in p2pfl.gossip([generator, discriminator]), or give each block its own run_name."
        )
    _open_blocks.add(block)
    try:
        yield
    finally:
        _open_blocks.remove(block)
