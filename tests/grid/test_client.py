"""Tests for `p2pfl.connect`, the synchronous interface to a live network."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import Denied, NetworkError, RecipeError, UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.client import Network
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.requests import Request
from p2pfl.live.access.discovery import no_discovery
from tests.support.messages import mentions, naming

LOOPBACK = "127.0.0.1"
AGES = Schema(task="regression", shape=(2,))


class Unhandled(Request[int], frozen=True):
    """A request type for which no node has a handler."""


def start_owner(name: str = "north", port: int | None = None) -> Network:
    """Start an owner's node in this process and publish one dataset."""
    network = Network(GridNode(name, interface=LOOPBACK, port=port))

    async def publish() -> None:
        node = network.node
        node.publish(
            [DatasetCard(owner=node.id, owner_name=name, name="ages", schema=AGES, samples=70, tags=("health",))]
        )

    network.run_coroutine(publish)
    return network


@pytest.fixture
def north() -> Iterator[Network]:
    p2pfl.create_network("home")
    with start_owner() as network:
        yield network


@pytest.mark.system
def test_remote_training_accepts_mocks_and_rejects_private_data(north: Network) -> None:
    with p2pfl.connect(interface=LOOPBACK, peers=north.node.addresses) as network:
        mocks = network.mocks("#health")
        (data, _), *_ = p2pfl.FederatedDataLoader(mocks, batch_size=8)
        assert data.shape == (8, 2)
        assert data.location.name.startswith("ages of north (")
        datasets = network.search("#health")
        net, criterion = p2pfl.sendable(nn.Linear(2, 1)), nn.MSELoss()
        for location in (datasets, datasets[0]):
            with pytest.raises(UsageError) as raised:
                criterion(net.send(location)(torch.zeros(1, 2)), torch.zeros(1, 1))
            assert str(raised.value).splitlines()[1:] == [
                '  run = network.propose(net, criterion, data="#health", rounds=20)',
                "  net = run.wait().model()",
            ]
        with pytest.raises(UsageError, match=naming("'alice'", "worker")):
            net.send("alice")  # type: ignore[arg-type]


@pytest.mark.exhaustive
def test_invalid_proposal_advises_keywords(north: Network) -> None:
    with (
        p2pfl.connect(interface=LOOPBACK, peers=north.node.addresses) as network,
        pytest.raises(RecipeError, match=naming('compressor="top-k', 'algorithm="gossip"')),
    ):
        network.propose(nn.Linear(2, 1), data="#health", algorithm="choco")


@pytest.mark.exhaustive
def test_search_finds_dataset_and_its_owner_responds(north: Network) -> None:
    with p2pfl.connect(interface=LOOPBACK, peers=north.node.addresses) as network:
        datasets = network.search("#health")
        assert [(entry.name, entry.owner) for entry in datasets] == [("ages", north.node.id)]
        titles, line = repr(datasets).splitlines()
        assert titles.split() == ["owner", "name", "samples", "schema", "tags", "policy"]
        assert line.startswith("north  ages  70 ")
        assert line.endswith("  #health  locked")
        assert mentions(repr(network.search("#wealth")), "'home'", "#wealth", "#health")
        (listed_owner,) = network.owners
        assert (listed_owner.name, listed_owner.here, listed_owner.datasets) == ("north", True, ("ages",))
        with pytest.raises(Denied, match="unknown request"):
            network.run_coroutine(lambda: network.node.ask(datasets[0].owner, Unhandled()))
    with pytest.raises(NetworkError, match=naming("closed", "p2pfl.connect")):
        network.search()


@pytest.mark.exhaustive
def test_connect_works_inside_running_event_loop(north: Network) -> None:
    async def cell() -> int:
        with p2pfl.connect(interface=LOOPBACK, peers=north.node.addresses) as network:
            return len(network.search())

    assert asyncio.run(cell()) == 1


@pytest.mark.exhaustive
def test_client_reconnects_to_restarted_owner(north: Network) -> None:
    port = int(north.node.addresses[0].rpartition(":")[2])
    with p2pfl.connect(interface=LOOPBACK, peers=north.node.addresses) as network:
        assert network.owners[0].here
        north.close()
        assert not network.owners[0].here
        assert network.search("#health").away == {north.node.id}
        with start_owner(port=port) as restarted:
            assert restarted.node.id == north.node.id
            assert network.run_coroutine(
                lambda: network.node.wait_until(lambda: network.node.is_connected(north.node.id), 10.0)
            )


@pytest.mark.slow
def test_known_owner_is_rediscovered_without_multicast() -> None:
    def start_without_discovery(name: str, port: int | None = None, peers: tuple[str, ...] = ()) -> Network:
        return Network(GridNode(name, interface=LOOPBACK, port=port, peers=peers, discovery=no_discovery))

    def wait_for_connection(client: Network, other: Network) -> bool:
        return client.run_coroutine(
            lambda: client.node.wait_until(lambda: client.node.is_connected(other.node.id), 10.0)
        )

    p2pfl.create_network("home")
    # Use an ephemeral port, so that peers of other tests do not take it while this node is stopped.
    with start_without_discovery("north", port=0) as north:
        address = north.node.addresses[0]
        with start_without_discovery("south", peers=(address,)) as south:
            assert wait_for_connection(north, south)
            assert wait_for_connection(south, north)  # otherwise south may stop before it has recorded north
    with (
        start_without_discovery("north", port=int(address.rpartition(":")[2])) as north,
        start_without_discovery("south") as south,
    ):
        assert wait_for_connection(south, north)


@pytest.mark.slow
def test_second_process_with_same_name_is_rejected(north: Network) -> None:
    with pytest.raises(UsageError, match=naming(Path("identities/north.json"), "in use")):
        p2pfl.connect(name="north", interface=LOOPBACK, wait_s=0)


def test_connect_defaults_to_only_local_network() -> None:
    p2pfl.create_network("clinics")
    with p2pfl.connect(interface=LOOPBACK, wait_s=0.0) as network:
        assert network.node.network == "clinics"


def test_missing_key_error_suggests_creating_network() -> None:
    with pytest.raises(UsageError, match="p2pfl network create clinics"):
        p2pfl.connect("clinics")


@pytest.mark.exhaustive
def test_second_client_gets_distinct_name_with_persistent_identity(north: Network) -> None:
    with (
        p2pfl.connect(interface=LOOPBACK, wait_s=0) as first,
        p2pfl.connect(interface=LOOPBACK, wait_s=0) as second,
    ):
        name, id = second.node.name, second.node.id
        assert name == f"{first.node.name}-2"
    with p2pfl.connect(name=name, interface=LOOPBACK, wait_s=0) as reconnected:
        assert reconnected.node.id == id
