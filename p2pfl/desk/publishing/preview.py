"""Builds a local preview of a dataset, so that its owner can check how it was parsed before publishing it."""

import base64
import io
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from p2pfl.data.tables.parsing.decoding import is_table
from p2pfl.grid.catalog.cards import MAX_NAME_LENGTH

if TYPE_CHECKING:
    from p2pfl.data.examples import Data
    from p2pfl.grid.catalog.cards import DatasetCard
    from p2pfl.grid.catalog.column_advice import ColumnAdvice
    from p2pfl.grid.catalog.published_datasets import PublishedDataset

_MAX_THUMBNAILS = 12
_THUMBNAIL_SIZE = 96  # maximum width and height of a thumbnail, in pixels
# Column names that usually denote a prediction target.
_TARGET_NAME_PATTERN = re.compile(
    r"ill|sick|outcome|diagnos[ie]s|result|target|label|class|survived|died|relapse|progression|readmitted|y", re.I
)


def preview_dataset(
    data: str,
    published_datasets: "Mapping[str, PublishedDataset]",
    get_remote_cards: "Callable[[], Iterable[DatasetCard]]" = tuple,
) -> dict[str, Any]:
    """Load a dataset and return a preview for its owner. Nothing in the preview is sent to other members.

    Args:
        data: The path of a file or folder, or the name of a built-in dataset.
        published_datasets: The datasets that are already published, by name.
        get_remote_cards: Function that returns the datasets published by other owners. It is only called for tables.

    Returns:
        A dict with these keys:

        - "data", "file": The path and the file name.
        - "name", "already": An unused name to publish under, and the names under which the data is already published.
        - "kind", "rows": "table" or "examples" (any other data), and the number of samples.
        - "notes": Sentences about parsing decisions that the owner may not expect.
        - For tables: "columns" and "head" (see `column_advice.TableAdvice`), "target" (the likely target column) and
          "alike" (see `find_similar_table`).
        - For other data: "about" (a description of one sample), "classes" (a list of {name, rows}) and "pictures" (data
          URLs of the first images).

    Raises:
        DataError: If the data cannot be read.
    """
    file = Path(data).name
    preview: dict[str, Any] = {
        "data": data,
        "file": file,
        "name": unique_dataset_name(file.partition(".")[0], published_datasets),
    }
    preview["already"] = [name for name, dataset in published_datasets.items() if dataset.source.data == data]
    if is_table(data):
        from p2pfl.desk.publishing.similar_tables import find_similar_table
        from p2pfl.grid.catalog.column_advice import analyze_table

        table = analyze_table(Path(data))
        similar_table = find_similar_table(table.columns, get_remote_cards())
        target = guess_target_column(table.columns)
        return {**preview, "kind": "table", **msgspec.to_builtins(table), "target": target, "alike": similar_table}
    from p2pfl.data.images.loading import majority_shape
    from p2pfl.data.sources.load import image_source, load_data
    from p2pfl.grid.catalog.schema_inference import reject_text_data

    images = image_source(data, {})
    shape = None if images is None else majority_shape(images.files)  # the shape that would be published
    scale = max(1, max(shape[1:]) // _THUMBNAIL_SIZE) if shape else 1
    loaded = load_data(data, image_size=f"{-(-shape[2] // scale)}x{-(-shape[1] // scale)}" if shape else "")
    reject_text_data(loaded)
    return {**preview, "kind": "examples", **_summarize_samples(loaded, shape or loaded.input_shape)}


def has_unusable_letters(text: str) -> bool:
    """Return whether a text has letters other than a to z, with or without accents."""
    return any(letter.isalpha() and not letter.isascii() for letter in unicodedata.normalize("NFKD", text))


def unique_dataset_name(text: str, taken: Collection[str] = ()) -> str:
    """Convert a string to a valid dataset name that is not in `taken`: "Patients 2024" gives "patients-2024".

    A text with letters that a name cannot hold gives "data".
    """
    if has_unusable_letters(text):
        text = ""
    ascii_text = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode().lower()
    name = re.sub(r"[^a-z0-9._-]+", "-", ascii_text).strip("-._")[: MAX_NAME_LENGTH - 4].rstrip("-._") or "data"
    number = 1
    while (candidate := name if number == 1 else f"{name}-{number}") in taken:
        number += 1
    return candidate


def guess_target_column(columns: "Sequence[ColumnAdvice]") -> str:
    """Guess the target column of a table: the first with a name like "label" or "outcome", or else the last."""
    names = [column.name for column in columns if column.proposed]
    return next((name for name in names if _TARGET_NAME_PATTERN.fullmatch(name)), names[-1] if names else "")


def _summarize_samples(data: "Data", shape: tuple[int, ...]) -> dict[str, Any]:
    is_image = len(shape) == 3 and shape[0] in (1, 3)
    counts = Counter[int]()
    if data.task == "classification":
        for split in (data.train, data.test):
            counts.update(split.targets.tolist())
    return {
        "rows": len(data.train) + len(data.test),
        "notes": list(data.notes),
        "about": f"images of {shape[2]}×{shape[1]} pixels" if is_image else f"{'×'.join(map(str, shape))} values each",
        "classes": [{"name": label, "rows": counts[index]} for index, label in enumerate(data.labels)],
        "pictures": _thumbnail_urls(data) if is_image else [],
    }


def _thumbnail_urls(data: "Data") -> list[str]:
    """Return thumbnails of the first training images as PNG data URLs."""
    from PIL import Image

    pixels, _ = data.train.batch(_thumbnail_indices(len(data.train)))
    urls = []
    for array in (pixels.clamp(0, 1) * 255).round().byte().numpy():
        image = Image.fromarray(array[0] if len(array) == 1 else array.transpose(1, 2, 0))
        image.thumbnail((_THUMBNAIL_SIZE, _THUMBNAIL_SIZE))
        file = io.BytesIO()
        image.save(file, "PNG")
        urls.append(f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}")
    return urls


def _thumbnail_indices(num_samples: int) -> Any:
    import torch

    return torch.arange(min(_MAX_THUMBNAILS, num_samples))
