"""Fills the publishing form with the choices of a published dataset, and lists what an edit would change."""

from typing import Any

from msgspec.structs import replace

from p2pfl.grid.catalog.dataset_summary import public_summary
from p2pfl.grid.catalog.published_datasets import PublishedDataset
from p2pfl.grid.catalog.source import DatasetSource
from p2pfl.printable import printable
from p2pfl.specs.matching import find_name


def fits_form(dataset: PublishedDataset) -> bool:
    """Return whether the form can edit a dataset without losing any of its settings."""
    source, schema = dataset.source, dataset.schema
    has_reading_options = bool((source.reading or {}).keys() - {"group"})
    lacks_target = bool(schema.columns) and not schema.target
    return not (dataset.mocked or source.part or has_reading_options or lacks_target)


def published_choices(dataset: PublishedDataset) -> dict[str, Any]:
    """Return the choices with which a dataset is published, as JSON values for the form.

    Returns:
        A dict with these keys:

        - "about", "policy": The description, and the name of the policy.
        - "target", "amount": The target column, and whether the task is regression.
        - "columns": The {low, high, values} of each published column, including the target, by name.
        - "classes": The classes that the owner has declared.
        - "missing": The strategy for empty cells.
    """
    source, schema = dataset.source, dataset.schema

    def declared_values(name: str) -> tuple[str, ...]:
        return source.values.get(find_name(name, source.values) or "", ())

    columns = {
        column.name: {"low": column.low, "high": column.high, "values": declared_values(column.name)}
        for column in schema.columns
    }
    if schema.target:
        low, high = schema.target_range or (None, None)
        columns[schema.target] = {"low": low, "high": high, "values": ()}
    return {
        "about": printable(dataset.description),
        "policy": dataset.policy_name,
        "target": schema.target,
        "amount": schema.task == "regression",
        "columns": columns,
        "classes": source.classes or declared_values(schema.target),
        "missing": source.missing,
    }


def with_settings_outside_form(source: DatasetSource, previous: DatasetSource) -> DatasetSource:
    """Add the earlier settings that the form does not show, such as the split, if the file is the same."""
    if source.data != previous.data:
        return source
    reading = previous.reading
    if reading is not None and find_name(reading.get("group", ""), [*source.ranges, *source.values]):
        reading = {}  # the owner now publishes the column that identified the patients
    return replace(
        source,
        folder=previous.folder,
        reading=reading,
        detected=previous.detected,
        seed=previous.seed,
        declared_shape=previous.declared_shape,
    )


def list_changes(
    old: PublishedDataset, new: PublishedDataset, policy: str, budgets: tuple[float, float]
) -> list[tuple[str, str, str]]:
    """Return the (title, before, after) of each setting that differs, apart from the name and the description.

    The text of a column is empty where the column is private.

    Args:
        policy: The name of the new policy.
        budgets: The old and the new epsilon.
    """
    before, after = _describe(old, old.policy_name, budgets[0]), _describe(new, policy, budgets[1])
    rows = ((title, before.get(title, ""), after.get(title, "")) for title in before | after)
    return [(printable(title), printable(was), printable(now)) for title, was, now in rows if was != now]


def _describe(dataset: PublishedDataset, policy: str, epsilon: float) -> dict[str, str]:
    return {
        "file": dataset.source.data,
        **dict(public_summary(dataset, policy, with_free_text=False)),
        "empty cells": dataset.source.missing,
        "privacy budget": f"epsilon {epsilon:g}",
    }
