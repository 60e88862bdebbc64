"""Converts images to a common shape, and loads image folders that have one subfolder per class."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.data.examples import JSON, Data, assemble, hold_back
from p2pfl.errors import DataError
from p2pfl.printable import format_names
from p2pfl.recipe.size_limits import MAX_IMAGE_BYTES

if TYPE_CHECKING:
    from PIL.Image import Image

DEFAULT_SHAPE = (3, 32, 32)  # (channels, height, width) when the shape must not be inferred from the images

_GRAY_MODES = ("1", "L", "LA")
_HIGH_BIT_DEPTH_MODES = (
    "I",
    "F",
    "I;16",
    "I;16L",
    "I;16B",
    "I;16N",
)  # Pillow clips these at 255 instead of scaling them
_MAX_FILES_LISTED = 5  # maximum number of files listed in a message
_TEST_FOLDER_NAMES = ("test", "val", "valid", "validation")
# Files and folders that Windows, macOS and network drives create automatically.
_SYSTEM_FILE_NAMES = (
    "thumbs.db",
    "ehthumbs.db",
    "desktop.ini",
    "icon",
    "@eadir",
    "$recycle.bin",
    "system volume information",
)


class _DeclaredShape(msgspec.Struct, frozen=True, tag_field="kind", tag="image"):
    channels: Literal[1, 3]
    height: Annotated[int, msgspec.Meta(ge=1)]
    width: Annotated[int, msgspec.Meta(ge=1)]


def image_preprocessing(shape: Sequence[int]) -> Mapping[str, JSON]:
    """Return the preprocessing specification for images of shape (channels, height, width)."""
    return {"kind": "image", **dict(zip(("channels", "height", "width"), shape, strict=True))}


def declared_shape(preprocessing: Mapping[str, JSON]) -> tuple[int, int, int]:
    """Return (channels, height, width) from an image preprocessing specification.

    Raises:
        DataError: If the specification is invalid.
    """
    try:
        shape = msgspec.convert(preprocessing, _DeclaredShape, strict=True)
    except msgspec.ValidationError as error:
        raise DataError(
            f"invalid image preprocessing settings ({error}). Specify channels, height and width."
        ) from error
    return shape.channels, shape.height, shape.width


def prepare_image(image: "Image", channels: int, height: int, width: int) -> npt.NDArray[np.uint8]:
    """Convert a PIL image to a uint8 array of shape [channels, height, width], resizing it if necessary.

    Args:
        channels: 1 for grayscale, 3 for RGB.

    Raises:
        DataError: If the image has more than 8 bits per channel.
    """
    from PIL.Image import Resampling

    if image.mode in _HIGH_BIT_DEPTH_MODES:
        raise DataError(
            f"an image has more than 8 bits per channel (mode {image.mode}). Convert it to 8 bits per channel."
        )
    converted = image.convert("L" if channels == 1 else "RGB")
    if converted.size != (width, height):
        converted = converted.resize((width, height), Resampling.BILINEAR)
    pixels = np.asarray(converted, dtype=np.uint8).reshape(height, width, channels)
    return np.moveaxis(pixels, 2, 0)


def stack_images(
    name: str, n: int, get_image: Callable[[int], "Image"], shape: tuple[int, int, int]
) -> npt.NDArray[np.uint8]:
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


def load_image_folder(
    folder: Path,
    shape: tuple[int, int, int] | None = None,
    *,
    size: tuple[int, int] | None = None,
    target: str | None = None,
) -> Data:
    """Load an image classification dataset from a folder with one subfolder per class.

    The class subfolders may also be inside train/ and test/. The test folder may be named val/, valid/ or validation/
    instead, but test/ takes precedence. If there is no test folder with class subfolders, about 20% of the training
    images are held out.

    All images are converted to `shape` (channels, height, width). By default, they are resized to the size of the first
    image (sorted by class, then file name), and are loaded as grayscale only if all of them are grayscale.

    Hidden files and system files such as Thumbs.db are ignored. Every other file must be an image.

    Raises:
        DataError: If there are no classes, or some files are not readable images. The message lists the first few.
    """
    split_folders = find_split_folders(folder)
    class_names = sorted({child.name for part in split_folders for child in list_children(part, True)})
    labeled_files = [_list_labeled_files(part, class_names) for part in split_folders]
    if not labeled_files[0] or not labeled_files[-1]:
        raise DataError(_no_classes_message(folder))
    files = [file for part in labeled_files for file, _ in part]
    targets = np.array([target for part in labeled_files for _, target in part], dtype=np.int64)
    shapes = _read_image_shapes(files)
    height, width = size or shapes[0][1:]
    shape = (shape[0], *size) if shape and size else shape
    common_shape = shape or (max(channels for channels, _, _ in shapes), height, width)
    pixels = stack_images(folder.name, len(files), lambda index: _open_image(files[index]), common_shape)
    if len(split_folders) > 1:
        train, test = np.split(np.arange(len(files)), [len(labeled_files[0])])
    else:
        train, test = hold_back(file.read_bytes() for file in files)
    data = assemble(folder.name, (pixels[train], targets[train]), (pixels[test], targets[test]), class_names)
    notes = tuple(_folder_layout_notes(folder, split_folders))
    if shape is not None:
        return replace(data, notes=notes)
    if size is None and (sizes := len({image_shape[1:] for image_shape in shapes})) > 1:
        notes = (
            f"the images have {sizes} different sizes and were resized to {width}×{height}, the size of the first "
            "image",
            *notes,
        )
    return replace(data, notes=notes, measured=frozenset(["image shape"]))


def majority_shape(folder: Path) -> tuple[int, int, int]:
    """Return the shape of more than half of the images in a folder, or `DEFAULT_SHAPE` if there is no majority.

    Raises:
        DataError: If a file is not a readable image.
    """
    classes = [child for part in find_split_folders(folder) for child in list_children(part, True)]
    shapes = Counter(_read_image_shapes([file for child in classes for file in list_children(child, False)]))
    return next((shape for shape, count in shapes.items() if 2 * count > shapes.total()), DEFAULT_SHAPE)


def iter_image_bytes(folder: Path) -> Iterator[bytes]:
    """Yield the size and RGB pixels of each image under a folder as bytes, skipping files that are not images."""
    from PIL.Image import DecompressionBombError

    for file in sorted(folder.rglob("*")):
        if file.is_file() and not file.name.startswith("."):
            try:
                image = _open_image(file).convert("RGB")
            except (OSError, SyntaxError, ValueError, DecompressionBombError):
                continue
            yield f"{image.width}x{image.height} ".encode() + image.tobytes()


def _no_classes_message(folder: Path) -> str:
    """Return the error message for a folder that has no class subfolders containing images."""
    for child in list_children(folder, True):
        if any(list_children(grandchild, False) for grandchild in list_children(child, True)):
            return f"{folder} has no class subfolders with images, but {child} does. Use that folder instead."
    problem = (
        "contains files but no class subfolders with images" if list_children(folder, False) else "contains no images"
    )
    return f"{folder} {problem}. Put the images into one subfolder per class, such as {folder}/cat/1.png."


def _folder_layout_notes(folder: Path, split_folders: Sequence[Path]) -> Iterator[str]:
    """Yield notes about subfolders that were skipped and about classes that occur only in the test folder."""
    if split_folders != [folder]:
        unused = [child for child in list_children(folder, True) if child not in split_folders]
        if unused:
            yield (
                f"skipped these folders next to {split_folders[0].name}: "
                f"{', '.join(child.name for child in unused[:_MAX_FILES_LISTED])}"
            )
    nested = [
        grandchild
        for part in split_folders
        for child in list_children(part, True)
        for grandchild in list_children(child, True)
    ]
    if nested:
        listing = ", ".join(str(path.relative_to(folder)) for path in nested[:_MAX_FILES_LISTED])
        yield f"skipped these folders because they are nested inside a class folder: {listing}"
    if len(split_folders) > 1:
        train_classes = {child.name for child in list_children(split_folders[0], True)}
        test_only_classes = [
            child.name for child in list_children(split_folders[1], True) if child.name not in train_classes
        ]
        if test_only_classes:
            yield (
                f"the folder {split_folders[1].name} has classes that are missing from {split_folders[0].name}: "
                f"{', '.join(test_only_classes[:_MAX_FILES_LISTED])}"
            )


def find_split_folders(folder: Path) -> list[Path]:
    """Return the folders that contain the class subfolders: the train and test folders, or else `folder` itself."""
    subfolders = {child.name.lower(): child for child in list_children(folder, True)}
    train, tests = subfolders.get("train"), [subfolders[name] for name in _TEST_FOLDER_NAMES if name in subfolders]
    # A folder named "train" that has no subfolders is a class, not the training set.
    if train is None or not list_children(train, True):
        return [folder]
    return [train, *[part for part in tests if list_children(part, True)][:1]]


def list_children(folder: Path, folders: bool) -> list[Path]:
    """List a folder's subfolders (if `folders` is true) or files, excluding hidden and system entries."""
    return sorted(
        child
        for child in folder.iterdir()
        if child.is_dir() == folders
        and not child.name.startswith((".", "__"))
        and child.name.strip().lower() not in _SYSTEM_FILE_NAMES
    )


