"""Declares the options of `p2pfl start`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from p2pfl.cli.options import common as options
from p2pfl.cli.options.page import AllowHost, NoPage, Page
from p2pfl.cli.options.project_folder import ProjectFolderArgument
from p2pfl.cli.options.recipe_flags import Settings, setting_option
from p2pfl.cli.options.service import AsService
from p2pfl.limits import MAX_MEMBERS
from p2pfl.recipe.settings import DATA, NETWORK, OUTPUT, SETTINGS, TRAINING

STANDBY_OPTIONS = ("max_peers", "max_hours", "max_gb", "submitter")


def _standby_option(text: str, metavar: str, **limits: Any) -> Any:
    return typer.Option(metavar=metavar, help=f"With --standby, {text}", hidden=True, rich_help_panel=NETWORK, **limits)


@dataclass(kw_only=True)
class StartOptions:
    """The parsed command line. The recipe's settings and the extensions' options are each collected in a dictionary."""

    context: typer.Context
    study: ProjectFolderArgument = None
    name: options.Name = None
    network: options.Network = None
    join: options.Join = None
    peer: options.Peer = None
    port: options.Port = None
    interface: options.Interface = None
    announce: options.Announce = None
    no_forward: options.NoForward = False
    wait: Annotated[
        float | None,
        typer.Option(
            min=0,
            metavar="SECONDS",
            help="Stop waiting and exit if the first round has not started within this many seconds.",
            hidden=True,
            rich_help_panel=NETWORK,
        ),
    ] = None
    run_name: options.RunName = ""
    identity: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="File that contains this peer's private identity key.",
            show_default="the key stored for the peer's name in P2PFL_HOME",
            hidden=True,
            rich_help_panel=NETWORK,
        ),
    ] = None
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help="Disable encryption. The peer then only accepts local connections unless you pass --interface.",
            hidden=True,
            rich_help_panel=NETWORK,
        ),
    ] = False
    data: options.Data = "mnist10k"
    read_settings: Settings
    part: Annotated[
        str | None,
        typer.Option(metavar="I/N", help="Train on data partition I of N (2/5), or auto.", rich_help_panel=DATA),
    ] = None
    column: options.Column = None
    image_shape: options.ImageShape = None
    settings: Settings
    preset: options.Preset = None
    device: Annotated[
        str,
        typer.Option(
            metavar="TEXT", help="Device to train on: auto, cpu, cuda or mps.", hidden=True, rich_help_panel=TRAINING
        ),
    ] = "auto"
    mixed_precision: Annotated[
        Literal["bfloat16", "float16"] | None,
        typer.Option(
            metavar="NAME", help=SETTINGS["mixed_precision"].about.text, hidden=True, rich_help_panel=TRAINING
        ),
    ] = None
    threads: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Number of CPU threads.",
            show_default="the cores are divided among the peers on this machine",
            hidden=True,
            rich_help_panel=TRAINING,
        ),
    ] = None
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Output folder for models, metrics and checkpoints.",
            show_default="runs/NETWORK-…",
            rich_help_panel=OUTPUT,
        ),
    ] = None
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="Resume from the last checkpoint in --out. If there is no checkpoint, a new run starts in that "
            "folder, so the same command works for every start.",
            rich_help_panel=OUTPUT,
        ),
    ] = False
    service: AsService = False
    standby: Annotated[
        bool,
        typer.Option("--standby", help="Wait for the runs of p2pfl sweep --on lan.", rich_help_panel=NETWORK),
    ] = False
    max_peers: Annotated[
        int, _standby_option("the number of peers that this machine may host.", "N", min=1, max=MAX_MEMBERS)
    ] = 1
    max_hours: Annotated[float, _standby_option("the hours that runs may take per day.", "HOURS", min=0, max=24)] = 12
    max_gb: Annotated[float, _standby_option("the disk space that runs may fill.", "GB", min=0, max=1e6)] = 10
    submitter: Annotated[
        list[str] | None,
        _standby_option("the name or ID of a member who may submit runs. Required with your own data.", "MEMBER"),
    ] = None
    page: Page = None
    allow_host: AllowHost = None
    no_page: NoPage = False
    validation: Annotated[float, setting_option("validation", visible=False)] = 0.0
    keep: Annotated[list[str] | None, setting_option("keep", visible=False)] = None
    track: options.Track = None
    metrics: options.MetricsOrAddress = None
    log_json: options.LogJson = None
    log_mb: options.LogMegabytes = 16
    verbose: options.Verbose = False
    json: options.Json = False
    extensions: dict[str, Any]
