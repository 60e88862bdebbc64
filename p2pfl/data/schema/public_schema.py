"""Restricts a dataset's schema to public information, for training with differential privacy.

Peers exchange their schemas without noise, and the schema determines how every sample is encoded. Therefore, no part of
the schema may be inferred from the samples. Loaders record the inferred properties in `Data.measured`, and the user
must declare each of them explicitly.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from p2pfl.data.examples import Data, Measured
from p2pfl.data.schema.convert import ConvertedData, renumber_classes
from p2pfl.errors import RecipeError
from p2pfl.printable import shell_quote
from p2pfl.specs.matching import find_name

_FIXES: Mapping[Measured, str] = {
    "columns": "the means, standard deviations and categories computed from the rows of a table. Declare them "
    "explicitly, for example with --column age=0:120, or in a file passed to --preparation.",
    "image shape": "an image size and channel count inferred from the images. Pass the folder name as the data, or "
    'load the folder with preparation={"kind": "image", "channels": 3, "height": 32, "width": 32}.',
    "task": "the prediction task, which was inferred from whether the folder has text files next to its subfolders. "
    "Declare the task with --data notes/:predict=words or --data notes/:predict=classes.",
    "features": "the number of features and the task inferred from a LIBSVM file. Declare both, as in "
    "--data a9a:features=123 --task classification.",
    "classes": "the list of classes inferred from the samples. Declare all possible classes, for example with "
    "--classes 0,1,2 or --classes no,yes.",
}


def undeclared_schema_error(part: Measured) -> RecipeError:
    """Return the error that asks the user to declare a schema property that was inferred from private data."""
    return RecipeError(
        f"this run uses differential privacy, but the privacy guarantee (epsilon) does not cover {_FIXES[part]}"
    )


def check_split_is_declared(data: Data) -> None:
    """Raise `RecipeError` if a private table seems to need a split by subject or time, and none is declared."""
    rows = data.train.rows
    if rows is None:
        return
    if rows.undeclared_group:
        by_group = f"--group {shell_quote(rows.undeclared_group)}"
        raise RecipeError(
            f"column {rows.undeclared_group!r} is an ID with repeated values, and a private run must declare its test "
            f"rows. To test on new IDs, add {by_group}. To test on single rows, add --group none."
        ).resolved_by({"to test on new subjects": by_group, "to test on single rows": "--group none"})
    if rows.undeclared_time:
        by_time = f"--time {shell_quote(f'{rows.undeclared_time}:from=DATE')}"
        raise RecipeError(
            f"the rows are sorted by {rows.undeclared_time!r}, and a private run must declare its test rows. To test "
            f"on the rows from a date on, add {by_time}. To test on random rows, add --time none."
        ).resolved_by({"to test from a date on": by_time, "to test on random rows": "--time none"})


def with_public_schema(data: Data, classes: Sequence[str] = (), agreed: Sequence[str] = ()) -> ConvertedData:
    """Return the dataset with a schema that does not depend on its samples, as differential privacy requires.

    Samples of undeclared classes are dropped.

    Args:
        classes: The classes declared in the recipe. They replace the classes of the dataset.
        agreed: The classes that the run already uses. They apply only if no classes are declared elsewhere.

    Raises:
        RecipeError: If a schema property was inferred from the samples and has not been declared.
        DataError: If no training sample belongs to a declared class.
    """
    if inferred := sorted(data.measured - {"classes"}):
        raise undeclared_schema_error(inferred[0])
    if not data.labels or data.preparation.get("kind") == "table":  # a table's preprocessing lists its classes
        return ConvertedData(data)
    labels = tuple(classes or data.public_classes or (agreed if "classes" in data.measured else data.labels))
    if not labels:
        raise undeclared_schema_error("classes")
    # Each class is matched by itself, so that no sample affects the class of another.
    data = replace(data, labels=tuple(find_name(label, labels) or label for label in data.labels))
    data, notes = renumber_classes(data, labels)
    return ConvertedData(replace(data, measured=frozenset()), notes)
