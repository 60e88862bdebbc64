"""Compares datasets on one machine, as peers with these datasets would before training."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from p2pfl.data.examples import Data
from p2pfl.data.schema.convert import convert_to_schema, left_out_note
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema, local_scales
from p2pfl.data.schema.scale_check import ScaleFinding, check_scales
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
                converted = convert_to_schema(data, common)
                warnings += (f"{name}: {note}" for note in (*converted.notes, left_out_note(converted.data)) if note)
            except DataError as error:
                errors.append(f"{name}: {error}")
    refused = {reports[index][0] for index in agreement.refused}
    for name, finding in compare_scales(datasets):
        if name in refused:  # conversion has checked the others
            (errors if finding.is_error else warnings).append(f"{name}: {finding.text}")
    return tuple(errors), tuple(warnings)


def compare_scales(datasets: Mapping[str, Data]) -> Iterator[tuple[str, ScaleFinding]]:
    """Yield each table's columns whose unit or codes differ from the first table's, even if other columns differ."""
    tables = [(name, data) for name, data in datasets.items() if local_scales(data)]
    for name, data in tables[1:]:
        for finding in check_scales(data, decode_table_preprocessing(tables[0][1].preparation)):
            yield name, finding
