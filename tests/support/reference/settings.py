"""Generates the reference of recipe settings from `p2pfl.recipe.settings`."""

import json
from typing import get_args

import msgspec

from p2pfl.recipe.settings import MAX_COUNT, MAX_SEED, SETTINGS, NetworkSettings, RunSettings, SettingDefinition
from tests.support.reference.commands import format_help, setting_flag
from tests.support.reference.components import SECTION_OF_SETTING
from tests.support.reference.formatting import anchor, code_list, fence, format_value, page, paragraph, table

_TYPE_NAMES = {str: "string", int: "integer", float: "number", bool: "boolean"}
_BOUNDS = {"ge": "at least", "gt": "greater than", "le": "at most", "lt": "less than"}
_UNSET_SETTINGS = ("buffers",)  # their descriptions say what happens without a value
_RUN_KINDS = {"live": "live run", "simulated": "simulation"}
_RELATED_PAGES = {
    **dict.fromkeys(("step_s", "latency", "bandwidth", "churn", "engine"), "[simulation reference](simulation.md)"),
    **dict.fromkeys(("target", "task", "missing", "ignore"), "[reference of data formats](data_formats.md)"),
    **dict.fromkeys(("share", "buffers", "tune", "personalize", "metrics"), "[training reference](training.md)"),
}


def render() -> str:
    groups: dict[str, list[SettingDefinition]] = {}
    for setting in SETTINGS.values():
        groups.setdefault(f"{setting.about.group} settings", []).append(setting)
    overview = [
        (f"[{title}](#{anchor(title)})", ", ".join(f"[`{setting.name}`](#{setting.name})" for setting in settings))
        for title, settings in groups.items()
    ]
    blocks = [
        paragraph(
            "A *recipe* contains the settings of a run. You can specify a setting as a key in a TOML file, as a "
            "command-line flag, or as a keyword argument in Python. The following examples are equivalent:"
        ),
        fence("text", 'topology = "torus"  # in recipe.toml\nbatch_size = 64'),
        fence("console", "p2pfl simulate --topology torus --batch-size 64"),
        fence("py", 'p2pfl.simulate(topology="torus", batch_size=64)'),
        paragraph(
            "Flags override the settings in a file. In a TOML file, all keys are at the top level, except that the "
            "privacy settings may also be in a `[privacy]` table. To create a file that lists every setting, run "
            "`p2pfl recipe new recipe.toml`."
        ),
        paragraph(
            "All members of a live run must agree on the settings whose scope is *network-wide*. The other settings "
            "are *local*: they configure a simulation, or the data and output of a single peer. Not every command "
            "accepts every setting. The page of each [command](commands.md) lists those that it accepts."
        ),
        paragraph(
            "Most settings are fixed once a run has started. The description of a setting states whether you can "
            "change it when you resume the run. If `epsilon` is set, you cannot change `rounds`, because the noise "
            "was calibrated for that number of rounds."
        ),
        paragraph(
            "If you give a setting that has no effect on your run, p2pfl warns about it. Counts can be at most "
            f"2^{MAX_COUNT.bit_length() - 1}, and seeds at most 2^{MAX_SEED.bit_length() - 1}."
        ),
        table(("Group", "Settings"), overview),
    ]
    for title, settings in groups.items():
        blocks.append(f"## {title}")
        for setting in settings:
            blocks += _describe_setting(setting)
    return page("Settings", *blocks)


def _describe_setting(setting: SettingDefinition) -> list[str]:
    about, flag = setting.about, setting_flag(setting.name)
    text = format_help(about.text)
    if setting.name in SECTION_OF_SETTING:
        section = SECTION_OF_SETTING[setting.name]
        text += f" See [{section.lower()}](components.md#{anchor(section)})."
    elif setting.name in _RELATED_PAGES:
        text += f" See the {_RELATED_PAGES[setting.name]}."
    flags = code_list([flag, f"--no-{flag[2:]}"] if setting.kind is bool else [flag])
    scope = "network-wide" if setting.name in NetworkSettings.__struct_fields__ else "local"
    run_kinds = " or a ".join(_RUN_KINDS[kind] for kind in about.changeable)
    reasons = ", or if ".join(condition.reason for condition in about.unused_if)
    default = json.dumps(setting.default) if setting.kind not in (int, float) else format_value(setting.default)
    default = "not set by default" if setting.name in _UNSET_SETTINGS else f"default `{default}`"
    if about.listed:
        text += " The flag can be repeated."
    if run_kinds:
        text += f" You can change the value when you resume a {run_kinds}."
    if reasons:
        text += f" The setting has no effect if {reasons}."
    facts = f"{flags} ({_describe_type(setting)}; {default}; {scope})"
    return [f"### `{setting.name}`", paragraph(facts), paragraph(text)]


def _describe_type(setting: SettingDefinition) -> str:
    if choices := get_args(setting.kind):
        return f"one of {code_list([choice or json.dumps(choice) for choice in choices])}"
    if setting.about.listed:
        return "string of comma-separated values"
    field = next(field for field in msgspec.structs.fields(RunSettings) if field.name == setting.name)
    bounds = [
        f"{words} {limit}"
        for constraint in field.type.__metadata__
        if isinstance(constraint, msgspec.Meta)
        for key, words in _BOUNDS.items()
        if (limit := getattr(constraint, key)) not in (None, MAX_COUNT, MAX_SEED)
    ]
    return ", ".join(filter(None, [_TYPE_NAMES[setting.kind], " and ".join(bounds)]))
