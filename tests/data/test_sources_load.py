"""Tests for `load_data` and the `Examples` container."""

import inspect
import random
import struct
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from p2pfl.data.examples import assemble, hold_back
from p2pfl.data.images.decoding import prepare_image
from p2pfl.data.images.loading import stack_images
from p2pfl.data.sources.load import Data, Examples, load_data, parts_of
from p2pfl.data.sources.vision import SOURCES
from p2pfl.errors import DataError, ModelError
from p2pfl.learning.models.named import adapt_model_spec
from tests.support.messages import mentions, naming
from tests.support.platforms import IS_WINDOWS


@pytest.fixture(scope="module")
def digits() -> Data:
    return load_data("mnist10k")


def _examples(n: int = 4) -> Examples:
    return Examples(torch.arange(n * 2, dtype=torch.uint8).reshape(n, 2), torch.arange(n))


# The Examples container


def test_uint8_inputs_are_converted_only_when_batched() -> None:
    examples = Examples(torch.tensor([[0, 255], [51, 102]], dtype=torch.uint8), torch.tensor([3, 4]))
    x, y = examples.batch(torch.tensor([1, 0]))
    assert x.tolist() == torch.tensor([[0.2, 0.4], [0.0, 1.0]]).tolist()
    assert y.tolist() == [4, 3]
    assert examples.inputs.dtype == torch.uint8
    assert examples[1][0].tolist() == torch.tensor([0.2, 0.4]).tolist()


def test_float_batch_is_copy() -> None:
    examples = Examples(torch.ones(2, 1), torch.zeros(2, 1))
    examples.batch(torch.tensor([0]))[0].add_(1)
    assert examples.inputs.tolist() == [[1], [1]]


def test_iteration_yields_every_sample_and_stops() -> None:
    assert [int(y) for _, y in _examples(3)] == [0, 1, 2]  # type: ignore[attr-defined]


def test_subset_preserves_index_order() -> None:
    assert _examples().subset(torch.tensor([2, 0])).targets.tolist() == [2, 0]


def test_fingerprint_matches_reference_value() -> None:
    assert _examples().fingerprint() == "8a927f2293f2f5cdddb66b62c992c671"
    assert _examples(0).fingerprint() != _examples().fingerprint()


def test_fingerprint_depends_on_values_dtypes_shapes_and_order() -> None:
    x, y = torch.zeros(4, 2), torch.zeros(4, 1)
    alternatives = [
        Examples(x, y),
        Examples(x, y + 1),
        Examples(x.to(torch.uint8), y),
        Examples(x.reshape(4, 2, 1), y),
        Examples(torch.eye(4)[:, :2], y),
        Examples(torch.eye(4)[:, :2].flip(0), y),
    ]
    assert len({examples.fingerprint() for examples in alternatives}) == len(alternatives)


def test_fingerprint_is_independent_of_memory_layout() -> None:
    x, y = torch.arange(12.0).reshape(3, 4), torch.arange(3)
    assert Examples(x.T.contiguous().T, y).fingerprint() == Examples(x, y).fingerprint()


@pytest.mark.parametrize(
    ("inputs", "targets", "facts"),
    [
        (torch.zeros(2, 1, dtype=torch.int64), torch.zeros(2, dtype=torch.int64), ("uint8 or float32",)),
        (torch.zeros(2), torch.zeros(2, dtype=torch.int64), ("uint8 or float32",)),
        (torch.zeros(2, 1), torch.zeros(2), ("int64 with shape [n]", "float32 with shape [n, k]")),
        (torch.zeros(2, 1), torch.zeros(3, dtype=torch.int64), ("2 inputs", "3 targets")),
    ],
)
def test_invalid_tensors_are_rejected(inputs: torch.Tensor, targets: torch.Tensor, facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError, match=naming(*facts)):
        Examples(inputs, targets)


# The built-in mnist10k dataset and its partitions


