"""Tests that prepared loaders give unequal sites equal parts in the model, and shared weights after each epoch."""

import copy
import threading
from itertools import cycle, islice

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SubsetRandomSampler

import p2pfl
from p2pfl.errors import UsageError
from p2pfl.loop.epochs.loader import RepeatedLoader, count_examples
from tests.support.loops import TIMEOUT_S, Loops, results, start
from tests.support.messages import line_mentions, mentions, naming
from tests.support.target_sites import LR, assert_balanced, distinct_sites, run_sites

pytestmark = pytest.mark.system


def train_epochs(site, peer, loader, epochs=4, after_step=lambda: None):
    """Return the weights after each epoch."""
    loader = peer.prepare(loader)
    weights = []
    for _ in range(epochs):
        for _ in loader:
            site.step()
            after_step()
        weights.append(site.weights)
    return torch.stack(weights)


@pytest.mark.fast
def test_loader_repeats_whole_passes_and_shares_its_attributes():
    original = DataLoader(range(100), sampler=SubsetRandomSampler([3, 4, 5]))
    loader = copy.copy(RepeatedLoader(original, 7))
    loader.collate_fn = sum
    rows = list(loader)
    assert len(rows) == len(loader) == 7
    assert sorted(rows[:3]) == sorted(rows[3:6]) == [3, 4, 5]
    assert (loader.sampler, original.collate_fn, count_examples(loader)) == (original.sampler, sum, 3)


@pytest.mark.fast
@pytest.mark.parametrize("is_batched", [False, True])
def test_distributed_sampler_shuffles_each_repetition_alike_on_all_ranks(is_batched):
    def passes(rank, epoch):
        sampler = DistributedSampler(range(24), num_replicas=2, rank=rank)
        settings = {"batch_sampler": BatchSampler(sampler, 1, False)} if is_batched else {"sampler": sampler}
        sampler.set_epoch(epoch)
        rows = []
        for row in RepeatedLoader(DataLoader(range(24), **settings), 36):
            rows.append(int(row))
            assert sampler.epoch == epoch
        assert rows[:12] == list(sampler)
        return [tuple(rows[first : first + 12]) for first in (0, 12, 24)]

    first, second = (passes(rank, 0) + passes(rank, 1) for rank in range(2))
    assert len(set(first)) == 6
    assert all(sorted(own + other) == list(range(24)) for own, other in zip(first, second, strict=True))


@pytest.mark.fast
def test_every_epoch_ends_with_the_weights_of_pooled_training(caplog):
    def script(site, peer, loader):
        return train_epochs(site, peer, loader), peer.averages

    _, futures = run_sites(script, (13, 4, 1))
    expected = torch.tensor([[(1 - (1 - LR) ** (13 * epoch)) / 3] * 3 for epoch in (1, 2, 3, 4)])
    for weights, averages in results(*futures):
        torch.testing.assert_close(weights, expected)
        assert averages == 4 * 3  # at least every five steps
    assert not caplog.messages


def test_epochs_end_with_shared_weights_despite_overlap():
    sites, futures = run_sites(train_epochs, (13, 4), overlap=True)
    torch.testing.assert_close(*results(*futures))
    assert_balanced(sites)


@pytest.mark.parametrize("topology", [None, "ring"])
def test_weighting_by_examples_gives_the_weighted_mean(topology):
    sites, futures = run_sites(train_epochs, (30, 10), weighting="examples", topology=topology)
    assert torch.allclose(*results(*futures)) == (topology is None)
    assert sites[0].weights.tolist() == pytest.approx([0.75, 0.25], abs=0.01)


