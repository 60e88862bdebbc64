"""Implements `p2pfl relay`, which averages the encrypted models of members that are not online together."""

import asyncio
import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.printing import format_bytes, print_json, print_line
from p2pfl.cli.output.shutdown import on_shutdown_signal
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import printable, shell_quote

if TYPE_CHECKING:
    from p2pfl.privacy.aggregation.homomorphic import DecryptedAverage, EncryptionCost
    from p2pfl.relay.participation import RelayRound, RelayRoundProgress
    from p2pfl.storage.models.model_files import ModelMetadata
    from p2pfl.vectors.layout import ModelLayout

SECURITY_NOTICE = (
    "The relay, other members and network eavesdroppers cannot read an individual model. However, a model can be "
    "recovered if all other members collude, or if a member runs the relay and impersonates the other members."
)

_MAX_PARAMETERS = 102_400  # the default model of `p2pfl start` has 101,770 parameters

app = CommandApp(
    help="Average the encrypted models of members that are never online at the same time.\n\n"
    "To connect members that are online together but cannot reach each other, use `p2pfl forward` instead.",
    epilog="Examples:\n\np2pfl relay\n\np2pfl relay --port 7480 --folder relay\n\n"
    "p2pfl relay average model.safetensors --at relay.example:7480 --members 3",
    invoke_without_command=True,
)


@app.callback()
def serve(
    context: typer.Context,
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on. Use 0 for any free port.")] = 7480,
    host: Annotated[str, typer.Option(help="Address to listen on.")] = "0.0.0.0",
    folder: Annotated[
        Path | None,
        typer.Option(
            help="Folder that stores the members' public keys and the encrypted sums \\[default: P2PFL_HOME/relay]."
        ),
    ] = None,
    group: Annotated[
        list[str] | None,
        typer.Option(
            help="Only serve the group with this address, as printed by p2pfl relay average. Can be repeated "
            "\\[default: any group]."
        ),
    ] = None,
    max_mb: Annotated[int, typer.Option(min=1, help="Maximum size of an encrypted model, in MB.")] = 16,
    json: options.Json = False,
) -> None:
    """Run a relay server that sums the encrypted models of members that are never online at the same time."""
    if context.invoked_subcommand is not None:
        return
    from p2pfl.relay.server import RelayServer
    from p2pfl.storage.files.home import home

    console = printing.console(json)

    def log_line(text: str) -> None:
        print_line(console, f"{time.strftime('%H:%M:%S')} {text}")

    storage_folder = folder or home() / "relay"

    async def run() -> None:
        stopped = asyncio.Event()
        relay = RelayServer(storage_folder, log_line, groups=frozenset(group or ()), max_share_bytes=max_mb * 1_000_000)
        with on_shutdown_signal(stopped.set):
            async with relay.serve(host, port) as address:
                if json:
                    print_json({"address": address, "folder": str(storage_folder), "groups": group or []})
                print_line(
                    console,
                    f"the relay is listening at {address} and stores its files in {storage_folder}. It has no "
                    "decryption key.",
                    style="bold",
                )
                print_line(console, SECURITY_NOTICE)
                print_line(
                    console,
                    "Each member runs: "
                    f"{command_line('relay average', 'MODEL', '--at', _advertised_address(address), '--members', 'N')}",
                )
                await stopped.wait()

    asyncio.run(run())


