"""Generates the reference of the Python API from the lists in `public_api`: an index, and one page per topic."""

import ast
import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from functools import partial, reduce
from pkgutil import resolve_name
from typing import Any

import p2pfl
from p2pfl import errors
from tests.support.reference import signatures
from tests.support.reference.docstrings import Docstring
from tests.support.reference.formatting import anchor, bullets, escape, fence, page, paragraph, table
from tests.support.reference.public_api import (
    CONSTANTS,
    DESCRIPTIONS,
    ERRORS,
    INTERNAL_FIELDS,
    MEMBERS,
    MODULES,
    RESULT_TYPES,
    TOPICS,
)
from tests.support.reference.signatures import Function

_PROPERTY_DECORATORS = {"property", "cached_property"}


@dataclass(frozen=True)
class _Entry:
    """A documented object.

    Attributes:
        name: The path relative to the module that the page describes.
        path: The public path, such as `p2pfl.plots.save`. Empty for a class that is not exported.
    """

    value: Any
    name: str
    path: str = ""

    @property
    def heading(self) -> str:
        # The prefix gives different anchors to a class and a function whose names differ only in case.
        return f"class `{self.name}`" if inspect.isclass(self.value) else f"`{self.name}`"


@dataclass(frozen=True)
class _Member:
    """The definition of a method or property, and the module that contains it."""

    node: Function
    module: str

    @property
    def is_property(self) -> bool:
        return bool(signatures.decorator_names(self.node) & _PROPERTY_DECORATORS)


def render_index() -> str:
    topics = [(f"[{topic.title}](python_api/{name}.md)", _links(name)) for name, topic in TOPICS.items()]
    modules = [(f"[`p2pfl.{name}`](python_api/{name}.md)", MODULES[name].introduction) for name in p2pfl._MODULES]
    for name in p2pfl._CALLBACK_MODULES:
        modules.append(
            (f"[`p2pfl.{name}`](../guides/trainers.md)", "The `GossipCallback` for that library's `Trainer`")
        )
    return page(
        "Python API",
        paragraph(
            "This reference describes the classes and functions that your programs can rely on. Any module, name, "
            "member or argument that the manual does not show is internal, and can change in any release."
        ),
        "## The top-level package",
        table(("Topic", "Names in `p2pfl`"), topics),
        "## Public import paths",
        "Apart from `p2pfl` itself, import only from these modules:",
        table(("Module", "Contents"), modules),
    )


def render_page(name: str) -> str:
    if name in MODULES:
        topic = MODULES[name]
        blocks = [f"{topic.introduction}."]
    else:
        topic = TOPICS[name]
        blocks = [paragraph(topic.introduction)]
    for entry in _entries(name):
        blocks += _describe(entry)
    if name == "errors":
        blocks += _error_types()
    return page(topic.title, *blocks)


def _entries(page_name: str) -> list[_Entry]:
    """Return the objects that a page describes, in order."""
    topic = (TOPICS | MODULES)[page_name]
    entries = []
    for path in topic.names.split():
        value = reduce(getattr, path.split("."), p2pfl)
        entries.append(_Entry(value, path.removeprefix(f"{page_name}."), f"p2pfl.{path}"))
    for path in topic.returned_types:
        cls = resolve_name(path)
        entries.append(_Entry(cls, cls.__name__))
    return entries


def _links(page_name: str) -> str:
    exported = [entry for entry in _entries(page_name) if entry.path]
    return ", ".join(f"[`{entry.name}`](python_api/{page_name}.md#{anchor(entry.heading)})" for entry in exported)


def _describe(entry: _Entry) -> Iterator[str]:
    yield f"## {entry.heading}"
    if inspect.isclass(entry.value):
        yield from _describe_class(entry)
    elif callable(entry.value):
        node = signatures.definition_of(entry.value)
        assert isinstance(node, Function)
        yield from _describe_function(entry.path, _Member(node, entry.value.__module__))
    else:
        yield paragraph(CONSTANTS[entry.name])


