"""Tests that frozen parameters are compared once, and are not sent with each round's model shares."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import MappingProxyType

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import p2pfl
from p2pfl import LocalNetwork
from p2pfl.events import RoundFinished, RunEvent, ShareSent, Warned
from p2pfl.learning.learner import OptimizerFactory, Training
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver import learner_setup
from p2pfl.live.result import Result
from p2pfl.protocol.frozen_weights import FROZEN_MISMATCH_WARNING, FrozenWeights
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.runtime.run_sync import run_sync
from tests.support import resumed_peers
from tests.support.messages import mentions, naming
from tests.support.student_teacher import SIZES, Taught

MAX_HEADER_BYTES = 512  # upper bound on the size of a share's header


def module(frozen: tuple[str, ...] = ("0.weight", "0.bias"), *, seed: int = 0) -> nn.Sequential:
    """Build a three-layer model. `seed` only affects the frozen parameters."""
    layers = [nn.Linear(inputs, outputs) for inputs, outputs in pairwise(SIZES)]
    model = nn.Sequential(layers[0], nn.Tanh(), layers[1], nn.Tanh(), layers[2])
    for name, parameter in model.named_parameters():
        generator = torch.Generator().manual_seed(len(name) + (seed if name in frozen else 0))
        parameter.data = torch.randn(parameter.shape, generator=generator) / 2
        parameter.requires_grad_(name not in frozen)
    return model


def peer_data(peer: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(peer)
    return torch.randn(16, SIZES[0], generator=generator), torch.randint(SIZES[-1], (16,), generator=generator)


def train_peers(
    modules: list[nn.Sequential],
    sink: Callable[[RunEvent], None] = lambda event: None,
    peer_options: Mapping[str, object] = MappingProxyType({}),
    **recipe: object,
) -> dict[str, Result]:
    network = LocalNetwork(**{"topology": "complete", "batch_size": 8, **recipe})  # type: ignore[arg-type]
    for peer, model in enumerate(modules):
        network.add("abcd"[peer], model, peer_data(peer), device="cpu", sinks=(sink,), **peer_options)
    return network.run(rounds=3)


@pytest.mark.slow
def test_only_trainable_parameters_are_sent() -> None:
    sent: list[int] = []
    modules = [module() for _ in "ab"]
    train_peers(modules, lambda event: sent.append(event.bytes) if isinstance(event, ShareSent) else None)
    trainable_bytes = 4 * sum(parameter.numel() for parameter in modules[0].parameters() if parameter.requires_grad)
    assert len(sent) == 6
    assert all(trainable_bytes < size < trainable_bytes + MAX_HEADER_BYTES for size in sent)


@pytest.mark.exhaustive
@settings(max_examples=8, deadline=None)
@given(
    frozen=st.sets(st.sampled_from([name for name, _ in module().named_parameters()]), max_size=5),
    peers=st.sampled_from([2, 4]),
    algorithm=st.sampled_from(["gossip", "gradient-tracking", "quasi-global-momentum"]),
)
def test_omitting_frozen_parameters_matches_sharing_all(frozen: set[str], peers: int, algorithm: str) -> None:
    """Uses 2 or 4 peers, because averaging equal values with weights of 1/2 or 1/4 is exact."""
    modules, sharing_all = ([module(tuple(frozen)) for _ in range(peers)] for _ in range(2))
    results = train_peers(modules, algorithm=algorithm)
    expected = train_peers(sharing_all, algorithm=algorithm, share="*")
    for name, result in results.items():
        assert result.vector is not None
        assert expected[name].vector is not None
        assert torch.equal(result.vector, expected[name].vector)
    initial = dict(module(tuple(frozen)).named_parameters())
    assert all(
        torch.equal(parameter, initial[name]) for name, parameter in modules[0].named_parameters() if name in frozen
    )


@pytest.mark.exhaustive
def test_differing_frozen_parameters_are_replaced_with_warning() -> None:
    warnings: list[str] = []
    modules = [module(), module(seed=1), module()]
    network_weight = modules[0][0].weight.clone()
    train_peers(modules, lambda event: warnings.append(event.text) if isinstance(event, Warned) else None)
    assert all(torch.equal(model[0].weight, network_weight) for model in modules)
    assert [text for text in warnings if "frozen parameters" in text] == [FROZEN_MISMATCH_WARNING]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_only_the_frozen_tensors_that_differ_are_sent(dtype: torch.dtype) -> None:
    def build(seed: int) -> nn.Sequential:
        torch.manual_seed(0)
        base = nn.Sequential(nn.Linear(SIZES[0], 400), nn.Linear(400, 400))
        torch.manual_seed(seed)
        frozen = nn.Sequential(base, nn.Linear(400, 4)).requires_grad_(False)
        return nn.Sequential(frozen, nn.Linear(4, SIZES[-1])).to(dtype)

    modules = [build(1), build(2)]
    result = train_peers(modules)["b"]
    for model in modules:
        torch.testing.assert_close(model[0].state_dict(), build(1)[0].state_dict(), rtol=0, atol=0)
    assert 400 * 4 < result.tally.received / dtype.itemsize < 400 * 40


@pytest.mark.exhaustive
def test_newcomer_receives_frozen_parameters_once() -> None:
    network, sizes = LocalNetwork(rounds=0, min_peers=2, batch_size=8), []
    training, done = asyncio.Event(), asyncio.Event()

    def sink(event: RunEvent) -> None:
        if isinstance(event, RoundFinished) and event.round == 3:
            training.set()
        if isinstance(event, RoundFinished) and event.peer == network.peers["c"].id:
            done.set()
        if isinstance(event, ShareSent):
            sizes.append(event.bytes)

    modules = [module(), module(), module(seed=1)]
    for peer, model in enumerate(modules):
        network.add("abc"[peer], model, peer_data(peer), device="cpu", sinks=(sink,))

    async def run() -> None:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            for name in "ab":
                group.create_task(network.peers[name].run())
            await training.wait()
            group.create_task(network.peers["c"].run())
            await done.wait()
            for peer in network.peers.values():
                peer.stop()

    run_sync(run)
    assert torch.equal(modules[2][0].weight, modules[0][0].weight)
    assert len(set(sizes)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("other", [("4.weight",), ()])
def test_all_parameters_are_sent_if_peers_freeze_different_ones(other: tuple[str, ...]) -> None:
    modules = [module(("0.weight",)), module(other)]
    results = train_peers(modules)
    assert {result.round for result in results.values()} == {3}
    assert torch.equal(modules[0][0].weight, modules[1][0].weight)
    assert torch.equal(modules[0][4].weight, modules[1][4].weight)
    assert not torch.equal(modules[0][4].weight, module()[4].weight)


def sgd(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.1)


def train_and_unfreeze(optimizer: OptimizerFactory | None) -> list[nn.Sequential]:
    modules = [module(), module()]

    def unfreeze(event: RunEvent) -> None:
        if isinstance(event, RoundFinished):
            for model in modules:
                model.requires_grad_(True)

    train_peers(modules, unfreeze, {"optimizer": optimizer})
    return modules


@pytest.mark.slow
def test_unfreezing_with_custom_optimizer_error_names_parameter() -> None:
    with pytest.raises(Exception, match=naming("'0.weight'", "frozen")):
        train_and_unfreeze(sgd)


@pytest.mark.slow
def test_default_optimizer_ignores_parameters_unfrozen_later() -> None:
    for model in train_and_unfreeze(None):
        assert torch.equal(model[0].weight, module()[0].weight)


class UnfreezingScheduler(torch.optim.lr_scheduler.LRScheduler):
    """A scheduler that unfreezes all parameters from the second round on."""

    def get_lr(self) -> list[float]:
        if self.last_epoch > 0:
            for group in self.optimizer.param_groups:
                for parameter in group["params"]:
                    parameter.requires_grad_(True)
        return [group["lr"] for group in self.optimizer.param_groups]


class UnfreezingLearner(TorchLearner):
    """A learner that unfreezes all parameters from the second round on."""

    def train(self, round: int, *more: object, **options: object) -> Training:
        self.model.requires_grad_(True) if round else None
        return super().train(round, *more, **options)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("unfrozen_by", ["schedule", "learner"])
@pytest.mark.parametrize("other", ["the same", "plain module"])
def test_parameters_unfrozen_by_custom_schedule_or_learner_are_shared(unfrozen_by: str, other: str) -> None:
    """As in release 0.1.0, all peers share these parameters, even if only one peer has such a learner."""
    network, modules = LocalNetwork(topology="complete", batch_size=8), [module(), module()]
    for peer, model in enumerate(modules):
        if peer and other == "plain module":
            network.add("b", model, peer_data(1), device="cpu")
        elif unfrozen_by == "schedule":
            network.add("ab"[peer], model, peer_data(peer), device="cpu", optimizer=sgd, schedule=UnfreezingScheduler)
        else:
            network.add(
                "ab"[peer],
                lambda recipe, peer=peer, model=model: UnfreezingLearner(
                    model, peer_data(peer), optimizer=sgd, seat=str(peer), **recipe.learner_kwargs
                ),
                peer_data(peer),
            )
    network.run(rounds=3)
    assert torch.equal(modules[0][0].weight, modules[1][0].weight)
    assert not torch.equal(modules[0][0].weight, module()[0].weight)


@pytest.mark.slow
def test_parameters_updated_by_model_itself_are_shared() -> None:
    modules = [Taught(), Taught()]
    train_peers(modules)  # type: ignore[arg-type]
    assert torch.equal(modules[0].teacher.weight, modules[1].teacher.weight)
    assert not torch.equal(modules[0].teacher.weight, Taught().teacher.weight)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_simulation_keeps_parameters_updated_by_model_itself(engine: str) -> None:
    run = p2pfl.simulate(model=Taught(), train=peer_data(0), peers=2, topology="complete", rounds=2, engine=engine)
    assert not torch.equal(run.model().teacher.weight, Taught().teacher.weight)


@pytest.mark.slow
def test_learner_factory_can_leave_out_frozen_parameters() -> None:
    sent: list[int] = []
    network = LocalNetwork(topology="complete", batch_size=8)

    def build(recipe: NetworkRecipe, peer: int) -> TorchLearner:
        learner = TorchLearner(module(), peer_data(peer), seat=str(peer), **recipe.learner_kwargs)
        learner.leave_out_frozen()
        return learner

    for peer in range(2):
        sink = lambda event: sent.append(event.bytes) if isinstance(event, ShareSent) else None  # noqa: E731
        network.add("ab"[peer], partial(build, peer=peer), peer_data(peer), sinks=(sink,))
    network.run(rounds=1)
    trainable_bytes = 4 * sum(parameter.numel() for parameter in module().parameters() if parameter.requires_grad)
    assert all(trainable_bytes < size < trainable_bytes + MAX_HEADER_BYTES for size in sent)


def half_frozen(make: Callable[[], nn.Module], seed: int) -> nn.Module:
    """Build a model whose first layer is frozen, with weights drawn from `seed`."""
    model = make()
    model[0].weight.data = torch.randn(8, 3, generator=torch.Generator().manual_seed(seed))
    model[0].requires_grad_(False)
    return model


@pytest.mark.exhaustive
@pytest.mark.parametrize("frozen_sent", [False, True], ids=["frozen not sent", "frozen sent"])
def test_resume_uses_frozen_parameters_from_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, frozen_sent: bool
) -> None:
    build_model = resumed_peers.dropout_model
    monkeypatch.setattr(resumed_peers, "dropout_model", partial(half_frozen, build_model, 1))
    uninterrupted = resumed_peers.train_three_peers(None, 8)
    with monkeypatch.context() as earlier:
        if frozen_sent:
            earlier.setattr(learner_setup, "exclude_frozen", lambda *args: FrozenWeights())
        resumed_peers.train_three_peers(tmp_path, 4)
    monkeypatch.setattr(resumed_peers, "dropout_model", partial(half_frozen, build_model, 2))
    resumed = resumed_peers.train_three_peers(tmp_path, 8, resume=True)
    for name, result in resumed.items():
        assert result.vector is not None
        # Averaging three equal values can introduce rounding errors.
        assert (result.vector - uninterrupted[name].vector).abs().max() < (1e-5 if frozen_sent else 1e-12)


@pytest.mark.slow
def test_newcomer_with_different_frozen_parameters_gets_warning() -> None:
    network, warnings, training, done = (
        LocalNetwork(rounds=0, min_peers=2, batch_size=8),
        [],
        asyncio.Event(),
        asyncio.Event(),
    )

    def sink(event: RunEvent) -> None:
        if isinstance(event, RoundFinished):
            training.set()
        if isinstance(event, Warned) and mentions(event.text, "model differs"):
            warnings.append(event.text)
            done.set()

    for peer, model in enumerate([module(), module(), module(("4.weight",))]):
        network.add("abc"[peer], model, peer_data(peer), device="cpu", sinks=(sink,))

    async def run() -> None:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            for name in "abc":
                group.create_task(network.peers[name].run())
                if name == "b":
                    await training.wait()
            await done.wait()
            for peer in network.peers.values():
                peer.stop()

    run_sync(run)
    assert len(warnings) == 1
    assert mentions(warnings[0], "0.weight [5, 6] float32", "frozen", "not averaged", "requires_grad=True")
