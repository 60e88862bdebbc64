"""Loads labeled image files at a common shape: into memory if they fit, and otherwise on demand."""

import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import torch
from torch.utils.data import Dataset

from p2pfl.data.examples import JSON, Data, Examples, Measured, assemble, hold_back, hold_back_digests, sample_digest
from p2pfl.data.images.decoding import (
    NEARLY_BLACK,
    WHITE_FIX,
    WHITE_LEVELS,
    Decoding,
    Pixels,
    Shape,
    measure_brightness,
    open_image,
    prepare_image,
    read_pixels,
    read_shape,
    upright,
)
from p2pfl.data.images.folders import MAX_FILES_LISTED, LabeledImages
from p2pfl.data.images.specification import (
    DEFAULT_SHAPE,
    DRAFT,
    convert_settings,
    declared_shape,
    has_shape,
    image_preprocessing,
)
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.partition import Indices
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import CURRENT_READING, ReadingVersion
from p2pfl.printable import format_names, printable
from p2pfl.recipe.size_limits import MAX_IMAGE_BYTES
from p2pfl.runtime.resources import machine_memory_bytes
from p2pfl.telemetry.loop_progress import track

if TYPE_CHECKING:
    from PIL.Image import Image


__all__ = [
    "check_default_model_size",
    "check_photo_size",
    "declared_shape",
    "has_shape",
    "image_preprocessing",
    "iter_image_bytes",
    "load_images",
    "majority_shape",
    "stack_images",
]

_MAX_DEFAULT_MODEL_BYTES = 10**8
_MAX_PHOTO_PIXELS = 1 << 20
_MODEL_BYTES_PER_INPUT = 128 * 4  # the float32 weights in the first layer of the default `mlp`


def stack_images(name: str, n: int, get_image: Callable[[int], "Image"], shape: tuple[int, int, int]) -> Pixels:
    """Convert `n` images to a common shape and stack them into one array [n, channels, height, width].

    Args:
        name: The dataset name, used in error messages.
        n: The number of images.
        get_image: A function that returns the image at an index.
        shape: The target (channels, height, width).

    Raises:
        DataError: If the array would need more than 8 GiB.
    """
    channels, height, width = shape
    size = n * channels * height * width
    if size > MAX_IMAGE_BYTES:
        raise DataError(
            f"{name}: {n} images of {height}×{width} pixels would need {size / 2**30:.0f} GiB of memory. Use a "
            "smaller image size."
        )
    pixels = np.empty((n, *shape), dtype=np.uint8)
    for index in range(n):
        pixels[index] = prepare_image(get_image(index), channels, height, width)
    return pixels


def load_images(
    name: str,
    images: LabeledImages,
    settings: Mapping[str, JSON],
    size: tuple[int, int] | None,
    whole: bool,
    version: ReadingVersion = CURRENT_READING,
) -> Data:
    """Load images as a dataset. If they include no test set, about 20% are held out.

    Args:
        settings: The declared shape and `Decoding`. Without a shape, images get the size of the first image, are
            grayscale only if all of them are, and share one inferred `white`, which keeps their contrast.
        size: The (height, width) that the user named. It applies unless a shape is declared, and enables `DRAFT`.
        whole: See `load_data`.

    Raises:
        DataError: If some files are not readable images. The message lists the first few.
    """
    files, notes = images.files, list(images.notes)
    declared = declared_shape(settings) if has_shape(settings) else None
    decoding = convert_settings({**settings, DRAFT: True} if size else settings, Decoding, "Correct that entry.")
    file_shapes = _read_shapes(files)  # also rejects the files that are not images
    measured: frozenset[Measured] = frozenset()
    if declared is not None:
        shape = declared
    else:
        measured = frozenset(["image shape"])
        shape = _infer_shape(files, file_shapes, size, notes)
        if not decoding.white:
            gray = [file for file, (channels, _, _) in zip(files, file_shapes, strict=True) if channels == 1]
            decoding = msgspec.structs.replace(decoding, white=_infer_white(gray, notes, version))

    train_rows, test_rows, checksums = _split_files(files, images.test_count, whole)
    # The positions stand in for the pixels, which may not fit into memory.
    data = assemble(
        name, (train_rows, images.targets[train_rows]), (test_rows, images.targets[test_rows]), images.classes
    )
    ordered_files = [files[index] for index in (*train_rows, *test_rows)]
    train, test = _read_examples(_ImageFiles(ordered_files, shape, decoding), len(train_rows), notes)
    train = train.with_targets(data.train.targets)
    test = test.with_targets(data.test.targets)
    for part, rows in ((train, train_rows), (test, test_rows)):
        part.checksums = checksums[torch.from_numpy(rows)]
        if images.rows is not None:
            part.rows = images.rows.subset(rows)
    return replace(
        data,
        train=train,
        test=test,
        input_shape=shape,
        preparation={**image_preprocessing(shape), **msgspec.to_builtins(decoding)},
        notes=tuple(notes),
        measured=data.measured | measured,
    )


