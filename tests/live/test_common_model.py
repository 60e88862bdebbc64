"""Tests the files, last lines and exit statuses of live peers in a run with a common model."""

import json
import signal

import networkx as nx
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl.live.local import LocalNetwork
from p2pfl.storage.models.model_files import read_model_metadata

FLAGS = ("--common-model", "--model", "logistic", "--steps", "2", "--alone", "no")


def summary(live, name):
    return json.loads((live.folder / name / "summary.json").read_text(encoding="utf-8"))


def model_file(live, name):
    return live.folder / name / "models" / f"{name}.safetensors"


def card(live, name):
    export = live.command("card", "export", str(live.folder / name), "--card-only", "--out", f"{live.folder}/m.onnx")
    assert export.wait_for_exit() == 0, export.output_tail()
    return (live.folder / "m.card.md").read_text(encoding="utf-8")


def test_ring_saves_identical_weights(live):
    names = [f"n{index}" for index in range(4)]
    flags = (*FLAGS, "--rounds", "3", "--topology", "ring", "--min-peers", "4")
    peers = [live.start(name, "--part", f"{index + 1}/4", *flags) for index, name in enumerate(names)]
    assert [peer.wait_for_exit() for peer in peers] == [0] * 4, peers[0].output_tail()
    first = load_file(model_file(live, "n0"))
    for name, peer in zip(names, peers, strict=True):
        torch.testing.assert_close(load_file(model_file(live, name)), first, rtol=0, atol=0)
        outcome, metadata = summary(live, name)["common_model"], read_model_metadata(model_file(live, name))
        assert (outcome["same_at"], outcome["contributors"], metadata.round) == (4, names, 3)
        assert (
            peer.out[-1].strip() == metadata.common_model == f"model {outcome['hash'][:6]}, the same at 4 of 4 members"
        )
    assert metadata.common_model in card(live, "n3")


@pytest.mark.exhaustive
def test_last_lines_name_the_member_that_has_not_signed(live):
    flags = (*FLAGS, "--model", "tests.support.live:pausable_model", "--rounds", "100", "--min-peers", "3")
    data = ("--data", "tests.support.live:row_one")
    alice, bob, carol = (live.start(name, *data, *flags) for name in ("alice", "bob", "carol"))
    live.wait_until("carol trains", lambda: carol.output_contains("round 1 starts"))
    carol.kill()
    assert (alice.wait_for_exit(), bob.wait_for_exit()) == (0, 0), alice.output_tail()
    assert alice.logged("not confirmed by carol")
    assert alice.out[-1].strip().endswith("the same at 2 of 3 members")


def run_in_process(**settings):
    network = LocalNetwork(common_model=True, **settings)
    for seed in range(2):
        inputs = torch.randn(64, 3, generator=torch.Generator().manual_seed(seed))
        network.add(f"p{seed}", nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1)), (inputs, inputs[:, :1]))
    return network.run().values()


@pytest.mark.slow
def test_result_says_that_local_layers_differ():
    first, second = run_in_process(rounds=2, share="0.*")
    assert first.common_model["agreed"]
    assert first.common_model["text"].endswith("2 of 2 members, apart from the layers that stay local")
    assert torch.equal(first.model[0].weight, second.model[0].weight)
    assert not torch.equal(first.model[1].weight, second.model[1].weight)


@pytest.mark.slow
def test_peer_that_averaged_only_in_the_closing_rounds_has_not_trained_alone():
    first, second = run_in_process(rounds=1, topology=nx.empty_graph(2))
    assert not first.history[0].neighbors
    assert torch.equal(first.model[1].weight, second.model[1].weight)
    assert not first.isolated


@pytest.mark.exhaustive
def test_survivor_of_two_saves_its_own_model_and_exits_with_3(live):
    flags = (*FLAGS, "--rounds", "100000", "--quorum-wait", "3")
    alice, bob = live.start("alice", "--part", "1/2", *flags), live.start("bob", "--part", "2/2", *flags)
    live.wait_until("a checkpoint exists", (live.folder / "alice/checkpoints/alice.safetensors").exists)
    bob.signal(signal.SIGKILL)
    assert alice.wait_for_exit() == 3, alice.output_tail()
    assert alice.logged("paused", "bob")
    assert alice.logged("bob.safetensors")
    assert not summary(live, "alice")["common_model"]["agreed"]
    assert not read_model_metadata(model_file(live, "alice")).common_model
    assert "not an agreed common model" in card(live, "alice")

    flags = ("--part", "1/2", "--resume", "--alone", "no", "--quorum-wait", "3")
    alone = live.start("alice", *flags)
    assert alone.wait_for_exit() == 3, alone.output_tail()
    assert alone.logged("2 of", "--no-common-model", "--min-peers")
    assert not summary(live, "alice")["common_model"]["agreed"]

    rounds = summary(live, "alice")["rounds"] + 2
    alone = live.start("alice", *flags, "--no-common-model", "--min-peers", "1", "--rounds", str(rounds))
    assert alone.wait_for_exit() == 0, alone.output_tail()
    assert read_model_metadata(model_file(live, "alice")).round == rounds


