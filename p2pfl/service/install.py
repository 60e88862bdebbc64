"""Installs a `p2pfl` command as a systemd or launchd service."""

import getpass
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.printable import shell_join, shell_quote, without_period
from p2pfl.service.units import SERVICE_ENV_VAR, STOP_TIMEOUT_S, ServiceSpec, launchd_plist, service_name, systemd_unit

# Copied to the service, so that it finds its modules and caches, and dials the same hosts directly.
_INHERITED_ENV_VARS = ("PYTHONPATH", "NO_PROXY", "no_proxy", "XDG_CACHE_HOME")
# These select NVIDIA's and AMD's GPUs. They are copied even if they are empty, which hides all GPUs.
_GPU_ENV_VARS = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
# Hugging Face's HF_* variables are copied too, except for secrets. A path to a token and a switch are not secret.
_SECRET_NAME = re.compile(r"(?<!DISABLE_IMPLICIT)_(TOKEN|SECRET|PASSWORD|KEY)(?!IZER|S?_PATH$)")
_URL_LOGIN = re.compile(r"://[^/]*@")
_SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")  # exists if the machine was booted with systemd, see sd_booted(3)
_COMMAND_TIMEOUT_S = STOP_TIMEOUT_S + 30  # timeout per command; a restart waits until the old peer has saved its model

_SYSTEMD_HINT = (
    "A systemd user service needs a login session, which su does not create. Log in directly as the user who will "
    "own the service, or run this command as root to install a system-wide service."
)
_LAUNCHD_HINT = (
    "launchd only runs a user's services while that user has a macOS desktop session, which SSH or su does not create. "
    "If this user has no desktop session, run this command in Terminal on the Mac itself, or run it as root to install "
    "a system-wide service."
)


class _ServiceManagerError(UsageError):
    """The error raised when a `systemctl` or `launchctl` command fails."""


def install_service(network: str, peer: str, arguments: Sequence[str]) -> tuple[str, dict[str, str]]:
    """Install or replace a peer's systemd or launchd service, and start it.

    Args:
        arguments: The arguments that the service passes to `p2pfl`.

    Returns:
        The name of the service, and the shell commands that manage it, keyed by purpose (such as "log" and "stop").

    Raises:
        UsageError: There is no service manager, the manager rejects the service, or the service fails to start.
    """
    from p2pfl.network.addresses.proxy import configured_proxy

    proxy = configured_proxy()
    manager = "launchd" if sys.platform == "darwin" and shutil.which("launchctl") else "systemd"
    manual_hint = f"configure this machine's service manager to run  {shell_join([*_p2pfl_command(), *arguments])}"
    if manager == "systemd" and not shutil.which("systemctl"):
        raise UsageError(
            f"cannot install a service, because this machine has neither systemd nor launchd. Instead, {manual_hint}"
        )

    hub_variables, secrets = _read_hub_variables()
    environment = _base_environment(manager) | hub_variables
    if proxy is not None and proxy.address:
        environment["HTTPS_PROXY"] = f"http://{proxy.address}"
    service = ServiceSpec(
        name=service_name(network, peer),
        description=f"p2pfl: {peer} in network {network}",
        command=[*_p2pfl_command(), *arguments],
        working_directory=Path.cwd(),
        environment=environment,
    )
    try:
        commands = _install_launchd_job(service) if manager == "launchd" else _install_systemd_unit(service)
    except _ServiceManagerError as error:
        manager_is_running = manager == "launchd" or _SYSTEMD_RUNTIME_DIR.is_dir()
        session_hint = _LAUNCHD_HINT if manager == "launchd" else _SYSTEMD_HINT
        hint = session_hint if manager_is_running and os.geteuid() != 0 else f"Instead, {manual_hint}"
        raise UsageError(f"{without_period(error)}. {hint}") from error

    # Report the secrets that were left out of the service.
    if proxy is not None and proxy.login:  # other users can read a service file
        commands["proxy"] = "the password was not saved. Add it to HTTPS_PROXY in the service's environment."
    if secrets:
        commands["secrets"] = (
            f"other users can read a service's environment, so it lacks {', '.join(secrets)}. If the model needs a "
            "token, run  hf auth login"
        )
    return service.name, commands


def _base_environment(manager: str) -> dict[str, str]:
    """Return the variables that make a service find the same folders, libraries and GPUs as this process."""
    from p2pfl.storage.files.home import home

    environment = {"P2PFL_HOME": str(home().absolute()), SERVICE_ENV_VAR: manager}
    for name in _INHERITED_ENV_VARS:
        if os.environ.get(name):
            environment[name] = os.environ[name]
    for name in _GPU_ENV_VARS:
        if name in os.environ:
            environment[name] = os.environ[name]
    return environment


