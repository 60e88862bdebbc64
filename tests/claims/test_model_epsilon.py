"""Tests that only the ledger issues a model's epsilon, and that no exact statistic leaves with a private model."""

import asyncio
import json
import re
import shutil
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import p2pfl
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Ledger, Limit, name_of, set_limit
from p2pfl.budget.model_files import with_current_budget
from p2pfl.errors import BudgetError, RecipeError, UsageError
from p2pfl.events import Listening, RoundFinished
from p2pfl.grid.catalog.published_models import model_cards, read_published_models
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.access.discovery import no_discovery
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.recipe import to_toml
from p2pfl.storage.models.model_files import read_layout, read_model_metadata, read_vector, save_model
from tests.support.commands import run_command

ROWS, BATCH, NOISE = 237, 32, 2.0
SETTINGS = {"min_peers": 1, "steps": 2, "batch_size": BATCH, "classes": "0,1"}
INPUTS, TARGETS = np.random.default_rng(0).normal(size=(ROWS, 2)).astype("f4"), np.arange(ROWS) % 2


@pytest.fixture
def run(monkeypatch, capsys):
    return partial(run_command, monkeypatch, capsys)


@pytest.fixture(autouse=True)
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    p2pfl.create_network("lab")
    lines = (f"{a + 7654},{b},{('no', 'secret')[y]}\n" for (a, b), y in zip(INPUTS, TARGETS, strict=True))
    Path("rows.csv").write_text("a,b,label\n" + "".join(lines))


def train(out, rounds=1, model="logistic", noise=NOISE, **options):
    """Train a live peer, and complete its run folder with exact results."""
    peer = live_peer("a", model, out=out, noise=noise, **options)
    peer.run_sync(rounds)
    Path(out, "recipe.toml").write_text(to_toml(build_network_recipe(SETTINGS | ({"noise": noise} if noise else {}))))
    Path(out, "summary.json").write_text(json.dumps({"peer": "a", "accuracy": 0.875, "metrics": {"epsilon": 0.01}}))
    Path(out, "partition.csv").write_text(f"peer,label,count\na,0,{ROWS}\n")
    return peer.model_path


def live_peer(name="a", model="logistic", noise=NOISE, **options):
    options |= {"noise": noise} if noise else {}
    defaults = SETTINGS | {
        "out": "run",
        "interface": "127.0.0.1",
        "discovery": no_discovery,
        "dataset": name_of("rows.csv"),
    }
    data = (INPUTS if name == "a" else INPUTS + 9, TARGETS)
    return p2pfl.Peer(name, model, *(data, data) * isinstance(model, str | nn.Module), **defaults | options)


def opacus_epsilon(steps, rate=BATCH / ROWS, delta=1e-5):
    from opacus.accountants import RDPAccountant

    accountant = RDPAccountant()
    accountant.history = [(NOISE, rate, steps)]
    return pytest.approx(accountant.get_epsilon(delta), 0.02)


def simulate(run):
    words = "--data rows.csv --target label --model logistic --peers 2 --rounds 1 --epsilon 1 --seed 0 --out simulated"
    status, out, err = run("simulate", *words.split())
    assert status == 0
    assert "no protection" in " ".join((out + err).split())
    return Path("simulated/models/0.safetensors")


def card(run, file):
    status, _, err = run("export", file, "--card-only", "--out", "out.onnx")
    assert status == 0, err
    return Path("out.card.md").read_text(encoding="utf-8")


def publish(run, file, *options):
    status, out, err = run("model", "publish", "risk", file, *options)
    assert status == 0, err
    return " ".join(out.split())


def stated(text):
    return [float(number) for number in re.findall(r"epsilon\D{0,10}(\d+\.?\d*)", text)]


def spent():
    return Ledger().epsilon(name_of("rows.csv"), 1e-5)


def as_earlier_release(file):
    metadata, layout = msgspec.structs.replace(read_model_metadata(file), privacy=msgspec.UNSET), read_layout(file)
    save_model(file, read_vector(file, layout), layout, metadata)
    return file


@pytest.mark.slow
def test_simulated_model_states_that_it_has_no_protection(run):
    file = simulate(run)
    texts = [card(run, file), publish(run, file), card(run, shutil.copy(file, "copy.safetensors"))]
    for text in (*texts, card(run, as_earlier_release(file))):
        assert "no protection" in text
        assert not stated(text)
    assert "epsilon" in Path("simulated/summary.json").read_text(encoding="utf-8")


