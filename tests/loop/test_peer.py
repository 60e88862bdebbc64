"""Tests `p2pfl.gossip` with loops in threads: what the models hold, who waits for whom, and what is refused."""

import copy
import threading
import time

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.budget.log import open_release_log
from p2pfl.errors import ModelError, NetworkError, RecipeError, UsageError
from p2pfl.events import PeerGone
from tests.support.emulated_gpu import on_gpu
from tests.support.loops import TIMEOUT_S, Loops, Site, have_same_weights, results, start, train_together
from tests.support.messages import mentions, naming

pytestmark = pytest.mark.system


def by_hand(steps, every):
    """Return the result of three plain loops that replace their weights by the mean of those that still train."""
    sites = [Site(number) for number in range(len(steps))]
    mean, size = sites[0].weights, len(sites)
    models = dict.fromkeys(sites, mean)
    for done in range(0, max(steps), every):
        active = [site for site, count in zip(sites, steps, strict=True) if count > done]
        for site in active:
            nn.utils.vector_to_parameters(models[site].clone(), site.model.parameters())
            for _ in range(min(every, steps[sites.index(site)] - done)):
                site.step()
        total = sum(site.weights for site in active)  # the weight of a missing model goes to the peer itself
        models = {site: (total + (size - len(active)) * site.weights) / size for site in active}
    return sum(models.values()) / len(models)


@pytest.mark.parametrize(
    "steps", [pytest.param((9, 9, 9), marks=pytest.mark.fast), (8, 8, 8), (4, 4, 12), (4, 8, 8)], ids=str
)
def test_three_loops_equal_a_hand_written_average(steps):
    sites = [Site(number) for number in range(3)]
    peers = train_together(sites, steps, every=4)
    assert have_same_weights(sites)
    torch.testing.assert_close(sites[0].weights, by_hand(steps, every=4), rtol=0, atol=1e-12)
    assert [sum(round.steps for round in peer.result.history) for peer in peers] == [*steps]
    assert not any("missing" in peer.result.failures for peer in peers)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [
        {"overlap": True},
        {"secure": True, "topology": "complete"},
        {"compressor": "quantize"},
        {"robust": "median", "topology": "complete"},
        {"algorithm": "outer-momentum"},
        {"topology": "one-peer-exponential"},
    ],
    ids=str,
)
def test_options_of_peer_end_with_one_model_that_has_learned(options):
    sites = [Site(number, dtype=torch.float32) for number in range(4)]
    for site in sites:
        site.targets = site.inputs[:, :2]
    before = sites[0].loss().item()
    peers = train_together(sites, 13, **options)
    assert have_same_weights(sites)
    assert all(peer.result.settings[name] == value for peer in peers for name, value in options.items())
    assert sites[0].loss() < 0.8 * before


def test_short_solo_ending_of_one_loop_is_left_out(caplog):
    sites = [Site(number) for number in range(3)]
    train_together(sites, (8, 8, 12), every=4)
    assert have_same_weights(sites)
    torch.testing.assert_close(sites[2].weights, by_hand((8, 8, 8), every=4), rtol=0, atol=1e-12)
    assert mentions(caplog.text, "site-2", "lacks", "1 round")


def test_late_crash_does_not_undo_the_rounds_after_an_early_finisher():
    loops, sites = Loops(min_peers=3), [Site(number) for number in range(3)]
    crashing = start(loops.train, sites[0], 40, after_step=lambda peer, step: 1 / (step - 37))
    longest, _ = results(start(loops.train, sites[1], 40), start(loops.train, sites[2], 22))
    assert isinstance(crashing.exception(TIMEOUT_S), ZeroDivisionError)
    assert longest.result.common_model["round"] == 20
    assert have_same_weights(sites[1:])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("steps", "options"),
    [
        ((40, 2, 40, 2), {}),
        ((40, 2, 40, 2), {"overlap": True}),
        ((40, 2, 40, 40, 40), {"secure": True, "topology": "complete"}),
    ],
    ids=["ring", "overlap", "secure"],
)
def test_remaining_loops_keep_averaging_after_others_have_finished(steps, options):
    sites = [Site(number, dtype=torch.float32) for number in range(len(steps))]
    result = train_together(sites, steps, **options)[0].result
    assert have_same_weights(sites)
    assert result.common_model["round"] >= 20
    assert result.mixed >= 8


