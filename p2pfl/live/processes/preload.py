"""Imports the modules that peers need. The fork server imports this module, so that its children start at once."""

from p2pfl.lazy_torch import import_with_torch

import_with_torch(
    "p2pfl.live.peer", "p2pfl.learning.training.learner_builder", "p2pfl.live.processes.pool", "aiohttp", "zeroconf"
)
