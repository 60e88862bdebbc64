"""Lets every run start from the state that the user gave their code, whatever earlier runs have changed.

State is restored in place, so the user's objects keep their identity. When a call of p2pfl returns, they show what its
runs have left, such as a list that a metric has filled. The next run of the same code undoes those changes first,
unless the user has changed the value in the meantime.
"""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from p2pfl.seeds import derive_seed
from p2pfl.specs import plugins
from p2pfl.specs.calling import SEEDING, Seeding, use_seeding

if TYPE_CHECKING:
    from p2pfl.recipe.user_code.variables import Variable

_MAX_SAVED_BYTES = 1 << 26  # of all arrays together
_ALWAYS_SAVED_BYTES = 1 << 16  # a smaller array does not count
_MAX_VARIABLES = 50_000  # per function or object


@dataclass
class _History:
    """The states of one variable.

    Attributes:
        fresh: The state from which every run starts.
        latest: The state at the last look.
        shown: The state that the user finds afterward.
        owners: The names of the functions and classes that refer to the variable.
        logs: For a `defaultdict(list)`, the lists that each key has had in the successive runs.
    """

    variable: "Variable"
    fresh: Any
    latest: Any
    shown: Any
    owners: set[str] = field(default_factory=set)
    logs: dict[Any, list[Any]] = field(default_factory=dict)

    def update(self) -> Any:
        """Note the changes since the last look, and return the current state."""
        current = self.variable.read()
        if not self.variable.access.is_same(self.latest, current):
            from p2pfl.recipe.user_code.combined_runs import with_earlier_changes  # imports PyTorch

            if getattr(self.variable.target, "default_factory", None) is list:
                for key in current.keys() - self.latest.keys():
                    self.logs.setdefault(key, [self.shown.get(key, [])]).append(current[key])
            self.shown = with_earlier_changes(self.variable.access, self.shown, self.latest, current)
            self.latest = current
        return self.latest

    def restore(self, state: Any) -> None:
        if not self.variable.access.is_same(self.update(), state):
            self.variable.write(state)
            self.latest = state


@dataclass
class _Session:
    """The variables of the outermost `isolated` block."""

    histories: dict[tuple[int, str], _History] = field(default_factory=dict)
    roots: dict[int, object] = field(default_factory=dict)
    iterators: dict[str, None] = field(default_factory=dict)
    saved_bytes: int = 0


_session: ContextVar[_Session | None] = ContextVar("session", default=None)
_left_behind: dict[tuple[int, str], _History] = {}  # the variables that earlier sessions have changed


@contextmanager
def isolated(*roots: object, shows_changes: bool = True) -> Iterator[None]:
    """Start the block with fresh state in `roots`, and in all code that p2pfl loads or that an outer block watches.

    Inside the block, `calling.seeded` takes effect. The outer block continues with fresh state.

    Args:
        shows_changes: Whether the variables keep the changes of the outermost block, which other code can then read.
    """
    outer = _session.get()
    session = outer or _Session()
    token = _session.set(session)
    try:
        rewind()
        for root in roots:
            watch(root)
        with use_seeding(Seeding(_fork_global_rngs, _global_rng_states)):
            yield
    finally:
        try:
            if outer is None and shows_changes:
                _close(session)
            else:
                rewind()
        finally:
            _session.reset(token)


@contextmanager
def seeded_run(seed: int, data_seed: int) -> Iterator[None]:
    """Seed the user's code from a run's seeds inside the block, and restore the global generators at its end."""
    from p2pfl.runtime.random_state import seed_global_rngs  # imports PyTorch

    rewind()  # checking the settings has called the user's code
    plugins.forget_components()  # they were created without these seeds
    seeding = Seeding(_fork_global_rngs, _global_rng_states, seed, data_seed)
    with use_seeding(seeding), seed_global_rngs(derive_seed(seed, "user code")):
        yield


def seed_worker(seed: int, data_seed: int) -> None:
    """Seed the user's code from a run's seeds for the rest of this process, which works for that run."""
    plugins.forget_components()
    SEEDING.set(Seeding(_fork_global_rngs, _global_rng_states, seed, data_seed))


