"""Tests for the asyncio driver with peers on local HTTP, using toy learners unless torch is the subject."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import nan

import pytest
import torch
from torch import nn

from p2pfl.errors import NetworkError, TrainingError, UsageError
from p2pfl.events import PeerGone, PeerJoined, RoundFinished, StateChanged
from p2pfl.learning.learner import Evaluation, Learner
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.local import LocalNetwork
from p2pfl.live.peer import Peer, no_discovery
from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.http.transport import HttpTransport
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.types import Setting
from tests.support.messages import naming
from tests.support.nodes import LONG_DEADLINE, NO_DATA, PeerGroup, ToyLearner, run_scenario
from tests.support.slack import SLACK


class RecordingLearner:
    """A learner wrapper that records the model after each round."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self.after: list[bytes] = []
        self.layout, self.data = learner.layout, learner.data
        self.parameters, self.load, self.train = learner.parameters, learner.load, learner.train

    def evaluate(self) -> Evaluation:
        vector = torch.empty(self.layout.size)
        self.parameters(vector)
        self.after.append(vector.numpy().tobytes())
        return self._learner.evaluate()


@pytest.fixture
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


# Bit-identical results across transports


def torch_build(name: str, learners: dict[str, RecordingLearner]) -> Callable[[NetworkRecipe], Learner]:
    # Seed here because `build` runs in each peer's thread, and all threads share the global generator.
    torch.manual_seed(7)
    model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Dropout(0.3), nn.Linear(8, 3))
    generator = torch.Generator().manual_seed(ord(name))
    data = (torch.randn(40, 6, generator=generator), torch.randint(0, 3, (40,), generator=generator))

    def build(recipe: NetworkRecipe) -> Learner:
        learner = TorchLearner(
            model, data, data, lr=recipe.lr, batch_size=recipe.batch_size, seed=recipe.seed, seat=name
        )
        learners[name] = RecordingLearner(learner)
        return learners[name]

    return build


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("topology", "mixing", "names"),
    [
        ("ring", "auto", "abcde"),
        ("one-peer-exponential", "auto", "abcd"),
        ("random-matching", "auto", "abcd"),
        ("random-matching", "lazy", "abcde"),
    ],
)
def test_memory_and_http_transports_give_bit_identical_models(
    one_thread: None, topology: str, mixing: str, names: str
) -> None:
    rounds = 6
    settings: dict[str, Setting] = {
        "topology": topology,
        "mixing": mixing,
        "rounds": rounds,
        "seed": 3,
        **LONG_DEADLINE,
    }
    settings |= {"batch_size": 8, "lr": 0.2}

    in_memory: dict[str, RecordingLearner] = {}
    network = LocalNetwork(sinks=(), common_model=False, **settings)  # as for the drivers below
    for name in names:
        network.add(name, torch_build(name, in_memory), NO_DATA)
    threads_before = set(threading.enumerate())
    results = network.run()
    assert {name: result.round for name, result in results.items()} == dict.fromkeys(names, rounds)

    over_http: dict[str, RecordingLearner] = {}

    async def scenario() -> None:
        group = PeerGroup(min_peers=len(names), **settings)
        for name in names[::-1]:  # the start order must not matter
            await group.start(name, torch_build(name, over_http))
        live = await group.results()
        assert all(result.failures == {} and result.round == rounds for result in live.values())
        assert [event.missing for result in live.values() for event in result.history] == [0] * (rounds * len(names))
        schedule = build_network_recipe(settings).schedule(len(names))
        for position, name in enumerate(names):
            neighbors = [len(schedule.at(round).sources(position)) for round in range(rounds)]
            assert [event.neighbors for event in live[name].history] == neighbors
        for name in names:
            http_vector, memory_vector = live[name].vector, results[name].vector
            assert http_vector is not None
            assert memory_vector is not None
            assert torch.equal(http_vector.view(torch.int32), memory_vector.view(torch.int32))

    run_scenario(scenario())
    assert set(threading.enumerate()) == threads_before
    for name in names:
        assert len(in_memory[name].after) == rounds
        assert in_memory[name].after == over_http[name].after
    # The peers' models do differ, except that two peers that average with equal weights end up identical.
    distinct_count = len({after for name in names for after in in_memory[name].after})
    assert distinct_count >= rounds * len(names) // 2


@pytest.mark.exhaustive
def test_toy_peers_converge_to_mean_of_targets() -> None:
    async def scenario() -> None:
        group = PeerGroup(min_peers=4, rounds=5)
        for name, target in zip("abcd", (1.0, 2.0, 3.0, 6.0), strict=True):
            await group.start(name, ToyLearner(target))
        for name, result in (await group.results()).items():
            assert (result.name, result.round, result.failures) == (name, 5, {})
            assert result.members == tuple("abcd")
            assert result.vector is not None
            assert result.vector.tolist() == pytest.approx([3 * (1 - 0.5**5)] * 3, rel=1e-6)

    run_scenario(scenario())


# Local errors


@pytest.mark.exhaustive
def test_training_error_ends_peer_with_graceful_leave() -> None:
    class UserError(Exception):
        pass

    def fault(round: int, stopped: Callable[[], bool]) -> None:
        if round == 1:
            raise UserError("a bug of the user's")

    async def scenario() -> None:
        group = PeerGroup(min_peers=3, rounds=4, **LONG_DEADLINE)
        for name in "abc":
            await group.start(name, ToyLearner(1.0, fault=fault if name == "b" else None))
        with pytest.raises(UserError, match="a bug of the user's"):
            await group.all["b"].result()
        for name in "ac":
            assert (await group.all[name].watch.wait_for(PeerGone)).reason == "left"
            assert (await group.all[name].result()).round == 4

    run_scenario(scenario())