def test_mnist10k_has_8000_train_and_2000_test_images(digits: Data) -> None:
    assert digits.train.inputs.shape == (8000, 1, 28, 28)
    assert digits.test.inputs.shape == (2000, 1, 28, 28)
    assert digits.train.inputs.dtype == torch.uint8
    assert (digits.input_shape, digits.outputs, digits.task) == ((1, 28, 28), 10, "classification")
    assert digits.labels == tuple("0123456789")
    assert digits.preparation == {"kind": "image", "channels": 1, "height": 28, "width": 28}
    counts = torch.bincount(torch.cat([digits.train.targets, digits.test.targets])).tolist()
    assert counts == [1001, 1127, 991, 1032, 980, 863, 1014, 1070, 944, 978]


def test_mnist10k_order_matches_reference_values(digits: Data) -> None:
    assert digits.train.targets[:10].tolist() == [4, 2, 9, 2, 5, 5, 7, 6, 3, 0]
    assert digits.test.fingerprint() == "66c3e12511d53b176e5706e4d2476247"


def test_seed_changes_partitions_but_not_test_split(digits: Data) -> None:
    parts = [load_data("mnist10k", part=(i, 3), alpha=0.3, seed=1) for i in (1, 2, 3)]
    assert sum(len(part.train) for part in parts) == 8000
    assert {part.test.fingerprint() for part in parts} == {digits.test.fingerprint()}
    assert len({part.train.fingerprint() for part in parts}) == 3
    other = load_data("mnist10k", part=(1, 3), alpha=0.3, seed=2)
    assert other.train.fingerprint() != parts[0].train.fingerprint()
    assert other.test.fingerprint() == digits.test.fingerprint()


def test_load_data_partition_matches_parts_of(digits: Data) -> None:
    partitions = parts_of(digits, 4, 0.5, seed=9)
    loaded = load_data("mnist10k", part=(3, 4), alpha=0.5, seed=9)
    assert loaded.train.fingerprint() == digits.train.subset(torch.from_numpy(partitions[2])).fingerprint()


def test_partitions_are_equal_sized_without_alpha() -> None:
    assert len(load_data("mnist10k", part=(5, 5)).train) == 1600


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "facts"),
    [
        ({"part": (0, 3)}, ("part 0/3", "I/N")),
        ({"part": (4, 3)}, ("part 4/3", "I/N")),
        ({"part": (1, 8001)}, ("8000 samples", "8001 partitions", "at most 8000")),
        ({"alpha": 0.5}, ("part=(I, N)",)),
        ({"part": (1, 2), "alpha": 0.0}, ("alpha", "0", "0.001", "1e+06")),
        ({"target": "y"}, (".csv", "mnist10k")),
        ({"missing": "drop"}, (".csv", "mnist10k")),
    ],
)
def test_invalid_partition_or_option_error_suggests_fix(options: dict[str, Any], facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError) as caught:
        load_data("mnist10k", **options)
    assert mentions(caught.value, *facts)


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("mnist10", ("mean mnist10k",)),
        ("FashionMnist", ("mean fashion-mnist",)),
        ("fashion_mnist", ("mean fashion-mnist",)),
        ("zebra", ("'zebra'", "mnist10k, mnist, fashion-mnist")),
        ("zebra.csv", ("does not exist",)),
        ("no/such/folder", ("does not exist",)),
        ("emnist", ("emnist:split=balanced",)),
        ("emnist:split", ("NAME:key=value",)),
        ("emnist:split=greek", ("split=greek", "split=balanced|byclass")),
        ("mnist:split=train", ("pixels=SIZE",)),
        ("food101:pixels=big", ("food101:pixels=64",)),
        ("no_such_module:f", ("module 'no_such_module'",)),
    ],
)
def test_unknown_dataset_error_suggests_alternatives(name: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError) as caught:
        load_data(name)
    assert mentions(caught.value, *facts)
    assert "\n" not in str(caught.value)


