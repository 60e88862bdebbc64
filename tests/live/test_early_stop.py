"""Tests that a peer stopped before its first round exits consistently, even while its model is still being built."""

import asyncio
import threading

import pytest
import torch
from torch import nn

from p2pfl.events import Finished
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.peer import Peer, no_discovery
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from p2pfl.storage.models.model_files import read_layout, read_model_metadata, read_vector

ROWS = torch.eye(2), torch.tensor([[1.0], [-2.0]])


def linear_model():
    model = nn.Linear(2, 1, bias=False)
    model.weight.data = torch.tensor([[3.0, 4.0]])
    return model


def run(folder, *, stopped=False, final_rounds=None, **settings):
    """Run one peer, and append its final round to `final_rounds`.

    If `stopped` is set, the peer leaves the network before its optimizer is built.
    """
    left = threading.Event()

    def sink(event):
        if isinstance(event, Finished):
            if final_rounds is not None:
                final_rounds.append(event.round)
            left.set()

    async def main():
        loop = asyncio.get_running_loop()

        def optimizer(parameters):
            if stopped:
                loop.call_soon_threadsafe(peer.stop)
                assert left.wait(30)
            return torch.optim.SGD(parameters, lr=0.1, momentum=0.5)

        peer = Peer(
            "ann",
            linear_model(),
            ROWS,
            ROWS,
            network="n",
            optimizer=optimizer,
            transport=MemoryNetwork().create_transport(),
            discovery=no_discovery,
            out=folder,
            sinks=(sink,),
            device="cpu",
            min_peers=1,
            **settings,
        )
        return await peer.run()

    return asyncio.run(main())


def read_saved_model(result):
    return read_model_metadata(result.file).round, read_vector(result.file, read_layout(result.file)).tolist()


def test_peer_stopped_during_build_saves_initial_model(tmp_path):
    result = run(tmp_path, stopped=True, rounds=3)
    assert not result.history
    assert read_saved_model(result) == (0, [3.0, 4.0])


@pytest.mark.slow
@pytest.mark.parametrize("tune", [0, 2])
def test_resumed_peer_stopped_during_build_keeps_progress(tmp_path, tune):
    before = run(tmp_path, rounds=3, tune=tune)
    model = read_saved_model(before)
    assert model[1] != [3.0, 4.0]
    before.file.unlink()  # as if the peer had been killed
    final_rounds = []
    result = run(tmp_path, stopped=True, final_rounds=final_rounds, rounds=9, tune=tune, resume=True)
    assert not result.history
    assert (result.round, final_rounds) == (3, [3])
    assert read_saved_model(result) == model


@pytest.mark.slow
def test_resumed_peer_without_progress_keeps_newer_model_file(tmp_path):
    model = read_saved_model(run(tmp_path, rounds=3))
    (tmp_path / "checkpoints" / "ann.safetensors").write_bytes(b"damaged")
    result = run(tmp_path, stopped=True, rounds=9, resume=True)
    assert result.round < 3
    assert read_saved_model(result) == model


@pytest.mark.slow
def test_peer_stopped_during_rebuild_saves_requested_model(tmp_path):
    left = threading.Event()

    async def main():
        loop, network, lan = asyncio.get_running_loop(), MemoryNetwork(), MemoryLan()

        def learner(recipe):
            return TorchLearner(
                linear_model() if recipe.model == "logistic" else nn.Linear(2, 1), ROWS, **recipe.learner_kwargs
            )

        def interrupted(recipe):
            if recipe.model == "logistic":
                loop.call_soon_threadsafe(ann.stop)
                assert left.wait(30)
            return learner(recipe)

        def peer(name, build, **options):
            def discovery(found, _):
                return MemoryDiscovery(lan, "n", found)

            return Peer(name, build, network="n", transport=network.create_transport(), discovery=discovery, **options)

        ann = peer("ann", interrupted, out=tmp_path, sinks=(lambda e: isinstance(e, Finished) and left.set(),))
        ben = peer("ben", learner)
        ben.request_settings(model="logistic")
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            result = group.create_task(ann.run())
            while not ann.ready:  # noqa: ASYNC110  no event signals readiness
                await asyncio.sleep(0.01)
            group.create_task(ben.run())
            await result
            ben.stop()
        return result.result()

    assert read_saved_model(asyncio.run(main())) == (0, [3.0, 4.0])
