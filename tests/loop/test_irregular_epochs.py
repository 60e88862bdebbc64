"""Tests prepared loops whose epochs do not end where their loader's length says."""

from itertools import count, islice, pairwise

import pytest
import torch

from p2pfl.errors import UsageError
from tests.support.loops import TIMEOUT_S, have_same_weights, results
from tests.support.messages import line_mentions, mentions
from tests.support.target_sites import TargetSite, assert_balanced, distinct_sites, run_sites

pytestmark = pytest.mark.system
LENGTH = 13


class Stream:
    """A loader whose passes have the given numbers of batches in turn, whatever its len() is."""

    def __init__(self, *lengths):
        self._lengths = lengths
        self._passes = 0

    def __len__(self):
        return LENGTH

    def __iter__(self):
        self._passes += 1
        return iter(range(self._lengths[(self._passes - 1) % len(self._lengths)]))


def step_each_batch(site, loader):
    for _ in loader:
        site.step()


def step_for_leftover(site, loader):
    for number, _ in enumerate(loader, 1):
        if number % 2 == 0:
            site.step()
    site.step()


def break_then_step_for_leftover(site, loader):
    step_for_leftover(site, islice(loader, LENGTH))


def step_once_more(site, loader):
    step_each_batch(site, loader)
    site.step()


def step_only_afterwards(site, loader):
    list(loader)
    site.step()


def prefetch(site, loader):
    step_each_batch(site, pairwise(loader))
    site.step()


def rare(*values, id):
    return pytest.param(*values, id=id, marks=pytest.mark.exhaustive)


@pytest.mark.parametrize(
    ("train", "lengths", "options"),
    [
        pytest.param(step_for_leftover, [13], {}, id="leftover"),
        pytest.param(step_each_batch, [14, 13, 16, 9], {}, id="varying stream"),
        rare(step_for_leftover, [13], {"overlap": True}, id="leftover with overlap"),
        rare(step_for_leftover, [15], {}, id="leftover of a long stream"),
        rare(break_then_step_for_leftover, [13], {}, id="leftover after break"),
        rare(step_once_more, [13], {}, id="further step"),
        rare(step_only_afterwards, [13], {}, id="one step"),
        rare(prefetch, [13], {}, id="prefetch"),
        rare(step_each_batch, [39], {}, id="threefold stream"),
        rare(step_each_batch, [3], {}, id="short stream"),
    ],
)
def test_sites_have_equal_averages_and_weights_after_each_epoch(train, lengths, options, caplog):
    def script(site, peer, loader):
        is_irregular = site.name == "site-0"
        loader = peer.prepare(Stream(*lengths) if is_irregular else loader)
        epochs = []
        for _ in range(4):
            (train if is_irregular else step_each_batch)(site, loader)
            epochs.append((peer.averages, site.weights.tolist()))
        return epochs

    sites, futures = run_sites(script, (LENGTH, 4), **options)
    first, second = results(*futures)
    rounds = 4 if options else 3
    assert [averages for averages, _ in first] == [rounds, 2 * rounds, 3 * rounds, 4 * rounds]
    assert first == second
    assert sites[0].weights.tolist() == sites[1].weights.tolist() == first[-1][1]
    assert not caplog.messages


@pytest.mark.slow
def test_step_after_an_epoch_counts_in_the_next_epoch():
    sites = distinct_sites(2)
    for site in sites:
        site.optimizer.param_groups[0]["lr"] = 1.0
        site.loss = lambda site=site: -(site.model.weight * site.target).sum()  # each step adds 1 to the site's weight

    def script(site, peer, loader):
        loader = peer.prepare(loader)
        for _ in range(3):
            (step_once_more if site is sites[0] else step_each_batch)(site, loader)
        return peer

    peers = results(*run_sites(script, (4, 4), sites)[1])
    assert sites[1].weights.tolist() == [(12 + 2) / 2, 12 / 2]
    assert [[round.steps for round in peer.result.history] for peer in peers] == [[4, 5, 5], [4, 4, 4]]


@pytest.mark.exhaustive
def test_leftover_steps_of_two_optimizers_leave_shared_weights():
    def script(site, peer, loader):
        other = torch.optim.SGD(site.model.parameters(), lr=0.05)
        step = site.step
        site.step = lambda: (step(), other.step())
        loader = peer.prepare(loader)
        for _ in range(3):
            (step_once_more if site.name == "site-0" else step_each_batch)(site, loader)
        return peer.averages, site.weights.tolist()

    first, second = results(*run_sites(script, (LENGTH, 4))[1])
    assert first == second


