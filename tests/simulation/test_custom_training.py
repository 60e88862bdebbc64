"""Tests lazy and random Datasets, the trial step, and resuming, with the forms of the conformance suite."""

import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_model, save_model
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset

import p2pfl
from p2pfl.data import scanning
from p2pfl.simulation.training.stacked import StackedTrainer
from p2pfl.simulation.training.vectorized import VectorizedTrainer
from tests.support import conformance_cases as cases
from tests.support.conformance_cases import CASES, NOISES, Augmented, arguments, as_given
from tests.support.messages import line_mentions

SETTINGS = {"rounds": 2, "epochs": 2, "batch_size": 4, "seed": 5, "topology": "complete"}
DATA_FILE = """
from tests.support.conformance_cases import NOISES, Augmented, classes
from numpy.random import default_rng


def load():
    return Augmented({{**NOISES, "private": default_rng(0).random}}[{noise!r}], 12), classes(4)
"""


class Recording(nn.Linear):
    """A model that records its training inputs. The list belongs to the class, so that copies share it."""

    seen: list[tuple[float, ...]]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.seen.extend(map(tuple, x.tolist()))
        return super().forward(x)


def simulate(name: str, **more: Any) -> Any:
    case = CASES[name]
    data = as_given(case, case.data(24))
    return p2pfl.simulate(model=case.build(), train=data, peers=2, dtype="float64", **arguments(case) | more)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("noise", [*NOISES, "private"])
@pytest.mark.parametrize("source", ["object", "file"])
def test_random_dataset_is_read_in_each_epoch(
    source: str, noise: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Recording, "seen", [], raising=False)
    (tmp_path / "noisy.py").write_text(DATA_FILE.format(noise=noise))
    train = Augmented({**NOISES, "private": np.random.default_rng(0).random}[noise], 12)
    data = {"train": train} if source == "object" else {"data": f"{tmp_path}/noisy.py:load"}
    p2pfl.simulate(model=Recording(6, 3), peers=2, workers=1, **data, **SETTINGS)
    assert len(set(Recording.seen[-48:])) == 48  # 12 samples in each of 4 epochs


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("noise", NOISES)
def test_random_dataset_gives_same_bits_as_live_peers(noise: str, tmp_path: Path) -> None:
    (tmp_path / "noisy.py").write_text(DATA_FILE.format(noise=noise))
    train, build = Augmented(NOISES[noise], 12), CASES["mlp"].build
    network = p2pfl.LocalNetwork(common_model=False, **SETTINGS)
    runs = [
        p2pfl.simulate(model=build(), peers=3, dtype="float64", engine="event", **data, **SETTINGS)
        for data in ({"train": train}, {"data": f"{tmp_path}/noisy.py:load"})
    ]
    for seat, part in enumerate(runs[0].problem.parts):
        network.add(str(seat), build(), Subset(train, part.tolist()))
    vectors = torch.stack([result.vector for result in network.run().values()])
    assert torch.equal(runs[0].vectors, vectors)
    assert torch.equal(runs[1].vectors, vectors)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["module", "logistic"])
