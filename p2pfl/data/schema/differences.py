"""Describes all differences between two datasets' schemas, each with the options that resolve it."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from p2pfl.data.schema.agreement import (
    classes_are_compatible,
    classes_option,
    format_options,
    recode_options,
    suggest_recoding,
)
from p2pfl.data.schema.code_check import contrast_codes, reported_codes
from p2pfl.data.schema.schema import CodeSummary, InputColumnSchema, PeerSchema
from p2pfl.data.schema.spelling import pair_names, similarity
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.specification import MISSING
from p2pfl.printable import format_names, printable, shell_join, shell_quote
from p2pfl.specs.matching import match_key

_KINDS = {"table": "tabular data", "text": "text data", "image": "images or arrays", "array": "images or arrays"}


class Difference(NamedTuple):
    """One difference between a peer's data and the reference data.

    Attributes:
        own: What the peer has, to follow its name in a sentence.
        other: What the reference has, in the same form.
        fix: How the peer can adapt to the reference, as complete sentences.
        is_error: Whether the two cannot train together. Otherwise, the difference is only suspicious.
    """

    own: str
    other: str
    fix: str
    is_error: bool = True

    def describe(self, other_name: str) -> str:
        """Return a text that follows the peer's name, given the name of the reference."""
        return printable(f" {self.own}, but {other_name} {self.other}. {self.fix}")


def join_reasons(reasons: Iterable[str]) -> str:
    """Join texts that each follow the same peer's name, with one line for each."""
    return "\nIt also".join(reasons)


def find_differences(
    own: PeerSchema, other: PeerSchema, name: str, all_classes: Sequence[str] = ()
) -> Iterator[Difference]:
    """Yield every difference between the schema of the peer `name` and a reference with the same spelling of names.

    Args:
        all_classes: The classes of all members that are waiting for a run. Empty if the run has fixed its classes.
    """
    if _KINDS[own.kind] != _KINDS[other.kind]:
        fix = "All members must use the same type of data."
        yield Difference(f"has {_KINDS[own.kind]}", f"has {_KINDS[other.kind]}", fix)
        return

    # Only texts have a `form`.
    if own.form and other.form and own.form.predicts != other.form.predicts:
        fix = "Use the same predict option on all peers, for example --data notes/:predict=words."
        yield Difference(f"predicts the {own.form.predicts} of a text", f"predicts the {other.form.predicts}", fix)
        return
    if own.form and other.form and own.form.fingerprint != other.form.fingerprint:
        words = [form.vocabulary or f"from a file (hash {form.fingerprint[:6]})" for form in (own.form, other.form)]
        fix = (
            "Use the same vocabulary file on all peers (for example, --data notes/:vocabulary=words.txt), or the "
            "built-in vocabulary on all peers."
        )
        yield Difference(f"uses the vocabulary {words[0]}", f"uses the vocabulary {words[1]}", fix)

    if own.target != other.target:
        fix = (
            f"If they are the same column, start {name} with {format_options('--rename', {own.target: other.target})}."
        )
        if any(column.name == other.target for column in own.columns):
            fix = f"Start {name} with --target {shell_quote(other.target)}."
        yield Difference(f"predicts the column {own.target!r}", f"predicts {other.target!r}", fix)
    if own.task != other.task:
        yield Difference(f"runs {own.task}", f"runs {other.task}", f"Start {name} with --task {other.task}.")
    elif own.classes and other.classes:
        yield from class_differences(own, other.classes, name, all_classes)

    # A table with very `many` columns reports only a digest of them.
    if not own.many and not other.many:
        yield from _column_differences(own, other, name)
    elif own.columns != other.columns:
        fix = "Tables with this many columns must have identical columns in the same order on all peers."
        yield Difference(f"has {describe_width(own)}", f"has {describe_width(other)}", fix)
    for column, unit in own.units.items():
        other_unit = other.units.get(column, unit)
        if match_key(other_unit) != match_key(unit):
            fix = f"In the --preparation file of {name}, give the column a factor that converts it, and the same unit."
            yield Difference(f"declares the unit {unit!r} for column {column!r}", f"declares {other_unit!r}", fix)


def describe_width(schema: PeerSchema) -> str:
    """Return the number and digest of the columns of a very wide table, or a phrase that fits all other tables."""
    return schema.columns[0].name if schema.many and schema.columns else "fewer columns"


def class_differences(
    own: PeerSchema, classes: Sequence[str], name: str, all_classes: Sequence[str] = ()
) -> Iterator[Difference]:
    """Yield an error if a peer's classes are incompatible with `classes`, or seem to have other names."""
    target = Column(name=own.target, role="target", categories=own.classes)
    pairs = suggest_recoding(target, Column(name=own.target, role="target", categories=tuple(classes)))
    if pairs or not classes_are_compatible(own.classes, classes):
        option = classes_option([own.classes, classes, all_classes])
        confirmation = f"If the classes differ, start {name if all_classes else 'all peers'} with {option}."
        descriptions = (f"has the classes {format_names(labels)}" for labels in (own.classes, classes))
        fix = f"{recode_advice(own.target, pairs, name)} {confirmation}".lstrip()
        yield Difference(next(descriptions), next(descriptions), fix)


def recode_advice(column: str, pairs: Mapping[str, str], name: str) -> str:
    """Return a sentence on how the peer `name` can replace values, or "" if there are none to replace.

    Args:
        column: The column that has the values, or "" for the classes of data that is not a table.
        pairs: The result of `suggest_recoding` or `pair_values`.
    """
    if not pairs:
        return ""
    if not column:
        renamings = format_names([f"{old} to {new}" for old, new in pairs.items()])
        return f"If they mean the same, rename the classes of {name}: {renamings}."
    return f"If they mean the same, start {name} with {recode_options(column, pairs)}."


