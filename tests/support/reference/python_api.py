"""Generates the reference of the Python API: an index, and one page per topic or public module."""

import ast
import importlib
import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass
from functools import cache, partial
from types import ModuleType
from typing import Any

import p2pfl
from p2pfl import errors
from tests.support.reference import signatures
from tests.support.reference.docstrings import Docstring
from tests.support.reference.formatting import anchor, bullets, code_list, escape, fence, page, paragraph, table
from tests.support.reference.signatures import Function


@dataclass(frozen=True)
class _Topic:
    """A page for some of the names in `p2pfl.__all__`.

    Attributes:
        names: The public names, separated by spaces. An object needs only one of its names here.
        returned_types: The paths of classes that are not exported but that the public names return.
    """

    title: str
    introduction: str
    names: str
    returned_types: tuple[str, ...] = ()


_TOPICS = {
    "peers": _Topic(
        "Peers and networks",
        "These classes and functions run live peers. See [Run peers on a LAN](../../guides/lan.md).",
        "gossip LoopPeer Peer Result Outcome Verdict LocalNetwork create_network join_network "
        "secure_statistics Statistics Ledger",
        tuple(f"p2pfl.telemetry.run_folder.outcome.{name}" for name in ("SavedModel", "Score", "Participant")),
    ),
    "data_and_models": _Topic(
        "Data and models",
        "These classes and functions load data, and build and train models. See "
        "[Train a custom model](../../guides/custom_model.md).",
        "load_data Data build_model load_model TorchLearner Learner",
        ("p2pfl.data.examples.Examples", "p2pfl.learning.learner.Training", "p2pfl.learning.learner.Evaluation"),
    ),
    "simulation": _Topic(
        "Simulation and runs",
        "These classes and functions simulate networks and read the results of runs. See "
        "[Simulate a network](../../guides/simulate.md).",
        "simulate Client SimulatedRun sweep recommend average load_curves load_run Run diagnose Diagnosis Recipe",
        ("p2pfl.simulation.recommendation.recommend.Recommendation", "p2pfl.simulation.scalars.engine.Averaging"),
    ),
    "algorithms": _Topic(
        "Topologies and algorithms",
        "These classes and functions define custom topologies, algorithms, compressors and robust aggregation rules. "
        "See [Write a custom algorithm](../../guides/custom_algorithm.md).",
        "Topology load_topology Schedule Algorithm LocalResult StepCorrection Compressor Rule",
    ),
    "grid": _Topic(
        "Grid and remote tensors",
        "These classes and functions work with data that stays with its owners. See the guides to the "
        "[grid](../../guides/grid.md) and to [remote tensors](../../guides/remote_tensors.md).",
        "connect workers sandbox federate FederatedDataset FederatedDataLoader sendable",
        (
            "p2pfl.grid.client.Network",
            "p2pfl.grid.client.Owner",
            "p2pfl.grid.questions.found_datasets.FoundDatasets",
            "p2pfl.grid.questions.scientist.StatisticsAnswer",
            "p2pfl.grid.training.proposing.ProposedRun",
            "p2pfl.grid.remote.workers.RemoteWorkers",
            "p2pfl.grid.remote.loader.Sandbox",
            "p2pfl.grid.remote.tensors.RemoteTensor",
            "p2pfl.grid.remote.models.SendableModule",
        ),
    ),
    "fits": _Topic(
        "Regressions and survival curves",
        "These classes and functions fit models to the rows of several owners. A scientist in the grid calls "
        "`FoundDatasets.fit` instead of `secure_fit`. See [Fit regressions over owners' rows](../../guides/fits.md).",
        "secure_fit FitResult StudyResult",
        ("p2pfl.fits.requests.request.LogRankTest",),
    ),
    "errors": _Topic("Errors", "Catch `p2pfl.P2pflError` to handle any error that p2pfl reports.", "P2pflError"),
}
_MODULE_CONTENTS = {
    "analysis": "Learning curves, convergence rates, statistics and tables of runs",
    "plots": "Plots of runs and studies, and plot styles",
    "schedules": "The topology of each round, and predictions of its convergence",
    "presets": "Named groups of settings",
    "audit": "Privacy attacks on your own model updates",
    "demo": "The scenarios of `p2pfl demo`",
}
# Constants have no docstrings. A new public constant raises a `KeyError` until it is described here.
_CONSTANTS = {
    "COLORS": "The colors of the lines in plots, which remain distinguishable with color blindness.",
    "COLUMN": "The width of one column of a two-column page, in inches.",
    "PAGE": "The width of both columns of a two-column page, in inches.",
    "PRESETS": "The built-in [presets](../components.md#presets), as a mapping from name to `Preset`.",
    "SCENARIOS": "The settings and descriptions of the named demos, such as `hospital`, as a mapping by name.",
    "ROUNDING": "A consensus distance below this fraction of the largest one is treated as 0.",
    "REFERENCES": "The names of the baselines.",
    "COSTS": "The columns of `curves` that measure cost.",
    "FEW": "The smallest number of pairs for which a two-sided Wilcoxon test can give p < 0.05.",
    "SEEDS": "The settings that are random seeds.",
    "HEADINGS": "The heading, scale factor and number of digits of each column of `comparison_table`. A negative "
    "number of digits means significant digits.",
    "REACHED": "The columns of `comparison_table` that show the final results.",
    "REACHED_LOSS": "The columns that show the final results of runs that have no accuracy.",
    "TO_TARGET": "The columns that show the cost of reaching a target accuracy.",
    "BRIEF": "A selection of columns that fits in a terminal.",
    "ATTACKS": "The names of all attacks.",
    "DEFAULT": "The attacks that run by default.",
}
_SPECIAL_METHODS = ("__call__", "__len__", "__iter__", "__getitem__")
_PROPERTY_DECORATORS = {"property", "cached_property"}
_MAX_VALUE_LENGTH = 100  # longer values of constants are omitted


