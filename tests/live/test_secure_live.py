"""Tests for secure averaging between processes over TLS, with honest-but-curious and killed neighbors."""

import signal
from pathlib import Path

import numpy as np
import pytest

from p2pfl.privacy.aggregation.differencing import HISTORY_ROUNDS
from tests.support.live import Live, LiveProcess
from tests.support.messages import mentions
from tests.support.slack import SLACK

BALLAST = 100_000  # number of weights that stay zero, so that all their bytes are identical unless masked


def chi_square(body: bytes) -> float:
    """Return the chi-square statistic (255 degrees of freedom) for the uniformity of a body's ballast bytes."""
    counts = np.bincount(np.frombuffer(body[-4 * BALLAST :], np.uint8), minlength=256)
    expected = 4 * BALLAST / 256
    return float(((counts - expected) ** 2 / expected).sum())


def test_masked_shares_look_uniform_and_average_matches_unmasked_run(live: Live, tmp_path: Path) -> None:
    from scipy.stats import chi2  # imported here because the import takes half a second

    losses = {}
    for secure in (True, False):
        downloads = tmp_path / f"kept-{secure}"
        downloads.mkdir()
        settings = {"min_peers": 4, "rounds": 3, "topology": "complete", "goal": 2.5, "ballast": BALLAST}
        peers = [
            live.peer(
                f"{name}{secure}",
                seat=str(seat),
                target=1.0 + seat,
                curious=str(downloads) if name == "d" else "",
                secure=secure,
                network=f"{live.network}-{secure}",
                **settings,
            )
            for seat, name in enumerate("abcd")
        ]
        live.wait_for_event(peers, "Result")
        losses[secure] = [[event["test_loss"] for event in peer.find_events("RoundFinished")] for peer in peers]
        statistics = [chi_square(body.read_bytes()) for body in downloads.iterdir()]
        assert len(statistics) == 3 * 3
        low, high = chi2.ppf(1e-6, 255), chi2.ppf(1 - 1e-6, 255)
        assert all(low < value < high for value in statistics) if secure else min(statistics) > 1e6
        assert not any(peer.find_events("ShareRejected") for peer in peers)
    assert np.abs(np.subtract(losses[True], losses[False])).max() < 1e-5


@pytest.mark.exhaustive
@pytest.mark.fault(1)
def test_killed_peer_causes_skipped_sums_but_no_corrupt_average(live: Live) -> None:
    settings = {"min_peers": 6, "rounds": 16, "steps": 3, "topology": "complete", "secure": True, "goal": 3.5}
    peers: list[LiveProcess] = [
        live.peer(name, seat=str(seat), target=1.0 + seat, step_s=0.3 if name == "f" else 0.05, **settings)
        for seat, name in enumerate("abcdef")
    ]
    *others, f = peers
    live.wait_for_event([f], "StateChanged", state="training", round=3)
    f.signal(signal.SIGKILL)
    live.wait_for_event(others, "Result")
    for other in others:
        rounds = other.find_events("RoundFinished")
        assert [event["round"] for event in rounds] == list(range(16))
        incomplete_rounds = [event["round"] for event in rounds if event["missing"] or not event["neighbors"]]
        assert incomplete_rounds[0] in (2, 3)  # f's last share may not have been fully downloaded yet
        assert HISTORY_ROUNDS <= len(incomplete_rounds) <= HISTORY_ROUNDS + 3
        assert [event["missing"] for event in rounds[-3:]] == [0, 0, 0]
        assert max(event["wall_time_s"] for event in rounds) < 8.0 * SLACK
        assert all(event["test_loss"] < 10 for event in rounds)  # uncanceled masks would give a loss in the thousands
        assert {event["reason"] for event in other.find_events("ShareRejected")} <= {
            "missing",
            "incomplete sum",
            "unreachable",
        }
        assert any(mentions(event["text"], "two secure sums", "differ") for event in other.find_events("Warned"))
    # The models drift apart while sums are skipped, and then converge again.
    spread = [
        max(values) - min(values)
        for values in zip(
            *[[event["test_loss"] for event in other.find_events("RoundFinished")] for other in others], strict=True
        )
    ]
    assert spread[-1] < 0.2 * max(spread[4:9])


@pytest.mark.exhaustive
@pytest.mark.fault(1)
def test_recovery_drops_only_killed_peer_from_secure_sums(live: Live) -> None:
    settings = {"min_peers": 6, "rounds": 12, "steps": 3, "topology": "complete", "goal": 3.5}
    settings |= {"secure": True, "recover": True}
    peers: list[LiveProcess] = [
        live.peer(name, seat=str(seat), target=1.0 + seat, step_s=0.3 if name == "f" else 0.05, **settings)
        for seat, name in enumerate("abcdef")
    ]
    *others, f = peers
    live.wait_for_event([f], "StateChanged", state="training", round=3)
    live.wait_for_event(others, "RoundFinished", round=2)  # round 2 also needs f's reply after its share
    f.signal(signal.SIGKILL)
    live.wait_for_event(others, "Result")
    for other in others:
        rounds = other.find_events("RoundFinished")
        assert [event["round"] for event in rounds] == list(range(12))
        assert {event["missing"] for event in rounds} == {0, 1}
        assert all(event["neighbors"] for event in rounds)
        assert {event["reason"] for event in other.find_events("ShareRejected")} <= {"missing", "unreachable"}
        assert all(event["test_loss"] < 10 for event in rounds)
    final_losses = [other.find_events("RoundFinished")[-1]["test_loss"] for other in others]
    assert max(final_losses) - min(final_losses) < 1e-6  # the five remaining peers all compute the same average


@pytest.mark.exhaustive
def test_secure_run_with_noise_reports_privacy_spent(live: Live) -> None:
    flags = ["--topology", "complete", "--min-peers", "4", "--rounds", "2", "--secure", "--steps", "3"]
    flags += ["--batch-size", "64", "--epsilon", "3", "--delta", "1e-4"]
    peers = [live.start(name, "--part", f"{i}/4", *flags) for i, name in enumerate("abcd", 1)]
    for peer in peers:
        assert peer.wait_for_exit() == 0, peer.output_tail()
        assert peer.output_contains("differential privacy: epsilon 2.9") or peer.output_contains(
            "differential privacy: epsilon 3.000"
        )
        assert peer.output_contains("at delta 0.0001 for each sample (adjacency: add or remove one); noise")
        assert peer.output_contains("of 3 (")
        assert peer.logged("remaining for this dataset)", "distance")
        assert not peer.output_contains("loss")
        lines = (live.folder / peer.name / "metrics.csv").read_text(encoding="utf-8").splitlines()
        rows = [dict(zip(lines[0].split(","), line.split(","), strict=True)) for line in lines[1:]]
        spent = [float(row["epsilon"]) for row in rows]
        assert 0 < spent[0] < spent[1] <= 3.0
        assert {row["train_loss"] for row in rows} == {""}
