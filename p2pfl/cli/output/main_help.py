"""Formats `p2pfl --help`, which lists the commands by topic with the most used commands first."""

import textwrap
from collections.abc import Mapping
from typing import Any

import typer
from typer.core import TyperGroup

from p2pfl.cli.output.help import colored_usage_errors, print_help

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

_SUMMARIES = {name: summary for commands in TOPICS.values() for name, summary in commands.items()}
_INDENT = max(map(len, _SUMMARIES)) + 4
_INTRODUCTION = "Peers train on their own data and average models. Get started: p2pfl demo"
_FOOTER = "See p2pfl COMMAND --help. Global flags: --version --debug --install-completion"


def help_settings(name: str) -> dict[str, Any]:
    """Return the Typer settings for a top-level command: its one-line summary, or `hidden=True` if unlisted."""
    return {"short_help": _SUMMARIES[name]} if name in _SUMMARIES else {"hidden": True}


class TopicGroup(TyperGroup):
    """The top-level command group, which lists commands by topic and prints all usage errors."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the global options that precede the command name."""
        ctx.meta["has_arguments"] = bool(args)
        with colored_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Parse the subcommand's arguments and run the subcommand."""
        with colored_usage_errors():
            return super().invoke(ctx)

    def format_help(self, ctx: Any, formatter: Any) -> None:  # the types vary between Typer versions
        """Print the help directly and leave `formatter` empty, as Typer does when Rich is installed."""
        width = formatter.width
        lines = [self.get_usage(ctx), *textwrap.wrap(_INTRODUCTION, width)]
        for topic, commands in TOPICS.items():
            lines.append(typer.style(f"── {topic} ".ljust(width, "─"), bold=True))
            for name, summary in commands.items():
                first, *continuation = textwrap.wrap(summary, width - _INDENT)
                lines.append(f"  {typer.style(name, fg='cyan')}{' ' * (_INDENT - 2 - len(name))}{first}")
                lines += [" " * _INDENT + text for text in continuation]
        lines += textwrap.wrap(_FOOTER, width)
        print_help("\n".join(lines), nl=not ctx.meta.get("has_arguments"))  # --help adds its own line break