@pytest.mark.slow
def test_private_model_leaves_with_the_epsilon_of_the_ledger_and_without_totals(run, home, monkeypatch):
    file, epsilon = train("run"), spent()
    text, listing = card(run, file), publish(run, file, "--data", "rows.csv")
    assert not re.search(rf"{ROWS}|87\.5|0\.8[78]|secret", text + listing)
    published = home / "models/risk/model.safetensors"
    assert not re.search(r"\b765[34]\b|secret", str(read_model_metadata(published)))  # an ID may have these digits
    monkeypatch.setenv("P2PFL_HOME", str(Path("other machine").absolute()))
    assert stated(text) == stated(card(run, shutil.copy(file, "copy.safetensors"))) == [pytest.approx(epsilon, 0.01)]
    assert stated(listing) == stated(card(run, published))
    assert epsilon <= stated(listing)[0] < 2 * epsilon


@pytest.mark.exhaustive
def test_private_module_is_published_without_the_classes_of_its_rows(run, home):
    file = train("run", model=nn.Sequential(nn.Flatten(), nn.Linear(2, 2)))
    np.savez("rows.npz", x=INPUTS, y=np.array(["no", "secret"])[TARGETS])
    assert stated(publish(run, file, "--model", "logistic", "--data", "rows.npz"))
    assert "secret" not in str(read_model_metadata(home / "models/risk/model.safetensors"))
    assert p2pfl.load_model(home / "models/risk/model.safetensors")(torch.zeros(3, 2)).shape == (3, 2)


@pytest.mark.exhaustive
def test_epsilon_includes_the_rounds_before_resuming_and_the_initial_model(run):
    train("run")
    file = train("run", 3, resume=True)
    for each in (file, "run/checkpoints/a.safetensors"):
        assert stated(card(run, each)) == [pytest.approx(spent(), 0.01)]
    assert stated(card(run, train("next", init=file))) == [pytest.approx(spent(), 0.01)]


@pytest.mark.exhaustive
def test_epsilon_includes_the_earlier_training_of_a_reused_module(run):
    module = nn.Linear(2, 2)
    train("first", 2, module)
    assert stated(card(run, train("second", 1, module))) == [opacus_epsilon(6)]


@pytest.mark.exhaustive
def test_epsilon_includes_earlier_runs_if_another_member_sends_the_initial_model(run):
    async def train_together(init):
        events = asyncio.Queue()
        options = {"out": None, "counted": False, "init": init, "share_init": True, "min_peers": 2}
        task = asyncio.create_task(live_peer("b", sinks=(events.put_nowait,), **options).run(1))
        while not isinstance(event := await events.get(), Listening):
            pass
        return (await asyncio.gather(live_peer(peers=[event.addresses[0]], min_peers=2).run(1), task))[0]

    result = asyncio.run(asyncio.wait_for(train_together(train("first", 2)), 40))
    assert stated(card(run, result.file)) == [opacus_epsilon(6)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("cause", ["no ledger", "lost ledger", "earlier release", "initial model without noise"])
def test_training_that_the_ledger_cannot_confirm_has_no_epsilon(run, home, cause):
    if cause == "no ledger":
        file = train("run", counted=False)
    elif cause == "earlier release":
        file = as_earlier_release(train("run"))
    else:
        train("run", init=None if cause == "lost ledger" else train("plain", noise=0))
        if cause == "lost ledger":
            shutil.rmtree(home / "ledger")
            with pytest.raises(UsageError, match="outdated"):
                train("run", 2, resume=True)
            shutil.rmtree(home / "log")  # nothing is left to show the loss
        file = train("run", 2, resume=True)
    for text in (card(run, file), publish(run, file)):
        assert "no guarantee" in text
        assert not stated(text)
        assert not re.search(rf"{ROWS}|87\.5|0\.8[78]", text)


@pytest.mark.exhaustive
def test_simulated_model_does_not_pass_as_a_run_of_the_ledger(run):
    train("run")
    set_limit(name_of("rows.csv"), Limit())
    assert "privacy budget" in run("model", "publish", "risk", simulate(run))[2]


@pytest.mark.exhaustive
def test_budget_that_is_set_after_publishing_blocks_a_simulated_model(run):
    publish(run, simulate(run))
    set_limit(name_of("rows.csv"), Limit())
    with pytest.raises(BudgetError, match="privacy budget"):
        ReleaseGate(with_current_budget(read_published_models()["risk"].source)).release_model("model", {"b": ""})


@pytest.mark.exhaustive
def test_catalog_drops_the_epsilon_that_an_earlier_release_published(run):
    publish(run, simulate(run))
    model = read_published_models()["risk"]
    earlier = msgspec.structs.replace(model.card, epsilon=1.0, privacy="", recipe={"epsilon": 1.0})
    msgspec.structs.replace(model, card=earlier).save()
    assert [(each.epsilon, each.recipe) for each in model_cards("a")] == [(0, {})]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("unit", "steps", "rate"), [("sample", 2, BATCH / ROWS), ("peer", 1, 1)])
