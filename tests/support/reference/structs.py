"""Formats msgspec structs and their docstrings as Markdown, for the pages about events and wire messages."""

import inspect
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial

from msgspec import inspect as types

from tests.support.reference.formatting import bullets, paragraph

# "See `module`." or "(see `module`)", which is only useful to a reader of the source code.
_SOURCE_REFERENCE = re.compile(r" See `([\w.]+)`\.| \(see `([\w.]+)`\)")
_REASON_CODES_LINK = "[Reason codes](reason_codes.md)"


def link(struct: type) -> str:
    """Return a Markdown link to a struct's section on the same page."""
    return f"[`{struct.__name__}`](#{struct.__name__.lower()})"


def parse_docstring(struct: type) -> tuple[list[str], dict[str, str]]:
    """Return the paragraphs of a struct's docstring, and the description of each field in its Attributes section."""
    description, _, attributes = inspect.cleandoc(struct.__doc__ or "").partition("\nAttributes:\n")
    paragraphs = [" ".join(text.split()) for text in description.strip().split("\n\n")]
    entries = re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", attributes, re.MULTILINE)
    return paragraphs, {name: " ".join(text.split()) for name, text in entries}


def describe_struct(struct: type, on_page: Collection[type], *, note: str = "", skip: Collection[str] = ()) -> str:
    """Return the description of a struct and the list of its fields.

    Args:
        on_page: The structs that have a section on the same page. References to other names are removed.
        note: A paragraph to insert before the fields.
        skip: The names of the fields to omit.
    """
    paragraphs = [to_manual_text(text, on_page) for text in parse_docstring(struct)[0]]
    blocks = [*map(paragraph, [*paragraphs, note]), describe_fields(struct, on_page, skip=skip)]
    return "\n\n".join(filter(None, blocks))


def describe_fields(struct: type, on_page: Collection[type], *, skip: Collection[str] = ()) -> str:
    """Return a list with the name, type and meaning of each field of a struct.

    Raises:
        ValueError: The struct's docstring does not describe one of the fields.
    """
    descriptions = parse_docstring(struct)[1]
    items = []
    for field in _fields(struct):
        if field.name in skip:
            continue
        if field.name not in descriptions:
            raise ValueError(f"the docstring of {struct.__name__} does not describe the field {field.name!r}")
        meaning = to_manual_text(descriptions[field.name], on_page)
        items.append(f"`{field.encode_name}` ({describe_type(field.type)}): {meaning}")
    return bullets(items)


def describe_type(info: types.Type, format_struct: Callable[[type], str] = link) -> str:
    """Describe a type and its length limit in terms that apply to both JSON and MessagePack."""
    describe = partial(describe_type, format_struct=format_struct)
    match info:
        case types.NoneType():
            return "null"
        case types.BoolType():
            return "boolean"
        case types.IntType():
            return "integer"
        case types.FloatType():
            return "float"
        case types.StrType():
            return "string" + _format_length(info.min_length, info.max_length)
        case types.BytesType():
            return "binary" + _format_length(info.min_length, info.max_length)
        case types.LiteralType():
            return _join_alternatives(sorted(f"`{json.dumps(value)}`" for value in info.values))
        case types.UnionType():
            # Sorted, because `typing` caches equal unions regardless of the order of their members.
            return _join_alternatives(sorted(map(describe, info.types), key=lambda text: (text == "null", text)))
        case types.TupleType():
            return f"tuple of ({', '.join(map(describe, info.item_types))})"
        case types.VarTupleType():
            return f"array{_format_length(info.min_length, info.max_length)} of {describe(info.item_type)}"
        case types.DictType():
            length = _format_length(info.min_length, info.max_length)
            return f"map{length} from {describe(info.key_type)} to {describe(info.value_type)}"
        case types.StructType():
            return format_struct(info.cls)
    raise TypeError(f"cannot describe the type {info}")


def nested_structs(roots: Iterable[object]) -> set[type]:
    """Return all structs that occur in the given types at any depth, including the types that are structs."""
    return {struct for root in roots for struct in _walk(types.type_info(root))}


def _walk(info: types.Type) -> Iterator[type]:
    children: Iterable[types.Type] = ()
    match info:
        case types.StructType():
            yield info.cls
            children = [field.type for field in info.fields]
        case types.UnionType():
            children = info.types
        case types.TupleType():
            children = info.item_types
        case types.VarTupleType():
            children = [info.item_type]
        case types.DictType():
            children = [info.value_type]
    for child in children:
        yield from _walk(child)


def _fields(struct: type) -> tuple[types.Field, ...]:
    info = types.type_info(struct)
    assert isinstance(info, types.StructType)
    return info.fields


def _format_length(minimum: int | None, maximum: int | None) -> str:
    if maximum is None:
        return ""
    if minimum == maximum:
        return f"({maximum})"
    return f"({minimum}..{maximum})" if minimum else f"(≤{maximum})"


def _join_alternatives(texts: list[str]) -> str:
    return " or ".join(filter(None, (", ".join(texts[:-1]), texts[-1])))


def to_manual_text(text: str, on_page: Collection[type]) -> str:
    """Replace a docstring's references to the source code with links, or remove them if the manual has no target."""
    text = text.replace("A reason code from `p2pfl.reasons`", "A [reason code](reason_codes.md)")
    text = text.replace("`p2pfl.reasons`", _REASON_CODES_LINK)
    names = {struct.__name__ for struct in on_page}
    return _SOURCE_REFERENCE.sub(lambda match: match[0] if (match[1] or match[2]) in names else "", text)
