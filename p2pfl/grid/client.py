"""Provides `p2pfl.connect`, which connects a scientist's program or notebook to a network of data owners."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.errors import UsageError
from p2pfl.events import Sink
from p2pfl.grid.node.node import GridNode, default_scientist_name
from p2pfl.grid.node.session import Session
from p2pfl.grid.questions.found_datasets import FoundDatasets, search
from p2pfl.setting_references import PROPOSAL
from p2pfl.trust.network_key import KeyRing, NetworkKey
from p2pfl.types import PeerId, Setting

if TYPE_CHECKING:
    from pathlib import Path

    from torch import nn

    from p2pfl.grid.catalog.cards import ModelCard
    from p2pfl.grid.publication.search import FoundModels
    from p2pfl.grid.remote.loader import FederatedDataset
    from p2pfl.grid.training.proposing import Loss, ProposedRun


@dataclass(frozen=True)
class Owner:
    """A network member that publishes datasets or is online.

    Attributes:
        id: The member's peer ID.
        name: The display name that the member chose.
        here: Whether the member is currently reachable.
        datasets: The names of the datasets that the member publishes.
    """

    id: PeerId
    name: str
    here: bool
    datasets: tuple[str, ...]


class Network(Session):
    """A scientist's connection to a network, used to find datasets and models and to propose training runs.

    Close the connection after use, or use it as a context manager. It reconnects automatically if owners leave or
    connections fail.
    """

    def search(self, query: str = "", wait_s: float = 0.0) -> FoundDatasets:
        """Search the datasets published in the network, and return the matches.

        Args:
            query: Tags such as "#mnist #train", and words to find in the name or description. All terms must match.
            wait_s: The maximum time to wait for the first match, in seconds.

        Raises:
            UsageError: If the query is malformed.
            NetworkError: If this machine is banned from the network.
        """
        return search(self, query, wait_s)

    @property
    def owners(self) -> list[Owner]:
        """All network members that publish datasets or are online, sorted by name."""

        async def list_owners() -> list[Owner]:
            node = self.node
            names = {member.peer: member.name for member in node.peers}
            names |= {entry.owner: entry.owner_name for entry in node.table.datasets}
            return [
                Owner(
                    peer,
                    name,
                    node.is_online(peer),
                    tuple(card.name for card in node.table.datasets if card.owner == peer),
                )
                for peer, name in sorted(names.items(), key=lambda item: (item[1], item[0]))
            ]

        return self.run_coroutine(list_owners)

    def mocks(self, query: str = "") -> "FederatedDataset":
        """Load the mock data of matching datasets into in-process workers, for testing a model or training loop.

        Mock data contains no real samples, so the resulting metrics are meaningless. Use `propose` to train on the real
        data.

        Args:
            query: The query that selects the datasets, as in `search`.

        Raises:
            UsageError: If no dataset matches the query.
        """
        from p2pfl.grid.catalog.mocks import get_mock_data
        from p2pfl.grid.remote.loader import FederatedDataset
        from p2pfl.grid.remote.workers import workers

        matches = self.search(query)
        if not matches:
            raise UsageError(matches.advice or f"no owner publishes a dataset that matches {query!r}")
        # names may not be unique
        names = [f"{entry.name} of {entry.owner_name} ({entry.owner[:8]})" for entry in matches]
        return FederatedDataset(dict(zip(workers(*names), map(get_mock_data, matches), strict=True)))

    @PROPOSAL.entry_point
    def propose(
        self,
        model: "nn.Module | str",
        loss: "Loss | None" = None,
        *,
        data: "str | FoundDatasets",
        rounds: int | str = 20,
        name: str = "",
        purpose: str = "",
        optimizer: str | None = None,
        ranges: Mapping[str, tuple[float, float]] | None = None,
        **settings: Setting | None,
    ) -> "ProposedRun":
        """Propose a training run to the owners of the selected datasets, and return a handle to the run.

        The owners who approve the proposal train the model together, and no sample leaves its owner.

            run = network.propose(model, data="#mnist #train", rounds=20, epsilon=8)
            trained = run.wait().model()

        The method returns as soon as the owners' nodes have replied. A manual approval may take days.

        Args:
            model: A module, which is sent as a graph of supported operations with its weights, or a model name such as
                `mlp` or `cnn`. With `auto`, the model and all settings that you omit are chosen from the datasets'
                schema and the owners' policies.
            loss: "cross-entropy", "mean-squared-error", "binary-cross-entropy", or a function of (outputs, targets).
                The default depends on the task.
            data: A query that selects the datasets, as in `search`, or the result of `search`.
            rounds: The number of training rounds. Owners never stop early, so "auto" means 20.
            name: The name of the run, which is shown to the owners. Defaults to the model's name.
            purpose: The purpose of the training, which is shown to the owners.
            optimizer: "sgd", "sgd:momentum=.9" or "adam". The default depends on the data and the privacy settings.
            ranges: The (low, high) ranges of numeric columns for which the owners declared none. Training with
                differential privacy needs all of them. Otherwise, the mean and standard deviation of the remaining
                columns are queried from the owners.
            settings: Recipe settings, such as `epsilon=8, lr=.1, topology="ring"`. `p2pfl recipe` lists them.

        Raises:
            UsageError: If no dataset matches, the datasets are incompatible, or no owner accepts the proposal.
            ModelError: If the model uses an operation that owners do not support.
            RecipeError: If a setting is invalid.
        """
        from p2pfl.grid.training.proposing import propose

        return propose(
            self,
            model,
            loss,
            data,
            rounds=rounds,
            name=name,
            purpose=purpose,
            optimizer=optimizer,
            ranges=ranges or {},
            settings=settings,
        )

    def run(self, id: str) -> "ProposedRun":
        """Return the handle of a training run that was proposed earlier from this machine.

        Args:
            id: The run ID, a unique prefix of it, or the name of the run.

        Raises:
            UsageError: If the run does not exist, or was proposed in another network or under another name.
        """
        from p2pfl.grid.training.proposing import get_proposed_run

        return get_proposed_run(self, id)

    def models(self, query: str = "", wait_s: float = 0.0) -> "FoundModels":
        """Search the trained models published in the network. `query` and `wait_s` are as in `search`."""
        from p2pfl.grid.publication.search import find_models

        return find_models(self, query, wait_s)

    def model(self, name: str, out: "str | Path | None" = None) -> "nn.Module":
        """Download a published model and return it as a module that works without its author's code.

        Args:
            name: The model name as listed by `models`, or OWNER/NAME if several members use the same name.
            out: The path at which to save the model, for later use with `p2pfl.load_model`.

        Raises:
            UsageError: If the model does not exist or no member sends it.
        """
        from p2pfl.grid.publication.search import fetch_model

        return fetch_model(self, name, out)

    def publish(
        self, name: str, source: "str | Path", *, tags: tuple[str, ...] | None = None, description: str = ""
    ) -> "ModelCard":
        """Publish a trained model to all network members, and return its public description.

        The model is available while `p2pfl serve` is running on this machine.

        Args:
            name: The name under which to publish the model.
            source: A model file in `runs/…/models/`, or the ID of a run whose owners all allow publication.
            tags: The search tags. Defaults to the words of the name.
            description: A free-text description of the model.

        Raises:
            UsageError: If the name is already in use, or an owner whose data was used does not allow publication.
        """
        from p2pfl.grid.publication.publish import publish

        return publish(name, source, tags=tags, description=description).card


def connect(
    network: str | None = None,
    *,
    key: str | NetworkKey | KeyRing | None = None,
    name: str | None = None,
    interface: str | None = None,
    port: int | None = None,
    peers: tuple[str, ...] = (),
    wait_s: float = 3.0,
    sinks: tuple[Sink, ...] = (),
) -> Network:
    """Connect to a network of data owners as a scientist, to search their datasets and train models on them.

        with p2pfl.connect("home") as network:
            print(network.search("#mnist"))

    Args:
        network: The network name. Defaults to the only network with a key on this machine, or to "home" if there are
            several.
        key: The network key, for example as a token. Defaults to the key stored on this machine.
        name: The display name that other members see, under which this machine also stores your identity. Defaults to
            the host name followed by "-scientist".
        interface: The name or address of the network interface to use. Defaults to all interfaces.
        port: The port to listen on. Defaults to the first free port.
        peers: The host:port addresses of members to contact first, for networks without multicast.
        wait_s: The maximum time to wait for catalogs from the first other node, in seconds. A timeout is not an error.
        sinks: Callbacks that receive events, as in `Peer`.

    Raises:
        UsageError: If this machine has no key for the network, or another process is using `name`.
    """
    node_name = name or default_scientist_name()
    node = GridNode(
        node_name,
        network=network,
        key=key,
        observer=True,
        next_if_taken=name is None,
        interface=interface,
        port=port,
        peers=peers,
        sinks=sinks,
    )
    connection = Network(node)
    connection.run_coroutine(lambda: node.wait_for_catalogs(wait_s))
    return connection
