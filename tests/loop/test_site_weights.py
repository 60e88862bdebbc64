"""Tests that a prepared site counts by its rows, and by what the model still has to learn from it."""

import json
from itertools import cycle, islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import p2pfl
from p2pfl.analysis.loading.mixing import mixing_schedule
from p2pfl.loop.epochs.loader import find_short_batch
from p2pfl.loop.member import DataSize, SiteData
from p2pfl.loop.peer import network
from p2pfl.loop.trainers.callback import TrainerPeer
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
@pytest.mark.parametrize(("batch_rows", "rows"), [(8, 8), (32, 33), (32, 40), (32, 63)])
def test_sampling_error_of_a_site_with_one_batch_is_noise(batch_rows, rows):
    model = nn.Linear(FEATURES, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    draws = torch.Generator().manual_seed(0)
    inputs = torch.randn(rows, FEATURES, generator=draws)
    meter = GradientMeter(model, batch_rows, rows)
    meter.start_round()
    for _ in range(4):
        optimizer.zero_grad()
        model(inputs[torch.randperm(rows, generator=draws)[:batch_rows]]).mean().backward()
        optimizer.step()
    assert meter.read(0).noise == pytest.approx((FEATURES / 32) ** 0.5, rel=0.1)


@pytest.mark.fast
@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("ranks", [1, 3])
def test_short_batch_is_the_one_that_the_loader_yields(ranks, drop_last):
    for rows in range(12, 40):
        loader = DataLoader(range(rows), 4, sampler=DistributedSampler(range(rows), ranks, 0), drop_last=drop_last)
        assert find_short_batch(loader) == sum(number for number, batch in enumerate(loader, 1) if len(batch) <= 2)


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
@pytest.mark.parametrize("loss_factor", [1, 32])
def test_noise_of_data_that_a_warm_start_lacks_is_no_factor_in_the_loss(loss_factor):
    rule = AdaptiveWeight()
    own = LoopNotice(rows=100, gradients=(GradientReading(0, 9 * loss_factor, 3 * loss_factor, coherence=3),))
    others = [LoopNotice(rows=3000, gradients=(GradientReading(0, norm=1, noise=1),))]
    rule.update(own, others)
    assert rule.weight(own, others) == 100 * 9**1.5


@pytest.mark.fast
def test_site_with_one_batch_gets_the_ratio_of_the_norms_as_q():
    rule = AdaptiveWeight()
    for round, (norm, largest_norm) in enumerate([(2, 2), (4, 1)]):
        own = LoopNotice(rows=30, gradients=(GradientReading(round, norm, noise=norm),))
        others = [LoopNotice(rows=3000, gradients=(GradientReading(round, largest_norm, 1, largest_norm),))]
        rule.update(own, others)
    assert rule.weight(own, others) == 30 * 4**1.5


@pytest.mark.fast
def test_site_publishes_no_reading_once_it_trains_privately():
    (site,) = distinct_sites(1)
    roster = LoopRoster(LoopNotice(), has_all_notices=True)
    weighting = SiteWeighting(site.model, roster, SiteData(DataSize(100, 32), lambda: round == 0, lambda: False))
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


@pytest.mark.sampled(1)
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


@pytest.mark.parametrize("length", [None, "epochs", "steps"])
def test_batch_of_one_row_gives_a_site_no_more_weight(length):
    """Fit pure noise, so that q is 1. The length is that of a trainer, or None for a prepared loop."""
    loops = Loops(every=4)

    def run(number, rows):
        model = nn.Linear(FEATURES, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0)
        draws = torch.Generator().manual_seed(number)
        loader = DataLoader(range(rows), 32)

        def step(batch):
            optimizer.zero_grad()
            model(torch.randn(len(batch), FEATURES, generator=draws)).mean().backward()
            optimizer.step()

        if length:
            trainer = TrainerPeer(**loops.options(f"site-{number}"))
            peer = trainer._start(model, 1, [optimizer])
            trainer._loader = loader
            assert length == "steps" or peer.choose_length(loader, 1, 1) in (None, 16)
            trainer._follow_training(peer, [optimizer], 0, 16, 1)
            for steps, batch in enumerate(islice(cycle(loader), 16), 1):
                step(batch)
                trainer._advance(steps)
            trainer._finish()
        else:
            with p2pfl.gossip(model, optimizer, **loops.options(f"site-{number}")) as peer:
                for batch in peer.prepare(loader):
                    step(batch)
        return peer.result.extras["site_weights"]["weights"]["site-1"]

    assert results(start(run, 0, 512), start(run, 1, 129)) == pytest.approx([129 / 641] * 2, rel=0.1)


def test_site_that_fails_before_its_first_round_has_no_weight():
    def script(site, peer, loader):
        for _ in peer.prepare(loader):
            if site.name == "site-2":
                raise MemoryError
            site.step()
        return peer

    *survivors, failed = run_sites(script, (30, 10, 10), weighting=None)[1]
    recorded = results(*survivors)[0].result.extras["site_weights"]
    assert isinstance(failed.exception(), MemoryError)
    assert recorded["rule"] == "adaptive"
    assert recorded["weights"]["site-2"] == 0


def test_site_that_fails_before_prepare_silences_no_warning(caplog):
    def script(site, peer, loader):
        if site.name == "site-2":
            raise MemoryError
        for _ in peer.prepare(loader) if site.name == "site-0" else loader:
            site.step()

    *survivors, failed = run_sites(script, (10, 10, 10))[1]
    results(*survivors)
    assert isinstance(failed.exception(), MemoryError)
    assert line_mentions(caplog.text, "p2pfl site-0", "agreed without site-1.")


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
