"""Tests for custom data passed from Python as tensors, arrays, DataFrames, Datasets or DataLoaders."""

from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler, TensorDataset, WeightedRandomSampler

import p2pfl
from p2pfl.data.examples import Examples
from p2pfl.data.from_python import to_data, to_learner_datasets
from p2pfl.errors import DataError, ModelError, UsageError
from tests.support.messages import naming

X = torch.linspace(-1, 1, 120).view(40, 3)
Y = (X[:, 0] > 0).long()
CLASS_NAMES = np.array(["no", "yes"])


class CustomDataset(Dataset[Any]):
    """A dataset that builds each sample by calling `sample(x, y)`."""

    def __init__(self, sample: Any) -> None:
        self.sample = sample

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> Any:
        return self.sample(X[index], Y[index])


FORMS = {
    "tensors": (X, Y),
    "float64 arrays": (X.double().numpy(), Y.numpy()),
    "float16": (X.half(), Y),
    "int32 labels": (X, Y.int()),
    "a column of labels": (X, Y[:, None]),
    "a list of two": [X, Y],
    "lists": (X.tolist(), Y.tolist()),
    "DataFrame and Series": (pd.DataFrame(X.numpy()), pd.Series(Y.numpy())),
    "DataFrames": (pd.DataFrame(X.numpy()), pd.DataFrame({"y": Y.numpy()})),
    "text": (X, CLASS_NAMES[Y]),
    "text in a Series": (X, pd.Series(CLASS_NAMES[Y])),
    "categories": (X, pd.Series(CLASS_NAMES[Y], dtype="category")),
    "TensorDataset": TensorDataset(X, Y),
    "TensorDataset of float64 and int32": TensorDataset(X.double(), Y.int()),
    "pairs": CustomDataset(lambda x, y: (x, int(y))),
    "lists of pairs": [(x, int(y)) for x, y in zip(X, Y, strict=True)],
    "dicts": CustomDataset(lambda x, y: {"pixels": x, "label": y}),
    "labels of shape [1]": CustomDataset(lambda x, y: (x, y[None])),
    "DataLoader": DataLoader(TensorDataset(X, Y), batch_size=7, shuffle=True),
    "Data": to_data((X, Y), (X, Y)),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", FORMS)
def test_peers_and_simulations_accept_every_data_form(form: str) -> None:
    data = FORMS[form]
    network = p2pfl.LocalNetwork(topology="complete", seed=1, lr=1.0)
    for name in "ab":
        network.add(name, _linear(), data, data)
    assert network.run(20)["a"].accuracy == pytest.approx(1, abs=0.08)
    run = p2pfl.simulate(train=data, test=None if form == "Data" else data, model=_linear(), peers=2, rounds=20, lr=1.0)
    assert run.summary["accuracy"]["mean"] == pytest.approx(1, abs=0.08)


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", ["tensors", "text", "DataFrame and Series", "DataLoader"])
def test_named_models_accept_custom_data(form: str) -> None:
    network = p2pfl.LocalNetwork(seed=1, lr=1.0)
    network.add("a", "logistic", FORMS[form])
    network.add("b", "logistic", FORMS[form], FORMS[form])
    results = network.run(20)
    assert results["a"].accuracy is None
    assert results["b"].accuracy == pytest.approx(1, abs=0.08)
    with pytest.raises(UsageError, match=naming("digits", "own test split")):
        network.add("c", "logistic", "digits", FORMS[form])


def _linear() -> nn.Linear:
    layer = nn.Linear(3, 2)
    nn.init.zeros_(layer.weight)
    nn.init.zeros_(layer.bias)
    return layer


def test_fingerprint_is_independent_of_data_form() -> None:
    forms = ("tensors", "float64 arrays", "int32 labels", "a column of labels", "lists", "DataFrames", "text", "Data")
    fingerprints = {to_learner_datasets(FORMS[form], None).train.fingerprint() for form in forms}  # type: ignore[union-attr]
    assert fingerprints == {Examples(X, Y).fingerprint()}


def test_float_targets_may_have_one_or_more_columns() -> None:
    assert to_learner_datasets((X, X[:, 0].double()), None).train.targets.shape == (40, 1)  # type: ignore[union-attr]
    assert to_learner_datasets((X.numpy(), X[:, :2].numpy()), None).train.targets.shape == (40, 2)  # type: ignore[union-attr]


def test_string_classes_are_indexed_across_train_and_test() -> None:
    datasets = to_learner_datasets((X[:2], ["b", "c"]), (X[:2], ["a", "b"]))
    assert datasets.labels == ("a", "b", "c")
    assert [part.targets.tolist() for part in (datasets.train, datasets.test)] == [[1, 2], [0, 1]]  # type: ignore[union-attr]


def test_dataset_is_not_copied() -> None:
    dataset = CustomDataset(lambda x, y: (x, y))
    assert to_learner_datasets(dataset, None).train.samples is dataset
    assert to_learner_datasets(DataLoader(dataset), None).train.samples is dataset


def test_data_loader_subset_and_collate_fn_are_preserved() -> None:
    subset_loader = DataLoader(TensorDataset(X, Y), sampler=SubsetRandomSampler([3, 5]))
    assert to_learner_datasets(subset_loader, None).train[1][0].tolist() == X[5].tolist()  # type: ignore[index]

    def padded(samples: list[Any]) -> Any:
        texts, classes = zip(*samples, strict=True)
        return nn.utils.rnn.pad_sequence(list(texts), batch_first=True), torch.tensor(classes)

    loader = DataLoader([(torch.ones(1 + index), index) for index in range(3)], collate_fn=padded)  # type: ignore[arg-type]
    dataset = to_learner_datasets(loader, None).train
    assert dataset is not None
    assert dataset.batch(torch.tensor([0, 2]))[0].tolist() == [[1, 0, 0], [1, 1, 1]]
    assert to_data(loader).input_shape == (3,)


@pytest.mark.parametrize(
    ("source", "facts"),
    [
        (DataLoader(TensorDataset(X, Y), sampler=WeightedRandomSampler([1.0] * 40, 40)), ("WeightedRandomSampler",)),
        (DataLoader(TensorDataset(X, Y), batch_size=None), ("DataLoader", "custom batching")),
        ((pd.DataFrame({"a": [1.0, 2.0], "b": ["x", 3]}), Y[:2]), ("text", "missing values", "columns: b")),
        (([[1.0, 2.0], [3.0]], [0, 1]), ("different lengths",)),
        ((X, Y[:3]), ("40 inputs", "3 targets")),
        ((X.numpy() * np.nan, Y), ("your data", "120", "inputs", "NaN or infinite")),
    ],
)
def test_unsupported_data_is_rejected_with_cause(source: Any, facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError, match=naming(*facts)):
        to_learner_datasets(source, None)


@pytest.mark.parametrize(
    ("model", "data", "facts"),
    [
        (nn.Linear(4, 2), (X, Y), ("(Linear)", "expects […, 4]", "float32 [32, 3]")),
        (nn.Sequential(nn.Flatten(), nn.Linear(5, 2)), (X, Y), ("layer '1'", "(Linear)", "[…, 5]")),
        (
            nn.Linear(3, 2),
            (X, Y + 1),
            ("up to 2", "2 outputs", "subtract 1"),
        ),
        (nn.Linear(3, 2), (X, Y + 2), ("up to 3", "2 outputs", "4")),
        (nn.Linear(3, 2), (X, X), ("float32 [32, 3]", "output shape", "[32, 2]")),
        (nn.Linear(3, 3), (X, CLASS_NAMES[Y]), ("no, yes", "3 outputs")),
        (nn.Linear(3, 2), CustomDataset(lambda x, y: (x, y, 1.0)), ("targets", "int64 [32], float64 [32]", "loss=")),
        (nn.Linear(3, 2), CustomDataset(lambda x, y: {"x": x, "class": y}), ("class: int64 [32]", "'label'")),
        (nn.Linear(3, 2), CustomDataset(lambda x, y: (x, "yes")), ("targets", "batch")),
    ],
)
def test_dry_run_fails_before_waiting_for_peers(model: nn.Module, data: Any, facts: tuple[str, ...]) -> None:
    peer = p2pfl.LocalNetwork(min_peers=2).add("alone", model, data)
    with pytest.raises(UsageError, match=naming(*facts)):
        peer.run_sync(1)


def test_collate_fn_error_propagates_unchanged() -> None:
    def collate(samples: list[tuple[torch.Tensor, int]]) -> Any:
        inputs, _ = zip(*samples, strict=True)
        raise ValueError(f"{len(inputs)} recordings have different rates")

    loader = DataLoader([(torch.zeros(4), 0)] * 8, collate_fn=collate)
    with pytest.raises(ValueError, match="2 recordings have different rates"):
        to_learner_datasets(loader, None).train.batch(torch.arange(2))


def test_dry_run_checks_custom_loss() -> None:
    peer = p2pfl.LocalNetwork(min_peers=2).add("alone", nn.Linear(3, 2), (X, Y), loss=nn.BCEWithLogitsLoss())
    with pytest.raises(DataError, match=naming("outputs", "float32 [32, 2]", "targets", "int64 [32]")):
        peer.run_sync(1)


class TwoInputs(nn.Module):
    """A model whose input is a dict or a tuple of two tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(3, 2), nn.Linear(2, 2)

    def forward(self, inputs: Any) -> torch.Tensor:
        a, b = inputs.values() if isinstance(inputs, dict) else inputs
        outputs: torch.Tensor = self.a(a) + self.b(b[:, :2])
        return outputs


MULTI_TENSOR_FORMS = {
    "dict": CustomDataset(lambda x, y: ({"a": x, "b": x.double()}, y)),
    "all in a dict": CustomDataset(lambda x, y: {"a": x, "b": x[:2], "labels": y}),
    "tuple": CustomDataset(lambda x, y: ((x, x[:2]), y)),
    "tuple of one shape": CustomDataset(lambda x, y: ((x, x), y)),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", MULTI_TENSOR_FORMS)
def test_multi_tensor_inputs_train_in_peers_and_simulations(form: str) -> None:
    data = MULTI_TENSOR_FORMS[form]
    network = p2pfl.LocalNetwork(seed=1, lr=1.0)
    for name in "ab":
        network.add(name, TwoInputs(), data, data)
    assert network.run(20)["b"].accuracy == pytest.approx(1, abs=0.08)
    for engine in ("matrix", "event"):
        options: Any = {"model": TwoInputs(), "peers": 2, "rounds": 20, "lr": 1.0, "engine": engine}
        assert p2pfl.simulate(train=data, test=data, **options).summary["accuracy"]["mean"] == pytest.approx(
            1, abs=0.08
        )


@pytest.mark.slow
def test_multi_tensor_simulation_requires_matching_model() -> None:
    data = MULTI_TENSOR_FORMS["dict"]
    run = p2pfl.simulate(train=data, model=TwoInputs(), peers=2, rounds=1)
    assert run.model()({"a": X, "b": X}).shape == (40, 2)
    with pytest.raises(ModelError, match=naming("mlp", "single input tensor")):
        p2pfl.simulate(train=data, peers=2, rounds=1)
    with pytest.raises(ModelError, match=naming("failed on an input batch", "float32 [32, 3]")):
        p2pfl.simulate(train=data, test=(X, Y), model=TwoInputs(), peers=2, rounds=1)


@pytest.mark.slow
def test_same_shape_tuple_is_stacked_for_single_input_model() -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(6, 2))
    assert p2pfl.simulate(
        train=MULTI_TENSOR_FORMS["tuple of one shape"], model=model, peers=2, rounds=1
    ).problem.data.input_shape == (2, 3)


# Input types and shapes that a model expects


class EmbeddingModel(nn.Module):
    """A model that looks up token IDs in an embedding."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.out = nn.Embedding(20, 8), nn.Linear(8, 2)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.out(self.words(tokens).mean(1))
        return outputs


class OneHotModel(nn.Module):
    """A model that takes integer inputs but has no embedding layer."""

    def __init__(self) -> None:
        super().__init__()
        self.out = nn.Linear(20, 2)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.out(nn.functional.one_hot(tokens, 20).float().mean(1))
        return outputs


TOKEN_LABELS = torch.arange(40) % 2
TOKENS = torch.arange(240).view(40, 6) % 10 + 10 * TOKEN_LABELS[:, None]


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", [EmbeddingModel, OneHotModel])
@pytest.mark.parametrize("tokens", [TOKENS, TOKENS.int().numpy(), TOKENS.float()], ids=["int64", "int32", "float32"])
def test_token_ids_are_passed_as_integers(model: type[nn.Module], tokens: Any) -> None:
    network = p2pfl.LocalNetwork(seed=1, lr=1.0)
    for name in "ab":
        network.add(name, model(), (tokens, TOKEN_LABELS), (tokens, TOKEN_LABELS))
    assert network.run(30)["a"].accuracy > 0.9
    run = p2pfl.simulate(
        train=(tokens, TOKEN_LABELS), test=(tokens, TOKEN_LABELS), model=model(), peers=2, rounds=30, lr=1.0
    )
    assert run.summary["accuracy"]["mean"] > 0.9


@pytest.mark.exhaustive
def test_integer_features_are_converted_to_floats() -> None:
    for data in ((TOKENS, TOKEN_LABELS), TensorDataset(TOKENS, TOKEN_LABELS)):
        network = p2pfl.LocalNetwork()
        for name in "ab":
            network.add(name, nn.Linear(6, 2), data)
        network.run(1)


@pytest.mark.slow
def test_grayscale_images_may_omit_channel_axis() -> None:
    images = torch.zeros(40, 8, 8, dtype=torch.uint8)
    network = p2pfl.LocalNetwork()
    for name in "ab":
        network.add(name, nn.Sequential(nn.Conv2d(1, 2, 8), nn.Flatten()), (images, Y))
    network.run(1)


def test_uint8_token_ids_are_rejected() -> None:
    peer = p2pfl.LocalNetwork().add("a", EmbeddingModel(), (TOKENS.byte(), TOKEN_LABELS))
    with pytest.raises(ModelError, match=naming("integers", "0 to below 20", "uint8")):
        peer.run_sync(1)
    with pytest.raises(ModelError, match=naming("integers", "0 to below 20", "uint8")):
        p2pfl.simulate(train=(TOKENS.byte(), TOKEN_LABELS), model=EmbeddingModel(), peers=2, rounds=1)


@pytest.mark.slow
def test_simulation_accepts_one_based_class_indices() -> None:
    run = p2pfl.simulate(train=(X, Y + 1), test=(X, Y + 1), model=nn.Linear(3, 2), peers=2, rounds=20, lr=1.0)
    assert run.summary["accuracy"]["mean"] == pytest.approx(1, abs=0.08)
    assert run.problem.data.labels == ("1", "2")


@pytest.mark.slow
def test_single_output_classifier_reports_no_accuracy() -> None:
    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.binary_cross_entropy_with_logits(outputs[:, 0], targets.float())

    network = p2pfl.LocalNetwork()
    for name in "ab":
        network.add(name, nn.Linear(3, 1), (X, Y), (X, Y), loss=loss)
    assert network.run(1)["a"].accuracy is None
    for engine in ("matrix", "event"):
        options: Any = {"model": nn.Linear(3, 1), "loss": loss, "peers": 2, "rounds": 1, "engine": engine}
        assert p2pfl.simulate(train=(X, Y), test=(X, Y), **options).summary["accuracy"] is None


def test_dry_run_does_not_change_random_state() -> None:
    def run(dry_run: bool) -> list[float]:
        torch.manual_seed(3)
        np.random.seed(3)  # third-party datasets use NumPy's global generator
        learner = p2pfl.TorchLearner(
            nn.Sequential(_linear(), nn.Dropout(0.5)), CustomDataset(lambda x, y: (x + np.random.rand(), y))
        )
        if dry_run:
            learner.try_first_batch()
        learner.train(0, None, lambda: False)
        return [*learner._flat.vector.tolist(), float(torch.rand(())), np.random.rand()]

    assert run(True) == run(False)
