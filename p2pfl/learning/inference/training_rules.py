"""Completes the settings for reading a table with the rules that a model's training table was read with."""

from collections.abc import Callable, Iterator, Mapping
from math import hypot, log
from pathlib import Path
from typing import Any

import msgspec
import pandas as pd
from msgspec.structs import replace

from p2pfl.data.schema.schema import column_scales
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.declared_preprocessing import resolve_preparation
from p2pfl.data.tables.declarations.reading_rules import ReadingRules
from p2pfl.data.tables.declarations.schema_file import column_options, decode_table_schema, with_file_options
from p2pfl.data.tables.declarations.specification import TablePreprocessing, decode_table_preprocessing
from p2pfl.data.tables.interpreting.reading import read_file, value_key
from p2pfl.data.tables.interpreting.times import date_orders
from p2pfl.data.tables.parsing.decoding import TableText
from p2pfl.errors import DataError, ModelError
from p2pfl.printable import printable, shell_join, shell_quote
from p2pfl.recipe.read_options import ReadOptions, read_arguments, read_options
from p2pfl.specs.matching import find_name
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.storage.models.training_records import TrainingRecord
from p2pfl.types import Missing

_SIMILAR_SIZE = log(1.25)
_MIN_ROWS_FOR_UNIT = 20  # fewer values do not show their unit


def with_training_rules(
    settings: Mapping[str, Any],
    source: Path | TableText,
    model: Path,
    metadata: ModelMetadata,
    warn: Callable[[str], None],
) -> dict[str, Any]:
    """Return the settings for reading `source`. The user's `settings` take precedence over the model's rules."""
    rules, options = _load_rules(model, metadata, warn), read_options(settings)
    preparation = dict(resolve_preparation(options.get("preparation")) or {})
    completed = dict(settings)
    if (missing := preparation.get("missing", rules.missing)) in ("drop", "category"):
        completed.setdefault("missing", missing)  # empty numbers are filled by default
    if rules == ReadingRules(rules.missing):
        return completed
    table = decode_table_preprocessing(metadata.preparation)
    schema = with_file_options(decode_table_schema(preparation), options)
    frame = read_file(source, schema, table, metadata.reading_version).frame
    if rules.date_order and not schema.date_order:
        orders = [date_orders(frame[name]) for name in frame.columns]
        if all(rules.date_order in each for each in orders if each):
            preparation["date_order"] = rules.date_order
            if any(len(each) > 1 for each in orders):
                warn(
                    f"dates are read in the order {rules.date_order}, as in training. To change that, set date_order "
                    "in a --preparation file."
                )
        else:
            warn(f"the dates do not seem to have the training data's order, {rules.date_order}, so it is not applied")
    if "preparation" not in options:
        codes = () if schema.missing_codes else rules.missing_codes
        rules = replace(rules, missing_codes=codes)
        rules = replace(rules, columns=tuple(_applicable_columns(rules, frame, table, options, warn)))
        preparation |= msgspec.to_builtins({"missing_codes": codes, "columns": rules.columns})
        if flags := _format_flags(rules):
            warn(f"read as in training, with {flags}. To read it differently, describe it in a --preparation file.")
    return completed | {"preparation": preparation or None}


def _load_rules(model: Path, metadata: ModelMetadata, warn: Callable[[str], None]) -> ReadingRules:
    """Return the rules in this machine's training record, or else those in the model file."""
    record, recorded = TrainingRecord(warn), []
    if model.is_file():
        record.include_model(model, metadata)
        with record.guarded():
            recorded = [split.reading for split in record.splits(own=True) if split.reading is not None]
    try:
        known = msgspec.convert(recorded, list[ReadingRules])
        saved = msgspec.convert(metadata.reading or {}, ReadingRules).for_model_file()
    except msgspec.ValidationError as error:
        raise ModelError(f"{model} has invalid reading rules ({error}). Use a file written by p2pfl.") from error
    # A table without empty cells needs no rule for them.
    missing: Missing = next((rules.missing for rules in known if rules.missing != "refuse"), "refuse")
    known = [replace(rules, missing=missing) if rules.missing == "refuse" else rules for rules in known]
    if any(rules != known[0] for rules in known):
        warn("the model's training tables were read with different options. Pass those that apply to this table.")
        return saved
    return known[0] if known else saved


