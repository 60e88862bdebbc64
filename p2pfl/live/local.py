"""Runs several named peers in one process, using the same code as live peers but no sockets."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import nn

from p2pfl.averaging.method import CustomComponent
from p2pfl.budget.module_origin import add_origin, join_origins, origin_provenance, read_origin
from p2pfl.data.schema.compare import compare_scales
from p2pfl.data.sources.loaded_samples import have_same_encoding
from p2pfl.errors import RecipeError, SchemaMismatch, TopologyError, UsageError
from p2pfl.events import INCOMPATIBLE, RunEvent, Sink, Started, Warned
from p2pfl.learning.learner import DatasetLike
from p2pfl.live.driver.learner_setup import Build
from p2pfl.live.local_progress import LocalProgress
from p2pfl.live.peer import Peer
from p2pfl.live.peer_arguments import (
    check_types,
    is_graph_object,
    topology_setting,
    warn_if_disconnected,
    warn_no_effect,
)
from p2pfl.live.result import Result, Results
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.topology_files import TopologyLike, load_schedule
from p2pfl.runtime.run_sync import run_sync
from p2pfl.setting_references import PEER
from p2pfl.specs.arguments import FLAG, FUNCTION
from p2pfl.telemetry.peer_warnings import WarningLog
from p2pfl.telemetry.progress import create_progress_display as shown_progress
from p2pfl.types import Setting

if TYPE_CHECKING:
    import pandas as pd

_ROUND_TIMEOUT_S = 86_400.0
_POLL_INTERVAL_S = 0.1
_IDLE_POLLS_IF_INCOMPATIBLE = 15  # polls without activity after which peers that reported a conflict are stalled
_IDLE_POLLS = 350  # the same without a known conflict; longer than every timer of the lobby


def _check_peer_arguments(arguments: Mapping[str, object]) -> None:
    """Check arguments that are passed on to `Peer`, some of which the network sets itself."""
    check_types(arguments)
    for name in ("network", "transport", "discovery", "progress"):
        if name in arguments:
            raise UsageError(f"a LocalNetwork sets {name} for all of its peers. Remove the argument, or use Peer.")
    if arguments.get("min_peers") is not None:
        warn_no_effect("min_peers", "a LocalNetwork always starts with all of its peers")


class LocalNetwork:
    """A network of named peers that run in one process, for notebooks, tests and experiments.

    The peers run the same code as live peers, but communicate in memory instead of through sockets.

    Attributes:
        peers: The peers that were added, by name.
    """

    @PEER.entry_point
    def __init__(
        self,
        *,
        topology: TopologyLike | Callable[..., TopologyLike] | None = None,
        sinks: tuple[Sink, ...] = (),
        progress: bool | None = None,
        **asked: Setting | CustomComponent | None,
    ) -> None:
        """Create an empty network. Add peers with `add`, then call `run`.

        Args:
            topology: The graph that defines which peers average with each other: a topology name, a file, a networkx
                graph or a matrix. Its nodes are assigned to the peers in the order of their names.
            sinks: Callbacks that receive the events of all peers.
            progress: Whether to show training progress. With None, a live chart is shown in notebooks only.
            asked: Training settings for the recipe, for example `rounds=10, seed=1`.
        """
        FLAG.check(progress=progress)
        _check_peer_arguments(asked)
        self._settings = asked if topology is None else {"topology": topology_setting(topology), **asked}
        self._is_graph_checked = topology is None or is_graph_object(topology)
        self._progress = progress
        self._display: LocalProgress | None = None  # set while the peers are running
        self._sinks = FUNCTION.to_tuple("sinks", sinks)
        self._memory = MemoryNetwork()
        self._lan = MemoryLan()
        self._idle_polls = 0
        self._has_started = False
        self._warnings: dict[str, Warned] = {}  # the warnings before the first round, by text
        self._logged: set[str] = set()
        self._modules: list[object] = []
        self._results: dict[str, Result] = {}  # of the current run, even if it is interrupted
        self._provenance: Provenance | None = None  # of the current run, once it has started
        self.peers: dict[str, Peer] = {}

    @PEER.entry_point
    def add(
        self,
        name: str,
        model: nn.Module | Build | str,
        train: "DatasetLike | str | Path | pd.DataFrame",
        test: DatasetLike | None = None,
        **more: Any,
    ) -> Peer:
        """Create a peer, add it to the network, and return it.

        Args:
            name: The peer's name, which must be unique in this network.
            model: A module, a model name such as "mlp", or a function that builds a learner. See `Peer`.
            train: The peer's training data. See `Peer`.
            test: The peer's test data. See `Peer`.
            more: Further keyword arguments for `Peer`.

        Raises:
            UsageError: If another peer already has this name or this module.
        """
        _check_peer_arguments({"name": name, **more})
        if name in self.peers:
            raise UsageError(f"the network already has a peer named {name!r}. Choose another name.")
        if isinstance(model, nn.Module) and any(model is other for other in self._modules):
            raise UsageError(
                f"peer {name!r} uses the same module object as another peer. Create a separate module for each peer, "
                "for example with copy.deepcopy."
            )
        # Peers in one process train one after another, so a peer that waits for its turn must not time out.
        options = {"min_deadline_s": _ROUND_TIMEOUT_S, "max_wait_s": _ROUND_TIMEOUT_S, **self._settings, **more}
        sinks = (*self._sinks, *FUNCTION.to_tuple("sinks", options.pop("sinks", ())))
        log = () if sinks else (WarningLog(name, self._is_new_warning),)
        peer = Peer(
            name,
            model,
            train,
            test,
            network="local",
            transport=self._memory.create_transport(),
            discovery=lambda found, _: MemoryDiscovery(self._lan, "local", found),
            sinks=(*sinks, partial(self._observe, name), *log),
            progress=False,  # the network shows the progress of all peers together
            **options,
        )
        peer.state_provenance(self._joint_provenance)
        self._modules.append(model)
        self.peers[name] = peer
        return peer

    @PEER.entry_point
    def run(self, rounds: int | None = None) -> Results:
        """Run all peers to completion and return their results by name. This is the blocking form of `run_async`.

        Args:
            rounds: The number of rounds, or None to use the recipe's setting.
        """
        return run_sync(lambda: self.run_async(rounds))

    @PEER.entry_point
    async def run_async(self, rounds: int | None = None) -> Results:
        """Run all peers to completion and return their results by name.

        Args:
            rounds: The number of rounds, or None to use the recipe's setting.

        Raises:
            UsageError: If the network has no peers.
            RecipeError: If the peers cannot train together. The message lists the differences.
        """
        if not self.peers:
            raise UsageError("the network has no peers. Call add() before running it.")
        has_one_encoding = self._has_one_encoding()
        for peer in self.peers.values():
            peer.request_settings(min_peers=len(self.peers))
            peer.keep_encoding(has_one_encoding)
        self._idle_polls = 0
        self._has_started = False
        self._warnings = {}
        self._logged = set()
        self._results = {}
        self._provenance = None
        progress = shown_progress(self._progress)
        self._display = LocalProgress(progress, tuple(self.peers)) if progress is not None else None
        try:
            with progress or nullcontext():
                async with asyncio.TaskGroup() as group:
                    tasks = {name: group.create_task(self._run_peer(name, rounds)) for name in self.peers}
                    await self._raise_if_stalled(tasks.values())
        except BaseExceptionGroup as errors:
            error = errors.exceptions[0]
            if isinstance(error, RecipeError | SchemaMismatch) and not self._has_started:
                error.args = ("\n".join([str(error), *self._unreported_scale_differences(str(error))]),)
            self._remove_untrained_models()
            raise error from None
        finally:
            self._display = None
            self._share_origins()
        return Results({name: task.result() for name, task in tasks.items()})

    def _remove_untrained_models(self) -> None:
        """Delete the starting weights that the peers of a failed run have saved, so that it can be tried again."""
        for result in self._results.values():
            if result.file is not None and not (result.round or result.history or result.resumed):
                with suppress(OSError):  # the next attempt then asks for another folder
                    result.file.unlink()

    def _has_one_encoding(self) -> bool:
        """Return whether all peers train modules, and `load_data` has encoded their samples alike, as from one file."""
        if not all(isinstance(model, nn.Module) for model in self._modules):
            return False
        datasets = [data for peer in self.peers.values() if (data := peer.read_data()) is not None]
        return all(have_same_encoding(data, datasets[0]) for data in datasets)

    def _joint_provenance(self) -> Provenance:
        """Return the provenance that every saved file states, because each peer averages with the others."""
        if self._provenance is not None:
            return self._provenance
        has_started = self._has_started  # before that, some peers may not have read their data
        provenance = UNKNOWN_ORIGIN
        with suppress(UsageError):  # a run without a ledger must work without a home folder
            provenance |= origin_provenance(join_origins([peer.origin for peer in self.peers.values()]))
        if has_started:
            self._provenance = provenance
        return provenance

    def _share_origins(self) -> None:
        """Give all modules the origin of all peers, because each has averaged with the others."""
        models = (model for result in self._results.values() for model in (result.model, result.personalized))
        all_models = nn.ModuleList(model for model in models if model is not None)
        add_origin(all_models, read_origin(all_models))

    async def _run_peer(self, name: str, rounds: int | None) -> Result:
        try:
            self._results[name] = await self.peers[name].run(rounds, partial(self._results.__setitem__, name))
            return self._results[name]
        except (RecipeError, SchemaMismatch) as error:
            others = (text for text in self._conflicts if self._warnings[text].member != name)
            error.args = ("\n".join([f"{name}: {error}", *others]),)
            raise

    async def _raise_if_stalled(self, tasks: Collection[asyncio.Task[Result]]) -> None:
        """Wait until the run starts. No other peer can arrive, so raise `RecipeError` if all peers only wait."""
        while not self._has_started and (await asyncio.wait(tasks, timeout=_POLL_INTERVAL_S))[1]:
            self._idle_polls = self._idle_polls + 1 if all(peer.is_idle for peer in self.peers.values()) else 0
            if self._idle_polls > (_IDLE_POLLS_IF_INCOMPATIBLE if self._conflicts else _IDLE_POLLS):
                reasons = (
                    self._conflicts or [*self._warnings] or ["Check that no peer was stopped or excludes another."]
                )
                raise RecipeError("\n".join(["the peers cannot start training together.", *reasons]), "others differ")

    def _unreported_scale_differences(self, reported: str) -> list[str]:
        """Compare the units of the peers' columns, which the peers only do once their columns and classes match."""
        with suppress(UsageError):  # the error that is being raised may be that the data cannot be read
            datasets = {name: data for name in sorted(self.peers) if (data := self.peers[name].read_data())}
            return [
                f"{name}: {text}"
                for name, text in compare_scales(datasets)
                if not reported.startswith(f"{name}: column")
            ]
        return []

    @property
    def _conflicts(self) -> list[str]:
        return [text for text, warning in self._warnings.items() if warning.reason == INCOMPATIBLE]

    def _is_new_warning(self, text: str) -> bool:
        """Record a warning, and return whether no peer has reported it yet. A conflict is raised, not logged."""
        is_new = text not in self._logged
        self._logged.add(text)
        return is_new and text not in self._conflicts

    def _observe(self, name: str, event: RunEvent) -> None:
        if isinstance(event, Started) and not self._is_graph_checked:
            self._is_graph_checked = True
            seed = build_network_recipe(event.settings).seed_for("topology")
            with suppress(TopologyError):  # the peers report a graph that does not fit their number
                warn_if_disconnected(load_schedule(str(self._settings["topology"]), len(self.peers), seed))
        self._has_started |= isinstance(event, Started)
        if isinstance(event, Warned) and event.text not in self._warnings and not self._has_started:
            self._idle_polls = 0
            self._warnings[event.text] = event
        if self._display is not None:
            self._display.observe(name, event)
