"""Runs standby machines in the test's process, on loopback and without mDNS. Their children are forked."""

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

import p2pfl
from p2pfl.grid.node.node import STANDBY_SEAT, GridNode
from p2pfl.grid.node.session import Session
from p2pfl.live.access.discovery import no_discovery
from p2pfl.runtime.processes import ChildProcess
from p2pfl.standby.data_digest import observe_own_data
from p2pfl.standby.data_watch import DataWatch
from p2pfl.standby.machine import standby_service
from p2pfl.standby.messages import RunSpec
from p2pfl.standby.terms import Terms
from p2pfl.telemetry.version import installed_version
from tests.support import programs

NETWORK = "lab"
SMALL = {"data": "digits", "model": "logistic", "rounds": 3, "steps": 2, "wait_for_all": True}
_loopback_node = partial(GridNode, interface="127.0.0.1", port=0, discovery=no_discovery)


def run_spec(settings=(), **fields) -> RunSpec:
    """Return a valid run of two peers on the digits, with these changes."""
    defaults = {"release": installed_version(), "peers": 2, "data": "digits"}
    return RunSpec(settings={"model": "logistic", "rounds": 3, **dict(settings)}, **defaults | fields)


class StandbyLab(ExitStack):
    """The machines of one network. `lines` collects what sweeps report, and `owner_events` what the owners see."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.folder = folder
        self.lines: list[str] = []
        self.owner_events = []
        self.machines: dict[str, Session] = {}
        self.children: list[ChildProcess] = []
        programs.start_fork_server()  # otherwise a machine's event loop would start it, while a request waits
        p2pfl.create_network(NETWORK)
        monkeypatch.setattr("p2pfl.sweeps.on_lan.GridNode", _loopback_node)
        monkeypatch.setattr("p2pfl.sweeps.lan_machines._SEARCH_INTERVAL_S", 0.02)
        monkeypatch.setattr("p2pfl.sweeps.lan_machines._SETTLE_S", 0.1)
        monkeypatch.setattr("p2pfl.standby.supervised_run.start_interpreter", self._fork)

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(session.node.addresses[0] for session in self.machines.values())

    def terms(self, name: str, **changes) -> Terms:
        (self.folder / name).mkdir(exist_ok=True)
        defaults = {"folder": str(self.folder / name), "max_hours": 1.0, "max_bytes": 10**9, "device": "cpu"}
        return Terms(**defaults | changes)

    def add(self, name: str, service=None, **terms) -> GridNode:
        """Start a machine with these terms, or with another service in place of the real one."""
        sinks = (self.owner_events.append,)
        node = _loopback_node(name, observer=True, seat=STANDBY_SEAT, peers=self.addresses, sinks=sinks)
        service = service or _real_service(self.terms(name, **terms))
        self.machines[name] = self.enter_context(Session(node, [service]))
        return node

    def member(self, name: str) -> Callable[..., object]:
        """Start another member, and return a function that sends a request to a machine."""
        session = self.enter_context(Session(_loopback_node(name, observer=True, peers=self.addresses)))

        def ask(machine, request):
            return session.run_coroutine(lambda: session.node.ask(machine.id, request))

        return ask

    def sweep(self, grid=None, out="live", **settings):
        """Run a sweep on the machines, with the settings `SMALL` unless they are changed or None."""
        settings = {key: value for key, value in (SMALL | settings).items() if value is not None}
        settings.setdefault("say", self.lines.append)
        return p2pfl.sweep(grid=grid, out=self.folder / out, on="lan", address=self.addresses[0], **settings)

    def runs_of(self, name: str) -> list[Path]:
        return sorted((self.folder / name).iterdir())

    def _fork(self, function, *, environment) -> ChildProcess:
        context = programs.fork_context()
        parent_end, child_end = context.Pipe()
        process = context.Process(target=_run, args=(function, child_end, {**os.environ, **environment}), daemon=True)
        with child_end:
            process.start()
        self.children.append(ChildProcess(process, parent_end))
        return self.children[-1]


def _real_service(terms: Terms):
    def read():
        return observe_own_data(terms)[1]

    return partial(standby_service, terms, data=DataWatch(read(), read) if terms.has_own_data else None)


def _run(function, pipe: Connection, environment) -> None:
    os.environ.update(environment)
    function(pipe)
