"""Tests the files, last lines and exit statuses of live peers in a run with a common model."""

import json
import signal

import pytest
import torch
from safetensors.torch import load_file

from p2pfl.storage.models.model_files import read_model_metadata

FLAGS = ("--common-model", "--model", "logistic", "--steps", "2", "--alone", "no")


def summary(live, name):
    return json.loads((live.folder / name / "summary.json").read_text())


def model_file(live, name):
    return live.folder / name / "models" / f"{name}.safetensors"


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
    export = live.command("card", "export", str(live.folder / "n3"), "--card-only", "--out", f"{live.folder}/n3.onnx")
    assert export.wait_for_exit() == 0, export.output_tail()
    assert metadata.common_model in (live.folder / "n3.card.md").read_text()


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

    flags = ("--part", "1/2", "--resume", "--alone", "no", "--quorum-wait", "3")
    alone = live.start("alice", *flags)
    assert alone.wait_for_exit() == 3, alone.output_tail()
    assert alone.logged("2 of", "--no-common-model", "--min-peers")
    assert not summary(live, "alice")["common_model"]["agreed"]

    rounds = summary(live, "alice")["rounds"] + 2
    alone = live.start("alice", *flags, "--no-common-model", "--min-peers", "1", "--rounds", str(rounds))
    assert alone.wait_for_exit() == 0, alone.output_tail()
    assert read_model_metadata(model_file(live, "alice")).round == rounds