def test_overlap_includes_the_last_steps():
    sites, expected = [Site(number) for number in range(3)], by_hand((2, 2, 2), every=2)
    train_together(sites, 2, overlap=True)
    torch.testing.assert_close(sites[0].weights, expected, rtol=0, atol=1e-12)


@pytest.mark.slow
def test_loop_without_optimizer_averages_a_list_of_modules_and_its_last_changes():
    loops, parts = Loops(), [[nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False)] for _ in range(2)]

    def loop(number):
        with p2pfl.gossip(parts[number], **loops.options(f"site-{number}")) as peer:
            parts[number][0].weight.data.fill_(number)
            peer.average()
            averaged = parts[number][0].weight.item()
            parts[number][1].weight.data.fill_(4 * number)
        return averaged, parts[number][1].weight.item()

    assert results(start(loop, 0), start(loop, 1)) == [(0.5, 2.0)] * 2


def test_only_the_loops_thread_uses_the_model_and_its_tensors_stay():
    class Watched(nn.Linear):
        def named_parameters(self, *arguments, **keywords):
            vars(self).setdefault("threads", set()).add(threading.get_ident())
            return super().named_parameters(*arguments, **keywords)

    sites = [Site(number, Watched(4, 2)) for number in range(2)]
    addresses = [site.model.weight.data_ptr() for site in sites]
    for site in sites:
        site.model.threads.clear()
    train_together(sites, 3)
    assert [len(site.model.threads) for site in sites] == [1, 1]
    assert [site.model.weight.data_ptr() for site in sites] == addresses
    sites[0].step()
    sites[0].step()  # the hook is gone


def adapter_model():
    model = nn.Sequential(nn.Linear(4, 50), nn.BatchNorm1d(50), nn.Linear(50, 2))
    model[0].requires_grad_(False)
    model.register_buffer("mask", torch.full((3, 3), -torch.inf).triu(1))
    return model


def test_class_weights_of_a_loss_stay_at_their_site():
    sites = [Site(number, nn.Linear(4, 2)) for number in range(2)]
    for weight, site in zip((1, 50), sites, strict=True):
        site.model.loss = nn.BCEWithLogitsLoss(pos_weight=torch.tensor([weight], dtype=torch.float64))
    train_together(sites, 2)
    assert [site.model.loss.pos_weight.item() for site in sites] == [1, 50]


@pytest.mark.fast
def test_batch_norm_is_averaged_and_frozen_parameters_are_sent_only_once():
    sites = [Site(number, adapter_model()) for number in range(3)]
    frozen = sites[0].model[0].weight.clone()
    peers = train_together(sites, 4)
    for site in sites:
        torch.testing.assert_close(site.model.state_dict(), sites[0].model.state_dict(), rtol=0, atol=0)
    assert torch.equal(sites[2].model[0].weight, frozen)
    assert sites[0].model[1].running_mean.abs().sum() > 0
    share_bytes = peers[1].result.history[-1].bytes_received / 2
    assert 8 * (4 * 50 + 102) < share_bytes < 8 * (4 * 50 + 102 + 250)


@pytest.mark.parametrize("options", [{}, {"share": "*"}], ids=["refused", "shared"])
def test_frozen_moving_average_never_differs_silently(options):
    loops, sites = Loops(quorum_wait=0, **options), [Site(number, adapter_model()) for number in range(2)]

    def loop(site):
        def update_copy(peer, step):
            site.model[0].weight.data = site.model[0].weight.data + site.inputs.mean() * (step > 2)

        return loops.train(site, 6, after_step=update_copy)

    futures = [start(loop, site) for site in sites]
    if options:
        results(*futures)
        assert have_same_weights(sites)
    else:
        assert any(mentions(future.exception(TIMEOUT_S), "0.weight", "share") for future in futures)


@pytest.mark.exhaustive
def test_accumulation_scaler_and_compiled_model_count_optimizer_steps():
    loops, sites = Loops(), [Site(number, dtype=torch.float32) for number in range(2)]
    models = [torch.compile(sites[0].model, backend="aot_eager"), sites[1].model]

    def loop(site, model):
        scaler = torch.amp.GradScaler("cpu")
        with p2pfl.gossip(model, site.optimizer, every=2, **loops.options(site.name)) as peer:
            for batch in range(14):
                loss = nn.functional.mse_loss(model(site.inputs), site.targets)
                scaler.scale(loss * (torch.inf if batch == 2 else 1)).backward()  # the scaler skips this step
                if batch % 2:
                    scaler.step(site.optimizer)
                    scaler.update()
                    site.optimizer.zero_grad()
        return [round.steps for round in peer.result.history]

    assert results(*map(start, [loop] * 2, sites, models, strict=False)) == [[2, 2, 2]] * 2
    assert have_same_weights(sites)
    assert torch.equal(models[0](sites[0].inputs), models[1](sites[0].inputs))


