"""Tests that every argument of `Peer` and `LocalNetwork` is used, refused or reported as unused."""

import inspect
import sys
from pathlib import Path
from types import ModuleType

import networkx as nx
import numpy as np
import pytest
import torch

from p2pfl import LocalNetwork, Peer
from p2pfl.errors import P2pflError, UnusedInput, UsageError
from tests.support.clients import write_sites_table
from tests.support.messages import mentions, naming

DATA = (torch.arange(16.0).view(8, 2) / 16, torch.arange(8) % 2)
BASE = {"name": "a", "model": "logistic", "train": DATA}
KEYWORDS = inspect.signature(Peer).parameters
FLAGS = [name for name, each in KEYWORDS.items() if each.annotation in (bool, bool | None)]
PATHS = {"out", "identity"}
TEXTS = {"name", "network", "seat", "run_name", "dataset", "announce", *PATHS}


def test_text_that_says_true_sets_a_flag():
    with pytest.raises(UsageError, match=naming("only", "insecure")):
        Peer(**{**BASE, "insecure": "true", "only": ["a" * 32]})


@pytest.mark.parametrize("name", FLAGS)
def test_string_is_no_flag(name):
    with pytest.raises(UsageError, match=naming(name, "True")):
        Peer(**BASE, **{name: "false"})
    with pytest.raises(UsageError, match=naming(name, "True")):
        LocalNetwork(**{name: "false"})


@pytest.mark.slow
@pytest.mark.parametrize("name", KEYWORDS)
def test_peer_accepts_no_meaningless_argument(name):
    for value in (object(), -0.5):
        with pytest.raises((P2pflError, UnusedInput)):
            Peer(**BASE | {name: value})


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", sorted(KEYWORDS.keys() - TEXTS - {"interface"}))
@pytest.mark.parametrize("value", ["nonsense", Path("nonsense"), ["nonsense"]], ids=["str", "path", "list"])
def test_local_network_accepts_no_meaningless_argument(name, value):
    def run():
        network = LocalNetwork()
        network.add(**BASE | {name: value})
        network.run(1)

    with pytest.raises((P2pflError, UnusedInput)):
        run()


@pytest.mark.slow
def test_equivalent_types_are_accepted(tmp_path):
    events = []
    file = Path(write_sites_table(tmp_path / "rows.csv"))
    network = LocalNetwork(sinks=events.append, progress=0, remembered=np.int64(1), hold=np.False_, alone=0)
    peer = network.add("a", "logistic", file, target="outcome", seat=np.int64(0), validation=np.float32(0.25))
    result = network.run(2)["a"]
    assert (peer.seat, result.round, len(result.history)) == ("0", 2, 1)
    assert events


def test_only_is_refused_where_ids_are_not_verified():
    with pytest.raises(UsageError, match=naming("only", "insecure")):
        Peer(**BASE, insecure=True, only={"b"})


@pytest.mark.parametrize("unused", [{"port": 7470}, {"interface": "lo"}, {"min_peers": 5}, {"dataset": "scans"}])
def test_harmless_unused_argument_gets_a_warning(unused, caplog):
    LocalNetwork().add(**BASE, **unused)
    assert mentions(caplog.text, *unused)


@pytest.mark.slow
def test_topology_function_of_a_script_in_another_folder(tmp_path, monkeypatch, caplog):
    def isolated(peers):
        return nx.empty_graph(peers)

    script = ModuleType("__main__")
    script.__file__ = str(tmp_path / "experiments" / "study.py")
    script.isolated = isolated
    isolated.__module__ = "__main__"
    monkeypatch.setitem(sys.modules, "__main__", script)
    network = LocalNetwork(topology=isolated)
    for name in "ab":
        network.add(name, "logistic", DATA)
    assert network.run(1)["a"].round == 1
    assert caplog.text.count("disconnected") == 1