@pytest.mark.parametrize(
    ("script", "options", "words"),
    [
        (lambda site, peer, loader: peer.average(), {"weighting": "examples"}, ("examples", "prepare")),
        (lambda site, peer, loader: peer.prepare(row for row in loader), {}, ("len", "generator")),
        (lambda site, peer, loader: [peer.prepare(loader), peer.prepare([1])], {}, ("one training loader",)),
        (lambda site, peer, loader: [peer.average(), peer.prepare(loader)], {}, ("start of the block",)),
    ],
)
def test_misuse_is_refused(script, options, words):
    for future in run_sites(script, (2, 2), **options)[1]:
        with pytest.raises(UsageError, match=naming(*words)):
            results(future)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("accumulation", "skipped", "averages", "tolerance"),
    [((4, 4), 0, 12, 0.01), ((1, 2), 0, 48, 0.1), ((1, 1), 7, 48, 0.01)],
)
def test_accumulation_and_skipped_steps_keep_the_sites_together(accumulation, skipped, averages, tolerance):
    def script(site, peer, loader):
        is_small = len(loader) < 40
        loader = peer.prepare(loader)
        for epoch in range(6):
            for number, _ in enumerate(loader, 1):
                if number % accumulation[is_small] == 0 and not (is_small and epoch == 0 and number <= skipped):
                    site.step()
        return peer.averages

    sites, futures = run_sites(script, (40, 7))
    assert results(*futures) == [averages] * 2
    assert_balanced(sites, tolerance)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "batches",
    [
        lambda peer, loader: islice(cycle(peer.prepare(loader)), 60),
        lambda peer, loader: (next(iter(peer.prepare(loader))) for _ in range(60)),
        lambda peer, loader: (row for _ in range(20) for row in islice(peer.prepare(loader), 3)),
        lambda peer, loader: (row for _ in range(5) for row in islice(peer.prepare(list(loader)), 12)),
    ],
    ids=["cycle", "next", "break", "new loaders"],
)
def test_other_ways_to_iterate_still_average(batches):
    def script(site, peer, loader):
        for _ in batches(peer, loader):
            site.step()
        return peer.averages

    sites, futures = run_sites(script, (12, 5))
    first, second = results(*futures)
    assert 6 <= first == second <= 15
    assert_balanced(sites)


def test_step_after_the_last_batch_leaves_shared_weights():
    def script(site, peer, loader):
        train_epochs(site, peer, loader, epochs=1)
        site.step()
        return site.weights

    torch.testing.assert_close(*results(*run_sites(script, (7, 3))[1]))


def test_unused_result_of_prepare_is_reported(caplog):
    results(*run_sites(lambda site, peer, loader: [peer.prepare(loader), site.step()], (7, 3))[1])
    assert line_mentions(caplog.text, "site-1", "does not use the prepared loader")


@pytest.mark.exhaustive
def test_one_site_cannot_stop_a_robust_run_with_its_learning_rate():
    def script(site, peer, loader):
        site.target = torch.ones(4)
        if len(loader) == 21:
            site.optimizer.param_groups[0]["lr"] = 0.0
        return train_epochs(site, peer, loader)[-1].tolist()

    _, futures = run_sites(script, (20, 20, 20, 21), robust="median", topology="complete")
    assert results(*futures)[0] == pytest.approx([1] * 4, abs=0.01)


def test_file_with_the_average_of_a_neighborhood_is_reported(tmp_path, caplog):
    def script(site, peer, loader):
        train_epochs(site, peer, loader, epochs=1)
        torch.save(site.model.state_dict(), tmp_path / f"{site.name}.pt")

    results(*run_sites(script, (6, 2, 2, 2), topology="ring")[1])
    assert line_mentions(caplog.text, "site-1.pt", "neighbors", "complete")


def test_pass_without_steps_is_not_averaged():
    def script(site, peer, loader):
        train_epochs(site, peer, loader, epochs=1)
        return len(list(peer.prepare(loader))), peer.averages

    assert results(*run_sites(script, (10, 3))[1]) == [(10, 2)] * 2


@pytest.mark.parametrize(("prepares", "averages"), [(True, 5), (False, 2)])
def test_default_rounds_are_shorter_only_if_all_sites_follow(prepares, averages):
    def script(site, peer, loader):
        for _ in peer.prepare(loader) if prepares or site.name == "site-0" else loader:
            site.step()
        return peer.averages

    assert results(*run_sites(script, (100, 100), every=None)[1]) == [averages] * 2


def test_site_that_does_not_prepare_is_named_to_all(caplog):
    def script(site, peer, loader):
        return [site.step() for _ in range(60)] if site.name == "site-2" else train_epochs(site, peer, loader)

    sites, futures = run_sites(script, (15, 4, 1))
    results(*futures)
    assert_balanced(sites)
    assert all(line_mentions(caplog.text, f"p2pfl {site.name}", "without site-2", "prepare") for site in sites)