@pytest.mark.exhaustive
@on_gpu
def test_loop_on_gpu_learns_with_loop_on_cpu():
    sites = [Site(number, adapter_model(), torch.float32) for number in range(2)]
    on_device = sites[1]
    on_device.model.to("gpu")
    on_device.inputs, on_device.targets = on_device.inputs.to("gpu"), on_device.targets.to("gpu")
    on_device.optimizer = torch.optim.SGD(on_device.model.parameters(), lr=0.05)
    train_together(sites, 5)
    assert have_same_weights(sites)
    assert {tensor.device.type for tensor in on_device.model.state_dict().values()} == {"gpu"}


def test_exception_leaves_at_once_and_the_survivor_neither_pauses_nor_claims_a_common_model(caplog):
    loops, sites = Loops(quorum_wait=0), [Site(number) for number in range(2)]
    last = {}

    def fail(peer, step):
        last[peer] = sites[0].weights
        if step == 2:
            raise KeyboardInterrupt

    def remember(peer, step):
        last[peer] = sites[1].weights
        time.sleep(0.1)  # the loop must outlast the time after which a lost quorum would end the run

    failing, survivor = start(loops.train, sites[0], 8, after_step=fail), start(loops.train, sites[1], 20, 2, remember)
    with pytest.raises(KeyboardInterrupt) as raised:
        failing.result(TIMEOUT_S)
    assert raised.traceback[-1].name == "fail"
    [peer] = results(survivor)
    assert [event.reason for event in loops.events["site-1"] if isinstance(event, PeerGone)] == ["left"]
    assert (peer.result.round, peer.result.common_model["agreed"]) == (10, False)
    assert torch.equal(last.pop(peer), sites[1].weights)
    failed, weights = last.popitem()
    assert torch.equal(weights, sites[0].weights)
    assert (failed.result.outcome.reason_code, failed.result.outcome.reason) == ("loop left", "KeyboardInterrupt")
    assert mentions(caplog.text, "site-1", "own weights", "majority")


@pytest.mark.exhaustive
@pytest.mark.parametrize("steps", [2, 3], ids=["for the result", "for the last round"])
def test_finished_peer_waits_only_up_to_its_limit(steps, caplog):
    loops, sites, may_continue = Loops(quorum_wait=0), [Site(number) for number in range(2)], threading.Event()
    slow = start(loops.train, sites[1], 4, after_step=lambda peer, step: step < 2 or may_continue.wait(TIMEOUT_S))
    peer = loops.train(sites[0], steps, result_wait_s=0.1)
    assert not slow.done()
    assert not peer.result.common_model["agreed"]
    assert mentions(caplog.text, "site-0", "own weights", "result_wait_s")
    may_continue.set()
    results(slow)


@pytest.mark.exhaustive
def test_restarted_loop_joins_long_after_most_peers_have_finished():
    loops, sites = Loops(min_peers=3, topology="complete"), [Site(number) for number in range(4)]
    is_far, has_joined = threading.Event(), threading.Event()

    def wait_for_newcomer(peer, step):
        if step >= 60:
            is_far.set()
            has_joined.wait(0.1)

    futures = [start(loops.train, site, 4) for site in sites[:2]]
    futures.append(start(loops.train, sites[2], 700, after_step=wait_for_newcomer))
    assert is_far.wait(TIMEOUT_S)
    futures.append(start(loops.train, sites[3], 6, after_step=lambda *_: has_joined.set()))
    newcomer = results(*futures)[-1]
    assert have_same_weights(sites)
    assert [round.steps for round in newcomer.result.history[:3]] == [2, 2, 2]
    assert newcomer.result.mixed >= 3


