"""Tests that peers on an in-memory network resume from their checkpoints bit for bit, even after failures."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from p2pfl.errors import ModelError, UsageError
from p2pfl.events import RoundFinished, RunEvent, StateChanged, Warned
from p2pfl.live.local import LocalNetwork
from p2pfl.live.peer import Result
from p2pfl.live.state.peer_files import PeerFiles
from p2pfl.storage.models.model_files import read_checkpoint_metadata, read_layout
from p2pfl.storage.models.model_files import read_vector as read
from tests.support.messages import mentions, naming
from tests.support.resumed_peers import OptimizerFactory, adam, train_three_peers


def momentum(parameters: Sequence[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.02, momentum=0.9)


def read_vector(file: Path) -> torch.Tensor:
    return read(file, read_layout(file))


def checkpoint_path(folder: Path, name: str, generation: str = "") -> Path:
    return folder / name / "checkpoints" / f"{name}{generation}.safetensors"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "optimizer", [None, momentum, pytest.param(adam, marks=pytest.mark.fast)], ids=["plain", "momentum", "adam"]
)
def test_resume_matches_uninterrupted_run(tmp_path: Path, optimizer: OptimizerFactory | None) -> None:
    uninterrupted = train_three_peers(None, 10, optimizer=optimizer)
    before = train_three_peers(tmp_path, 4, optimizer=optimizer)
    resumed = train_three_peers(tmp_path, 10, resume=True, optimizer=optimizer)
    for name in "abc":
        assert [event.round for event in resumed[name].history] == [4, 5, 6, 7, 8, 9]
        assert uninterrupted[name].vector is not None
        assert not torch.equal(before[name].vector, uninterrupted[name].vector)
        assert torch.equal(resumed[name].vector, uninterrupted[name].vector)
        assert [e.test_loss for e in uninterrupted[name].history[4:]] == [e.test_loss for e in resumed[name].history]


@pytest.mark.exhaustive
def test_extending_run_warns_that_learning_rate_rises_again(tmp_path: Path) -> None:
    messages: list[str] = []
    settings = {
        "optimizer": None,
        "lr_schedule": "cosine",
        "sink": lambda event: messages.append(getattr(event, "text", "")),
    }
    train_three_peers(tmp_path, 3, **settings)
    assert not any("learning rate" in text for text in messages)
    train_three_peers(tmp_path, 6, resume=True, **settings)
    assert sum(mentions(text, "computed for", "3 rounds", 6) for text in messages) == 3  # once per peer


@pytest.mark.exhaustive
def test_finished_overlap_run_resumes_after_its_last_exchange(tmp_path: Path) -> None:
    ended = train_three_peers(tmp_path, 2, overlap=True)
    assert read_checkpoint_metadata(checkpoint_path(tmp_path, "a")).round == ended["a"].round == 2
    resumed = train_three_peers(tmp_path, 4, resume=True, overlap=True)
    for name in "abc":
        assert [event.round for event in resumed[name].history] == [2, 3]
        assert all(event.test_loss is not None for event in resumed[name].history)
        assert torch.allclose(
            resumed[name].vector, resumed["a"].vector, atol=1e-6
        )  # on a complete graph, all peers have the same model


@pytest.mark.exhaustive
def test_overlap_run_stopped_in_last_exchange_resumes_exactly(tmp_path: Path) -> None:
    """The last round is repeated, because it is not recorded until that exchange has finished."""
    uninterrupted, mixing_peers = train_three_peers(None, 4, overlap=True), []

    def stops(event: RunEvent) -> bool:
        if isinstance(event, StateChanged) and event.state == "mixing" and event.round == 3:
            mixing_peers.append(event.peer)
        return len(mixing_peers) > len(set(mixing_peers))  # some peer has started its second exchange

    stopped = train_three_peers(tmp_path, 4, overlap=True, stops=stops)
    resumed = train_three_peers(tmp_path, 4, overlap=True, resume=True)
    for name in "abc":
        assert (stopped[name].round, [event.round for event in stopped[name].history]) == (3, [0, 1, 2])
        assert [event.round for event in resumed[name].history] == [3]
        assert torch.equal(resumed[name].vector, uninterrupted[name].vector)


@pytest.mark.exhaustive
def test_overlap_run_stopped_early_returns_last_average(tmp_path: Path) -> None:
    """The model from the start of the round would include each peer's local update, which is not averaged yet."""
    started_peers = []

    def stops(event: RunEvent) -> bool:
        if isinstance(event, StateChanged) and event.state == "training" and event.round == 2:
            started_peers.append(event.peer)
        return len(started_peers) == 3

    stopped = train_three_peers(tmp_path, 0, overlap=True, stops=stops)
    for name in "abc":
        assert torch.allclose(stopped[name].vector, stopped["a"].vector, atol=1e-6)
        assert not torch.allclose(read_vector(checkpoint_path(tmp_path, name)), stopped[name].vector, atol=1e-4)
        assert stopped[name].loss == pytest.approx(stopped["a"].loss, rel=1e-4)
        assert stopped[name].loss != stopped[name].history[-1].test_loss


