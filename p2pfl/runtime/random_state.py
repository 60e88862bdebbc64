"""Saves, seeds and restores the global random generators, from which a user's datasets and models may draw."""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import numpy as np
import torch

DEFAULT_RNG_LOCK = threading.RLock()  # guards the global generators, which all peers in a process share
_kept_states: list[tuple[object, ...] | None] = []  # one for each open `keep_python_rng` block
_states_before_seeding: list[list[Callable[[], None]]] = []  # one for each open `seed_global_rngs` block


@contextmanager
def fork_global_rngs(seed: int | None = None) -> Iterator[None]:
    """Save the global generators of Python, NumPy and PyTorch (CPU), seed them if asked, and restore them on exit."""
    with DEFAULT_RNG_LOCK:
        setters = _state_setters()
        try:
            if seed is not None:
                _seed(seed)
            yield
        finally:
            for restore in setters:
                restore()


@contextmanager
def seed_global_rngs(seed: int) -> Iterator[None]:
    """Seed the global generators for a long block, during which other threads may fork them, and restore them on exit.

    Blocks may overlap, and the last one restores the states that the first one found.
    """
    with DEFAULT_RNG_LOCK:
        _states_before_seeding.append(_state_setters())
        _seed(seed)
    try:
        yield
    finally:
        with DEFAULT_RNG_LOCK:
            for restore in _states_before_seeding.pop():
                restore()


@contextmanager
def record_rng_use(setters: list[Callable[[], None]]) -> Iterator[None]:
    """Add a function to `setters` for each global generator that the block uses, which sets the state that it left."""
    before = global_rng_states()
    yield
    changes = zip(_state_setters(), before, global_rng_states(), strict=True)
    setters += [setter for setter, first, last in changes if first != last]


def _seed(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed % (1 << 32))
    torch.default_generator.manual_seed(seed)


def _state_setters() -> list[Callable[[], None]]:
    """Return functions that give the generators of Python, NumPy and PyTorch their current states."""
    return [
        partial(random.setstate, random.getstate()),
        partial(np.random.set_state, np.random.get_state()),
        partial(torch.set_rng_state, torch.get_rng_state()),
    ]


@contextmanager
def keep_python_rng() -> Iterator[None]:
    """Restore Python's global generator after a blocking call into a library that draws from it.

    Ray does, and so does zeroconf if the program imported it before p2pfl did. Calls may overlap, and the last one
    restores the state that the first one found. The generator is left alone while another thread has forked it, since
    that thread's draws may have to stay secret.
    """
    with _lock_if_free() as is_free:
        _kept_states.append(random.getstate() if is_free else None)
    try:
        yield
    finally:
        with _lock_if_free() as is_free:
            if (state := _kept_states.pop()) and is_free and not _kept_states:
                random.setstate(state)


@contextmanager
def _lock_if_free() -> Iterator[bool]:
    is_free = DEFAULT_RNG_LOCK.acquire(timeout=0.1)  # a training step that hangs must not block the caller
    try:
        yield is_free
    finally:
        if is_free:
            DEFAULT_RNG_LOCK.release()


def global_rng_states() -> tuple[object, ...]:
    """Return a value that changes whenever one of the global generators is used."""
    return *python_rng_states(), torch.get_rng_state().numpy().tobytes()


def python_rng_states() -> tuple[object, ...]:
    """Return a value that changes whenever the global generator of Python or NumPy is used."""
    numpy_state = [np.asarray(part).tobytes() for part in np.random.get_state()]
    return random.getstate(), numpy_state