def _describe_function(label: str, function: _Member) -> Iterator[str]:
    node = function.node
    internal = INTERNAL_FIELDS.get(node.name, "").split()
    decorators = signatures.decorator_names(node)
    lines = [f"@{name}" for name in ("classmethod", "staticmethod", "contextmanager") if name in decorators]
    if isinstance(node, ast.AsyncFunctionDef):
        label = f"async {label}"
    parameters = _without(signatures.function_parameters(node, function.module), internal)
    lines.append(signatures.format_call(label, parameters, node.returns))
    docstring = Docstring.parse(ast.get_docstring(node))
    yield fence("py", "\n".join(lines))
    if node.name in DESCRIPTIONS:
        yield from (paragraph(docstring.summary), DESCRIPTIONS[node.name])
    else:
        yield from docstring.description()
    yield from docstring.details(omitted=internal)


def _describe_class(entry: _Entry) -> Iterator[str]:
    cls = entry.value
    internal = INTERNAL_FIELDS.get(cls.__name__, "").split()
    is_constructed = bool(entry.path) and cls.__name__ not in RESULT_TYPES.split()
    definitions = _definitions(cls)
    members = {name: definitions[name] for name in MEMBERS.get(cls.__name__, "").split()}
    constructor = definitions.get("__init__")
    docstring = Docstring.parse(ast.get_docstring(signatures.definition_of(cls)))

    if is_constructed:
        parameters = _without(_constructor_parameters(cls, constructor), internal)
        yield fence("py", signatures.format_call(f"class {entry.path}", parameters).removesuffix("()"))
    yield from docstring.description()
    if cls is p2pfl.Recipe:
        yield "Each of the [settings](../settings.md) is a keyword argument and an attribute."
    if is_constructed and constructor:
        constructor_docstring = Docstring.parse(ast.get_docstring(constructor.node))
        yield from constructor_docstring.description()[1:]  # its summary only repeats that of the class
        yield from constructor_docstring.details(omitted=internal)

    attributes = _attributes(cls, docstring, members)
    docstring.sections.pop("Attributes", None)
    items = [f"`{name}`: {text}" for name, text in attributes.items() if name not in internal]
    if items:
        yield from ("**Attributes**", bullets(items))
    yield from docstring.details(omitted=internal)

    for name, member in members.items():
        if not member.is_property:
            yield f"### `{cls.__name__}.{name}`"
            yield from _describe_function(f"{cls.__name__}.{name}", member)


def _constructor_parameters(cls: type, constructor: _Member | None) -> list[str]:
    if cls is p2pfl.Recipe:
        return ["**settings"]
    if constructor:
        return signatures.function_parameters(constructor.node, constructor.module)
    if is_dataclass(cls) or hasattr(cls, "__struct_fields__") or hasattr(cls, "_fields"):
        return signatures.field_parameters(signatures.definition_of(cls), cls.__module__)
    return []


def _attributes(cls: type, docstring: Docstring, members: Mapping[str, _Member]) -> dict[str, str]:
    """Return the description of each field and documented property of a class, by name."""
    attributes = docstring.entries("Attributes")
    if not attributes:
        for name, comment in signatures.field_comments(signatures.definition_of(cls), cls.__module__).items():
            attributes[name] = f"{escape(comment[0].upper() + comment[1:])}."
    for name, member in members.items():
        if member.is_property:
            attributes[name] = " ".join(Docstring.parse(ast.get_docstring(member.node)).description())
    return attributes


def _without(parameters: list[str], names: list[str]) -> list[str]:
    """Return the formatted parameters, except for those with the given names."""
    return [parameter for parameter in parameters if re.split("[: ]", parameter)[0] not in names]


def _definitions(cls: type) -> dict[str, _Member]:
    """Return the methods and properties that a class defines or inherits from p2pfl, by name."""
    members = {}
    for base in reversed(cls.__mro__):
        if not base.__module__.startswith("p2pfl."):
            continue
        for node in signatures.definition_of(base).body:
            if isinstance(node, Function) and "setter" not in signatures.decorator_names(node):
                members[node.name] = _Member(node, base.__module__)
    return members


def _error_types() -> list[str]:
    rows = []
    for name in ERRORS.split():
        error = getattr(errors, name)
        base = next(base for base in error.__bases__ if issubclass(base, errors.P2pflError))
        rows.append((f"`{name}`", f"`{base.__name__}`", Docstring.parse(error.__doc__).summary))
    return [
        "## Subclasses",
        "The following subclasses appear in tracebacks and in the **Raises** sections of this reference.",
        table(("Error", "Base class", "Meaning"), rows),
    ]


PAGES: Mapping[str, Callable[[], str]] = {
    "reference/python_api.md": render_index,
    **{f"reference/python_api/{name}.md": partial(render_page, name) for name in TOPICS | MODULES},
}
