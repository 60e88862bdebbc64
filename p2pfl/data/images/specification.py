"""Defines the preprocessing specification of images.

Every peer imports this module, so it must not import the image readers.
"""

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal

import msgspec

from p2pfl.errors import DataError
from p2pfl.types import JSON

DEFAULT_SHAPE = (3, 32, 32)  # (channels, height, width) when the shape must not be inferred from the images
DRAFT = "draft"  # key in `Data.preparation`, see `decoding.Decoding`


class _DeclaredShape(msgspec.Struct, frozen=True, tag_field="kind", tag="image"):
    channels: Literal[1, 3]
    height: Annotated[int, msgspec.Meta(ge=1)]
    width: Annotated[int, msgspec.Meta(ge=1)]


def image_preprocessing(shape: Sequence[int], draft: bool = False) -> Mapping[str, JSON]:
    """Return the preprocessing specification for images of shape (channels, height, width)."""
    sizes = dict(zip(("channels", "height", "width"), shape, strict=True))
    return {"kind": "image", **sizes, **({DRAFT: True} if draft else {})}


def declared_shape(preprocessing: Mapping[str, JSON]) -> tuple[int, int, int]:
    """Return (channels, height, width) from an image preprocessing specification, or raise `DataError`."""
    shape = convert_settings(preprocessing, _DeclaredShape, "Specify channels, height and width.")
    return shape.channels, shape.height, shape.width


def has_shape(preprocessing: Mapping[str, JSON]) -> bool:
    """Return whether a specification is meant to declare an image shape, and not only the range of the values."""
    keys = preprocessing.keys() - {"kind"}
    return preprocessing.get("kind") == "image" and not (keys and keys <= {"black", "white"})


def convert_settings[Result](preprocessing: Mapping[str, JSON], kind: type[Result], fix: str) -> Result:
    """Convert a specification to `kind`, or raise a `DataError` that ends with the advice `fix`."""
    try:
        return msgspec.convert(preprocessing, kind)
    except msgspec.ValidationError as error:
        raise DataError(f"invalid image preprocessing settings ({error}). {fix}") from error