def watch(root: object) -> None:
    """Save the state of a function or object, after undoing what earlier runs of it have changed.

    This has no effect outside an `isolated` block.
    """
    session = _session.get()
    if session is None or root is None or isinstance(root, str | int | float) or id(root) in session.roots:
        return
    from p2pfl.recipe.user_code.variables import array_bytes, find_variables  # imports PyTorch

    session.roots[id(root)] = root
    found = find_variables(root, session.iterators.setdefault)
    for _, (variable, owner) in zip(range(_MAX_VARIABLES), found, strict=False):
        if variable.key not in session.histories:
            if (size := array_bytes(variable.target)) > _ALWAYS_SAVED_BYTES:
                if session.saved_bytes + size > _MAX_SAVED_BYTES:
                    continue
                session.saved_bytes += size
            state = variable.read()
            session.histories[variable.key] = _History(variable, state, state, state)
        history = session.histories[variable.key]
        history.owners.add(owner)
        earlier = _left_behind.get(variable.key)
        # What other code has recorded in an earlier run is an input of this one.
        if earlier is not None and (owner in earlier.owners or variable.access.is_generator):
            del _left_behind[variable.key]
            history.fresh = _without_changes(earlier, history.fresh)
            history.restore(history.fresh)


def rewind() -> None:
    """Give all watched code its fresh state."""
    for history in _histories():
        history.restore(history.fresh)


def has_watched_code() -> bool:
    """Return whether the current block uses any of the user's functions or objects."""
    session = _session.get()
    return session is not None and bool(session.histories)


def watched_iterators() -> list[str]:
    """Return the names of the iterators in the watched code, which cannot be rewound."""
    session = _session.get()
    return [] if session is None else list(session.iterators)


class StateMark:
    """The state of all watched code at one moment of a run."""

    def __init__(self) -> None:
        self._states = [(history, history.update()) for history in _histories()]

    def first_change(self) -> str:
        """Return the name of a variable that has changed since then, or "". Caches of `functools` do not count."""
        for history, state in self._states:
            variable = history.variable
            if not variable.access.is_cache and not variable.access.is_same(state, history.update()):
                return variable.describe_change(state, history.latest)
        return ""

    def restore(self) -> None:
        """Return to that state."""
        for history, state in self._states:
            history.restore(state)


@contextmanager
def without_traces() -> Iterator[None]:
    """Undo everything that a trial of the user's code changes inside the block, so that the user never sees it."""
    states = [(history, history.update(), history.shown) for history in _histories()]
    try:
        yield
    finally:
        for history, state, shown in states:
            if not history.variable.access.is_same(history.variable.read(), state):
                history.variable.write(state)
            history.latest = state
            history.shown = shown


def _histories() -> list[_History]:
    session = _session.get()
    return [] if session is None else list(session.histories.values())


def _fork_global_rngs(seed: int) -> AbstractContextManager[None]:
    from p2pfl.runtime.random_state import fork_global_rngs  # imports PyTorch

    return fork_global_rngs(seed)


def _global_rng_states() -> object:
    from p2pfl.runtime.random_state import global_rng_states

    return global_rng_states()


def _close(session: _Session) -> None:
    """Leave the user's variables as the runs have changed them, and remember how to undo that before the next run."""
    for key, history in session.histories.items():
        history.update()
        _join_logs(history)
        history.restore(history.shown)
        if not history.variable.access.is_same(history.fresh, history.shown):
            _left_behind[key] = history
    for key, history in list(_left_behind.items()):
        if sys.getrefcount(history.variable.target) <= 2:  # only this record and the call refer to it
            _left_behind.pop(key, None)


def _join_logs(history: _History) -> None:
    """Give each key of a `defaultdict(list)` the entries of all runs, and not only those of the last."""
    for name, logs in history.logs.items():
        is_last_log_shown = history.shown.get(name) is logs[-1]
        if is_last_log_shown and all(type(log) is list for log in logs):
            entries = [item for log in logs for item in log]
            history.shown = {**history.shown, name: entries}


def _without_changes(earlier: _History, current: Any) -> Any:
    """Return a variable's current state without the changes of earlier runs. The user's own changes remain."""
    from p2pfl.recipe.user_code.variables import DICT, is_same_item

    if earlier.variable.access.is_same(earlier.shown, current):
        return earlier.fresh
    if earlier.variable.access is not DICT:
        return current
    untouched = {key for key, value in current.items() if is_same_item(earlier.shown.get(key, earlier), value)}
    kept = {key: value for key, value in current.items() if key not in untouched or key in earlier.fresh}
    return kept | {key: value for key, value in earlier.fresh.items() if key in untouched}
