"""Remembers the blocks of `p2pfl.gossip` that this process has completed, so that the next one starts a new run."""

import hashlib
import os
import sys
from collections import defaultdict
from pathlib import Path

from p2pfl.protocol.loop_roster import LoopNotice
from p2pfl.storage.files.home import home

_completed_runs: defaultdict[tuple[Path, str, str, str], list[str]] = defaultdict(list)


def completed_runs(network: str, run_name: str, peer_name: str) -> list[str]:
    """Return the list with the run ID of each block that a peer has completed. The caller appends to it."""
    return _completed_runs[home(), network, run_name, peer_name]


def describe_block(number: int) -> LoopNotice:
    """Return the first notice of a block that follows `number` others."""
    script = Path(sys.argv[0]).name if sys.argv else ""
    return LoopNotice(hashlib.blake2b(os.fsencode(script), digest_size=4).hexdigest(), number)