@dataclass
class _Entry:
    """A documented object.

    Attributes:
        page: The name of the page that describes the object.
        paths: The public paths of the object, such as `p2pfl.plots.save`. Empty for a class that is not exported.
    """

    value: Any
    page: str
    paths: list[str] = field(default_factory=list)

    @property
    def is_constant(self) -> bool:
        return not callable(self.value)

    @property
    def path(self) -> str:
        """The first public path that ends in the name under which the object is defined."""
        name = getattr(self.value, "__name__", "")
        return next((path for path in self.paths if path.endswith(f".{name}")), self.paths[0] if self.paths else name)

    @property
    def name(self) -> str:
        """The path relative to the module that the page describes."""
        return self.path.removeprefix("p2pfl.").removeprefix(f"{self.page}.")

    @property
    def heading(self) -> str:
        # The prefix gives different anchors to a class and a function whose names differ only in case.
        return f"class `{self.name}`" if inspect.isclass(self.value) else f"`{self.name}`"

    @property
    def summary(self) -> str:
        if self.is_constant:
            return _CONSTANTS[self.name]
        return Docstring.parse(ast.get_docstring(signatures.definition_of(self.value))).summary

    def link(self, label: str, folder: str = "") -> str:
        return f"[`{label}`]({folder}{self.page}.md#{anchor(self.heading)})"


def render_index() -> str:
    modules = [(f"[`p2pfl.{name}`](python_api/{name}.md)", _MODULE_CONTENTS[name]) for name in p2pfl._MODULES]
    for name in p2pfl._CALLBACK_MODULES:
        modules.append(
            (f"[`p2pfl.{name}`](../guides/trainers.md)", "The `GossipCallback` for that library's `Trainer`")
        )
    blocks = [
        "This page lists the public modules of p2pfl, and the classes and functions of the top-level package.",
        "## Public import paths",
        paragraph("Import only from the following modules. All other modules are internal and may move."),
        table(("Module", "Contents"), [("`p2pfl`", "The classes and functions listed below"), *modules]),
    ]
    for name, topic in _TOPICS.items():
        entries = [entry for entry in _entries() if entry.page == name and entry.paths]
        rows = [(entry.link(entry.name, "python_api/"), entry.summary) for entry in entries]
        blocks += [f"## {topic.title}", table(("Name", "Summary"), rows)]
    return page("Python API", *blocks)


def render_topic(name: str) -> str:
    topic = _TOPICS[name]
    entries = [entry for entry in _entries() if entry.page == name]
    blocks = [paragraph(topic.introduction), _summary_table(entries) if len(entries) > 1 else ""]
    blocks += [block for entry in entries for block in _describe(entry, "##")]
    return page(topic.title, *blocks, *(_error_types() if name == "errors" else ()))


