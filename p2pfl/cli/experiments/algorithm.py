"""`p2pfl algorithm`: lists the available averaging algorithms, compressors and optimizers, with their costs."""

from difflib import get_close_matches
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.averaging.catalog_cache import ComponentInfo, load_component_catalog
from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.tables import print_key_values, print_table, text_column
from p2pfl.command_lines import command_line, setting_arguments
from p2pfl.errors import UsageError
from p2pfl.printable import shell_join
from p2pfl.recipe.presets import PRESETS, Preset
from p2pfl.recipe.user_code.loading import register_custom_functions
from p2pfl.specs import plugins

EXAMPLES = """Examples:

p2pfl algorithm list

p2pfl algorithm show gradient-tracking

p2pfl algorithm show mine.py:dpsgd"""

_SECTION_TITLES = {
    "algorithm": "--algorithm",
    "compressor": "--compressor",
    "robust": "--robust",
    "optimizer": "--optimizer",
    "lr_schedule": "--lr-schedule",
    "loss": "--loss",
    "attack": "--attack",
}
_JSON_KEYS = {
    "algorithm": "algorithms",
    "compressor": "compressors",
    "robust": "rules",
    "optimizer": "optimizers",
    "lr_schedule": "lr_schedules",
    "loss": "losses",
    "attack": "attacks",
}

app = CommandApp(
    help="List averaging algorithms, compressors and defenses against attacks, with their requirements and costs.",
    epilog=EXAMPLES,
    no_args_is_help=True,
)


@app.command("list", epilog="Example:\n\np2pfl algorithm list --json")
def list_(json: options.Json = False) -> None:
    """List the available averaging algorithms, compressors, robust rules, optimizers, losses, attacks and presets."""
    choices = load_component_catalog()
    if json:
        by_kind = {
            key: [choice_to_json(entry) for entry in choices if entry.kind == kind] for kind, key in _JSON_KEYS.items()
        }
        printing.print_json({**by_kind, "presets": {name: _preset_to_json(entry) for name, entry in PRESETS.items()}})
        return
    console = printing.console(json)
    for kind, title in _SECTION_TITLES.items():
        _print_components(console, title, kind, [entry for entry in choices if entry.kind == kind])
        console.print()
    presets = (
        (name, f"{preset.what}: {shell_join(setting_arguments(preset.settings))}") for name, preset in PRESETS.items()
    )
    print_table(console, ("--preset", text_column()), presets)
    console.print()
    console.print(
        "traffic: bytes sent to each neighbor per round. memory: extra state that a peer stores between rounds. Both "
        "are multiples of the model size.",
        style="dim",
    )
    console.print("Run `p2pfl algorithm show NAME` to see options, sources and an example.", style="dim")


@app.command(
    epilog="Examples:\n\np2pfl algorithm show d2\n\np2pfl algorithm show quantize --json\n\n"
    "p2pfl algorithm show mine.py:dpsgd"
)
def show(
    name: Annotated[
        str,
        typer.Argument(
            help="Name of an algorithm, compressor, robust rule, optimizer, loss, attack or preset, or a custom "
            "function such as mine.py:dpsgd.",
            show_default=False,
        ),
    ],
    json: options.Json = False,
) -> None:
    """Describe an algorithm or other component: its options, requirements, costs, source and an example command."""
    console = printing.console(json)
    if name in PRESETS:
        if json:
            printing.print_json({"name": name, **_preset_to_json(PRESETS[name])})
        else:
            console.print(Text(f"{name}: {PRESETS[name].what}", style="bold"))
            printing.print_line(console, command_line("simulate", *setting_arguments(PRESETS[name].settings)))
        return
    choices = {entry.name: entry for entry in load_component_catalog()}
    if name.partition(":")[0] not in choices and plugins.split_function_spec(name) is not None:
        choices, name = {"": _describe_custom(name)}, ""
    base_name = name.partition(":")[0]
    if base_name not in choices and base_name.partition("+")[0] == "nnm":
        base_name = next(entry for entry in choices if entry.startswith("nnm+"))
    if base_name not in choices:
        close_matches = get_close_matches(base_name.lower(), choices, n=1)
        hint = (
            f"Did you mean {close_matches[0]!r}?" if close_matches else "Run `p2pfl algorithm list` to see all names."
        )
        raise UsageError(f"there is no algorithm, compressor, rule, optimizer, attack or preset named {name!r}. {hint}")
    if json:
        printing.print_json(choice_to_json(choices[base_name]))
    else:
        _print_choice(console, choices[base_name])


