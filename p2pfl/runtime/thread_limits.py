"""Keeps the thread pools of PyTorch and of the BLAS libraries of NumPy and SciPy within the available cores.

These libraries ignore a container's CPU quota, and would start one thread per core of the host.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from typing import Any

from p2pfl.errors import quiet_import
from p2pfl.lazy_torch import torch
from p2pfl.runtime.resources import available_cores, machine_cores

THREADS_VARIABLE = "OMP_NUM_THREADS"  # each library reads this when it is loaded
MIN_MULTITHREADED_COST = 1e7  # number of multiplications below which one thread is faster than several
_DUPLICATES_VARIABLE = "KMP_DUPLICATE_LIB_OK"  # importing threadpoolctl sets this in the user's process

_is_variable_ours = False


def default_thread_limit() -> int | None:
    """Return the available cores if they are fewer than the machine's, unless the environment sets a thread count."""
    if os.environ.get(THREADS_VARIABLE):
        return None
    cores = available_cores()
    return cores if cores < machine_cores() else None


@contextmanager
def threads_for_new_libraries(count: int | None) -> Iterator[None]:
    """Set the thread count of the libraries and processes that start inside the block. None changes nothing."""
    global _is_variable_ours
    if count is None:
        yield
        return
    previous = os.environ.get(THREADS_VARIABLE)
    was_ours = _is_variable_ours
    os.environ[THREADS_VARIABLE] = str(count)
    _is_variable_ours = True
    try:
        yield
    finally:
        _is_variable_ours = was_ours
        if previous is None:
            os.environ.pop(THREADS_VARIABLE, None)
        else:
            os.environ[THREADS_VARIABLE] = previous


def user_environment() -> dict[str, str]:
    """Return the environment variables without a thread count that p2pfl has set."""
    environment = dict(os.environ)
    if _is_variable_ours:
        environment.pop(THREADS_VARIABLE, None)
    return environment


@contextmanager
def limit_threads(count: int | None = None) -> Iterator[None]:
    """Lower the thread counts of PyTorch and the loaded BLAS libraries inside the block.

    Args:
        count: The most threads per library, or None for `default_thread_limit`.
    """
    limit = count or default_thread_limit()
    with ExitStack() as restore:
        if limit is not None:
            if torch.get_num_threads() > limit:
                restore.callback(torch.set_num_threads, torch.get_num_threads())
                torch.set_num_threads(limit)
            for library in _find_blas_libraries(len(sys.modules)):
                if (library.num_threads or 0) > limit:
                    restore.callback(library.set_num_threads, library.num_threads)
                    library.set_num_threads(limit)
        yield


@lru_cache(maxsize=1)
def _find_blas_libraries(module_count: int) -> list[Any]:
    """Return a controller for each BLAS library. The search is slow, so it is only repeated after further imports."""
    had_variable = _DUPLICATES_VARIABLE in os.environ
    with quiet_import():
        import scipy.linalg  # noqa: F401  # loads SciPy's own library, which would escape the limit if it came later
        from threadpoolctl import ThreadpoolController

        libraries = ThreadpoolController().select(user_api="blas").lib_controllers
    if not had_variable:
        os.environ.pop(_DUPLICATES_VARIABLE, None)
    return list(libraries)
