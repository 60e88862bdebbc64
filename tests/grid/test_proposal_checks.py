"""Tests that an invalid proposal is rejected with a specific reason before any of it runs."""

import hashlib
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from safetensors.torch import save
from torch import nn

from p2pfl.errors import Denied, ProtocolError, UsageError
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset, update_dataset
from p2pfl.grid.child.jobs import CheckProposalJob
from p2pfl.grid.node.file_watch import scan_dataset_files
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.grid.training.approved_dataset import get_approved_dataset
from p2pfl.grid.training.proposal_checks import check_proposal
from p2pfl.grid.training.proposing import build_proposal
from p2pfl.safe_graph.export import export
from tests.support.messages import naming
from tests.support.proposals import NOW, SCIENTIST

SETTINGS = {"rounds": 3, "batch_size": 50}


@pytest.fixture(scope="module")
def submission() -> tuple[Proposal, bytes]:
    from p2pfl.grid.catalog.schemas import Schema

    schema = Schema(task="classification", shape=(1, 28, 28), dtype="uint8", outputs=10, labels=tuple("0123456789"))
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 10))
    return build_proposal(model, None, schema, owners=("ann", "ben"), settings=SETTINGS)


@pytest.fixture(autouse=True)
def _scans() -> None:
    publish_dataset("scans", make_dataset_source("mnist10k"), policy="train-dp")


def checked_state(proposal: Proposal, weights: bytes, dataset: str = "scans") -> str:
    job = CheckProposalJob(
        proposal=proposal, proposer=SCIENTIST, proposer_name="sofia", owner="ann", dataset=dataset, weights=weights
    )
    return check_proposal(job, RequestQueue(), NOW).state(NOW)


def with_weights(proposal: Proposal, tensors: dict[str, torch.Tensor]) -> tuple[Proposal, bytes]:
    file = save(tensors)
    digest = hashlib.blake2b(file, digest_size=32).hexdigest()
    return msgspec.structs.replace(proposal, weights=digest, weights_bytes=len(file)), file


@pytest.mark.system
def test_proposal_within_policy_is_approved_and_stored(submission: tuple[Proposal, bytes]) -> None:
    proposal, weights = submission
    noisy = msgspec.structs.replace(proposal, settings={**SETTINGS, "epsilon": 4.0})
    assert checked_state(noisy, weights) == "approved"
    (stored,) = RequestQueue().all()
    assert stored.operations == {"flatten.using_ints": 1, "linear": 1}
    assert checked_state(proposal, weights) == "denied"  # it adds no noise


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("change", "facts"),
    [
        ({"loss": "hinge"}, ("impossible settings", "loss", "'hinge'")),
        ({"optimizer": "lbfgs"}, ("impossible settings", "optimizer")),
        ({"settings": {"rounds": -1}}, ("impossible settings", "rounds")),
        ({"settings": {"dp_unit": "peer", "epsilon": 4.0}}, ("impossible settings", "sample-level")),
        ({"graph": b"{}"}, ("malformed graph",)),
        ({"loss": '{"version":1}'}, ("malformed graph",)),
    ],
)
def test_untrainable_proposal_is_rejected(
    submission: tuple[Proposal, bytes], change: dict[str, Any], facts: tuple[str, ...]
) -> None:
    with pytest.raises(ProtocolError, match=naming(*facts)):
        checked_state(msgspec.structs.replace(submission[0], **change), submission[1])
    assert RequestQueue().all() == []


@pytest.mark.slow
def test_mismatched_nonfinite_or_corrupt_weights_are_rejected(submission: tuple[Proposal, bytes]) -> None:
    valid = {"1.weight": torch.zeros(10, 784), "1.bias": torch.zeros(10)}
    for invalid in ({"1.weight": valid["1.weight"]}, {**valid, "1.bias": torch.full((10,), torch.nan)}):
        with pytest.raises(ProtocolError, match="wrong payload"):
            checked_state(*with_weights(submission[0], invalid))
    with pytest.raises(ProtocolError, match="wrong payload"):
        checked_state(submission[0], b"no such file")


@pytest.mark.slow
def test_adam_without_noise_is_flagged_for_owner(submission: tuple[Proposal, bytes]) -> None:
    proposal, weights = submission
    update_dataset("scans", policy="train-clip")
    checked_state(msgspec.structs.replace(proposal, optimizer="adam"), weights)
    (stored,) = RequestQueue().all()
    assert "Adam moves each parameter" in stored.reason


@pytest.mark.slow
def test_model_with_fewer_outputs_than_classes_is_rejected(submission: tuple[Proposal, bytes]) -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 9))
    graph, tensors = export(model, torch.zeros(2, 1, 28, 28))
    proposal = msgspec.structs.replace(submission[0], graph=graph.to_json())
    with pytest.raises(ProtocolError, match=naming("shapes", "[9]")):
        checked_state(*with_weights(proposal, tensors))


@pytest.mark.slow
def test_unpublished_dataset_is_reported(submission: tuple[Proposal, bytes]) -> None:
    with pytest.raises(UsageError, match="no dataset named 'lungs'"):
        checked_state(*submission, dataset="lungs")


@pytest.mark.exhaustive
def test_changed_file_is_rejected_until_dataset_is_updated(tmp_path: Path) -> None:
    table = tmp_path / "ages.csv"
    table.write_text("\n".join(["age,ill", *(f"{20 + row % 60},{row % 2}" for row in range(200))]))
    published = publish_dataset(
        "ages", make_dataset_source(str(table), target="ill", columns={"age": (0, 120)}), policy="train-dp"
    )
    proposal, weights = build_proposal(
        nn.Linear(1, 2), None, published.schema, owners=("ann", "ben"), settings={**SETTINGS, "epsilon": 4.0}
    )
    assert checked_state(proposal, weights, "ages") == "approved"
    (request,) = RequestQueue().all()
    assert get_approved_dataset(request).fingerprint == published.fingerprint
    file_states = scan_dataset_files({})
    assert [warning for _, warning in file_states.values()] == ["", ""]

    table.write_text(table.read_text(encoding="utf-8") + "\n44,1", encoding="utf-8")
    with pytest.raises(Denied, match=naming("data changed", "ages.csv", "p2pfl dataset update")):
        get_approved_dataset(request)
    with pytest.raises(Denied, match="data changed"):
        checked_state(msgspec.structs.replace(proposal, nonce=b"2" * 16), weights, "ages")
    assert "p2pfl dataset update ages" in scan_dataset_files(file_states)["ages"][1]
    updated = update_dataset("ages")
    assert get_approved_dataset(request).fingerprint == updated.fingerprint != published.fingerprint
    assert scan_dataset_files(file_states)["ages"][1] == ""

    update_dataset("ages", columns={"age": (0, 110)})
    with pytest.raises(UsageError, match=naming("propose the training again")):
        get_approved_dataset(request)
    other = msgspec.structs.replace(request, data="/elsewhere/ages.csv")
    with pytest.raises(UsageError, match=naming("/elsewhere/ages.csv", "request was received")):
        get_approved_dataset(other)
