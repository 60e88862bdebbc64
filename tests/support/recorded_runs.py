"""Executes a run over real sockets, and records every data-derived payload that reaches the transport.

    python recorded_runs.py KIND [kill]

Before a payload is sent, it is appended to `payloads.jsonl` and checked against the release log and the privacy ledger
on disk. With `kill`, the process kills itself with SIGKILL right after recording a payload in the middle of the run.
"""

import asyncio
import dataclasses
import json
import os
import random
import sys
import time
from collections import Counter
from pathlib import Path

import torch
from torch import nn

import p2pfl
import p2pfl.live.access.config
from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import open_release_log
from p2pfl.budget.runs import summarize_sent_models
from p2pfl.budget.source import ReleaseSource
from p2pfl.desk.shared.budgets import make_epsilon_lookup
from p2pfl.events import Listening, RoundFinished
from p2pfl.fits.queries.secure_statistics import secure_statistics_async
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.checks import LoopSettings
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.access.discovery import lan_transport, no_discovery
from p2pfl.privacy.accounting import compute_epsilon
from p2pfl.privacy.release_chain import release_spends
from p2pfl.protocol import messages
from p2pfl.protocol.starting.schema_agreement import UNSPECIFIED_SCHEMA
from p2pfl.relay.client import RelayClient
from p2pfl.relay.messages import RelayGroup
from p2pfl.relay.participation import RelayRound, advance_round
from p2pfl.relay.server import RelayServer
from p2pfl.storage.keys.identities import load_or_create_identity
from p2pfl.trust.network_key import NetworkKey
from p2pfl.vectors.layout import ModelLayout
from tests.support.platforms import SIGKILL
from tests.support.proposals import NOW, SCIENTIST, WEIGHTS, proposal, request

PAYLOADS = Path("payloads.jsonl")
ENTRY_KINDS = {
    "schema": ("schema",),
    "scales": ("scales",),
    "masked scales": ("scales",),
    "model": ("update", "snapshot"),
    "masked": ("update", "totals"),
    "upload": ("upload",),
}


def assert_payloads_logged(payloads):
    """Assert that the release log covers every payload, and claims no more privacy than the ledger records."""
    entries, ledger = open_release_log().entries, Ledger()
    sent = Counter((item["sender"], item["to"], item["kind"]) for item in payloads)
    for (sender, to, kind), count in sent.items():
        covering = [
            entry
            for entry in entries
            if entry.peer == sender
            and (to is None or to in entry.recipients)
            and entry.what in ENTRY_KINDS[kind]
            and bool(entry.summed) == (kind in ("masked", "masked scales", "upload"))
        ]
        logged = sum(entry.count + entry.reserved for entry in covering)
        is_query = any(entry.what == "totals" for entry in covering)  # one entry covers all sums of a query
        assert logged >= (count if kind in ("model", "masked") and not is_query else 1), (
            sender,
            to,
            kind,
            count,
            logged,
        )
        for run in {entry.run for entry in covering if entry.noise}:
            last = max(item["round"] for item in payloads if (item["sender"], item["kind"]) == (sender, kind))
            assert any(item.run == run and item.round >= last for item in ledger.releases), (sender, kind, last)
    for run in summarize_sent_models(entries, make_epsilon_lookup(ledger)):
        spent = compute_epsilon(release_spends(item for item in ledger.releases if item.run == run.run), 1e-5)
        assert run.epsilon == (spent or None)


class PayloadJournal:
    def __init__(self, should_kill):
        self.payloads, self._should_kill = [], should_kill

    def add(self, sender, to, kind, token="", round=0):
        payload = {"sender": sender, "to": to, "kind": kind, "token": token, "round": round}
        if payload in self.payloads:
            return
        self.payloads.append(payload)
        with PAYLOADS.open("a") as file:
            print(json.dumps(payload), file=file)
        if self._should_kill(payload):
            os.kill(os.getpid(), SIGKILL)
        try:
            assert_payloads_logged(self.payloads)
        except AssertionError as error:  # if this propagated, the peer would treat it as a broken connection
            print(f"the release log does not cover the payload {payload}: {error}", file=sys.stderr, flush=True)
            os._exit(1)


class RecordingLink:
    def __init__(self, link, transport):
        self._link, self._transport = link, transport

    def __getattr__(self, name):
        return getattr(self._link, name)

    async def send(self, data):
        self._transport.record_message(messages.decode(data), self._link.authenticated_peer)
        await self._link.send(data)


class RecordingTransport:
    def __init__(self, transport, journal):
        self._transport, self._journal, self._name, self._offers = transport, journal, "", {}

    def __getattr__(self, name):
        return getattr(self._transport, name)

    async def connect(self, address):
        return RecordingLink(await self._transport.connect(address), self)

    def serve(self, service):
        def body(token, peer):
            response = service.get_body(token, peer)
            if response is not None:
                self.record_message(self._offers[token, peer], peer)
            return response

        def accept(link):
            return service.accept(RecordingLink(link, self))

        return self._transport.serve(dataclasses.replace(service, accept=accept, get_body=body))

    def record_message(self, message, to):
        if isinstance(message, messages.Hello):
            self._name = message.me.name
        if isinstance(message, messages.ModelOffer):  # an offer contains the model's hash, so it counts as the model
            self._offers[message.token, to] = message
            self._journal.add(self._name, to, "masked" if message.masked else "model", message.token, message.round)
        running = getattr(message, "running", None)
        schema = getattr(running or message, "meaning", b"")
        if schema not in (b"", UNSPECIFIED_SCHEMA) or getattr(message, "data", ""):
            self._journal.add(self._name, to, "schema")
        if isinstance(message, messages.ModelReady) and b'"scales"' in schema:
            self._journal.add(self._name, to, "scales")
        if isinstance(message, messages.ModelReady) and message.share:
            self._journal.add(self._name, to, "masked scales")


