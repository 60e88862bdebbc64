"""Builds the follow-up commands that `p2pfl start` suggests, such as those to join or resume a run."""

from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from p2pfl.command_lines import command_line, setting_arguments
from p2pfl.recipe.auto import is_auto
from p2pfl.recipe.read_options import ReadOptions, read_arguments
from p2pfl.recipe.relative_paths import VOCABULARY_OPTION
from p2pfl.recipe.settings import PRIVACY, settings_in_group
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS
from p2pfl.specs import is_function_reference, plugins, split_path
from p2pfl.types import Setting

if TYPE_CHECKING:
    from p2pfl.data.examples import Data

_SHARED_DATA_OPTIONS = ("text", "predict", "vocabulary", "features")  # of texts and LIBSVM files; all peers need them
_CONVERSION_SETTINGS = ("preparation", "sheet", "header_row", "missing_code", "rename", "recode", "factor")
_PARTITION_SETTINGS = ("alpha", "seed", "data_seed")
_PRIVACY_SETTINGS = (*settings_in_group(PRIVACY), "topology", "min_peers", "classes")


def join_command(
    network: str,
    data: str,
    part: tuple[int, int] | None,
    warning: str,
    settings: Mapping[str, Setting] | None = None,
    data_arguments: Sequence[str] = (),
    *,
    project: Path | None = None,
) -> str:
    """Return the command that starts a peer of the same network on the next machine.

    The command repeats the privacy settings, because the peer that starts first uses only the settings it knows. A
    project folder provides most settings, so the other machine needs a copy of that folder.
    """
    arguments = []
    if warning:
        from p2pfl.network.addresses.interfaces import insecure_warning

        arguments = ["--network", network, "--insecure"]
        is_loopback_only = warning == insecure_warning(("127.0.0.1",))
        if not is_loopback_only:
            arguments += ["--interface", "ITS-ADDRESS"]

    # If the peers split one dataset, the next machine takes the next part. Otherwise it has its own data.
    part_number, part_count = part or (1, 1)  # the number is 0 for --part auto
    is_partitioned = part_count > 1 or not part_number
    if project is not None:
        arguments += [project.name if project.is_file() else f"{project.resolve().name}/"]
    if project is None or not (is_partitioned or is_function_reference(data)):
        spec = f"ITS-OWN-DATA{_shared_data_options(data) if project is None else ''}"  # a project already sets them
        arguments += ["--data", data if is_partitioned or data == "mnist10k" else spec]
    arguments += data_arguments
    if is_partitioned:
        arguments += ["--part", f"{part_number % part_count + 1}/{part_count}" if part_number else "auto"]

    settings = settings or {}
    shared = _shared_settings(settings, project)
    if is_partitioned:
        shared |= {key: settings[key] for key in _PARTITION_SETTINGS if key in settings}
    return command_line("start", *arguments, *setting_arguments(shared))


def _shared_settings(settings: Mapping[str, Setting], project: Path | None) -> dict[str, Setting]:
    """Return the settings that the next peer must be given, because it cannot adopt them from the network."""
    is_protected = settings.keys() & {"epsilon", "noise", "secure"}
    shared = {key: settings[key] for key in (_PRIVACY_SETTINGS if is_protected else ("min_peers",)) if key in settings}
    if project is not None:
        return shared
    if is_auto(settings.get("model")):  # its peer may then start first, too
        shared["model"] = "auto"
    for key in ("model", *PLUGIN_SETTINGS):
        if plugins.split_function_spec(spec := str(settings.get(key, ""))):  # the other machine needs the code too
            shared[key] = plugins.strip_directory(spec)
    return shared


def shared_read_options(data: "Data", options: ReadOptions, *, same_file: bool = False) -> Mapping[str, object]:
    """Return the options for reading a file that also apply to another site's file.

    Options that describe this site's export, such as --rename or --sheet, are left out. Columns have their network
    names, and the other file need not have those that are not used for training.

    Args:
        same_file: Whether the other peer reads a partition of the same file.
    """
    if data.train.rows is None or same_file or not options:
        return options
    schema = data.train.rows.schema
    shared: dict[str, object] = {name: options.get(name) for name in ("task", "ignore", "group", "time", "image_size")}
    if "preparation" in options and "columns" not in data.measured:
        shared["preparation"] = options["preparation"]  # a copy gives all peers' model inputs the same meaning
    elif "preparation" in options:
        shared |= {role: next(iter(schema.names(role)), None) for role in ("group", "time")}
        shared |= {"task": schema.task, "ignore": schema.names("ignored")}
    is_optional = any(shared[name] for name in ("ignore", "group", "time"))
    codes = {"missing": schema.missing, "missing_code": schema.missing_codes}
    return {"target": schema.target, **codes, **shared, "if_present": is_optional}


