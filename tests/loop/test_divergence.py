"""Loops whose weights are not finite, from the start or after training."""

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import P2pflError
from p2pfl.extensions.agreement.consensus import own_sums
from p2pfl.extensions.agreement.consensus.notices import Record, join_tags, split_tags
from p2pfl.extensions.agreement.consensus.proposals import reveals_one_model
from p2pfl.extensions.agreement.stages.final_models import FinalModels
from p2pfl.protocol.rounds.synchronous.secure_round import SecureRound
from tests.support.loops import Loops, results, start
from tests.support.messages import mentions, naming

pytestmark = pytest.mark.exhaustive

SMALL = 10
SLICED = 1_500_000


def make_model(size=SMALL):
    model = nn.Module()
    model.weight = nn.Parameter(torch.ones(size))
    model.register_buffer("statistic", torch.ones(2))
    return model


def run_with_divergence(tensor, diverging, *, size=SMALL, rounds=2, value=torch.inf, **options):
    """Add 1 to every value in each round. In the second round, the `diverging` sites set one of them to `value`."""
    loops = Loops(min_peers=4, topology="complete", **options)

    def train(number):
        model = make_model(size)
        with p2pfl.gossip(model, **loops.options(f"site-{number}")) as peer:
            for round in range(rounds):
                model.weight.data += 1
                model.statistic += 1
                if round == 1 and number in diverging:
                    getattr(model, tensor).data[-1] = value
                peer.average()
        return torch.cat([model.weight.data, model.statistic]), peer.result

    return results(*(start(train, number) for number in range(4)))


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [SMALL, SLICED])
@pytest.mark.parametrize("tensor", ["weight", "statistic"])
def test_run_keeps_the_last_average_if_all_sites_diverge(tensor, size, caplog):
    for values, result in run_with_divergence(tensor, {0, 1, 2, 3}, size=size):
        torch.testing.assert_close(values, torch.full_like(values, 2))
        assert result.common_model["missing"] == ["site-0", "site-1", "site-2", "site-3"]
    assert mentions(caplog.text, "diverged")


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{}, {"size": SLICED}, {"overlap": True}], ids=str)
@pytest.mark.parametrize("tensor", ["weight", "statistic"])
def test_diverged_site_is_no_contributor(tensor, options):
    for values, result in run_with_divergence(tensor, {1}, **options):
        assert 2 < values.min() <= values.max() <= 3
        assert result.common_model["contributors"] == ["site-0", "site-2", "site-3"]
        assert result.common_model["missing"] == ["site-1"]


@pytest.mark.parametrize("recovers", [False, True])
@pytest.mark.parametrize("options", [{}, {"size": SLICED}, {"overlap": True}], ids=str)
def test_excluded_site_stays_excluded_until_it_has_recovered(recovers, options, caplog):
    size = options.get("size", SMALL)
    loops = Loops(min_peers=3, overlap=options.get("overlap"))

    def train(number):
        model = make_model(size)
        with p2pfl.gossip(model, **loops.options(f"site-{number}")) as peer:
            for round in range(6):
                if number < 2 or (recovers and round >= 3):
                    model.weight.data += 0.01
                else:
                    model.weight.data *= 100 if round == 0 else -2.5  # only the first is too large for the neighbors
                peer.average()
        return model.weight.data, peer.result.common_model["missing"]

    for weights, missing in results(*(start(train, number) for number in range(3))):
        assert 1.02 < weights.min() <= weights.max() < 1.06
        assert missing == ([] if recovers else ["site-2"])
    last_line = [line for line in caplog.messages if line.startswith("p2pfl site-0")][-1]
    assert mentions(last_line, "lack the data of site-2") != recovers


# Five rounds lead from 1 to 6, minus the part of the second round that is lost.
ALL_LOST = 6 - 1
ONE_LOST = 6 - 1 / 4
ONE_REPLACED = 6 - 1 / 16  # receivers substitute their own models, so only one of the four averages lacks a quarter


@pytest.mark.parametrize(
    ("options", "diverging", "expected"),
    [
        ({"secure": True}, {0, 1, 2, 3}, [ALL_LOST]),
        ({"secure": True}, {1}, [ONE_REPLACED]),
        ({"overlap": True}, {0, 1, 2, 3}, [ALL_LOST]),
        ({"overlap": True}, {1}, [ONE_LOST]),
        ({"algorithm": "exact-diffusion"}, {0, 1, 2, 3}, [ALL_LOST]),
        ({"algorithm": "exact-diffusion"}, {1}, [ONE_LOST]),
        ({"algorithm": "push-sum"}, {0, 1, 2, 3}, [ALL_LOST]),
        ({"algorithm": "push-sum"}, {1}, [ONE_REPLACED]),
        ({"robust": "median"}, {0, 1, 2, 3}, [ALL_LOST]),
        ({"robust": "median"}, {1}, [6]),
        # NaN means "not sent", so each value is within a range, depending on how many sites have sent it.
        ({"compressor": "random-k", "value": torch.nan}, {0, 1, 2, 3}, [ALL_LOST, ONE_LOST]),
        ({"compressor": "random-k", "value": torch.nan}, {1}, [ONE_LOST, ONE_REPLACED]),
    ],
    ids=str,
)
def test_training_continues_after_divergence(options, diverging, expected):
    tensor = "statistic" if len(diverging) == 1 else "weight"
    for values, result in run_with_divergence(tensor, diverging, rounds=5, **options):
        torch.testing.assert_close(values, values.clamp(min(expected), max(expected)), rtol=0, atol=1e-4)
        assert result.common_model["missing"] == []