def _applicable_columns(
    rules: ReadingRules,
    frame: pd.DataFrame,
    table: TablePreprocessing,
    options: ReadOptions,
    warn: Callable[[str], None],
) -> Iterator[Column]:
    """Yield the conversions of the file's columns, except those that a flag replaces or that were already made."""
    flags = [*column_options(options, lambda: [*frame.columns, *table.names])]
    for column in rules.columns:
        header = find_name(column.file_name, frame.columns) or find_name(column.name, frame.columns)
        if header is None:
            continue
        rule = replace(column, source=header)
        cells = frame[header].dropna()
        gaps = {value_key(str(code)) for code in (*rules.missing_codes, *rule.missing_codes)}
        values = [value for value in map(value_key, map(str, cells)) if value not in gaps]
        given = {flag.flag for flag in flags if find_name(flag.column, (header, rule.name))}
        if "--rename" in given:
            rule = replace(rule, name=header)
        if "--missing-code" in given:
            rule = replace(rule, missing_codes=())
        if "--factor" in given:
            rule = replace(rule, factor=1.0)
        elif _has_model_unit(rule, values, table):
            warn(f"column {header!r} already fits the model's unit. If it needs converting, add --factor.")
            rule = replace(rule, factor=1.0)
        if "--recode" in given:
            rule = replace(rule, recode={})
        elif _is_recoded(rule, values):
            warn(f"column {header!r} already has the model's codes. If it needs converting, add --recode.")
            rule = replace(rule, recode={})
        yield rule


def _has_model_unit(rule: Column, values: list[str | float], table: TablePreprocessing) -> bool:
    """Return whether values fit the model better without their factor, or raise `DataError` if that is unclear."""
    scales, numbers = column_scales(table), [value for value in values if isinstance(value, float)]
    name = find_name(rule.name, scales)
    if name is None or not numbers or rule.factor == 1:
        return False
    size = float((pd.Series(numbers) ** 2).mean() ** 0.5)
    ratio = size / hypot(*scales[name])
    if not ratio or abs(log(ratio * abs(rule.factor))) <= max(abs(log(ratio)), _SIMILAR_SIZE):
        return False
    if len(numbers) < _MIN_ROWS_FOR_UNIT or abs(log(ratio)) > _SIMILAR_SIZE:
        raise DataError(
            f"column {rule.source!r} was multiplied by {rule.factor:g} for training, but these values may already "
            f"have the model's unit. Add --factor {shell_quote(f'{rule.name}={rule.factor}')} to convert them, or "
            f"--factor {shell_quote(f'{rule.name}=1')} to keep them."
        )
    return True


def _is_recoded(rule: Column, values: list[str | float]) -> bool:
    """Return whether a recoding that must not be repeated, such as 1 to 0 and 2 to 1, has evidently been made."""
    old = {value_key(text) for text in rule.recode}
    new = {value_key(str(cell)) for cell in rule.recode.values()}
    return bool(old & new) and (old - new).isdisjoint(values) and not (new - old).isdisjoint(values)


def _format_flags(rules: ReadingRules) -> str:
    codes = [f"{each.name}={code}" for each in rules.columns for code in each.missing_codes]
    options = {
        "rename": {each.source: each.name for each in rules.columns if not find_name(each.source, [each.name])},
        "recode": {each.name: each.recode for each in rules.columns},
        "factor": {each.name: each.factor for each in rules.columns if each.factor != 1},
        "missing_code": [*rules.missing_codes, *codes],
    }
    return printable(shell_join(read_arguments(options)))