def _column_differences(own: PeerSchema, other: PeerSchema, name: str) -> Iterator[Difference]:
    """Yield the differences in the names and values of the columns, with fixes for the member `name`."""
    columns = {column.name: column for column in own.columns}
    other_columns = {column.name: column for column in other.columns}
    extra = _without(columns, {*other_columns, other.target})
    lacking = _without(other_columns, {*columns, own.target})

    # A column may be absent from the inputs only because that member groups its rows by it.
    groups = {match_key(own.group), match_key(other.group)}
    if grouped := [column for column in (*extra, *lacking) if match_key(column) in groups]:
        fix = "The column of --group is not an input. Start all members with the same --group, or with --group none."
        yield Difference(_describe_group(own), _describe_group(other), fix, is_error=bool(extra and lacking))
        extra, lacking = _without(extra, grouped), _without(lacking, grouped)

    # If each side has columns that the other lacks, they may be the same columns under other names.
    renamings: dict[str, str] = {}
    if extra and lacking:
        renamings = _guess_renamings([columns[old] for old in extra], [other_columns[new] for new in lacking])
        yield _renaming_difference(extra, lacking, renamings, name)

    for column in own.columns:
        counterpart = other_columns.get(renamings.get(column.name, column.name))
        if not counterpart:
            continue
        found = [*_value_differences(column, counterpart, name)]
        yield from found
        if not found and "is_code" in (*column.traits, *counterpart.traits):
            yield from _code_differences(column.name, reported_codes(own, column), reported_codes(other, counterpart))


def _guess_renamings(extra: Sequence[InputColumnSchema], lacking: Sequence[InputColumnSchema]) -> dict[str, str]:
    """Map the name of each extra column to the lacking column that it probably is, if there is one."""
    own = {column.name: column for column in extra}
    other = {column.name: column for column in lacking}
    pairs = pair_names([*own], [*other], 0.5, lambda old, new: _column_similarity(own[old], other[new]))
    for is_numeric in (True, False):  # a column that is the only remaining one of its type on both sides
        old = [name for name in _without(own, pairs) if (own[name].categories is None) == is_numeric]
        new = [name for name in _without(other, pairs.values()) if (other[name].categories is None) == is_numeric]
        if len(old) == len(new) == 1:
            pairs[old[0]] = new[0]
    return pairs


def _renaming_difference(extra: Sequence[str], lacking: Sequence[str], pairs: dict[str, str], name: str) -> Difference:
    """Describe that the member `name` has some columns instead of others, with the options that resolve it."""
    ignored = [shell_join(("--ignore", column)) for column in extra]
    unpaired = [option for column, option in zip(extra, ignored, strict=True) if column not in pairs]
    options = " ".join([format_options("--rename", pairs), *unpaired]) if pairs else "--rename OLD=NEW"
    noun = "columns" if len(extra) > 1 else "column"
    return Difference(
        f"has the {noun} {', '.join(map(repr, extra))}",
        f"has {', '.join(map(repr, lacking))} instead",
        f"If only the names differ, start {name} with {options}. Otherwise, start it with {' '.join(ignored)}.",
    )


def _describe_group(schema: PeerSchema) -> str:
    return f"groups its rows by {schema.group!r}" if schema.group else "does not group its rows"


def _code_differences(column: str, own: CodeSummary, other: CodeSummary) -> Iterator[Difference]:
    if contrast := contrast_codes(own, other):
        fix = "The model treats them as unrelated. If they mean the same, export them in one spelling and code system."
        yield Difference(f"has {contrast[0]} in column {column!r}", f"has {contrast[1]}", fix, is_error=False)


def _column_similarity(own: InputColumnSchema, other: InputColumnSchema) -> float:
    """Rate two columns by their names, their types and their common categories."""
    shared = {*map(match_key, own.categories or ())} & {*map(match_key, other.categories or ())} - {MISSING}
    have_same_type = (own.categories is None) == (other.categories is None)
    score = similarity(own.name, other.name)
    if not have_same_type:
        return score - 0.3
    if shared:
        return score + 0.3
    return score


def _describe_values(column: InputColumnSchema) -> str:
    """Return what a column contains, for a message. Text is described with its categories."""
    if column.categories is None:
        return column.contents
    return f"text ({format_names(column.categories) or 'rare values'})"


def _value_differences(own: InputColumnSchema, other: InputColumnSchema, name: str) -> Iterator[Difference]:
    """Yield at most one difference in a column's type, categories or constancy, with a fix for the member `name`."""
    ignore = f"--ignore {shell_quote(own.name)}"
    own_values = _describe_values(own)
    other_values = _describe_values(other)
    is_error = own.contents != other.contents
    if is_error:
        recode = format_options("--recode", {f"{own.name}:OLD": "NEW"})
        fix = f"Start {name} with {recode} for each value, or exclude the column with {ignore}."
    elif own.categories and other.categories and own.categories != other.categories:
        fix = recode_advice(own.name, suggest_recoding(own.to_column(), other.to_column()), name)
    elif own.constant != other.constant:
        own_values = "a single value" if own.constant else "varying values"
        other_values = "a single value" if other.constant else "varying values"
        fix = f"If the single value stands for 'not measured', start that peer with {ignore}."
    else:
        return
    if fix:
        yield Difference(f"has {own_values} in column {own.name!r}", f"has {other_values}", fix, is_error)


def _without(names: Iterable[str], excluded: Iterable[str]) -> list[str]:
    known = set(excluded)
    return [name for name in names if name not in known]
