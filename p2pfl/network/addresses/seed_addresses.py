"""Explains why a connection to an address passed with --peer failed."""

from collections.abc import Callable

from p2pfl.errors import Unreachable
from p2pfl.network.addresses.dns import UNKNOWN_NAME
from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.addresses.source_binding import is_local_address

# Delay before warning, since both peers may have been started together. DNS failures are reported immediately.
_WARNING_DELAY_S = 3.0


class SeedFailureReporter:
    """A reporter that warns the user when no peer can be reached at an address passed with --peer.

    Each combination of address and reason is reported once. Connection attempts continue after the warning.

    Args:
        warn: Callback that receives a one-line warning.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._first_attempt_at: dict[str, float] = {}  # start time of the first attempt, by address
        self._reported: set[tuple[str, str]] = set()

    def record_failure(self, address: str, error: Unreachable, start_time: float, now: float) -> None:
        """Record a failed connection attempt, and warn if the address keeps failing or cannot be resolved.

        `start_time` and `now` are the start and end times of the attempt, in seconds.
        """
        first_attempt_at = self._first_attempt_at.setdefault(address, start_time)
        if error.reason == UNKNOWN_NAME or now - first_attempt_at >= _WARNING_DELAY_S:
            self._warn_once(address, error.reason + " refused" * error.refused, explain_seed_failure(address, error))

    def report_self_connection(self, address: str) -> None:
        """Warn that an address passed with --peer belongs to the local peer itself."""
        self._warn_once(address, "self", "this is the local peer's own address. Pass the address of another peer.")

    def _warn_once(self, address: str, kind: str, explanation: str) -> None:
        if (address, kind) not in self._reported:
            self._reported.add((address, kind))
            self._warn(f"--peer {address}: {explanation}")


def explain_seed_failure(address: str, error: Unreachable) -> str:
    """Return a message that explains why no peer was reached at an address and suggests a fix."""
    host, port = split_address(address)
    explanation = error.describe_at(address)
    if error.reason != "unreachable":  # the messages for other reasons already include a fix
        return explanation
    if error.refused and is_local_address(host):
        return (
            f"this address belongs to this machine, and nothing is listening on port {port}. Pass the address of the "
            "other machine."
        )
    if error.refused:
        return (
            f"the connection was refused because nothing is listening on port {port}. Check the port, and start the "
            "peer on that machine."
        )
    if error.answered:
        return f"{explanation.removesuffix('.')}. Check that the port is correct."
    cause = "" if error.symptom == "no answer" else f" ({explanation})"
    return (
        f"the machine does not respond{cause}. Check the address, and allow TCP port {port} in that machine's firewall."
    )
