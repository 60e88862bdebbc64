"""Tests for the on-disk request queue: requests are stored unchanged, decided once, and approved for one run."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.grid.policy.queue import MAX_DENIED_REQUESTS, MAX_OPEN_PER_PROPOSER, RequestQueue
from p2pfl.grid.policy.release_counts import ReleaseCounts
from tests.support.messages import naming
from tests.support.proposals import NO_NOISE_POLICY, NOW, OTHER, SCIENTIST, WEIGHTS, proposal, request

MANUAL_APPROVAL_POLICY = 'recipes = ["train"]\nnoise = false\n'
NO_RELEASES = ReleaseCounts(0, 0)


def test_stored_request_is_found_by_id_prefix() -> None:
    stored = RequestQueue().put(request(MANUAL_APPROVAL_POLICY), WEIGHTS)
    assert RequestQueue().get(stored.id[:5]) == stored
    assert RequestQueue().all() == [stored]
    assert RequestQueue().weights_path(stored.id).read_bytes() == WEIGHTS
    assert stored.state(NOW, NO_RELEASES) == "waiting"


@pytest.mark.slow
def test_ambiguous_or_empty_id_prefix_is_rejected() -> None:
    stored = [
        RequestQueue().put(request(MANUAL_APPROVAL_POLICY, proposal(nonce)), WEIGHTS)
        for nonce in range(MAX_OPEN_PER_PROPOSER)
    ]
    prefix = stored[0].id[0]
    matches = [item.id for item in stored if item.id.startswith(prefix)]
    if len(matches) == 1:
        assert RequestQueue().get(prefix) == stored[0]
        prefix = ""
    with pytest.raises(UsageError, match=naming("several requests", "ID") if prefix else naming("no request")):
        RequestQueue().get(prefix)


def test_change_token_changes_with_each_decision() -> None:
    queue = RequestQueue()
    tokens = [queue.change_token]
    id = queue.put(request(MANUAL_APPROVAL_POLICY), WEIGHTS).id
    tokens.append(queue.change_token)
    assert queue.change_token == tokens[-1]
    queue.approve(id, NOW)
    tokens.append(queue.change_token)
    queue.revoke(id)
    tokens.append(queue.change_token)
    assert len(set(tokens)) == 4


def test_approval_covers_one_run_and_expires() -> None:
    queue = RequestQueue()
    id = queue.put(request(MANUAL_APPROVAL_POLICY), WEIGHTS).id
    approved = queue.approve(id, NOW, releases=5)
    assert approved.state(NOW, NO_RELEASES) == "approved"
    assert approved.state(NOW, ReleaseCounts(5, 2)) == "done"
    assert approved.state(NOW, ReleaseCounts(3, 3)) == "done"
    assert approved.state(NOW + timedelta(days=30), NO_RELEASES) == "expired"
    assert approved.state(NOW - timedelta(minutes=5), NO_RELEASES) == "approved"  # a small clock correction
    assert approved.state(datetime(1970, 1, 1, tzinfo=UTC), NO_RELEASES) == "expired"  # a reset clock is unreliable
    assert queue.revoke(id).state(NOW, NO_RELEASES) == "revoked"
    assert queue.approve(id, NOW).state(NOW, NO_RELEASES) == "approved"


def test_denial_is_final_and_deletes_weights() -> None:
    queue = RequestQueue()
    id = queue.put(request(MANUAL_APPROVAL_POLICY), WEIGHTS).id
    denied = queue.deny(id, "the consent does not cover it")
    assert (denied.state(NOW, NO_RELEASES), denied.reason) == ("denied", "the consent does not cover it")
    assert not queue.weights_path(id).exists()
    with pytest.raises(UsageError, match="a denial is final"):
        queue.approve(id, NOW)
    assert queue.put(request(NO_NOISE_POLICY), WEIGHTS).denied  # resubmitting yields the same request


def test_owner_cannot_approve_request_denied_by_policy() -> None:
    queue = RequestQueue()
    id = queue.put(request(NO_NOISE_POLICY, proposal(batch_size=1)), WEIGHTS).id
    with pytest.raises(UsageError, match=naming("policy", "denied", "batch size of 1")):
        queue.approve(id, NOW)
    assert not queue.weights_path(id).exists()


def test_request_with_altered_proposer_graph_or_weights_is_rejected() -> None:
    original = request(MANUAL_APPROVAL_POLICY)
    for changed in (
        msgspec.structs.replace(original, proposer=OTHER),
        msgspec.structs.replace(original, proposal=msgspec.structs.replace(original.proposal, graph=b"{ }")),
    ):
        with pytest.raises(ProtocolError, match=naming("request ID does not match")):
            RequestQueue().put(changed, WEIGHTS)
    with pytest.raises(ProtocolError, match="wrong payload"):
        RequestQueue().put(original, WEIGHTS[:-1] + b"!")


@pytest.mark.slow
def test_open_requests_per_proposer_are_limited() -> None:
    queue = RequestQueue()
    for nonce in range(MAX_OPEN_PER_PROPOSER):
        queue.put(request(MANUAL_APPROVAL_POLICY, proposal(nonce)), WEIGHTS)
    with pytest.raises(ProtocolError, match="too many requests"):
        queue.put(request(MANUAL_APPROVAL_POLICY, proposal(99)), WEIGHTS)
    assert queue.put(request(MANUAL_APPROVAL_POLICY, proposal(99), OTHER), WEIGHTS).proposer == OTHER


@pytest.mark.exhaustive
def test_only_latest_denied_requests_are_retained() -> None:
    queue = RequestQueue()
    locked = [
        request("", proposal(nonce), now=NOW + timedelta(seconds=nonce)) for nonce in range(MAX_DENIED_REQUESTS + 2)
    ]
    for denied in locked:
        queue.put(denied, WEIGHTS)
    assert queue.all() == locked[2:]


def test_approval_expires_with_policy() -> None:
    expiring_policy = MANUAL_APPROVAL_POLICY + "expires = 2027-02-03"
    id = RequestQueue().put(request(expiring_policy), WEIGHTS).id
    approved = RequestQueue().approve(id, NOW, expires=NOW + timedelta(days=300))
    assert approved.state(NOW + timedelta(days=2)) == "approved"
    assert approved.state(NOW + timedelta(days=3)) == "expired"


def test_invalid_settings_raise_protocol_error() -> None:
    for settings in ({"lr": -1.0}, {"epsilon": 4.0, "dp_unit": "peer"}, {"min_peers": 10**6}):
        with pytest.raises(ProtocolError, match="impossible settings"):
            request(NO_NOISE_POLICY, proposal(**settings))


@pytest.mark.parametrize("setting", [{"stop_after": 5}, {"rollback": True}, {"personalize": True}, {"model": "auto"}])
def test_unresolved_or_loss_dependent_settings_are_rejected(setting: dict) -> None:
    with pytest.raises(ProtocolError, match="impossible settings"):
        request(NO_NOISE_POLICY, proposal(**setting))


def test_secure_sum_size_depends_on_topology() -> None:
    def sum_size(**settings: str | int | bool) -> int:
        return request(NO_NOISE_POLICY, proposal(**settings)).asked.summed

    assert sum_size() == 0
    assert sum_size(secure=True, topology="complete", min_peers=5) == 4
    assert sum_size(secure=True, topology="ring", min_peers=5) == 0  # a sum of two models reveals each to the other
    assert sum_size(secure=True, recover=True, topology="complete", min_peers=9) == 6
    assert request().asked.proposer == SCIENTIST
