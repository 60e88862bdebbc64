"""Tests that a prepared site counts by its share of each class's rows, or else by its rows."""

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.analysis.loading.mixing import mixing_schedule
from p2pfl.loop.member import SiteData
from p2pfl.loop.peer import network
from p2pfl.loop.trainers.callback import TrainerPeer
from p2pfl.loop.weighting.classes import ClassCounter
from p2pfl.loop.weighting.rule import site_weight
from p2pfl.loop.weighting.site import SiteWeighting
from p2pfl.protocol.loop_roster import LoopNotice, LoopRoster
from p2pfl.protocol.membership.notices import NoticeBoard
from tests.support.emulated_gpu import on_gpu
from tests.support.loops import Loops, results, start
from tests.support.messages import line_mentions
from tests.support.target_sites import LR, distinct_sites, run_sites

pytestmark = pytest.mark.system
INPUTS = torch.zeros(40, 3)
LABELS = torch.tensor([0] * 30 + [1] * 10)


def count(*batches, rows=40):
    counter = ClassCounter(rows, len(batches))
    for batch in batches:
        counter.add(batch)
    counter.update()
    return counter


@pytest.mark.fast
@pytest.mark.parametrize(
    "batch",
    [
        (INPUTS, LABELS),
        (INPUTS, LABELS.float()[:, None]),
        (INPUTS, 2.0 * LABELS - 1),
        (INPUTS, LABELS.bool(), torch.arange(40)),
        (INPUTS.long(), INPUTS.bool(), LABELS.numpy()),
        (INPUTS, ("well",) * 30 + ("ill",) * 10),
        {"index": torch.arange(40), "input_ids": INPUTS, "labels": LABELS},
    ],
)
def test_classes_are_found_in_the_usual_forms_of_a_batch(batch):
    assert sorted(count(batch).disclosed.values()) == [10, 30]


@pytest.mark.fast
@pytest.mark.parametrize(
    "batch",
    [
        INPUTS,
        (INPUTS,),
        (INPUTS, LABELS + 0.5, LABELS),
        (INPUTS, torch.zeros(40, 8, 8).long(), LABELS),
        {"image": INPUTS, "patient": LABELS},
        (INPUTS, LABELS.to_sparse()),
        (INPUTS, np.array([np.zeros(1), np.zeros(2)], dtype=object)),
        {"input_ids": INPUTS, "length": LABELS, "labels": INPUTS.long()},
        (INPUTS, [f"patient-{number}.png" for number in range(40)]),
    ],
)
def test_amounts_masks_tokens_and_names_of_single_rows_are_not_disclosed(batch):
    assert count(batch).disclosed == {}


@pytest.mark.fast
def test_size_of_a_rare_class_does_not_follow_from_the_disclosed_counts():
    counter = count((INPUTS, torch.tensor([0] * 27 + [1] * 10 + [2] * 3)))
    assert counter.rows == {0: 27, 1: 10, 2: 3}
    assert counter.disclosed == {0: 30, 1: 10}


@pytest.mark.fast
def test_estimate_is_renewed_only_after_twice_as_many_batches_and_after_the_first_pass():
    counter = ClassCounter(rows=4000, batches=100)
    estimates = {}
    for number in range(1, 201):
        counter.add((INPUTS, LABELS if number > 1 else torch.zeros(40)))
        counter.update()
        estimates.setdefault(counter.disclosed[0], number)
    assert list(estimates.values()) == [1, 2, 4, 8, 16, 32, 100]
    assert counter.disclosed == {0: 40 + 99 * 30, 1: 99 * 10}


@on_gpu
def test_classes_are_read_on_a_gpu():
    assert count((INPUTS, LABELS.to("gpu"))).rows == {0: 30, 1: 10}


@pytest.mark.fast
@pytest.mark.parametrize(
    "table",
    [[[3000, 0], [0, 150]], [[2850, 150], [50, 50]], [[900, 700, 0], [100, 300, 12], [10, 14, 0]], [[30, 10]] * 3],
)
def test_weight_is_the_sum_of_the_shares_of_each_class(table):
    table = np.array(table)
    counters = [count((None, np.repeat(range(len(rows)), rows)), rows=rows.sum()) for rows in table]
    notices = [LoopNotice(rows=sum(counter.rows.values()), class_rows=counter.disclosed) for counter in counters]
    weights = np.array(
        [site_weight(counters[i].rows, own, notices[:i] + notices[i + 1 :]) for i, own in enumerate(notices)]
    )
    shares = (table / table.sum(0).clip(min=20)).sum(1)
    assert weights / weights.sum() == pytest.approx(shares / shares.sum(), abs=0.002)