def _infer_shape(
    files: Sequence[Path], file_shapes: Sequence[Shape], size: tuple[int, int] | None, notes: list[str]
) -> Shape:
    """Return the most channels of any image, with the given size or else with that of the first image."""
    channels = max(shape[0] for shape in file_shapes)
    if size is not None:
        return channels, *size
    # The header is not enough, because the EXIF orientation of a PNG file may follow its pixels.
    [(height, width)] = _read_each(files[:1], "", lambda _: _decoded_size(files[0]))
    size_count = len({shape[1:] for shape in file_shapes})
    if size_count > 1:
        notes.insert(
            0,
            f"the images have {size_count} different sizes and were resized to {width}×{height}, the size of the "
            "first image",
        )
    return channels, height, width


def _split_files(files: Sequence[Path], test_count: int, whole: bool) -> tuple[Indices, Indices, torch.Tensor]:
    """Return the positions of the training files and of the test files, and a checksum of each file.

    Args:
        test_count: The number of files at the end that form the test set. With 0, the content of a file decides.
    """
    checksums = torch.empty(len(files), dtype=torch.int64)
    digests = []
    for index, file in enumerate(track(files, "choosing test images")):
        content = file.read_bytes()
        checksums[index] = zlib.crc32(content) << 31 | zlib.adler32(content) >> 1
        if not test_count:
            digests.append(sample_digest(content))
    if test_count:
        train, test = np.split(np.arange(len(files)), [len(files) - test_count])
    elif whole:
        train, test = hold_back(digests, whole=True)
    else:
        train, test = hold_back_digests(b"".join(digests))
    return train, test, checksums


