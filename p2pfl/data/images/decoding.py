"""Decodes image files, so that a file gives the same pixels in training, evaluation and prediction."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.errors import DataError, suppress_warnings
from p2pfl.printable import printable, without_period

if TYPE_CHECKING:
    from PIL.Image import Image

Shape: TypeAlias = tuple[int, int, int]  # (channels, height, width)
Pixels: TypeAlias = npt.NDArray[np.uint8]
Remark: TypeAlias = Callable[[str], None]  # receives a decision about an image that the user may not expect

_HIGH_BIT_DEPTH_MODES = ("I", "F", "I;16", "I;16L", "I;16B", "I;16N")  # Pillow clips these at 255
_GRAY_MODES = ("1", "L", "LA", *_HIGH_BIT_DEPTH_MODES)
_ORIENTATION_TAG = 0x0112
# The `PIL.Image.Transpose` value for each EXIF orientation. Orientations 5 to 8 swap the height and the width.
_TRANSPOSITIONS = {2: 0, 3: 3, 4: 1, 5: 5, 6: 4, 7: 6, 8: 2}
_WHITE_LEVELS = (1, 255, 1023, 4095, 16383, 65535)
_WHITE_FIX = "declare the brightest value in a --preparation file, as in white = 4095"
_NEARLY_BLACK, _NEARLY_WHITE = 16, 240


@contextmanager
def open_image(file: Path | BinaryIO) -> "Iterator[Image]":
    """Open an image without decoding it. Any failure in the block becomes a `DataError` that states only the cause."""
    from PIL import Image, UnidentifiedImageError

    try:
        with suppress_warnings(), Image.open(file) as image:  # Pillow warns about large images and odd metadata
            yield image
    except FileNotFoundError as error:
        raise DataError("no such file") from error
    except UnidentifiedImageError as error:
        raise DataError("damaged, or not in a supported format such as JPEG, PNG or TIFF") from error
    except Exception as error:  # Pillow's parsers raise many types for damaged files
        raise DataError(printable(without_period(error)) or type(error).__name__) from error


def read_shape(file: Path) -> Shape:
    """Return the shape of an upright image from its header."""
    with open_image(file) as image:
        # Pillow decodes a PNG file to search for EXIF data, and rotates a TIFF file itself.
        is_sideways = "exif" in image.info and _orientation(image) >= 5
        return 1 if image.mode in _GRAY_MODES else 3, *(image.size if is_sideways else image.size[::-1])


def white_level(file: Path) -> int:
    """Return the smallest usual maximum that covers a grayscale image with more than 8 bits, or 0 for other images."""
    with open_image(file) as image:
        if image.mode not in _HIGH_BIT_DEPTH_MODES:
            return 0
        high = np.nanmax(np.asarray(image))
        return next((level for level in _WHITE_LEVELS if high <= level), None) or math.ceil(high)


def read_pixels(
    file: Path | BinaryIO, shape: Shape, draft: bool = False, remark: Remark = lambda _: None, white: float = 0
) -> Pixels:
    """Decode an image file to an array of `shape`, or raise `DataError` with the cause.

    Args:
        draft: Whether to decode a large JPEG file at a reduced scale, which is faster but gives slightly other pixels.
        white: The value that becomes 255 in a grayscale image with more than 8 bits, or 0 for its full range.
    """
    with open_image(file) as image:
        if draft:
            image.draft(None, (2 * max(shape[1:]),) * 2)
        has_pages = image.format != "MPO" and getattr(image, "is_animated", False)  # MPO: a photo and its previews
        has_deep_color = image.mode not in _HIGH_BIT_DEPTH_MODES and ";16" in str(getattr(image, "tile", ""))
        pixels = prepare_image(_flatten(_to_8_bits(upright(image), white, remark), remark), *shape)
        if has_pages and pixels.min() == pixels.max():
            raise DataError("it has several pages or frames, and the first is blank; save the one to use as a file")
        if has_pages:
            remark("only the first of several pages or frames is used")
        if has_deep_color and pixels.max() < _NEARLY_BLACK:
            remark("16-bit colors use so little of their range that they are nearly black; convert them to 8 bits")
        return pixels


def upright(image: "Image") -> "Image":
    """Decode an image and apply its EXIF orientation, without which phone photos appear rotated."""
    from PIL.Image import Transpose

    image.load()
    orientation = _orientation(image)
    return image.transpose(Transpose(_TRANSPOSITIONS[orientation])) if orientation else image


def prepare_image(image: "Image", channels: int, height: int, width: int) -> Pixels:
    """Convert an 8-bit PIL image to an array [channels, height, width], with 1 channel for grayscale or 3 for RGB."""
    from PIL.Image import Resampling

    converted = image.convert("L" if channels == 1 else "RGB")
    if converted.size != (width, height):
        converted = converted.resize((width, height), Resampling.BILINEAR)
    pixels = np.asarray(converted, dtype=np.uint8).reshape(height, width, channels)
    return np.moveaxis(pixels, 2, 0)


def _orientation(image: "Image") -> int:
    """Return the EXIF orientation from 2 to 8, or 0 if the image needs no transposition."""
    with suppress(Exception):  # damaged EXIF data raises many types, and viewers ignore it too
        if (orientation := image.getexif().get(_ORIENTATION_TAG)) in _TRANSPOSITIONS:
            return int(orientation)
    return 0


def _to_8_bits(image: "Image", white: float, remark: Remark) -> "Image":
    """Scale a 16-bit, 32-bit or float image to 8 bits. See `read_pixels`."""
    from PIL.Image import fromarray

    if image.mode not in _HIGH_BIT_DEPTH_MODES:
        return image
    values, limit = np.asarray(image, dtype=np.float32), white or (1 if image.mode == "F" else _WHITE_LEVELS[-1])
    low, high = values.min(), values.max()
    if not 0 <= low <= high <= (np.inf if white else limit):
        raise DataError(f"its values range from {low:g} to {high:g}, but must be from 0 to {limit:,g}; {_WHITE_FIX}")
    remark(f"values from 0 to {limit:,g} are scaled to 8 bits{', and higher ones are clipped' * bool(high > limit)}")
    if not white and high * 255 < limit * _NEARLY_BLACK:
        remark(f"the image is nearly black; {_WHITE_FIX}")
    return fromarray(np.rint(values.clip(max=limit) * (255 / limit)).astype(np.uint8))


def _flatten(image: "Image", remark: Remark) -> "Image":
    """Put a transparent image on a white background, or on a black one if white would hide its content."""
    from PIL.Image import alpha_composite, new

    if image.mode not in ("RGBA", "LA", "PA") and "transparency" not in image.info:
        return image
    layer = image.convert("RGBA")
    alpha = np.asarray(layer.getchannel("A"))
    if alpha.min() == 255 or not alpha.any():  # some programs write an unused alpha channel as zeros
        return image
    for color in ("white", "black"):
        flat = alpha_composite(new("RGBA", layer.size, color), layer)
        if np.asarray(flat.convert("L")).min() < _NEARLY_WHITE:
            break
    remark(f"transparent areas are filled with {color}")
    return flat
