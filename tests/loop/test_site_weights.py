"""Tests that a prepared site counts by its rows, and by what the model still has to learn from it."""

import json

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.analysis.loading.mixing import mixing_schedule
from p2pfl.loop.epochs.loader import DataSize
from p2pfl.loop.peer import network
from p2pfl.loop.weighting.gradients import GradientMeter
from p2pfl.loop.weighting.rule import AdaptiveWeight
from p2pfl.loop.weighting.site import SiteWeighting
from p2pfl.protocol.loop_roster import GradientReading, LoopNotice, LoopRoster
from p2pfl.protocol.membership.notices import NoticeBoard
from tests.support.emulated_gpu import on_gpu
from tests.support.loops import Loops, results, start
from tests.support.messages import line_mentions
from tests.support.target_sites import LR, distinct_sites, run_sites

pytestmark = pytest.mark.system
FEATURES = 2000


def measure(rows=32, passes=1, clip=None, scale=1.0):
    """Return the reading of a gradient that has 0.2 in each element, plus noise with a variance of 1 in each row."""
    model = nn.Linear(FEATURES, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    scaler = torch.amp.GradScaler("cpu", init_scale=scale, growth_interval=1)
    draws = torch.Generator().manual_seed(0)
    meter = GradientMeter(model, rows)
    meter.start_round()
    for _ in range(4):
        optimizer.zero_grad()
        for _ in range(passes):
            scaler.scale(model(torch.randn(rows, FEATURES, generator=draws) + 0.2).mean() / passes).backward()
        if clip:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        scaler.step(optimizer)
        scaler.update()
    assert not model.weight._backward_hooks
    return meter.read(0)


@pytest.mark.fast
@pytest.mark.parametrize("loop", [{}, {"clip": 0.01, "scale": 1024.0}, {"rows": 8}, {"rows": 128}, {"passes": 4}])
def test_reading_has_the_signal_to_noise_ratio_of_32_rows(loop):
    reading = measure(**loop)
    assert reading.noise == pytest.approx((FEATURES / 32) ** 0.5, rel=0.05)
    assert [reading.norm / reading.noise, reading.coherence] == pytest.approx([(1 + 32 * 0.2**2) ** 0.5] * 2, rel=0.1)


@pytest.mark.fast
def test_sampling_error_of_a_site_with_one_batch_is_noise():
    model = nn.Linear(FEATURES, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    inputs = torch.randn(8, FEATURES, generator=torch.Generator().manual_seed(0))
    meter = GradientMeter(model, 8, rows=8)
    meter.start_round()
    for _ in range(4):
        optimizer.zero_grad()
        model(inputs).mean().backward()
        optimizer.step()
    assert meter.read(0).noise == pytest.approx((FEATURES / 32) ** 0.5, rel=0.05)


@on_gpu
def test_gradients_are_read_on_a_gpu():
    model = nn.Linear(4, 1, bias=False).to("gpu")
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    meter = GradientMeter(model, 32)
    meter.start_round()
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.ones(4).to("gpu")).sum().backward()
        optimizer.step()
    assert meter.read(0).norm == pytest.approx(2)


@pytest.mark.fast
@pytest.mark.parametrize("loss_factor", [1, 32, 1 / 32])
def test_weight_is_rows_times_q_to_the_1_5_and_never_falls(loss_factor):
    rule = AdaptiveWeight()
    weights = []
    for round, q in enumerate([0.5, 4, 1, 1, 10_000]):
        own = LoopNotice(rows=100, gradients=(GradientReading(round, 3 * q * loss_factor, loss_factor),))
        others = [LoopNotice(rows=200), LoopNotice(rows=3000, gradients=(GradientReading(round, 3, 1),))]
        rule.update(own, others)
        weights.append(rule.weight(own, others))
    assert weights == [100, 800, 800, 800, 3000]


@pytest.mark.fast
def test_noise_of_data_that_a_warm_start_lacks_is_no_factor_in_the_loss():
    rule = AdaptiveWeight()
    own = LoopNotice(rows=100, gradients=(GradientReading(0, norm=9, noise=3, coherence=3),))
    others = [LoopNotice(rows=3000, gradients=(GradientReading(0, norm=1, noise=1),))]
    rule.update(own, others)
    assert rule.weight(own, others) == 100 * 9**1.5


@pytest.mark.fast
def test_site_publishes_no_reading_once_it_trains_privately():
    (site,) = distinct_sites(1)
    roster = LoopRoster(LoopNotice(), has_all_notices=True)
    weighting = SiteWeighting(site.model, roster, DataSize(100, 32), is_private=lambda: round > 0)
    for round in range(3):
        for _ in range(4):
            site.step()
        weighting.end_round(round)
        weighting.start_round()
    weighting.stop()
    assert [reading.round for reading in roster.own.gradients] == [0]
    assert roster.own.weight == 1


def train(sizes, epochs=2, **options):
    """Train sites toward their own targets, and return each one's weights after each epoch, and its result."""
    loops = Loops(min_peers=len(sizes), quorum_wait=0, **options)

    def run(site, size):
        weights = []
        with p2pfl.gossip(site.model, site.optimizer, **loops.options(site.name)) as peer:
            loader = peer.prepare(DataLoader(range(size)))
            for _ in range(epochs):
                for _ in loader:
                    site.step()
                weights.append(site.weights)
        return torch.stack(weights), peer.result

    return results(*(start(run, site, size) for site, size in zip(distinct_sites(len(sizes)), sizes, strict=True)))


@pytest.mark.fast
def test_five_sites_end_every_epoch_with_the_same_bits_weighted_by_rows(caplog, tmp_path):
    sizes = torch.tensor([9, 7, 5, 3, 2])
    (weights, result), *others = train(sizes.tolist(), out=tmp_path / "run")
    assert all(torch.equal(weights, other) for other, _ in others)
    torch.testing.assert_close(weights[0], (1 - (1 - LR) ** 9) * sizes / sizes.sum())
    recorded = result.extras["site_weights"]
    assert recorded["rule"] == "adaptive"
    assert list(recorded["weights"].values()) == pytest.approx((sizes / sizes.sum()).tolist())
    assert all(other.extras["site_weights"] == recorded for _, other in others)
    assert not caplog.messages
    run = p2pfl.load_run(tmp_path / "run")
    assert run.recipe.topology == run.summary["topology"] == "complete"
    assert mixing_schedule(run) is None  # the matrix of equal weights would be wrong


@pytest.mark.parametrize(
    ("options", "is_identical", "is_equal"),
    [({"weighting": "peers"}, True, True), ({"topology": "ring"}, False, False), ({"overlap": True}, True, False)],
)
def test_chosen_weighting_and_topology_are_kept(options, is_identical, is_equal, caplog):
    (weights, result), *others = train([30, 6, 3, 2], epochs=1, **options)
    assert all(torch.allclose(weights, other, atol=1e-6) for other, _ in others) == is_identical
    assert (result.vector.tolist() == pytest.approx([0.25] * 4, abs=0.02)) == is_equal
    assert result.extras["site_weights"]["rule"] == ("peers" if is_equal else "adaptive")
    assert not caplog.messages


@pytest.mark.sampled(1)
@pytest.mark.parametrize("option", [{"secure": True}, {"robust": "median"}, {"topology": "exponential"}])
def test_run_that_cannot_be_weighted_warns_of_repeated_rows(option, caplog):
    (_, result), *_ = train([20, 20, 10, 2], **{"topology": "complete", **option})
    assert result.extras["site_weights"] == {"rule": "peers", "weights": {f"site-{i}": 0.25 for i in range(4)}}
    assert line_mentions(caplog.text, "p2pfl site-0", "count alike", "rows of site-3", "10 times", *option)


def test_loops_without_gradients_warn_of_repeated_rows(caplog):
    def script(site, peer, loader):
        loader = peer.prepare(loader)
        for _ in range(12):
            for _ in loader:
                site.model.weight.data.lerp_(site.target, LR)
            peer.average()

    results(*run_sites(script, (10, 2), weighting=None)[1])
    assert line_mentions(caplog.text, "p2pfl site-0", "count alike", "no optimizer", "rows of site-1")


def test_sites_count_alike_beside_a_member_without_notices(monkeypatch, caplog):
    post = NoticeBoard.post

    def post_as_earlier_release(board, topic, body):
        if (board._table.me.name, topic) != ("site-2", "loop"):
            post(board, topic, body)

    def script(site, peer, loader):
        for _ in range(20) if site.name == "site-2" else peer.prepare(loader):
            site.step()
        return peer

    monkeypatch.setattr(NoticeBoard, "post", post_as_earlier_release)
    monkeypatch.setattr(network, "_NOTICE_WAIT_S", 1.0)
    peer, *_ = results(*run_sites(script, (20, 2, 20), weighting=None)[1])
    assert peer.result.extras["site_weights"]["rule"] == "peers"
    assert line_mentions(caplog.text, "p2pfl site-0", "count alike", "not available at site-2", "rows of site-1")


def regression_site(loops, number, size, *, is_distinct, summed=False, **options):
    """Fit noisy data with four inputs. A distinct site is the only one in whose rows the last two vary."""
    draws = torch.Generator().manual_seed(number)
    inputs = torch.randn(size, 4, generator=draws)
    if is_distinct:
        inputs *= torch.tensor([0, 0, 1, 1] if number else [1, 1, 0, 0])
    targets = 3 * inputs.sum(1, keepdim=True) + torch.randn(size, 1, generator=draws) / 2
    model = nn.Linear(4, 1, bias=False)
    model.weight.data.zero_()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05 / 16 if summed else 0.05)
    with p2pfl.gossip(model, optimizer, **loops.options(f"site-{number}", **options)) as peer:
        loader = peer.prepare(DataLoader(TensorDataset(inputs, targets), 16, shuffle=True, generator=draws))
        for _ in range(3):
            for batch, expected in loader:
                optimizer.zero_grad()
                nn.functional.mse_loss(model(batch), expected, reduction="sum" if summed else "mean").backward()
                nn.utils.clip_grad_norm_(model.parameters(), 32 if summed else 2)
                optimizer.step()
    return model.weight.flatten().tolist(), peer.result.extras["site_weights"]["weights"]["site-1"]


@pytest.mark.parametrize(("is_distinct", "summed"), [(True, False), (False, True)])
def test_only_a_site_with_data_of_its_own_kind_gains_weight(is_distinct, summed, tmp_path):
    loops = Loops()
    large = start(regression_site, loops, 0, 1600, is_distinct=is_distinct, out=tmp_path)
    small = start(regression_site, loops, 1, 64, is_distinct=is_distinct, summed=summed)
    (coefficients, weight), _ = results(large, small)
    assert coefficients == pytest.approx([3] * 4, abs=0.2)  # weighted by rows, the distinct site's reach about 1.5
    assert weight > 0.4 if is_distinct else weight < 0.2
    assert json.loads((tmp_path / "summary.json").read_text())["site_weights"]["weights"]["site-1"] == weight
