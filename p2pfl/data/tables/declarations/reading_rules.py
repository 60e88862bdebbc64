"""Defines the rules that a training table was read with, which also apply to the tables that its model is used on."""

from collections.abc import Iterable

import msgspec

from p2pfl.data.tables.declarations.column import KEEP_CODES, Cell, Column, DateOrder
from p2pfl.data.tables.declarations.specification import NumericColumn, TablePreprocessing, try_parse_float
from p2pfl.specs.matching import match_key
from p2pfl.types import Missing


class ReadingRules(msgspec.Struct, frozen=True, omit_defaults=True):
    """The fields of a `TableSchema` that decide what a cell means."""

    missing: Missing = "refuse"
    date_order: DateOrder = ""
    missing_codes: tuple[Cell, ...] = ()
    columns: tuple[Column, ...] = ()

    def for_model_file(self) -> "ReadingRules":
        """Return the rules without a site's own names, units and texts, which may include a rare value."""
        columns = (Column(name=each.name, missing_codes=_numbers(each.missing_codes)) for each in self.columns)
        with_codes = tuple(column for column in columns if column.missing_codes)
        return ReadingRules(self.missing, self.date_order, _numbers(self.missing_codes), with_codes)

    def without_kept_codes(self, table: TablePreprocessing) -> TablePreprocessing:
        """Return an encoding without the `gap_codes` of the columns whose numbers the user wants to keep."""
        kept = {match_key(each.name) for each in self.columns if KEEP_CODES in each.missing_codes}
        columns = list(table.columns)
        for index, column in enumerate(table.columns):
            is_kept = KEEP_CODES in self.missing_codes or match_key(column.name) in kept
            if is_kept and isinstance(column, NumericColumn):
                columns[index] = msgspec.structs.replace(column, gap_codes=())
        return msgspec.structs.replace(table, columns=tuple(columns))


def column_rules(columns: Iterable[Column]) -> tuple[Column, ...]:
    """Return the conversions of the input and target columns that have any."""
    rules = (
        Column(
            name=each.name, source=each.source, factor=each.factor, missing_codes=each.missing_codes, recode=each.recode
        )
        for each in columns
        if each.role in ("input", "target")
    )
    return tuple(rule for rule in rules if rule != Column(name=rule.name))


def _numbers(codes: Iterable[Cell]) -> tuple[Cell, ...]:
    return tuple(code for code in codes if code == KEEP_CODES or try_parse_float(str(code)) is not None)
