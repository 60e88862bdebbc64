"""Tests of complete peers on the in-memory network: invalid messages, resuming, and mismatched models or settings."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import RecipeError, UsageError
from p2pfl.events import RoundFinished, RunEvent, ShareReceived, Started, Warned
from p2pfl.live.local import LocalNetwork
from p2pfl.live.peer import Peer, Result
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork, MemoryTransport
from p2pfl.protocol.membership.membership import MemberConfig
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.messages import (
    PROTOCOL_VERSIONS,
    Hello,
    MemberRecord,
    RejectionNotice,
    RunDescriptor,
    Start,
    encode,
)
from p2pfl.protocol.participant import Effect, LinkOpened, MessageReceived, Prepare, Send, Terminated, Tick
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.recipe_agreement import find_conflict, merge_settings
from p2pfl.protocol.rounds.progress import next_view_change_round
from p2pfl.protocol.starting.lobby import LobbyConfig
from p2pfl.recipe.from_settings import build_network_recipe, effective_settings, received_settings_error
from p2pfl.trust.identity import Identity
from tests.support.messages import mentions, naming


def data(seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(64, 3, generator=generator)
    return x, x @ torch.tensor([[1.0], [-2.0], [0.5]])


def run_two_peers(folder: Path | None, resume: bool, **settings: Any) -> dict[str, Result]:
    """Run two peers in one event loop, on a new in-memory network."""

    async def run() -> dict[str, Result]:
        memory, lan = MemoryNetwork(), MemoryLan()
        torch.manual_seed(5)
        peers = [
            Peer(
                name,
                nn.Linear(3, 1),
                data(seed),
                data(9),
                network="n",
                transport=memory.create_transport(),
                discovery=lambda found, _: MemoryDiscovery(lan, "n", found),
                out=folder / name if folder else None,
                resume=resume,
                **settings,
            )
            for seed, name in enumerate("ab")
        ]
        async with asyncio.TaskGroup() as group:
            tasks = {peer.name: group.create_task(peer.run()) for peer in peers}
        return {name: task.result() for name, task in tasks.items()}

    return asyncio.run(run())


@pytest.mark.parametrize(
    "settings",
    [{"bogus": 1}, {"lr": -1.0}, {"rounds": "many"}, {"topology": "/etc/passwd"}, {"mixing": "os:system"}],
)
def test_invalid_settings_in_hello_reject_only_sender(settings: dict[str, Any]) -> None:
    core, stranger = core_in_lobby()
    effects = core.handle(MessageReceived(1, Hello(PROTOCOL_VERSIONS, "n", "two", stranger, 1, settings)), 0.0)
    assert rejection_reasons(effects) == ["impossible settings"]
    assert not any(isinstance(e, Prepare | Terminated) for e in effects)


def test_start_with_invalid_settings_is_rejected() -> None:
    core, other = core_in_lobby()
    assert (
        rejection_reasons(core.handle(MessageReceived(1, Hello(PROTOCOL_VERSIONS, "n", "two", other, 1, {})), 0.0))
        == []
    )
    effects = core.handle(MessageReceived(1, Start(RunDescriptor({"lr": 0.0}, "f", "l", (), 0, init="i"), ())), 0.0)
    assert rejection_reasons(effects) == ["impossible settings"]
    assert core.state == "lobby"


def core_in_lobby() -> tuple[PeerCore, MemberRecord]:
    """Return a core with one open connection, and the member record of the remote peer."""
    local, remote = Identity(bytes(32)), Identity(bytes([1]) * 32)
    member = MemberConfig(MemberRecord(local.peer, "a", "a"), local, "n", "one", max_body=1)
    core = PeerCore(CoreConfig(member, LobbyConfig({}), settings_error=received_settings_error))
    core.handle(Tick(), 0.0)
    core.handle(LinkOpened(1), 0.0)
    return core, sign_record(MemberRecord(remote.peer, "b", "b"), "n", remote)


def rejection_reasons(effects: Sequence[Effect]) -> list[str]:
    """Return the rejection reasons that are sent to the remote peer."""
    return [e.message.reason for e in effects if isinstance(e, Send) and isinstance(e.message, RejectionNotice)]


def test_unknown_mixing_is_rejected_on_construction() -> None:
    with pytest.raises(RecipeError, match=naming("mixing", "'metropolitan'", "auto, metropolis")):
        Peer("p", nn.Linear(1, 1), mixing="metropolitan")


@pytest.mark.exhaustive
def test_drifting_mixing_weights_warn_once_per_peer() -> None:
    events: dict[str, list[RunEvent]] = {"drifting": [], "preserving": []}
    for name, mixing in (("drifting", "uniform"), ("preserving", "metropolis")):
        network = LocalNetwork(topology="star", mixing=mixing, rounds=3, sinks=(events[name].append,))
        for index in range(4):
            network.add(f"p{index}", nn.Linear(3, 1), data(index))
        network.run()
    warnings = [event.text for event in events["drifting"] if isinstance(event, Warned)]
    assert len(warnings) == 4
    assert mentions(warnings[0], "not preserve", "average")
    assert not [event for event in events["preserving"] if isinstance(event, Warned)]


def test_epochs_and_steps_conflict_and_lower_seat_wins() -> None:
    requested = [("ann", {"epochs": 2}), ("ben", {"steps": 5}), ("cat", {})]
    agreed = merge_settings(requested)
    assert agreed == {"epochs": 2}
    assert build_network_recipe(agreed).epochs == 2
    assert str(find_conflict({"steps": 5}, agreed, requested)).startswith(
        "ann asked for epochs=2, but you asked for steps=5"
    )
    assert find_conflict({"epochs": 2}, agreed, requested) is find_conflict({}, agreed, requested) is None


def test_absurd_round_number_delays_view_change_by_bounded_amount() -> None:
    assert next_view_change_round([3, 4, 10**9], 4, joining=False) == 4 + 8 + 2
    assert next_view_change_round([4] * 20 + [10**9], 4, joining=False) == 4 + 21 + 1 + 2
    assert next_view_change_round([5, 6], 5, joining=False) == 8
    assert next_view_change_round([7, 7, 10**9], 0, joining=True) == 7 + 8 + 2


@pytest.mark.exhaustive
def test_resume_with_more_rounds_matches_uninterrupted_run(tmp_path: Path) -> None:
    uninterrupted = run_two_peers(None, False, rounds=5, lr=0.01)
    run_two_peers(tmp_path, False, rounds=3, lr=0.01)
    resumed = run_two_peers(tmp_path, True, rounds=5)
    assert [event.round for event in resumed["a"].history] == [3, 4]
    assert resumed["a"].settings["lr"] == 0.01  # restored from the checkpoint
    for name in "ab":
        assert torch.equal(resumed[name].vector, uninterrupted[name].vector)


@pytest.mark.slow
def test_resume_with_different_recipe_error_names_both_values(tmp_path: Path) -> None:
    run_two_peers(tmp_path, False, rounds=1, lr=0.01)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.safetensors")}
    with pytest.raises(ExceptionGroup) as caught:
        run_two_peers(tmp_path, True, rounds=2, lr=0.5)
    (first, *_) = caught.value.exceptions
    assert isinstance(first, RecipeError)
    assert "lr=0.01" in str(first)
    assert "lr=0.5" in str(first)
    assert {path: path.read_bytes() for path in before} == before


def test_peers_with_different_models_warn_why_run_cannot_start() -> None:
    async def run() -> list[str]:
        memory, lan = MemoryNetwork(), MemoryLan()
        warnings: asyncio.Queue[str] = asyncio.Queue()

        def sink(event: RunEvent) -> None:
            if isinstance(event, Warned):
                warnings.put_nowait(event.text)

        peers = [
            Peer(
                f"p{width}",
                nn.Sequential(nn.Linear(3, width), nn.Linear(width, 1)),
                data(width),
                network="n",
                transport=memory.create_transport(),
                discovery=lambda found, _: MemoryDiscovery(lan, "n", found),
                sinks=(sink,),
            )
            for width in (2, 3)
        ]
        async with asyncio.timeout(20), asyncio.TaskGroup() as group:
            for peer in peers:
                group.create_task(peer.run())
            texts = [await warnings.get(), await warnings.get()]
            for peer in peers:
                peer.stop()
        return texts

    for text in asyncio.run(run()):
        assert "different models" in text
        assert mentions(text, "needs 2 peers")


@pytest.mark.slow
def test_failing_sink_ends_only_its_peer() -> None:
    def fail(event: RunEvent) -> None:
        if isinstance(event, RoundFinished) and event.round == 1:
            raise RuntimeError("the disk of the dashboard is full")

    async def run() -> tuple[BaseException | None, Result]:
        memory, lan = MemoryNetwork(), MemoryLan()
        peers = [
            Peer(
                name,
                nn.Linear(3, 1),
                data(1),
                network="n",
                transport=memory.create_transport(),
                discovery=lambda found, _: MemoryDiscovery(lan, "n", found),
                sinks=sinks,
                rounds=4,
                min_deadline_s=0.2,
            )
            for name, sinks in (("bad", (fail,)), ("good", ()))
        ]
        async with asyncio.timeout(30):
            bad, good = await asyncio.gather(*(peer.run() for peer in peers), return_exceptions=True)
        return bad, good

    bad, good = asyncio.run(run())
    assert isinstance(bad, RuntimeError)
    assert good.round == 4


@pytest.mark.exhaustive
def test_peers_in_one_process_complete_all_steps_when_slow() -> None:
    class Slow(nn.Module):
        """A model that computes large matrix products to slow down every batch."""

        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(3, 1)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            waste = torch.ones(300, 300)
            for _ in range(20):
                waste = waste @ waste / 300
            return self.layer(x) + 0 * waste[0, 0]

    network = LocalNetwork(rounds=3, batch_size=8)
    for index in range(6):
        network.add(f"p{index}", Slow(), data(index))
    for result in network.run().values():
        assert [(event.steps, event.reduced, event.missing) for event in result.history] == [(8, False, 0)] * 3


def test_same_module_for_two_peers_is_rejected() -> None:
    network = LocalNetwork()
    module = nn.Linear(3, 1)
    network.add("a", module, data(1))
    with pytest.raises(UsageError, match="same module object"):
        network.add("b", module, data(2))


@pytest.mark.slow
def test_local_network_raises_peer_error_unwrapped() -> None:
    network = LocalNetwork(rounds=2, lr=1e30)
    for index in range(2):
        network.add(f"p{index}", nn.Linear(3, 1), data(index))
    with pytest.raises(Exception, match="became") as caught:
        network.run()
    assert not isinstance(caught.value, BaseExceptionGroup)


@pytest.mark.exhaustive
def test_peer_stopped_after_finishing_can_run_again() -> None:
    network = LocalNetwork(rounds=2)
    peer = network.add("only", nn.Linear(3, 1), data(1))
    assert network.run()["only"].round == 2
    peer.stop()
    assert network.run()["only"].round == 2


def test_received_share_is_one_csv_row_for_any_peer_name(tmp_path: Path) -> None:
    from p2pfl.telemetry.run_folder.writer import RunFolderSink

    files = RunFolderSink(tmp_path, lambda text: None)
    files.open()
    files(
        Started(peer="a,b\n1", settings={"seed": 1}, round=0, members=())
    )  # the files are only kept if the run has started
    for event in (ShareReceived(peer="a,b\n1", round=0, other="x\ny", bytes=5),) * 2:
        files(event)
    files.close()
    import pandas as pd

    assert pd.read_csv(tmp_path / "edges.csv")["bytes"].tolist() == [5]


def test_setting_too_long_for_message_is_rejected() -> None:
    with pytest.raises(UsageError, match="characters"):
        Peer("p", nn.Linear(1, 1), topology="graph:edges=" + "/".join(f"{i}-{i + 1}" for i in range(4000)))
    assert len(encode(Start(RunDescriptor({}, "f", "l", (), 0, init="i"), ()))) < 250


def test_error_during_startup_ends_run() -> None:
    class AddresslessTransport(MemoryTransport):
        @property
        def addresses(self) -> tuple[str, ...]:
            raise ValueError("no address")

    lan = MemoryLan()
    peer = Peer(
        "alice",
        nn.Linear(1, 1),
        (torch.ones(4, 1), torch.ones(4, 1)),
        transport=AddresslessTransport(MemoryNetwork(), "memory:1"),
        discovery=lambda found, _: MemoryDiscovery(lan, "home", found),
    )
    with pytest.raises(ValueError, match="no address"):
        asyncio.run(asyncio.wait_for(peer.run(1), 30))


@pytest.mark.exhaustive
def test_late_peer_conflicting_with_default_setting_gets_error() -> None:
    async def run() -> None:
        memory, lan = MemoryNetwork(), MemoryLan()

        def peer(name: str, round_finished: asyncio.Event, **settings: Any) -> Peer:
            def sink(event: RunEvent) -> None:
                if isinstance(event, RoundFinished):
                    round_finished.set()

            return Peer(
                name,
                nn.Linear(3, 1),
                data(len(name)),
                data(9),
                loss=nn.functional.mse_loss,
                transport=memory.create_transport(),
                discovery=lambda found, _: MemoryDiscovery(lan, "home", found),
                sinks=(sink,),
                **settings,
            )

        training = asyncio.Event()
        first, second = peer("alice", training, rounds=0), peer("bob", training)
        late = peer("carol", asyncio.Event(), lr=0.5)
        async with asyncio.TaskGroup() as group:
            group.create_task(first.run())
            group.create_task(second.run())
            async with asyncio.timeout(60):
                await training.wait()
            with pytest.raises(RecipeError, match=r"runs with lr=0\.022, but you asked for lr=0\.5; leave out `lr`"):
                async with asyncio.timeout(60):
                    await late.run()
            first.stop()
            second.stop()

    asyncio.run(run())


def test_effective_settings_omit_irrelevant_defaults() -> None:
    effective = effective_settings({"lr": 0.5})
    assert effective["lr"] == 0.5
    assert effective["topology"] == "ring"
    assert "min_peers" not in effective
    assert ("epochs" in effective, "steps" in effective) == (True, False)
    assert ("epochs" in (by_steps := effective_settings({"steps": 3, "min_peers": 4})), by_steps["min_peers"]) == (
        False,
        4,
    )
    assert build_network_recipe(effective).fingerprint == build_network_recipe({"lr": 0.5}).fingerprint


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["gradient-tracking", "exact-diffusion"])
def test_departing_peer_leaves_no_bias_in_correction_terms(algorithm: str) -> None:
    peers: list[Peer] = []

    def sink(event: RunEvent) -> None:
        if isinstance(event, RoundFinished) and event.round == 5:
            peers[2].stop()

    network = LocalNetwork(sinks=(sink,), algorithm=algorithm, topology="complete", steps=1, lr=0.1, batch_size=4)
    for name, target in (("a", 0.0), ("b", 1.0), ("c", 8.0)):
        samples = torch.zeros(4, 1), torch.full((4, 1), target)
        peers.append(network.add(name, nn.Linear(1, 1), samples, device="cpu"))
    results = network.run(rounds=80)
    assert results["c"].round < 80
    assert [float(results[name].vector[-1]) for name in "ab"] == pytest.approx([0.5, 0.5], abs=1e-3)


def test_networkx_graph_or_matrix_is_accepted_as_topology() -> None:
    network = LocalNetwork(topology=nx.star_graph(2), rounds=1)
    for name in "abc":
        peer = network.add(name, nn.Linear(1, 1), (torch.ones(4, 1), torch.ones(4, 1)))
    assert build_network_recipe(peer._requested_settings).build_topology(3).edges == ((0, 1), (0, 2))
    assert (
        Peer("d", nn.Linear(1, 1), topology=np.ones((2, 2)))
        ._requested_settings["topology"]
        .startswith("graph:edges=0-1,")
    )
