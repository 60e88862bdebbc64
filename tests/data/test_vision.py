"""Tests that tiny files in each torchvision dataset format load with upright images and correct class indices."""

import bz2
import json
import pickle
import struct
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from PIL import Image

from p2pfl.data.sources.load import load_data
from p2pfl.data.sources.vision import SOURCES
from p2pfl.migrations.transposed_images import was_trained_on_transposed_images
from p2pfl.specs.dataset_names import TORCHVISION_NAMES

Pixels = npt.NDArray[np.uint8]


def gray_image(height: int, width: int) -> Pixels:
    """Return a black image whose upper right corner is white."""
    pixels = np.zeros((height, width), dtype=np.uint8)
    pixels[: height // 4, -(width // 4) :] = 255
    return pixels


def color_image(height: int, width: int) -> Pixels:
    return np.repeat(gray_image(height, width)[None], 3, axis=0)


def write_file(path: Path, content: bytes | str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)


def write_image(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.moveaxis(color_image(8, 8), 0, 2)).save(path, "png")


def encode_idx(kind: int, values: npt.NDArray[Any]) -> bytes:
    return bytes([0, 0, kind, values.ndim]) + struct.pack(f">{values.ndim}i", *values.shape) + values.tobytes()


# Each function below writes a tiny dataset in one format, usually with classes 0 and 2 in both splits.


def mnist(root: Path, folder: str, prefixes: tuple[str, str] = ("train", "t10k"), transposed: bool = False) -> None:
    image = gray_image(28, 28).T if transposed else gray_image(28, 28)
    for prefix in prefixes:
        write_file(root / folder / "raw" / f"{prefix}-images-idx3-ubyte", encode_idx(8, np.stack([image, image])))
        write_file(
            root / folder / "raw" / f"{prefix}-labels-idx1-ubyte", encode_idx(8, np.array([0, 2], dtype=np.uint8))
        )


def qmnist(root: Path) -> None:
    raw = root / "QMNIST" / "raw"
    labels = np.array([[0, 4, 100, 1, 5, 6, 0, 0], [2, 4, 101, 1, 5, 6, 0, 0]], dtype=">i4")  # class, writer, …
    for prefix in ("qmnist-train", "qmnist-test"):
        write_file(raw / f"{prefix}-images-idx3-ubyte", encode_idx(8, np.stack([gray_image(28, 28)] * 2)))
        write_file(raw / f"{prefix}-labels-idx2-int", encode_idx(12, labels))


def emnist(root: Path) -> None:
    # NIST stores the images transposed
    mnist(root, "EMNIST", ("emnist-digits-train", "emnist-digits-test"), transposed=True)


def cifar(root: Path, folder: str, files: tuple[str, ...], key: str, meta: tuple[str, str]) -> None:
    for file in files:
        rows = np.stack([color_image(32, 32).reshape(-1)] * 2)
        write_file(root / folder / file, pickle.dumps({"data": rows, key: [0, 2]}))
    write_file(root / folder / meta[0], pickle.dumps({meta[1]: list("abcdefghij")}))


def svhn(root: Path) -> None:
    from scipy.io import savemat

    for part in ("train", "test"):
        images = np.moveaxis(np.stack([color_image(32, 32)] * 2), (0, 1), (3, 2))
        savemat(root / f"{part}_32x32.mat", {"X": images, "y": np.array([[10], [2]], dtype=np.uint8)})


def usps(root: Path) -> None:
    cells = " ".join(f"{at}:{value / 127.5 - 1}" for at, value in enumerate(gray_image(16, 16).flatten(), start=1))
    for file in ("usps.bz2", "usps.t.bz2"):
        write_file(root / file, bz2.compress(f"1 {cells}\n3 {cells}\n".encode()))


def stl10(root: Path) -> None:
    for part in ("train", "test"):
        write_file(
            root / "stl10_binary" / f"{part}_X.bin", np.stack([color_image(96, 96).transpose(0, 2, 1)] * 2).tobytes()
        )
        write_file(root / "stl10_binary" / f"{part}_y.bin", bytes([1, 3]))
    write_file(root / "stl10_binary" / "unlabeled_X.bin", b"")
    write_file(root / "stl10_binary" / "fold_indices.txt", "")


def clevr(root: Path) -> None:
    for part in ("train", "val"):
        scenes = []
        for objects in (0, 2):
            write_image(root / "clevr" / "CLEVR_v1.0" / "images" / part / f"{objects}.png")
            scenes.append({"image_filename": f"{objects}.png", "objects": [{}] * objects})
        write_file(
            root / "clevr" / "CLEVR_v1.0" / "scenes" / f"CLEVR_{part}_scenes.json", json.dumps({"scenes": scenes})
        )


def folders(root: Path, *parts: str, names: tuple[str, ...] = ("a", "b", "c"), ending: str = "png") -> None:
    for part in parts:
        for name in names:
            (root / part / name).mkdir(parents=True)
            write_image(root / part / name / f"1.{ending}")


def dtd(root: Path) -> None:
    folders(root / "dtd" / "dtd", "images", ending="jpg")
    for part in ("train", "test"):
        write_file(root / "dtd" / "dtd" / "labels" / f"{part}1.txt", "a/1.jpg\nb/1.jpg\nc/1.jpg\n")


def aircraft(root: Path) -> None:
    data = root / "fgvc-aircraft-2013b" / "data"
    write_image(data / "images" / "1.jpg")
    write_file(data / "variants.txt", "a\nb\nc d\n")
    for part in ("trainval", "test"):
        write_file(data / f"images_variant_{part}.txt", "1 a\n1 c d\n")


def flowers(root: Path) -> None:
    from scipy.io import savemat

    for number in range(1, 5):
        write_image(root / "flowers-102" / "jpg" / f"image_{number:05}.jpg")
    savemat(root / "flowers-102" / "setid.mat", {"trnid": [1, 2], "valid": [1, 2], "tstid": [3, 4]})
    savemat(root / "flowers-102" / "imagelabels.mat", {"labels": [1, 3, 1, 3]})


def food(root: Path) -> None:
    folders(root / "food-101", "images", ending="jpg")
    for part in ("train", "test"):
        write_file(root / "food-101" / "meta" / f"{part}.json", json.dumps({name: [f"{name}/1"] for name in "abc"}))


def signs(root: Path) -> None:
    base = root / "gtsrb"
    for folder in ("GTSRB/Training/00000", "GTSRB/Training/00001", "GTSRB/Training/00002", "GTSRB/Final_Test/Images"):
        write_image(base / folder / "1.ppm")
    write_file(base / "GT-final_test.csv", "Filename;ClassId\n1.ppm;0\n1.ppm;2\n")


def pets(root: Path) -> None:
    for part in ("trainval", "test"):
        lines = [f"{name}_1 {number} 1 1\n" for number, name in enumerate("abc", start=1)]
        write_file(root / "oxford-iiit-pet" / "annotations" / f"{part}.txt", "".join(lines))
    for name in "abc":
        write_image(root / "oxford-iiit-pet" / "images" / f"{name}_1.jpg")


def cars(root: Path) -> None:
    from scipy.io import savemat

    base, kind = root / "stanford_cars", [("fname", "O"), ("class", "O")]
    rows = np.array([("1.jpg", 1), ("1.jpg", 3)], dtype=kind)
    (base / "devkit").mkdir(parents=True)
    for file in ("devkit/cars_train_annos.mat", "cars_test_annos_withlabels.mat"):
        savemat(base / file, {"annotations": rows})
    savemat(base / "devkit" / "cars_meta.mat", {"class_names": np.array(["a", "b", "c"], dtype=object)})
    write_image(base / "cars_train" / "1.jpg")
    write_image(base / "cars_test" / "1.jpg")


WRITERS: dict[str, Callable[[Path], None]] = {
    "mnist": lambda root: mnist(root, "MNIST"),
    "fashion-mnist": lambda root: mnist(root, "FashionMNIST"),
    "kmnist": lambda root: mnist(root, "KMNIST"),
    "qmnist": qmnist,
    "emnist:split=digits": emnist,
    "cifar10": lambda root: cifar(
        root,
        "cifar-10-batches-py",
        (*(f"data_batch_{n}" for n in range(1, 6)), "test_batch"),
        "labels",
        ("batches.meta", "label_names"),
    ),
    "cifar100": lambda root: cifar(
        root, "cifar-100-python", ("train", "test"), "fine_labels", ("meta", "fine_label_names")
    ),
    "svhn": svhn,
    "usps": usps,
    "stl10": stl10,
    "clevr-classification": clevr,
    "country211": lambda root: folders(root / "country211", "train", "test"),
    "dtd": dtd,
    "fgvc-aircraft": aircraft,
    "flowers102": flowers,
    "food101": food,
    "gtsrb": signs,
    "imagenette": lambda root: folders(
        root / "imagenette2", "train", "val", names=("n01440764", "n02102040", "n02979186"), ending="jpeg"
    ),
    "oxford-iiit-pet": pets,
    "rendered-sst2": lambda root: folders(root / "rendered-sst2", "train", "test", names=("negative", "positive")),
    "stanford-cars": cars,
}


@pytest.fixture(autouse=True)
def offline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Block downloads, and accept existing files regardless of their checksum."""
    from torchvision.datasets import cifar, flowers102, stl10, svhn

    def refuse(*_: object, **__: object) -> None:
        raise OSError("offline")

    monkeypatch.setattr(urllib.request, "urlopen", refuse)
    for module in (cifar, flowers102, stl10, svhn):
        monkeypatch.setattr(module, "check_integrity", lambda path, md5=None: Path(path).is_file())


def test_every_source_has_file_writer() -> None:
    assert tuple(SOURCES) == TORCHVISION_NAMES
    assert {name.partition(":")[0] for name in WRITERS} == SOURCES.keys() - {"pcam"}  # pcam requires h5py


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", WRITERS)
def test_images_are_upright_and_classes_start_at_zero(name: str, tmp_path: Path) -> None:
    WRITERS[name](tmp_path)
    data = load_data(name, root=tmp_path)
    for part in (data.train, data.test):
        height, width = part.inputs.shape[2:]
        corners = part.inputs[:, :, [0, 0, height - 1, height - 1], [0, width - 1, 0, width - 1]]
        assert corners.unique(dim=0).tolist() == [[[0, 255, 0, 0]] * part.inputs.shape[1]]
        assert part.targets.min() == 0
        assert part.targets.max() == (1 if name == "rendered-sst2" else 2)


@pytest.mark.parametrize("name", ["emnist:split=digits,pixels=14", "qmnist:pixels=14"])
def test_resized_images_are_upright(name: str, tmp_path: Path) -> None:
    WRITERS[name.replace(",pixels=14", "").replace(":pixels=14", "")](tmp_path)
    data = load_data(name, root=tmp_path)
    assert data.train.inputs[0, 0, [0, 0, 13], [0, 13, 0]].tolist() == [0, 255, 0]
    assert data.train.targets.tolist() == [0, 2]


def test_class_with_several_names_uses_first_name(tmp_path: Path) -> None:
    WRITERS["imagenette"](tmp_path)
    assert load_data("imagenette", root=tmp_path).labels == ("tench", "English springer", "cassette player")


def test_model_metadata_reveals_training_on_transposed_images(tmp_path: Path) -> None:
    WRITERS["emnist:split=digits"](tmp_path)
    metadata = load_data("emnist:split=digits", root=tmp_path).model_metadata("mlp", 1)
    assert not was_trained_on_transposed_images(metadata.data, metadata.preparation)
    assert was_trained_on_transposed_images(
        "emnist:split=digits", {"kind": "image", "channels": 1, "height": 28, "width": 28}
    )
    assert not was_trained_on_transposed_images("mnist", {"kind": "image"})