def _split_counts(samples: list[bytes]) -> tuple[Counter[bytes], Counter[bytes]]:
    train, test = (Counter(samples[position] for position in part) for part in hold_back(samples))
    return train, test


def test_about_20_percent_is_held_out_regardless_of_order() -> None:
    samples = [b"%d" % number for number in range(2000)]
    train, test = _split_counts(samples)
    assert 340 < len(test) < 460
    assert train + test == Counter(samples)
    assert _split_counts(samples[::-1]) == (train, test)
    assert len(hold_back([b"all alike"] * 2000)[1]) > 340


@pytest.mark.slow
@pytest.mark.parametrize("values", [3, 1000])
def test_adding_one_sample_changes_train_split_by_at_most_one(values: int) -> None:
    random_values = random.Random(1)
    samples = [b"%d" % random_values.randrange(values) for _ in range(5)]
    before, _ = _split_counts(samples)
    for _ in range(200):
        samples.insert(random_values.randrange(len(samples)), b"%d" % random_values.randrange(values))
        train, test = _split_counts(samples)
        assert test.total() >= 1
        assert (train - before).total() + (before - train).total() <= 1
        before = train


def test_hold_out_rejects_too_few_samples() -> None:
    with pytest.raises(DataError, match="only 4 samples"):
        hold_back([b""] * 4)


# torchvision


def _write_idx(path: Path, values: np.ndarray[Any, np.dtype[np.uint8]]) -> None:
    header = bytes([0, 0, 8, values.ndim]) + struct.pack(f">{values.ndim}i", *values.shape)
    path.write_bytes(header + values.tobytes())


def _write_mnist_files(root: Path, name: str) -> None:
    folder = root / name / "raw"
    folder.mkdir(parents=True)
    for prefix, n in (("train", 6), ("t10k", 4)):
        _write_idx(folder / f"{prefix}-images-idx3-ubyte", np.arange(n, dtype=np.uint8).repeat(784).reshape(n, 28, 28))
        _write_idx(folder / f"{prefix}-labels-idx1-ubyte", (np.arange(n) % 3).astype(np.uint8))


