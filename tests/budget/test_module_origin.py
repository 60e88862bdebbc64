"""Tests that a module which has learned a budgeted table without noise cannot leave the machine."""

import copy
import shutil

import pytest
import torch
from torch import nn
from torch.utils.data import Subset

import p2pfl
from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.budget.log import open_release_log
from p2pfl.budget.module_origin import check_may_leave, module_provenance
from p2pfl.errors import UsageError
from p2pfl.events import RoundFinished
from p2pfl.grid.publication.publish import publish
from p2pfl.grid.training.proposing import propose
from p2pfl.live.access.discovery import no_discovery
from p2pfl.storage.files.home import home
from tests.support.patients import patients, write

SETTINGS = {"model": "logistic", "target": "ill", "peers": 2, "rounds": 1}
ALONE = {"interface": "127.0.0.1", "discovery": no_discovery, "min_peers": 1}


def simulated(file, _folder):
    return p2pfl.simulate(data=file, **SETTINGS).model()


def simulated_on_a_frame(_file, _folder):
    return p2pfl.simulate(data=patients(200), **SETTINGS).model()


def loaded(file, folder):
    p2pfl.simulate(data=file, out=folder / "run", **SETTINGS)
    return p2pfl.load_model(folder / "run/models/mean.safetensors")


def wrapped_copy(file, folder):
    return nn.Sequential(copy.deepcopy(loaded(file, folder)), nn.Identity())


def simulated_again(file, folder):
    other = p2pfl.load_data(write(folder / "other.csv", patients(200, seed=1)), target="ill")
    p2pfl.simulate(model=simulated(file, folder), train=other, peers=2, rounds=1, out=folder / "again")
    untrained = p2pfl.build_model("logistic", other.input_shape, 2)
    return p2pfl.load_model(folder / "again/models/mean.safetensors", untrained)


def averaged_with_the_owner(file, folder):
    network = p2pfl.LocalNetwork()
    network.add("owner", "logistic", file, target="ill")
    network.add("other", "logistic", write(folder / "other.csv", patients(200, seed=1)), target="ill")
    return network.run(1)["other"].model


def loaded_from_a_local_network(file, folder):
    network = p2pfl.LocalNetwork()
    network.add("owner", "logistic", file, target="ill", out=folder / "owner")
    return p2pfl.load_model(network.run(1)["owner"].file)


def other_file(folder):
    return write(folder / "other.csv", patients(200, seed=1))


def saved_by_the_neighbor_of_the_owner(file, folder):
    network = p2pfl.LocalNetwork()
    network.add("owner", "logistic", file, target="ill")
    network.add("other", "logistic", other_file(folder), target="ill", out=folder / "other")
    return network.run(1)["other"].file


def loaded_from_the_neighbor(file, folder):
    return p2pfl.load_model(saved_by_the_neighbor_of_the_owner(file, folder))


def continued_in_a_local_network(file, folder):
    p2pfl.simulate(data=file, out=folder / "run", **SETTINGS)
    network = p2pfl.LocalNetwork()
    initial = folder / "run/models/mean.safetensors"
    network.add("other", "logistic", other_file(folder), target="ill", init=initial, out=folder / "other")
    return p2pfl.load_model(network.run(1)["other"].file)


def simulated_on_samples(file, _folder):
    samples = p2pfl.load_data(file, target="ill").train
    return p2pfl.simulate(model="logistic", train=samples, peers=2, rounds=1).model()


def simulated_on_subsets(file, _folder):
    samples = p2pfl.load_data(file, target="ill").train
    clients = [Subset(samples, range(50)), Subset(samples, range(50, 100))]
    return p2pfl.simulate(model="logistic", clients=clients, rounds=1).model()


@pytest.fixture
def file(tmp_path):
    return write(tmp_path / "patients.csv", patients(200))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "train",
    [
        loaded,
        simulated,
        simulated_on_a_frame,
        wrapped_copy,
        simulated_again,
        averaged_with_the_owner,
        loaded_from_a_local_network,
        loaded_from_the_neighbor,
        continued_in_a_local_network,
        simulated_on_samples,
        simulated_on_subsets,
    ],
)
def test_module_is_not_proposed_once_its_data_has_a_budget(file, tmp_path, train):
    model = train(file, tmp_path)
    set_limit(write(tmp_path / "unrelated.csv", patients(200, seed=2)), Limit(4.0))
    check_may_leave(module_provenance(model))
    set_limit(file, Limit(4.0))
    arguments = {"rounds": 1, "name": "", "purpose": "", "optimizer": None, "ranges": {}, "settings": {"epsilon": 1}}
    with pytest.raises(UsageError, match="without noise"):
        propose(None, model, None, "#patients", **arguments)  # the refusal needs no connection


@pytest.mark.exhaustive
def test_peer_with_other_data_does_not_send_the_module(file, tmp_path):
    p2pfl.create_network("lab")
    model = simulated(file, tmp_path)
    set_limit(file, Limit(4.0))
    other = p2pfl.load_data(write(tmp_path / "other.csv", patients(200, seed=1)), target="ill")
    peer = p2pfl.Peer("a", model, other, **ALONE)
    with pytest.raises(UsageError, match="without noise"):
        peer.run_sync(1)
    assert not open_release_log().entries


@pytest.mark.exhaustive
def test_own_loop_does_not_send_the_module(file, tmp_path):
    p2pfl.create_network("lab")
    model = loaded(file, tmp_path)
    set_limit(file, Limit(4.0))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(UsageError, match="without noise"), p2pfl.gossip(model, optimizer, every=1, **ALONE):
        pass


@pytest.mark.exhaustive
def test_file_of_a_local_network_is_neither_published_nor_continued(file, tmp_path):
    p2pfl.create_network("lab")
    saved = saved_by_the_neighbor_of_the_owner(file, tmp_path)
    set_limit(file, Limit(4.0))
    with pytest.raises(UsageError, match="without noise"):
        p2pfl.Peer("a", "logistic", other_file(tmp_path), target="ill", init=saved, **ALONE).run_sync(1)
    with pytest.raises(UsageError, match="without noise"):
        publish("risk", saved)


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
def test_every_file_of_the_owners_neighbor_has_the_owners_provenance(file, tmp_path, monkeypatch, is_killed):
    def copy_what_a_kill_would_leave(event):
        if isinstance(event, RoundFinished) and event.round == 3 and not (tmp_path / "left").exists():
            shutil.copytree(tmp_path / "other", tmp_path / "left", ignore=shutil.ignore_patterns(".*"))
            shutil.copytree(home(), tmp_path / "left home", ignore=shutil.ignore_patterns(".*"))

    network = p2pfl.LocalNetwork(sinks=(copy_what_a_kill_would_leave,) if is_killed else ())
    network.add("owner", "logistic", file, target="ill")
    network.add("other", "logistic", other_file(tmp_path), target="ill", out=tmp_path / "other", keep="1,2")
    network.run(5)
    if is_killed:
        monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "left home"))
    set_limit(file, Limit(4.0))
    saved = [*(tmp_path / ("left" if is_killed else "other")).rglob("*.safetensors")]
    assert {"checkpoints", "round-1"} <= {each.parent.name for each in saved}
    for each in saved:
        with pytest.raises(UsageError, match="without noise"):
            check_may_leave(module_provenance(p2pfl.load_model(each)))
