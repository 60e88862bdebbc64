"""Parses declared column ranges, categories and image shapes, so that they need not be inferred from data."""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

from p2pfl.errors import UsageError
from p2pfl.recipe.read_options import ReadOptions
from p2pfl.specs import split_names
from p2pfl.types import Setting


def parse_names(text: str | None) -> tuple[str, ...]:
    """Split a comma-separated list into names. A name that contains a comma must be quoted."""
    return tuple(split_names(text or ""))


def parse_column_declarations(declarations: Iterable[str]) -> dict[str, tuple[float, float] | tuple[str, ...]]:
    """Parse the --column values into a mapping from column name to numeric range or categories.

    A category that contains "=", ":" or a comma must be quoted.

    Raises:
        UsageError: A value is malformed, or a range is empty.
    """
    columns: dict[str, tuple[float, float] | tuple[str, ...]] = {}
    for text in declarations:
        name, quoted, values = text.partition('="')
        if quoted:
            values = f'"{values}'
            low = colon = high = ""  # quoted values are categories, never a range
        else:
            name, _, values = text.rpartition("=")
            low, colon, high = values.partition(":")
        try:
            columns[name] = (float(low), float(high)) if colon else parse_names(values)
        except ValueError:
            columns[name] = ()
        if values.strip().lower() == "date":
            columns[name] = ("date",)
        if not name or (len(columns[name]) < 2 and columns[name] != ("date",)):
            raise UsageError(
                f"--column {text!r} is malformed. Use NAME=LOW:HIGH for a range (such as age=0:120), NAME=A,B,… for "
                "categories (such as sex=f,m), or NAME=date."
            )
        if colon and not -math.inf < float(low) < float(high) < math.inf:
            raise UsageError(f"--column {text!r} has an invalid range. The first number must be lower than the second.")
    return columns


def parse_image_shape(text: str) -> tuple[int, int, int]:
    """Parse the --image-shape value into (channels, height, width).

    Call this function before the slow import of PyTorch.

    Raises:
        UsageError: The value is malformed, or the image size is too large.
    """
    from p2pfl.recipe.size_limits import check_image_size

    parsed = re.fullmatch(r"([13])[x×,]([1-9][0-9]{0,299})[x×,]([1-9][0-9]{0,299})", text.strip().lower())
    if parsed is None:
        raise UsageError(
            f"--image-shape {text!r} is not of the form CHANNELSxHEIGHTxWIDTH. Use a value such as 1x28x28 "
            "(grayscale) or 3x64x64 (color)."
        )
    shape = int(parsed[1]), int(parsed[2]), int(parsed[3])
    check_image_size(shape)
    return shape


def declared_preprocessing(
    column: Iterable[str] | None,
    options: ReadOptions,
    settings: Mapping[str, Setting],
    image_shape: tuple[int, int, int] | None = None,
) -> Mapping[str, Any] | None:
    """Return the preprocessing declared by --column or --image-shape, or None if neither was passed.

    Args:
        options: The other options. With --missing category, categorical inputs get an extra category for empty cells.

    Raises:
        UsageError: The declarations are malformed, or they lack a target or input columns.
    """
    from p2pfl.data.images.specification import has_shape, image_preprocessing
    from p2pfl.data.tables.declarations.declared_preprocessing import (
        preprocessing_from_declarations,
        resolve_preparation,
    )
    from p2pfl.data.tables.declarations.specification import MISSING

    target = options.get("target")
    preparation = options.get("preparation")
    missing = options.get("missing")
    if image_shape is not None:
        levels = resolve_preparation(preparation) or {}  # only `black` and `white` can complement the shape
        if column or (levels and (levels.get("kind") != "image" or has_shape(levels))):
            raise UsageError(
                "--image-shape applies to a folder of images and cannot be combined with --column or --preparation"
            )
        return {**levels, **image_preprocessing(image_shape)}
    if not column:
        return None
    if preparation is not None:
        raise UsageError("--column and --preparation both define how columns are preprocessed. Pass only one of them.")
    columns = parse_column_declarations(column)
    if missing == "category":
        for name, values in columns.items():
            if name != target and isinstance(values[0], str):
                columns[name] = tuple(dict.fromkeys((*map(str, values), MISSING)))
    return preprocessing_from_declarations(columns, target, parse_names(str(settings.get("classes", ""))))