@pytest.fixture
def no_downloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Route downloads to a closed local port, so that they fail whether or not the machine is online."""
    for variable in ("http_proxy", "https_proxy"):
        monkeypatch.setenv(variable, "http://127.0.0.1:9")
    for variable in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(variable, raising=False)


def test_torchvision_files_are_read_offline(tmp_path: Path, no_downloads: None) -> None:
    _write_mnist_files(tmp_path, "FashionMNIST")
    data = load_data("fashion-mnist", root=tmp_path, part=(1, 2))
    assert data.train.inputs.shape == (3, 1, 28, 28)
    assert data.test.inputs[:, 0, 0, 0].tolist() == [0, 1, 2, 3]
    assert data.test.targets.tolist() == [0, 1, 2, 0]
    assert (data.outputs, data.labels[9]) == (10, "Ankle boot")
    assert data.preparation == {"kind": "image", "channels": 1, "height": 28, "width": 28}


def test_mnist_has_same_labels_as_mnist10k(tmp_path: Path, no_downloads: None) -> None:
    _write_mnist_files(tmp_path, "MNIST")
    assert load_data("mnist", root=tmp_path).labels == tuple("0123456789")


def test_pixels_option_resizes_images(tmp_path: Path, no_downloads: None) -> None:
    _write_mnist_files(tmp_path, "MNIST")
    data = load_data("mnist:pixels=14", root=tmp_path)
    assert data.train.inputs.shape == (6, 1, 14, 14)
    assert data.train.inputs[:, 0, 5, 5].tolist() == [0, 1, 2, 3, 4, 5]
    assert data.train.targets.tolist() == [0, 1, 2, 0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "facts"),
    [
        (
            "fashion-mnist",
            ("train-images-idx3-ubyte", "train-labels-idx1-ubyte", ".gz", "FashionMNIST/raw"),
        ),
        ("cifar10", ("Put cifar-10-batches-py there",)),
        ("usps", ("usps.bz2", "usps.t.bz2")),
    ],
)
def test_failed_download_error_names_folder_and_files(
    name: str, facts: tuple[str, ...], tmp_path: Path, no_downloads: None
) -> None:
    started = time.monotonic()
    with pytest.raises(DataError) as caught:
        load_data(name, root=tmp_path)
    message = str(caught.value)
    assert mentions(message, name, tmp_path.resolve(), "downloaded")
    assert mentions(message, *facts)
    assert mentions(message, "use mnist10k")
    assert "\n" not in message
    assert time.monotonic() - started < 20


def test_every_source_matches_torchvision_signature() -> None:
    from torchvision import datasets

    for source in SOURCES.values():
        parameters = inspect.signature(getattr(datasets, source.type_name)).parameters
        accepts_kwargs = any(parameter.kind == inspect.Parameter.VAR_KEYWORD for parameter in parameters.values())
        for argument in ("download", source.split_argument, *source.options):
            assert argument in parameters or accepts_kwargs, (source, argument)


@pytest.mark.exhaustive
def test_heavy_libraries_are_imported_lazily() -> None:
    code = (
        "import sys, p2pfl.data.sources.load, p2pfl.learning.models.named\n"
        "p2pfl.data.sources.load.load_data('digits')\n"
        "print({'torchvision', 'pandas', 'PIL', 'sklearn', 'scipy'} & set(sys.modules))"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "set()"


# Custom data functions


@pytest.fixture
def custom_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Write an importable module of custom data functions, and return its name."""
    name = f"own_data_{random.getrandbits(64)}"
    (tmp_path / f"{name}.py").write_text(
        "import numpy as np, torch\n"
        "from torch.utils.data import Dataset, TensorDataset\n"
        "from p2pfl.data.sources.load import load_data\n"
        "class Squares(Dataset):\n"
        "    def __init__(self, n): self.n = n\n"
        "    def __len__(self): return self.n\n"
        "    def __getitem__(self, i): return torch.tensor([float(i)]), float(i * i)\n"
        "class Ragged(Squares):\n"
        "    def __getitem__(self, i): return torch.zeros(i + 1), 0\n"
        "def whole(): return load_data('mnist10k')\n"
        "def tensors(): return (torch.zeros(3, 2), torch.tensor([0, 1, 2])), (torch.zeros(1, 2), torch.tensor([1]))\n"
        "def datasets(): return Squares(3), Squares(2)\n"
        "def wrapped(): return TensorDataset(torch.zeros(2, 4), torch.tensor([1, 0])), whole().test\n"
        "def ragged(): return Ragged(3), Ragged(2)\n"
        "def one(): return torch.zeros(3)\n"
        "def flat(): return torch.zeros(3, 2), torch.zeros(3)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    return name


def test_data_function_may_return_data(custom_module: str, digits: Data) -> None:
    assert load_data(f"{custom_module}:whole").train.fingerprint() == digits.train.fingerprint()


def test_data_function_may_return_tensor_pairs(custom_module: str) -> None:
    data = load_data(f"{custom_module}:tensors", part=(1, 3))
    assert (len(data.train), data.labels, data.input_shape) == (1, ("0", "1", "2"), (2,))
    assert data.preparation == {"kind": "array", "shape": [2]}


def test_data_function_may_return_datasets(custom_module: str) -> None:
    data = load_data(f"{custom_module}:datasets")
    assert (data.task, data.outputs) == ("regression", 1)
    assert data.train.targets.tolist() == [[0], [1], [4]]
    with pytest.raises(DataError, match="Omit alpha"):
        load_data(f"{custom_module}:datasets", part=(1, 2), alpha=1.0)


@pytest.mark.parametrize(
    ("function", "facts"),
    [
        ("one", ("Tensor", "Data", "(train, test)")),
        ("flat", ("Tensors", "Dataset", "(inputs, targets)")),
        ("wrapped", ("shapes", "[4]", "[1, 28, 28]")),
        ("absent", ("function 'absent'",)),
    ],
)
def test_invalid_data_function_is_rejected(custom_module: str, function: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError) as caught:
        load_data(f"{custom_module}:{function}")
    assert mentions(caught.value, *facts)


def test_built_in_model_rejects_samples_of_different_sizes(custom_module: str) -> None:
    with pytest.raises(ModelError, match=naming("mlp", "same shape", "--model")):
        adapt_model_spec(load_data(f"{custom_module}:ragged"), "mlp")


# .npz files


def test_npz_with_x_and_y_holds_out_about_20_percent(tmp_path: Path) -> None:
    path = tmp_path / "own.npz"
    np.savez(path, x=np.zeros((100, 4, 5, 3), dtype=np.uint8), y=np.array(list("abcab" * 20)))
    data = load_data(path)
    assert len(data.train) + len(data.test) == 100
    assert 10 <= len(data.test) <= 30
    assert (data.name, data.input_shape, data.labels) == ("own", (3, 4, 5), ("a", "b", "c"))
    assert data.preparation == {"kind": "image", "channels": 3, "height": 4, "width": 5}


def test_npz_with_four_arrays_keeps_its_test_split(tmp_path: Path) -> None:
    path = tmp_path / "own.npz"
    x, y = np.arange(6.0).reshape(3, 2), np.array([0.5, 1.5, 2.5])
    np.savez(path, x_train=x, y_train=y, x_test=x[:1], y_test=y[:1])
    data = load_data(str(path))
    assert (data.task, data.outputs, data.labels) == ("regression", 1, ())
    assert data.train.inputs.tolist() == [[0, 1], [2, 3], [4, 5]]
    assert data.train.targets.tolist() == [[0.5], [1.5], [2.5]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arrays", "facts"),
    [
        ({"a": np.zeros(3)}, ("arrays a", "x_train, y_train, x_test, y_test")),
        ({"x": np.zeros((5, 2)), "y": np.zeros(4)}, ("one target in y", "each sample in x")),
        ({"x": np.full((5, 2), np.nan), "y": np.zeros(5)}, ("inputs", "NaN or infinite")),
        ({"x": np.full((5, 2), 1e300), "y": np.zeros(5)}, ("inputs", "NaN or infinite")),
        ({"x": np.zeros((5, 2)), "y": np.full(5, np.inf)}, ("targets", "NaN or infinite")),
        ({"x": np.zeros((5, 2)), "y": np.full(5, -1)}, ("class index -1", "negative")),
        ({"x": np.zeros((5, 2)), "y": np.zeros((5, 3), dtype=int)}, ("one class", "sample")),
        ({"x": np.zeros((5, 2)), "y": np.zeros(5, dtype=complex)}, ("targets", "not supported")),
        ({"x": np.array(list("abcde")), "y": np.zeros(5)}, ("numeric",)),
        ({"x": np.array([{}] * 5), "y": np.zeros(5)}, ("object arrays",)),
    ],
)
def test_invalid_npz_error_suggests_fix(tmp_path: Path, arrays: dict[str, Any], facts: tuple[str, ...]) -> None:
    np.savez(tmp_path / "own.npz", **arrays)
    with pytest.raises(DataError) as caught:
        load_data(tmp_path / "own.npz")
    assert mentions(caught.value, *facts)


def test_corrupt_or_unsupported_files_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "own.npz").write_bytes(b"not a zip file")
    with pytest.raises(DataError, match="cannot read"):
        load_data(tmp_path / "own.npz")
    (tmp_path / "own.mp3").write_text("hello")
    with pytest.raises(DataError, match=naming("folder", ".csv", ".npz")):
        load_data(tmp_path / "own.mp3")


