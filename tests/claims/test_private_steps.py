"""Tests what epsilon assumes of a training step: all draws are secret, and one row moves the sum by one norm."""

import importlib
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader, Dataset, default_collate

from p2pfl.data.from_python import to_data
from p2pfl.errors import DataError
from p2pfl.learning.models.named import _BUILDERS, build_model
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.runtime.random_state import fork_global_rngs, global_rng_states
from p2pfl.safe_graph.export import export
from p2pfl.safe_graph.module import SafeModule
from tests.support.emulated_gpu import on_gpu
from tests.support.platforms import needs_loader_workers

ROWS, CLIP, LR = 11, 0.01, 1000.0  # every gradient is clipped, and the update is far above the rounding error
WORDS = 20
GLOBAL_GENERATOR = np.random.default_rng(0)
IMAGE_MODELS = ("cnn", "resnet20", "scattering", "test_resnet")
FAST = ("mlp", "custom")
MODELS = [
    pytest.param(name, marks=() if name in FAST else pytest.mark.exhaustive)
    for name in (*_BUILDERS, "test_resnet", "custom", "graph of mlp", "graph of tabm")
]


class Custom(nn.Module):
    def __init__(self, augment=lambda inputs: inputs + torch.randn_like(inputs), dropout=0.5):
        super().__init__()
        self.augment, self.layers = augment, build_model(f"mlp:hidden=16,dropout={dropout}", (6,), 2)

    def forward(self, inputs):
        return self.layers(self.augment(inputs) if self.training else inputs)


def make(name):
    """Return a model with all of its random options, and rows for it."""
    source, kind = torch.Generator().manual_seed(0), name.removeprefix("graph of ")
    shape = (1, 16, 16) if kind in IMAGE_MODELS else (6,)
    inputs, targets = torch.randn(ROWS, *shape, generator=source), torch.arange(ROWS) % 2
    if kind == "custom":
        return Custom(), inputs, targets
    if kind in ("gru", "transformer", "log-bilinear", "bag-of-words"):
        inputs = torch.randint(2, WORDS, (ROWS, 6), generator=source).float()
    if kind == "test_resnet":
        pytest.importorskip("timm")
    values = {"augment": "crop-flip", "dropout": 0.5, "hidden": 16, "words": 2 if kind == "tabm" else WORDS, "size": 32}
    values |= {"norm": "group"} if kind == "resnet20" else {}
    options = ",".join(f"{key}={values[key]}" for key in _BUILDERS.get(kind, (0, ["size"]))[1] if key in values)
    model = build_model(f"{kind}:{options}".rstrip(":"), shape, WORDS if kind == "log-bilinear" else 2, downloads=False)
    for parameter in model.parameters():  # a last layer of zeros would hide the others
        parameter.data += 0.1 * torch.randn(parameter.shape, generator=source)
    return (model if kind == name else SafeModule(*export(model, inputs[:2]))), inputs, targets


def learner_for(model, data, unit="sample", **options):
    privacy = PrivacySettings(epsilon=0, delta=1e-5, clip=CLIP, noise=1e-9, unit=unit)
    return TorchLearner(model, data, privacy=privacy, **{"lr": LR, "batch_size": ROWS, "steps": 1, **options})


def clipped_sum(learner):
    """Return the sum of the clipped gradients of one step on all rows, in clipping norms. All seeds are public."""
    before, after = torch.empty(2, learner.layout.size)
    learner.parameters(before)
    with fork_global_rngs(seed=0):
        states = global_rng_states()
        learner.train(0, None, lambda: False)
        assert global_rng_states() == states
    learner.parameters(after)
    learner.load(before)
    return (before - after) * learner.examples / LR / CLIP


class Draws(TorchDispatchMode):
    """Records the results of the default generator, or replaces them with those of an earlier step."""

    def __init__(self, replacements=None):
        super().__init__()
        self.values, self.replacements = [], replacements

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs)
        if torch.Tag.nondeterministic_seeded in func.tags and not kwargs.get("generator") and torch.is_tensor(result):
            if self.replacements is not None:
                result.copy_(self.replacements.pop(0))
            self.values.append(result.clone())
        return result


