"""Defines the schema of a table file: how a site's columns are read, named and used.

Users write it as the TOML file of `--preparation`, or with flags. docs/reference/data_formats.md has the format.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from p2pfl.data.tables.declarations.column import KEEP_CODES, Cell, Column, DateOrder, Role, SplitRole
from p2pfl.data.tables.declarations.specification import TablePreprocessing, decode_table_preprocessing
from p2pfl.errors import DataError
from p2pfl.printable import printable
from p2pfl.recipe.read_options import ReadOptions, option_entries
from p2pfl.specs import did_you_mean_suffix, split_names
from p2pfl.specs.matching import find_name, match_key
from p2pfl.types import Missing

NO_GROUP = "none"  # the value of --group that turns off the detection of a group column
NO_TIME = "none"  # the same for --time
KEEP_INPUT = ":keep"  # after the column of --group or --time, which then remains an input

_TIME_OPTION = re.compile(r"[:,](from|order)=([^,]*)")
_PAIR = re.compile(r"(.*[^<>])=(.*)", re.DOTALL)  # <= and >= are part of a value
_FORMS = {"rename": "OLD=NEW", "recode": "COLUMN:OLD=NEW", "factor": "COLUMN=NUMBER, such as weight=0.4536"}


class TableSchema(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="kind", tag="table"):
    """The description of a table file. It extends the format of `TablePreprocessing`.

    Attributes:
        header_row: The row number of the header, 0 if there is none, or None to detect it.
        missing_codes: The values that stand for an empty cell in all columns.
        other_columns: The role of the columns that are not listed.
        detect_group: Whether the rows of repeated subjects are kept together.
        detect_time: Whether rows in the order of a time column are split by it.
        test_from: The first time that belongs to the test set, or "" for the latest fifth of the rows.
        date_order: The order of day, month and year in the time column, or "" to detect it.
    """

    target: str = ""
    task: Literal["classification", "regression"] | None = None
    labels: tuple[str, ...] = ()
    target_mean: float = 0.0
    target_std: float = 1.0
    sheet: str | int = ""
    header_row: Annotated[int, msgspec.Meta(ge=0)] | None = None
    missing: Missing = "refuse"
    missing_codes: tuple[Cell, ...] = ()
    other_columns: Literal["input", "ignored"] = "input"
    detect_group: bool = True
    detect_time: bool = True
    test_from: Cell = ""
    date_order: DateOrder = ""
    columns: tuple[Column, ...] = ()

    def names(self, role: Role) -> tuple[str, ...]:
        """Return the names of the columns that have a role."""
        return tuple(column.name for column in self.columns if column.role == role)

    def split_column(self, role: SplitRole) -> str:
        """Return the name of the column by whose groups or times the rows are split, or "" if there is none."""
        kept = [column.name for column in self.columns if column.split == role]
        return next(iter([*kept, *self.names(role)]), "")

    def with_split(self, role: SplitRole, name: str) -> "TableSchema":
        """Return the schema in which the rows are split by the column `name`. All columns keep their roles."""
        columns = []
        for column in self.columns:
            if column.name == name:
                columns.append(replace(column, split=role))
            else:
                columns.append(replace(column, split=None) if column.split == role else column)
        return replace(self, columns=tuple(columns))

    def with_role(self, old: Role, new: Role) -> "TableSchema":
        """Return the schema in which the columns with one role have another."""
        columns = (replace(column, role=new) if column.role == old else column for column in self.columns)
        return replace(self, columns=tuple(columns))

    @property
    def is_complete(self) -> bool:
        """Whether the encoding of the target and of every listed input column is declared."""
        inputs = [column for column in self.columns if column.role == "input"]
        has_target = self.labels or self.task or any(c.is_declared for c in self.columns if c.role == "target")
        return bool(has_target and inputs) and all(column.is_declared or column.range for column in inputs)

    def encoding(self) -> TablePreprocessing | None:
        """Return the declared scales, categories and classes, or None if they are to be fitted to the rows.

        Raises:
            DataError: If only some of them are declared.
        """
        inputs = [column for column in self.columns if column.role == "input"]
        target = next((column for column in self.columns if column.role == "target"), Column(name=self.target))
        if not (self.labels or any(column.is_declared for column in (*inputs, target))):
            return None
        undeclared = [column.name for column in inputs if not (column.is_declared or column.range)]
        if not self.is_complete:
            if undeclared:
                problem = f"column {undeclared[0]!r} has no mean and std or categories"
            elif inputs:
                problem = "the target has no labels or range"
            else:
                problem = "no input is listed"
            raise DataError(
                f"invalid table preprocessing settings: {problem}. Declare the labels and the range (low and high), "
                "the mean and std, or the categories of every input column, or none of them."
            )

        labels = target.categories or self.labels
        target = target.scaled()
        settings = msgspec.to_builtins(replace(self, columns=tuple(column.scaled() for column in inputs)))
        if target.mean is not None and self.task != "classification":
            settings |= {"task": "regression", "labels": (), "target_mean": target.mean, "target_std": target.std}
        elif labels:
            settings |= {"task": self.task or "classification", "labels": labels}
        return decode_table_preprocessing(settings)


class ColumnOption(NamedTuple):
    """A flag that changes fields of the column that it names."""

    flag: str
    column: str
    changes: Mapping[str, Any]


def decode_table_schema(settings: Mapping[str, Any]) -> TableSchema:
    """Validate the content of a preparation file, or raise `DataError` with the key that is wrong."""
    try:
        schema = msgspec.convert(settings, TableSchema)
    except msgspec.ValidationError as error:
        raise DataError(f"invalid table preprocessing settings ({error}). Correct that entry.") from error
    for role in ("target", "group", "time"):
        names = {*schema.names(role), *([schema.target] if role == "target" and schema.target else [])}
        if len(names) > 1:
            raise DataError(f"the preprocessing settings have several {role} columns, {sorted(names)}. Keep one.")
    target = schema.target or next(iter(schema.names("target")), "")
    columns = (replace(column, role="target") if column.name == target else column for column in schema.columns)
    schema = replace(schema, target=target, columns=tuple(columns))
    is_declared = schema.is_complete and schema.encoding() is not None
    for entry, kind in ((settings, TableSchema), *((column, Column) for column in settings.get("columns", ()))):
        for key in entry.keys() - {"kind", *kind.__struct_fields__}:
            suggestion = did_you_mean_suffix(key, kind.__struct_fields__)
            if not is_declared:  # the preprocessing of a saved model has further keys, such as `is_date`
                raise DataError(
                    f"the preprocessing settings have the unknown key {key!r}{suggestion or '. Remove it.'}"
                )
    return schema


def with_file_options(schema: TableSchema, options: ReadOptions) -> TableSchema:
    """Return the schema with the options that concern the entire file, which take precedence."""
    changes: dict[str, Any] = {name: options.get(name) for name in ("task", "missing", "sheet", "header_row")}
    time_options = dict(_TIME_OPTION.findall(options.get("time", "")))
    if time_options.get("order", "dmy") not in ("dmy", "mdy"):
        raise DataError(f"--time {options['time']!r} has an unknown order. Use order=dmy or order=mdy.")
    changes |= {"test_from": time_options.get("from"), "date_order": time_options.get("order")}
    entries = option_entries(options.get("missing_code", ()))
    codes = [code for entry in entries if "=" not in entry for code in _split_codes(entry)]
    return replace(
        schema,
        **{name: value for name, value in changes.items() if value is not None},
        missing_codes=(*schema.missing_codes, *codes),
        detect_group=schema.detect_group and options.get("group") != NO_GROUP,
        detect_time=schema.detect_time and options.get("time") != NO_TIME,
    )


def column_options(options: ReadOptions, column_names: Callable[[], list[str]] = list) -> Iterator[ColumnOption]:
    """Parse the options that name a column. Renames come first, so that the others may use either name.

    Args:
        column_names: A function that lists the columns. It is called if a name may contain a separator.
    """
    renames = [pair for entry in option_entries(options.get("rename", ())) for pair in _pairs("rename", entry, entry)]
    yield from (ColumnOption("--rename", old, {"name": new}) for old, new in renames)

    def split_column(entry: str, separator: str) -> tuple[str, str]:
        """Split an entry at the first separator that follows the name of a column, or else at the first of all."""
        ends = [match.start() for match in re.finditer(separator, entry)] or [len(entry)]
        names = [*column_names(), *(new for _, new in renames)] if len(ends) > 1 else []
        end = next((end for end in ends if find_name(entry[:end], names)), ends[0])
        return entry[:end], entry[end + 1 :]

    for entry in option_entries(options.get("recode", ())):
        name, pairs = split_column(entry, ":")
        yield ColumnOption("--recode", name, {"recode": dict(_pairs("recode", entry, pairs))})
    for entry in option_entries(options.get("factor", ())):
        for name, text in _pairs("factor", entry, entry):
            try:
                factor = Column(name=name, factor=float(text)).factor
            except ValueError as error:
                raise _malformed_error("factor", entry) from error
            changes = {"factor": factor, "confirmed": True} if factor == 1 else {"factor": factor}
            yield ColumnOption("--factor", name, changes)
    for entry in option_entries(options.get("missing_code", ())):
        if "=" in entry:
            name, codes = split_column(entry, "=")
            yield ColumnOption("--missing-code", name, {"missing_codes": _split_codes(codes)})

    # The remaining options give a column its role.
    time = _TIME_OPTION.sub("", options.get("time", ""))
    if time not in ("", NO_TIME):
        yield _split_option("time", time)
    if options.get("group", NO_GROUP) != NO_GROUP:
        yield _split_option("group", options["group"])
    if target := options.get("target"):
        yield ColumnOption("--target", target, {"role": "target"})


def _split_option(role: SplitRole, value: str) -> ColumnOption:
    field = "split" if value.endswith(KEEP_INPUT) else "role"
    return ColumnOption(f"--{role}", value.removesuffix(KEEP_INPUT), {field: role})


def with_column_option(schema: TableSchema, option: ColumnOption) -> TableSchema:
    """Return the schema with one column changed. The column is added if the schema does not list it."""
    by_name = {column.file_name: column for column in schema.columns}
    if option.flag != "--rename":
        by_name |= {column.name: column for column in schema.columns}
    old = by_name.get(find_name(option.column, by_name) or "", Column(name=option.column))

    # Recodings and missing-value codes add to those that the column already has.
    changes = dict(option.changes)
    changes["source"] = old.file_name if "name" in changes else old.source
    changes["recode"] = {**old.recode, **changes.get("recode", {})}
    changes["missing_codes"] = (*old.missing_codes, *changes.get("missing_codes", ()))
    new = replace(old, **changes)
    role = changes.get("role")
    if role != old.role and "target" in (role, old.role) and {role, old.role} & {"group", "time"}:
        raise DataError(f"the target column {old.name!r} cannot also be the group or time. Choose another column.")

    columns = []
    for column in schema.columns:
        if column is old:
            columns.append(new)
        elif column.role == role:  # the changed column takes over this role
            columns.append(replace(column, role="ignored"))
        elif column.split and column.split in (role, changes.get("split")):
            columns.append(replace(column, split=None))
        else:
            columns.append(column)
    if new not in columns:
        columns.append(new)
    target = new.name if new.role == "target" else schema.target
    return replace(schema, target=target, columns=tuple(columns))


def cell_replacements(schema: TableSchema) -> Callable[[str], Mapping[str, str]] | None:
    """Return the `replacements` argument of `read_table` for recoded values and missing-value codes, if any."""
    common = _emptied(schema.missing_codes)
    by_column = {
        match_key(column.file_name): {
            **_emptied(column.missing_codes),
            **{old: str(new) for old, new in column.recode.items()},
        }
        for column in schema.columns
        if column.recode or column.missing_codes
    }
    return (lambda name: common | by_column.get(match_key(name), {})) if common or by_column else None


def _emptied(codes: tuple[Cell, ...]) -> dict[str, str]:
    return {str(code): "" for code in codes if code != KEEP_CODES}


def schema_to_toml(schema: TableSchema, comments: Mapping[str, str]) -> str:
    """Format a schema as a TOML file, with a comment above each column that `comments` has one for."""
    import tomlkit

    settings = msgspec.to_builtins(schema)
    entries = settings.pop("columns", ())
    sections = [tomlkit.dumps(settings)]
    for column, entry in zip(schema.columns, entries, strict=True):
        section = tomlkit.dumps({"columns": [{**entry, "role": column.role}]})
        if comments.get(column.name):
            section = f"# {printable(comments[column.name])}\n{section}"
        sections.append(section)
    return "\n".join(sections)


def _pairs(option: str, entry: str, text: str) -> list[tuple[str, str]]:
    """Parse OLD=NEW, or several such pairs that are separated by commas."""
    pieces = split_names(text)
    matches = [_PAIR.fullmatch(piece) for piece in (pieces if all(map(_PAIR.fullmatch, pieces)) else [text])]
    pairs = [(match[1].strip(), match[2].strip()) for match in matches if match and (match[2] or option == "recode")]
    if not pairs or len(pairs) < len(matches):
        raise _malformed_error(option, entry)
    return pairs


def _split_codes(text: str) -> tuple[str, ...]:
    has_decimal_comma = re.fullmatch(r"-?\d+,0+", text.strip())
    return (text.strip(),) if has_decimal_comma else tuple(dict.fromkeys((*split_names(text), text.strip())))


def _malformed_error(option: str, entry: str) -> DataError:
    return DataError(f"--{option} {entry!r} is malformed. Use the form {_FORMS[option]}.")
