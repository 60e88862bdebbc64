"""Implements `p2pfl start`, which runs one peer of a network."""

import inspect
import math
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import checks
from p2pfl.cli.options.checks import apply_preset, parse_peer_part, validate_settings
from p2pfl.cli.options.declared_columns import declared_preprocessing, parse_image_shape
from p2pfl.cli.options.join_code import load_or_join_network
from p2pfl.cli.options.monitoring import Telemetry, start_monitoring
from p2pfl.cli.options.page import check_page_options, is_shared, print_address
from p2pfl.cli.options.project_folder import read_project
from p2pfl.cli.options.recipe_flags import with_settings
from p2pfl.cli.options.run_folders import create_run_folder, lock_new_run_folder, safe_file_name
from p2pfl.cli.options.service import install_and_report, is_service
from p2pfl.cli.options.suggested_commands import (
    join_command,
    passed_arguments,
    predict_command,
    recorded_arguments,
    resume_command,
    service_arguments,
    shared_read_options,
)
from p2pfl.cli.options.table_options import suggest_table_options
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import print_json, print_line
from p2pfl.cli.peer.next_machine import NextMachineRecorder, Part, added_min_peers, is_last_part
from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.cli.peer.start_options import STANDBY_OPTIONS, StartOptions
from p2pfl.cli.peer.start_output import PeerPrinter, print_data_summary
from p2pfl.cli.peer.start_page import PeerPage, serve_peer_page
from p2pfl.cli.peer.start_run import EXIT_NEVER_AVERAGED, ForegroundRun, exit_status, print_summary
from p2pfl.errors import ModelError, NetworkError, P2pflError, UsageError
from p2pfl.events import Sink
from p2pfl.lazy_torch import import_with_torch
from p2pfl.printable import format_names, printable
from p2pfl.recipe.auto import rules_out_default_auto, suggest_auto, without_auto
from p2pfl.recipe.extensions import load_extensions
from p2pfl.recipe.read_options import read_arguments, read_options
from p2pfl.recipe.settings import SETTINGS
from p2pfl.runtime.thread_limits import threads_for_new_libraries
from p2pfl.service.units import EXIT_TERMINATED
from p2pfl.specs import is_function_reference
from p2pfl.storage.files.rotation import Rotation
from p2pfl.storage.run_layout import PERSONALIZED_DIR
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.run_folder.summary import PeerSummary
from p2pfl.types import AUTO

if TYPE_CHECKING:
    from p2pfl.learning.training.learner_builder import LearnerBuilder
    from p2pfl.live.peer import Peer
    from p2pfl.live.result import Result
    from p2pfl.telemetry.run_folder.writer import RunFolderSink

EXAMPLES = """Examples:

p2pfl network create home
p2pfl start --data mnist10k --part 1/2
p2pfl start --data mnist10k --part 2/2
p2pfl start --standby --max-peers 8
p2pfl start --run monday --hold --part auto/30
p2pfl start my-project/ --data my-patients.csv
p2pfl start --network lab --data scans/ --min-peers 3
p2pfl start --network lab --data scans/ --secure --min-peers 4
p2pfl start --network lab --data rows.csv --target price --peer 192.168.1.20:7470
p2pfl start --network lab --part 5/5 --ATTACK-THE-NETWORK sign-flip"""


def _start(**arguments: Any) -> None:
    """Start a peer that trains on local data and averages models with its neighbors.

    Exits with 3 if it received or delivered no model, or lacks a common model that was required.
    """
    options = StartOptions(**arguments)
    if options.standby:
        from p2pfl.cli.peer.standby import stand_by

        stand_by(options)
    elif flags := passed_arguments(options.context, options.context.params.keys() - STANDBY_OPTIONS):
        raise UsageError(f"{flags[0]} only applies to a machine that stands by. Add --standby.")
    else:
        _PeerStart(options).run()


