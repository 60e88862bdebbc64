"""Summarizes the public information about a published dataset, for the command line and the web page."""

from collections.abc import Iterable
from functools import cache

from p2pfl.grid.catalog.published_datasets import PublishedDataset
from p2pfl.grid.catalog.schemas import ColumnSchema
from p2pfl.grid.policy.explanations import find_preset


def public_summary(
    dataset: PublishedDataset, policy: str = "", *, with_free_text: bool = True
) -> list[tuple[str, str]]:
    """Return the publicly visible properties of a dataset as (title, text) lines.

    The titles of table columns are indented by two spaces.

    Args:
        policy: The policy name to show, if the policy has not been saved yet.
        with_free_text: Whether to include the owner's tags and description.
    """
    schema = dataset.schema
    rows: list[tuple[str, str]] = []
    if with_free_text:
        rows += [("tags", format_tags(dataset.tags)), ("about", dataset.description)]
    rows.append(("data", str(schema)))
    rows += [(f"  {column.name}", _describe_column(column)) for column in schema.columns]
    if schema.target:
        bounds = ", from {:.12g} to {:.12g}".format(*schema.target_range) if schema.target_range else ""
        rows.append((f"  {schema.target}", f"the target to predict{bounds}"))
    rows += [
        ("classes", ", ".join(schema.labels)),
        (
            "samples",
            f"{dataset.rounded_samples}, rounded to one significant digit"
            if dataset.rounded_samples
            else "fewer than 10",
        ),
        ("mock data", "provided by you" if dataset.mocked else "generated only from the information above"),
        ("policy", _describe_policy(policy or dataset.policy_name)),
    ]
    return [(title, text) for title, text in rows if text]


def _describe_column(column: ColumnSchema) -> str:
    """Describe a column with all of its categories, because each of them is public."""
    return f"one of {', '.join(column.values)}" if column.values else str(column)


def format_tags(tags: Iterable[str]) -> str:
    """Format tags as they are written in a search query, such as "#mnist #train"."""
    return " ".join(f"#{tag}" for tag in tags)


@cache
def _describe_policy(name: str) -> str:
    preset = find_preset(name)
    return f"{name}: {preset.summary}" if preset else "custom policy"