def _list_labeled_files(folder: Path, names: Sequence[str]) -> list[tuple[Path, int]]:
    """Return `(file, class index)` pairs for the files in all class subfolders, in a deterministic order."""
    return [
        (file, target)
        for target, name in enumerate(names)
        if (folder / name).is_dir()
        for file in list_children(folder / name, False)
    ]


def _open_image(file: Path) -> "Image":
    from PIL import Image, ImageOps

    with Image.open(file) as image:
        # Phone photos appear rotated unless their EXIF orientation is applied.
        return ImageOps.exif_transpose(image)


def _read_image_shapes(files: Sequence[Path]) -> list[tuple[int, int, int]]:
    """Return (channels, height, width) for each image file.

    Every file is decoded, so that unreadable files are reported before memory is allocated for the dataset.
    """
    from PIL.Image import DecompressionBombError

    unreadable: list[str] = []
    shapes: list[tuple[int, int, int]] = []
    for file in files:
        try:
            image = _open_image(file)
            image.load()
        except (OSError, SyntaxError, ValueError, DecompressionBombError):
            unreadable.append(str(file))
            continue
        if image.mode in _HIGH_BIT_DEPTH_MODES:
            unreadable.append(f"{file} (more than 8 bits per channel)")
        shapes.append((1 if image.mode in _GRAY_MODES else 3, image.height, image.width))
    if unreadable:
        raise DataError(
            f"these files cannot be read as 8-bit images: {format_names(unreadable, _MAX_FILES_LISTED)}. Convert or "
            "remove them."
        )
    return shapes
