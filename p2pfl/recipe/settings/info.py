"""Defines what a setting can declare: its bounds, its help heading and the commands that accept it."""

from dataclasses import dataclass
from typing import Annotated, TypeAlias

from msgspec import Meta

from p2pfl.recipe.settings.conditions import Condition

# Headings under which settings appear in `--help` and in error messages.
AVERAGING = "Averaging"
TRAINING = "Training"
DATA = "Data"
NETWORK = "Network"
PRIVACY = "Privacy"
ATTACK = "Byzantine attack"
SIMULATOR = "Simulator"
OUTPUT = "Output"

# Groups of commands that accept a setting as a flag.
SIMULATION_COMMANDS = ("simulate", "sweep", "audit")  # these accept every setting
LIVE_COMMANDS = (*SIMULATION_COMMANDS, "start", "demo")
PROPOSAL_COMMANDS = (*LIVE_COMMANDS, "propose")
DATASET_COMMANDS = ("dataset add", "dataset update", "dataset columns")
READING_COMMANDS = (
    *LIVE_COMMANDS,
    "describe",
    "evaluate",
    "predict",
    "recipe new",
    "topology compare",
    "statistics",
    *DATASET_COMMANDS,
)

MAX_SEED = 1 << 62
MAX_COUNT = 1 << 31  # upper bound for all counts
PositiveInt: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_COUNT)]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
OptionalSeed: TypeAlias = Annotated[int, Meta(ge=-1, le=MAX_SEED)]
NonNegativeFloat: TypeAlias = Annotated[float, Meta(ge=0)]
PositiveFloat: TypeAlias = Annotated[float, Meta(gt=0)]


@dataclass(frozen=True)
class SettingInfo:
    """Metadata of a setting, other than its type and default value.

    Attributes:
        text: The help text for `--help` and TOML comments, including the effect of larger or smaller values.
        group: The heading under which `--help` lists the setting.
        commands: The commands that accept the setting as a flag.
        shown: The commands that list the flag in `--help`. The others list it only in `--help-all`.
        changeable: The kinds of run ("live", "simulated") in which the setting may change after the start.
        headline: Whether the setting affects averaging, so that a run's first output line shows a non-default value.
        needs_neighbors: Whether the setting has no effect on a peer that trains alone.
        listed: Whether the value is a comma-separated list of names, and the flag can be repeated.
        any_names: Whether those names may contain commas, as column names can. Each name then needs a separate flag.
        reads: Whether the setting controls how this machine reads its data file, and is an argument of `load_data`.
        metavar: The placeholder for the value in `--help`, or "" to derive it from the type.
        unused_if: The conditions under which the setting has no effect. A run in which one holds warns the user.
    """

    text: str
    group: str
    commands: tuple[str, ...] = SIMULATION_COMMANDS
    shown: tuple[str, ...] = ()
    changeable: tuple[str, ...] = ()
    headline: bool = False
    needs_neighbors: bool = False
    listed: bool = False
    any_names: bool = False
    reads: bool = False
    metavar: str = ""
    unused_if: tuple[Condition, ...] = ()