def step_with(draws, name, rows=slice(None), **options):
    model, inputs, targets = make(name)
    learner = learner_for(model, (inputs[rows], targets[rows]), **options)
    clipped_sum(learner)  # the first step also runs checks
    with draws:
        return clipped_sum(learner)


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_no_draw_follows_from_public_values(name):
    model, inputs, targets = make(name)
    learner, steps = learner_for(model, (inputs, targets)), []
    clipped_sum(learner)
    for _ in range(24 if name in IMAGE_MODELS else 4):  # a flip has only two outcomes
        with Draws() as draws:
            clipped_sum(learner)
        steps.append(draws.values)
    assert bool(steps[0]) == (name not in _BUILDERS or not {"augment", "dropout"}.isdisjoint(_BUILDERS[name][1]))
    for first, *others in zip(*steps, strict=True):
        assert not all(torch.equal(first, other) for other in others)


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_one_row_moves_the_sum_by_one_norm_if_the_others_keep_their_draws(name):
    whole = step_with(draws := Draws(), name)
    for removed in (0, 5):
        rows = [row for row in range(ROWS) if row != removed]
        if all(len(value) == ROWS for value in draws.values):
            kept = [value[rows] for value in draws.values]
        else:  # the rows ran one after another
            kept = [value for index, value in enumerate(draws.values) if index * ROWS // len(draws.values) in rows]
        moved = float((whole - step_with(Draws(kept), name, rows)).norm())
        print(f"claim: {name}: one row moves the sum by {moved:.4f} norms")
        assert not kept
        assert 0.9 < moved < 1.001


@pytest.mark.slow
def test_simulated_step_is_reproducible():
    assert torch.equal(*(step_with(Draws(), "custom", noise_seed=3) for _ in range(2)))


@pytest.mark.parametrize("warm_up_steps", [0, 1])
def test_mixup_inside_a_model_never_sees_another_row(warm_up_steps):
    sizes = []

    def rare_mixup(inputs):
        mixed = inputs + (torch.rand(()) < 1e-6) * inputs.flip(0)
        sizes.append(len(mixed))
        return mixed

    learner = learner_for(Custom(torch.clone, dropout=0), make("mlp")[1:])
    for _ in range(warm_up_steps):
        clipped_sum(learner)
    learner.model.augment = rare_mixup
    assert 0 < clipped_sum(learner).norm() <= ROWS
    assert set(sizes) == {1}


@pytest.mark.slow
@pytest.mark.parametrize("draw", [random.random, np.random.rand], ids=["random", "numpy"])
def test_mixup_that_starts_late_and_draws_outside_pytorch_moves_the_sum_by_one_norm(draw):
    sums, inputs = [], make("mlp")[1]
    for rows in (inputs, inputs[1:]):
        learner = learner_for(Custom(torch.clone, dropout=0), (rows, torch.zeros(len(rows)).long()))
        clipped_sum(learner)
        learner.model.augment = lambda x: x + 5 * x[:1] if len(x) > 1 and draw() < 1 else x
        sums.append(clipped_sum(learner))
        assert (clipped_sum(learner) - sums[-1]).norm() < 1e-3
    assert 0.9 < (sums[0] - sums[1]).norm() < 1.001


@pytest.mark.slow
def test_mixing_of_only_some_training_batches_moves_the_sum_by_one_norm():
    inputs, sums = make("mlp")[1], []
    inputs[-1] *= 1000  # the checks at the start see only the first rows
    for rows in (inputs, inputs[:-1]):
        model = Custom(lambda x: x / x.abs().max().clamp(min=10), dropout=0)
        sums.append(clipped_sum(learner_for(model, (rows, torch.zeros(len(rows)).long()))))
    assert (sums[0] - sums[1]).norm() < 1.001


class Sources:
    """Draws from every kind of generator, and appends the values to a file, which also works in a loader worker."""

    def __init__(self, file):
        self.file, self.torch = file, torch.Generator().manual_seed(0)
        self.nested = {"held": [random.Random(0), np.random.RandomState(0), np.random.default_rng(0)]}

    def __reduce__(self):
        return Sources, (self.file,)  # PyTorch cannot send a `Generator` to a worker that is not forked

    def __call__(self, inputs):
        values = [each.random() for each in (random, np.random, GLOBAL_GENERATOR, *self.nested["held"])]
        values += [torch.rand((), generator=each, dtype=torch.float64).item() for each in (None, self.torch)]
        with self.file.open("a") as file:
            print(*values, file=file)
        return inputs


def parity(index):
    return index % 2


class Rows(Dataset):
    def __init__(self, transform=lambda inputs: inputs, target=parity):
        self.transform, self.target = transform, target

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        return self.transform(torch.full((6,), index / ROWS)), self.target(index)


def seed_everything(value):
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)
    return value


