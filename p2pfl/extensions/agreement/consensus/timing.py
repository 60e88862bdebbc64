"""Measures the waits of the agreement. The caller provides the time, in seconds."""

from math import inf

NEVER = inf  # the time of something that is not scheduled
LONG_AGO = -inf  # a time since which every delay has passed


class WaitTimer:
    """Measures how long a wait has lasted without interruption. A new timer is stopped."""

    def __init__(self) -> None:
        self._started_at = NEVER

    def start_if_stopped(self, now: float) -> None:
        self._started_at = min(self._started_at, now)

    def restart(self, now: float) -> None:
        self._started_at = now

    def stop(self) -> None:
        self._started_at = NEVER

    def run_while(self, condition: bool, now: float) -> None:
        """Keep the timer running if the condition is true, and stop it otherwise."""
        if condition:
            self.start_if_stopped(now)
        else:
            self.stop()

    def deadline(self, seconds: float) -> float:
        """Return the time at which the timer will have run for `seconds`, or `NEVER` if it is stopped."""
        return self._started_at + seconds

    def has_run_for(self, seconds: float, now: float) -> bool:
        """Return whether the timer is running, and was started at least `seconds` ago."""
        return now >= self.deadline(seconds)