def test_large_dataset_is_never_in_memory(model: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class Large(Dataset):
        def __len__(self) -> int:
            return 200

        def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
            image = np.full(6, index % 3, np.float32)  # stays alive as long as any view of it does
            alive.append(weakref.ref(image))
            counts.append(sum(reference() is not None for reference in alive))
            return torch.from_numpy(image), index % 3

    alive, counts = [], []
    monkeypatch.setattr(scanning, "MAX_CACHED_BYTES", 1000)
    given = nn.Linear(6, 3) if model == "module" else model
    p2pfl.simulate(model=given, train=Large(), peers=2, workers=1, rounds=3, batch_size=8)
    assert len(counts) >= 3 * 200  # no copy replaces the dataset
    assert max(counts) <= 2 * 8


@pytest.mark.slow
@pytest.mark.parametrize("loader_size", [4, 7])
def test_note_names_batch_size_that_applies(loader_size: int) -> None:
    loader, messages = DataLoader(cases.classes(12), loader_size), []
    p2pfl.simulate(model=cases.mlp(), train=loader, peers=2, say=messages.append, **SETTINGS)
    network = p2pfl.LocalNetwork(sinks=(lambda event: messages.append(getattr(event, "text", "")),), **SETTINGS)
    network.add("ann", cases.mlp(), loader)
    network.run()
    notes = [message for message in messages if "DataLoader" in message]
    assert len(notes) == (0 if loader_size == 4 else 2)
    assert all(line_mentions(note, "batch size of 4", "batch_size=7") for note in notes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["batch_norm", "tied_weights", "max_norm_assigned", "frozen_bfloat16"])
def test_final_model_can_be_saved_by_safetensors(name: str, tmp_path: Path) -> None:
    case, network = CASES[name], p2pfl.LocalNetwork()
    network.add("ann", case.build(), as_given(case, case.data(12)), **arguments(case))
    for model in (network.run()["ann"].model, simulate(name).model()):
        save_model(model, tmp_path / "model.safetensors")
        load_model(loaded := case.build(seed=1), tmp_path / "model.safetensors")
        torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("wrong", "engine", "path"),
    [
        ((StackedTrainer, VectorizedTrainer), "matrix", "learners"),
        ((StackedTrainer,), "matrix", "vectorized"),
        ((VectorizedTrainer,), "event", None),
    ],
)
def test_trial_step_rejects_wrong_fast_path(
    wrong: tuple[type, ...], engine: str, path: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_error(train: Any) -> Any:
        def train_with_error(trainer: Any, round: int, peers: Any, rows: Any, *more: Any) -> Any:
            losses = train(trainer, round, peers, rows, *more)
            rows[-1][-1] += 1e-5
            return losses

        return train_with_error

    expected, messages = simulate("mlp", engine="event", batched=False), []
    for trainer in wrong:
        monkeypatch.setattr(trainer, "train", with_error(trainer.train))
    run = simulate("mlp", engine=engine, batched=True, say=messages.append)
    assert run.summary["facts"].get("path") == path
    assert line_mentions("\n".join(messages), "trial step", "2.bias") == (path != "vectorized")
    torch.testing.assert_close(run.vectors, expected.vectors, rtol=0, atol=1e-12)


RESUMED = ["sometimes_used_adam", "augmented_numpy", "step_counter", "replaced_step_counter", "max_norm_assigned"]
RESUMED += ["cache_buffer", "frozen_bfloat16", "lazy_layers", "step_schedule", "time_and_event", "complex_buffer"]
RESUMED += ["lbfgs", "lbfgs_prox", "sam", "sam_reset_clipped", "adam_reset", "adagrad_reset"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["matrix", "event"])
@pytest.mark.parametrize("name", RESUMED)
def test_resumed_simulation_matches_uninterrupted_run(name: str, engine: str, tmp_path: Path) -> None:
    rounds: list[object] = []
    simulate(name, engine=engine, out=tmp_path, progress=rounds.append, stopped=lambda: bool(rounds))
    assert len(rounds) < 3
    resumed, whole = simulate(name, engine=engine, out=tmp_path, resume=True), simulate(name, engine=engine)
    torch.testing.assert_close(resumed.model(1).state_dict(), whole.model(1).state_dict(), rtol=0, atol=0)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [*RESUMED, "plateau", "float16"])
def test_resumed_peer_matches_uninterrupted_run(name: str, tmp_path: Path) -> None:
    def run(**more: Any) -> dict[str, torch.Tensor]:
        case, network = CASES[name], p2pfl.LocalNetwork()
        network.add("ann", case.build(), as_given(case, case.data(12)), **arguments(case) | more)
        return network.run()["ann"].model.state_dict()

    run(out=tmp_path, rounds=2)
    torch.testing.assert_close(run(out=tmp_path, resume=True, rounds=4), run(rounds=4), rtol=0, atol=0)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "cause"), [("lbfgs", "history_size"), ("plateau", "ReduceLROnPlateau")])
def test_simulation_warns_if_checkpoints_lack_optimizer_state(
    name: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.simulation.state.learner_state._MAX_SERIALIZED_BYTES", 1000)
    messages: list[str] = []
    simulate(name, out=tmp_path, say=messages.append)
    assert line_mentions("\n".join(messages), "checkpoints", cause)