@pytest.mark.exhaustive
def test_resumed_majority_waits_for_min_peers_no_longer_than_for_a_quorum(live):
    parts = {"alice": "1/2", "bob": "2/2"}
    peers = [live.start(name, "--part", part, *FLAGS, "--rounds", "100000") for name, part in parts.items()]
    for name in parts:
        live.wait_until("a checkpoint exists", (live.folder / name / f"checkpoints/{name}.safetensors").exists)
    for peer in peers:
        peer.signal(signal.SIGKILL)
        peer.wait_for_exit()
    flags = ("--resume", "--alone", "no", "--quorum-wait", "3", "--min-peers", "3")
    peers = [live.start(name, "--part", part, *flags) for name, part in parts.items()]
    assert [peer.wait_for_exit() for peer in peers] == [3, 3], peers[0].output_tail()


def finish_without_carol(live, how, *flags):
    """Start three peers, send a signal to the third, and let the other two end the run. Return the third."""
    flags = (*FLAGS, "--rounds", "0", "--min-peers", "3", "--topology", "complete", *flags)
    alice = live.start("alice", "--part", "1/3", "--hold", *flags)
    live.wait_until("alice listens", lambda: alice.output_contains("listening"))
    bob, carol = live.start("bob", "--part", "2/3", *flags), live.start("carol", "--part", "3/3", *flags)
    live.wait_until("all are ready", lambda: alice.output_contains("3 ready"))
    (live.folder / "alice/start").touch()
    live.wait_until("carol has a checkpoint", (live.folder / "carol/checkpoints/carol.safetensors").exists)
    if how == signal.SIGSTOP:
        live.suspend(carol)
    else:
        carol.signal(how)
    (live.folder / "alice/end").touch()
    assert (alice.wait_for_exit(), bob.wait_for_exit()) == (0, 0), alice.output_tail()
    return carol


@pytest.mark.exhaustive
def test_laptop_that_wakes_during_the_next_run_saves_the_model_of_its_own(live):
    carol = finish_without_carol(live, signal.SIGSTOP)
    flags = (*FLAGS, "--model", "tests.support.live:pausable_model", "--data", "tests.support.live:row_one")
    with live.pause_training():
        second = [live.start(n, *flags, "--rounds", "3", "--out", f"{live.folder}/{n}-2") for n in ("alice", "bob")]
        live.wait_until("the second run trains", lambda: second[0].output_contains("round 1 starts"))
        carol.signal(signal.SIGCONT)
        assert carol.wait_for_exit() == 0, carol.output_tail()
    torch.testing.assert_close(*(load_file(model_file(live, name)) for name in ("alice", "carol")), rtol=0, atol=0)
    assert summary(live, "carol")["run_id"] == summary(live, "alice")["run_id"]
    assert [peer.wait_for_exit() for peer in second] == [0, 0], second[0].output_tail()
    result = summary(live, "alice-2")
    assert (result["members"], result["rounds_mixed"], result["common_model"]["same_at"]) == (["alice", "bob"], 3, 2)


@pytest.mark.exhaustive
def test_private_run_is_handed_over_and_its_successor_includes_its_epsilon(live):
    finish_without_carol(live, signal.SIGKILL, "--noise", "8").wait_for_exit()
    first, agreed = summary(live, "alice"), model_file(live, "alice").read_bytes()
    first_epsilon = read_model_metadata(model_file(live, "alice")).privacy.epsilon

    def resume(*flags):
        parts = {"alice": "1/3", "carol": "3/3"}
        peers = [live.start(name, "--part", part, "--resume", "--alone", "no", *flags) for name, part in parts.items()]
        for peer in peers:
            assert peer.wait_for_exit() == 0, peer.output_tail()
        torch.testing.assert_close(*(load_file(model_file(live, name)) for name in parts), rtol=0, atol=0)

    resume()
    assert model_file(live, "alice").read_bytes() == agreed
    for key in ("topology", "seed", "stopped_by", "members", "accuracy", "rounds"):
        assert summary(live, "alice")[key] == first[key]
    assert summary(live, "carol")["members"] == ["alice", "bob", "carol"]
    assert (first["without_model"], summary(live, "alice")["without_model"]) == (["carol"], [])

    rounds = max(summary(live, name)["rounds"] for name in ("alice", "bob", "carol"))
    resume("--rounds", str(rounds + 2), "--min-peers", "2")
    second = summary(live, "alice")
    assert second["run_id"] != second["previous_run_id"] == first["run_id"]
    assert read_model_metadata(model_file(live, "alice")).privacy.epsilon > first_epsilon
    assert [path.read_bytes() for path in (live.folder / "alice/models").glob("round-*/alice.safetensors")] == [agreed]