vars(_start)["__signature__"] = inspect.signature(StartOptions)
command = with_settings("start")(_start)


class _PeerStart:
    """One invocation of `p2pfl start`. Creating it validates the options, before any key or data is read."""

    # These are set by the stages of `run`, in this order.
    _network: str
    _builder: "LearnerBuilder"
    _routine_lines: float
    _folder: Path
    _printer: PeerPrinter
    _files: "RunFolderSink"

    def __init__(self, options: StartOptions) -> None:
        self._options = options
        self._context = options.context
        self._console = printing.console(options.json)
        self._shape = None if options.image_shape is None else parse_image_shape(options.image_shape)
        self._read_flags = read_options(options.read_settings)  # without those of a project
        if options.study is not None:
            self._apply_project(options.study)
        options.settings = validate_settings(**apply_preset(options.preset, options.settings, self._console))
        self._name = options.name or socket.gethostname().partition(".")[0] or "peer"
        self._part = parse_peer_part(options.part) if options.part else None
        self._reading = read_options(options.read_settings)
        if "alpha" in options.settings and self._part is None:
            raise UsageError(
                "--alpha controls how the data is partitioned and has no effect without --part. Add --part I/N."
            )
        if options.insecure:
            options.interface = options.interface or "127.0.0.1"
        self._extensions: list[CommandExtension] = [
            build(options, self._console) for build in load_extensions("command", options.extensions).values()
        ]
        self._insecure_warning = _check_network_options(options)
        checks.check_resume_has_folder(options.resume, options.out)
        checks.check_secure_has_tls(options.settings, options.insecure)
        check_page_options(options.page, options.no_page, options.allow_host)
        for extension in self._extensions:
            extension.check()
        self._is_new_run = not (options.resume or options.service)
        self._rotation = Rotation(options.log_mb * 1_000_000)

    def _apply_project(self, study: Path) -> None:
        options = self._options
        project = read_project(study, self._context, options.settings, options.read_settings)
        options.data = project.data
        options.read_settings = project.read_settings
        options.settings = project.settings
        options.metrics = [*(options.metrics or ()), *project.metrics]
        options.validation = options.validation or project.validation
        options.keep = options.keep or project.keep
        if options.part is None and self._context.params.get("alpha") is None:
            options.settings.pop("alpha", None)  # `alpha` only applies to partitioned data

    def run(self) -> None:
        """Join the network, load the data, and run the peer or install it as a service."""
        options = self._options
        console = self._console
        out = self._options.out
        if out is not None and not options.service:  # with --service, the service locks the folder when it starts
            advice = "Add --resume to continue that run, or choose another folder with --out."
            self._context.with_resource(lock_new_run_folder(out, advice) if self._is_new_run else lock_run_folder(out))
        metric_functions, address = checks.split_metrics_option(options.metrics or ())

        # A service starts its own monitoring and web page, so the process that installs it starts neither.
        monitoring_targets = (None, None) if options.service else (address, options.log_json)
        with start_monitoring(
            *monitoring_targets, options.verbose, lambda text: console.print(Text(printable(text))), self._rotation
        ) as telemetry:
            self._network = self._join_network()
            page_server = serve_peer_page(
                console,
                self._name,
                self._network,
                page=None if options.service else options.page,
                no_page=options.service or options.no_page,
                allow_host=None if options.service else options.allow_host,
            )
            page = self._context.with_resource(page_server)

            self._builder = self._create_builder(metric_functions)
            self._folder = self._read_data_and_choose_folder()
            if self._device.warning:
                print_line(console, printable(self._device.warning), style="yellow")
            peer = self._create_peer((*page.sinks, *telemetry.sinks))
            if options.service:
                self._install_service(peer)
                return
            if any(extension.run_instead() for extension in self._extensions) or self._report_if_finished(peer):
                return
            run, result, resume_hint = self._train(peer, page, telemetry)
        if options.json:
            print_json(run.summary)
        else:
            self._print_result(run.summary, result, resume_hint)
        if result.not_saved:
            raise P2pflError(result.not_saved)
        # Do not restart an isolated peer. Restart a peer that a signal stopped, unless the service manager sent it.
        if is_service():
            raise typer.Exit(EXIT_TERMINATED if run.stop_requested else 0)
        if not (options.json or run.stop_requested):
            page.wait_until_closed(console)
        is_incomplete = any(extension.is_incomplete(run.summary) for extension in self._extensions)
        raise typer.Exit(EXIT_NEVER_AVERAGED if is_incomplete else exit_status(result))

    def _join_network(self) -> str:
        """Load the network's key or receive it with a join code, and return the network's name."""
        options, console = self._options, self._console
        if self._insecure_warning:
            return _select_insecure_network(console, options.network, options.join, self._insecure_warning)
        from p2pfl.storage.keys.network_keys import exposed

        known = tuple(options.peer or ())
        ring, peers = load_or_join_network(
            console, options.network, options.join, name=self._name, interface=options.interface, peers=known
        )
        options.peer = self._context.params["peer"] = list(peers)  # the suggested commands use the context
        for exposure in exposed(ring.name):
            print_line(console, exposure, style="yellow")
        return ring.name

    def _create_builder(self, metric_functions: Sequence[str]) -> "LearnerBuilder":
        options = self._options
        settings = self._options.settings
        part = self._part
        self._context.with_resource(threads_for_new_libraries(options.threads))
        with self._console.status("loading PyTorch …"):
            import_with_torch("p2pfl.live.peer", "p2pfl.learning.training.learner_builder")
            if settings.keys() & {"epsilon", "noise"}:
                from p2pfl.privacy.accounting import Spend, compute_epsilon

                compute_epsilon([Spend(1.0, 1.0, 1)], 1e-5)  # importing Opacus takes seconds, and no peer should wait
            import torch

            from p2pfl.learning.devices import try_device
            from p2pfl.learning.training.custom_metrics import SINGLE_PEER_HINT, SINGLE_PEER_KINDS, load_custom_metrics
            from p2pfl.learning.training.learner_builder import LearnerBuilder
        if options.threads is not None:
            torch.set_num_threads(options.threads)
        self._device = try_device(options.device)
        declared = declared_preprocessing(options.column, self._reading, settings, self._shape)
        return LearnerBuilder(
            data=options.data,
            part=part,
            options={**self._reading, "preparation": declared} if declared else self._reading,
            corrects_table=options.read_settings.get("missing") != "refuse",
            device=self._device,
            mixed_precision=options.mixed_precision or "",
            seat=str(part[0] - 1) if part and part[0] else self._name,
            own_model=str(settings["model"]) if "model" in settings else None,
            metrics=load_custom_metrics(
                metric_functions, allowed_kinds=SINGLE_PEER_KINDS, unsupported_hint=SINGLE_PEER_HINT
            ),
            validation=options.validation,
        )

    def _read_data_and_choose_folder(self) -> Path:
        """Check and describe the data, and only then create the run folder."""
        from p2pfl.data.sources.builtin import is_builtin_data, is_builtin_name
        from p2pfl.data.sources.load import check_default_model
        from p2pfl.learning.training.earlier_model import EarlierModel
        from p2pfl.live.state.peer_files import file_stem
        from p2pfl.recipe.from_settings import build_network_recipe
        from p2pfl.telemetry.run_folder.folder import RunFolder

        options = self._options
        builder = self._builder
        data = self._options.data
        folder_name = "-".join(safe_file_name(text) for text in (self._network, options.run_name, self._name) if text)
        folder = options.out or Path("runs", folder_name)

        # Start from this peer's checkpoint, or from a model that an extension supplies.
        has_checkpoint = not self._is_new_run and any(folder.glob("checkpoints/*"))
        recipe = build_network_recipe(options.settings)
        checkpoint = RunFolder(folder).checkpoint_file(file_stem(self._name)) if has_checkpoint else None
        builder.continue_from(EarlierModel.read(checkpoint))
        has_model = any(extension.supply_model(builder, checkpoint) for extension in self._extensions)
        if not has_checkpoint and builder.own_model is None and not is_builtin_name(data):
            self._choose_model_for_own_data()
        if not (has_checkpoint or has_model or recipe.privacy):  # with differential privacy, images have a fixed shape
            model = None if rules_out_default_auto(options.settings) else builder.own_model
            check_default_model({**options.settings, **builder.options, "data": data, "model": model})
        with suggest_table_options(data, builder.read_options), self._console.status(f"reading {builder.data} …"):
            builder.check(recipe.privacy, recipe.class_names, resumed=has_checkpoint)
        is_part_auto = self._part and not self._part[0]  # --part auto has the part number 0
        if is_part_auto and not is_builtin_data(builder.read()):
            raise UsageError(f"--part auto only deals built-in datasets, not {data}. Remove it, or pass I/N.")
        self._routine_lines = print_data_summary(self._console, builder, verbose=options.verbose)
        if options.join:
            self._routine_lines -= 1  # for the line about the invitation

        if options.out is None and not options.service:
            folder = create_run_folder(folder_name)
            self._context.with_resource(lock_run_folder(folder))
        return folder

    def _choose_model_for_own_data(self) -> None:
        """Leave the model to `auto` unless another peer names one. Initial weights fit only their own model."""
        earlier = self._builder.earlier
        if earlier is None:
            self._builder.own_model = AUTO
        elif earlier.metadata.model not in ("", "own") and not is_function_reference(earlier.metadata.model):
            self._options.settings["model"] = earlier.metadata.model

    def _join_command_maker(self) -> Callable[[Part | None], str]:
        """Return a function that builds the command for the machine after the one with a given part."""
        options = self._options
        shared = shared_read_options(self._builder.read(), self._read_flags, same_file=bool(options.part))
        arguments = read_arguments(shared)  # a project provides the rest
        arguments += [argument for declaration in options.column or () for argument in ("--column", declaration)]
        arguments += ["--image-shape", options.image_shape] if options.image_shape else []
        arguments += ["--run", options.run_name] if options.run_name else []
        min_peers = self._added_min_peers()
        settings = options.settings if min_peers is None else {**options.settings, "min_peers": min_peers}
        return lambda part: join_command(
            self._network, options.data, part, self._insecure_warning, settings, arguments, project=options.study
        )

    def _added_min_peers(self) -> int | None:
        is_held = any(extension.decides_start for extension in self._extensions)
        return None if is_held else added_min_peers(self._part, self._options.settings)

    def _create_printer(self, command_to_join: str) -> PeerPrinter:
        options, settings = self._options, self._options.settings
        min_peers = int(settings.get("min_peers", SETTINGS["min_peers"].default))
        is_last = is_last_part(self._part) or (options.peer and min_peers <= 2)  # a peer with an address is not first
        is_held = any(extension.decides_start for extension in self._extensions)
        return PeerPrinter(
            self._console,
            self._name,
            self._builder,
            self._network,
            int(without_auto(settings).get("rounds", SETTINGS["rounds"].default)),
            "" if is_last else command_to_join,
            encrypted=not self._insecure_warning,
            min_peers=1 if is_held else min_peers,
            added_min_peers=self._added_min_peers(),
            routine_lines=math.inf if is_held else self._routine_lines,
        )

    def _create_peer(self, sinks: tuple[Sink, ...]) -> "Peer":
        """Create the peer, which reports its events to the run folder, the terminal and `sinks`."""
        from p2pfl.budget.ledger import name_of
        from p2pfl.live.peer import Peer
        from p2pfl.telemetry.run_folder.writer import RunFolderSink

        options, builder = self._options, self._builder
        command_after = self._join_command_maker()
        self._printer = self._create_printer(command_after(self._part))
        self._files = RunFolderSink(self._folder, self._printer.print_message, self._rotation)
        self._files.encoding_version = lambda: self._builder.used_encoding_version
        self._files.arguments = recorded_arguments(self._context, self._network)
        if not self._insecure_warning:  # an insecure network has no invitations
            next_machine = NextMachineRecorder(self._network, self._name, self._part, command_after)
            self._context.call_on_close(next_machine.close)
            sinks = (next_machine, *sinks)
        peer = Peer(
            self._name,
            builder,
            network=self._network,
            insecure=options.insecure,
            identity=options.identity,
            seat=builder.seat,
            interface=options.interface,
            port=options.port,
            announce=tuple(options.announce or ()),
            forward=not options.no_forward,
            peers=tuple(options.peer or ()),
            wait_s=options.wait,
            run_name=options.run_name,
            out=self._folder,
            resume=not self._is_new_run,
            sinks=(self._files, self._printer.handle_event, *sinks),
            track=None if options.service else options.track,
            keep=",".join(options.keep or ()),
            facts=builder.facts,
            dataset=name_of(options.data),
            remembered=1,
            share_cores=options.threads is None,
            **options.extensions,
        )
        peer.request_settings(**options.settings)
        for extension in self._extensions:
            extension.peer = peer
            extension.folder = self._folder
            extension.network = self._network
        return peer

    def _install_service(self, peer: "Peer") -> None:
        peer.check_resumed()  # validate before replacing a running service
        arguments = service_arguments(self._context, self._network, self._name, self._folder)
        install_and_report(self._console, self._network, self._name, arguments, json=self._options.json)
        if not (self._options.json or self._options.no_page):
            self._console.print(Text("page:    p2pfl page"))

    def _report_if_finished(self, peer: "Peer") -> bool:
        """Return whether the run to resume has no rounds left, and report it if so."""
        fixed = without_auto(self._options.settings)
        if "rounds" not in fixed and fixed == self._options.settings and not is_service():
            return False  # other members may have added rounds by now
        finished = peer.completed_model_path(int(fixed["rounds"]) if "rounds" in fixed else None)
        if finished is not None:
            _print_finished_run(self._console, self._folder, finished, self._options.json)
        return finished is not None

    def _train(self, peer: "Peer", page: PeerPage, telemetry: Telemetry) -> tuple[ForegroundRun, "Result", str]:
        """Run the peer, and return the run, its result and the command that resumes it, if it can be resumed."""
        options, counts = self._options, self._builder.label_counts
        if peer.resumed_from is not None:
            checkpoint, round = peer.resumed_from
            fixed = without_auto(options.settings)
            adds_rounds = int(fixed.get("rounds", 0)) > round and "stop_after" not in fixed
            has_result = not adds_rounds and _has_result(checkpoint, peer.model_path)
            self._printer.report_resume(checkpoint, round, has_result=has_result)
        elif options.resume:
            self._printer.print_message(f"{self._folder} has no checkpoint yet, so a new run starts")
        page.attach_run(peer, self._folder, counts)
        print_address(self._console, page.address, is_shared(options.page, options.allow_host))
        run = ForegroundRun(
            peer, self._printer, self._files, counts, telemetry, self._extensions, encrypted=not self._insecure_warning
        )
        result = run.run()
        resume_hint = resume_command(self._context, self._network, self._folder) if run.can_resume else ""
        page.show_result(run.summary, [resume_hint] if resume_hint else [])
        return run, result, resume_hint

    def _print_result(self, summary: PeerSummary, result: "Result", resume_hint: str) -> None:
        """Print how the run ended, and the command that resumes it or offers its model to peers that lack it."""
        console = self._console
        if result.history:
            warnings = [extension.warning() for extension in self._extensions]
            print_summary(console, summary, "\n".join(filter(None, warnings)))
            for extension in self._extensions:
                extension.print_result(summary, result)
            if not resume_hint and (
                hint := suggest_auto(result.settings, list(self._printer.scores), keeps_model=True)
            ):
                print_line(console, hint)
            self._print_models(summary, result)
        elif result.resumed and result.common_model.get("agreed"):
            console.print(Text(f"The run has ended. Its common model is from round {result.common_model['round']}."))
        elif result.file is not None and result.tuned is not None:
            console.print(Text("The run ended before this peer could take part in another round."))
        elif result.round:
            text = f"Stopped without finishing a new round. The checkpoint is still at round {result.round}."
            console.print(Text(text))
        else:
            console.print(Text("Stopped before the first round."))
        if resume_hint:
            print_line(console, f"to resume:  {resume_hint}")
        elif result.common_model.get("agreed") and (names := summary.get("without_model")):
            command = resume_command(self._context, self._network, self._folder)
            print_line(console, f"to offer the model to {printable(format_names(names))}:  {command}")
        for extension in self._extensions:
            extension.print_last(summary, result)

    def _print_models(self, summary: PeerSummary, result: "Result") -> None:
        """Print the saved models, and the command that uses the one that suits this peer's data."""
        file = summary["model"] or ""
        lines = [f"model: {file}"] if file else []
        if result.personalized is not None:
            lines = [f"{result.personalization} (common model: {file})" if file else result.personalization]
            if file and (tuned := Path(file).parent / PERSONALIZED_DIR / Path(file).name).is_file():
                file = str(tuned)
        data = self._builder.loaded or self._builder.read()
        kind, model = data.preparation.get("kind"), str(self._options.settings.get("model", ""))
        if command := predict_command(file, kind, model, self._reading):
            if result.personalized is None:
                lines.clear()  # the command names the only model
            lines.append(f"to make predictions:  {command}")
        for line in lines:
            print_line(self._console, line)