def test_assemble_rejects_inconsistent_or_empty_splits() -> None:
    x, ints, floats = np.zeros((2, 1)), np.array([0, 1]), np.array([0.0, 1.0])
    with pytest.raises(DataError, match=naming("integers", "floats")):
        assemble("own", (x, ints), (x, floats))
    with pytest.raises(DataError, match="name for every class"):
        assemble("own", (x, ints), (x, ints), ["only"])
    with pytest.raises(DataError, match=naming("at least 1")):
        assemble("own", (x, ints), (x[:0], ints[:0]))


# Image folders


def _write_image(path: Path, color: Any, mode: str = "L", size: tuple[int, int] = (10, 8)) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new(mode, size, color).save(path)


def test_grayscale_image_folder_is_loaded(tmp_path: Path) -> None:
    for i in range(5):
        _write_image(tmp_path / "pets" / "cat" / f"{i}.bmp", 10)  # the split hashes the bytes, which vary for PNG
        _write_image(tmp_path / "pets" / "dog" / f"{i}.bmp", 20)
    (tmp_path / "pets" / "cat" / ".DS_Store").write_text("")
    data = load_data(tmp_path / "pets")
    assert (data.name, data.labels, data.input_shape) == ("pets", ("cat", "dog"), (1, 8, 10))
    assert (len(data.train), len(data.test)) == (7, 3)
    assert data.train.inputs[:, 0, 0, 0].tolist() == [10 * (1 + y) for y in data.train.targets.tolist()]


