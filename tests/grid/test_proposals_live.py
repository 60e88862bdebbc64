"""Tests in which owner processes train a proposed model, and the scientist's traffic is checked for leaked samples."""

import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import ClassVar

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.budget.model_cost import UnaccountedRun, record_unaccounted_run
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.published_datasets import get_published_dataset
from p2pfl.grid.client import Network
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.requests import Request
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.grid.publication.publish import publish
from p2pfl.storage.keys.network_keys import join_network, load_key_ring
from p2pfl.storage.models.model_files import read_model_metadata
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import GRID_PURPOSE
from p2pfl.types import PeerId
from tests.support.live import LOOPBACK, TIMEOUT_S, Live, LiveProcess
from tests.support.traffic_capture import CapturingTransport, find_leaked_images

NAMES = ("ann", "ben", "cleo", "dora", "emil")
ROUNDS = 5


class SampleRequest(Request[bytes], frozen=True):
    """A request for a raw sample, which no real owner's node handles."""

    max_response_bytes: ClassVar[int] = 1 << 20


@pytest.fixture
def owners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Live]]:
    """Five machines in one network, each with a partition of MNIST."""
    policy_file = tmp_path / "policy.toml"
    policy_file.write_text(PRESETS["train-clip"].replace("who = []", 'who = ["members"]'))
    with ExitStack() as stack:
        machines: dict[str, Live] = {}
        for name in NAMES:
            live = machines[name] = stack.enter_context(Live(tmp_path / name))
            if name != NAMES[0]:
                live.network, live.key = machines[NAMES[0]].network, machines[NAMES[0]].key
                monkeypatch.setenv("P2PFL_HOME", str(live.home))
                join_network(live.key.token)
        published = []
        for part, (name, live) in enumerate(machines.items(), start=1):
            partition_flags = ("--part", f"{part}/5", "--alpha", "1")
            published.append(
                live.command(
                    name, "dataset", "add", "digits", "mnist10k", *partition_flags, "--policy", str(policy_file)
                )
            )
        assert [process.wait_for_exit() for process in published] == [0] * 5, published[0].output_tail()
        yield machines


def start_nodes(machines: dict[str, Live]) -> dict[str, LiveProcess]:
    return {
        name: live.command(name, "serve", "--name", name, "--network", live.network, "--interface", LOOPBACK)
        for name, live in machines.items()
    }


def read_release_log(live: Live, key: str = "releases") -> list[dict[str, object]]:
    process = live.command("owner", "log", "--json")
    assert process.wait_for_exit() == 0, process.output_tail()
    entries: list[dict[str, object]] = json.loads("\n".join(process.out))[key]
    return entries


@pytest.mark.exhaustive
@pytest.mark.computes
@pytest.mark.waits(35)
def test_owners_train_proposed_model_without_leaking_samples(
    owners: dict[str, Live], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = owners["ann"]
    nodes = start_nodes(owners)
    monkeypatch.setenv("P2PFL_HOME", str(first.home))  # only to read the network key
    ring = load_key_ring(first.network)
    assert ring is not None
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "scientist"))
    scientist = Identity(b"s" * 32)
    transport = CapturingTransport(LOOPBACK, ring.beside(GRID_PURPOSE), scientist)
    node = GridNode("sofia", key=ring, identity=scientist, observer=True, interface=LOOPBACK, transport=transport)
    with Network(node) as network:
        datasets = network.search("#digits", wait_s=TIMEOUT_S)
        while len(datasets) < len(NAMES):
            datasets = network.search("#digits")
        model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
        settings = {"lr": 2.0, "min_peers": 4, "topology": "complete"}
        run = network.propose(model, data="#digits", rounds=ROUNDS, name="{x} {id:>9}", **settings)
        initial_statuses = {answer.name: answer.standing for answer in run.refresh().answers}
        assert {name: status.state for name, status in initial_statuses.items()} == dict.fromkeys(NAMES, "waiting")
        assert "contains that sample" in initial_statuses["ann"].why  # so the request is queued for the owner
        decisions = [
            live.command(
                name,
                *(
                    ("requests", "deny", run.id, "--reason", "no consent")
                    if name == "emil"
                    else ("requests", "approve", run.id)
                ),
            )
            for name, live in owners.items()
        ]
        assert [decision.wait_for_exit() for decision in decisions] == [0] * 5, decisions[0].output_tail()

        owners["dora"].wait_until(
            "two rounds are done", lambda: nodes["dora"].output_contains(f"round 2 of {ROUNDS}"), 4 * TIMEOUT_S
        )
        nodes["dora"].signal(signal.SIGINT)
        record = run.wait(4 * TIMEOUT_S).refresh()
        final_statuses = {answer.name: answer.standing for answer in record.answers}
        assert (final_statuses["emil"].state, final_statuses["emil"].why) == ("denied", "no consent")
        assert nodes["dora"].wait_for_exit() == 0
        partners = run.averaged_with["ann"]
        assert partners is not None
        assert partners.keys() == {"ben", "cleo", "dora"}
        # The count depends on when the signal arrived.
        released = sum(entry["what"] == "update" for entry in read_release_log(owners["dora"]))
        assert 1 <= partners["dora"] <= released

        trained = run.model()
        data = p2pfl.load_data("mnist10k")
        inputs, targets = data.test.batch(torch.arange(len(data.test)))
        accuracy = float((trained(inputs).argmax(1) == targets).float().mean())
        assert accuracy >= 0.85
        rebuilt = network.run(run.id).model()  # as after a restart, without the original module
        assert torch.allclose(rebuilt(inputs), trained(inputs), atol=1e-4)
        assert record.metrics["accuracy"] == run.outcome.mean("accuracy") == pytest.approx(accuracy, abs=0.03)
        assert (run.outcome.end, run.outcome.rounds, len(run.outcome.participants)) == ("completed", ROUNDS, 4)

        images = data.train.inputs.numpy()
        assert sum(map(len, transport.received)) > 100_000  # the traffic includes at least the model
        assert find_leaked_images(transport.received, images) == set()
        leaker = start_leaking_member(ring.key.token, images[7].tobytes(), transport.addresses[0])
        with leaker:
            network.run_coroutine(lambda: node.ask(leaker.node.id, SampleRequest(), timeout_s=TIMEOUT_S))
        assert find_leaked_images(transport.received, images) == {7}

    for name in ("ann", "ben", "cleo"):
        releases = read_release_log(owners[name])
        assert [entry["round"] for entry in releases if entry["what"] == "update"] == list(range(ROUNDS))
        assert {entry["request"] for entry in releases} == {run.id}
        assert all(scientist.peer in entry["also"] for entry in releases if entry["what"] == "update")
    # The only release is the catalog entry.
    assert [entry["what"] for entry in read_release_log(owners["emil"], "other_releases")] == ["schema"]
    assert read_release_log(owners["emil"]) == []