def test_model_build_error_ends_peer() -> None:
    def build(recipe: NetworkRecipe) -> Learner:
        raise UsageError("no such data")

    async def scenario() -> None:
        group = PeerGroup(min_peers=2)
        failing = await group.start("b", build)
        with pytest.raises(UsageError, match="no such data"):
            await failing.result()

    run_scenario(scenario())


def test_non_finite_loss_raises_training_error(one_thread: None) -> None:
    inputs = torch.ones(8, 6)

    def build(recipe: NetworkRecipe) -> Learner:
        return TorchLearner(nn.Linear(6, 1), (inputs, torch.full((8, 1), nan)), lr=recipe.lr)

    async def scenario() -> None:
        group = PeerGroup(min_peers=1)
        failing = await group.start("a", build)
        with pytest.raises(TrainingError, match="round 1"):
            await failing.result()

    run_scenario(scenario())


def train_slowly(round: int, stopped: Callable[[], bool]) -> None:
    """Simulate ten seconds of training, and return early if the peer is stopped."""
    for _ in range(1000):
        time.sleep(0.01)
        if stopped():
            return


@pytest.mark.slow
def test_stop_during_training_leaves_gracefully() -> None:
    async def scenario() -> None:
        group = PeerGroup(min_peers=3, rounds=2, **LONG_DEADLINE)
        for name in "abc":
            fault = train_slowly if name == "b" else None
            await group.start(name, ToyLearner(1.0, fault=fault))
        stopping = group.all["b"]
        await stopping.watch.wait_for(StateChanged, state="training")
        await group.all["a"].watch.wait_for(StateChanged, state="gathering")
        start_time = time.monotonic()
        stopping.peer.stop()
        assert (await stopping.result()).round == 0
        assert time.monotonic() - start_time < 5  # training would take ten seconds
        for name in "ac":
            gone = await group.all[name].watch.wait_for(PeerGone)
            assert (gone.name, gone.reason) == ("b", "left")
            assert (await group.all[name].result()).round == 2

    run_scenario(scenario())


def test_stop_before_other_peers_join_is_not_error() -> None:
    async def scenario() -> None:
        group = PeerGroup(min_peers=2)
        lone_peer = await group.start("a", ToyLearner(1.0))
        lone_peer.peer.stop()
        result = await lone_peer.result()
        assert (result.round, result.history) == (0, ())

    run_scenario(scenario())


@pytest.mark.slow
def test_cancelled_run_leaks_no_resources() -> None:
    async def scenario() -> None:
        group = PeerGroup(min_peers=2, rounds=0, **LONG_DEADLINE)
        for name in "ab":
            await group.start(name, ToyLearner(1.0))
        await group.all["a"].watch.wait_for(RoundFinished)
        for running in group.all.values():
            running.task.cancel()
        for running in group.all.values():
            with suppress(asyncio.CancelledError):
                await running.task
            assert running.task.cancelled()

    run_scenario(scenario())


# Discovery


@pytest.mark.slow
def test_peers_with_one_address_each_discover_all() -> None:
    async def scenario() -> None:
        group = PeerGroup(min_peers=4, rounds=1)
        address: tuple[str, ...] = ()
        for name in "abcd":  # each peer knows the address of the previous one
            address = ((await group.start(name, ToyLearner(1.0), peers=address)).address,)
        group.all["a"].peer.add_peer(address[0])
        for name, running in group.all.items():
            others = {(await running.watch.wait_for(PeerJoined, name=other)).name for other in "abcd" if other != name}
            assert len(others) == 3
            assert (await running.result()).members == tuple("abcd")

    run_scenario(scenario())


@pytest.mark.slow
def test_discovery_timeout_error_suggests_an_address() -> None:
    async def scenario() -> None:
        group = PeerGroup(min_peers=2)
        start_time = time.monotonic()
        lone_peer = await group.start("a", ToyLearner(1.0), wait_s=0.3)
        with pytest.raises(NetworkError, match=naming("no peer", "0.3 s", 'peers=["HOST:PORT"]')):
            await lone_peer.result()
        assert 0.3 <= time.monotonic() - start_time < 3 * SLACK

    run_scenario(scenario())


def test_fixed_port_in_use_raises_network_error() -> None:
    async def scenario() -> None:
        group = PeerGroup(min_peers=2, rounds=1)
        first = await group.start("a", ToyLearner(1.0))
        port = split_address(first.address)[1]
        with pytest.raises(NetworkError, match=f"port {port} is in use"):
            await group.start("b", ToyLearner(1.0), HttpTransport(("127.0.0.1",), port))
        first.peer.stop()
        await first.result()

    run_scenario(scenario())


@pytest.mark.exhaustive
def test_run_sync_works_inside_running_event_loop() -> None:
    async def scenario() -> None:
        peer = Peer(
            "a",
            lambda _: ToyLearner(1.0),
            transport=HttpTransport(("127.0.0.1",), 0),
            discovery=no_discovery,
            min_peers=1,
            device="cpu",
        )
        assert peer.run_sync(rounds=2).round == 2
        network = LocalNetwork(topology="complete", rounds=2)
        network.add("a", lambda _: ToyLearner(1.0), NO_DATA)
        network.add("b", lambda _: ToyLearner(2.0), NO_DATA)
        assert [result.round for result in network.run().values()] == [2, 2]

    run_scenario(scenario())


@pytest.mark.slow
def test_run_sync_propagates_errors() -> None:
    async def scenario() -> None:
        peer = Peer(
            "a",
            lambda _: ToyLearner(1.0),
            transport=HttpTransport(("127.0.0.1",), 0),
            discovery=no_discovery,
            wait_s=0.1,
            device="cpu",
        )
        with pytest.raises(NetworkError):
            peer.run_sync()

    run_scenario(scenario())