@app.command(
    epilog="Examples:\n\n"
    "p2pfl relay average runs/lab/models/alice.safetensors --at relay.example:7480 --members 3\n\n"
    "p2pfl relay average model.safetensors --at 192.168.1.9:7480 --members 5 --round 2 --out second.safetensors"
)
def average(
    model: Annotated[Path, typer.Argument(metavar="MODEL", help="Model file written by p2pfl start.")],
    at: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address of the relay.")],
    members: Annotated[
        int,
        typer.Option(
            min=1, max=64, help="Number of participating members (at least 3). All members must pass the same number."
        ),
    ],
    round: Annotated[
        int,
        typer.Option(
            min=1,
            max=1 << 40,
            help="Number of the averaging round. All members must pass the same number and increase it by 1 for each "
            "new average.",
        ),
    ] = 1,
    out: Annotated[Path, typer.Option(help="File to write the averaged model to.")] = Path("average.safetensors"),
    weight: Annotated[
        int,
        typer.Option(
            min=1, max=1_000_000, help="Weight of this model in the average, such as its number of training samples."
        ),
    ] = 1,
    network: options.Network = None,
    name: Annotated[
        str | None,
        typer.Option(
            help="Name of this member \\[default: this machine's only member of the network, or the host name]."
        ),
    ] = None,
    group: Annotated[
        str,
        typer.Option(
            help="Name of the group, if the network has several groups. All members must pass the same name.",
            show_default=False,
        ),
    ] = "",
    max_parameters: Annotated[
        int,
        typer.Option(
            min=1, help="Reject models with more parameters than this. Encryption makes a model 8 times as large."
        ),
    ] = _MAX_PARAMETERS,
    json: options.Json = False,
) -> None:
    """Perform this member's next step in an encrypted average: upload its public key, then its encrypted model.

    Run the command repeatedly, manually or with cron, until it writes the averaged model. Additional runs have no
    effect.
    """
    from p2pfl.cli.options.keys import resolve_key_ring
    from p2pfl.relay.client import parse_relay_address

    if members < 3:
        raise UsageError(
            "--members must be at least 3, because two members could derive each other's model from the average"
        )
    at = parse_relay_address(at)
    console = printing.console(json)
    print_line(console, SECURITY_NOTICE)
    ring = resolve_key_ring(network, None)
    member_name = name or _default_member_name(ring.name)
    with console.status("loading the model …"):
        from p2pfl.budget.model_files import describe_average, resolve_model_source
        from p2pfl.budget.row_hashes import store_row_hashes
        from p2pfl.privacy.aggregation.homomorphic import estimate_encryption_cost
        from p2pfl.relay.messages import RelayGroup
        from p2pfl.relay.participation import RelayRound, advance_round
        from p2pfl.storage.keys.identities import load_or_create_identity
        from p2pfl.storage.models.model_files import read_vector

        metadata, layout = _read_model_metadata(model, max_parameters)
        vector = read_vector(model, layout)
        cost = estimate_encryption_cost(layout.size, time.process_time, members)
    source = resolve_model_source(model, metadata)
    store_row_hashes(source.data, spends=False)  # the training data may be a copy of a dataset with a privacy budget
    relay_round = RelayRound(
        RelayGroup(ring.key, group),
        round,
        members,
        load_or_create_identity(ring.name, member_name),
        member_name,
        weight,
        source,
        metadata.origin,
    )
    print_line(console, f"participating as {member_name} in round {round} of group {relay_round.group.address}")
    print_line(console, _format_estimated_cost(cost, layout.size, layout.vector_bytes))
    with console.status(f"contacting the relay at {at} …"):
        progress = asyncio.run(advance_round(at, relay_round, vector, layout, time.process_time))
    if progress.average is not None:
        metadata = describe_average(metadata, source, progress.provenance)
        _save_average(progress.average, out, metadata, layout, relay_round)
    message = printable(_progress_message(progress, members, out))
    if json:
        print_json(_progress_to_json(relay_round.group.address, round, progress, cost, out, message))
        return
    if progress.share_bytes is not None:
        print_line(console, _format_measured_cost(progress))
    if progress.has_different_model:
        notice = f"round {round} already contains a different model from {member_name}, which remains in the sum"
        print_line(console, f"{notice}. To start a new average, all members must pass --round {round + 1}.")
    print_line(console, message, style="bold")


def _read_model_metadata(model: Path, max_parameters: int) -> "tuple[ModelMetadata, ModelLayout]":
    """Read the metadata and the parameter layout of a model file.

    Raises:
        UsageError: The model has more than `max_parameters` parameters.
    """
    from p2pfl.privacy.aggregation.homomorphic import encrypted_size_bytes
    from p2pfl.storage.models.model_files import read_layout, read_model_metadata

    metadata, layout = read_model_metadata(model), read_layout(model)
    if layout.size > max_parameters:
        raise UsageError(
            f"{model} has {layout.size:,} parameters ({format_bytes(encrypted_size_bytes(layout.size))} when "
            f"encrypted), which exceeds the limit of {max_parameters:,}. Increase --max-parameters, or average a "
            "smaller model."
        )
    return metadata, layout


