"""Declares the command-line options that several commands share."""

from pathlib import Path
from typing import Annotated

import typer

from p2pfl.cli.options.recipe_flags import setting_option
from p2pfl.network.addresses.host_port import validate_announced_addresses
from p2pfl.recipe.settings import AVERAGING, DATA, NETWORK, OUTPUT, SIMULATOR

Preset = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Named group of settings, which your other flags override. The preset 'thin' minimizes network traffic.",
        show_default=False,
        hidden=True,
        rich_help_panel=AVERAGING,
    ),
]
Data = Annotated[str, setting_option("data")]
Column = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=VALUES",
        help="Declare a .csv column's range (NAME=LOW:HIGH) or categories (NAME=A,B,…) instead of inferring them from "
        "the rows. For a published table, NAME=date declares dates. Can be repeated.",
        show_default=False,
        rich_help_panel=DATA,
    ),
]
ImageShape = Annotated[
    str | None,
    typer.Option(
        metavar="CxHxW",
        help="Channels (1 or 3), height and width for a folder of images, such as 1x28x28.",
        hidden=True,
        show_default=False,
        rich_help_panel=DATA,
    ),
]
Bins = Annotated[
    list[str] | None,
    typer.Option(
        metavar="[COLUMN=]FROM:TO:COUNT",
        help="Add a histogram with COUNT bins of equal width, for one column or for all columns. Can be repeated.",
    ),
]
Recipe = Annotated[
    Path | None,
    typer.Argument(
        metavar="RECIPE",
        help="Settings file, or project folder created by p2pfl recipe new. Flags override its settings.",
        show_default=False,
    ),
]
Query = Annotated[
    str,
    typer.Argument(
        metavar="QUERY",
        help='Tags, such as "#mnist #train", and words to find in names and descriptions. All terms must match.',
    ),
]
Name = Annotated[
    str | None,
    typer.Option(metavar="TEXT", help="Name of this peer.", show_default="the host name", rich_help_panel=NETWORK),
]
Network = Annotated[
    str | None,
    typer.Option(
        metavar="TEXT",
        help="Network to join. Its key must be stored on this machine.",
        show_default="this machine's only one",
        rich_help_panel=NETWORK,
    ),
]
Join = Annotated[
    str | None,
    typer.Option(
        metavar="CODE|FILE",
        help="Join a network with a code from p2pfl network invite, or with a key file. Pass - to enter the key at a "
        "prompt. Only needed the first time.",
        rich_help_panel=NETWORK,
    ),
]
Peer = Annotated[
    list[str] | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address of another peer, if multicast is blocked.",
        rich_help_panel=NETWORK,
    ),
]
Port = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=65535,
        metavar="N",
        help="Port to listen on.",
        show_default="the first free port from 7470",
        hidden=True,
        rich_help_panel=NETWORK,
    ),
]
Interface = Annotated[
    str | None,
    typer.Option(
        metavar="TEXT",
        help="Network interface to use, by name or address.",
        show_default="all",
        hidden=True,
        rich_help_panel=NETWORK,
    ),
]
Announce = Annotated[
    list[str] | None,
    typer.Option(
        metavar="HOST[:PORT]",
        help="Address at which other sites reach this machine, such as a DNS name or a port that a router or Docker "
        "forwards. PORT defaults to the listening port. Can be repeated.",
        callback=validate_announced_addresses,  # before an invitation code is used up
        hidden=True,
        rich_help_panel=NETWORK,
    ),
]
RunName = Annotated[
    str,
    typer.Option(
        "--run", metavar="NAME", help="Train only with peers of this run name.", hidden=True, rich_help_panel=NETWORK
    ),
]
NoForward = Annotated[
    bool,
    typer.Option(
        "--no-forward",
        help="Do not forward connections between members that cannot reach each other.",
        hidden=True,
        rich_help_panel=NETWORK,
    ),
]
Seconds = Annotated[
    float, typer.Option(min=0.1, max=3600, help="Number of seconds to wait for other peers to respond.")
]
RayAddress = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address of the Ray cluster to run on. By default, a cluster is started on this machine.",
        hidden=True,
        show_default=False,
        rich_help_panel=SIMULATOR,
    ),
]
Baselines = Annotated[
    str | None,
    typer.Option(
        metavar="NAMES",
        help="Baselines to compare with: any of alone,pooled,fedavg, or all.",
        show_default=False,
        rich_help_panel=OUTPUT,
    ),
]
Resume = Annotated[
    bool, typer.Option("--resume", help="Resume from the last checkpoint in --out.", rich_help_panel=OUTPUT)
]
Metrics = Annotated[
    str | None,
    typer.Option(
        metavar="[HOST:]PORT",
        help="Serve Prometheus metrics on this port, under /metrics. Without HOST, only this machine can connect.",
        hidden=True,
        rich_help_panel=OUTPUT,
    ),
]
MetricsOrAddress = Annotated[
    list[str] | None,
    typer.Option(
        metavar="FUNCTION|PORT",
        help="Custom metric function to evaluate the model with, such as mine.py:norm. A value of the form "
        "[HOST:]PORT serves Prometheus metrics at that address instead. Without HOST, only this machine can connect.",
        hidden=True,
        rich_help_panel=OUTPUT,
    ),
]
Track = Annotated[
    str | None,
    typer.Option(
        metavar="TRACKER",
        help="Also log each round's metrics to tensorboard:FOLDER, or to a custom function such as mine.py:tracker "
        "(for MLflow, Weights & Biases and other trackers).",
        hidden=True,
        rich_help_panel=OUTPUT,
    ),
]
LogJson = Annotated[
    str | None,
    typer.Option(
        metavar="FILE",
        help="Append all events to this file as JSON lines. Pass - for stderr.",
        hidden=True,
        rich_help_panel=OUTPUT,
    ),
]
LogMegabytes = Annotated[
    int,
    typer.Option(
        min=1,
        metavar="N",
        help="Rotate events.jsonl and the --log-json file when they reach this size in MB. The last 10 files are kept.",
        hidden=True,
        rich_help_panel=OUTPUT,
    ),
]
Verbose = Annotated[
    bool,
    typer.Option(
        "--verbose",
        "-v",
        help="Print more details, and log on stderr what was rejected or dropped.",
        hidden=True,
        rich_help_panel=OUTPUT,
    ),
]
Json = Annotated[
    bool,
    typer.Option("--json", help="Print only a single JSON object on stdout.", rich_help_panel=OUTPUT),
]
FigureWidth = Annotated[
    float | None,
    typer.Option(
        "--width",
        metavar="MM",
        help="Width of all figures in mm, such as 85 for a journal column or 180 for a full page \\[default: chosen "
        "per figure].",
    ),
]