@pytest.mark.fast
def test_site_without_classes_counts_by_its_rows_beside_sites_with_classes():
    counted = LoopNotice(rows=900, class_rows={0: 800, 1: 100})
    uncounted = LoopNotice(rows=300)
    assert site_weight(counted.class_rows, counted, [uncounted]) == 900
    assert site_weight({}, uncounted, [counted]) == 300
    assert site_weight(dict.fromkeys(range(100, 200), 3), uncounted, [counted]) == 300  # whole amounts in other units


@pytest.mark.fast
def test_site_that_trains_privately_publishes_no_counts():
    roster = LoopRoster(LoopNotice(), has_all_notices=True)
    weighting = SiteWeighting(roster, SiteData(40, 1, may_adapt=lambda: False))
    weighting.classes.add((INPUTS, LABELS))
    weighting.end_round()
    assert (roster.own.rows, roster.own.class_rows, roster.own.weight) == (0, {}, 1)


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


@pytest.mark.parametrize(
    ("length", "targets", "expected"),
    [
        (None, torch.long, 1 / 2),
        ("epochs", torch.long, 1 / 2),
        ("steps", torch.long, 1 / 2),
        (None, torch.float, 1 / 5),
    ],
)
def test_small_site_with_its_own_class_counts_as_much_as_a_large_one(length, targets, expected):
    """The length is that of a trainer, or None for a prepared loop. Floats other than 0 and 1 are amounts."""
    loops = Loops(every=4)

    def run(site, rows, target):
        loader = DataLoader(TensorDataset(torch.zeros(rows), torch.full((rows,), target, dtype=targets)), 32)
        if length:
            trainer = TrainerPeer(**loops.options(site.name))
            peer = trainer._start(site.model, 1, [site.optimizer])
            trainer._loader = loader
            assert length == "steps" or peer.choose_length(loader, 1, 1) in (None, 16)
            trainer._follow_training(peer, [site.optimizer], 0, 16, 1)
            for steps, batch in enumerate(list(loader) * (16 // len(loader)), 1):
                trainer._count_classes(batch)
                site.step()
                trainer._advance(steps)
            trainer._finish()
        else:
            with p2pfl.gossip(site.model, site.optimizer, **loops.options(site.name)) as peer:
                for _ in peer.prepare(loader):
                    site.step()
        return peer.result.extras["site_weights"]["weights"]["site-1"]

    large, small = distinct_sites(2)
    assert results(start(run, large, 512, 2), start(run, small, 128, 3)) == pytest.approx([expected] * 2)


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


def test_loops_without_optimizer_steps_count_by_their_rows(caplog):
    def script(site, peer, loader):
        loader = peer.prepare(loader)
        for _ in range(12):
            for _ in loader:
                site.model.weight.data.lerp_(site.target, LR)
            peer.average()
        return peer

    peer, _ = results(*run_sites(script, (10, 2), weighting=None)[1])
    assert peer.result.extras["site_weights"]["weights"]["site-1"] == pytest.approx(2 / 12)
    assert "count alike" not in caplog.text


def test_sites_count_alike_beside_a_member_without_notices(monkeypatch, caplog):
    post = NoticeBoard.post

    def post_no_loop_notice(board, topic, body):
        if (board._table.me.name, topic) != ("site-2", "loop"):
            post(board, topic, body)

    def script(site, peer, loader):
        for _ in range(20) if site.name == "site-2" else peer.prepare(loader):
            site.step()
        return peer

    monkeypatch.setattr(NoticeBoard, "post", post_no_loop_notice)
    monkeypatch.setattr(network, "_NOTICE_WAIT_S", 1.0)
    peer, *_ = results(*run_sites(script, (20, 2, 20), weighting=None)[1])
    assert peer.result.extras["site_weights"]["rule"] == "peers"
    assert line_mentions(caplog.text, "p2pfl site-0", "count alike", "not available at site-2", "rows of site-1")
