"""Determines the table preprocessing of a proposed training, so that all owners scale their columns identically.

A column with a declared range is scaled by that range. For other columns, the proposal contains a mean and standard
deviation, which the scientist has either specified or queried over all owners.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.data.scales import scale_from_range
from p2pfl.data.tables.declarations.column import Range
from p2pfl.data.tables.encoding.preprocessing import decode_table_preprocessing
from p2pfl.errors import DataError, ProtocolError, UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.published_datasets import PublishedDataset
from p2pfl.grid.catalog.schema_inference import Moments, build_preprocessing
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.catalog.source import relabel
from p2pfl.grid.policy.owner_errors import OwnersRefused
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.questions.scientist import request_statistics
from p2pfl.grid.training.common_schema import effective_schema
from p2pfl.printable import format_names, shell_quote
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.specs.matching import find_name

if TYPE_CHECKING:
    from p2pfl.data.examples import JSON, Data
    from p2pfl.grid.node.node import GridNode


class MissingRanges(OwnersRefused):
    """Raised when columns have no declared range, and the owners did not answer the query for their scale."""


def proposal_preprocessing(proposal: Proposal, schema: Schema) -> "Mapping[str, JSON] | None":
    """Return the preprocessing that a proposal specifies for an owner's table, or None for non-tabular data.

    Args:
        schema: The schema of the owner's dataset.

    Raises:
        ProtocolError: If the proposal lacks the required column statistics or contains invalid values.
    """
    schema = effective_schema(proposal, schema)
    if not schema.columns:
        return None
    try:
        preprocessing: Mapping[str, JSON] = msgspec.to_builtins(build_preprocessing(schema, proposal.moments))
        decode_table_preprocessing(preprocessing)
    except DataError as error:
        raise ProtocolError("impossible settings", str(error)) from error
    return preprocessing


def load_proposal_data(proposal: Proposal, published: PublishedDataset) -> "Data":
    """Load an owner's data with the columns and classes for which the model of a proposal was built."""
    if build_network_recipe(proposal.recipe).privacy is not None:
        published = published.without_detected_rules()
    data = published.load_data(proposal_preprocessing(proposal, published.schema))
    labels = effective_schema(proposal, published.schema).labels
    return data if data.labels == labels else relabel(data, labels)


def check_proposal_units(proposal: Proposal, data: "Data", dataset: str) -> None:
    """Raise `DataError` if an owner's columns seem to have other units than the scales of an approved proposal.

    The scientist chooses the scales and learns the outcome, so this must run neither before approval nor with noise.
    """
    from p2pfl.data.schema.own_schema import summable_values
    from p2pfl.data.schema.scale_check import ScaleFinding, UnitCheck, check_values, describe_findings

    if data.train.rows is None:
        return
    readings = {column.name: column for column in data.train.rows.schema.columns}
    findings: list[ScaleFinding] = []
    for name, values in summable_values(data, proposal.moments).items():
        reading = readings.get(find_name(name, readings) or name)
        if reading is not None and not reading.confirmed:
            findings += check_values(name, values, proposal.moments[name], UnitCheck(), reading.factor)
    if findings:
        update = f"Pass the option to {command_line('dataset update', dataset)}, and ask for a new proposal."
        raise DataError("\n".join([*describe_findings(findings), update]))


async def measure_moments(
    node: "GridNode", entries: Sequence[DatasetCard], schema: Schema, ranges: Mapping[str, Range], *, is_private: bool
) -> dict[str, Moments]:
    """Return the mean and standard deviation for scaling each numeric column that has no declared range.

    Args:
        schema: The schema for which the model is built.
        ranges: The ranges that the scientist specified. Statistics of the other columns are queried from the owners.
        is_private: Whether the training uses differential privacy. If so, owners may not disclose exact means, so every
            column needs a range.

    Raises:
        UsageError: If a range is missing or unnecessary, or the owners do not provide the statistics.
        NetworkError: If an owner disconnects during the query.
    """
    without_range = schema.columns_without_range
    ranges = {find_name(name, without_range) or name: bounds for name, bounds in ranges.items()}
    if unexpected := [name for name in ranges if name not in without_range]:
        needed = f"ranges are only needed for {format_names(without_range)}" if without_range else "no column needs one"
        raise UsageError(f"a range was specified for column {unexpected[0]!r}, but {needed}. Remove that range.")

    moments = {name: scale_from_range(*bounds) for name, bounds in ranges.items()}
    to_query = [name for name in without_range if name not in moments]
    if not to_query:
        return moments

    # The remaining columns need a statistics query. If that is impossible, the error shows how to give their ranges.
    range_options = " ".join(f"--range {shell_quote(f'{name}=LOW:HIGH')}" for name in to_query)
    range_options += f" (ranges={{{to_query[0]!r}: (LOW, HIGH)}} in Python)"
    if is_private:
        raise UsageError(
            f"no range is declared for {format_names(to_query)}, and a training with differential privacy may not "
            f"query the exact means instead. Add {range_options}."
        )
    try:
        answer = await request_statistics(node, entries, dict.fromkeys(to_query))
    except UsageError as error:
        refusal = error if isinstance(error, OwnersRefused) else OwnersRefused(str(error))
        raise MissingRanges(
            f"cannot scale {format_names(to_query)} consistently across owners, because no range is declared and the "
            f"query for the overall mean and standard deviation failed:\n{refusal.summary}",
            refusal.reasons,
            f"Specify the ranges with {range_options}. Alternatively, the owners can declare the ranges with "
            f"{command_line('dataset update', 'NAME', '--column', to_query[0] + '=LOW:HIGH')}, or allow statistics in "
            "their policies.",
        ) from error

    for name, statistics in answer.columns.items():
        moments[name] = (statistics.mean, statistics.std or 1.0)  # avoid dividing a constant column by zero
    return moments
