"""Defines the exceptions of p2pfl, organized by the source of the problem.

    P2pflError
    ├── UsageError              the request is invalid, and the message explains how to fix it
    │   ├── TopologyError       a topology does not exist or does not fit the number of peers
    │   ├── DataError           data cannot be read, split or used
    │   ├── ModelError          a model cannot be built, averaged or loaded
    │   ├── RecipeError         settings conflict with each other or with the network's settings
    │   ├── FolderInUse         another run is writing to the output folder
    │   └── MissingExtra        an optional dependency is not installed
    ├── BudgetError             the privacy budget of a dataset is exhausted
    ├── TrainingError           training failed on this peer (for example, the GPU ran out of memory)
    │   └── TrainingDiverged    the loss or the model is not finite, or the loss has exploded
    ├── FastPathMismatch        a fast training path is wrong for a model, so the simulation restarts
    ├── NetworkError            a network operation failed (port in use, no peers found, connection lost)
    │   ├── Unreachable         a connection could not be established
    │   ├── LinkClosed          a control connection was closed
    │   ├── IdentityTaken       another process is using this peer's identity
    │   └── FetchError          a payload could not be downloaded
    ├── Denied                  another peer rejected a request
    └── ProtocolError           another peer violated the protocol

A `UsageError`, `TrainingError`, `NetworkError` or `Denied` is shown to the user as a single line. A `ProtocolError`
never propagates beyond the code that communicates with the offending peer. It becomes an event and affects only that
peer, not the round.

`suppress_warnings` suppresses warnings from other packages that users cannot act on.
"""

import errno
import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any, Literal, Self, TypeAlias

ConnectionSymptom: TypeAlias = Literal[
    "",  # none of the following
    "no answer",
    "other network",  # the TLS handshake failed as it does with a member of another network
    "other program",  # an HTTP server answered, but not with the status of a peer
    "bad response",  # the response is not valid HTTP, or has a status that no peer sends
]


class UnusedInput(UserWarning):
    """Warning that part of the caller's input is ignored. The message explains why."""


class SuspectData(UserWarning):
    """Warning that the owners' data is used as it is, although it probably needs a correction."""


class ProposalWarning(UserWarning):
    """Warning that a proposed training will not give the expected result. The message names the fix."""


class P2pflError(Exception):
    """Base class of all exceptions that p2pfl raises intentionally."""


class UsageError(P2pflError):
    """Raised when the caller's input is invalid. The message describes the problem and how to fix it."""

    setting = ""  # the recipe setting that can fix the error, if there is one
    has_device_advice = False  # whether `explain_device_errors` has added its advice to the message
    remedies: Mapping[str, str] = MappingProxyType({})  # see `resolved_by`

    def fixed_by(self, setting: str) -> Self:
        """Record that another value of a recipe setting can fix this error, and return the error."""
        self.setting = setting
        return self

    def resolved_by(self, remedies: Mapping[str, str]) -> Self:
        """Record the quoted command-line options for each possible reading of the input, and return the error.

        The keys state the purpose, such as "to convert them". The command line prints a whole command for each.
        """
        self.remedies = remedies
        return self


class TopologyError(UsageError):
    """Raised when a topology does not exist or does not fit the number of peers."""


class DataError(UsageError):
    """Raised when data cannot be read, split or used."""

    absent_ignored_column = ""  # set if the cause is that the `ignore` option names a column that the table lacks


class SchemaMismatch(DataError):
    """Raised when a table cannot be converted to the agreed schema.

    Attributes:
        refusal: What other peers may learn about the cause, to follow this peer's name, or an empty string.
    """

    def __init__(self, detail: str, refusal: str = "") -> None:
        super().__init__(detail)
        self.refusal = refusal


class ModelError(UsageError):
    """Raised when a model cannot be built, averaged or loaded."""


class UnsharedStatistics(ModelError):
    """Raised when a model has running statistics, as BatchNorm does, but its buffers are not to be averaged or kept."""


class RecipeError(UsageError):
    """Raised when training settings conflict with each other or with the settings of the network.

    Attributes:
        reason: Why the network rejected the settings, as a `protocol.participant.SettingsMismatch` value. Empty for
            other errors.
        setting: The name of the setting to change. Empty if no single setting is responsible.
        query_detail: The message to show if the settings are those of a statistics query. By default, it is the same.
    """

    def __init__(self, detail: str, reason: str = "", setting: str = "", *, query_detail: str = "") -> None:
        super().__init__(detail)
        self.query_detail = query_detail or detail
        self.reason = reason
        self.setting = setting


class FolderInUse(UsageError):
    """Raised when another run is writing to the output folder."""


class MissingExtra(UsageError):
    """Raised when an optional dependency is not installed.

    Args:
        extra: The name of the package extra that installs the dependency.
        what: A plural noun phrase that names what is missing, such as "the packages for differentially private
            training".
    """

    def __init__(self, extra: str, what: str) -> None:
        super().__init__(f'{what} are not installed. In the p2pfl source folder, run: pip install ".[{extra}]"')


