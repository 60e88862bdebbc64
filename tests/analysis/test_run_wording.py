"""Tests that the analysis of a single run names its peers, its algorithm and its scores for readers."""

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.analysis import measures, overview
from p2pfl.analysis.diagnosis.state import learning_curves
from p2pfl.analysis.key_rows import select_key_rows

BASE = {"data": "digits", "model": "logistic", "rounds": 4, "steps": 1, "diagnostics": False}


@pytest.mark.parametrize(("peers", "subject"), [(3, "peer 0 and peer 1"), (4, "3 of the peers")])
def test_numbered_peers_do_not_read_as_counts(peers, subject):
    churn = {"step_s": 0.1, "churn": f"leave@0.15={peers - 1}", "evaluate_every": 1}
    run = p2pfl.simulate(BASE | churn | {"peers": peers}, workers=1)
    assert learning_curves(run, measures.curves(run)).accuracy.name == f"test accuracy of {subject}"


def test_fedavg_on_own_test_data_is_described_in_words():
    inputs = torch.randn(20, 3, generator=torch.Generator().manual_seed(0))
    data = inputs, (inputs[:, 0] > 0).long()
    clients = [{"train": data, "test": data}] * 2
    run = p2pfl.simulate(model=lambda: nn.Linear(3, 2), clients=clients, test=data, algorithm="fedavg", rounds=1)
    rows = dict(select_key_rows(run.outcome, overview.summarize_run(run, measures.curves(run))))
    assert {"accuracy on own test data", "loss on own test data"} <= rows.keys()
    assert overview.title(run).startswith("2 peers, algorithm fedavg")
