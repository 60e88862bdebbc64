"""Loads torchvision classification datasets by name, such as `fashion-mnist` or `emnist:split=letters`."""

import http.client
import re
import socket
import tarfile
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from p2pfl.data.examples import Array, Data, assemble
from p2pfl.data.images.loading import stack_images
from p2pfl.errors import DataError
from p2pfl.printable import without_period
from p2pfl.specs import ParsedSpec
from p2pfl.storage.files.downloads import lock_download, staging_folder

_IDX_FILES_TEMPLATE = "the files {split}train-images-idx3-ubyte, {split}train-labels-idx1-ubyte, {split}t10k-… (or .gz)"
_LOAD_ERRORS = (
    RuntimeError,
    OSError,
    ValueError,
    ImportError,
    EOFError,
    http.client.HTTPException,
    tarfile.TarError,
    zipfile.BadZipFile,
    zlib.error,
)
_DOWNLOAD_TIMEOUT_S = 20.0
_TRANSPOSED_DATASET = (
    "emnist"  # the files of this dataset store transposed images, and torchvision does not correct that
)


@dataclass(frozen=True)
class _TorchvisionSource:
    """The class name and constructor arguments of a torchvision dataset."""

    type_name: str
    archives: str  # glob pattern of the files that torchvision downloads into the root folder
    split_argument: Literal["train", "split"] = "split"  # the argument that selects the training or test set
    test: str = "test"  # value of `split` for the test set
    train: str = "train"  # value of `split` for the training set
    files: str = ""  # files that the user must put into the root folder if the download fails
    options: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    required: str = ""  # the name of a required option, if any


SOURCES: Mapping[str, _TorchvisionSource] = {
    "mnist": _TorchvisionSource("MNIST", "MNIST/raw/*.gz", "train", files="MNIST/raw"),
    "fashion-mnist": _TorchvisionSource("FashionMNIST", "FashionMNIST/raw/*.gz", "train", files="FashionMNIST/raw"),
    "kmnist": _TorchvisionSource("KMNIST", "KMNIST/raw/*.gz", "train", files="KMNIST/raw"),
    "qmnist": _TorchvisionSource("QMNIST", "QMNIST/raw/*.gz", "train", files="QMNIST/raw"),
    "emnist": _TorchvisionSource(
        "EMNIST",
        "EMNIST/raw/*.zip",
        "train",
        files="EMNIST/raw",
        options={"split": ("balanced", "byclass", "bymerge", "digits", "letters", "mnist")},
        required="split",
    ),
    "cifar10": _TorchvisionSource("CIFAR10", "cifar-10-python.tar.gz", "train", files="cifar-10-batches-py"),
    "cifar100": _TorchvisionSource("CIFAR100", "cifar-100-python.tar.gz", "train", files="cifar-100-python"),
    "svhn": _TorchvisionSource("SVHN", "t*_32x32.mat", files="train_32x32.mat and test_32x32.mat"),
    "usps": _TorchvisionSource("USPS", "usps*.bz2", "train", files="usps.bz2 and usps.t.bz2"),
    "stl10": _TorchvisionSource("STL10", "stl10_binary.tar.gz", files="stl10_binary"),
    "clevr-classification": _TorchvisionSource("CLEVRClassification", "clevr/*.zip", test="val"),
    "country211": _TorchvisionSource("Country211", "country211.tgz"),
    "dtd": _TorchvisionSource("DTD", "dtd/*.gz"),
    "fgvc-aircraft": _TorchvisionSource(
        "FGVCAircraft",
        "fgvc-aircraft-2013b.tar.gz",
        train="trainval",
        options={"annotation_level": ("variant", "family", "manufacturer")},
    ),
    "flowers102": _TorchvisionSource("Flowers102", "flowers-102/*.*"),
    "food101": _TorchvisionSource("Food101", "food-101.tar.gz"),
    "gtsrb": _TorchvisionSource("GTSRB", "gtsrb/*.zip"),
    "imagenette": _TorchvisionSource(
        "Imagenette", "imagenette2*.tgz", test="val", options={"size": ("full", "320px", "160px")}
    ),
    "oxford-iiit-pet": _TorchvisionSource("OxfordIIITPet", "oxford-iiit-pet/*.gz", train="trainval"),
    "pcam": _TorchvisionSource("PCAM", "pcam/*.*"),
    "rendered-sst2": _TorchvisionSource("RenderedSST2", "rendered-sst2.tgz"),
    "stanford-cars": _TorchvisionSource("StanfordCars", "stanford_cars/*.*"),
}