def _read_examples(samples: "_ImageFiles", train_count: int, notes: list[str]) -> tuple[Examples, Examples]:
    """Return the first `train_count` images and the others, without targets. They are decoded now if they fit."""
    _, height, width = samples.shape
    needed_bytes = len(samples) * math.prod(samples.shape)
    if needed_bytes <= min(MAX_IMAGE_BYTES, machine_memory_bytes() // 2):
        train, test = torch.from_numpy(samples.read_all(notes)).tensor_split([train_count])
        return Examples(train, torch.empty(len(train), 0)), Examples(test, torch.empty(len(test), 0))
    reason = f"the images need {needed_bytes / 1e9:.1f} GB at {width}×{height} pixels (see --image-size)"
    notes.append(f"images are decoded again for every batch, which is slow, because {reason}")
    lazy = replace(LazyExamples.wrap(samples), reason=reason, is_standard=True, shuffles_like_loader=False)
    train_rows, test_rows = torch.arange(len(samples)).tensor_split([train_count])
    return lazy.subset(train_rows), lazy.subset(test_rows)


def _infer_white(files: Sequence[Path], notes: list[str], version: ReadingVersion) -> int:
    """Return the smallest usual maximum that covers the images with more than 8 bits, or 0 if there are none.

    If a few bright files would make most images nearly black, the result covers only the typical image.
    """
    results = _read_each(files, "measuring brightness", lambda index: measure_brightness(files[index]))
    deep = [(*result, file) for result, file in zip(results, files, strict=True) if result]
    if not deep:
        return 0
    high, _, file = max(deep)
    white = _covering_level(high)
    black_from_white = np.median([bright for _, bright, _ in deep]) * 255 / NEARLY_BLACK
    if white > black_from_white and version.applies_corrections:
        typical = _covering_level(float(np.median([highest for highest, _, _ in deep])))
        if typical <= black_from_white:
            return typical  # a remark names the files that are clipped
    if white > black_from_white:
        notes.append(f"most images are nearly black, because {printable(str(file))} reaches {high:,g}; {WHITE_FIX}")
    return white


def _covering_level(value: float) -> int:
    return next((level for level in WHITE_LEVELS if value <= level), math.ceil(value))


@dataclass(frozen=True)
class _ImageFiles(Dataset[torch.Tensor]):
    """Image files that are decoded to float32 model inputs when they are accessed."""

    files: Sequence[Path]
    shape: Shape
    decoding: Decoding

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> torch.Tensor:
        file = self.files[index]
        (pixels,) = _read_each([file], "", lambda _: read_pixels(file, self.shape, self.decoding))
        return torch.from_numpy(pixels.astype(np.float32, order="C")).div_(255)

    def read_all(self, notes: list[str]) -> Pixels:
        """Decode all files into one array, and append one note for each kind of remark about them."""
        pixels = np.empty((len(self), *self.shape), dtype=np.uint8)
        remarks: dict[str, list[str]] = defaultdict(list)

        def read(index: int) -> None:
            file = self.files[index]
            name = printable(f"{file.parent.name}/{file.name}")
            pixels[index] = read_pixels(file, self.shape, self.decoding, lambda text: remarks[text].append(name))

        _read_each(self.files, "reading images", read)
        notes += [f"{format_names(sorted(names), 2)}: {text}" for text, names in sorted(remarks.items())]
        return pixels


def check_default_model_size(name: str, files: Sequence[Path]) -> None:
    """Raise `DataError` if the default model would exceed 100 MB for images at their own size. Reads only headers."""
    shapes = _read_shapes(files[:1])
    _, height, width = shapes[0]
    if 3 * height * width * _MODEL_BYTES_PER_INPUT > _MAX_DEFAULT_MODEL_BYTES and shapes[0][0] == 1:
        shapes = _read_shapes(files)
    model_bytes = max(shapes)[0] * height * width * _MODEL_BYTES_PER_INPUT
    if model_bytes > _MAX_DEFAULT_MODEL_BYTES:
        raise DataError(
            f"{name}: for images of {width}×{height} pixels, the default model would take {model_bytes / 1e6:,.0f} MB, "
            "which peers exchange in every round. Add --image-size 64 to reduce the images, or "
            "name a model with --model."
        )


def check_photo_size(name: str, files: Sequence[Path]) -> None:
    """Raise `DataError` if the first image, whose size all others get, is so large that a batch needs gigabytes."""
    _, height, width = _read_shapes(files[:1])[0]
    if height * width > _MAX_PHOTO_PIXELS:
        raise DataError(
            f"{name}: images of {width}×{height} pixels take much memory and time, and the model uses only a fraction "
            "of their pixels. Add --image-size 160 to reduce them while they are read."
        )


def majority_shape(files: Sequence[Path]) -> Shape:
    """Return the shape of more than half of the images, or `DEFAULT_SHAPE` if there is no majority.

    Raises:
        DataError: If a file is not a readable image.
    """
    shapes = Counter(_read_shapes(files))
    return next((shape for shape, count in shapes.items() if 2 * count > shapes.total()), DEFAULT_SHAPE)


def iter_image_bytes(files: Sequence[Path]) -> Iterator[bytes]:
    """Yield the size and full RGB pixels of each image, as the privacy ledger hashes them. Other files are skipped."""
    for file in track(files, "hashing images for the privacy ledger"):
        if file.is_file() and not file.name.startswith("."):
            try:
                with open_image(file) as opened:
                    image = upright(opened).convert("RGB")
            except DataError:
                continue
            yield f"{image.width}x{image.height} ".encode() + image.tobytes()


def _read_shapes(files: Sequence[Path]) -> list[Shape]:
    return _read_each(files, "checking images", lambda index: read_shape(files[index]))


def _decoded_size(file: Path) -> tuple[int, int]:
    with open_image(file) as image:
        return upright(image).size[::-1]


def _read_each[Result](files: Sequence[Path], description: str, read: Callable[[int], Result]) -> list[Result]:
    """Call `read` with the index of each file, showing the progress, and report all failures in one `DataError`."""
    results, unreadable = [], []
    for index in track(range(len(files)), description):
        try:
            results.append(read(index))
        except DataError as error:
            unreadable.append(f"{printable(str(files[index]))} ({error})")
    if unreadable:
        raise DataError(
            f"these files cannot be read as images: {format_names(sorted(unreadable), MAX_FILES_LISTED)}. Convert or "
            "remove them."
        )
    return results