@pytest.mark.exhaustive
def test_resume_without_optimizer_state_differs_from_uninterrupted_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from p2pfl.learning.training.torch_learner import TorchLearner

    uninterrupted = train_three_peers(None, 5)
    train_three_peers(tmp_path, 3)
    monkeypatch.setattr(TorchLearner, "restore", lambda self, state: None)
    resumed = train_three_peers(tmp_path, 5, resume=True)
    assert not torch.equal(resumed["a"].vector, uninterrupted["a"].vector)


@pytest.mark.exhaustive
def test_resumed_peers_reconnect_to_stored_addresses(tmp_path: Path) -> None:
    train_three_peers(tmp_path, 2)
    assert set(read_checkpoint_metadata(checkpoint_path(tmp_path, "b")).members) == {"memory:1", "memory:3"}
    resumed = train_three_peers(tmp_path, 4, resume=True, introduced=False)
    assert {name: result.round for name, result in resumed.items()} == dict.fromkeys("abc", 4)


@pytest.mark.exhaustive
@pytest.mark.parametrize("damage", ["cut", "gone", "flipped bit"])
def test_corrupt_checkpoint_falls_back_to_previous_with_warning(tmp_path: Path, damage: str) -> None:
    train = partial(train_three_peers, common_model=False)  # a resumed run would start from that model
    uninterrupted = train(None, 6)
    train(tmp_path, 3)
    train(tmp_path, 4, resume=True)  # only one round, so that its checkpoint is not superseded
    for name in "abc":
        path = checkpoint_path(tmp_path, name)
        content = bytearray(path.read_bytes())
        content[-5] ^= 16
        path.write_bytes(content if damage == "flipped bit" else content[:-1])
        if damage == "gone":
            path.unlink()
    warnings: list[str] = []
    resumed = train(
        tmp_path, 6, resume=True, sink=lambda event: warnings.append(event.text) if isinstance(event, Warned) else None
    )
    assert sum(mentions(text, "previous checkpoint", "round 3") for text in warnings) == 3
    for name in "abc":
        assert [event.round for event in resumed[name].history] == [3, 4, 5]
        assert torch.equal(resumed[name].vector, uninterrupted[name].vector)


@pytest.mark.exhaustive
def test_resume_fails_if_both_checkpoints_are_corrupt(tmp_path: Path) -> None:
    train_three_peers(tmp_path, 2)
    for generation in ("", ".previous"):
        checkpoint_path(tmp_path, "a", generation).write_bytes(b"nothing")
    with pytest.raises(ModelError, match=naming("no checkpoint", "Previous checkpoint", "resume=True")):
        train_three_peers(tmp_path, 4, resume=True)


@pytest.mark.exhaustive
def test_resume_in_empty_folder_starts_new_run(tmp_path: Path) -> None:
    results = train_three_peers(tmp_path, 2, resume=True)
    assert [event.round for event in results["a"].history] == [0, 1]


LISTENING = '{"event":"Listening","peer":"p","name":"ann","seat":"0","addresses":[]}\n'
STARTED = '{"event":"Started","peer":"simulation","settings":{},"round":0,"members":[]}\n'


