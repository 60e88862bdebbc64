"""Selects the rows that `p2pfl evaluate` uses: by default, those that the model was not trained on."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import typer

from p2pfl.data.examples import Data
from p2pfl.data.sources.builtin import BUNDLED
from p2pfl.data.sources.load import load_data
from p2pfl.data.sources.row_pairing import Mask
from p2pfl.data.sources.seen_rows import match_rows, record_split, select
from p2pfl.errors import DataError
from p2pfl.printable import pluralize, printable
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.storage.models.training_records import TrainingRecord


@dataclass(frozen=True)
class EvaluationRows:
    """The rows to evaluate.

    Attributes:
        data: The dataset, with these rows as its test set.
        entries: The entries of the report that describe the selection.
        copies: Which of the rows equal a training row. Empty if the rows were not compared.
    """

    data: Data
    entries: dict[str, Any]
    copies: Mask = field(default_factory=lambda: np.zeros(0, dtype=np.bool_))


def select_evaluation_rows(
    file: Path, metadata: ModelMetadata, name: str, data: Data, *, is_whole: bool, use_all: bool
) -> EvaluationRows:
    """Leave out the rows of a training file and of trained groups, and find the other copies of training rows.

    Args:
        is_whole: Whether the test set of `data` holds all rows. Otherwise it is used as it is.

    Raises:
        DataError: The model was trained on every row.
    """
    selection = "all" if use_all else "test set"
    entries: dict[str, Any] = {"selection": selection, "left_out": 0, "left_out_by_group": 0, "copies": 0}
    if use_all and not is_whole:
        return EvaluationRows(replace(data, test=data.train.followed_by(data.test)), entries)
    if not use_all and not is_whole and metadata.fold:
        _warn(
            f"{file} was trained on all of its dataset except fold {metadata.fold}. If that dataset is {name}, the "
            "model has already seen most of these test samples and will perform worse on new data."
        )
    if use_all or not is_whole:
        return EvaluationRows(data, entries)
    if metadata.is_untrained:
        return EvaluationRows(data, entries | {"selection": "all"})

    # Look up the rows in this machine's record of what the model was trained on.
    record = TrainingRecord(_warn)
    has_record = record.include_model(file, metadata)
    if not record.ids and metadata.data in BUNDLED and not metadata.fold:  # these are not recorded during the run
        source = load_data(metadata.data)
        has_record = True
        record_split(record, source.train, source.test)
    matches = match_rows(record, data.test)
    is_seen = matches.reused | matches.same_group
    if not has_record or record.has_failed:
        _warn(
            f"this machine has no record of the rows that {file} was trained on, so the model may have seen the rows "
            "that are evaluated, and the scores may be too high. Use only rows that were not in its training data."
        )
    for warning in matches.warnings:
        _warn(warning)

    # Leave out the rows that the model has seen. Rows that merely have equal values stay, as `copies`.
    noun = row_noun(data)
    by_group = int(matches.same_group.sum())
    detail = f", {by_group} of them through other rows of their group (see --group)" if by_group else ""
    if is_seen.all():
        raise DataError(
            f"no {noun} of {name} is left to evaluate, because {file} was trained on all "
            f"{pluralize(len(is_seen), noun)}{detail}. Use new data, or add --all to evaluate on them anyway."
        )
    copies = matches.copies[~is_seen]
    entries = {
        "selection": "unseen" if record.ids else "all",
        "left_out": int(is_seen.sum()),
        "left_out_by_group": by_group,
        "copies": int(copies.sum()),
    }
    if copies.all():
        _warn(
            f"every evaluated {noun} of {name} equals a {noun} that the model was trained on. Unless they are new "
            f"{noun}s with the same values, the scores are too high."
        )
    if is_seen.any():
        _warn(f"left out {entries['left_out']} of {len(is_seen)} {noun}s that the model was trained on{detail}")
        data = replace(data, test=select(data.test, ~is_seen))

    groups = None if data.test.rows is None else data.test.rows.groups
    if groups is not None and len({*groups}) < len(groups):
        _warn(
            f"the {len(groups)} {noun}s belong to {pluralize(len({*groups}), 'group')}. The scores are less certain "
            f"than the number of {noun}s suggests. Confidence intervals count each group as one unit."
        )
    return EvaluationRows(data, entries, copies)


def row_noun(data: Data) -> str:
    """Return the word for one sample of a dataset."""
    return {"table": "row", "image": "image"}.get(str(data.preparation.get("kind")), "sample")


def _warn(text: str) -> None:
    typer.echo(f"p2pfl: {printable(text)}", err=True)
