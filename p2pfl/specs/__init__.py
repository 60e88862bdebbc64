"""Parses spec strings of the form `NAME[:key=value,…]` and creates the components that they describe."""

import csv
import importlib
import inspect
import math
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

import msgspec

from p2pfl.errors import P2pflError, RecipeError, UsageError
from p2pfl.specs import plugins
from p2pfl.specs.calling import COMMON_INPUTS, seeded
from p2pfl.specs.signatures import read_signature

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.\-]*")
_FUNCTION = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*")
_PATH_AND_SUFFIX = re.compile(r"(.+?)(:[A-Za-z_]\w*(?:=.*|:[A-Za-z_]\w*=.*)?)")
_FILE_FUNCTION = re.compile(r"[^\n]*[^\n/\\]\.py:[A-Za-z_]\w*")


@dataclass(frozen=True)
class ParsedSpec:
    """A parsed spec string, consisting of a name and its options in their original order."""

    name: str
    options: Mapping[str, str]

    def __str__(self) -> str:
        options = ",".join(f"{key}={value}" for key, value in self.options.items())
        return f"{self.name}:{options}" if options else self.name


def parse_name(text: str) -> str:
    """Return the name part of a `NAME[:key=value,…]` spec string, without validating the rest."""
    return text.partition(":")[0].strip()


def spec_has_name(text: str, name: str) -> bool:
    """Return whether a spec string has the given name and is not a `module:function` reference."""
    return parse_name(text) == name and not is_function_reference(text)


def parse(text: str) -> ParsedSpec:
    """Parse a spec string of the form `NAME[:key=value,…]` into its name and options.

    Raises:
        UsageError: If the string is malformed or contains a duplicate key.
    """
    name, colon, rest = text.strip().partition(":")
    if not _NAME.fullmatch(name) or (colon and not rest):
        raise UsageError(f"cannot parse {text!r}. Use the form NAME or NAME:key=value,key=value.")
    options: dict[str, str] = {}
    for pair in rest.split(",") if rest else []:
        key, equals, value = (part.strip() for part in pair.partition("="))
        if not (key and equals and value):
            raise UsageError(f"cannot parse option {pair!r} in {text!r}. Use the form key=value.")
        if key in options:
            raise UsageError(f"option {key!r} appears twice in {text!r}. Remove one of them.")
        options[key] = value
    return ParsedSpec(name, options)


def join_names(names: Iterable[str]) -> str:
    """Join names with commas, applying CSV quoting to names that contain a comma or a quote."""
    return ",".join('"' + name.replace('"', '""') + '"' if set(name) & {",", '"'} else name for name in names)


def split_names(text: str) -> list[str]:
    """Split a comma-separated list of names with CSV quoting, stripping the whitespace around each name."""
    return [name.strip() for row in csv.reader([text], skipinitialspace=True) for name in row if name.strip()]


def is_function_reference(text: str) -> bool:
    """Return whether the string has the form `package.module:function` or `folder/file.py:function`."""
    return _FUNCTION.fullmatch(text) is not None or is_file_function_reference(text)


def is_file_function_reference(text: str) -> bool:
    """Return whether the string has the form `folder/file.py:function`."""
    return _FILE_FUNCTION.fullmatch(text) is not None


def strip_function_directory(text: str) -> str:
    """Strip the directory from a `folder/file.py:function` reference, so that it is the same on all machines."""
    return re.split(r"[/\\]", text)[-1] if is_file_function_reference(text) else text


def split_path(text: str) -> tuple[str, str]:
    """Split a string into a file path and a trailing function name or options, which may be empty.

    For example, `data.py:examples` gives `data.py` and `:examples`, and `chats.csv:text=message` gives `chats.csv` and
    `:text=message`.
    """
    match_result = _PATH_AND_SUFFIX.fullmatch(text)
    return (match_result[1], match_result[2]) if match_result else (text, "")


def load_function(text: str) -> Callable[..., Any]:
    """Import the function referenced as `package.module:function`, also searching the current directory.

    Importing runs code, so call this only with input from the local user.

    Raises:
        UsageError: If the module cannot be found or has no such function.
    """
    import sys

    module_name, _, function_name = text.partition(":")
    if "" not in sys.path and "." not in sys.path:
        sys.path.append("")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not (module_name == error.name or module_name.startswith(f"{error.name}.")):
            raise UsageError(f"cannot import {module_name!r}: {error}. Install the missing dependency.") from error
        raise UsageError(
            f"cannot find module {module_name!r}. Run the command from the folder that contains the module, or "
            "install it."
        ) from error
    function = getattr(module, function_name, None)
    if not callable(function):
        raise UsageError(f"module {module_name!r} has no function {function_name!r}")
    return function  # type: ignore[no-any-return]  # callable() narrows to a callable of unknown signature


