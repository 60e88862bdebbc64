"""Tests for the warning about a warmup that does not fit the run."""

import pytest

import p2pfl
from p2pfl.optimization.named import long_warmup_warning
from tests.support.messages import mentions


@pytest.mark.parametrize(
    ("schedule", "rounds", "facts"),
    [
        ("milestones:at=0.5-0.75,warmup=490,first=0.125", 6, ("490", "milestone", "at most 2")),
        ("milestones:warmup=4", 7, ("milestone", "at most 3")),
        ("milestones:at=0.07,warmup=7", 100, ("at most 6",)),
        ("milestones:at=20-5,warmup=5", 0, ("milestone", "at most 4")),
        ("milestones:at=150,warmup=6", 6, ("run", "at most 5")),
        ("cosine:warmup=6", 6, ("run", "at most 5")),
        ("milestones:warmup=6,first=0.1", 2, ("Remove", "warmup and first")),
    ],
)
def test_warmup_that_never_reaches_lr_gets_a_warning(schedule, rounds, facts):
    assert mentions(long_warmup_warning(schedule, rounds), *facts)


@pytest.mark.parametrize(
    ("schedule", "rounds"),
    [("milestones:warmup=3", 7), ("milestones:at=5,warmup=4", 0), ("cosine:warmup=5", 6), ("milestones", 1)],
)
def test_warmup_that_reaches_lr_gets_no_warning(schedule, rounds):
    assert long_warmup_warning(schedule, rounds) == ""


def test_simulation_warns_about_a_long_warmup(caplog):
    p2pfl.simulate(data="quadratic:dim=2,groups=2", peers=2, rounds=3, lr_schedule="cosine:warmup=490", workers=1)
    assert mentions(caplog.text, "warmup", "490", "at most 2")