def _save_average(
    average: "DecryptedAverage", out: Path, metadata: "ModelMetadata", layout: "ModelLayout", round: "RelayRound"
) -> None:
    """Save the averaged model in the same format as the members' model files."""
    import msgspec

    from p2pfl.budget.model_files import save_model_source
    from p2pfl.relay.participation import average_to_tensor
    from p2pfl.storage.models.model_files import save_model

    metadata = msgspec.structs.replace(metadata, network=round.group.network.name, peer="", round=round.number)
    try:
        save_model(out, average_to_tensor(average, layout), layout, metadata)
    except OSError as error:
        raise UsageError(
            f"cannot write the averaged model to {out}: {error.strerror}. Choose another file with --out."
        ) from error
    save_model_source(out, round.source)


def _default_member_name(network: str) -> str:
    """Return the name of this machine's only member of the network, or the host name if there is no member.

    The existing name is reused because a different name would count as a second member.
    """
    from p2pfl.storage.keys.identities import local_peer_ids

    names = sorted(local_peer_ids(network))
    if len(names) > 1:
        raise UsageError(
            "this machine has several members of the network. Choose one with --name "
            f"{' or --name '.join(map(shell_quote, names))}."
        )
    return names[0] if names else socket.gethostname().partition(".")[0] or "peer"


def _advertised_address(address: str) -> str:
    """Return the relay address for members to connect to, replacing a wildcard host with a local address."""
    from p2pfl.network.addresses.host_port import join_address, split_address
    from p2pfl.network.addresses.interfaces import WILDCARDS, local_addresses

    host, port = split_address(address)
    return join_address(next(iter(local_addresses()), host), port) if host in WILDCARDS else address


def _format_estimated_cost(cost: "EncryptionCost", parameters: int, plain_bytes: int) -> str:
    return (
        f"estimated cost: {parameters:,} parameters take {_format_kb(plain_bytes)}, or {_format_kb(cost.bytes)} "
        f"encrypted ({cost.bytes / plain_bytes:.1f} times as much), with one upload and one download; "
        f"{_format_ms(cost.encrypt_s)} to encrypt, {_format_ms(cost.decrypt_s)} to decrypt"
    )


def _format_measured_cost(progress: "RelayRoundProgress") -> str:
    times = [(progress.encrypt_s, "to encrypt"), (progress.decrypt_s, "to decrypt")]
    timings = ", ".join(f"{_format_ms(seconds)} {label}" for seconds, label in times if seconds is not None)
    return f"measured cost:  {_format_kb(progress.share_bytes or 0)} encrypted; {timings}"


def _format_kb(size: int) -> str:
    return f"{size / 1e3:,.0f} kB"


def _format_ms(seconds: float) -> str:
    return f"{1000 * seconds:.3g} ms"


def _progress_message(progress: "RelayRoundProgress", members: int, out: Path) -> str:
    """Return a message that reports the progress of the encrypted average and the user's next step."""
    if progress.average is not None:
        return f"saved the average of {members} models ({', '.join(progress.submitted_names)}) to {out}"
    if not progress.submitted_names:
        remaining = members - len(progress.registered_names)
        return (
            f"the relay has public keys from {', '.join(progress.registered_names)} and is waiting for {remaining} "
            "more. Run this command again later."
        )
    remaining = members - len(progress.submitted_names)
    return (
        f"the relay has models from {', '.join(progress.submitted_names)} and is waiting for {remaining} more. Run "
        "this command again later."
    )


def _progress_to_json(
    group: str, round: int, progress: "RelayRoundProgress", cost: "EncryptionCost", out: Path, message: str
) -> dict[str, Any]:
    return {
        "group": group,
        "round": round,
        "done": progress.average is not None,
        "says": message,
        "model": str(out) if progress.average is not None else None,
        "weight": progress.average.weight if progress.average is not None else None,
        "other_model": progress.has_different_model,
        "keys": progress.registered_names,
        "sent": progress.submitted_names,
        "predicted": {"bytes": cost.bytes, "encrypt_s": cost.encrypt_s, "decrypt_s": cost.decrypt_s},
        "measured": {"bytes": progress.share_bytes, "encrypt_s": progress.encrypt_s, "decrypt_s": progress.decrypt_s},
        "bytes_sent": progress.bytes_sent,
        "bytes_received": progress.bytes_received,
    }
