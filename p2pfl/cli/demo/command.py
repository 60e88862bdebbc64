"""`p2pfl demo`: starts several peers as local processes that discover each other and train a model together."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.demo.hospital import prompt_for_patients
from p2pfl.cli.demo.keyboard import prompt_for_sentences
from p2pfl.cli.demo.page import DemoPage
from p2pfl.cli.demo.results import print_results
from p2pfl.cli.demo.run import Demo, default_peer_names
from p2pfl.cli.demo.voice import print_confused_digits
from p2pfl.cli.options import checks
from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import apply_preset, check_finite_rounds, validate_settings
from p2pfl.cli.options.monitoring import start_monitoring
from p2pfl.cli.options.page import AllowHost, NoPage, Page, writes_to_terminal
from p2pfl.cli.options.project_folder import is_project_path, read_project
from p2pfl.cli.options.recipe_flags import Settings, setting_option, with_settings
from p2pfl.cli.options.run_folders import create_run_folder, lock_new_run_folder
from p2pfl.cli.options.table_options import suggest_table_options
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import print_json
from p2pfl.demo.scenarios import DIGITS, DIGITS_DATA, SCENARIOS, Scenario, digits_settings, scenario_named
from p2pfl.errors import P2pflError, UsageError
from p2pfl.lazy_torch import import_with_torch
from p2pfl.recipe.auto import describe_choices, implies_encoding
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.settings import NETWORK, OUTPUT, SETTINGS
from p2pfl.specs import is_function_reference
from p2pfl.storage.run_layout import MODELS_DIR
from p2pfl.types import AUTO, ENCODING_VERSION, Setting

# These let the user try the trained models. They run after the peers have exited, and import PyTorch only then.
_ENDINGS = {"hospital": prompt_for_patients, "voice": print_confused_digits, "keyboard": prompt_for_sentences}
EXAMPLES = """Examples:

p2pfl demo
p2pfl demo hospital
p2pfl demo voice --no-ending
p2pfl demo my-project/
p2pfl demo --peers 8 --topology torus --alpha 0.1
p2pfl demo --preset thin
p2pfl demo --secure --topology complete
p2pfl demo --rounds 5 --no-baselines --json"""

_MAX_PEERS = 64
_MAX_WRITERS = 10  # without --peers, text data gets one peer per author, up to this number
_DEFAULT_PEERS = 5


@with_settings("demo", alpha="0.3, or 0 with --target or text data")
def command(
    *,
    context: typer.Context,
    scenario: Annotated[
        str,
        typer.Argument(
            metavar="SCENARIO|PROJECT/",
            help=f"Demo to run. {DIGITS}: five peers each see only some digits; "
            + "".join(f"{name}: {each.title[0].lower()}{each.title[1:]}; " for name, each in SCENARIOS.items())
            + "my-project/: your project (see p2pfl recipe new).",
        ),
    ] = DIGITS,
    peers: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=_MAX_PEERS,
            metavar="N",
            help="Number of peers, one process each (the keyboard demo uses two in total).",
            show_default=str(_DEFAULT_PEERS),
            rich_help_panel=NETWORK,
        ),
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option("--insecure", help="Disable encryption between the peers.", hidden=True, rich_help_panel=NETWORK),
    ] = False,
    data: Annotated[str | None, setting_option("data")] = None,
    read_settings: Settings,
    settings: Settings,
    preset: options.Preset = None,
    baselines: Annotated[
        bool,
        typer.Option(
            "--baselines/--no-baselines",
            help="Also train each peer alone, and one model on all data, as baselines.",
            rich_help_panel=OUTPUT,
        ),
    ] = True,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER", help="Output folder of the run.", show_default="runs/demo-…", rich_help_panel=OUTPUT
        ),
    ] = None,
    ending: Annotated[
        bool,
        typer.Option(
            "--ending/--no-ending",
            help="After training, let you try the models in the terminal.",
            hidden=True,
            rich_help_panel=OUTPUT,
        ),
    ] = True,
    metrics: Annotated[list[str] | None, setting_option("metrics", visible=False)] = None,
    validation: Annotated[float, setting_option("validation", visible=False)] = 0.0,
    keep: Annotated[list[str] | None, setting_option("keep", visible=False)] = None,
    track: options.Track = None,
    page: Page = None,
    allow_host: AllowHost = None,
    no_page: NoPage = False,
    log_json: options.LogJson = None,
    verbose: options.Verbose = False,
    json: options.Json = False,
) -> None:
    """Run several peers on this machine that train on different data and average their models.
    A demo's own settings replace the defaults below.
    """
    console = printing.console(json)
    check_finite_rounds(settings)

    # A project folder runs like the digits demo, with the project's own data and settings.
    if scenario.lower() not in (DIGITS, *SCENARIOS) and is_project_path(scenario):
        project = read_project(Path(scenario), context, settings, read_settings)
        data = project.data
        read_settings = project.read_settings
        metrics = metrics or project.metrics
        validation = validation or project.validation
        keep = keep or project.keep
        peers = project.peers
        settings = {"alpha": 0.0, **project.settings}
        scenario = DIGITS
        if peers > _MAX_PEERS:
            raise UsageError(f"{peers} peers are too many for a demo. Set --peers to at most {_MAX_PEERS}.")
    selected, peers, data = _choose_scenario(scenario, peers, data)
    defaults: Settings = {
        "seed": SETTINGS["seed"].default,
        # Label skew is off by default for tables, texts and scenarios, which may have no classes.
        "alpha": 0.3 if not read_settings.get("target") and selected is None and not _is_text(data) else 0.0,
        "min_peers": peers,
    }
    from p2pfl.live.processes.pool import start_fork_server
    from p2pfl.telemetry.trackers.resolve import resolve_tracker
    from p2pfl.telemetry.trackers.tracker_sink import TrackerSink

    def print_notice(text: str) -> None:
        console.print(Text(text))

    holder_scenario = selected if _is_split_by_holder(selected, data, peers, settings) else None
    names = holder_scenario.names if holder_scenario else default_peer_names(peers)
    with ExitStack() as stack:
        folder = stack.enter_context(_run_folder(out))
        demo_page = DemoPage(names, folder, data, holder_scenario)
        # Start the web page first, because importing PyTorch takes several seconds.
        stack.enter_context(demo_page.serve(console, page, no_page or (json and page is None), allow_host))
        start_fork_server()

        # Complete the settings with the demo's defaults, and check them.
        user_settings = apply_preset(preset, settings, console)
        defaults |= selected.settings_for(user_settings) if selected else digits_settings(user_settings, data)
        settings = validate_settings(**{**defaults, **user_settings})
        read_settings = _with_implied_encoding(read_settings, settings)
        settings = {"rounds": SETTINGS["rounds"].default, **_resolve_auto(settings, data, read_settings, console)}
        _check_topology(settings, peers)
        import_with_torch("p2pfl.data.sources.load", "p2pfl.learning.training.learner_builder")
        from p2pfl.data.sources.load import check_default_model

        check_default_model({**settings, **read_settings, "data": data})
        checks.check_secure_has_tls(settings, insecure)
        demo_page.show_settings(settings)

        telemetry = stack.enter_context(start_monitoring(None, log_json, verbose, print_notice))
        metric_options = checks.evaluation_options(metrics, validation, keep)
        sinks = telemetry.sinks
        if track is not None:
            tracked = TrackerSink(resolve_tracker(track), print_notice, folder)
            stack.callback(tracked.close)
            sinks = (*sinks, tracked)

        demo = Demo(
            settings=settings,
            names=names,
            data=data,
            read_settings=read_settings,
            folder=folder,
            console=console,
            insecure=insecure,
            sinks=sinks,
            page=demo_page,
            scenario=holder_scenario,
            metric_options=metric_options,
        )
        summary = demo.run(baselines)
        if json:
            print_json(summary)
        else:
            print_results(console, summary, holder_scenario, demo.next_commands())
        _check_models_saved(demo)
        if not json:
            if ending and holder_scenario and summary["members"]:
                _try_models_interactively(holder_scenario, folder, console, str(settings.get("model", "")))
            demo_page.wait_until_closed(console)


def _choose_scenario(name: str, peers: int | None, data: str | None) -> tuple[Scenario | None, int, str]:
    """Return the scenario, the number of peers and the dataset, with defaults for what the user has left open.

    The scenario is None for the digits demo, and for text data, for which a scenario's model and settings do not work.
    """
    scenario = scenario_named(name)
    if scenario is None or (data is not None and _is_text(data)):
        peers = peers or _count_writers(data) or _DEFAULT_PEERS
        return None, peers, DIGITS_DATA if data is None else data
    if data is None:
        scenario.check_installed()
        scenario = scenario.with_peers(peers or scenario.peers)
        data = scenario.data
    return scenario, peers or scenario.peers, data


def _is_split_by_holder(scenario: Scenario | None, data: str, peers: int, settings: Settings) -> bool:
    """Return whether each peer represents one of the scenario's data holders."""
    if scenario is None or not scenario.owns(data):
        return False
    return len(scenario.holders) == peers and not settings.get("alpha")


