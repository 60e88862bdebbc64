"""Tests that a live peer's outcome describes the model in its file, and names why the run has ended."""

import asyncio
import json

import pytest
import torch
from torch import nn

from p2pfl.errors import BudgetError, DataError, TrainingError
from p2pfl.events import RoundFinished
from p2pfl.live.peer import Peer, no_discovery
from p2pfl.live.summary import write_summary
from p2pfl.network.memory import MemoryNetwork
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from tests.support.one_weight import TEST, TRAIN, OneWeight, saved_weight


def run(folder, *, loss=None, stop=None, **settings):
    """Run one peer, and return the result and summary.json. `stop` is a round and `Peer.stop`'s cause."""
    results = []
    files = RunFolderSink(folder, pytest.fail)

    def sink(event):
        if stop and isinstance(event, RoundFinished) and event.round + 1 == stop[0]:
            asyncio.get_running_loop().call_soon(peer.stop, stop[1])

    transport = MemoryNetwork().create_transport()
    options = {"transport": transport, "discovery": no_discovery, "out": folder, "sinks": (files, sink), "loss": loss}
    peer = Peer("ann", OneWeight(), TRAIN, TEST, network="n", device="cpu", min_peers=1, steps=1, **options, **settings)
    if stop and stop[0] == 0:
        peer.stop(stop[1])
    files.open()
    try:
        asyncio.run(peer.run(on_result=results.append))
    except Exception:
        if not results:
            raise
    finally:
        files.close()
    write_summary(peer, results[0], files, pytest.fail, encrypted=False)
    return results[0], json.loads((folder / "summary.json").read_text(encoding="utf-8"))


def test_outcome_has_the_round_and_the_score_of_the_saved_model(tmp_path):
    # Each step multiplies the error by 1 - 2 lr = -3, so no round is better than the first.
    result, summary = run(tmp_path, lr=2.0, rounds=20, stop_after=2)
    outcome = result.outcome
    assert (outcome.end, outcome.reason_code) == ("converged", "")
    assert 3 <= outcome.rounds == summary["rounds"] < 20
    assert (outcome.model.round, outcome.model.files) == (1, ("models/ann.safetensors",))
    assert saved_weight(result.file) == pytest.approx(4)
    assert outcome.mean("loss") == summary["loss"] == pytest.approx((3 - 4) ** 2)
    assert (summary["outcome"], summary["converged"]) == (outcome.to_dict(), True)


@pytest.mark.slow
def test_fine_tuned_model_is_saved_and_scored(tmp_path):
    result, _ = run(tmp_path, lr=0.25, rounds=1, tune=2)  # each step halves the error
    assert (result.outcome.model.kind, saved_weight(result.file)) == ("fine-tuned", pytest.approx(7 / 8))
    assert result.outcome.mean("loss") == pytest.approx((3 - 7 / 8) ** 2)


@pytest.mark.slow
def test_stop_request_is_the_reason_in_the_result_and_in_the_summary(tmp_path):
    result, summary = run(tmp_path, rounds=1000, stop=(1, "the night shift"))
    outcome = result.outcome
    assert (outcome.end, outcome.reason_code, outcome.reason) == ("stopped", "interrupted", "the night shift")
    assert (summary["outcome"], summary["stopped_by"]) == (outcome.to_dict(), "the night shift")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "end", "code"),
    [
        (None, "diverged", "diverged"),
        (ValueError("the loss became a string"), "failed", "other error"),  # only its text resembles a divergence
        pytest.param(KeyError(), "failed", "other error", marks=pytest.mark.slow),  # has no text
        pytest.param(TrainingError("no memory"), "failed", "training error", marks=pytest.mark.slow),
        pytest.param(DataError("unreadable"), "failed", "invalid input", marks=pytest.mark.slow),
    ],
)
def test_type_of_an_error_decides_the_end(tmp_path, error, end, code):
    def loss(outputs, targets):
        is_second_step = outputs.requires_grad and outputs.detach().abs().max() > 0
        if is_second_step and error is not None:
            raise error
        return nn.functional.mse_loss(outputs, targets) * (torch.nan if is_second_step else 1)

    result, summary = run(tmp_path, loss=loss, lr=0.25, rounds=5)
    assert (result.outcome.end, result.outcome.reason_code, result.outcome.model.round) == (end, code, 1)
    assert summary["error"] == result.outcome.reason != ""


@pytest.mark.slow
def test_spent_budget_stops_the_run_without_an_error(tmp_path):
    def loss(outputs, targets):
        if outputs.requires_grad and outputs.detach().abs().max() > 0:
            raise BudgetError("spent")
        return nn.functional.mse_loss(outputs, targets)

    result, summary = run(tmp_path, loss=loss, rounds=5)
    assert (result.outcome.end, result.outcome.reason_code, summary["error"]) == ("stopped", "budget spent", None)


@pytest.mark.slow
def test_resumed_peer_without_a_new_round_keeps_its_scores(tmp_path):
    first, before = run(tmp_path, lr=0.25, rounds=2, common_model=False)
    resumed, after = run(tmp_path, lr=0.25, rounds=4, resume=True, stop=(0, "SIGTERM"))
    assert resumed.outcome.model == first.outcome.model
    assert (resumed.outcome.end, resumed.outcome.reason) == ("stopped", "SIGTERM")
    assert resumed.loss == after["loss"] == before["loss"] == pytest.approx((3 - 3 / 4) ** 2)
