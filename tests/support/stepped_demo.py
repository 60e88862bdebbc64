"""Runs a demo that stays in each state of its page until a test has seen that state.

    python -m tests.support.stepped_demo FOLDER demo ARGUMENTS...

The page's stream merges updates, so it can skip a brief state of a demo that runs freely.
"""

import sys
import time
from pathlib import Path

from p2pfl.cli import app
from p2pfl.page.runs.run_view import RunView
from tests.support.slack import SLACK

_TIMEOUT_S = 60.0 * SLACK


def seen_file(folder, run):
    """Return the file that a test creates when it has seen the state of a run."""
    headline = "with" if run.get("headline") else "without"
    return folder / f"{run.get('state')} {headline} headline"


def main():
    folder = Path(sys.argv.pop(1))
    update_run = RunView.update_run

    def update_when_seen(view, **changes):
        run = view.run_metadata()
        seen = seen_file(folder, run)
        if "id" in run and seen != seen_file(folder, run | changes):  # the first update creates the run
            deadline = time.monotonic() + _TIMEOUT_S
            while not seen.exists():
                assert time.monotonic() < deadline, f"the page did not show the state '{seen.name}'"
                time.sleep(0.02)  # polls for the file of another process
        update_run(view, **changes)

    RunView.update_run = update_when_seen
    app.main()


if __name__ == "__main__":
    main()
