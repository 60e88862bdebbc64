"""Tells the user early if a simulation will take hours, which a script without a progress display would not show."""

from collections.abc import Callable

_LONG_RUN_S = 3600.0
_TIMED_S = 10.0  # of rounds, from which their mean time is trusted
_LONG_FIRST_ROUND_S = 60.0  # a shorter first round may consist mostly of the set-up


class LongRunNotice:
    """A notice that estimates the remaining time once, from the first rounds."""

    def __init__(self, log: Callable[[str], None] | None, may_stop_early: bool) -> None:
        self._log = log
        self._may_stop_early = may_stop_early
        self._first_round_s = 0.0

    def after_rounds(self, done: int, remaining: int, elapsed_s: float) -> None:
        """Log the notice if it is due. `done` counts the rounds that have run in `elapsed_s`."""
        if self._log is None:
            return
        if done == 1:
            self._first_round_s = elapsed_s
            if elapsed_s < _LONG_FIRST_ROUND_S:
                return
            round_s = elapsed_s
        elif elapsed_s - self._first_round_s < _TIMED_S:
            return
        else:
            round_s = (elapsed_s - self._first_round_s) / (done - 1)
        if round_s * remaining > _LONG_RUN_S:
            amount = "up to" if self._may_stop_early else "about"
            hours = round_s * remaining / 3600
            self._log(f"note: at {round_s:.3g} s per round, this run will take {amount} {hours:,.1f} hours.")
        self._log = None