def _has_result(checkpoint: Path, model: Path | None) -> bool:
    """Return whether a model file is the common model of a checkpoint's run."""
    from p2pfl.storage.models.model_files import read_checkpoint_metadata, read_model_metadata

    try:
        return model is not None and read_checkpoint_metadata(checkpoint).ends_with(read_model_metadata(model))
    except ModelError:
        return False


def _check_network_options(options: StartOptions) -> str:
    """Validate the addresses and the interface, and return a warning if encryption is disabled."""
    from p2pfl.network.addresses.host_port import validate_seed_addresses
    from p2pfl.network.addresses.interfaces import insecure_warning, listening_hosts
    from p2pfl.network.addresses.source_binding import resolve_for_interface

    peers = tuple(options.peer or ())
    validate_seed_addresses(peers)
    try:
        hosts = listening_hosts(options.interface)
        resolve_for_interface(options.interface, peers)
    except UsageError as error:
        if is_service():  # the network may not be up yet after boot, so allow a retry
            raise NetworkError(str(error)) from error
        raise
    return insecure_warning(hosts) if options.insecure else ""


def _select_insecure_network(console: Console, network: str | None, join: str | None, warning: str) -> str:
    """Print the warning for --insecure, and return the name of the unencrypted network to join.

    Raises:
        UsageError: --join was also passed.
    """
    if join is not None:
        raise UsageError(
            "--join and --insecure cannot be combined, because an insecure network has no key. Remove one of them."
        )
    console.print(Text(f"INSECURE: {warning}.", style="bold red"))
    return network or "home"


def _print_finished_run(console: Console, folder: Path, model: Path, json: bool) -> None:
    """Report that the run has already finished all its rounds, or print its saved summary as JSON."""
    if json:
        from p2pfl.analysis.loading.run import Run

        print_json(Run(folder).summary)
        return
    print_line(
        console, f"the run in {folder} has already finished all its rounds. To train further, increase --rounds."
    )
    print_line(console, f"model: {model}")
