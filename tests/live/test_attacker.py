"""Tests that a live Byzantine peer runs the requested attack and announces it, and that robust rules tolerate it."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.averaging.attacks.live import ByzantinePeer
from p2pfl.averaging.attacks.named import make_attack
from p2pfl.averaging.attacks.selection import select_byzantine_peers
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.errors import RecipeError
from p2pfl.events import Listening, RunEvent, Started, Warned
from p2pfl.live.local import LocalNetwork
from p2pfl.live.peer import Peer
from p2pfl.live.result import Result
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.http.transport import HttpTransport, fetch_status
from p2pfl.seeds import derive_seed
from p2pfl.vectors.layout import ModelLayout, module_layout
from tests.support.event_runs import module, problem, run
from tests.support.messages import naming

SETTINGS: dict[str, Any] = {"peers": 5, "topology": "complete", "rounds": 4, "attackers": 1}
LAYOUT = ModelLayout((("weight", (2,)),))


def peer_data(peer: int) -> Any:
    part = problem(**SETTINGS).examples(peer)
    return part.inputs, part.targets


def run_live_peers(attack: str, **settings: Any) -> torch.Tensor:
    """Run live peers with the same attackers as the simulation, and return their final models."""
    recipe = problem(**SETTINGS, **settings).recipe
    keys = ("topology", "rounds", "lr", "batch_size", "robust", "common_model")
    network = LocalNetwork(**{key: getattr(recipe, key) for key in keys})
    is_byzantine = select_byzantine_peers(recipe.peers, recipe.attackers, recipe.seed)
    for peer in range(recipe.peers):
        options = {"attack_the_network": attack} if is_byzantine[peer] else {}
        network.add(f"n{peer}", module(), peer_data(peer), seat=str(peer), device="cpu", **options)
    return torch.stack([result.vector for result in network.run().values() if result.vector is not None])


@pytest.mark.exhaustive
@pytest.mark.parametrize("attack", ["sign-flip", "gaussian", "replay", "label-flip"])
def test_live_attack_matches_simulated_attack(attack: str) -> None:
    robust = "ubar:attackers=1" if attack == "label-flip" else "trimmed-mean:attackers=1"
    simulated, _ = run(problem(**SETTINGS, robust=robust, attack=attack))
    assert torch.equal(run_live_peers(attack, robust=robust), simulated.vectors)


def test_alie_uses_neighbor_shares_of_previous_round() -> None:
    attacker = ByzantinePeer(make_attack("alie:deviations=1"), LAYOUT, seed=0, seat="eve")
    honest_share, model = torch.tensor([5.0, 5.0]), torch.zeros(2)
    assert torch.equal(attacker.forge_share(0, model, honest_share), honest_share)  # no share has been received yet
    attacker.record_received(honest_share, [torch.tensor([1.0, torch.nan]), torch.tensor([3.0, 5.0])])
    assert torch.allclose(attacker.forge_share(1, model, honest_share), torch.tensor([2.0 + 2**0.5, 5.0]))


def test_forged_shares_are_compressed() -> None:
    quantize = make_compressor("quantize", LAYOUT)
    assert quantize is not None
    attacker = ByzantinePeer(make_attack("sign-flip"), LAYOUT, "quantize", seed=0, seat="3")
    forged = attacker.forge_share(0, torch.zeros(2), torch.tensor([1.0, -2.0]))
    assert forged.dtype == torch.uint8
    assert torch.allclose(quantize.decode(forged), torch.tensor([-1.0, 2.0]), atol=0.05)


class RecordingTransport(HttpTransport):
    """A transport that records every downloaded body with its owner."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1",), 0)
        self.received: list[tuple[str, bytes]] = []

    async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: str = "") -> None:
        await super().fetch(address, token, peer, into, owner)
        self.received.append((owner, bytes(into)))