def test_reported_epsilon_counts_rounds_that_were_released_twice(unit, steps, rate):
    peer = partial(live_peer, dp_unit=unit, delta=1e-4)
    set_limit(name_of("rows.csv"), Limit(epsilon=50))
    peer().run_sync(1)
    shutil.copytree("run", "backup")
    peer(resume=True).run_sync(3)
    result = peer(resume=True, out="backup").run_sync(3)
    assert result.metrics["epsilon"] == result.history[-1].metrics["epsilon"] == opacus_epsilon(5 * steps, rate, 1e-4)


@pytest.mark.exhaustive
def test_reported_epsilon_counts_a_round_that_was_released_but_not_finished():
    class FailsInSecondRound(TorchLearner):
        def evaluate(self):
            if len(Ledger().releases) == 2:
                raise RuntimeError("out of memory")
            return super().evaluate()

    results = []
    peer = live_peer(
        model=lambda recipe: FailsInSecondRound(nn.Linear(2, 2), (INPUTS, TARGETS), **recipe.learner_kwargs)
    )
    with pytest.raises(Exception, match="out of memory"):
        asyncio.run(peer.run(3, results.append))
    assert (results[0].round, results[0].metrics["epsilon"]) == (1, opacus_epsilon(4))


@pytest.mark.exhaustive
def test_peer_that_joins_again_without_its_checkpoint_counts_its_earlier_rounds(run):
    async def take_part(address, out, rounds):
        def stop_when_done(event):
            if isinstance(event, RoundFinished):
                finished.append(event)
                if len(finished) == rounds:
                    peer.stop()

        finished, peer = [], live_peer(out=out, peers=[address], sinks=(stop_when_done,), min_peers=2)
        return await peer.run(0)

    async def join_twice():
        events = asyncio.Queue()
        other = live_peer("b", out=None, counted=False, sinks=(events.put_nowait,), min_peers=2)
        task = asyncio.create_task(other.run(0))
        while not isinstance(event := await events.get(), Listening):
            pass
        await take_part(event.addresses[0], "first", 6)
        result = await take_part(event.addresses[0], "second", 1)
        other.stop()
        await task
        return result

    result = asyncio.run(asyncio.wait_for(join_twice(), 40))
    assert stated(card(run, result.file)) == [opacus_epsilon(sum(each.steps for each in Ledger().releases))]


@pytest.mark.exhaustive
def test_ledger_issues_no_epsilon_for_seeded_noise_that_the_recipe_does_not_mention():
    privacy = PrivacySettings(epsilon=0, delta=1e-5, clip=1, noise=NOISE, unit="sample")
    learner = TorchLearner(nn.Linear(2, 2), (INPUTS, TARGETS), privacy=privacy, noise_seed=0)
    with pytest.raises(RecipeError, match="noise_seed"):
        live_peer(model=lambda recipe: learner, noise=0).run_sync(1)


@pytest.mark.exhaustive
def test_onnx_file_states_the_protection_of_its_model(run):
    onnx = pytest.importorskip("onnx")
    words = "--data rows.csv --target label --classes no,secret --column b=-3:3 --model logistic --noise 2 --rounds 1"
    words += " --name a --interface 127.0.0.1 --min-peers 1 --out run"
    assert run("start", *words.split())[0] == 0
    assert json.loads(Path("run/summary.json").read_text(encoding="utf-8"))["metrics"]["epsilon"] == pytest.approx(
        spent()
    )
    for file, expected in (("run/models/a.safetensors", [pytest.approx(spent(), 0.01)]), (simulate(run), [])):
        status, _, err = run("export", file, "--out", "out.onnx")
        assert status == 0, err
        text = {each.key: each.value for each in onnx.load("out.onnx").metadata_props}["privacy"]
        assert (stated(text), "no protection" in text) == (expected, not expected)