def test_any_color_image_implies_rgb_and_first_image_sets_size(tmp_path: Path) -> None:
    for part in ("train", "test"):
        _write_image(tmp_path / part / "a" / "1.png", 50)
        _write_image(tmp_path / part / "b" / "1.png", (1, 2, 3), "RGB", (40, 40))
    data = load_data(str(tmp_path))
    assert data.train.inputs.shape == data.test.inputs.shape == (2, 3, 8, 10)
    assert data.train.inputs[:, :, 0, 0].tolist() == [[50, 50, 50], [1, 2, 3]]
    assert data.preparation == {"kind": "image", "channels": 3, "height": 8, "width": 10}


@pytest.mark.parametrize("second", ["test", "val", "valid", "Validation"])
def test_image_folder_may_provide_test_split(tmp_path: Path, second: str) -> None:
    for name in ("a", "b"):
        _write_image(tmp_path / "train" / name / "1.png", 50)
        _write_image(tmp_path / "train" / name / "2.png", 50)
        _write_image(tmp_path / second / name / "3.png", 60)
    data = load_data(tmp_path)
    assert (len(data.train), data.test.inputs[:, 0, 0, 0].tolist(), data.labels) == (4, [60, 60], ("a", "b"))


def test_test_folder_takes_precedence_over_val(tmp_path: Path) -> None:
    for color, part in enumerate(("train", "val", "test")):
        _write_image(tmp_path / part / "a" / "1.png", color)
    assert load_data(tmp_path).test.inputs[:, 0, 0, 0].tolist() == [2]


def test_test_folder_without_classes_is_ignored(tmp_path: Path) -> None:
    for index in range(6):
        _write_image(tmp_path / "train" / "ab"[index % 2] / f"{index}.png", index)
    _write_image(tmp_path / "test" / "1.png", 1)
    data = load_data(tmp_path)
    assert (len(data.train) + len(data.test), data.labels) == (6, ("a", "b"))


def test_skipped_folders_and_resized_images_are_reported(tmp_path: Path) -> None:
    _write_image(tmp_path / "train" / "a" / "1.png", 1)
    _write_image(tmp_path / "train" / "a" / "masks" / "2.png", 2)
    _write_image(tmp_path / "val" / "a" / "3.png", 3, size=(20, 20))
    _write_image(tmp_path / "val" / "b" / "4.png", 4)
    (tmp_path / "old").mkdir()
    notes = load_data(tmp_path).notes
    assert len(notes) == 4
    assert mentions(notes[0], "2 different sizes", "10×8")
    assert mentions(notes[1], "skipped", "old", "train")
    assert mentions(notes[2], "skipped", "train/a/masks")
    assert mentions(notes[3], "val", "missing from train", "b")


