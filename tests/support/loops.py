"""Runs training loops with `p2pfl.gossip` in threads of this process, with TLS on loopback and without mDNS."""

import threading
from concurrent.futures import Future

import torch
from torch import nn

import p2pfl
from p2pfl.events import Listening
from p2pfl.live.access.discovery import no_discovery
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.storage.keys.network_keys import load_key_ring
from tests.support.slack import SLACK

TIMEOUT_S = 20 * SLACK


class Loops:
    """A network of loops. `events` has each peer's events, by its name."""

    def __init__(self, **options):
        if load_key_ring("home") is None:
            p2pfl.create_network("home")
        self._options = {"progress": False, "interface": "127.0.0.1", "port": 0, **options}
        self._listening = []
        self.events = {}

    def options(self, name, **options):
        """Return the keywords that make a peer a member of this network."""
        sinks = (self.events.setdefault(name, []).append, self._record_address)
        return {"name": name, "discovery": self._discover, "sinks": sinks, **self._options, **options}

    def _record_address(self, event):
        if isinstance(event, Listening):
            self._listening.append(event)

    def _discover(self, found, warn):
        """Report the peers that listen already. Later ones report this peer."""
        for event in tuple(self._listening):
            found(PeerCandidate(event.peer, "home", event.addresses))
        return no_discovery(found, warn)

    def train(self, site, steps, every=2, after_step=lambda peer, step: None, **options):
        """Run a site's loop inside the block, and return the peer."""
        with p2pfl.gossip(site.model, site.optimizer, every=every, **self.options(site.name, **options)) as peer:
            for step in range(steps):
                site.step()
                after_step(peer, step)
        return peer


class Site:
    """A model with its own data and optimizer. Sites with different numbers start from different weights."""

    def __init__(self, number, model=None, dtype=torch.float64):
        draws = torch.Generator().manual_seed(number)
        self.name = f"site-{number}"
        self.model = (model or nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2))).to(dtype)
        for parameter in self.model.parameters():
            parameter.data.copy_(torch.randn(parameter.shape, generator=draws) / 2)
        self.inputs, self.targets = (torch.randn(16, size, generator=draws, dtype=dtype) for size in (4, 2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.5)

    def loss(self):
        return nn.functional.mse_loss(self.model(self.inputs), self.targets)

    def step(self):
        self.optimizer.zero_grad()
        self.loss().backward()
        self.optimizer.step()

    @property
    def weights(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).detach().cpu()


def start(function, *arguments, **keywords):
    """Call a function in a daemon thread, so that a hanging loop fails its test instead of blocking the suite."""
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments, **keywords))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def results(*futures):
    return [future.result(TIMEOUT_S) for future in futures]


def train_together(sites, steps, **options):
    """Train sites for one number of steps, or for one number each, and return their peers."""
    loops, counts = Loops(min_peers=len(sites)), steps if isinstance(steps, tuple) else (steps,) * len(sites)
    return results(*(start(loops.train, site, count, **options) for site, count in zip(sites, counts, strict=True)))


def have_same_weights(sites):
    return all(torch.equal(site.weights, sites[0].weights) for site in sites)