def train_with_other_site(**options):
    """Train with a site that starts the run, and return this site's file. With `min_peers=1`, this site joins late."""

    async def train_together():
        events = asyncio.Queue()
        settings = {"out": "other", "dataset": "other rows", "min_peers": 2} | options
        other = live_peer("b", sinks=(events.put_nowait,), **settings)
        is_late = settings["min_peers"] == 1
        task = asyncio.create_task(other.run(0 if is_late else 1))
        while not isinstance(listening := await events.get(), Listening):
            pass
        while is_late and not isinstance(await events.get(), RoundFinished):
            pass

        def stop_if_late(event):
            if is_late and isinstance(event, RoundFinished):
                peer.stop()
                other.stop()

        peer = live_peer(peers=[listening.addresses[0]], min_peers=settings["min_peers"], sinks=(stop_if_late,))
        return (await asyncio.gather(peer.run(), task))[0].file

    set_limit("other rows", Limit(epsilon=1e6))
    return asyncio.run(asyncio.wait_for(train_together(), 40))


@pytest.mark.exhaustive
def test_epsilon_covers_exactly_the_runs_that_received_weights_come_from(run):
    train("plain", noise=0)
    train("unrelated")
    text = card(run, train_with_other_site(init=train("first", 2), share_init=True))
    assert stated(text) == [opacus_epsilon(6)]
    assert "unknown" not in text


@pytest.mark.exhaustive
@pytest.mark.parametrize("min_peers", [2, 1], ids=["at the start", "late join"])
def test_received_weights_that_learned_the_rows_without_noise_have_no_epsilon(run, min_peers):
    file = train_with_other_site(init=train("plain", noise=0), share_init=True, min_peers=min_peers)
    assert stated(card(run, "other/models/b.safetensors"))
    assert "no guarantee" in card(run, file)
    set_limit(name_of("rows.csv"), Limit())
    for each in (file, "other/models/b.safetensors"):
        assert "privacy budget" in run("model", "publish", "risk", each)[2]


@pytest.mark.exhaustive
def test_initial_weights_that_the_run_does_not_use_cost_nothing(run):
    assert stated(card(run, train_with_other_site(init=train("plain", noise=0)))) == [opacus_epsilon(2)]


@pytest.mark.exhaustive
def test_state_dict_has_no_epsilon_once_the_rows_were_learned_without_noise(run):
    torch.save(load_file(train("first")), "weights.pt")
    before = train("before", init="weights.pt")
    assert stated(card(run, before)) == [opacus_epsilon(4)]
    assert "unknown" in card(run, before)
    train("plain", noise=0)
    assert "no guarantee" in card(run, train("after", init="weights.pt"))
    set_limit(name_of("rows.csv"), Limit())
    assert stated(publish(run, before))


@pytest.mark.exhaustive
def test_module_from_a_loop_without_noise_has_no_epsilon(run):
    module = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    options = {"interface": "127.0.0.1", "discovery": no_discovery, "dataset": "rows.csv"}
    with p2pfl.gossip(module, optimizer, every=1, min_peers=1, **options):
        for _ in range(3):
            module(torch.from_numpy(INPUTS)).sum().backward()
            optimizer.step()
    assert "no guarantee" in card(run, train("private", model=module))


@pytest.mark.exhaustive
@pytest.mark.parametrize("transfer", [shutil.copy, shutil.move])
def test_rows_are_recognized_under_another_file_name(run, transfer):
    plain = train("plain", noise=0)
    transfer("rows.csv", "export.csv")
    assert "no guarantee" in card(run, train("private", init=plain, dataset=name_of("export.csv")))


@pytest.mark.exhaustive
def test_published_file_keeps_its_provenance(run, home):
    file = train("plain", noise=0)
    np.savez("rows.npz", x=INPUTS, y=TARGETS)
    publish(run, file, "--data", "rows.npz")
    origin = read_model_metadata(home / "models/risk/model.safetensors").origin
    assert origin.runs
    assert origin == read_model_metadata(file).origin