@pytest.mark.parametrize(
    ("files", "facts"),
    [
        ({}, ()),
        ({"events.jsonl": ""}, ()),
        ({"events.jsonl": LISTENING + STARTED[:30], "metrics.csv": "round\n0\n"}, ()),  # killed in its first round
        ({"events.jsonl": LISTENING, "metrics.csv": "round\n0\n1\n"}, ("checkpoints are missing",)),
        ({"events.jsonl": LISTENING.replace("ann", "bob")}, ("another run",)),
        ({"events.jsonl": STARTED}, ("another run",)),
        ({"events.jsonl": "{}\n"}, ("--resume", "--out")),
        ({"checkpoints/bob.safetensors": ""}, ("bob.safetensors", "another peer")),
        ({"checkpoints/peers.safetensors": ""}, ("--name", "--out")),
        ({"checkpoints/ann.safetensors": ""}, ("ann.safetensors",)),
        ({"checkpoints/ann.previous.safetensors": "x"}, ("checkpoint",)),
    ],
)
def test_resume_starts_new_run_only_if_nothing_is_overwritten(
    tmp_path: Path, files: dict[str, str], facts: tuple[str, ...]
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    peer_files = PeerFiles(tmp_path, "ann", pytest.fail)
    if facts:
        with pytest.raises(UsageError, match=naming(*facts)):
            peer_files.latest_checkpoint("home")
    else:
        assert peer_files.latest_checkpoint("home") is None


@pytest.mark.exhaustive
@pytest.mark.parametrize("rounds", [1, 4])
def test_resume_rejects_round_count_that_is_already_complete(rounds: int, tmp_path: Path) -> None:
    train_three_peers(tmp_path, 4)
    with pytest.raises(ExceptionGroup) as caught:
        train_three_peers(tmp_path, rounds, resume=True)
    usage_errors = [error for error in caught.value.exceptions if isinstance(error, UsageError)]
    assert usage_errors
    assert all(mentions(error, "4 rounds", "`rounds`") for error in usage_errors)


@pytest.mark.exhaustive
def test_resume_rejects_different_optimizer(tmp_path: Path) -> None:
    train_three_peers(tmp_path, 2, optimizer=momentum)
    with pytest.raises(ExceptionGroup) as caught:
        train_three_peers(tmp_path, 4, resume=True, optimizer=adam)
    assert mentions(caught.value.exceptions[0], "optimizer", "saved state is SGD", "Adam")


@pytest.mark.system
@pytest.mark.fault(32)
def test_unwritable_checkpoints_warn_and_do_not_affect_training(tmp_path: Path) -> None:
    uninterrupted = train_three_peers(None, 4)
    for name in "abc":
        (tmp_path / name).mkdir()
        (tmp_path / name / "checkpoints").write_text("in the way")
    warnings: list[str] = []
    finished: list[int] = []

    def sink(event: RunEvent) -> None:
        if isinstance(event, Warned):
            warnings.append(event.text)
        if isinstance(event, RoundFinished):
            finished.append(event.round)

    results = train_three_peers(tmp_path, 4, sink=sink)
    assert len(finished) == 12
    assert len([text for text in warnings if "could not be written" in text and "Training continues" in text]) == 3
    assert torch.equal(results["a"].vector, uninterrupted["a"].vector)
    assert (tmp_path / "a" / "checkpoints").read_text(encoding="utf-8") == "in the way"


@pytest.mark.exhaustive
def test_unserializable_optimizer_state_warns_once_and_saves_model(tmp_path: Path) -> None:
    def unserializable_optimizer(parameters: Sequence[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer = momentum(parameters)
        optimizer.param_groups[0]["hook"] = len
        return optimizer

    warnings: list[Any] = []
    train_three_peers(
        tmp_path,
        3,
        optimizer=unserializable_optimizer,
        sink=lambda event: warnings.append(event) if isinstance(event, Warned) else None,
    )
    hook_warnings = [event.text for event in warnings if "hook" in event.text]
    assert len(hook_warnings) == 3
    assert mentions(hook_warnings[0], "only the model", "optimizer/1/param_groups/0/hook")
    assert read_checkpoint_metadata(checkpoint_path(tmp_path, "a")).round == 3


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["gradient-tracking", "d2", "exact-diffusion"])
def test_corrections_are_reset_if_peer_is_missing_on_resume(tmp_path: Path, algorithm: str) -> None:
    """The corrections sum to zero over all three peers.

    Without a reset, the remaining two would converge to the optimum of all three instead of their own.
    """

    def train(rounds: int, *names: str, **settings: Any) -> dict[str, Result]:
        local_network = LocalNetwork(
            rounds=rounds, algorithm=algorithm, topology="complete", steps=1, lr=0.1, batch_size=4
        )
        for name, target in zip(names, (0.0, 1.0, 8.0), strict=False):
            rows = torch.ones(4, 1), torch.full((4, 1), target)
            local_network.add(name, nn.Linear(1, 1), rows, device="cpu", out=tmp_path / name, **settings)
        return local_network.run()

    train(40, "a", "b", "c")
    for result in train(240, "a", "b", resume=True).values():
        assert result.vector is not None
        assert float(result.vector.sum()) == pytest.approx(0.5, abs=1e-3)
