"""Partitions a simulation's dataset among its peers, and into training, validation and test sets."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data import partition
from p2pfl.data.clients.forms import ClientData
from p2pfl.data.clients.keys import OWNER
from p2pfl.data.examples import Data
from p2pfl.data.folds import Fold
from p2pfl.data.partition import Indices
from p2pfl.data.sources import quadratic
from p2pfl.data.sources.load import parts_of
from p2pfl.data.tables.parsing.decoding import is_table
from p2pfl.data.validation import validation_mask
from p2pfl.errors import DataError, RecipeError
from p2pfl.limits import MIN_ROWS
from p2pfl.migrations.table_reading import ReadingVersion
from p2pfl.printable import format_names, pluralize, shell_quote
from p2pfl.recipe.folds import parse_fold
from p2pfl.recipe.recipe import Recipe
from p2pfl.runtime.input_paths import input_path
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.problem import OWN, Problem
from p2pfl.specs import ParsedSpec, did_you_mean_suffix, parse, plugins, split_names
from p2pfl.specs.matching import find_name

_MAX_PEERS_LISTED = 10
SPLITS = {  # the option that each split accepts
    "auto": "",
    "iid": "",
    "dirichlet": "alpha",
    "shards": "each",
    "quantity": "alpha",
    "column": "name",
}


def split_among_peers(
    recipe: Recipe, data: Data, reading_version: ReadingVersion, notes: list[str]
) -> tuple[Indices, ...]:
    """Partition the training set using the recipe's split, and return the sample indices of each peer.

    Args:
        notes: A list that receives a message for the user if peers would have been empty.

    Raises:
        RecipeError: The split or one of its options is unknown.
        DataError: The dataset does not support this split, or has too few samples.
    """
    spec = _parse_split(recipe.split)
    name, alpha = _choose_split(recipe, data, spec)

    key = derive_seed(recipe.seed_for("data"), "partition")
    labels = labels_of(data)
    peers = recipe.peers
    samples = recipe.samples
    n = len(data.train)
    if peers > n and not samples:
        raise DataError(
            f"{data.name} has only {pluralize(n, 'training sample')} for {pluralize(peers, 'peer')}. Use at most "
            f"{pluralize(n, 'peer')}, or set the number of samples that each peer draws, such as samples=100."
        )
    match name:
        case "group":
            return parts_of(data, peers, None, recipe.seed_for("data"))
        case "iid":
            if not samples:
                return partition.split_iid(n, peers, key)
            if reading_version.has_disjoint_parts:
                return partition.split_equal_iid(n, peers, samples, key)
            return partition.sample_iid(n, peers, samples, key)
        case "dirichlet":
            _require_class_labels(name, data)
            if not samples:
                return parts_of(data, peers, alpha, recipe.seed_for("data"), notes)
            assert labels is not None
            if reading_version.has_disjoint_parts:
                return partition.split_equal_dirichlet(labels, peers, alpha, samples, key)
            return partition.sample_dirichlet(labels, peers, alpha, samples, key)
        case "shards":
            sort_keys = labels if labels is not None else _training_targets(data)[:, 0]
            return partition.split_by_shards(sort_keys, peers, int(_numeric_option(spec, "each", 2)), key, samples)
        case "quantity":
            return partition.split_by_quantity(n, peers, _numeric_option(spec, "alpha", 0.5), key, samples)
        case _:
            return partition.split_by_group(_read_split_column(recipe, data, spec), peers, key, samples)


def _parse_split(text: str) -> ParsedSpec:
    """Parse the `split` setting, or raise `RecipeError` if the split or one of its options is unknown."""
    spec = parse(text)
    if spec.name not in SPLITS:
        suggestion = did_you_mean_suffix(spec.name, SPLITS)
        raise RecipeError(
            f"unknown split {spec.name!r}{suggestion or '.'} The available splits are: {', '.join(SPLITS)}."
        )
    allowed_option = SPLITS[spec.name]
    for option in spec.options:
        if option != allowed_option:
            accepted = f"only {allowed_option}" if allowed_option else "no options"
            raise RecipeError(f"split {spec.name} has no option {option!r}. It accepts {accepted}.")
    return spec


def _choose_split(recipe: Recipe, data: Data, spec: ParsedSpec) -> tuple[str, float]:
    """Return the name of the split, with "auto" resolved, and the concentration alpha of a Dirichlet split."""
    name = spec.name
    alpha = recipe.alpha
    if name == "auto":
        if alpha > 0:
            name = "dirichlet"
        elif data.groups or data.holders:
            name = "group"
        else:
            name = "iid"
    elif name == "dirichlet":
        alpha = _numeric_option(spec, "alpha", recipe.alpha or None)
        if recipe.alpha not in (0, alpha):
            raise RecipeError(
                f"alpha = {recipe.alpha:g} conflicts with split = {recipe.split}. Specify alpha in only one of these "
                "settings."
            )
    elif alpha > 0:
        raise RecipeError(
            f"the alpha setting applies only to a Dirichlet split, but the split is {name}. Remove either alpha or "
            "split."
        )
    return name, alpha


def without_validation(recipe: Recipe, clients: ClientData) -> tuple[tuple[Indices, ...], Indices | None]:
    """Remove the validation samples from every peer's partition.

    Returns:
        The remaining partitions, and the indices of the validation samples (None if validation is disabled).

    Raises:
        DataError: A peer would have no training samples left.
    """
    parts = clients.parts
    files = clients.files or (clients.data,)
    if not recipe.validation:
        return parts, None
    if is_quadratic(recipe):
        raise RecipeError(
            "quadratic data has a known optimum and does not support a validation set. Remove the validation setting."
        )

    masks = [validation_mask(file.train, recipe.validation, recipe.seed_for("data")) for file in files]
    is_validation = np.concatenate(masks)
    if recipe.clients:  # indices may leave out samples, such as the clients' test samples
        is_validation &= np.isin(np.arange(len(is_validation)), np.concatenate(parts))
    if clients.is_filled:  # small peers keep the samples that they need to train
        for part in parts:
            if np.count_nonzero(~is_validation[part]) < partition.FILLED_SIZE:
                is_validation[part] = False

    remaining = tuple(part[~is_validation[part]] for part in parts)
    if recipe.stops_early:  # as on a live peer, a peer with too few samples trains on all of them
        remaining = tuple(after if len(after) else before for before, after in zip(parts, remaining, strict=True))
    for peer, before, after in zip(clients.names, parts, remaining, strict=True):
        if len(before) and not len(after):
            raise DataError(
                f"validation = {recipe.validation:g} holds out all training samples of peer {peer}. Use a smaller "
                "validation fraction, or give each peer more samples."
            )
    validation_indices = np.flatnonzero(is_validation) if is_validation.any() else None
    return remaining, validation_indices


def partition_class_counts(problem: Problem) -> tuple[Sequence[str], npt.NDArray[np.int64]]:
    """Return the class names, and each peer's number of training samples per class, with shape [peers, classes].

    If the dataset has no classes, all samples are counted under the single label "examples".
    """
    return count_classes(problem.data, problem.parts)


def count_classes(data: Data, parts: Sequence[Indices]) -> tuple[Sequence[str], npt.NDArray[np.int64]]:
    """Return what `partition_class_counts` does, for any partitions of a dataset."""
    labels = labels_of(data)
    if labels is None:
        return ("examples",), np.array([[len(part)] for part in parts], dtype=np.int64)
    return data.labels, np.stack([np.bincount(labels[part], minlength=len(data.labels)) for part in parts])


def has_split_classes(data: Data, parts: Sequence[Indices]) -> bool:
    """Return whether every part lacks a class of another, among the classes that live peers would disclose."""
    from p2pfl.data.schema.common_schema import are_classes_split

    names, counts = count_classes(data, parts)
    return are_classes_split([{names[index] for index in np.flatnonzero(row >= MIN_ROWS).tolist()} for row in counts])


def labels_of(data: Data) -> npt.NDArray[np.int64] | None:
    """Return the class label of every training sample, with shape [n], or None for regression and sequence targets."""
    return _training_targets(data) if data.task == "classification" and data.train.targets.ndim == 1 else None


def fold_of(recipe: Recipe) -> Fold | None:
    """Return the cross-validation fold that the recipe holds out for testing, or None for the default test set.

    If each peer has the samples of one data owner or site, every owner holds out an equal fraction, because every peer
    needs training data. With other splits, all samples of an owner are assigned to the same fold.
    """
    if not recipe.fold:
        return None
    number, num_folds, group_column = parse_fold(recipe.fold)
    if group_column:
        return Fold(number, num_folds, group_column, whole=True)
    if key := client_key(recipe):
        return Fold(number, num_folds, "" if key == OWNER else key)
    return Fold(number, num_folds, whole=parse(recipe.split).name != "auto" or recipe.alpha > 0)


def client_key(recipe: Recipe) -> str:
    """Return the column or key of the data that assigns samples to peers, or "" if there is none."""
    if not recipe.clients:
        return parse(recipe.split).options.get("name", "")
    first, *others = split_names(recipe.clients)
    is_path = bool(others) or len(Path(first).parts) > 1 or input_path(first).exists() or is_table(first)
    return "" if is_path or recipe.clients == OWN or plugins.split_function_spec(recipe.clients) else first


def describe_column_split(recipe: Recipe, data: Data, parts: Sequence[Indices]) -> str:
    """Return a note that says which values of the column each peer got, or "" if the split is not by column."""
    spec = parse(recipe.split)
    if spec.name != "column":
        return ""
    values = _read_split_column(recipe, data, spec)
    groups = [f"{peer} has {format_names(np.unique(values[part]).tolist(), 3)}" for peer, part in enumerate(parts)]
    listing = "; ".join(groups[:_MAX_PEERS_LISTED])
    if len(groups) > _MAX_PEERS_LISTED:
        listing += "; …"
    return (
        f"the seed assigns the rows to peers: peer {listing}. For one named peer per value, use --clients "
        f"{shell_quote(spec.options['name'])} instead of --split."
    )


def is_quadratic(recipe: Recipe) -> bool:
    """Return whether the recipe uses synthetic quadratic objectives as its dataset."""
    return recipe.data.partition(":")[0] == quadratic.NAME


def _require_class_labels(name: str, data: Data) -> None:
    if data.task == "classification" and labels_of(data) is None:
        raise DataError(
            f"a {name} split needs one class label per sample, but each sample of {data.name} has a sequence of "
            "labels. Use alpha = 0."
        )
    if data.task != "classification":
        raise DataError(
            f"a {name} split needs class labels, but {data.name} has numeric targets. Use alpha = 0, or use split = "
            "shards, which sorts the samples by target."
        )


def _numeric_option(spec: ParsedSpec, key: str, default: float | None) -> float:
    text = spec.options.get(key)
    if text is None:
        if default is None:
            raise RecipeError(f"split {spec.name} requires the option {key}, as in {spec.name}:{key}=0.1")
        return default
    try:
        return float(text) if key == "alpha" else int(text)
    except ValueError as error:
        expected = "a number" if key == "alpha" else "an integer"
        raise RecipeError(f"option {key} of split {spec.name} must be {expected}, but it is {text!r}") from error


def _read_split_column(recipe: Recipe, data: Data, spec: ParsedSpec) -> npt.NDArray[np.str_]:
    """Read the table column named in a column split, and return its values for the training rows, with shape [n]."""
    rows = data.train.rows
    if rows is None:
        raise RecipeError(
            f"splitting by column requires a table such as a .csv file, but the dataset is {recipe.data!r}"
        )
    column = find_name(spec.options.get("name", ""), rows.table.columns)
    if column is None:
        raise RecipeError(
            "a split by column requires the name of an existing column, as in column:name=site. The columns of "
            f"{data.name} are: {', '.join(rows.table.columns)}."
        )
    return rows.table[column].iloc[rows.positions].astype(str).to_numpy(dtype=np.str_)


def _training_targets(data: Data) -> npt.NDArray[Any]:
    targets: npt.NDArray[Any] = data.train.targets.numpy()
    return targets
