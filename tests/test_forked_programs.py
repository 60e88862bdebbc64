"""Tests that the programs which other tests fork behave like new interpreters."""

import pytest

from tests.support import programs

PROGRAM = """
import os, signal, time, warnings
from p2pfl.setting_references import _is_inside_p2pfl

signal.signal(signal.SIGTERM, lambda *_: os._exit(130))
print(_is_inside_p2pfl(), flush=True)
warnings.simplefilter("ignore")  # about threads
if os.fork() == 0:
    os.kill(os.getppid(), signal.SIGTERM)
    os._exit(0)
end = time.monotonic() + 10
while time.monotonic() < end:
    pass
os._exit(0)
"""
STARTER = f"""
from p2pfl.runtime.processes import ensure_fork_server
from tests.support import programs

ensure_fork_server([])
result = programs.python("-c", {PROGRAM!r}, within_s=20)
print(result.returncode, result.stdout, result.stderr)
"""


@pytest.mark.slow
@pytest.mark.skipif(not programs.USES_FORK_SERVER, reason="only Linux forks the programs")
def test_program_of_a_server_that_p2pfl_started_handles_signals_and_has_its_own_stack():
    result = programs.python("-c", STARTER, within_s=30)
    assert (result.stdout.split(), result.stderr) == (["130", "False"], "")


STARTER_WITH_LOCK = """
from p2pfl.runtime.random_state import DEFAULT_RNG_LOCK
from tests.support import programs

with DEFAULT_RNG_LOCK:
    programs.start_fork_server()
check = "from p2pfl.runtime.random_state import DEFAULT_RNG_LOCK as lock; print(repr(lock).split()[0])"
print(programs.python("-c", check, within_s=20).stdout)
"""


@pytest.mark.slow
@pytest.mark.skipif(not programs.USES_FORK_SERVER, reason="only Linux forks the programs")
def test_server_that_starts_during_training_gives_its_programs_a_free_generator_lock():
    result = programs.python("-c", STARTER_WITH_LOCK, within_s=30)
    assert result.stdout.split() == ["<unlocked"], result.stderr
