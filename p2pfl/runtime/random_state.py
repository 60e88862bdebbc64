"""Saves, seeds and restores the global random generators, from which a user's datasets and models may draw."""

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

DEFAULT_RNG_LOCK = threading.RLock()  # guards the global generators, which all peers in a process share


@contextmanager
def fork_global_rngs(seed: int | None = None) -> Iterator[None]:
    """Save the global generators of Python, NumPy and PyTorch (CPU), seed them if asked, and restore them on exit."""
    with DEFAULT_RNG_LOCK:
        python_state, numpy_state, torch_state = random.getstate(), np.random.get_state(), torch.get_rng_state()
        try:
            if seed is not None:
                random.seed(seed)
                np.random.seed(seed % (1 << 32))
                torch.default_generator.manual_seed(seed)
            yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)
            torch.set_rng_state(torch_state)


def global_rng_states() -> tuple[object, ...]:
    """Return a value that changes whenever one of the global generators is used."""
    numpy_state = [np.asarray(part).tobytes() for part in np.random.get_state()]
    return random.getstate(), numpy_state, torch.get_rng_state().numpy().tobytes()
