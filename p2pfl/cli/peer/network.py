"""Implements `p2pfl network`, which creates networks, invites machines, rotates keys and bans peers."""

import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.options.join_code import (
    NO_INVITATION_MESSAGE,
    NO_TERMINAL_MESSAGE,
    has_terminal,
    join_with_code,
    prompt_for_code,
    read_code_from_prompt,
)
from p2pfl.cli.options.keys import exposed_key_warning, is_invitation_code, read_token, require_key_ring
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.printing import print_json, print_line, print_prose
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.limits import DEFAULT_INVITATION_MINUTES, MAX_INVITATION_MINUTES
from p2pfl.printable import pluralize, printable, shell_quote

if TYPE_CHECKING:
    from p2pfl.invitation.inviting import Invitation
    from p2pfl.live.access.key_changes import KeyChangeResult
    from p2pfl.trust.network_key import KeyRing

app = CommandApp(
    help="Create a network, invite other machines, rotate the network key, and ban peers.",
    epilog="Examples:\n\np2pfl network create home\n\np2pfl network invite\n\np2pfl network list\n\n"
    "p2pfl network rotate home\n\np2pfl network ban home bob",
    no_args_is_help=True,
)

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the network.")]


@app.command(epilog="Examples:\n\np2pfl network create home\n\np2pfl network create lab --json")
def create(name: Name, json: options.Json = False) -> None:
    """Create a network by generating its key. Anyone who has the key can join."""
    from p2pfl.storage.keys.network_keys import create_network, key_path

    path = key_path(name)
    state = f"Network {name!r} already exists, and keeps its key" if path.exists() else f"Created network {name!r}"
    ring = create_network(name, exist_ok=not json)  # JSON has no place to say that the key is an old one
    if json:
        print_json({"name": name, "token": ring.token, "file": str(path), "tag": ring.key.tag})
        return
    console = printing.console(json=False)
    for line in (
        f"{state}. Anyone who has this file can join: {path}",
        f"to start a peer:  {command_line('start', '--network', name, '--part', '1/2', '--model', 'auto')}",
        f"to add a machine:  {command_line('network invite', name)}",
    ):
        print_line(console, line)


