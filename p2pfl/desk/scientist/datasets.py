"""Groups similar remote datasets, and describes their contents and their owners' policies for the console."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, TypeAlias

from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import coding_warnings, schema_differences
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.grid.policy.policy import parse_policy
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.grid.questions.columns import CLASS_COLUMN, queryable_columns
from p2pfl.grid.training.common_schema import compatible_schema
from p2pfl.printable import format_names, printable
from p2pfl.specs.matching import match_key
from p2pfl.types import PeerId

DatasetGroup: TypeAlias = list[DatasetCard]


class OwnerPermissions(NamedTuple):
    """The permissions that a dataset's owner grants, as far as they are known from the catalog.

    Attributes:
        trains: Whether training is allowed, or None if only a request can reveal that.
        answers: Whether statistics queries are allowed, or None if only a request can reveal that.
        allows_fits: Whether fits are allowed, or None if only a request can reveal that.
        epsilon: The maximum privacy budget of a training run, or 0 if noise is not required or the limit is unknown.
        in_person: Whether the owner approves each training run manually.
        says: A description of the permissions without a subject, meant to follow the owner's name.
    """

    trains: bool | None
    answers: bool | None
    allows_fits: bool | None
    epsilon: float
    in_person: bool
    says: str


@lru_cache
def policy_permissions(policy: str) -> OwnerPermissions:
    """Return the permissions granted by a policy preset, or unknown permissions for a custom policy."""
    if policy not in PRESETS:
        return OwnerPermissions(
            None, None, None, 0.0, False, "uses a custom policy, so only a request can show what is allowed"
        )
    parsed_policy = parse_policy(PRESETS[policy], policy)
    allows_training, allows_statistics = "train" in parsed_policy.kinds, "statistics" in parsed_policy.kinds
    phrases = []
    if allows_training:
        noise = f" with differential privacy (epsilon up to {parsed_policy.epsilon:g})" if parsed_policy.noise else ""
        phrases.append(
            f"allows training{noise}"
            if parsed_policy.allows_all_members
            else f"requires manual approval for training{noise}"
        )
    if allows_statistics:
        phrases.append("answers statistics queries")
    if allows_fits := "fits" in parsed_policy.kinds:
        phrases.append("allows regressions, survival curves and baseline tables")
    return OwnerPermissions(
        allows_training,
        allows_statistics,
        allows_fits,
        parsed_policy.epsilon if allows_training and parsed_policy.noise else 0.0,
        allows_training and not parsed_policy.allows_all_members,
        " and ".join(phrases) or "currently allows no requests",
    )


def dataset_id(card: DatasetCard) -> str:
    """Return a dataset's network-wide unique ID, in the form "OWNER_ID/NAME"."""
    return f"{card.owner}/{card.name}"


def group_similar_datasets(cards: Iterable[DatasetCard]) -> dict[str, DatasetGroup]:
    """Group similar datasets, and return the groups by group ID, those with the most owners first.

    Tables are similar if they have the same target and share at least half of their columns. Image datasets are similar
    if their images have the same size. A group does not necessarily fit a single model (see `compatible_datasets`).
    """
    groups_by_id: dict[str, DatasetGroup] = {}
    sizes: dict[tuple[str, int], int] = {}  # number of columns in each group's first table, by (kind, group number)
    num_groups = Counter[str]()  # number of groups of each kind
    # Index from (kind, column name) to group numbers, because there can be thousands of groups.
    groups_with_column: dict[tuple[str, str], list[int]] = defaultdict(list)
    for card in sorted(cards, key=dataset_id):
        schema = card.schema
        kind = f"{schema.task} {match_key(schema.target) or schema.shape}"
        names = {match_key(column.name) for column in schema.columns} or {""}

        # Join the first similar group, or start a new one.
        shared_counts = Counter(number for name in names for number in groups_with_column[kind, name])
        similar: list[int] = []
        for candidate, num_shared in shared_counts.items():
            num_in_either = len(names) + sizes[kind, candidate] - num_shared
            if 2 * num_shared >= num_in_either:
                similar.append(candidate)
        number = min(similar, default=num_groups[kind])
        if not similar:
            num_groups[kind] += 1
            sizes[kind, number] = len(names)
            for name in names:
                groups_with_column[kind, name].append(number)
        group_id = hashlib.blake2b(f"{kind} {number}".encode(), digest_size=8).hexdigest()
        groups_by_id.setdefault(group_id, []).append(card)

    def most_owners_first(group_id: str) -> tuple[int, str]:
        group = groups_by_id[group_id]
        return -len({card.owner for card in group}), group_title(group)

    return {group_id: groups_by_id[group_id] for group_id in sorted(groups_by_id, key=most_owners_first)}


def group_title(group: DatasetGroup) -> str:
    """Return the most common dataset name in a group of datasets."""
    counts = Counter(card.name for card in group)
    return min(counts, key=lambda name: (-counts[name], name))


