"""Generates command-line flags from the table of recipe settings in `p2pfl.recipe.settings`."""

import functools
import inspect
from collections.abc import Callable, Collection, Sequence
from typing import Annotated, Any, TypeAlias, get_args

import typer
from typer.models import OptionInfo

from p2pfl.printable import printable
from p2pfl.recipe.extensions import ExtensionOption, extension_options
from p2pfl.recipe.settings import SETTINGS, SettingDefinition
from p2pfl.specs import join_names, split_names
from p2pfl.types import AUTO, Setting

Settings: TypeAlias = dict[str, Setting]
_SettingGroups: TypeAlias = dict[str, list[SettingDefinition]]
_METAVARS = {str: "TEXT", int: "N", float: "NUMBER", bool: None}
_MAX_METAVAR_LENGTH = 16  # in characters; longer lists of choices appear in the help text instead


def with_settings(command: str, **defaults: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that replaces a command's `settings` parameter with one flag per recipe setting.

    The command receives the flags that the user passed as the dictionary `settings`, in the recipe's format. If it
    has a parameter `read_settings`, the flags that control how a data file is read go there instead, and a
    parameter `extensions` receives the options of the extensions. A setting that the command declares as a parameter
    of its own is left out.

    Args:
        command: The name of the command in the settings table.
        defaults: The default to show in the help, by setting name, where it differs from the table's default.
    """

    def decorated(function: Callable[..., None]) -> Callable[..., None]:
        declared = inspect.signature(function).parameters
        groups = _group_settings(command, declared)
        extras = extension_options() if "extensions" in declared else {}

        @functools.wraps(function)
        def called(**arguments: Any) -> None:
            _collect_settings(arguments, groups)
            if "extensions" in declared:
                arguments["extensions"] = {name: arguments.pop(name) for name in extras}
            function(**arguments)

        parameters = []
        for name, parameter in declared.items():
            if name in groups:
                parameters += [_make_parameter(entry, command, defaults.get(entry.name)) for entry in groups[name]]
            elif name == "extensions":
                parameters += map(_make_extension_parameter, extras.values())
            else:
                parameters.append(parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY))
        called.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # `inspect` reads this first
        called.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        vars(called)["setting_names"] = _setting_names(groups)  # read by `help.TieredHelpCommand`
        return called

    return decorated


def _group_settings(command: str, declared: Collection[str]) -> _SettingGroups:
    """Return the settings that become flags of a command, by the parameter that receives them."""
    groups: _SettingGroups = {name: [] for name in ("settings", "read_settings") if name in declared}
    for name, entry in SETTINGS.items():
        if command not in entry.about.commands or name in declared:
            continue
        if entry.about.reads and "read_settings" in groups:
            groups["read_settings"].append(entry)
        else:
            groups["settings"].append(entry)
    return groups


def _setting_names(groups: _SettingGroups) -> list[str]:
    return [entry.name for entries in groups.values() for entry in entries]


def _collect_settings(arguments: dict[str, Any], groups: _SettingGroups) -> None:
    """Replace the flags in a command's `arguments` with one dictionary of the given settings per group."""
    values = {}
    for name in _setting_names(groups):
        value = arguments.pop(name)
        if SETTINGS[name].about.listed:
            value = _join_values(SETTINGS[name], value or ())
        values[name] = value
    for given in (values, arguments):  # some commands declare --model themselves
        if isinstance(given.get("model"), str):
            given["model"] = _complete_model(given["model"])
    _check_sizes(values)
    for parameter, entries in groups.items():
        arguments[parameter] = {entry.name: values[entry.name] for entry in entries if values[entry.name] is not None}


def _check_sizes(values: dict[str, Any]) -> None:
    """Refuse excessive sizes before the command imports PyTorch. A command without settings imports no checks."""
    if any(value is not None for value in values.values()):
        from p2pfl.recipe.size_limits import check_model_size, check_numbers

        check_numbers(values)
        check_model_size(values.get("model") or "")


def _complete_model(spec: str) -> str:
    """Return the value of --model with the name of the model that a file defines, and report that name."""
    from p2pfl.recipe.user_code.model_definitions import name_only_model

    completed = name_only_model(spec)
    if completed != spec:
        typer.echo(printable(f"using {completed}, the only model in that file"), err=True)
    return completed


def _join_values(entry: SettingDefinition, values: Sequence[str]) -> str | None:
    """Join the values of a repeatable flag into the recipe's comma-separated form, or return None if empty."""
    if not entry.about.any_names:
        values = [name for text in values for name in split_names(text)]
    return join_names(values) or None


def setting_option(setting: str, *, visible: bool = True) -> OptionInfo:
    """Return the Typer option for one recipe setting, for a command that declares the parameter itself."""
    return _make_option(SETTINGS[setting], visible=visible, default=None)


def _make_parameter(entry: SettingDefinition, command: str, default: str | None) -> inspect.Parameter:
    option = _make_option(entry, command in entry.about.shown, default)
    kind: Any = list[str] if entry.about.listed else entry.kind
    if entry.name == "rounds":
        option.parser = _parse_rounds
    annotation: Any = Annotated[kind | None, option]
    return inspect.Parameter(entry.name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)


def _make_extension_parameter(entry: ExtensionOption) -> inspect.Parameter:
    flag = entry.flag or f"--{entry.name.replace('_', '-')}"
    option = typer.Option(flag, help=entry.help, metavar=entry.metavar, hidden=True, rich_help_panel=entry.group)
    annotation: Any = Annotated[entry.kind, option]
    return inspect.Parameter(entry.name, inspect.Parameter.KEYWORD_ONLY, default=entry.default, annotation=annotation)


def _parse_rounds(text: str) -> int | str:
    try:
        return AUTO if text.strip().lower() == AUTO else int(text)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a valid integer or auto.") from None


def _make_option(entry: SettingDefinition, visible: bool, default: str | None) -> OptionInfo:
    name = f"--{entry.name.replace('_', '-')}"
    choices = "|".join(get_args(entry.kind))
    default_text = f"{entry.default:g}" if isinstance(entry.default, float) else str(entry.default)
    option: OptionInfo = typer.Option(
        f"{name}/--no-{name[2:]}" if entry.kind is bool else name,
        help=entry.about.text,
        metavar=entry.about.metavar
        or (choices if 0 < len(choices) <= _MAX_METAVAR_LENGTH else _METAVARS.get(entry.kind, "NAME")),
        hidden=not visible,
        show_default=default or ("" if isinstance(entry.default, bool) else default_text) or False,
        rich_help_panel=entry.about.group,
    )
    return option
