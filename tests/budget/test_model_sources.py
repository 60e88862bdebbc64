"""Tests that a saved model stays subject to the privacy budget of its training data."""

import asyncio
import shutil

import numpy as np
import pytest
from safetensors.torch import save_file

import p2pfl
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.budget.log import open_release_log
from p2pfl.budget.model_files import resolve_model_source
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.errors import BudgetError, UsageError
from p2pfl.fits.queries.secure_statistics import secure_statistics_async
from p2pfl.grid.publication.publish import publish
from p2pfl.learning.models.named import build_model
from p2pfl.live.access.discovery import no_discovery
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support.messages import naming


@pytest.fixture
def data(tmp_path):
    p2pfl.create_network("lab")
    np.savez(tmp_path / "rows.npz", x=np.random.default_rng(0).normal(size=(200, 4)).astype("f4"), y=np.arange(200) % 2)
    return tmp_path / "rows.npz"


def train(data, out, rounds=1, **settings):
    options = {"interface": "127.0.0.1", "discovery": no_discovery, "out": data.parent / out, "dataset": str(data)}
    peer = p2pfl.Peer("a", "logistic", str(data), min_peers=1, steps=1, classes="0,1", **options, **settings)
    peer.run_sync(rounds)
    return peer.model_path


def upload(model):
    ReleaseGate(resolve_model_source(model, read_model_metadata(model))).release_model(
        "upload", {"b" * 52: "ben"}, summed=3
    )
    return open_release_log().entries[-1]


@pytest.mark.exhaustive
def test_limit_blocks_models_not_recorded_in_ledger(data):
    plain = train(data, "plain")
    assert (upload(plain).data, upload(plain).noise) == (str(data), 0.0)
    noisy = train(data, "noisy", noise=4.0)
    set_limit(str(data), Limit())
    assert upload(noisy).noise == 4.0
    for model in (plain, shutil.copy(plain, data.with_name("renamed.safetensors"))):
        with pytest.raises(BudgetError, match=naming("rows.npz", "privacy budget")):
            upload(model)
    with pytest.raises(UsageError, match=naming("rows.npz", "privacy budget")):
        publish("plain", plain)
    assert publish("noisy", noisy).source.data == str(data)
    with pytest.raises(UsageError, match="`init`"):
        train(data, "from-plain", noise=4.0, init=plain)


@pytest.mark.exhaustive
def test_unrecorded_model_is_matched_by_name_and_round_without_noise(data, home):
    plain, noisy = train(data, "plain", rounds=2), train(data, "noisy", noise=4.0)
    shutil.rmtree(home / "ledger" / "models")  # earlier releases did not write this folder
    set_limit(str(data), Limit())
    entry = upload(noisy)
    assert (entry.data, entry.noise, entry.guessed) == (str(data), 0.0, True)
    with pytest.raises(BudgetError):
        upload(plain)


@pytest.mark.exhaustive
def test_resumed_run_remembers_initial_model_file(data):
    train(data, "run", noise=4.0, init=train(data, "plain"))
    assert upload(train(data, "run", rounds=2, noise=4.0, resume=True)).pretrained


@pytest.mark.slow
def test_run_without_noise_warns_if_other_data_has_limit(data):
    events = []
    set_limit("other rows", Limit())
    train(data, "plain", sinks=(events.append,))
    assert any("privacy limit" in getattr(event, "text", "") for event in events)


def test_statistics_on_copied_data_respect_limit_of_original(data):
    set_limit(str(data), Limit())
    store_row_hashes(str(data))
    copy = shutil.copy(data, data.with_name("copy.npz"))
    with pytest.raises(BudgetError, match=r"rows\.npz"):
        asyncio.run(secure_statistics_async({"x": range(20)}, min_peers=3, dataset=str(copy), wait_s=0))


def simulate(data, out, **settings):
    run = p2pfl.simulate(data=str(data), model="logistic", peers=2, rounds=1, out=data.parent / out, **settings)
    return run.folder / "models" / "mean.safetensors"


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("source", ["same file", "copy", "with noise", "another machine"])
def test_simulated_model_counts_as_trained_without_noise(data, home, source):
    rows = shutil.copy(data, data.with_name("copy.npz")) if source == "copy" else data
    simulated = simulate(rows, "trial", **({"noise": 4.0, "classes": "0,1"} if source == "with noise" else {}))
    if source == "another machine":  # only the name of the data is left
        shutil.rmtree(home / "ledger")
        shutil.rmtree(home / "log")
    continued = train(data, "continued", noise=4.0, init=simulated)
    assert not read_model_metadata(continued).protection.epsilon
    set_limit(str(data), Limit())
    with pytest.raises(BudgetError, match=naming("privacy budget", "without noise")):
        upload(continued)
    with pytest.raises(UsageError, match=naming("privacy budget") + "(?=.*(`init`|init=))"):
        train(data, "refused", noise=4.0, init=simulated)


@pytest.mark.exhaustive
def test_simulation_costs_nothing_for_weights_that_do_not_come_from_it(data):
    assert simulate(data, "first").read_bytes() == simulate(data, "second").read_bytes()
    plain = data.with_name("plain.safetensors")
    save_file(build_model("logistic", (4,), 2).state_dict(), plain)
    assert read_model_metadata(train(data, "private", noise=4.0, init=plain)).protection.epsilon
