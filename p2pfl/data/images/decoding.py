"""Decodes image files, so that a file gives the same pixels in training, evaluation and prediction."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, TypeAlias

import msgspec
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
WHITE_LEVELS = (1, 255, 1023, 4095, 16383, 65535)
WHITE_FIX = "declare the brightest value in a --preparation file, as in white = 4095"
_BLACK_FIX = "declare the range in a --preparation file, as in the two lines black = -1024 and white = 3071"
NEARLY_BLACK, _NEARLY_WHITE = 16, 208


class Decoding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The keys of `Data.preparation` that determine the pixels of an image, in addition to its shape.

    Attributes:
        draft: Whether to decode a large JPEG file at a reduced scale, which is faster but gives slightly other pixels.
        white: The value that becomes 255 in a grayscale image with more than 8 bits, or 0 for its full range.
        black: The value that becomes 0 in such an image. If None, it is 0, and negative values are rejected.
    """

    draft: bool = False
    white: int | float = 0
    black: int | float | None = None

    def __post_init__(self) -> None:
        if not 0 <= self.white <= 1e38 or not (self.black is None or (self.white and -1e38 <= self.black < self.white)):
            raise ValueError("white must be positive and greater than black")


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


def measure_brightness(file: Path) -> tuple[float, float] | None:
    """Return the maximum of a grayscale image with more than 8 bits, with and without outliers, or else None."""
    with open_image(file) as image:
        return _highest_values(np.asarray(image)) if image.mode in _HIGH_BIT_DEPTH_MODES else None


def read_pixels(file: Path | BinaryIO, shape: Shape, decoding: Decoding, remark: Remark = lambda _: None) -> Pixels:
    """Decode an image file to an array of `shape`, or raise `DataError` with the cause."""
    with open_image(file) as image:
        if decoding.draft:
            image.draft(None, (2 * max(shape[1:]),) * 2)
        has_pages = image.format != "MPO" and getattr(image, "is_animated", False)  # MPO: a photo and its previews
        has_deep_color = image.mode not in _HIGH_BIT_DEPTH_MODES and ";16" in str(getattr(image, "tile", ""))
        pixels = prepare_image(_flatten(_to_8_bits(upright(image), decoding, remark), remark), *shape)
        if has_pages and pixels.min() == pixels.max():
            raise DataError("it has several pages or frames, and the first is blank; save the one to use as a file")
        if has_pages:
            remark("only the first of several pages or frames is used")
        if has_deep_color and pixels.max() < NEARLY_BLACK:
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


def _highest_values(values: npt.NDArray[np.float32]) -> tuple[float, float]:
    if not np.isfinite(values).all():
        raise DataError("it contains NaN or infinite values")
    return float(values.max()), float(np.quantile(values, 0.99, method="lower"))


def _to_8_bits(image: "Image", decoding: Decoding, remark: Remark) -> "Image":
    """Scale a 16-bit, 32-bit or float image to 8 bits."""
    from PIL.Image import fromarray

    if image.mode not in _HIGH_BIT_DEPTH_MODES:
        return image
    black, white = decoding.black or 0, decoding.white or (1 if image.mode == "F" else WHITE_LEVELS[-1])
    values = np.asarray(image, dtype=np.float32)
    low, (high, bright) = values.min(), _highest_values(values)
    if low < 0 and decoding.black is None:
        raise DataError(f"it has negative values, down to {low:g}; {_BLACK_FIX}")
    if high > white and not decoding.white:
        raise DataError(f"it has values above {white:,g}, up to {high:g}; {WHITE_FIX}")
    clipped = ", and others are clipped" if low < black or high > white else ""
    remark(f"values from {black:,g} to {white:,g} are scaled to 8 bits{clipped}")
    if not decoding.white and bright * 255 < white * NEARLY_BLACK:
        remark(f"the image is nearly black; {WHITE_FIX}")
    return fromarray(np.rint((values.clip(black, white) - black) * (255 / (white - black))).astype(np.uint8))


def _flatten(image: "Image", remark: Remark) -> "Image":
    """Put a transparent image on a white background, or on a black one if its content is nearly white on average."""
    from PIL.Image import alpha_composite, new

    if image.mode not in ("RGBA", "LA", "PA") and "transparency" not in image.info:
        return image
    layer = image.convert("RGBA")
    alpha = np.asarray(layer.getchannel("A"))
    if alpha.min() == 255 or not alpha.any():  # some programs write an unused alpha channel as zeros
        return image
    color = "white" if np.average(np.asarray(layer.convert("L")), weights=alpha) < _NEARLY_WHITE else "black"
    remark(f"transparent areas are filled with {color}")
    return alpha_composite(new("RGBA", layer.size, color), layer)
