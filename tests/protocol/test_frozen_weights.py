"""Tests that all peers in the lobby reach the same decision on whether frozen parameters are sent."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from p2pfl.protocol.frozen_weights import NO_FROZEN_WEIGHTS, FrozenWeights
from p2pfl.protocol.messages import MemberRecord, ModelOffer, ModelReady, RunDescriptor
from p2pfl.protocol.participant import AllowSnapshot, Prepare, Serve
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.protocol.rounds.served_shares import ServedShares
from p2pfl.protocol.rounds.snapshots import SnapshotProvider
from p2pfl.protocol.starting.joining import is_snapshot_compatible
from p2pfl.protocol.starting.lobby import Lobby, LobbyConfig
from p2pfl.protocol.starting.lobby_actions import StartDecision

LOCAL_FROZEN = FrozenWeights("thin", "thick", 900, "weights")
ME, OTHER = MemberRecord("aaaaaaaa", "0", "a"), MemberRecord("bbbbbbbb", "1", "b")
PRESENT = [(ME, {}), (OTHER, {})]


def ready(trained: str = "", complete: str = "", layout: str = "") -> ModelReady:
    """Return a peer's `ModelReady` message. Without `trained` and `complete`, it freezes nothing."""
    return ModelReady("recipe", layout or trained, (), "", 0, b"unsaid", b"", b"", b"", trained, complete)


def prepared(complete: bool) -> Prepared:
    """Return a built model whose vector includes the frozen parameters if `complete` is true."""
    return Prepared(
        settings={},
        fingerprint="recipe",
        # these tests need no topology
        rules=ProtocolRules(lambda nodes, round: None, 1, 2),  # type: ignore[arg-type,return-value]
        layout="thick" if complete else "thin",
        tensors=(),
        bytes=900 if complete else 100,
        data="",
        vector=torch.zeros(1),
        init="",
        frozen=replace(LOCAL_FROZEN, digest="" if complete else "weights"),
    )


@pytest.mark.parametrize(
    ("other", "is_sent"),
    [
        (ready("thin", "thick"), False),
        (ready("thinner", "thick"), True),
        (ready("thick", "thick"), True),
        (ready(layout="thick"), True),
        (ready("else", "another"), False),
    ],
)
def test_frozen_weights_are_sent_if_trainable_sets_differ(other: ModelReady, is_sent: bool) -> None:
    assert LOCAL_FROZEN.must_be_sent([ready("thin", "thick"), other]) == is_sent
    assert not NO_FROZEN_WEIGHTS.must_be_sent([other])


def make_lobby() -> Lobby:
    return Lobby(ME.peer, "home", LobbyConfig({}))


@pytest.mark.parametrize("other_trains_all", [False, True])
def test_run_descriptor_records_whether_frozen_weights_are_omitted(other_trains_all: bool) -> None:
    lobby = make_lobby()
    lobby.negotiate(PRESENT, lambda peer: True, 0.0)
    lobby.accept_model(prepared(complete=False))
    lobby.record_ready(OTHER.peer, ready(layout="thick") if other_trains_all else ready("thin", "thick"))
    request = lobby.negotiate(PRESENT, lambda peer: True, 1.0)
    if other_trains_all:
        assert request == Prepare({}, include_frozen=True)
        assert not lobby.accept_model(prepared(complete=False))  # this build was already in progress
        assert lobby.accept_model(prepared(complete=True))
        lobby.negotiate(PRESENT, lambda peer: True, 2.0)
    decision = lobby.negotiate(PRESENT, lambda peer: True, 9.0)
    assert isinstance(decision, StartDecision)
    expected = ("thick", "") if other_trains_all else ("thin", "weights")
    assert (decision.running.layout, decision.running.frozen) == expected


@pytest.mark.parametrize("frozen", ["", "weights"])
def test_late_joiner_builds_model_with_layout_of_run(frozen: str) -> None:
    lobby = make_lobby()
    lobby.negotiate(PRESENT[:1], lambda peer: True, 0.0)
    lobby.accept_model(prepared(complete=False))
    running = RunDescriptor({}, "recipe", "thin" if frozen else "thick", (), 0, frozen=frozen)
    request = Prepare({}, include_frozen=True, is_final=True)
    assert lobby.adopt_run(running) == (None if frozen else request)


def test_model_being_replaced_is_not_used_for_run() -> None:
    lobby = make_lobby()
    lobby.negotiate(PRESENT[:1], lambda peer: True, 0.0)
    lobby.accept_model(prepared(complete=False))
    assert lobby.negotiate([(ME, {}), (OTHER, {"lr": 0.5})], lambda peer: True, 1.0) == Prepare({"lr": 0.5})
    request = lobby.adopt_run(RunDescriptor({}, "recipe", "thin", (), 0, frozen="weights"))
    assert request == Prepare({}, is_final=True)


def test_newcomer_with_different_frozen_weights_needs_complete_snapshot() -> None:
    running = RunDescriptor({}, "recipe", "thin", (), 0, frozen="weights")
    thin = ModelOffer("snapshot", 3, "token", 100, "thin", "recipe")
    thick = ModelOffer("snapshot", 3, "token", 900, "thick", "recipe")
    same = prepared(complete=False)
    other = replace(same, frozen=replace(LOCAL_FROZEN, digest="others"))
    assert [is_snapshot_compatible(offer, same, running) for offer in (thin, thick)] == [True, False]
    assert [is_snapshot_compatible(offer, other, running) for offer in (thin, thick)] == [False, True]


def test_snapshot_includes_frozen_weights_only_if_newcomer_lacks_them() -> None:
    context = SimpleNamespace(prepared=prepared(complete=False), instance="i", withholds=lambda peer: False)
    # the provider uses only these attributes
    snapshots = SnapshotProvider(context, ServedShares())  # type: ignore[arg-type]
    snapshots.model = torch.zeros(1)
    snapshots.add_request(ME.peer, 2, "weights")
    snapshots.add_request(OTHER.peer, 2, "others")
    effects = snapshots.serve_requests(2)
    assert [(effect.token, effect.include_frozen) for effect in effects if isinstance(effect, Serve)] == [
        ("snapshot-2.i", False),
        ("complete-2.i", True),
    ]
    assert [(effect.peer, effect.token) for effect in effects if isinstance(effect, AllowSnapshot)] == [
        (ME.peer, "snapshot-2.i"),
        (OTHER.peer, "complete-2.i"),
    ]