def render_module(name: str) -> str:
    module, path = getattr(p2pfl, name), f"p2pfl.{name}"
    exported = [entry for entry in _entries() if any(other.rpartition(".")[0] == path for other in entry.paths)]
    submodules = {key: value for key, value in _exports(module).items() if inspect.ismodule(value)}
    blocks = [f"{_MODULE_CONTENTS[name]}. See also the [overview of the API](../python_api.md)."]
    blocks.append(_summary_table(exported))
    if submodules:
        rows = [(f"[`{key}`](#module-{key})", _module_docstring(value).summary) for key, value in submodules.items()]
        blocks.append(table(("Submodule", "Summary"), rows))
    blocks += _describe_members_of(path, name, "##")
    for key, submodule in submodules.items():
        blocks += [f"## module `{key}`", *_module_docstring(submodule).description(), *_constants(submodule)]
        blocks += _describe_members_of(f"{path}.{key}", name, "###")
    return page(path, *blocks)


def _exports(module: ModuleType) -> dict[str, Any]:
    """Return the names in a module's `__all__`, or else the public functions and classes that it defines."""
    if hasattr(module, "__all__"):
        return {name: getattr(module, name) for name in module.__all__}
    return {
        name: value
        for name, value in vars(module).items()
        if not name.startswith("_") and callable(value) and getattr(value, "__module__", "") == module.__name__
    }


@cache
def _entries() -> list[_Entry]:
    """Return every documented object once, in the order of the pages."""
    entries: dict[int, _Entry] = {}
    for page_name, topic in _TOPICS.items():
        values = [getattr(p2pfl, name) for name in topic.names.split()]
        for path in topic.returned_types:
            module, _, name = path.rpartition(".")
            values.append(getattr(importlib.import_module(module), name))
        entries |= {id(value): _Entry(value, page_name) for value in values}
    for name, value in _exports(p2pfl).items():
        assert id(value) in entries, f"p2pfl.{name} has no page. Add the name to _TOPICS in {__name__}."
        entries[id(value)].paths.append(f"p2pfl.{name}")

    def add_module(module: ModuleType, path: str, page_name: str) -> None:
        exports = sorted(_exports(module).items(), key=lambda item: inspect.ismodule(item[1]))
        for name, value in exports:
            if inspect.ismodule(value):
                add_module(value, f"{path}.{name}", page_name)
            else:
                entries.setdefault(id(value), _Entry(value, page_name)).paths.append(f"{path}.{name}")

    for name in p2pfl._MODULES:
        add_module(getattr(p2pfl, name), f"p2pfl.{name}", name)
    return list(entries.values())


def _summary_table(entries: list[_Entry]) -> str:
    return table(("Name", "Summary"), [(entry.link(entry.name), entry.summary) for entry in entries])


def _module_docstring(module: ModuleType) -> Docstring:
    return Docstring.parse(module.__doc__)


def _describe_members_of(module_path: str, page_name: str, level: str) -> Iterator[str]:
    for entry in _entries():
        if entry.page == page_name and entry.path.rpartition(".")[0] == module_path:
            yield from _describe(entry, level)


def _describe(entry: _Entry, level: str) -> Iterator[str]:
    yield f"{level} {entry.heading}"
    aliases = _alias_note([path for path in entry.paths if path != entry.path])
    if entry.is_constant:
        if isinstance(entry.value, float | tuple):
            yield fence("py", f"{entry.path} = {entry.value!r}".replace("'", '"'))
        yield from (paragraph(entry.summary), aliases)
    elif inspect.isclass(entry.value):
        yield from _describe_class(entry, aliases, f"{level}#")
    else:
        node = signatures.definition_of(entry.value)
        assert isinstance(node, Function)
        yield fence("py", _function_signature(entry.path, entry.value, node, entry.value.__module__))
        yield from _docstring_blocks([ast.get_docstring(node)], aliases)


def _alias_note(aliases: list[str]) -> str:
    return paragraph(f"Also available as {code_list(aliases)}.") if aliases else ""


def _docstring_blocks(texts: list[str | None], *notes: str) -> Iterator[str]:
    docstrings = [Docstring.parse(text) for text in texts]
    yield from (block for docstring in docstrings for block in docstring.description())
    yield from notes
    yield from (block for docstring in reversed(docstrings) for block in docstring.details())


def _function_signature(name: str, value: object, node: Function, module: str) -> str:
    decorators = signatures.decorator_names(node)
    if decorators & _PROPERTY_DECORATORS:
        return signatures.format_parameter(name, node.returns, None)
    lines = [
        f"@{decorator}" for decorator in ("classmethod", "staticmethod", "contextmanager") if decorator in decorators
    ]
    prefix = f"async {name}" if inspect.iscoroutinefunction(value) else name
    return "\n".join(
        [*lines, signatures.format_call(prefix, signatures.function_parameters(node, module), node.returns)]
    )