class LoopbackNetwork:
    """A group of peers on loopback, in which later peers are given the address of the first."""

    def __init__(self):
        self._address = asyncio.get_running_loop().create_future()
        self._first = True

    async def connection_options(self, *sinks):
        def listen(event):
            if isinstance(event, Listening) and not self._address.done():
                self._address.set_result(event.addresses[:1])

        first, self._first = self._first, False
        peers = () if first else await self._address
        return {"interface": "127.0.0.1", "discovery": no_discovery, "peers": peers, "sinks": (listen, *sinks)}

    async def train(self, name, model=None, *, sinks=(), stop_after=None, **settings):
        def stop(event):
            if stop_after is not None and stop_after(event):
                peer.stop()

        data = make_samples(name) if model != "logistic" else write_table(name)
        settings = {"dataset": f"rows of {name}", "rounds": 6, "steps": 1, **settings}
        peer = p2pfl.Peer(
            name, model or nn.Linear(4, 2), data, **await self.connection_options(stop, *sinks), **settings
        )
        return await peer.run()


def make_samples(name):
    inputs = torch.randn(200, 4, generator=torch.Generator().manual_seed(ord(name)))
    return inputs, (inputs[:, 0] > 0).long()


def write_table(name):
    rng = random.Random(name)
    rows = (f"{rng.gauss(60, 9):.2f},{rng.choice('xy')},{rng.choice(['no', 'yes'])}\n" for _ in range(80))
    Path(f"{name}.csv").write_text("age,ward,ill\n" + "".join(rows))
    return f"{name}.csv"


async def train_together(names, model=None, **settings):
    network = LoopbackNetwork()
    await asyncio.gather(*(network.train(name, model, min_peers=len(names), **settings) for name in names))


async def run_late_join():
    network, running, joined = LoopbackNetwork(), asyncio.Event(), asyncio.Event()

    def on_event(event):
        if isinstance(event, RoundFinished):
            running.set()

    async def join_late():
        await running.wait()
        await network.train("e", rounds=0, stop_after=lambda event: isinstance(event, RoundFinished))
        joined.set()

    settings = {"secure": True, "topology": "complete", "rounds": 0, "min_peers": 4, "noise": 50.0}
    early = (
        network.train(name, sinks=(on_event,), stop_after=lambda _: joined.is_set(), **settings) for name in "abcd"
    )
    await asyncio.gather(*early, join_late())


async def run_statistics():
    network = LoopbackNetwork()

    async def query(name):
        await secure_statistics_async({"age": range(20)}, min_peers=3, name=name, **await network.connection_options())

    await asyncio.gather(*map(query, "abc"))


async def run_relay():
    group, layout = RelayGroup(NetworkKey("lab", bytes(32))), ModelLayout((("weight", (8,)),), "float32")
    async with RelayServer(Path("relay"), lambda text: None).serve("127.0.0.1", 0) as address:
        for name in "abcab":
            round = RelayRound(
                group, 1, 3, load_or_create_identity("lab", name), name, source=ReleaseSource(f"rows of {name}")
            )
            await advance_round(address, round, torch.ones(8), layout, time.process_time)


async def run_grid():
    submitted = proposal(rounds=4, steps=1, noise=4.0, min_peers=2)
    policy = 'recipes = ["train"]\nwho = ["members"]\nepsilon = 100.0\n'
    id = RequestQueue().put(request(policy, submitted), WEIGHTS).id
    approved = ApprovedRun(RequestQueue(), id, submitted, SCIENTIST, 200, now=lambda: NOW)

    def learner(recipe):
        applied = LoopSettings(200, recipe.batch_size, recipe.noise, recipe.clip, recipe.lr)
        return TorchLearner(
            nn.Linear(4, 2),
            make_samples("a"),
            leaving=lambda *round: approved.prepare_release(*round, applied),
            **recipe.learner_kwargs,
        )

    network = LoopbackNetwork()
    owner = network.train("a", learner, gate=approved, dataset="scans", **submitted.settings)
    await asyncio.gather(owner, network.train("b", **submitted.settings))


RUNS = {
    "plain": lambda: train_together("ab", "logistic", target="ill"),
    "secure": lambda: train_together("abcd", "logistic", target="ill", secure=True, topology="complete"),
    "noisy": lambda: train_together("ab", noise=4.0),
    "pairwise": lambda: train_together("ab", algorithm="pairwise", noise=4.0),
    "latecomer": run_late_join,
    "statistics": run_statistics,
    "relay": run_relay,
    "grid": run_grid,
}
KILL_CONDITIONS = {
    "latecomer": lambda payload: payload["token"].startswith("snapshot") and payload["round"] > 0,
    "statistics": lambda payload: payload["kind"] == "masked",
    "relay": lambda payload: payload["kind"] == "upload",
}


def main(kind, kill=""):
    should_kill = KILL_CONDITIONS.get(
        kind, lambda payload: payload["round"] >= 2
    )  # the third model has no separate log entry
    journal, put_share = PayloadJournal(lambda payload: kill and should_kill(payload)), RelayClient.put_share

    async def upload(client, number, peer, share):
        journal.add(next(name for name in "abc" if load_or_create_identity("lab", name).public == peer), None, "upload")
        await put_share(client, number, peer, share)

    RelayClient.put_share = upload
    p2pfl.live.access.config.lan_transport = lambda *arguments, **options: RecordingTransport(
        lan_transport(*arguments, **options), journal
    )
    p2pfl.create_network("lab")
    asyncio.run(RUNS[kind]())


if __name__ == "__main__":
    main(*sys.argv[1:])
