"""Compares the keys and protocol versions that discovered peers announce with those of this machine."""

from collections.abc import Sequence

from p2pfl.command_lines import command_line
from p2pfl.live.probes.findings import Finding, note, problem
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.printable import pluralize

_ALIAS_LENGTH = 26  # length of the pseudonym announced in an encrypted network; other peers announce their ID


def check_network_tags(
    candidates: Sequence[PeerCandidate], network: str | None, current_tags: dict[str, str], former_tags: dict[str, str]
) -> list[Finding]:
    """Return findings about discovered networks whose key is missing, outdated or different on this machine.

    Args:
        candidates: Peers discovered by multicast.
        network: Name of the network to check, or None for all networks.
        current_tags: Network name for the tag of each current key on this machine.
        former_tags: Network name for the tag of each replaced key on this machine.
    """
    findings: list[Finding] = []
    counts: dict[str, int] = {}
    for candidate in candidates:
        counts[candidate.network] = counts.get(candidate.network, 0) + 1
    unencrypted_tags = {candidate.network for candidate in candidates if len(candidate.peer) != _ALIAS_LENGTH}
    unknown = {tag: count for tag, count in counts.items() if tag not in current_tags and tag not in former_tags}
    discovered_networks = {current_tags[tag] for tag in counts if tag in current_tags}

    for tag, count in counts.items():
        if tag in former_tags:
            text = (
                f"found {pluralize(count, 'peer')} of network {former_tags[tag]!r} still using a key that has been "
                "replaced"
            )
            findings.append(
                note("former key", f"tag {tag}", text, "wait a minute for the other members to pass on the new key")
            )

    if network is not None and network not in current_tags.values():
        create_command = command_line("network create", network)
        fix = (
            "run 'p2pfl network join' with a code from a member. To create a new network instead, run: "
            f"{create_command}"
        )
        text = f"this machine has no key for network {network!r}"
        findings.append(problem("no key", network, text, fix))

    # An unknown tag belongs to peers without a key, with another key, or of an unrelated network.
    for tag, count in unknown.items():
        if tag == network or tag in current_tags.values():
            text = (
                f"found {pluralize(count, 'peer')} of network {tag!r} running with --insecure. Such peers cannot "
                "communicate with members that use a key."
            )
            findings.append(
                problem("insecure network", tag, text, "start all peers with the network key instead of --insecure")
            )
        elif network is not None and network in current_tags.values() and network not in discovered_networks:
            text = (
                f"found no peer that uses this machine's key for network {network!r}, but {pluralize(count, 'peer')} "
                "of another network. That may be the same network with another key."
            )
            fix = (
                "compare the tags shown by 'p2pfl network list' on both machines. To install a newer key, run 'p2pfl "
                "network join --replace FILE'."
            )
            findings.append(problem("other key", f"tag {tag}", text, fix))
        else:
            if tag in unencrypted_tags:
                text = f"found {pluralize(count, 'peer')} of an unencrypted network"
                fix = "p2pfl start --insecure --network NAME"
            else:
                text = f"found {pluralize(count, 'peer')} of a network whose key is not on this machine"
                fix = "p2pfl network join"
            findings.append(note("foreign network", f"tag {tag}", text, f"to join that network, run: {fix}"))
    return findings


def check_protocol_versions(versions: dict[str, int | None], supported: tuple[int, int]) -> list[Finding]:
    """Return findings for peers whose highest protocol version is outside the locally supported range."""
    findings: list[Finding] = []
    for label, version in sorted(versions.items()):
        if version is None or supported[0] <= version <= supported[1]:
            continue
        text = f"the peer uses protocol version {version}, but this machine uses version {supported[1]}"
        if version < supported[0]:
            findings.append(problem("old version", label[:16], text, "update p2pfl on the peer's machine"))
        else:
            findings.append(problem("new version", label[:16], text, "update p2pfl on this machine"))
    return findings
