"""Compares datasets on one machine, as peers with these datasets would before training."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from p2pfl.data.examples import Data
from p2pfl.data.schema.convert import convert_to_schema, left_out_note
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema, local_scales
from p2pfl.data.schema.scale_check import UnitCheck, check_scales, describe_findings
from p2pfl.data.schema.schema import decode_agreed_schema, encode_schema
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.errors import DataError


def compare_datasets(datasets: Mapping[str, Data]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the errors and the warnings that peers with these datasets would report, given by name in seat order.

    The scales come from the first dataset that has a column, as they do between two peers.
    """
    reports = tuple(
        (name, encode_schema(replace(build_peer_schema(data, local_scales(data)), is_auto=True)))
        for name, data in datasets.items()
    )
    agreement = merge_schemas(reports)
    errors, warnings = [*agreement.differences], [*agreement.remarks]
    common = decode_agreed_schema(agreement.common) if agreement.common else None
    for index, (name, data) in enumerate(datasets.items()):
        if common is not None and index not in agreement.refused:
            try:
                converted = convert_to_schema(data, common, UnitCheck())
                warnings += (f"{name}: {note}" for note in (*converted.notes, left_out_note(converted.data)) if note)
            except DataError as error:
                errors.append(f"{name}: {error}")
    refused = {reports[index][0] for index in agreement.refused}  # conversion has checked the others
    errors += (f"{name}: {text}" for name, text in compare_scales(datasets) if name in refused)
    return tuple(errors), tuple(warnings)


def compare_scales(datasets: Mapping[str, Data]) -> Iterator[tuple[str, str]]:
    """Describe each table's columns whose unit or codes differ from the first table's, even if other columns differ."""
    tables = [(name, data) for name, data in datasets.items() if local_scales(data)]
    for name, data in tables[1:]:
        if findings := [*check_scales(data, decode_table_preprocessing(tables[0][1].preparation), UnitCheck())]:
            yield name, "\n".join(describe_findings(findings))