def _read_hub_variables() -> tuple[dict[str, str], list[str]]:
    """Return the Hugging Face variables that a service file may contain, and the names of those with a secret."""
    public = {}
    secret_names = []
    for name, value in sorted(os.environ.items()):
        if not name.startswith("HF_") or not value:
            continue
        if _SECRET_NAME.search(name) or _URL_LOGIN.search(value):
            secret_names.append(name)
        else:
            public[name] = value
    return public, secret_names


def _p2pfl_command() -> list[str]:
    """Return the command that runs this installation of p2pfl from any working directory."""
    script = Path(sys.executable).with_name("p2pfl")
    return [str(script)] if script.is_file() else [sys.executable, "-m", "p2pfl"]


def _install_systemd_unit(service: ServiceSpec) -> dict[str, str]:
    """Install and start a systemd unit, and return the commands that manage it.

    The unit is system-wide if the current user is root, and a user unit otherwise.
    """
    system = os.geteuid() == 0
    config = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    folder = Path("/etc/systemd/system" if system else f"{config}/systemd/user").expanduser()
    unit = f"{service.name}.service"
    scope_flags = [] if system else ["--user"]
    control = ["systemctl", *scope_flags]
    journal = ["journalctl", *scope_flags]
    _write_service_file(folder / unit, systemd_unit(service, system=system))

    # Start the unit, and uninstall it again if that fails.
    enabled = False
    try:
        _run_manager_command([*control, "daemon-reload"])
        _run_manager_command([*control, "enable", unit])
        enabled = True
        _run_manager_command([*control, "restart", unit])
    except UsageError as error:
        with suppress(UsageError):  # without --now, systemd would keep retrying the failed start
            _run_manager_command([*control, "disable", *(["--now"] if enabled else []), unit])
        (folder / unit).unlink(missing_ok=True)
        if not enabled:
            raise
        log = shell_join([*journal, "-u", unit])
        raise UsageError(f"{without_period(error)}. The service failed to start. To see why, run  {log}") from error

    remove = f"{shell_join([*control, 'disable', '--now', unit])} && rm {shell_quote(folder / unit)}"
    commands = {
        "log": shell_join([*journal, "-f", "-u", unit]),
        "stop": shell_join([*control, "stop", unit]),
        "restart": shell_join([*control, "restart", unit]),
        "remove": remove,
    }
    if not system and not Path("/var/lib/systemd/linger", getpass.getuser()).exists():
        commands["to do"] = (
            f"loginctl enable-linger {shell_quote(getpass.getuser())}  (otherwise the service stops when you log out, "
            "and does not start after a reboot until you log in)"
        )
    return commands


def _install_launchd_job(service: ServiceSpec) -> dict[str, str]:
    """Install and start a launchd job, and return the commands that manage it.

    The job is a system-wide daemon if the current user is root, and a user agent otherwise.
    """
    system = os.geteuid() == 0
    library = Path("/Library") if system else Path("~/Library").expanduser()
    file = library / ("LaunchDaemons" if system else "LaunchAgents") / f"{service.name}.plist"
    log = library / "Logs" / f"{service.name}.log"
    domain = "system" if system else f"gui/{os.getuid()}"
    _write_service_file(file, launchd_plist(service, log))
    deadline = time.monotonic()
    with suppress(UsageError):  # fails if the service was not installed before
        _run_manager_command(["launchctl", "bootout", f"{domain}/{service.name}"])
        deadline += _COMMAND_TIMEOUT_S
    while True:
        try:
            _run_manager_command(["launchctl", "bootstrap", domain, str(file)])
            break
        except UsageError:  # also fails while the old peer is still saving its model
            if time.monotonic() >= deadline:
                file.unlink(missing_ok=True)
                raise
        time.sleep(1.0)  # poll, because launchctl does not report when the old peer has exited
    stop = shell_join(["launchctl", "bootout", f"{domain}/{service.name}"])
    return {
        "log": shell_join(["tail", "-F", str(log)]),
        "stop": stop,
        "start": shell_join(["launchctl", "bootstrap", domain, str(file)]),
        "remove": f"{stop}; rm {shell_quote(file)}",
    }


def _write_service_file(file: Path, text: str) -> None:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise UsageError(
            f"cannot write the service file {file}: {error.strerror}. Check the permissions of its folder."
        ) from error


def _run_manager_command(arguments: Sequence[str]) -> None:
    """Run a `systemctl` or `launchctl` command, and raise `_ServiceManagerError` if it fails."""
    try:
        process = subprocess.run(arguments, capture_output=True, text=True, timeout=_COMMAND_TIMEOUT_S, check=False)
        failed, output = process.returncode != 0, (process.stderr or process.stdout).strip()
    except (OSError, subprocess.TimeoutExpired) as error:
        failed, output = True, str(error)
    if failed:
        reason = output.rstrip(".") or "no error message was printed"
        raise _ServiceManagerError(f"no service was installed, because {shell_join(arguments)} failed: {reason}")