def load_vision(spec: ParsedSpec, root: Path) -> Data:
    """Load a torchvision dataset from the folder `root`, downloading it first if necessary.

    Images of different sizes are resized to the size of the first image. The option `pixels` sets the height and width
    explicitly.

    Raises:
        DataError: If an option is unknown, or the files are missing and cannot be downloaded.
    """
    name, source = spec.name, SOURCES[spec.name]
    options = dict(spec.options)
    pixels = _parse_pixels_option(name, options.pop("pixels", None))
    for key, value in options.items():
        if value not in source.options.get(key, ()):
            valid_options = [f"{k}={'|'.join(choices)}" for k, choices in source.options.items()] + ["pixels=SIZE"]
            raise DataError(
                f"the dataset {name} does not support the option {key}={value}. Valid options: "
                f"{', '.join(valid_options)}."
            )
    if source.required and source.required not in options:
        choices = source.options[source.required]
        example = f"{name}:{source.required}={choices[0]}"
        raise DataError(
            f"the dataset {name} requires the option {source.required}, which must be one of {', '.join(choices)}. "
            f"For example, use {example}."
        )
    train, test = _open_or_download(name, source, options, root)
    if name == _TRANSPOSED_DATASET:
        train.data = train.data.mT
        test.data = test.data.mT
    train_arrays = _dataset_to_arrays(name, train, pixels, None)
    # The test images get the shape of the training images, even if the first test image has a different size.
    test_arrays = _dataset_to_arrays(name, test, pixels, train_arrays[0].shape[1:])
    data = assemble(str(spec), train_arrays, test_arrays, _class_names(train))
    return replace(data, preparation={**data.preparation, "upright": True}) if name == _TRANSPOSED_DATASET else data


def _open_splits(
    source: _TorchvisionSource, options: Mapping[str, str], root: Path, *, download: bool = False
) -> list[Any]:
    """Return torchvision's training set and test set."""
    import torchvision

    factory = getattr(torchvision.datasets, source.type_name)
    splits = (True, False) if source.split_argument == "train" else (source.train, source.test)
    return [factory(root, download=download, **options, **{source.split_argument: split}) for split in splits]


def _open_or_download(name: str, source: _TorchvisionSource, options: Mapping[str, str], root: Path) -> list[Any]:
    """Return the training set and the test set, after downloading their files if these are missing or corrupt."""
    with suppress(*_LOAD_ERRORS):
        return _open_splits(source, options, root)
    try:
        with lock_download(root, name):
            with suppress(*_LOAD_ERRORS):  # another process may have downloaded the files in the meantime
                return _open_splits(source, options, root)
            with staging_folder(root, name, source.archives) as staging, _download_timeout():
                _open_splits(source, options, staging, download=True)
        return _open_splits(source, options, root)
    except _LOAD_ERRORS as error:
        required_files = source.files or f"the files that torchvision.datasets.{source.type_name} expects"
        if required_files.endswith("/raw"):
            split = f"emnist-{options['split']}-" if source.required else ""
            files = "" if source.type_name == "QMNIST" else _IDX_FILES_TEMPLATE.format(split=split) + " in "
            required_files = f"{files}the folder {required_files}"
        reason = str(error).strip().splitlines()[-1] if str(error).strip() else type(error).__name__
        raise DataError(
            f"the dataset {name} was not found in {root.resolve()} and could not be downloaded "
            f"({without_period(reason)}). Put {required_files} there, or use mnist10k, which needs no download."
        ) from error


@contextmanager
def _download_timeout() -> Iterator[None]:
    """Set a default socket timeout inside the `with` block, because torchvision downloads have no timeout."""
    previous_timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(_DOWNLOAD_TIMEOUT_S)
    try:
        yield
    finally:
        socket.setdefaulttimeout(previous_timeout)


def _dataset_to_arrays(
    name: str, dataset: Any, pixels: int | None, shape: tuple[int, ...] | None
) -> tuple[Array, Array]:
    """Return the images [n, c, h, w] and class indices [n] of a torchvision dataset as arrays.

    The dataset's internal arrays are used if possible. Otherwise, the images are read one by one.

    Args:
        name: The dataset name, used in error messages.
        dataset: The torchvision dataset.
        pixels: The height and width to resize to, or None to keep the size.
        shape: The target shape [c, h, w], or None to use the shape of the first image.
    """
    images, targets = getattr(dataset, "data", None), getattr(dataset, "targets", getattr(dataset, "labels", None))
    if pixels is None and images is not None and targets is not None and hasattr(images, "shape"):
        classes = np.asarray(targets)
        return images, classes[:, 0] if classes.ndim > 1 else classes  # qmnist has extra columns, such as the writer
    if shape is None:
        image, _ = dataset[0]
        size = (pixels, pixels) if pixels else (image.height, image.width)
        shape = (1 if image.mode in ("1", "L") else 3, *size)
    classes = np.empty(len(dataset), dtype=np.int64)

    def read(index: int) -> Any:
        image, classes[index] = dataset[index]
        return image

    return stack_images(name, len(dataset), read, (shape[0], shape[1], shape[2])), classes


def _class_names(dataset: Any) -> tuple[str, ...]:
    """Return the class names of a torchvision dataset, or an empty tuple if it has none.

    Names such as "7 - seven" are shortened to "7", so that mnist and mnist10k have the same classes.
    """
    classes = [label[0] if isinstance(label, tuple) else label for label in getattr(dataset, "classes", None) or ()]
    return tuple(re.sub(r"^(\d) - \w+$", r"\1", str(label)) for label in classes)


def _parse_pixels_option(name: str, text: str | None) -> int | None:
    if text is None:
        return None
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 4096):
        raise DataError(
            f"invalid value {text!r} for the option pixels. Use an image size from 1 to 4096, such as {name}:pixels=64."
        )
    return int(text)
