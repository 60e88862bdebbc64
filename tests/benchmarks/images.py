"""Measures the accuracy of `model="auto"` on Fashion-MNIST: split among ten peers, or as three folders of images.

python tests/benchmarks/images.py FOLDER skewed|folders [--size 128] [--images 200] [--tests 500]

FOLDER contains the four .gz files of the dataset, as in Debian's package dataset-fashion-mnist.
"""

import argparse
import gzip
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
from PIL import Image

import p2pfl

OWNERS = 3


def read(folder: Path, split: str) -> tuple[np.ndarray, np.ndarray]:
    images = gzip.decompress((folder / f"{split}-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress((folder / f"{split}-labels-idx1-ubyte.gz").read_bytes())
    return np.frombuffer(images, np.uint8, offset=16).reshape(-1, 28, 28), np.frombuffer(labels, np.uint8, offset=8)


def resize(pixels: np.ndarray, size: int) -> Image.Image:
    return Image.fromarray(pixels).resize((size, size), Image.Resampling.BILINEAR)


def run_skewed(folder: Path, work: Path) -> None:
    (x_train, y_train), (x_test, y_test) = read(folder, "train"), read(folder, "t10k")
    file = work / "fashion.npz"
    np.savez(file, x_train=x_train, y_train=y_train.astype(int), x_test=x_test, y_test=y_test.astype(int))
    run = p2pfl.simulate(data=str(file), model="auto", peers=10, alpha=0.5, evaluate_every=50, workers=1)
    print({key: value for key, value in run.summary.items() if "accuracy" in key or "round" in key})


def run_folders(folder: Path, work: Path, size: int, images_per_owner: int, tests: int) -> None:
    images, labels = read(folder, "train")
    for index in range(OWNERS * images_per_owner):
        file = work / f"owner{index % OWNERS}" / str(labels[index]) / f"{index}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        resize(images[index], size).save(file)
    network = p2pfl.LocalNetwork()
    for owner in range(OWNERS):
        network.add(f"owner{owner}", "auto", str(work / f"owner{owner}"))
    result = network.run()["owner0"]
    assert result.model is not None
    images, labels = (array[:tests] for array in read(folder, "t10k"))
    inputs = torch.from_numpy(np.stack([resize(image, size) for image in images]))[:, None] / 255
    with torch.no_grad():
        predicted = torch.cat([result.model.eval()(batch) for batch in inputs.split(100)]).argmax(1).numpy()
    print(f"{result.settings['model']}: {np.mean(predicted == labels):.1%} after {result.round} rounds")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("case", choices=["skewed", "folders"])
    parser.add_argument("--size", type=int, default=28, help="the side of the images in the folders")
    parser.add_argument("--images", type=int, default=500, help="the number of images in each folder")
    parser.add_argument("--tests", type=int, default=1000, help="the number of test images")
    arguments, start = parser.parse_args(), time.process_time()
    with tempfile.TemporaryDirectory() as work:
        if arguments.case == "skewed":
            run_skewed(arguments.folder, Path(work))
        else:
            run_folders(arguments.folder, Path(work), arguments.size, arguments.images, arguments.tests)
    print(f"{time.process_time() - start:.0f} s of CPU time")


if __name__ == "__main__":
    main()
