"""Tests that simulations of next-word prediction report top-3 accuracy."""

import pytest

import p2pfl


@pytest.mark.exhaustive
def test_all_engines_report_same_top_3_accuracy() -> None:
    settings = {"data": "chats:writers=4", "peers": 4, "rounds": 1, "lr": 1.0, "test_samples": 100, "seed": 0}
    variants = {"event": False}, {"event": True}, {"matrix": True}
    runs = [
        p2pfl.simulate(**settings, model="log-bilinear", engine=engine, batched=batched)
        for variant in variants
        for engine, batched in variant.items()
    ]
    first, *others = (run.metrics["test_accuracy"].to_list() for run in runs)
    assert min(first) > 0.05
    assert others == [pytest.approx(first, abs=0.011)] * 2  # rounding may change the rank of one word in 100
    assert "accuracy" not in runs[1].metrics.columns