class BudgetError(P2pflError):
    """Raised when a release would exceed the privacy budget that the dataset's owner has set."""


class TrainingError(P2pflError):
    """Raised when training fails on this peer."""


class TrainingDiverged(TrainingError):
    """Raised when the loss or the model is NaN or infinite, or the loss has exploded."""


class FastPathMismatch(P2pflError):
    """Raised by an engine whose fast training path differs from the reference step. `simulate` then restarts."""


class NetworkError(P2pflError):
    """Raised when a network operation fails because of a problem on this machine or in the network."""


class Unreachable(NetworkError):
    """Raised when a connection to a peer cannot be established.

    Args:
        detail: The error message, without the address.
        address: The address that was dialed, with which the message then starts.
        refused: Whether the remote machine refused the connection because nothing is listening on the port.
        answered: Whether a program other than the expected peer answered at the address.
        reason: The reason code under which the failure is counted (see `p2pfl.reasons`).
        symptom: What was observed, for diagnoses that need more detail than `reason`.
    """

    def __init__(
        self,
        detail: str,
        *,
        address: str = "",
        refused: bool = False,
        answered: bool = False,
        reason: str = "unreachable",
        symptom: ConnectionSymptom = "",
    ) -> None:
        super().__init__(f"{address}: {detail}" if address else detail)
        self.detail = detail
        self.address = address
        self.refused = refused
        self.answered = answered
        self.reason = reason
        self.symptom = symptom

    def describe_at(self, address: str) -> str:
        """Return the message for a context that already names `address`, which is therefore not repeated."""
        return self.detail if address == self.address else str(self)


class IdentityTaken(NetworkError):
    """Raised when another process in the network uses this peer's identity, after a disk or folder was copied."""


class LinkClosed(NetworkError):
    """Raised when a control connection is closed. The message gives the cause."""


class FetchError(NetworkError):
    """Raised when a payload, such as a model, cannot be downloaded from another peer.

    Args:
        reason: The reason code under which the failure is counted (see `p2pfl.reasons`).
        detail: Additional information about this particular failure.
    """

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason
        self.detail = detail


class Denied(P2pflError):
    """Raised when a peer rejects a request, both by the request handler and by the call on the requesting peer.

    Args:
        reason: The reason code of the rejection (see `p2pfl.reasons`).
        detail: One line of additional information.
    """

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason
        self.detail = detail


class ProtocolError(P2pflError):
    """Raised when another peer sends data that violates the protocol.

    Args:
        reason: The reason code under which the violation is counted (see `p2pfl.reasons`).
        detail: Additional information about this particular violation.
    """

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason
        self.detail = detail


@contextmanager
def suppress_warnings(message: str = "") -> Iterator[None]:
    """Suppress warnings from other packages inside the `with` block, in the current thread only.

    Peers in the same process train in separate threads, and `warnings.catch_warnings` affects all threads. If two
    threads use it concurrently, one may see the warnings that it ignored, and the other's filter may never be removed.

    Args:
        message: A regular expression that matches the start of the warnings to suppress. By default, all warnings are
            suppressed.
    """
    entry = ("ignore", re.compile(message, re.IGNORECASE), _SuppressedWarning, None, 0)
    token = _is_suppressing.set(True)
    _active_filters.append(entry)
    try:
        _install_active_filters()
        yield
    finally:
        _is_suppressing.reset(token)
        _active_filters.remove(entry)
        _install_active_filters()


@contextmanager
def quiet_import() -> Iterator[None]:
    """Keep a library imported in the block from warning, and from configuring the root logger as Opacus does."""
    import logging

    logging.root.addHandler(placeholder := logging.NullHandler())  # `logging.basicConfig` then does nothing
    try:
        with suppress_warnings():
            yield
    finally:
        logging.root.removeHandler(placeholder)


def _install_active_filters() -> None:
    """Put the filters of the open `suppress_warnings` blocks first, and remove those of closed blocks."""
    others = [entry for entry in warnings.filters if entry[2] is not _SuppressedWarning]
    warnings.filters = _active_filters + others  # a single assignment, because other threads use both lists


class _MatchesWhileSuppressing(type):
    def __subclasscheck__(cls, subclass: type) -> bool:
        return _is_suppressing.get()


class _SuppressedWarning(Warning, metaclass=_MatchesWhileSuppressing):
    """A category that matches every warning of a thread inside `suppress_warnings`, and none of other threads.

    Its filters have the standard types, so libraries such as scikit-learn can copy and pickle them.
    """


_is_suppressing: ContextVar[bool] = ContextVar("is_suppressing", default=False)
_active_filters: list[Any] = []


def is_port_taken(error: OSError) -> bool:
    """Return whether binding a socket failed because something else has the port.

    Windows denies access to a port that a program holds exclusively, or that Hyper-V has reserved.
    """
    return error.errno == errno.EADDRINUSE or (sys.platform == "win32" and isinstance(error, PermissionError))