def compatible_datasets(group: DatasetGroup) -> DatasetGroup:
    """Return a subset of a dataset group that a single model can train on, preferring the most common schema."""
    is_compatible = compatible_schema(group) is not None  # a third list of classes can link two others
    by_schema: dict[Schema, DatasetGroup] = defaultdict(list)
    for card in group:
        by_schema[card.schema].append(card)
    ranked = sorted(by_schema.values(), key=lambda cards: (-len(cards), -sum(card.samples for card in cards)))
    selected: list[DatasetGroup] = []
    for cards in ranked:
        if is_compatible or compatible_schema([cards[0], *(chosen[0] for chosen in selected)]) is not None:
            selected.append(cards)
    return [card for cards in selected for card in cards]


def describe_group(
    group_id: str, group: DatasetGroup, online_owners: Collection[PeerId], local_ids: Collection[PeerId] = ()
) -> dict[str, Any]:
    """Describe a group of similar datasets as JSON values for the console.

    Args:
        online_owners: The IDs of the owners who are online.
        local_ids: The IDs of this machine's own peers.

    Returns:
        A dict with these keys:

        - "id", "title", "tags": The group's ID, its most common dataset name, and the tags of its datasets.
        - "holds", "rows": A description of the contents, and the approximate total number of samples.
        - "kind", "columns": "table", "images" or "numbers", and the result of `_queryable_columns`.
        - "members": One {id, owner, name, here, rows, description, says, fits, answers, allows_fits, trains} per
          dataset. "fits" is whether the group's common model fits the dataset.
        - "differ": Sentences that explain why no single model fits all datasets, or else the `coding_warnings`.
    """
    compatible = compatible_datasets(group)
    schema = compatible_schema(compatible) or compatible[0].schema
    if schema.columns:
        kind = "table"
    elif schema.is_image:
        kind = "images"
    else:
        kind = "numbers"
    return {
        "id": group_id,
        "title": group_title(group),
        "holds": _describe_contents(schema),
        "rows": sum(card.samples for card in group),
        "kind": kind,
        "columns": _queryable_columns(schema),
        "members": [
            {
                "id": dataset_id(card),
                "owner": _owner_label(card, is_local=card.owner in local_ids),
                "name": card.name,
                "here": card.owner in online_owners,
                "rows": card.samples,
                "description": card.description,
                "says": policy_permissions(card.policy).says,
                "fits": card in compatible,
                "answers": policy_permissions(card.policy).answers is not False,
                "allows_fits": policy_permissions(card.policy).allows_fits is not False,
                "trains": policy_permissions(card.policy).trains is not False,
            }
            for card in sorted(group, key=lambda card: (card.owner_name, card.owner, card.name))
        ],
        "differ": schema_differences(group) or coding_warnings(group),
        "tags": sorted({tag for card in group for tag in card.tags}),
    }


def _owner_label(card: DatasetCard, *, is_local: bool) -> str:
    name = card.owner_name or card.owner[:8]
    return f"{name} (this machine)" if is_local else name


def _describe_contents(schema: Schema) -> str:
    if schema.columns:
        inputs = f"a table with the columns {format_names([column.name for column in schema.columns if column.width])}"
        return f"{inputs}, to predict {schema.target}" if schema.target else inputs
    if schema.is_image:
        inputs = (
            f"{'grayscale' if schema.shape[0] == 1 else 'color'} images of {schema.shape[2]}×{schema.shape[1]} pixels"
        )
    else:
        inputs = f"samples of {'×'.join(map(str, schema.shape))} values"
    return f"{inputs}, with the classes {format_names(schema.labels)}" if schema.labels else inputs


def _queryable_columns(schema: Schema) -> list[Mapping[str, Any]]:
    """Return the columns available for statistics queries, as a list of {name, what, values, low, high, predicted}."""
    ranges = {column.name: column.range for column in schema.columns} | {schema.target: schema.target_range}
    descriptions = {column.name: str(column) for column in schema.columns}
    columns: list[Mapping[str, Any]] = []
    for name, values in queryable_columns(schema).items():
        low, high = ranges.get(name) or (None, None)
        description = descriptions.get(name) or _describe_target(values, low, high)
        is_target = name in (schema.target, CLASS_COLUMN) and name not in descriptions
        columns.append(
            {"name": name, "what": description, "values": values, "low": low, "high": high, "predicted": is_target}
        )
    return columns


def _describe_target(values: Sequence[str], low: float | None, high: float | None) -> str:
    """Describe the categories or the range of a target column, in the same format as `ColumnSchema`."""
    return f"one of {format_names(values)}" if values else str(ColumnSchema(name="-", low=low, high=high))


def add_declared_ranges(fields: Iterable[Mapping[str, Any]], schema: Schema) -> list[Mapping[str, Any]]:
    """Add the ranges and Boolean columns declared in a schema to the fields of a model's prediction form."""
    columns = {printable(column.name): column for column in schema.columns}
    updated_fields: list[Mapping[str, Any]] = []
    for field in fields:
        column = columns.get(field["name"])
        if column is not None and column.kind == "bool":
            updated_fields.append({"name": field["name"], "yes": 0.5})
        elif column is not None and column.range is not None:
            low, high = column.range
            updated_fields.append({**field, "low": low, "high": high})
        else:
            updated_fields.append(field)
    return updated_fields