_KEYWORD_KINDS = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
_EXPECTED_TYPE_HINTS: Mapping[object, str] = {
    int: "expected an integer",
    int | float: "expected a number",
    int | None: "expected an integer",
    float: "expected a number",
    float | None: "expected a number",
    bool: "expected true or false",
}


def create_from_spec[T](
    component_kind: str,
    spec: str,
    factories: Mapping[str, Callable[..., T]],
    *,
    disabled_name: str | None = None,
    seeding: AbstractContextManager[None] | None = None,
    offered: Iterable[str] = (),
    **fixed_arguments: object,
) -> T:
    """Create a component by calling the built-in or custom factory named in a spec string with its options.

    Args:
        component_kind: Kind of component, such as "optimizer", for error messages.
        factories: Built-in factories by name. Their parameters must be annotated, and those not in `fixed_arguments`
            must have defaults.
        disabled_name: Name that disables this kind of component, for error messages.
        seeding: The block in which a custom factory runs. By default, the generators are seeded from the run's seed.
        offered: The further inputs that a custom factory could have asked for, for error messages.
        fixed_arguments: Arguments that the caller passes to the factory and that cannot be set as options.

    Raises:
        RecipeError: If the name or an option is unknown, or an option value is invalid.
        UsageError: If the spec is malformed.
    """
    custom = plugins.split_function_spec(spec) if parse_name(spec) not in factories else None
    if custom is not None:
        with seeding or seeded(component_kind):
            result: T = _call_custom_factory(component_kind, *custom, fixed_arguments, offered)
        return result
    parsed = parse(spec)
    if parsed.name not in factories:
        if parsed.name.endswith(".py"):
            raise RecipeError(
                f"{parsed.name!r} is a file name without a function. Add the function to use, as in "
                f"{parsed.name}:my_function."
            )
        names = [*filter(None, [disabled_name]), *factories]
        # also matches names like torch.optim.Adam
        close_matches = get_close_matches(parsed.name.lower().rpartition(".")[2], names, n=1)
        suggestion = f" Did you mean {close_matches[0]!r}?" if close_matches else ""
        raise RecipeError(f"unknown {component_kind} {parsed.name!r}.{suggestion} Choose one of: {', '.join(names)}.")
    factory = factories[parsed.name]
    options = {
        key: parameter for key, parameter in read_signature(factory).parameters.items() if key not in fixed_arguments
    }
    values = convert_options(component_kind, parsed, options, RecipeError)
    for key, value in values.items():
        if isinstance(value, float) and not math.isfinite(value):
            raise RecipeError(
                f"option {key!r} of {component_kind} {parsed.name!r} must be a finite number, got {value}"
            )
    return factory(**values, **fixed_arguments)


def _call_custom_factory(
    component_kind: str, name: str, options: str, fixed_arguments: Mapping[str, object], offered: Iterable[str]
) -> Any:
    """Call a user-defined factory function with the parsed options and the provided arguments that it accepts."""
    factory = plugins.get_function(component_kind, name)
    try:
        parameters = inspect.signature(factory, eval_str=True).parameters
    except NameError, TypeError, ValueError:
        parameters = read_signature(factory).parameters

    # Every parameter that is not a fixed argument is an option. Without an annotation, its default gives the type.
    typed_parameters = {}
    required = []
    for key, parameter in parameters.items():
        if key in fixed_arguments:
            continue
        typed_parameters[key] = parameter
        if parameter.annotation is parameter.empty:
            typed_parameters[key] = parameter.replace(annotation=_infer_option_type(parameter.default))
        if parameter.default is parameter.empty and parameter.kind in _KEYWORD_KINDS:
            required.append(key)

    # Bind the fixed arguments first, and then the options.
    kind_word = component_kind.rpartition(" ")[2]  # a name in a spec cannot contain spaces
    parsed = ParsedSpec(name, parse(f"{kind_word}:{options}").options if options else {})
    values: dict[str, Any] = {key: value for key, value in fixed_arguments.items() if key in parameters}
    unmatched_values = [value for key, value in fixed_arguments.items() if key not in parameters]
    unnamed = [key for key in required if key not in parsed.options and key not in COMMON_INPUTS]
    values |= dict(zip(unnamed, unmatched_values, strict=False))  # bind by position if the user chose other names
    unbound = {key: parameter for key, parameter in typed_parameters.items() if key not in values}
    values |= convert_options(component_kind, parsed, unbound, RecipeError)

    missing = [key for key in required if key not in values]
    if missing:
        example_options = ",".join(f"{key}=…" for key in (*parsed.options, *missing))
        inputs = ", ".join(dict.fromkeys([*fixed_arguments, *offered]))
        alternative = f", or name the parameter one of: {inputs}" if inputs else ""
        raise RecipeError(
            f"{component_kind} {name!r} requires a value for {' and '.join(missing)}. Use {name}:{example_options} "
            f"instead{alternative}."
        )
    try:
        return factory(**values)
    except P2pflError:
        raise
    except Exception as error:  # user code can raise anything
        raise RecipeError(f"{plugins.error_location(error)}{type(error).__name__}: {error}") from error