def test_logged_values_reach_the_run_folder_and_a_second_start_gets_its_own(tmp_path):
    def log(peer, step):
        peer.log(loss=torch.tensor(float(step), requires_grad=True))
        if step == 4:
            peer.log(test_accuracy=0.5, dice=0.25)

    train_together([Site(0), Site(1)], 6, after_step=log, out=tmp_path / "run")
    for folder in ("run", "run-2"):
        run = p2pfl.load_run(tmp_path / folder)
        columns = run.metrics[["step", "train_loss", "test_accuracy", "dice"]].fillna(-1)
        assert columns.to_numpy().tolist() == [[2, 0, -1, -1], [4, 1.5, -1, -1], [6, 3.5, 0.5, 0.25]]
        assert (run.summary["common_model"]["agreed"], run.summary["accuracy"]) == (True, None)
        assert run.summary["metrics"] == {"loss": 5}


def test_every_model_is_logged_under_the_named_dataset():
    train_together([Site(0), Site(1)], 6, dataset="patients")
    entries = open_release_log().entries
    assert {entry.data for entry in entries} == {"patients"}
    assert {"update", "snapshot"} <= {entry.what for entry in entries}


@pytest.mark.fast
def test_dataset_with_a_budget_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "patients.csv").write_text("a,b\n1,2\n")
    set_limit(str(tmp_path / "patients.csv"), Limit(epsilon=4.0))
    with pytest.raises(UsageError, match=naming("patients.csv", "budget", "epsilon")):
        Loops().train(Site(0), 1, dataset="patients.csv")


@pytest.mark.parametrize(("settings", "word"), [({"epsilon": 4.0}, "differential privacy"), ({"rounds": 3}, "gossip")])
def test_network_with_other_kind_of_training_is_refused(settings, word):
    loops, site = Loops(), Site(1)
    options = loops.options("site-0", **settings)
    data = torch.utils.data.TensorDataset(torch.zeros(100, 4), torch.arange(100) % 2)
    other = p2pfl.Peer(options.pop("name"), Site(0).model, data, min_peers=3, **options)  # it keeps waiting
    waiting = start(other.run_sync)
    with pytest.raises(RecipeError, match=word):
        start(loops.train, site, 1).result(TIMEOUT_S)
    other.stop()
    waiting.exception(TIMEOUT_S)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"epsilon": 4}, ("epsilon", "Peer")),
        ({"algorithm": "quasi-global-momentum"}, ("quasi-global-momentum", "step")),
        ({"prox": 0.1}, ("prox", "step")),
        ({"lr": 0.1}, ("lr", "loop")),
        ({"rounds": 5}, ("rounds", "loop")),
        ({"resume": True}, ("resume", "rejoins")),
        ({"every": 0}, ("every",)),
    ],
    ids=str,
)
def test_unsuitable_option_is_refused_before_the_block(options, words):
    site = Site(0)
    with pytest.raises(UsageError, match=naming(*words)):
        p2pfl.gossip(site.model, site.optimizer, **options)


@pytest.mark.fast
def test_unsuitable_model_or_optimizer_is_refused():
    site = Site(0)
    distributed = type("FullyShardedDataParallel", (nn.Sequential,), {})(site.model)
    with pytest.raises(ModelError, match=naming("FullyShardedDataParallel", "DistributedDataParallel")):
        p2pfl.gossip(distributed, site.optimizer)
    with pytest.raises(ModelError, match=naming("optimizer", "no parameter")):
        p2pfl.gossip(copy.deepcopy(site.model), site.optimizer)
    with pytest.raises(UsageError, match=naming("several", "average")):
        p2pfl.gossip(site.model, [site.optimizer] * 2)


def test_block_needs_a_network_key_and_other_peers():
    site = Site(0)
    with pytest.raises(UsageError, match=naming("no key", "network create")), p2pfl.gossip(site.model, site.optimizer):
        pytest.fail("the block has started")
    with pytest.raises(NetworkError):
        Loops().train(site, 1, wait_s=0.05)


def test_other_architecture_cannot_join():
    loops, is_training, may_end = Loops(), threading.Event(), threading.Event()

    def wait(peer, step):
        is_training.set()
        may_end.wait(TIMEOUT_S)

    futures = [start(loops.train, Site(number), 3, after_step=wait) for number in range(2)]
    assert is_training.wait(TIMEOUT_S)
    with pytest.raises(ModelError, match="differs"):
        loops.train(Site(2, nn.Linear(4, 2)), 1)
    may_end.set()
    assert all(peer.result.common_model["agreed"] for peer in results(*futures))