def _shared_data_options(data: str) -> str:
    """Return the data options that all peers must share, as a suffix such as `:text=message`.

    The vocabulary path is reduced to its file name.
    """
    options = (
        VOCABULARY_OPTION.sub(lambda path_match: Path(path_match[0]).name, split_path(data)[1])
        .removeprefix(":")
        .split(",")
    )
    shared = ",".join(option for option in options if option.partition("=")[0] in _SHARED_DATA_OPTIONS)
    return f":{shared}" if shared else ""


def predict_command(model: str, kind: object, model_spec: str, options: Mapping[str, object]) -> str:
    """Return an example `p2pfl predict` command for a saved model, or an empty string if none applies.

    Args:
        model: The path of the model file.
        kind: The kind of preprocessing, such as "table", "image" or "text". See `Data`.
        model_spec: The local value of --model, which is repeated if it names custom code.
        options: The options that the training data was read with. A new export of a table needs the same conversions.
    """
    example_input = {"table": "NEW.csv", "image": "NEW.png", "text": "SOME WORDS"}.get(str(kind))
    if not model or example_input is None:
        return ""
    model_arguments = ["--model", model_spec] if is_function_reference(model_spec) else []
    conversions = read_arguments({name: options.get(name) for name in _CONVERSION_SETTINGS if kind == "table"})
    if any(flag in conversions for flag in ("--rename", "--recode", "--factor", "--missing-code")):
        conversions.append("--if-present")
    return command_line("predict", model, example_input, *model_arguments, *conversions)


def resume_command(context: typer.Context, network: str, folder: Path) -> str:
    """Return the command that resumes a stopped run from its checkpoint, with the user's original options."""
    resumed = ["--resume", "--out", str(folder), "--network", network]
    without = ("resume", "out", "network", "join", "init", "share_init")
    return command_line("start", *resumed, *passed_arguments(context, without))


def alone_command(context: typer.Context, network: str, folder: Path) -> str:
    """Return the command that trains the local-only baseline of a saved run, with the user's original options."""
    own = ["--alone", "only", "--out", str(folder), "--network", network, "--no-page"]
    without = ("alone", "resume", "out", "network", "join", "page", "no_page", "allow_host")
    return command_line("start", *own, *passed_arguments(context, without))


def service_arguments(context: typer.Context, network: str, name: str, folder: Path) -> list[str]:
    """Return the `p2pfl` arguments with which a service starts or resumes a run from any working directory.

    --join is omitted, because the network key is already stored. The peer name is explicit, because the host name may
    change.
    """
    resumed = ["--resume", "--out", str(folder.absolute()), "--network", network, "--name", name]
    without = ("resume", "out", "network", "name", "join", "service", "json")
    return ["start", *resumed, *passed_arguments(context, without, absolute=True)]


def recorded_arguments(context: typer.Context, network: str) -> dict[str, list[str]]:
    """Return the user's arguments by parameter, from which `p2pfl analyze` builds the command for a changed run."""
    names = [option.name or "" for option in context.command.params]
    recorded = {}
    for name in names:
        words = passed_arguments(context, set(names) - {name}, absolute=True)
        if words and name not in ("resume", "out", "network", "join", "json"):
            recorded[name] = words
    return recorded | {"network": ["--network", network]}


def passed_arguments(context: typer.Context, without: Container[str], *, absolute: bool = False) -> list[str]:
    """Reconstruct the arguments that the user passed to the current command.

    Args:
        without: The names of the parameters to omit.
        absolute: Whether to convert file and folder paths to absolute paths.
    """
    arguments = []
    for option in context.command.params:
        name = option.name or ""
        value = context.params.get(name)
        source = context.get_parameter_source(name)
        if source is None or source.name != "COMMANDLINE" or name in without:
            continue
        if isinstance(value, bool):
            spellings = option.opts if value else option.secondary_opts  # such as --models or --no-models
            arguments.append(spellings[0])
            continue

        items = value if isinstance(value, list | tuple) else [value]
        for item in items:
            if option.param_type_name == "argument":
                arguments.insert(0, str(Path(str(item)).absolute() if absolute else item))
                continue
            is_path = isinstance(item, Path) or (
                name in ("data", "preparation") and Path(str(item)).expanduser().exists()
            )
            text = str(Path(str(item)).expanduser().absolute()) if absolute and is_path else str(item)
            flag = option.opts[0]
            arguments += [f"{flag}={text}"] if text.startswith("-") else [flag, text]
    return arguments
