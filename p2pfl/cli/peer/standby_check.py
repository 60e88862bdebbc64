"""Reads the project and the data of `start --standby` in a child process, since both may import PyTorch."""

import os
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from p2pfl.cli.options.project_folder import read_project_with
from p2pfl.errors import UsageError
from p2pfl.runtime.processes import Supervisor, start_interpreter
from p2pfl.standby.child import describe_error, read_first_message
from p2pfl.standby.data_watch import DataState, DataWatch
from p2pfl.standby.terms import Terms, names_builtin_data


class CheckedTerms(msgspec.Struct, frozen=True):
    """The terms with the data that a project names, and a description and the state of that data, or else an error."""

    terms: Terms
    description: str = ""
    data_state: DataState | None = None
    error: str = ""


def check_terms(terms: Terms, recipe: Path | None) -> CheckedTerms:
    """Complete the terms from a project's recipe, and check the owner's data. Raise `UsageError` if it is refused."""
    if recipe is None and not terms.has_own_data:
        return CheckedTerms(terms)
    recipe_argument = "" if recipe is None else str(recipe)
    with Supervisor(grace_s=0.0) as supervisor:
        child = supervisor.add(start_interpreter(_check_in_child, recipe_argument, environment={}))
        answer = child.request(msgspec.msgpack.encode(terms))
    if answer is None:
        raise UsageError("the process that was reading the data was killed. Check that the data fits in memory.")
    checked = msgspec.msgpack.decode(answer, type=CheckedTerms)
    if checked.error:
        raise UsageError(checked.error)
    return checked


def watch_own_data(checked: CheckedTerms) -> DataWatch | None:
    """Return a watch that repeats the check when the owner's data changes, or None without such data."""
    if checked.data_state is None:
        return None
    return DataWatch(checked.data_state, lambda: check_terms(checked.terms, None).data_state or DataState())


def _check_in_child(pipe: Connection, recipe: str) -> None:
    terms = msgspec.msgpack.decode(read_first_message(pipe), type=Terms)
    try:
        from p2pfl.standby.data_checks import check_own_data, refuse_protected_files
        from p2pfl.standby.data_digest import observe_own_data

        with refuse_protected_files():
            checked = CheckedTerms(_with_project_data(terms, Path(recipe)) if recipe else terms)
            if checked.terms.has_own_data:
                data, state = observe_own_data(checked.terms)
                checked = replace(checked, description=check_own_data(checked.terms, data), data_state=state)
    except (Exception, SystemExit) as error:  # the owner's code can raise anything
        checked = CheckedTerms(terms, error=describe_error(error))
    pipe.send_bytes(msgspec.msgpack.encode(checked))
    os._exit(0)


def _with_project_data(terms: Terms, recipe: Path) -> Terms:
    typed: dict[str, Any] = {**terms.read_settings, **({"data": terms.data} if terms.data else {})}
    project = read_project_with(recipe, {}, typed)
    data = terms.data if names_builtin_data(project.data) else project.data
    return replace(terms, data=data, read_settings=project.read_settings)