def test_forgotten_block_and_loop_that_never_reaches_every_are_reported(caplog):
    train_together([Site(0), Site(1)], 3, every=50)
    assert mentions(caplog.text, "only one round", "every")
    site = Site(0)
    p2pfl.gossip(site.model, site.optimizer)
    assert mentions(caplog.text, "never started", "with")


def test_budget_that_is_set_during_the_run_stops_the_peer_but_not_the_loop(caplog):
    loops, sites, steps = Loops(quorum_wait=0), [Site(0), Site(1)], []

    def set_budget(peer, step):
        steps.append(step)
        if step == 2:
            sites[0].optimizer.register_step_post_hook(lambda *_: None)
            set_limit("patients", Limit(epsilon=4.0))

    other = start(loops.train, sites[1], 8)
    peer = loops.train(sites[0], 8, after_step=set_budget, dataset="patients")
    assert (len(steps), peer.result.round, results(other)[0].result.mixed) == (8, 1, 1)
    assert mentions(caplog.text, "patients", "budget", "continues alone")


def test_trained_tensors_outside_the_model_are_reported(caplog):
    sites = [Site(0), Site(1)]
    sites[0].optimizer.add_param_group({"params": nn.Linear(2, 2).parameters()})
    train_together(sites, 4, every=np.int64(2))
    [warning] = [message for message in caplog.messages if "outside the model" in message]
    assert mentions(warning, "site-0", "2 tensors")


@pytest.mark.exhaustive
def test_analysis_plots_the_logged_loss_of_a_run_without_test_scores(tmp_path):
    from p2pfl.analysis import measures
    from p2pfl.analysis.report import figures

    train_together([Site(0), Site(1)], 6, after_step=lambda peer, step: peer.log(loss=8 - step), out=tmp_path / "run")
    run = p2pfl.load_run(tmp_path / "run")
    plots = {plot.name: plot.figure for plot in figures.plot_run(run, measures.curves(run))}
    assert plots["loss"].axes[0].get_ylabel() == "local training loss"
    assert list(plots["loss"].axes[0].lines[0].get_ydata()) == [8, 6.5, 4.5]
    assert measures.volume(run).analytic_per_round == run.edges["bytes"].max()


def test_block_in_inference_mode_averages():
    loops = Loops()

    def average(value):
        model = nn.ParameterList([torch.ones(1)])
        with torch.inference_mode(), p2pfl.gossip(model, **loops.options(f"site-{value}")) as peer:
            model[0].fill_(value)
            peer.average()
            return model[0].item()

    assert results(start(average, 2), start(average, 3)) == [2.5, 2.5]


def test_model_that_was_converted_in_inference_mode_receives_the_common_model():
    loops = Loops()
    sites = [Site(number, nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2))) for number in range(2)]

    def convert(peer, step):
        if step == 2:
            with torch.inference_mode():
                sites[0].model.half().double()

    results(start(loops.train, sites[0], 3, after_step=convert), start(loops.train, sites[1], 3))
    torch.testing.assert_close(*(site.model.state_dict() for site in sites), rtol=0, atol=0)


@pytest.mark.parametrize("build", [nn.Identity, nn.Linear], ids=["removed", "resized"])
def test_layer_that_is_replaced_inside_the_block_is_named(build):
    site = Site(0)
    with pytest.raises(ModelError, match=naming("2.weight", "block")):
        Loops(min_peers=1).train(site, 1, after_step=lambda *_: site.model.add_module("2", build(5, 3)))


def test_block_inside_a_block_of_the_same_run_is_refused():
    def open_second_block(peer, step):
        with pytest.raises(UsageError, match="run_name"):
            loops.train(Site(2), 1)

    loops = Loops()
    sites = [Site(0), Site(1)]
    results(start(loops.train, sites[0], 4, after_step=open_second_block), start(loops.train, sites[1], 4))
    assert have_same_weights(sites)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("momentum", "is_pretrained"), [(None, True), (None, False), (0.1, True)])
def test_cumulative_statistics_without_their_count_are_reported(momentum, is_pretrained, caplog):
    sites = [Site(number, nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2, momentum=momentum))) for number in range(2)]
    if is_pretrained:
        sites[0].step()
    train_together(sites, 4)
    warned = [message.partition(":")[0] for message in caplog.messages if "momentum=None" in message]
    assert warned == (["p2pfl site-1"] if is_pretrained and momentum is None else [])