def _describe_custom(name: str) -> ComponentInfo:
    """Import the custom function `name`, such as mine.py:dpsgd, and describe the component that it returns."""
    from p2pfl.recipe.catalog import describe_custom_component  # imported late because it loads PyTorch

    register_custom_functions({"algorithm": name})
    return describe_custom_component(name)


def choice_to_json(choice: ComponentInfo) -> dict[str, Any]:
    """Return the description of a component as a dictionary for `--json`.

    Traffic and memory costs are included only for components that take part in averaging.
    """
    costs = {
        "shares": round(choice.shares, 4),
        "memory": round(choice.memory, 4),
        "memory_each_neighbor": choice.each,
    }
    return {
        "name": choice.name,
        "what": choice.what,
        "more": choice.more,
        "options": choice.options,
        "needs": choice.needs,
        **(costs if choice.is_averaging_component else {}),
        "source": choice.source,
        "example": example_command(choice),
    }


def example_command(choice: ComponentInfo) -> str:
    """Return an example `p2pfl simulate` command that uses the component."""
    flags = {choice.kind: choice.name, **choice.along}
    return command_line("simulate", "--data", "digits", "--peers", 25, "--alpha", 0.1, *setting_arguments(flags))


def _print_components(console: Console, title: str, kind: str, components: list[ComponentInfo]) -> None:
    """Print the table of the components of one kind, with their traffic and memory if they take part in averaging."""
    has_costs = kind in ("algorithm", "compressor", "robust")
    rows: list[tuple[str | Text, ...]] = []
    for entry in components:
        details = f"\nrequires: {entry.needs}"
        if entry.citation:
            details += f" · {entry.citation}"
        costs = [_format_multiple(entry.shares), _format_memory(entry)] if has_costs else []
        rows.append((entry.name, *costs, Text(entry.what).append(Text(details, style="dim"))))
    cost_titles = ("traffic", "memory") if has_costs else ()
    print_table(console, (title, *cost_titles, text_column()), rows)


def _print_choice(console: Console, choice: ComponentInfo) -> None:
    """Print the description of one component, followed by its options, costs, source and an example command."""
    console.print(Text(f"{choice.name}: {choice.what}"), style="bold")
    for paragraph in filter(None, choice.more.splitlines()):
        console.print(Text(paragraph))
    option_list = ", ".join(key if value is None else f"{key}={value}" for key, value in choice.options.items())

    rows = {"options": option_list or "none", "requires": choice.needs}
    if choice.is_averaging_component:
        rows["traffic"] = f"{_format_multiple(choice.shares)} the model size, sent to each neighbor per round"
        if choice.memory:
            scope = " for each neighbor" if choice.each else ""
            rows["memory"] = f"{_format_multiple(choice.memory)} the model size, stored between rounds{scope}"
        else:
            rows["memory"] = "no extra state"
    if choice.source:
        rows["source"] = choice.source
    rows["example"] = example_command(choice)
    print_key_values(console, rows.items())


def _preset_to_json(preset: Preset) -> dict[str, Any]:
    return {"what": preset.what, "settings": dict(preset.settings)}


def _format_multiple(size: float) -> str:
    return f"{size:.2g}×"


def _format_memory(choice: ComponentInfo) -> str:
    if not choice.memory:
        return "–"
    return _format_multiple(choice.memory) + (" per neighbor" if choice.each else "")