def _describe_class(entry: _Entry, aliases: str, member_level: str) -> Iterator[str]:
    cls = entry.value
    node = signatures.definition_of(cls)
    methods = _methods(cls)
    constructor = methods.pop("__init__", None)
    if not entry.paths:
        constructor = None  # users do not construct these classes
    texts = [ast.get_docstring(node), ast.get_docstring(constructor[0]) if constructor else None]
    notes = [aliases, "" if entry.paths else "p2pfl returns instances of this class. You do not need to import it."]
    if cls is p2pfl.Recipe:
        parameters = ["**settings"]
        notes.append("Each of the [settings](../settings.md) is a keyword argument and an attribute.")
    elif constructor:
        parameters = signatures.function_parameters(*constructor)
    elif is_dataclass(cls) or hasattr(cls, "__struct_fields__") or hasattr(cls, "_fields"):
        parameters = signatures.field_parameters(node, cls.__module__)
    else:
        parameters = []
    yield fence(
        "py", signatures.format_call(f"class {entry.path}", parameters) if parameters else f"class {entry.path}"
    )
    yield from _docstring_blocks(texts, *notes)
    comments = signatures.field_comments(node, cls.__module__)
    if comments and "Attributes" not in Docstring.parse(texts[0]).sections:
        yield "**Attributes**"
        yield bullets(f"`{name}`: {escape(text[0].upper() + text[1:])}." for name, text in comments.items())

    for name, (method, module) in methods.items():
        text = ast.get_docstring(method)
        if text is None and cls is p2pfl.TorchLearner and name in (protocol := _methods(p2pfl.Learner)):
            text = ast.get_docstring(protocol[name][0])
        member = _class_attribute(cls, name)
        label = f"{cls.__name__}.{name}"
        yield f"{member_level} `{label}`"
        yield fence("py", _function_signature(label, member, method, module))
        yield from _docstring_blocks([text])


def _class_attribute(cls: type, name: str) -> object:
    return next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)


def _methods(cls: type) -> dict[str, tuple[Function, str]]:
    """Return the definition and module of a class's constructor and of its public methods and properties."""
    methods: dict[str, tuple[Function, str]] = {}
    for base in cls.__mro__:
        if base.__module__.startswith("p2pfl."):
            own: dict[str, tuple[Function, str]] = {}
            for node in signatures.definition_of(base).body:
                if isinstance(node, Function) and "setter" not in signatures.decorator_names(node):
                    is_special = node.name == "__init__" or (node.name in _SPECIAL_METHODS and ast.get_docstring(node))
                    if is_special or not node.name.startswith("_"):
                        own[node.name] = (node, base.__module__)
            methods |= {name: method for name, method in own.items() if name not in methods}
    return methods


def _constants(module: ModuleType) -> list[str]:
    """List the public constants that a submodule defines."""
    items = []
    for name, _ in signatures.assignments(signatures.syntax_tree(module.__name__).body):
        if name.isupper() and not name.startswith("_"):
            value = signatures.format_expression(ast.Name(name), module.__name__)
            label = name if value == name or len(value) > _MAX_VALUE_LENGTH else f"{name} = {value}"
            items.append(f"`{label}`: {_CONSTANTS[name]}")
    return ["**Constants**", bullets(items)] if items else []


def _error_types() -> list[str]:
    def subclass_rows(base: type) -> Iterator[tuple[str, str, str]]:
        for name, value in vars(errors).items():
            if inspect.isclass(value) and base in value.__bases__ and name == value.__name__:
                yield f"`{name}`", f"`{base.__name__}`", Docstring.parse(value.__doc__).summary
                yield from subclass_rows(value)

    return [
        "## Subclasses",
        "The following subclasses appear in tracebacks and in the **Raises** sections of this reference.",
        table(("Error", "Base class", "Meaning"), subclass_rows(errors.P2pflError)),
    ]


PAGES: Mapping[str, Callable[[], str]] = {
    "reference/python_api.md": render_index,
    **{f"reference/python_api/{name}.md": partial(render_topic, name) for name in _TOPICS},
    **{f"reference/python_api/{name}.md": partial(render_module, name) for name in p2pfl._MODULES},
}
