"""Tests that the event engine charges each round and each transfer its real cost."""

import pytest
import torch

import p2pfl

BYTES_PER_S = 1000


def largest_values(layout):
    def encode(values, memory, key, common):
        kept = (values.abs() > 0.5 * values.abs().max()).nonzero()[:, 0]
        return torch.cat([kept.float(), values[kept]]).view(torch.uint8), memory

    def decode(body, out=None):
        kept, values = body.clone().view(torch.float32).chunk(2)
        result = torch.zeros(layout.size).index_put((kept.long(),), values)
        return result if out is None else out.copy_(result)

    return p2pfl.Compressor("largest", encode, decode, most_bytes=8 * layout.size)


@pytest.mark.slow
def test_transfer_is_timed_by_its_real_size():
    timing = {"bandwidth": BYTES_PER_S / 1e6, "latency": 0, "step_s": 0, "wait_for_all": True}
    run = p2pfl.simulate(
        data="digits", model="logistic", peers=2, steps=1, rounds=4, compressor=largest_values, **timing
    )
    sizes = run.edges.groupby("round")["bytes"]
    assert sizes.max().nunique() > 1
    one_direction = run.edges.groupby("from")["bytes"].sum().max()
    assert one_direction / 2 <= run.summary["simulated_s"] * BYTES_PER_S <= sizes.max().sum() * (1 + 1e-9)
    assert run.metrics.query("round == 0")["simulated_time_s"].max() == pytest.approx(sizes.max()[0] / BYTES_PER_S)


@pytest.mark.slow
def test_upload_to_a_server_is_timed_by_its_real_size():
    timing = {"upload_limit": BYTES_PER_S / 1e6, "server_limit": 1e6, "latency": 0, "step_s": 0}
    settings = {"data": "digits", "model": "logistic", "peers": 2, "steps": 1, "rounds": 3, "algorithm": "fedavg"}
    run = p2pfl.simulate(**settings, compressor=largest_values, **timing)
    download = p2pfl.simulate(**settings, **timing).metrics["bytes_sent"].max() / 2  # traffic counts both directions
    slowest_uploads = run.metrics.groupby("round")["bytes_sent"].max() - download
    assert run.summary["simulated_s"] == pytest.approx(slowest_uploads.sum() / BYTES_PER_S, rel=1e-4)


@pytest.mark.slow
def test_last_round_of_pairwise_is_an_ordinary_one():
    run = p2pfl.simulate(data="quadratic:dim=5", peers=8, steps=1, rounds=12, algorithm="pairwise")
    assert run.edges.groupby("round").size().iloc[-1] <= 2 * 8  # each peer starts one exchange of two models
