"""Tests for pairwise averaging between processes on the loopback interface."""

from statistics import median
from typing import Any

import pytest

from tests.support.live import TIMEOUT_S, Live, LiveProcess


def steps_per_second(process: LiveProcess) -> float:
    """Return the step rate from the end of the first round to the end of the second-to-last round.

    The last round is excluded because it has more exchanges.
    """
    rounds = process.find_events("RoundFinished")[:-1]
    return sum(event["steps"] for event in rounds[1:]) / (rounds[-1]["at"] - rounds[0]["at"])


@pytest.mark.exhaustive
@pytest.mark.alone
def test_ten_times_slower_peer_slows_others_by_under_ten_percent(live: Live) -> None:
    def start_peers(names: str, network: str) -> list[LiveProcess]:
        settings: dict[str, Any] = {"algorithm": "pairwise", "rounds": 8, "steps": 2, "min_peers": 4, "goal": 2.5}
        settings["min_deadline_s"] = TIMEOUT_S  # so that no model share times out if the machine stalls for two seconds
        # Steps sleep, and must be long enough that the sleep sets the pace of all eight peers, not the shared cores.
        step_s_by_name = {"s": 2.0}
        return [
            live.peer(
                name, seat=str(i), target=1.0 + i, step_s=step_s_by_name.get(name, 0.2), network=network, **settings
            )
            for i, name in enumerate(names)
        ]

    uniform, with_straggler = start_peers("efgh", f"{live.network}-even"), start_peers("abcs", live.network)
    live.wait_for_event([*uniform, *with_straggler], "Result", 2 * TIMEOUT_S)
    *others, slow = with_straggler
    baseline_rate = median(map(steps_per_second, uniform))
    assert steps_per_second(slow) < 0.2 * baseline_rate  # confirms that the peer is slow
    assert median(map(steps_per_second, others)) > 0.9 * baseline_rate
    for process in (*uniform, *with_straggler):
        assert process.wait_for_exit() == 0, process.output_tail()
        assert process.rounds() == list(range(8))
        assert all(event["steps"] == 2 for event in process.find_events("RoundFinished"))
        assert [event["reason"] for event in process.find_events("ShareRejected")] == []
    # it finds partners until it finishes
    assert sum(event["neighbors"] for event in slow.find_events("RoundFinished")) >= 7
