"""Lists the subcommands of `p2pfl`, and imports each one only when it is used."""

from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

import typer

from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.main_help import TopicGroup, help_settings

# The values are modules in `p2pfl.cli`. A module defines either `command` and `EXAMPLES`, or the group `app`.
_MODULES: Mapping[str, str] = {
    "demo": "demo.command",
    "start": "peer.start",
    "forward": "grid.forward",
    "page": "peer.page",
    "peers": "peer.peers",
    "doctor": "peer.doctor",
    "describe": "models.describe",
    "evaluate": "models.evaluate",
    "predict": "models.predict",
    "export": "models.export",
    "analyze": "experiments.analyze",
    "average": "experiments.average",
    "statistics": "peer.statistics",
    "serve": "grid.serve",
    "search": "grid.search",
    "ask": "grid.ask",
    "propose": "grid.propose",
    "simulate": "experiments.simulate",
    "sweep": "experiments.sweep",
    "audit": "privacy.audit",
    "log": "grid.log",
    "network": "peer.network",
    "recipe": "experiments.recipe",
    "bench": "bench.command",
    "algorithm": "experiments.algorithm",
    "topology": "experiments.topology",
    "privacy": "privacy.epsilon",
    "relay": "peer.relay",
    "dataset": "grid.dataset",
    "model": "grid.model",
    "policy": "grid.policy",
    "requests": "grid.requests",
    "runs": "grid.runs",
}
# The commands of a group that have their own module.
_GROUP_MEMBERS: Mapping[str, Mapping[str, str]] = {
    "topology": {
        "compare": "experiments.topology_compare",
        "save": "experiments.topology_save",
        "measure": "experiments.topology_measure",
        "leakage": "experiments.leakage",
    },
    "bench": {"chaos": "bench.chaos"},
}


def _import(module: str) -> ModuleType:
    return import_module(f"p2pfl.cli.{module}")


@cache
def _load_command(name: str) -> Any:  # the type of a command varies between Typer versions
    """Import a subcommand and build its parser."""
    module, settings = _import(_MODULES[name]), help_settings(name)
    parent = CommandApp(pretty_exceptions_enable=False, rich_markup_mode="rich")
    if hasattr(module, "app"):
        for member_name, path in _GROUP_MEMBERS.get(name, {}).items():
            module.app.command(member_name, epilog=_import(path).EXAMPLES)(_import(path).command)
        if name == "privacy":
            _import("privacy.ledger").register_commands(module.app)
        parent.add_typer(module.app, name=name, **settings)
    else:
        parent.command(name, epilog=module.EXAMPLES, **settings)(module.command)
    return typer.main.get_group(parent).commands[name]


class _LazyCommands(Mapping[str, Any]):
    def __getitem__(self, name: str) -> Any:
        return _load_command(name)

    def __iter__(self) -> Iterator[str]:
        return iter(_MODULES)

    def __len__(self) -> int:
        return len(_MODULES)


class RootGroup(TopicGroup):
    """The `p2pfl` command, whose subcommands are loaded on first use."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = _LazyCommands()  # type: ignore[assignment]  # no command is added later