@pytest.mark.parametrize("compressor", ["quantize", "top-k"])
def test_site_that_cannot_compress_its_model_leaves_and_names_the_cause(compressor, caplog):
    (values, result), *_ = run_with_divergence("weight", {1}, rounds=3, compressor=compressor)
    assert values.isfinite().all()
    assert result.common_model["missing"] == ["site-1"]
    assert mentions(caplog.text, "NaN", "round 2", "compressor")


def test_sites_refuse_initial_weights_with_nan(caplog):
    loops = Loops(min_peers=2)
    broken = make_model()
    broken.weight.data[0] = torch.nan

    def train(name, model):
        with p2pfl.gossip(model, **loops.options(name, share_init=model is broken)) as peer:
            peer.average()

    sender = start(train, "sender", broken)
    with pytest.raises(P2pflError, match=naming("sender", "NaN")):
        results(start(train, "receiver", make_model()))
    results(sender)
    assert mentions(caplog.text, "'weight'", "NaN")


@pytest.mark.parametrize(("value", "is_included"), [(60, True), (1e6, False)])
def test_warning_and_result_report_whether_a_large_update_entered_the_secure_sum(value, is_included, caplog):
    for values, result in run_with_divergence("weight", {1}, value=value, secure=True):
        assert float(values.max()) == pytest.approx((3 * 3 + (value if is_included else 2)) / 4, abs=1e-4)
        assert result.common_model["missing"] == ([] if is_included else ["site-1"])
    assert mentions(caplog.text, "may include") == is_included
    assert mentions(caplog.text, "neighbors ignore") != is_included


@pytest.mark.parametrize("overlap", [False, True])
def test_average_without_an_update_that_entered_secure_sums_is_neither_offered_nor_served(overlap, monkeypatch):
    offered, served = set(), set()
    offer, update_snapshot = FinalModels.offer, SecureRound._update_snapshot

    def record_offer(self, model):
        offered.add(round(float(model.vector[SMALL - 1]), 3))
        return offer(self, model)

    def record_snapshot(self, is_private):
        update_snapshot(self, is_private)
        served.add(round(float(self._snapshots.model[SMALL - 1]), 3))

    monkeypatch.setattr(FinalModels, "offer", record_offer)
    monkeypatch.setattr(SecureRound, "_update_snapshot", record_snapshot)
    run_with_divergence("weight", {1}, value=60, secure=True, overlap=overlap)
    with_update = (3 * 3 + 60) / 4
    assert (offered, served) == ({2, with_update}, {1, 2, with_update})


def test_result_is_checked_against_the_sum_that_a_diverged_site_does_not_offer(monkeypatch):
    checks = []

    def record_check(result, statuses):
        checks.append((result, statuses))
        return reveals_one_model(result, statuses)

    monkeypatch.setattr(own_sums, "reveals_one_model", record_check)
    run_with_divergence("weight", {1}, value=60, secure=True)
    assert any(status.model.round == 1 for _, statuses in checks for status in statuses.values() if status.model)
    for result, statuses in checks:
        with_one_more = join_tags([*split_tags(result.contributors), "z" * 12])
        assert not reveals_one_model(result, statuses)
        assert reveals_one_model(Record(result.run, result.round, with_one_more, b""), statuses)


@pytest.mark.parametrize("algorithm", ["push-sum", "exact-diffusion"])
def test_algorithm_that_sends_changes_refuses_a_buffer_that_starts_at_infinity(algorithm, caplog):
    loops = Loops(min_peers=3, algorithm=algorithm)

    def train(number):
        model = make_model()
        model.statistic.fill_(torch.inf)
        with p2pfl.gossip(model, **loops.options(f"site-{number}")) as peer:
            model.statistic.fill_(1)
            for _ in range(3):
                peer.average()
        return model.statistic.tolist(), peer.result

    assert results(*(start(train, number) for number in range(3))) == [([1, 1], None)] * 3
    assert mentions(caplog.text, "'statistic'", "infinite", algorithm)


def test_site_with_an_infinite_buffer_fails_although_it_receives_secure_sums(caplog):
    loops = Loops(min_peers=4, topology="complete", secure=True)

    def train(number):
        model = make_model()
        model.statistic.fill_(torch.inf)
        with p2pfl.gossip(model, **loops.options(f"site-{number}")) as peer:
            if number > 0:
                model.statistic.fill_(1)
            peer.average()
        return peer.result

    assert results(*(start(train, number) for number in range(4)))[0] is None
    assert mentions(caplog.text, "'statistic'", "infinite")


@pytest.mark.parametrize("finite_round", [0, 2, None])
def test_buffer_may_start_at_infinity(finite_round, caplog):
    loops = Loops(min_peers=3)

    def train(number):
        model = make_model()
        model.weight.data += number  # two sites must download the initial weights
        model.statistic.fill_(torch.inf)
        with p2pfl.gossip(model, **loops.options(f"site-{number}")) as peer:
            for round in range(4):
                if round == finite_round:
                    model.statistic.fill_(number)
                peer.average()
        return model.statistic.tolist(), peer.result

    for statistic, result in results(*(start(train, number) for number in range(3))):
        if finite_round is None:
            assert result is None
        else:
            assert statistic == pytest.approx([1, 1])
    assert mentions(caplog.text, "'statistic'", "infinite") == (finite_round != 0)


def test_peers_without_own_loop_do_not_wait_for_a_common_model_with_an_infinite_buffer():
    network = p2pfl.LocalNetwork(rounds=2, buffers="mix", common_model=True)
    for name in "ab":
        model = nn.Linear(2, 2)
        model.register_buffer("bound", torch.tensor([torch.inf]))
        network.add(name, model, (torch.eye(2).repeat(8, 1), torch.arange(16) % 2))
    with pytest.raises(P2pflError, match=naming("'bound'", "infinite")):
        results(start(network.run))