@app.command(
    epilog="Examples:\n\np2pfl network invite\n\np2pfl network invite --machines 8 --minutes 15\n\n"
    "p2pfl network invite home --minutes 30 --peer hub:7470"
)
def invite(
    name: Annotated[
        str | None,
        typer.Argument(metavar="NAME", help="Name of the network.", show_default="the only network on this machine"),
    ] = None,
    machines: Annotated[int, typer.Option(metavar="N", help="Number of machines that can join with the code.")] = 1,
    minutes: Annotated[
        float,
        typer.Option(
            metavar="N", help=f"Number of minutes for which the code is valid (at most {MAX_INVITATION_MINUTES})."
        ),
    ] = DEFAULT_INVITATION_MINUTES,
    peer: Annotated[str, typer.Option(metavar="HOST:PORT", help="A member that other sites can dial.")] = "",
    port: Annotated[int | None, typer.Option(min=1, max=65535, metavar="N", help="This machine's open port.")] = None,
    announce: Annotated[str, typer.Option(metavar="HOST[:PORT]", help="This machine's address for other sites.")] = "",
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Invite one machine, or a whole class with --machines, to a network by showing a short code.

    Run `p2pfl start` on the other machine and enter the code there. For another site, send the line CODE@HOST:PORT,
    which is shown if a member has an open port. This command waits until all machines have joined. Press Ctrl-C to
    cancel the invitation. Exits with status 1 if no machine joins.
    """
    from p2pfl.invitation.inviting import invite as open_invitation

    console = printing.console(json)
    with console.status("creating an invitation …"):
        invitation = open_invitation(
            name, interface=interface, machines=machines, minutes=minutes, peer=peer, port=port, announce=announce
        )
    try:
        if json:
            fields = {"network": invitation.network, "code": invitation.code, "until": invitation.expires_at}
            fields |= {"addresses": invitation.addresses, "line": invitation.line or None, "machines": machines}
            print_json(fields)
        else:
            _print_invitation(console, invitation)

        # While waiting, print each change of the invitation's note, and each machine that joins.
        note = "" if json else invitation.note
        shown = 0
        with console.status("") as status:
            while not invitation.wait(1.0):
                if invitation.note != note:
                    note = invitation.note
                    print_line(console, note)
                for name in invitation.newcomer_names[shown:] if machines > 1 else ():
                    shown += 1
                    print_line(console, f"{shown} of {machines} joined: {name}")
                remaining_s = max(0, round(invitation.expires_at - time.time()))
                status.update(f"waiting for a machine to join ({remaining_s // 60}:{remaining_s % 60:02} remaining) …")
    except KeyboardInterrupt:
        invitation.close()
        print_line(console, f"Invitation canceled. The code {invitation.code} is no longer valid.")
        if invitation.newcomer_names:
            print_prose(console, invitation.progress)
        raise
    if machines > 1 and invitation.note != note:
        print_line(console, invitation.note)
    print_prose(console, invitation.outcome)
    if invitation.state != "used":
        raise typer.Exit(1)


def _print_invitation(console: Console, invitation: "Invitation") -> None:
    is_group = invitation.machines > 1
    who = f"Up to {invitation.machines} machines" if is_group else "One machine"
    if invitation.line:
        print_line(console, f"{who} at any site can join network {invitation.network!r} with this line:\n")
        print_line(console, f"    {invitation.line}\n", style="bold")
        print_line(console, f"Send it, and run this there:  {command_line('network join', invitation.line)}\n")
        print_line(console, "A machine on the same local network can use this short code instead:\n")
    else:
        print_line(console, f"{who} can join network {invitation.network!r} with this code:\n")
    console.print(Text(f"    {invitation.code}\n", style="bold"))
    _print_waiting_peer(console, invitation)
    for step_number, step in enumerate(invitation.instructions, start=1):
        print_line(console, f"{step_number}. {step}")
    until = time.strftime("%H:%M", time.localtime(invitation.expires_at))
    uses = f"{invitation.machines} machines" if is_group else "one attempt"
    print_line(console, f"The code is valid for {uses} and expires at {until}. Press Ctrl-C to cancel the invitation.")
    print_line(
        console,
        "If a machine on this network cannot find the invitation, add this to its command:  --peer "
        f"{shell_quote(invitation.addresses[0])}",
    )
    if invitation.note:
        print_line(console, invitation.note)


def _print_waiting_peer(console: Console, invitation: "Invitation") -> None:
    """Print the command that joins the network and the run of a peer that is waiting on this machine."""
    from p2pfl.storage.keys.waiting_peer import find_waiting_peer

    if (peer := find_waiting_peer(invitation.network)) is None:
        return
    advice = ", with another --part on each machine" if peer.has_part and invitation.machines > 1 else ""
    command = f"{peer.command} --join {shell_quote(invitation.line or invitation.code)}"
    print_line(console, f"To train with {peer.name}, which is waiting here, run this there{advice}:\n")
    print_line(console, f"    {command}\n", style="bold")
    print_line(console, "To join with other settings:")


@app.command(
    epilog="Examples:\n\np2pfl network join\n\np2pfl network join 7-maple-violin\n\n"
    "p2pfl network join 7301958264417-tiger-canoe@hub.example.org:7470\n\np2pfl network join key\n\n"
    "p2pfl network join --replace key",
)
def join(
    file: Annotated[
        str | None,
        typer.Argument(
            metavar="CODE",
            help="The code or line that `p2pfl network invite` shows on a member's machine, or the path to a copy of "
            "that machine's `key` file. Pass - to enter the key at a prompt.",
            show_default="prompt for the code",
        ),
    ] = None,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="Replace the stored network key, and keep the identities of this machine's peers."
        ),
    ] = False,
    name: options.Name = None,
    peer: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Address of the inviting machine, or of a member with an open port."),
    ] = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Join an existing network without starting a peer."""
    from p2pfl.storage.keys.network_keys import join_network, key_path

    console, peers = printing.console(json), () if peer is None else (peer,)
    if file is None and not has_terminal():
        raise UsageError(NO_TERMINAL_MESSAGE)
    file = file or prompt_for_code(console, interface, peers)
    if file is None:
        typer.echo(NO_INVITATION_MESSAGE, err=True)
        file = read_code_from_prompt()
    if is_invitation_code(file):
        ring = join_with_code(console, file, name=name, interface=interface, peers=peers, replace=replace).ring
    else:
        ring = join_network(read_token(file), replace=replace)
        warning = exposed_key_warning(file)
        if warning:
            typer.echo(f"p2pfl: {warning}", err=True)
    if json:
        print_json({"name": ring.name, "file": str(key_path(ring.name)), "tag": ring.key.tag, "epoch": ring.epoch})
        return
    print_line(printing.console(json=False), f"Saved the key of network {ring.name!r}. To start a peer, run:")
    print_line(printing.console(json=False), f"  {command_line('start', '--network', ring.name)}")
    print_line(
        printing.console(json=False),
        "To publish data or train on other members' data, use:  p2pfl dataset add …, p2pfl serve, p2pfl search",
    )


@app.command(name="list", epilog="Examples:\n\np2pfl network list\n\np2pfl network list --json")
def list_(json: options.Json = False) -> None:
    """List the networks whose key is stored on this machine, without showing the keys."""
    from p2pfl.storage.keys.admissions import admissions_to_json, load_admissions
    from p2pfl.storage.keys.identities import local_peer_ids, running_peers
    from p2pfl.storage.keys.network_keys import exposed, key_path, networks

    entries: list[dict[str, Any]] = []
    for ring in networks():
        for warning in exposed(ring.name):
            typer.echo(f"p2pfl: {warning}", err=True)
        entries.append(
            {
                "name": ring.name,
                "epoch": ring.epoch,
                "tag": ring.key.tag,
                "former": len(ring.former),
                "banned": sorted(ring.banned),
                "identities": local_peer_ids(ring.name),
                "running": [process.name for process in running_peers(ring.name)],
                "file": str(key_path(ring.name)),
                "let_in": admissions_to_json(load_admissions(ring.name)),
            }
        )
    if json:
        print_json({"networks": entries})
    elif entries:
        _print_networks(entries, printing.console(json=False))
        for ring in networks():
            _print_members(ring, printing.console(json=False))
    else:
        typer.echo(
            "p2pfl: this machine has no network key. To create a network, run: p2pfl network create home", err=True
        )


@app.command(epilog="Examples:\n\np2pfl network token home\n\np2pfl network token home --json")
def token(name: Name, json: options.Json = False) -> None:
    """Print a network's key as a text token that can be entered on another machine."""
    from p2pfl.storage.keys.network_keys import key_path

    ring = require_key_ring(name)
    if json:
        print_json({"name": name, "token": ring.token, "file": str(key_path(name)), "tag": ring.key.tag})
    elif sys.stdout.isatty():
        typer.echo(ring.token)
    else:
        raise UsageError(
            "the token is secret and is only printed to a terminal. Add --json to print it anyway, or copy the key "
            f"file {key_path(name)} instead."
        )


@app.command(epilog="Examples:\n\np2pfl network rotate home\n\np2pfl network rotate home --json")
def rotate(name: Name, json: options.Json = False) -> None:
    """Replace a network's key. Running peers distribute the new key without missing a round."""
    _rotate_key(require_key_ring(name), None, json)


@app.command(epilog="Examples:\n\np2pfl network ban home bob\n\np2pfl network ban home 5q2fh7ra --json")
def ban(
    name: Name,
    peer: Annotated[str, typer.Argument(metavar="PEER", help="The peer's name, its ID, or a prefix of its ID.")],
    json: options.Json = False,
) -> None:
    """Ban a peer and the other peers of its machine, and distribute a new key to all other members."""
    from p2pfl.live.access.key_changes import peer_to_ban

    ring = require_key_ring(name)
    _rotate_key(ring, peer_to_ban(ring, peer), json)


@app.command(epilog="Example:\n\np2pfl network retire home")
def retire(name: Name, json: options.Json = False) -> None:
    """Stop accepting a network's old keys on this machine.

    Other machines stop accepting the old keys after a few minutes, or when this command is run on them. Members that
    missed the key rotation then need a copy of the new key.
    """
    from p2pfl.storage.keys.network_keys import store_ring

    ring = require_key_ring(name)
    store_ring(ring.without_former())
    if json:
        print_json({"name": name, "epoch": ring.epoch, "tag": ring.key.tag, "retired": len(ring.former)})
        return
    key_count = pluralize(len(ring.former), "old key")
    text = (
        f"{key_count} of network {name!r} {'are' if len(ring.former) > 1 else 'is'} no longer accepted on this machine"
    )
    print_line(printing.console(json=False), text if ring.former else f"network {name!r} has no old keys to retire")
    if ring.former:
        print_line(
            printing.console(json=False),
            "other machines stop accepting old keys after a few minutes, or when you run this command on them",
        )


@app.command(epilog="Examples:\n\np2pfl network renew\n\np2pfl network renew home")
def renew(
    name: Annotated[
        str | None,
        typer.Argument(metavar="NAME", help="Name of the network.", show_default="all networks on this machine"),
    ] = None,
    json: options.Json = False,
) -> None:
    """Generate new identities for this machine's peers.

    Use this command if the disk or P2PFL_HOME was copied from another machine. The old identities are kept, so runs
    that were started with them can still be resumed.
    """
    from p2pfl.storage.keys.identities import networks_with_identities, renew_identities

    local_networks = networks_with_identities()
    if name is not None and name not in local_networks:
        require_key_ring(name)  # raises if the network is unknown on this machine
    renewed = {
        network_name: renew_identities(network_name) for network_name in local_networks if name in (None, network_name)
    }
    if json:
        print_json({"networks": renewed})
        return
    for network, peers in renewed.items():
        for peer, id in peers.items():
            print_line(printing.console(json=False), f"{peer} in network {network!r} has a new identity: {id}")
    if not any(renewed.values()):
        print_line(
            printing.console(json=False), "nothing was changed, because no peer on this machine has an identity yet"
        )


@app.command(epilog="Examples:\n\np2pfl network remove home\n\np2pfl network remove home --yes")
def remove(
    name: Name,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    json: options.Json = False,
) -> None:
    """Delete a network from this machine, including its key, local peer identities and saved peer addresses."""
    from p2pfl.storage.files.home import network_folder
    from p2pfl.storage.keys.identities import local_peer_ids
    from p2pfl.storage.keys.network_keys import remove_network

    if not network_folder(name).is_dir():
        remove_network(name)  # raises the error for an unknown network
    if not yes:
        if not sys.stdin.isatty():
            raise UsageError(f"this command permanently deletes the key of network {name!r}. Add --yes to confirm.")
        identity_count = len(local_peer_ids(name))
        description = f"the key of network {name!r} and {identity_count} identit{'y' if identity_count == 1 else 'ies'}"
        typer.confirm(f"Permanently delete {description} from this machine?", abort=True, err=True)
    remove_network(name)
    if json:
        print_json({"name": name, "removed": True})
    else:
        print_line(
            printing.console(json=False), f"deleted network {name!r} from this machine (other members are not affected)"
        )


# Key rotation and bans


def _rotate_key(ring: "KeyRing", banned: str | None, json: bool) -> None:
    """Rotate the network key, optionally ban a peer, and wait until the local peers use the new key."""
    from p2pfl.grid.node.key_distribution import change_key_at_all_sites
    from p2pfl.storage.keys.network_keys import key_path

    with printing.console(json).status("waiting for running peers to use the new key …"):
        changed, notified = change_key_at_all_sites(ring, banned)
    path, key = key_path(ring.name), changed.ring.key
    if json:
        fields: dict[str, Any] = {"name": ring.name, "epoch": changed.ring.epoch, "tag": key.tag, "file": str(path)}
        fields["former"] = len(changed.ring.former)
        fields["running"] = {name: name in changed.updated_peers for name in changed.local_peers}
        if banned is not None:
            fields |= {"banned": banned, "all_banned": changed.banned, "left_out": changed.left_out}
        print_json(fields)
        return
    console = printing.console(json=False)
    if banned is not None:
        print_line(console, f"Peer {banned} is now banned from network {ring.name!r}, regardless of which key it has.")
        if linked_bans := changed.describe_linked_bans(banned):
            print_line(console, linked_bans)
    print_line(console, f"Network {ring.name!r} has a new key (number {changed.ring.epoch}), which is stored in:")
    print_line(console, f"  {path}")
    for line in _key_distribution_lines(changed, banned is not None, len(notified)):
        print_line(console, line)


def _key_distribution_lines(changed: "KeyChangeResult", is_ban: bool, notified_count: int) -> list[str]:
    """Return the lines that explain which members receive the new key automatically and which need a copy."""
    from p2pfl.live.access.key_changes import BAN_CAVEAT

    join_command = "  p2pfl network join --replace key"
    if not (changed.local_peers or notified_count) and is_ban:
        return [
            "The old key is no longer accepted, and no peer is running on this machine to distribute the new key.",
            "Copy the key file to every other member's machine, and run this command there:",
            join_command,
            BAN_CAVEAT,
        ]
    if notified_count and not changed.local_peers:
        lines = [f"The new key was sent to {pluralize(notified_count, 'member')}, and spreads from there."]
    elif not changed.local_peers:
        lines = ["No peer is running on this machine. The next peer that starts here will distribute the new key."]
    else:
        lines = [_key_adoption_status(changed)]
    if not is_ban:
        from p2pfl.live.access.credentials import OLD_KEY_GRACE_S

        lines.append(
            f"The old key is accepted for {OLD_KEY_GRACE_S / 60:g} more minutes. Any peer that connects with it "
            "receives the new key."
        )
        lines.append("Members that stay offline for longer must copy the key file and run:")
        return [*lines, join_command]
    lines.append(
        "The old key is no longer accepted. Members that are currently offline must copy the key file and run:"
    )
    return [
        *lines,
        join_command,
        BAN_CAVEAT,
        "Its user may have copied the key to another machine. To check the members, run:  p2pfl peers",
    ]


def _key_adoption_status(changed: "KeyChangeResult") -> str:
    waiting = [name for name in changed.local_peers if name not in changed.updated_peers]
    if not waiting:
        return (
            f"The new key is in use by {', '.join(sorted(changed.updated_peers))} and is being distributed to the "
            "other members."
        )
    prefix = f"The new key is in use by {', '.join(sorted(changed.updated_peers))}. " if changed.updated_peers else ""
    return (
        f"{prefix}Still waiting for {', '.join(waiting)} to load the new key. To check again, run: p2pfl network list"
    )


def _print_networks(entries: Sequence[dict[str, Any]], console: Console) -> None:
    rows = []
    for entry in entries:
        peers = (
            f"{name} {id[:8]}" + (" (running)" if name in entry["running"] else "")
            for name, id in entry["identities"].items()
        )
        counts = map(str, (entry["epoch"], entry["former"], len(entry["banned"])))
        rows.append((Text(entry["name"], style="bold"), entry["tag"], *counts, ", ".join(peers) or "–"))
    columns = (
        "network",
        "tag",
        number_column("key"),
        number_column("old keys"),
        number_column("banned"),
        text_column("local peers"),
    )
    print_table(console, columns, rows)


def _print_members(ring: "KeyRing", console: Console) -> None:
    """Print who admitted each known member of a network, and which members are banned."""
    from p2pfl.storage.keys.admissions import describe_admissions, group_by_admitted_peer, load_admissions

    admitted = group_by_admitted_peer(load_admissions(ring.name))
    for peer, admissions in admitted.items():
        if peer not in ring.banned:
            name = printable(admissions[0].name)
            print_line(
                console, f"{name} {peer[:8]} was admitted to network {ring.name} {describe_admissions(admissions)}"
            )
    if not ring.banned:
        return
    from p2pfl.live.access.key_changes import all_peer_names

    names = all_peer_names(ring.name)
    for peer in sorted(ring.banned):
        text = f"{printable(names.get(peer) or 'peer')} {peer[:8]} is banned from network {ring.name}"
        if peer in admitted:
            text += f". It was admitted {describe_admissions(admitted[peer])}"
        print_line(console, text)
