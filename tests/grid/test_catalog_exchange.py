"""Tests that published catalogs reach every node, and that forged catalogs are rejected."""

from contextlib import AsyncExitStack

import pytest

from p2pfl.errors import NetworkError
from p2pfl.events import CatalogChanged
from p2pfl.grid.catalog.cards import Catalog, DatasetCard, sign_catalog
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.node.catalog_exchange import Complete
from p2pfl.grid.node.node import GridNode
from tests.support.grid_lan import GridLan
from tests.support.transports import run

IMAGE_SCHEMA = Schema(task="classification", shape=(1, 28, 28), dtype="uint8", outputs=2, labels=("0", "1"))


def make_card(node: GridNode, name: str = "digits") -> DatasetCard:
    return DatasetCard(
        owner=node.id, owner_name=node.name, name=name, schema=IMAGE_SCHEMA, samples=100, tags=("mnist",)
    )


async def wait_for_datasets(lan: GridLan, nodes: list[GridNode], names: list[str]) -> None:
    """Wait until a search on every node returns exactly the given dataset names."""
    await lan.wait_until(lambda: all([card.name for card in node.table.search("#mnist")] == names for node in nodes))


@pytest.mark.slow
def test_publications_and_withdrawals_reach_existing_and_new_nodes() -> None:
    async def scenario() -> None:
        lan = GridLan()
        async with AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(lan.node(f"node{index}")) for index in range(6)]
            nodes[0].publish([make_card(nodes[0])])
            await wait_for_datasets(lan, nodes, ["digits"])
            newcomer = await stack.enter_async_context(lan.node("newcomer"))
            assert await newcomer.wait_for_catalogs(5.0)
            await wait_for_datasets(lan, [newcomer], ["digits"])
            nodes[0].publish([make_card(nodes[0], "letters")])
            await wait_for_datasets(lan, [*nodes, newcomer], ["letters"])
            nodes[0].publish([])
            await wait_for_datasets(lan, [*nodes, newcomer], [])
            changes = [event.datasets for event in lan.events["node3"] if isinstance(event, CatalogChanged)]
            assert changes == [("digits",), ("letters",), ()]

    run(scenario())


def test_node_sending_forged_catalog_is_disconnected() -> None:
    async def scenario() -> None:
        lan = GridLan()
        async with lan.node("alice") as alice, lan.node("mallory") as mallory:
            assert await mallory.wait_for_catalogs(5.0)
            forged = Catalog(owner=alice.id, network="clinics", version=1, entries=(make_card(alice),))
            forged_request = Complete(alice.table.digest(), (sign_catalog(forged, mallory.identity),))
            with pytest.raises(NetworkError, match="alice disconnected"):
                await mallory.ask(alice.id, forged_request)
            assert alice.table.datasets == []
            assert alice.refusals["foreign record"] == 1

    run(scenario())