PLACES = {
    "model": lambda draw: learner_for(Custom(draw), make("mlp")[1:]),
    "dataset": lambda draw: learner_for(Custom(), Rows(draw)),
    "loss": lambda draw: learner_for(Custom(), Rows(), loss=lambda x, y: nn.functional.cross_entropy(draw(x), y)),
    "collate": lambda draw: learner_for(Custom(), DataLoader(Rows(), collate_fn=lambda x: default_collate(draw(x)))),
    "seeding dataset": lambda draw: learner_for(Custom(draw), Rows(lambda x: seed_everything(draw(x)))),
    "peer": lambda draw: learner_for(Custom(), Rows(draw), "peer"),
    "worker": lambda draw: learner_for(
        Custom(), DataLoader(Rows(draw), num_workers=1, worker_init_fn=seed_everything), "peer"
    ),
}


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "place", [pytest.param(place, marks=needs_loader_workers if place == "worker" else ()) for place in PLACES]
)
def test_every_generator_is_secret_for_each_row_and_is_restored(place, tmp_path):
    values = []
    for _ in range(2):
        learner = PLACES[place](sources := Sources(tmp_path / "draws"))
        sources.file.write_text("")
        GLOBAL_GENERATOR.bit_generator.state = state = np.random.PCG64(0).state
        clipped_sum(learner)
        assert GLOBAL_GENERATOR.bit_generator.state == state
        values += sources.file.read_text(encoding="utf-8").split()
    assert len(set(values)) == len(values) >= 2 * ROWS * 8


@pytest.mark.parametrize(
    "source",
    [
        "import project.noise\ndef augment(x): return project.noise.add(x)",
        "def augment(x):\n import project.noise as noise\n return noise.add(x)",
        "def augment(x):\n from project.noise import add\n return add(x)",
        "def augment(x):\n from .noise import add\n return add(x)",
    ],
    ids=["dotted", "local", "local from", "relative"],
)
def test_seeded_generator_in_the_users_package_is_secret(source, tmp_path, monkeypatch):
    (package := tmp_path / "project").mkdir()
    (package / "noise.py").write_text("import random\nrng = random.Random()\ndef add(x): return x + rng.random()")
    (package / "main.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        learner, sums = learner_for(nn.Linear(6, 2), Rows(importlib.import_module("project.main").augment)), []
        clipped_sum(learner)  # the checks of the first step also draw
        for _ in range(2):
            sys.modules["project.noise"].rng.seed(0)
            sums.append(clipped_sum(learner))
    finally:
        for name in ("project", "project.main", "project.noise"):
            sys.modules.pop(name, None)
    assert (sums[0] - sums[1]).norm() > 1e-4


def test_numpy_draw_of_a_model_is_not_shared_by_the_batch():
    values = []
    learner = learner_for(Custom(lambda inputs: values.append(np.random.rand()) or inputs), make("mlp")[1:])
    values.clear()
    clipped_sum(learner)
    assert len(set(values)) >= ROWS


@pytest.mark.slow
def test_model_that_seeds_pytorch_still_has_secret_dropout():
    learner = learner_for(Custom(seed_everything), make("mlp")[1:])
    assert (clipped_sum(learner) - clipped_sum(learner)).norm() > 0.1


def test_states_do_not_follow_from_a_32_bit_seed():
    states = []
    learner = learner_for(Custom(), Rows(lambda x: states.append((torch.get_rng_state(), np.random.get_state())) or x))
    clipped_sum(learner)
    torch_state, (_, words, *_) = states[-1]
    generator = torch.Generator().set_state(torch_state)
    draw = partial(torch.rand, 4, generator=generator)
    assert not torch.equal(draw(), (generator.manual_seed(generator.initial_seed()), draw())[1])
    assert (np.random.RandomState(words[0]).get_state()[1] != words).any()


@pytest.mark.slow
def test_private_peer_in_another_thread_leaves_a_seeded_peer_unchanged():
    def train(learner):
        for round in range(3):
            learner.train(round, None, lambda: False)
        return nn.utils.parameters_to_vector(learner.model.parameters()).tolist()

    learners = [learner_for(Custom(), Rows(), noise_seed=seed, lr=1) for seed in (1, None, 1, None)]
    with ThreadPoolExecutor(4) as pool:
        seeded, secret, seeded_again, secret_again = pool.map(train, learners)
    assert seeded == seeded_again
    assert secret != pytest.approx(secret_again, abs=1e-5)


def test_random_classes_that_were_read_in_advance_are_rejected():
    train = to_data(Rows(target=lambda index: random.choice("abcdefgh"))).train
    with pytest.raises(DataError, match="secret"):
        clipped_sum(learner_for(nn.Linear(6, 8), train))


@pytest.mark.exhaustive
@on_gpu
def test_dropout_on_a_gpu_is_secret_and_its_generator_is_restored():
    learner = learner_for(Custom(), make("mlp")[1:], device="gpu")
    state = torch.gpu.get_rng_state()
    assert (clipped_sum(learner) - clipped_sum(learner)).norm() > 0.1
    assert torch.equal(torch.gpu.get_rng_state(), state)