async def run_over_http(
    robust: str, events: list[RunEvent], recorder: RecordingTransport
) -> tuple[dict[str, Result], dict[str, Any]]:
    """Run five peers over HTTP, the last one Byzantine, and return their results and the attacker's mid-run status."""
    lan, peers = MemoryLan(), []
    started = asyncio.Event()

    def record(event: RunEvent) -> None:
        events.append(event)
        if isinstance(event, Started):
            started.set()

    for index in range(5):
        options: dict[str, Any] = (
            {"attack_the_network": "gaussian:deviation=5", "sinks": (record,)} if index == 4 else {}
        )
        peer = Peer(
            f"n{index}",
            module(),
            peer_data(index),
            peer_data(0),
            seat=str(index),
            device="cpu",
            network="n",
            transport=HttpTransport(("127.0.0.1",), 0) if index else recorder,
            discovery=lambda found, _: MemoryDiscovery(lan, "n", found),
            topology="complete",
            rounds=6,
            steps=5,
            lr=0.5,
            min_peers=5,
            min_deadline_s=60.0,
            robust=robust,
            **options,
        )
        peers.append(peer)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        tasks = {peer.name: group.create_task(peer.run()) for peer in peers}
        await started.wait()
        address = next(event.addresses[0] for event in events if isinstance(event, Listening))
        status = json.loads(await fetch_status(address))
    return {name: task.result() for name, task in tasks.items()}, status


@pytest.mark.exhaustive
def test_honest_peers_tolerate_gaussian_attack_over_http() -> None:
    events: list[RunEvent] = []
    recorder = RecordingTransport()
    results, status = asyncio.run(run_over_http("trimmed-mean:attackers=1", events, recorder))
    attacker = next(event.peer for event in events if isinstance(event, Listening))
    assert status["attacks"] == "gaussian:deviation=5"
    assert any("ATTACKS ITS NETWORK" in event.text for event in events if isinstance(event, Warned))
    bodies, layout = [body for owner, body in recorder.received if owner == attacker], module_layout(module())
    assert len(bodies) == 6
    for round, body in enumerate(bodies):
        key = derive_seed(0, "gaussian lie", 4, round)
        forged = 5 * torch.randn(layout.size, generator=torch.Generator().manual_seed(key))
        assert body == layout.header + forged.numpy().tobytes()
    mean_results, _ = asyncio.run(run_over_http("mean", [], RecordingTransport()))
    for index in range(4):
        robust, plain = results[f"n{index}"], mean_results[f"n{index}"]
        assert robust.loss is not None
        assert robust.loss < 0.2
        assert not robust.failures
        assert plain.failures == {"exploded": 6}  # an attack this large is excluded even without a robust rule


@pytest.mark.slow
def test_attack_is_rejected_with_gradient_tracking_or_secure() -> None:
    network = LocalNetwork(rounds=1, topology="complete")
    network.add("ann", module(), peer_data(0), device="cpu", algorithm="gradient-tracking")
    # eve adopts the network's recipe
    network.add("eve", module(), peer_data(1), device="cpu", attack_the_network="sign-flip")
    with pytest.raises(RecipeError, match=naming("gradient-tracking", "gossip")):
        network.run()
    eve = Peer("eve", module(), peer_data(1), insecure=True, secure=True, attack_the_network="sign-flip")
    with pytest.raises(RecipeError, match=(naming("attack", "Remove the secure setting"))):
        eve.run_sync()


@pytest.mark.slow
def test_attack_cannot_be_enabled_by_recipe_or_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(RecipeError, match="attack"):
        Peer("eve", module(), peer_data(0), insecure=True, attack="sign-flip")
    with pytest.raises(RecipeError, match=naming("unknown attack", "'sign-flop'")):
        Peer("eve", module(), peer_data(0), insecure=True, attack_the_network="sign-flop")
    network = LocalNetwork(rounds=1, min_peers=1)
    eve = network.add("eve", module(), peer_data(0), device="cpu", out=tmp_path, attack_the_network="sign-flip")
    assert "attack" not in str(network.run()["eve"].settings)
    resumed = LocalNetwork(rounds=2).add("eve", module(), peer_data(0), device="cpu", out=tmp_path, resume=True)
    assert (eve.attacks, resumed.attacks) == ("sign-flip", "")
    assert resumed.resumed_from is not None
