"""Lists the subcommands of `p2pfl`, and imports each one only when it is used."""

import copy
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from p2pfl.cli.output.help import CommandApp, colored_usage_errors, print_help

# The panels of `p2pfl --help`, with the most used commands first.
TOPICS: Mapping[str, Mapping[str, str]] = {
    "Train together with other peers": {
        "demo": "Watch five peers train together on this machine.",
        "start": "Train with other peers. In your own loop, call p2pfl.gossip.",
        "network": "Create a network, invite machines, rotate its key, ban a peer.",
        "forward": "Connect members at other sites through this machine's port.",
        "page": "Show running peers and saved runs in the browser.",
        "peers": "List the peers on the local network.",
        "doctor": "Diagnose why peers cannot discover or reach each other.",
        "describe": "Show how a table is read, and how several tables differ.",
        "evaluate": "Evaluate a saved model on test data.",
        "predict": "Make predictions on images, texts or the rows of a .csv file.",
        "export": "Write a model as an ONNX file, with a model card.",
        "relay": "Average encrypted models of peers that are not online together.",
    },
    "Compare topologies and algorithms on one machine": {
        "simulate": "Simulate a network of many peers.",
        "sweep": "Simulate every combination of several settings.",
        "analyze": "Generate tables, figures and a report from one or more runs.",
        "topology": "List, compare and draw topologies.",
        "algorithm": "List averaging algorithms, compressors and robust rules.",
        "average": "Measure how fast peers converge to an average, without training.",
        "recipe": "Create a project folder, or write or check a settings file.",
        "bench": "Measure speed, memory, and recovery from faults.",
    },
    "Train on data that stays with its owners": {
        "search": "Search a network for datasets.",
        "ask": "Query means, histograms and regressions over all owners' rows.",
        "propose": "Propose a training run to data owners.",
        "runs": "List the training runs you proposed, and download their models.",
        "model": "Publish trained models, and download those of other members.",
        "statistics": "Compute sums, means and regressions over all peers' rows.",
    },
    "Let others train on your data": {
        "dataset": "Publish a dataset. Others see its columns but never its rows.",
        "serve": "Make your published data discoverable, and receive requests.",
        "requests": "List, approve and deny requests to use your data.",
        "policy": "Write rules that approve or deny requests automatically.",
        "log": "List the models and query results released by this machine.",
        "privacy": "Show and limit the privacy budget (epsilon) spent on your data.",
        "audit": "Test what others could reconstruct from your model updates.",
    },
}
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
def _load_command(name: str) -> Any:
    """Import a subcommand and build its parser."""
    module = _import(_MODULES[name])
    parent = CommandApp(pretty_exceptions_enable=False, rich_markup_mode="rich")
    if hasattr(module, "app"):
        for member_name, path in _GROUP_MEMBERS.get(name, {}).items():
            module.app.command(member_name, epilog=_import(path).EXAMPLES)(_import(path).command)
        if name == "privacy":
            _import("privacy.ledger").register_commands(module.app)
        parent.add_typer(module.app, name=name)
    else:
        parent.command(name, epilog=module.EXAMPLES)(module.command)
    return typer.main.get_group(parent).commands[name]


class _LazyCommands(Mapping[str, Any]):
    def __getitem__(self, name: str) -> Any:
        return _load_command(name)

    def __iter__(self) -> Iterator[str]:
        return iter(_MODULES)

    def __len__(self) -> int:
        return len(_MODULES)


class RootGroup(TyperGroup):
    """The `p2pfl` command, whose subcommands are loaded on first use."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = _LazyCommands()  # type: ignore[assignment]  # no command is added later

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the global options that precede the command name."""
        with colored_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Parse the subcommand's arguments and run the subcommand."""
        with colored_usage_errors():
            return super().invoke(ctx)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the commands by topic, without importing them."""
        listing = copy.copy(self)
        listing.commands = {}
        for topic, summaries in TOPICS.items():
            for name, summary in summaries.items():
                listing.add_command(TyperCommand(name, short_help=summary, rich_help_panel=topic))
        print_help(listing, ctx)
