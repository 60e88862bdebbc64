"""Converts the settings that control how a data file is read to keyword arguments of `load_data`, and back to flags."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypedDict, cast

from p2pfl.recipe.settings import SETTINGS
from p2pfl.specs import split_names
from p2pfl.types import ENCODING_VERSION, Missing

READ_SETTINGS = tuple(name for name, entry in SETTINGS.items() if entry.about.reads)
Entries: TypeAlias = str | float | Sequence[str | float] | Mapping[str, Any]  # see `option_entries`


class ReadOptions(TypedDict, total=False):
    """The keyword arguments of `load_data` that control how a file is read. Each has a setting of the same name."""

    target: str | None
    task: Literal["classification", "regression"] | None
    missing: Missing
    ignore: Sequence[str]
    group: str
    time: str
    sheet: str
    header_row: int
    missing_code: Entries
    rename: Entries
    recode: Entries
    factor: Entries
    if_present: bool
    auto_encoding: bool
    encoding_version: int
    image_size: int | str
    preparation: Mapping[str, Any] | Path | str | None


AUTO_OPTIONS = ReadOptions(auto_encoding=True, encoding_version=ENCODING_VERSION)  # what --model auto implies


def encoding_version(options: ReadOptions) -> int:
    """Return the version of the encoding of `auto` that the options select, or 0 for the plain encoding."""
    return options.get("encoding_version") or int(options.get("auto_encoding", False))


def read_options(settings: Mapping[str, Any]) -> ReadOptions:
    """Return the `load_data` arguments for the settings, in recipe or Python form, that ask for something."""
    options = {
        name: option_entries(value) if SETTINGS[name].about.listed else value
        for name, value in settings.items()
        if name in READ_SETTINGS and value not in (None, (), [], SETTINGS[name].neutral)
    }
    if "encoding_version" in options:
        options["auto_encoding"] = True
    return cast("ReadOptions", options)


def read_arguments(options: Mapping[str, Any]) -> list[str]:
    """Return the command-line arguments that are equivalent to `load_data` arguments."""
    arguments = []
    for name, value in read_options(options).items():
        flag = f"--{name.replace('_', '-')}"
        for item in value if isinstance(value, tuple) else [value]:
            arguments += [flag] if item is True else [flag, str(item)]
    return arguments


def option_entries(value: Entries) -> tuple[str, ...]:
    """Return the value of a repeatable option as one string per flag.

    A string is a comma-separated list. {"a": "b"} stands for "a=b", and {"a": {"b": "c"}} for "a:b=c".
    """
    if isinstance(value, str | int | float):
        return tuple(split_names(str(value)))
    if not isinstance(value, Mapping):
        return tuple(map(str, value))
    entries: list[str] = []
    for key, item in value.items():
        if isinstance(item, Mapping):
            entries += [f"{key}:{old}={new}" for old, new in item.items()]
        else:
            entries += [f"{key}={each}" for each in (item if isinstance(item, list | tuple) else [item])]
    return tuple(entries)