@pytest.mark.exhaustive
def test_endless_stream_is_averaged_and_reported(caplog):
    def script(site, peer, loader):
        step_each_batch(site, islice(peer.prepare(Stream(10**9)), 100))

    sites, futures = run_sites(script, (LENGTH, LENGTH))
    results(*futures)
    assert_balanced(sites)
    assert line_mentions(caplog.text, "site-0", "len()", "13")


def train_until(limit, accumulation=1, leaves_epochs=False):
    """Return a script with six epochs, whose step limit is `limit(batches before prepare, batches after it)`."""

    def script(site, peer, original):
        loader = peer.prepare(original)
        steps = count(1)
        for _ in range(6):
            for number, _ in enumerate(loader, 1):
                if number % accumulation == 0:
                    site.step()
                    if next(steps) >= limit(len(original), len(loader)):
                        if leaves_epochs:
                            return
                        break

    return script


@pytest.mark.parametrize(
    ("script", "sizes", "steps"),
    [
        pytest.param(train_until(lambda old, _: 6 * old), (20, 7, 11), (42, 66), id="break"),
        rare(train_until(lambda old, _: 6 * old, leaves_epochs=True), (20, 7, 11), (42, 66), id="return"),
    ],
)
def test_step_limit_from_the_old_length_is_named_at_every_site(script, sizes, steps, caplog):
    results(*run_sites(script, sizes)[1])
    assert line_mentions(caplog.text, "p2pfl site-0", "site-1", f"{steps[0]} steps", "len(loader)", "prepare")
    for number in (1, 2):
        words = ("this site", f"{steps[number - 1]} steps", f"{sizes[number]} batches", str(sizes[0]), "len(loader)")
        assert line_mentions(caplog.text, f"p2pfl site-{number}", *words)
    assert "number of epochs" not in caplog.text


def train_unprepared(site, peer, loader):
    for _ in range(6):
        step_each_batch(site, loader)


@pytest.mark.parametrize(
    ("script", "sizes", "words"),
    [
        pytest.param(train_unprepared, (20, 2), ["prepare(loader)"], id="no prepare"),
        pytest.param(train_until(lambda old, _: 6 * old), (20, 3), ["18 steps", "len(loader)"], id="old limit"),
        rare(train_until(lambda old, _: 6 * -(-old // 2), 2), (40, 7), ["24 steps"], id="accumulation"),
        rare(train_until(lambda old, _: 6 * old), (30, 5), ["31 steps"], id="limit at the end of an epoch"),
    ],
)
def test_site_that_would_erase_a_shorter_one_stops_early_and_keeps_its_weights(
    script, sizes, words, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    sites = [TargetSite(0, torch.tensor([1.0, 0.2])), TargetSite(1, torch.tensor([-1.0, 0.2]))]
    _, (large, small) = run_sites(script, sizes, sites)
    error = large.exception(TIMEOUT_S)
    results(small)
    [file] = tmp_path.glob("*.pt")
    assert isinstance(error, UsageError)
    assert mentions(str(error), "site-1", file.name, *words)
    assert torch.equal(torch.load(file)["weight"][0], sites[0].weights)


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", [train_unprepared, train_until(lambda old, _: 6 * old)])
def test_early_end_on_similar_data_stops_no_site(script):
    sites = [TargetSite(number, torch.ones(2)) for number in range(2)]
    results(*run_sites(script, (20, 3), sites)[1])
    assert have_same_weights(sites)
    assert sites[0].weights.tolist() == pytest.approx([1, 1], abs=1e-3)


@pytest.mark.parametrize(
    ("limit", "advice"),
    [
        pytest.param(lambda old, new: 70, "", id="equal limits"),
        rare(lambda old, new: 6 * new, "", id="new length"),
        rare(lambda old, new: 45 if old < new else 120, "same step limit", id="other limit"),
    ],
)
def test_other_step_limits_are_not_blamed_on_the_old_length(limit, advice, caplog):
    results(*run_sites(train_until(limit, leaves_epochs=True), (20, 7))[1])
    assert "len(loader)" not in caplog.text
    assert advice in caplog.text if advice else not caplog.messages