@pytest.mark.parametrize("is_fixed", [True, False])
def test_schedule_from_before_prepare_follows_the_largest_site(is_fixed, capsys):
    def script(site, peer, loader):
        schedule = lr_scheduler.CosineAnnealingLR(site.optimizer, 200 if is_fixed else 4 * len(loader))
        train_epochs(site, peer, loader, after_step=schedule.step)

    sites, futures = run_sites(script, (50, 5), progress=None)
    results(*futures)
    assert_balanced(sites, 1e-3 if is_fixed else 0.06)
    assert bool(line_mentions(capsys.readouterr().err, "site-1", "schedule")) != is_fixed


def test_one_cycle_from_before_prepare_is_refused():
    def script(site, peer, loader):
        schedule = lr_scheduler.OneCycleLR(site.optimizer, LR, 4 * len(loader))
        train_epochs(site, peer, loader, after_step=schedule.step)

    _, (large, small) = run_sites(script, (12, 5))
    assert mentions(str(small.exception(TIMEOUT_S)), "OneCycleLR", "5", "12", "prepare")
    results(large)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("late_size", [3, 21, 100])
def test_late_joiner_gets_the_length_and_the_learning_rate_of_the_run(late_size, caplog):
    loops = Loops(every=5, weighting="peers")
    sites = distinct_sites(3)
    has_decayed = threading.Event()
    has_joined = threading.Event()

    def run(site, size):
        with p2pfl.gossip(site.model, site.optimizer, **loops.options(site.name)) as peer:
            if site is sites[2]:
                has_joined.set()
            else:
                site.optimizer.param_groups[0]["lr"] = LR / 5
                while not has_joined.is_set():
                    train_epochs(site, peer, range(size), epochs=1)
                    has_decayed.set()
            train_epochs(site, peer, range(size), epochs=10)
            return len(peer.prepare(range(size)))

    early = [start(run, sites[0], 20), start(run, sites[1], 7)]
    assert has_decayed.wait(TIMEOUT_S)
    assert results(*early, start(run, sites[2], late_size)) == [20, 20, max(20, late_size)]
    is_much_larger = late_size == 100
    assert_balanced(sites, 0.4 if is_much_larger else 0.06)  # five times the steps give at most 5/7 of the weight
    assert bool(line_mentions(caplog.text, "p2pfl site-0", "site-2", "min_peers")) == is_much_larger
    assert sites[2].optimizer.param_groups[0]["lr"] == LR


@pytest.mark.sampled(1)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("is_poisson", "is_prepared_first"), [(True, False), (False, False), (False, True)])
def test_opacus_site_is_refused_only_if_it_would_repeat_rows(is_poisson, is_prepared_first):
    from opacus import PrivacyEngine

    def script(site, peer, loader):
        loader = peer.prepare(loader) if is_prepared_first else loader
        settings = {"noise_multiplier": 1, "max_grad_norm": 1, "poisson_sampling": is_poisson}
        *_, loader = PrivacyEngine().make_private(
            module=site.model, optimizer=site.optimizer, data_loader=loader, **settings
        )
        iter(loader if is_prepared_first else peer.prepare(loader))

    _, (large, small) = run_sites(script, (8, 4))
    assert mentions(str(small.exception(TIMEOUT_S)), "epsilon", "8 batches")
    results(large)


def test_accelerate_sees_one_end_of_the_loader_in_an_epoch():
    from accelerate.data_loader import DataLoaderShard

    loader = DataLoaderShard(range(2))
    assert [loader.gradient_state.end_of_dataloader for _ in RepeatedLoader(loader, 5)] == [False] * 4 + [True]
    assert not loader.gradient_state.in_dataloader


def test_saved_files_and_restored_weights_are_described(tmp_path, caplog, capsys):
    def script(site, peer, loader):
        first = copy.deepcopy(site.model.state_dict())
        train_epochs(site, peer, loader, epochs=2)
        torch.save(site.model.state_dict(), tmp_path / f"{site.name}-best.pt")
        torch.save(first, tmp_path / f"{site.name}-copy.pt")
        site.model.load_state_dict(first)

    results(*run_sites(script, (6, 2), progress=None)[1])
    printed = capsys.readouterr().err
    assert line_mentions(printed, "site-1-best.pt", "epoch 2")
    assert line_mentions(printed, "site-0", "own mix", "alone")
    assert line_mentions(caplog.text, "site-1-copy.pt")
    assert line_mentions(caplog.text, "site-1", "load it after the block")
    assert "best.pt" not in caplog.text