def _infer_option_type(default: object) -> object:
    """Infer the type of an unannotated option from its default value.

    An int default also allows floats. Without a default, or with None, the result is `object`, which allows any value.
    """
    if default is None or default is inspect.Parameter.empty:
        return object
    return int | float if type(default) is int else type(default)


def convert_options(
    component_kind: str, parsed: ParsedSpec, options: Mapping[str, inspect.Parameter], error: type[UsageError]
) -> dict[str, Any]:
    """Convert the option strings of a parsed spec to the types of the corresponding function parameters.

    Args:
        component_kind: Kind of component, such as "optimizer", for error messages.
        parsed: Parsed name and options.
        options: Accepted parameters, by name.
        error: Exception class to raise for an unknown option or an invalid value.
    """
    values: dict[str, Any] = {}
    for key, text in parsed.options.items():
        if key not in options:
            hint = f"Valid options are: {', '.join(options)}." if options else "It takes no options."
            raise error(f"{component_kind} {parsed.name!r} has no option {key!r}. {hint}")
        annotation = options[key].annotation
        normalized = re.sub(r"^(-?)\.", r"\g<1>0.", text)  # msgspec requires a leading zero
        try:
            values[key] = msgspec.convert(normalized, int | float if annotation is object else annotation, strict=False)
        except msgspec.ValidationError as validation_error:
            if annotation is object:
                values[key] = text
                continue
            expected = _EXPECTED_TYPE_HINTS.get(annotation, str(validation_error))
            raise error(
                f"invalid value {text!r} for option {key!r} of {component_kind} {parsed.name!r}: {expected}"
            ) from validation_error
    return values


def docstring_summary(factory: Callable[..., object]) -> str:
    """Return the first line of a function's docstring."""
    return (inspect.getdoc(factory) or factory.__name__).splitlines()[0]


def docstring_details(factory: Callable[..., object]) -> str:
    """Return a function's docstring without its summary line and `Source:` section, with one paragraph per line."""
    paragraphs = (inspect.getdoc(factory) or "").partition("Source:")[0].split("\n\n")[1:]
    return "\n".join(" ".join(paragraph.split()) for paragraph in paragraphs).strip()


def parameter_defaults(factory: Callable[..., object]) -> dict[str, Any]:
    """Return the default values of a function's parameters, by name."""
    options = read_signature(factory).parameters.values()
    return {parameter.name: parameter.default for parameter in options if parameter.default is not parameter.empty}


def docstring_source(factory: Callable[..., object]) -> str:
    """Return the citation in the `Source:` section of a function's docstring."""
    return " ".join((inspect.getdoc(factory) or "").partition("Source:")[2].split())


def short_citation(source: str) -> str:
    """Shorten a citation to its authors and year, for display in a table."""
    year = re.search(r"\b(?:19|20)\d\d\b", source)
    authors = source.partition(', "')[0]
    return f"{authors} {year[0]}" if year else source


def did_you_mean_suffix(key: str, keys: Iterable[str]) -> str:
    """Return a "did you mean" suffix with the known key most similar to `key`, or an empty string if none is close."""
    by_lowercase = {candidate.lower(): candidate for candidate in keys}
    close_matches = get_close_matches(key.lower().replace("-", "_"), by_lowercase, n=1)
    return f"; did you mean {by_lowercase[close_matches[0]]!r}?" if close_matches else ""
