"""Calls the user's functions: selects their inputs by parameter name, and seeds the global generators for each call.

A simulation provides the `Seeding`. Without one, as on a live peer, the generators are left alone, because a public
seed would reveal noise that the user's code draws from them.
"""

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from difflib import get_close_matches

from p2pfl.seeds import derive_seed
from p2pfl.specs.signatures import read_signature

# The names that have the same meaning in every kind of function, and therefore never get another value by position.
COMMON_INPUTS = ("seed", "peers", "peer", "round", "rounds", "train", "test", "memory")
_VARIADIC_KINDS = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


@dataclass(frozen=True)
class Seeding:
    """The seeds of the current run.

    Attributes:
        fork: Returns a block that seeds the global generators, and restores them at its end.
        read_states: Returns a value that changes whenever one of the global generators is used.
    """

    fork: Callable[[int], AbstractContextManager[None]]
    read_states: Callable[[], object]
    seed: int = 0
    data_seed: int = 0


SEEDING: ContextVar[Seeding | None] = ContextVar("seeding", default=None)


@contextmanager
def use_seeding(seeding: Seeding) -> Iterator[None]:
    """Make `seeding` the current one inside the block."""
    token = SEEDING.set(seeding)
    try:
        yield
    finally:
        SEEDING.reset(token)


def seeded(purpose: str, *parts: object, seed: int | None = None) -> AbstractContextManager[None]:
    """Return a block for one call of the user's code, whose random numbers depend on no earlier call.

    Args:
        parts: The round, the peer and any other values that distinguish this call from others.
        seed: The seed of the data or of the topology, if it applies in place of the run's seed.
    """
    seeding = SEEDING.get()
    if seeding is None:
        return nullcontext()
    return seeding.fork(derive_seed(seeding.seed if seed is None else seed, "user code", purpose, *parts))


def call_and_notice_draws[T](call: Callable[[], T]) -> tuple[T, bool]:
    """Return the result of a trial call, and whether it has used a global generator that a simulation would seed."""
    seeding = SEEDING.get()
    if seeding is None:
        return call(), False
    with seeded("trial"):
        before = seeding.read_states()
        return call(), seeding.read_states() != before


def required_parameters(function: Callable[..., object], skipped: int = 0) -> list[str]:
    """Return the names of the parameters without a default, after the first `skipped` parameters."""
    try:
        parameters = list(read_signature(function).parameters.values())
    except TypeError, ValueError:  # some functions written in C have no signature
        return []
    named = [each for each in parameters[skipped:] if each.kind not in _VARIADIC_KINDS]
    return [each.name for each in named if each.default is each.empty]


def describe_unknown_inputs(requested: Iterable[str], available: Collection[str]) -> str:
    """Return an error message for the first requested parameter that is not available, or "" if there is none."""
    name = next((name for name in requested if name not in available), None)
    if name is None:
        return ""
    matches = get_close_matches(name, available, n=1)
    suggestion = f" Did you mean {matches[0]!r}?" if matches else ""
    return (
        f"there is no value for the parameter {name!r}.{suggestion} Give it a default, or name it one of: "
        f"{', '.join(available)}."
    )