def test_class_may_be_named_train(tmp_path: Path) -> None:
    for index in range(6):
        _write_image(tmp_path / ("train", "plane")[index % 2] / f"{index}.png", index)
    assert load_data(tmp_path).labels == ("plane", "train")


def test_images_are_ordered_by_code_point_on_every_system(tmp_path: Path) -> None:
    for name, color in {"train/x/a": 3, "train/x/B": 1, "train/x/_c": 2, "test/x/d": 4}.items():
        _write_image(tmp_path / f"{name}.png", color)
    assert load_data(tmp_path).train.inputs[:, 0, 0, 0].tolist() == [1, 2, 3]


def test_system_files_are_ignored(tmp_path: Path) -> None:
    for index in range(6):
        _write_image(tmp_path / "a" / f"{index}.png", index, size=(5 + index, 9))
    for name in ("Thumbs.db", "desktop.ini", ".DS_Store", "._1.png", "Icon" if IS_WINDOWS else "Icon\r"):
        (tmp_path / "a" / name).write_bytes(b"\0")
        (tmp_path / name).write_bytes(b"\0")
    for name in ("@eaDir", "__MACOSX", "$RECYCLE.BIN"):
        _write_image(tmp_path / name / "1.png", 1)
    data = load_data(tmp_path)
    assert (data.labels, data.input_shape, len(data.train) + len(data.test)) == (("a",), (1, 9, 5), 6)


def test_unreadable_images_are_listed_in_one_error(tmp_path: Path) -> None:
    _write_image(tmp_path / "a" / "1.png", 1)
    (tmp_path / "a" / "broken.png").write_bytes((tmp_path / "a" / "1.png").read_bytes()[:40])
    (tmp_path / "a" / "notes.txt").write_text("hello")
    with pytest.raises(DataError) as caught:
        load_data(tmp_path)
    message = str(caught.value)
    assert all(name in message for name in ("broken.png", "notes.txt"))
    assert "1.png," not in message
    assert message.endswith("Convert or remove them.")


def test_folder_without_classes_is_rejected(tmp_path: Path) -> None:
    _write_image(tmp_path / "1.png", 1)
    with pytest.raises(DataError, match="one subfolder per class"):
        load_data(tmp_path)
    _write_image(tmp_path / "pets" / "cat" / "1.png", 1)
    with pytest.raises(DataError, match=naming("no class subfolders", tmp_path / "pets")):
        load_data(tmp_path)


def test_prepare_image_converts_size_and_channels() -> None:
    assert prepare_image(Image.new("RGB", (4, 2), (9, 9, 9)), 1, 2, 4).tolist() == [[[9] * 4] * 2]
    assert prepare_image(Image.new("L", (40, 20), 7), 3, 2, 4).shape == (3, 2, 4)


def test_images_exceeding_memory_are_rejected_before_loading() -> None:
    with pytest.raises(DataError, match=naming("10000 images", "big", "1000×1000", "28 GiB")):
        stack_images("big", 10_000, lambda index: Image.new("L", (1, 1)), (3, 1000, 1000))


def test_model_metadata_omits_source_folder(tmp_path: Path) -> None:
    code = tmp_path / "clinic" / "data.py"
    code.parent.mkdir()
    code.write_text("import numpy as np\ndef rows(): return 2 * ((np.eye(4), np.arange(4) % 2),)\n")
    metadata = load_data(f"{code}:rows").model_metadata(f"{code.parent}/model.py:Model")
    assert (metadata.data, metadata.model) == ("data.py:rows", "model.py:Model")