def _check_models_saved(demo: Demo) -> None:
    unsaved = [name for name in demo.survivors if not demo.model_path(name).exists()]
    if unsaved:
        noun = "models" if len(unsaved) > 1 else "model"
        models = f"the {noun} of {', '.join(unsaved)}"
        raise P2pflError(f"{models} could not be saved to {demo.folder / MODELS_DIR}. See the messages above.")


def _with_implied_encoding(read_settings: Settings, settings: Settings) -> Settings:
    if not implies_encoding(settings):
        return read_settings
    version = read_settings.get("encoding_version") or ENCODING_VERSION
    return {**read_settings, "auto_encoding": True, "encoding_version": version}


def _resolve_auto(settings: Settings, data: str, read_settings: Settings, console: Console) -> Settings:
    """Replace "auto" with ordinary settings, so that the peers and the baselines use the same ones."""
    from p2pfl.data.sources.load import load_data
    from p2pfl.learning.models.named import data_profile
    from p2pfl.recipe.from_settings import resolve_auto

    with suggest_table_options(data, reading := read_options(read_settings)):
        profile = data_profile(load_data(data, **reading)) if settings.get("model") == AUTO else None
    resolved = resolve_auto(settings, profile, int(settings["min_peers"]))
    if profile is not None:
        printing.print_prose(console, describe_choices(resolved))
    return resolved


def _is_text(data: str) -> bool:
    """Return whether `data` is a text dataset. The text reader is not imported for the default dataset."""
    if data == DIGITS_DATA:
        return False
    from p2pfl.data.text.reading import parse_text_source

    return parse_text_source(data) is not None


def _count_writers(data: str | None) -> int:
    """Return the number of authors in a text dataset, or 0 if it is not text or has too many for one process each.

    Raises:
        DataError: The texts cannot be read.
    """
    if data is None or not _is_text(data):
        return 0
    from p2pfl.data.text.reading import parse_text_source, read_texts

    source = parse_text_source(data)
    writers = len(set(read_texts(source).writers)) if source is not None else 0
    return writers if writers <= _MAX_WRITERS else 0


def _try_models_interactively(scenario: Scenario, folder: Path, console: Console, model: str) -> None:
    """Let the user try the trained models, if the demo runs in an interactive terminal. Ctrl-C exits."""
    if not (sys.stdin.isatty() and writes_to_terminal(console)):
        return
    custom_model = model if is_function_reference(model) else None
    console.print()
    try:
        _ENDINGS[scenario.name](folder, console, custom_model)
    except KeyboardInterrupt, EOFError:  # Ctrl-D raises EOFError
        console.print()


@contextmanager
def _run_folder(out: Path | None) -> Iterator[Path]:
    """Create and lock the run folder while the context is active.

    A default folder is removed afterward if it is still empty.
    """
    with lock_new_run_folder(out or create_run_folder("demo")) as folder:
        try:
            yield folder
        finally:
            if out is None:
                with suppress(OSError):  # the folder is not empty
                    folder.rmdir()


def _check_topology(settings: dict[str, Setting], peers: int) -> None:
    from p2pfl.protocol.rounds.neighborhood import why_cannot_start
    from p2pfl.recipe.from_settings import build_network_recipe
    from p2pfl.recipe.protocol_rules import build_protocol_rules

    recipe = build_network_recipe(settings)
    recipe.build_topology(peers)
    blocker = why_cannot_start(build_protocol_rules(recipe), peers, 0, peers_flag="--peers")
    if blocker:
        raise UsageError(blocker)
