"""Runs the node of a data owner or a forwarding member together with the services that it offers to other nodes."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, TypeAlias

import msgspec

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.log import open_release_log
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import UsageError
from p2pfl.events import PeerGone, PeerJoined, RunEvent, Sink
from p2pfl.grid.catalog.cards import DatasetCard, ModelCard
from p2pfl.grid.catalog.published_datasets import CatalogWatcher, dataset_cards, read_published_datasets
from p2pfl.grid.catalog.published_models import model_cards, read_published_models
from p2pfl.grid.node.file_watch import watch_files
from p2pfl.grid.node.node import FORWARDER_SEAT, GridNode
from p2pfl.network.addresses.host_port import MAX_ANNOUNCED
from p2pfl.runtime.processes import raise_open_file_limit

# A service is an async context manager that is entered after the node starts and exited before the node leaves.
Service: TypeAlias = Callable[[GridNode], AbstractAsyncContextManager[object]]

_Catalog: TypeAlias = tuple[tuple[DatasetCard, ...], tuple[ModelCard, ...]]
_POLL_INTERVAL_S = 1.0  # interval between checks of the catalog files on this machine


async def serve(
    node: GridNode, services: Iterable[Service], stopped: asyncio.Event, on_ready: Callable[[], None] | None = None
) -> None:
    """Run a grid node and its services until the `stopped` event is set.

    Args:
        on_ready: Callback invoked once the node and all services have started.

    Raises:
        UsageError, NetworkError: The node cannot start. See `GridNode.__aenter__`.
    """
    raise_open_file_limit()
    async with node, AsyncExitStack() as stack:
        for service in services:
            await stack.enter_async_context(service(node))
        if on_ready is not None:
            on_ready()
        await stopped.wait()


def forwarding_member(name: str, sink: Sink, peers: tuple[str, ...], **options: Any) -> tuple[GridNode, Service]:
    """Return a node that observes the training peers, with `GridNode` options, and a service that observes the grid.

    Both use the node's port and this machine's key file, so a key change or ban in either network reaches the other.
    """
    observer = partial(GridNode, name, seat=FORWARDER_SEAT, observer=True, **options)

    def on_event(event: RunEvent) -> None:
        if isinstance(event, PeerJoined | PeerGone):
            sink(event)

    def observe_grid(node: GridNode) -> GridNode:
        entry, seeds = node.addresses[:MAX_ANNOUNCED], (*node.forwarder_addresses[:1], *peers)
        return observer(identity=node.identity, port=0, announce=entry, forward=False, peers=seeds, sinks=(on_event,))

    return observer(purpose="", peers=peers, sinks=(sink,)), observe_grid


@asynccontextmanager
async def catalog_service(node: GridNode) -> AsyncIterator[None]:
    """Publish the local owner's dataset catalog, and republish it after each change while the node runs."""
    watch = CatalogWatcher()
    catalog = await _publish_catalog(node, watch, ((), ()))
    node.start_task(_poll_catalog(node, watch, catalog))
    node.start_task(watch_files(node))
    yield


async def _poll_catalog(node: GridNode, watch: CatalogWatcher, catalog: _Catalog) -> None:
    while True:
        await asyncio.sleep(_POLL_INTERVAL_S)  # other processes write the catalog files without notifying this one
        catalog = await _publish_catalog(node, watch, catalog)


async def _publish_catalog(node: GridNode, watch: CatalogWatcher, catalog: _Catalog) -> _Catalog:
    """Publish and return the current catalog. If it cannot be read, warn and keep the previous catalog."""
    try:
        if await asyncio.to_thread(watch.has_changed):
            catalog = await asyncio.to_thread(_load_and_log_catalog, node)
        node.publish(*catalog)  # always, since another node may have sent back a record from an earlier process
    except UsageError as error:
        node.warn(str(error))
    return catalog


def _load_and_log_catalog(node: GridNode) -> _Catalog:
    """Read the local catalog and record each new or changed entry in the release log.

    Raises:
        UsageError: The catalog cannot be read, or its release cannot be recorded.
    """
    datasets, models = dataset_cards(node.id, node.name), model_cards(node.id, node.name)
    dataset_names = {name: item.ledger_name for name, item in read_published_datasets().items()}
    model_names = {name: item.source.data for name, item in read_published_models().items()}
    logged_digests = {
        item.content for item in open_release_log().entries if item.what == "schema" and item.network == node.network
    }

    def release(card: DatasetCard | ModelCard, data: str, contents: str) -> None:
        digest = hashlib.blake2b(msgspec.msgpack.encode(card), digest_size=16).hexdigest()
        if digest not in logged_digests:
            gate = ReleaseGate(ReleaseSource(data, network=node.network, peer=node.name))
            gate.release("schema", {}, columns=f"catalog entry {card.name}: {contents}", content=digest, public=True)

    for dataset in datasets:
        contents = "schema, rounded number of rows" + (", mock rows" if dataset.mock is not None else "")
        release(dataset, dataset_names.get(dataset.name, dataset.name), contents)
    for model in models:
        release(model, model_names.get(model.name, model.name), "class names, settings and metrics of a model")
    return datasets, models