def start_leaking_member(key: str, sample: bytes, address: str) -> Network:
    """Start a member that deliberately leaks a sample, to show that the leak detector works."""
    node = GridNode("mallory", key=key, identity=Identity(b"m" * 32), interface=LOOPBACK, peers=(address,))

    async def send_sample(peer: PeerId, request: SampleRequest) -> bytes:
        return sample

    node.register_handler(SampleRequest, send_sample)
    return Network(node)


@pytest.mark.exhaustive
@pytest.mark.computes
@pytest.mark.waits(20)
def test_after_training_without_noise_only_built_in_model_has_epsilon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text('recipes = ["train"]\nwho = ["members"]\nepsilon = 8.0\nmodel = "members"\n', encoding="utf-8")
    with Live(tmp_path / "ann") as ann, Live(tmp_path / "ben") as ben:
        ben.network = ann.network
        monkeypatch.setenv("P2PFL_HOME", str(ben.home))
        join_network(ann.key.token)
        for part, live in enumerate((ann, ben), 1):
            flags = ("--part", f"{part}/5", "--policy", str(policy))
            added = live.command("owner", "dataset", "add", "digits", "mnist10k", *flags)
            assert added.wait_for_exit() == 0, added.output_tail()
        record_unaccounted_run(UnaccountedRun("without noise", get_published_dataset("digits").ledger_name))
        start_nodes({"ann": ann, "ben": ben})
        monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "scientist"))
        with Network(GridNode("sofia", key=ann.key.token, observer=True, interface=LOOPBACK)) as network:
            ann.wait_until("both datasets are found", lambda: len(network.search("#digits")) == 2)
            run = network.propose(nn.Sequential(nn.Flatten(), nn.Linear(784, 10)), data="#digits", rounds=2, epsilon=2)
            assert {reply.name: reply.standing.state for reply in run.refresh().answers}["ben"] == "waiting"
            assert ben.command("owner", "requests", "approve", run.id).wait_for_exit() == 0
            with pytest.warns(UserWarning, match="no epsilon for the rows of ben"):
                answers = run.wait(4 * TIMEOUT_S).refresh().answers
            run.model()
            built_in = network.propose("logistic", data="#digits", rounds=2, epsilon=2).wait(4 * TIMEOUT_S)
            assert read_model_metadata(built_in.fetch()).protection.covers_origin
            assert [reply.standing.model_epsilon for reply in built_in.refresh().answers] == [2.0, 2.0]
            diverged = network.propose("logistic", data="#digits", rounds=2, epsilon=2, lr=1e4)
            with pytest.raises(UsageError, match="diverged"):
                diverged.wait(4 * TIMEOUT_S)
            assert (diverged.outcome.end, diverged.outcome.model) == ("diverged", None)
    assert {answer.name: answer.standing.model_epsilon for answer in answers} == {"ann": 2.0, "ben": 0.0}
    card = publish("digits", run.id).card
    assert not card.epsilon
    assert "no guarantee" in card.privacy
