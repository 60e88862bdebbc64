"""Connects to a Ray cluster or starts a local one, and restores the previous state afterward.

Ray's serialization can execute code, and its ports may listen on all interfaces without authentication. Use it only
with trusted machines and users, behind a firewall. A cluster that this module starts makes no outside request.
"""

import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import NetworkError, P2pflError, UsageError
from p2pfl.printable import without_period
from p2pfl.runtime import slurm
from p2pfl.runtime.random_state import keep_python_rng
from p2pfl.runtime.resources import available_cores
from p2pfl.simulation.ray.offline import UnsupportedRayError, offline_options
from p2pfl.simulation.ray.ship_code import pickle_user_code_by_value

if TYPE_CHECKING:
    from types import ModuleType

_PROBE_TIMEOUT_S = 10.0
_STORE_PERCENT = 30  # the share of the memory that Ray gives its object store by default
_MIN_STORE_BYTES = 75 << 20  # Ray refuses less
_MAX_STORE_BYTES = 10**10  # Ray refuses more unless /dev/shm is as large


def missing_ray_message() -> str:
    """Return installation instructions if Ray is not installed, or an empty string if it is."""
    import importlib.util

    if importlib.util.find_spec("ray") is None:
        return 'Ray is not installed. Install it with pip install ".[ray]", or use --engine matrix.'
    return ""


@contextmanager
def connect_to_cluster(address: str | None = None, cpus: int = 0) -> Iterator["ModuleType"]:
    """Connect to a Ray cluster for the duration of the `with` block, and yield the Ray module.

    An existing connection is reused and left open. Errors from Ray and from remote tasks are converted to p2pfl errors.

    Args:
        address: Cluster address as host:port or ray://host:port, or "auto" for the cluster that this machine belongs
            to. None starts a local cluster.
        cpus: Number of concurrent processes in a local cluster, or 0 for one per core.

    Raises:
        UsageError: Ray is not installed, or the outside requests of a local cluster cannot be turned off.
        NetworkError: There is no cluster at the address, or the connection was lost.
    """
    message = missing_ray_message()
    if message:
        raise UsageError(message)
    with _preserve_process_settings():
        import ray

    if ray.is_initialized():
        with _convert_errors(ray), pickle_user_code_by_value(ray):
            yield ray
        return
    with _preserve_process_settings(), _preserve_signal_handlers():
        try:
            with _convert_errors(ray), pickle_user_code_by_value(ray):
                with _preserve_signal_handlers():  # the caller may stop gracefully on SIGTERM
                    _connect(ray, address, cpus)
                yield ray
        finally:
            ray.shutdown()


def starts_local_cluster(address: str | None) -> bool:
    """Return whether `connect_to_cluster` would start a cluster, whose workers then see this machine's files."""
    ray = sys.modules.get("ray")
    is_connected = ray is not None and ray.is_initialized()
    return not is_connected and _existing_cluster(address) is None


def _existing_cluster(address: str | None) -> str | None:
    """Return the address of the cluster to connect to, or None if a new one must be started."""
    if address == "auto":
        address = os.environ.get("RAY_ADDRESS") or address
    return None if address == "local" else address  # for Ray, "local" means a new cluster


def _object_store_bytes() -> int | None:
    """Return the size of the object store in a Slurm job, for which Ray would use the node's memory, or else None."""
    granted = slurm.task_memory_bytes()
    if granted is None:
        return None
    return min(max(granted * _STORE_PERCENT // 100, _MIN_STORE_BYTES), _MAX_STORE_BYTES)


def _connect(ray: Any, address: str | None, cpus: int) -> None:
    # Let the workers import the user's modules from the script's folder and the working directory.
    paths = os.pathsep.join((*user_module_paths(), "${PYTHONPATH}"))  # Ray expands this on the worker's machine
    runtime_env = {"env_vars": {"PYTHONPATH": paths}}
    options = {"log_to_driver": False, "logging_level": "error", "runtime_env": runtime_env}
    address = _existing_cluster(address)
    if address is not None:
        try:
            _probe_address(address)
            ray.init(address, **options)
        except (OSError, ValueError, RuntimeError) as error:  # raised if the cluster does not respond
            reason = str(error).splitlines()[0] if str(error) else type(error).__name__
            raise NetworkError(
                f"cannot connect to a Ray cluster at {address}: {without_period(reason)}. Start one with `ray start "
                "--head`, or omit the address to use a local cluster."
            ) from error
        return
    try:
        with offline_options(ray) as offline:
            limits = {"num_cpus": cpus or available_cores(), "object_store_memory": _object_store_bytes()}
            ray.init("local", **limits, **offline, **options)
    except UnsupportedRayError as error:
        raise UsageError(
            f"{error}. Install an earlier release of Ray, or pass the address of a cluster that you started yourself."
        ) from error


def _probe_address(address: str) -> None:
    """Raise `OSError` if no server accepts TCP connections at a Ray cluster address.

    Without this check, Ray would retry for minutes and then terminate the process.
    """
    host, _, port = address.rpartition("://")[2].rpartition(":")
    if host and port.isdecimal():
        socket.create_connection((host.strip("[]"), int(port)), _PROBE_TIMEOUT_S).close()


def user_module_paths() -> list[str]:
    """Return the directories on `sys.path` that are outside the Python installation and its environment."""
    search_paths = dict.fromkeys(Path(path).absolute() for path in sys.path)  # "" is the working directory
    installed = (sys.prefix, sys.base_prefix)
    return [str(path) for path in search_paths if path.is_dir() and not any(map(path.is_relative_to, installed))]


@contextmanager
def _convert_errors(ray: Any) -> Iterator[None]:
    """Convert Ray errors and remote task failures inside the `with` block to p2pfl errors."""
    try:
        yield
    except ray.exceptions.RayTaskError as error:
        cause = error.cause
        if isinstance(cause, P2pflError):
            raise cause from None
        message = " ".join(f"{type(cause).__name__}: {cause}".splitlines()[:1])
        raise NetworkError(f"a Ray task failed with {message}") from error
    except ray.exceptions.RayError as error:
        message = (str(error) or type(error).__name__).splitlines()[0]
        raise NetworkError(
            f"the Ray cluster failed: {message.rstrip('.')}. Check its nodes with `ray status`."
        ) from error


@contextmanager
def _preserve_process_settings() -> Iterator[None]:
    """Restore the environment, hooks and random generator, which Ray changes when it is imported and connects."""
    environment = dict(os.environ)
    excepthook = sys.excepthook
    record_factory = logging.getLogRecordFactory()
    try:
        with keep_python_rng():
            yield
    finally:
        for name in os.environ.keys() - environment.keys():
            del os.environ[name]
        os.environ.update(environment)
        sys.excepthook = excepthook
        logging.setLogRecordFactory(record_factory)


@contextmanager
def _preserve_signal_handlers() -> Iterator[None]:
    """Restore the SIGTERM and SIGINT handlers after the `with` block, because Ray replaces them when it connects."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    saved_handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in saved_handlers.items():
            signal.signal(number, handler)
