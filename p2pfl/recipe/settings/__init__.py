"""Defines every setting of a run, with its type, bounds, default, help text and command-line flag.

`p2pfl.Recipe`, the command-line flags, the TOML template of `p2pfl recipe new` and their validation are all derived
from this table. To add a setting, add a field in `network` or `run`, and read it where it takes effect. If
some runs do not use it, declare that in `unused_if`. Its value in earlier runs belongs in `migrations/settings.py`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from p2pfl.migrations.settings import FROZEN_DEFAULTS
from p2pfl.recipe.settings.info import (
    ATTACK,
    AVERAGING,
    DATA,
    MAX_COUNT,
    MAX_SEED,
    NETWORK,
    OUTPUT,
    PRIVACY,
    SIMULATOR,
    TRAINING,
    SettingInfo,
)
from p2pfl.recipe.settings.network import NetworkSettings
from p2pfl.recipe.settings.run import RunSettings
from p2pfl.types import Setting

__all__ = [
    "ATTACK",
    "AVERAGING",
    "DATA",
    "MAX_COUNT",
    "MAX_SEED",
    "NETWORK",
    "OUTPUT",
    "PRIVACY",
    "SETTINGS",
    "SIMULATOR",
    "TRAINING",
    "NetworkSettings",
    "RunSettings",
    "SettingDefinition",
    "SettingInfo",
    "settings_in_group",
]


@dataclass(frozen=True)
class SettingDefinition:
    """The definition of one setting: its name, type, default value and metadata.

    Attributes:
        kind: str, int, float, bool or a `Literal` of strings.
        default: The value that a new run gets.
        neutral: The value with which the setting asks for nothing. It stays the same if the default changes.
    """

    name: str
    kind: Any
    default: Setting
    neutral: Setting
    about: SettingInfo


def _collect_definitions(settings: type[msgspec.Struct]) -> dict[str, SettingDefinition]:
    definitions = {}
    for field in msgspec.structs.fields(settings):
        about = next(annotation for annotation in field.type.__metadata__ if isinstance(annotation, SettingInfo))
        neutral = FROZEN_DEFAULTS[field.name]
        definitions[field.name] = SettingDefinition(field.name, field.type.__origin__, field.default, neutral, about)
    return definitions


SETTINGS: Mapping[str, SettingDefinition] = _collect_definitions(RunSettings)


def settings_in_group(group: str) -> tuple[str, ...]:
    """Return the names of all settings that are listed under the given help heading."""
    return tuple(name for name, entry in SETTINGS.items() if entry.about.group == group)
