"""Builds training proposals, and the requests that result when a data owner reviews them."""

import hashlib
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.source import ReleaseSource
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.policy import DatasetPolicy, parse_policy
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import TrainingRequest
from p2pfl.grid.policy.review import review_proposal
from p2pfl.grid.policy.terms import GraphSummary
from p2pfl.types import Setting

SCIENTIST, OTHER = "s" * 52, "o" * 52
NOW = datetime(2027, 1, 31, 12, tzinfo=UTC)
WEIGHTS = b"the weights to begin with"
# allows any member to train this model graph
NO_NOISE_POLICY = f'recipes = ["train", "{"ab" * 32}"]\nwho = ["members"]\nnoise = false\n'
GRAPH_SUMMARY = GraphSummary("ab" * 32, {"linear": 2, "relu": 1}, {"0.weight": (10, 784), "0.bias": (10,)})


def proposal(nonce: int = 0, **settings: Setting) -> Proposal:
    return Proposal(
        name="digits",
        purpose="to read forms",
        data="#mnist",
        graph=b"{}",
        weights=hashlib.blake2b(WEIGHTS, digest_size=32).hexdigest(),
        weights_bytes=len(WEIGHTS),
        owners=("ann", "ben"),
        nonce=nonce.to_bytes(16, "big"),
        settings={"rounds": 3, "batch_size": 50, "clip": 1.0, **settings},
    )


def request(
    policy: DatasetPolicy | str = NO_NOISE_POLICY,
    submitted: Proposal | None = None,
    proposer: str = SCIENTIST,
    **overrides: Any,
) -> TrainingRequest:
    """Review a proposal as the owner of a dataset with 1,000 samples, and return the training request."""
    parsed_policy = parse_policy(policy, "rules.toml") if isinstance(policy, str) else policy
    arguments = {"facts": GRAPH_SUMMARY, "dataset": "scans", "data": "scans", "samples": 1000, "now": NOW, **overrides}
    return review_proposal(submitted or proposal(), proposer, policy=parsed_policy, **arguments)


def publish_scans(folder: Path) -> str:
    """Publish a table under the name that `request` uses, and return its name in the ledger."""
    from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset

    table = folder / "scans.csv"
    table.write_text("\n".join(["age,ill", *(f"{20 + row},{row % 2}" for row in range(40))]), encoding="utf-8")
    return publish_dataset("scans", make_dataset_source(str(table), target="ill")).ledger_name


def make_gate(approved: ApprovedRun, account: Account | None = None) -> ReleaseGate:
    """Create the release gate that the owner's peer uses for an approved run."""
    return ReleaseGate(ReleaseSource("scans", account.run if account else "run"), account=account, policy=approved)
