"""Tests for worker processes, their channels, and the tensor store's handling of untrusted requests."""

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import p2pfl
from p2pfl.errors import LinkClosed, ProtocolError, TrainingError, UsageError
from p2pfl.grid.remote import workers
from p2pfl.grid.remote.channels import MessageReader, write_message
from p2pfl.grid.remote.messages import (
    NumberSlot,
    OperationTemplate,
    TemplateCall,
    TensorSlot,
    TensorValue,
    TorchConstant,
    WorkerRequest,
    decode_response,
    decode_tensor,
    encode,
    encode_tensor,
)
from p2pfl.grid.remote.processes import WorkerProcesses
from p2pfl.grid.remote.store import TensorStore
from p2pfl.grid.remote.workers import RemoteWorker
from p2pfl.runtime.pipes import loopback_pair
from tests.support.messages import naming

DOUBLE = OperationTemplate(0, "mul.Tensor", (TensorSlot(), 2))
ONES = encode_tensor(1, torch.ones(3))


def decode_values(response: bytes) -> list[list[float]]:
    return [decode_tensor(value).tolist() for value in decode_response(response).values]


def test_store_answers_encoded_requests() -> None:
    store = TensorStore("alice")
    assert (
        store.handle_request(
            encode(WorkerRequest(values=(ONES,), templates=(DOUBLE,), calls=(TemplateCall(0, (1,), (2,)),)))
        )
        == b""
    )
    assert decode_values(
        store.handle_request(encode(WorkerRequest(calls=(TemplateCall(0, (2,), (3,)),), asked=(3, 1), freed=(2,))))
    ) == [
        [4.0, 4.0, 4.0],
        [1.0, 1.0, 1.0],
    ]
    assert len(store) == 2


INVALID_REQUESTS: dict[str, tuple[WorkerRequest, str]] = {
    "disallowed operation": (
        WorkerRequest(templates=(OperationTemplate(1, "set_.source_Storage", (TensorSlot(),)),)),
        "not on the list",
    ),
    "Python attribute": (
        WorkerRequest(templates=(OperationTemplate(1, "__class__", (TensorSlot(),)),)),
        "operation not on the list",
    ),
    "unknown tensor": (WorkerRequest(calls=(TemplateCall(0, (7,), (8,)),)), "unknown tensor: 7"),
    "unknown tensor requested": (WorkerRequest(asked=(7,)), "unknown tensor: 7"),
    "unknown tensor freed": (WorkerRequest(freed=(7,)), "unknown tensor: 7"),
    "unknown template": (WorkerRequest(calls=(TemplateCall(5, (1,), (8,)),)), "unknown form: 5"),
    "duplicate id": (WorkerRequest(values=(ONES,)), "id used twice: 1"),
    "too few tensors": (WorkerRequest(calls=(TemplateCall(0, (), (8,)),)), "wrong call: mul.Tensor"),
    "too few ids": (WorkerRequest(calls=(TemplateCall(0, (1,), ()),)), "wrong call: mul.Tensor"),
    "unsupported constant": (
        WorkerRequest(templates=(OperationTemplate(1, "mul.Tensor", (TorchConstant("load"),)),)),
        (naming("malformed form", "torch.load")),
    ),
    "wrong shape": (
        WorkerRequest(values=(TensorValue(2, "F32", (1 << 61, 8), memoryview(b"")),)),
        "malformed tensor: 0 bytes do not match",
    ),
}


@pytest.mark.parametrize("what", INVALID_REQUESTS)
def test_store_rejects_invalid_request(what: str) -> None:
    request, reason = INVALID_REQUESTS[what]
    store = TensorStore("alice")
    store.handle_request(encode(WorkerRequest(values=(ONES,), templates=(DOUBLE,))))
    with pytest.raises(ProtocolError, match=reason):
        store.handle_request(encode(request))


def test_memory_limit_is_enforced_before_allocation() -> None:
    (alice,) = p2pfl.workers("alice", max_gb=1e-4)
    x = p2pfl.sendable(torch.ones(100)).send(alice)
    huge = x.repeat(1 << 40)
    with pytest.raises(TrainingError, match=naming("repeat", "alice", "4.4e+05 GB", "0.0001")):
        huge.sum().get()
    assert x.expand(1 << 40, 100).shape == (1 << 40, 100)  # a view allocates no memory
    assert x.sum().get().item() == 100
    with pytest.raises(TrainingError, match=naming("send", "alice", "GB")):
        p2pfl.sendable(torch.ones(30_000)).send(alice).get()


def test_uninitialized_memory_is_not_revealed() -> None:
    (alice,) = p2pfl.workers("alice")
    x = p2pfl.sendable(torch.ones(1000)).send(alice)
    assert torch.empty_like(x).get().count_nonzero() == 0
    assert x.new_empty(5000).get().count_nonzero() == 0


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_only_protocol_errors(message: bytes) -> None:
    with pytest.raises(ProtocolError):
        # MessagePack never uses this byte, so the message is invalid
        TensorStore("alice").handle_request(message + b"\xc1")


_PARTS = st.one_of(
    st.none(), st.booleans(), st.integers(-3, 1 << 40), st.floats(), st.just(TensorSlot()), st.just(NumberSlot()),
    st.just(TorchConstant("float64")), st.text(max_size=5), st.lists(st.integers(-2, 5), max_size=3).map(tuple),
)  # fmt: skip
_NAMES = st.sampled_from(["add.Tensor", "view", "mm", "cat", "sum.dim_IntList", "mul_.Tensor", "convolution", "exec"])


@pytest.mark.exhaustive
@settings(max_examples=150, deadline=None)
@given(st.data())
def test_arbitrary_requests_raise_only_protocol_errors(data: st.DataObject) -> None:
    store = TensorStore("alice", max_bytes=1 << 20)
    store.handle_request(encode(WorkerRequest(values=(ONES, encode_tensor(2, torch.arange(6).reshape(2, 3))))))
    for number in range(3):
        parts = data.draw(st.lists(_PARTS, max_size=4).map(tuple))
        template = OperationTemplate(number, data.draw(_NAMES), (TensorSlot(), *parts))
        ids = data.draw(st.lists(st.integers(1, 6), min_size=1, max_size=3).map(tuple))
        numbers = (0.5,) * sum(isinstance(part, NumberSlot) for part in parts)
        call = TemplateCall(number, ids, (10 + number,), numbers)
        try:
            store.handle_request(encode(WorkerRequest(templates=(template,), calls=(call,), asked=(1,))))
        except ProtocolError:
            continue
    assert store.used_bytes <= store.max_bytes


def training_losses(group: Sequence[RemoteWorker]) -> list[float]:
    """Return the losses of a few steps of the training loop that the examples use."""
    torch.manual_seed(0)
    model = p2pfl.sendable(nn.Sequential(nn.Conv2d(1, 4, 5), nn.ReLU(), nn.Flatten(), nn.Linear(64, 3)))
    optimizer = torch.optim.Adam(model.parameters())
    data = p2pfl.federate((torch.rand(24, 1, 8, 8), torch.arange(24) % 3), group)
    step_losses = []
    for x, y in p2pfl.FederatedDataLoader(data, batch_size=4):
        model = model.send(x.location)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        model = model.get()
        step_losses.append(loss.get().item())
    return step_losses


@pytest.mark.exhaustive
@pytest.mark.parametrize(("platform", "processes"), [("linux", 3), ("darwin", 2)])  # Linux adds a parent that forks
def test_worker_processes_match_in_process_workers_and_exit_on_close(
    platform: str, processes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "WorkerProcesses", partial(WorkerProcesses, platform=platform))
    existing = set(descendant_pids(os.getpid()))  # started by other tests in this process
    with p2pfl.workers("alice", "bob", processes=True) as (alice, bob):
        assert training_losses((alice, bob)) == training_losses(p2pfl.workers("alice", "bob"))
        x = p2pfl.sendable(torch.arange(6.0).reshape(2, 3)).send(alice)
        assert (x @ x.t()).get().tolist() == [[5.0, 14.0], [14.0, 50.0]]
        large = p2pfl.sendable(torch.ones(1 << 20)).send(bob)
        assert large.mul(3).get().sum() == 3 << 20
        pids = [child for child in descendant_pids(os.getpid()) if child not in existing]
        assert len(pids) == processes
    wait_until_exited(pids)
    with pytest.raises(LinkClosed, match=naming("alice", "lost the connection", "p2pfl.workers")):
        x.get()


@pytest.mark.exhaustive
def test_workers_exit_when_parent_is_killed() -> None:
    program = (  # does not import torch, so it starts faster
        "import sys\n"
        "from p2pfl.grid.remote.processes import WorkerProcesses\n"
        "children = WorkerProcesses(['alice', 'bob'], 1, 1000)\n"
        "print(len(children.connections), flush=True)\n"
        "sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline() == "2\n"
        deadline = time.monotonic() + 60
        while len(workers := descendant_pids(parent.pid)) < 3:
            assert time.monotonic() < deadline
            os.sched_yield()
        parent.kill()
    wait_until_exited(workers)


def descendant_pids(parent: int) -> list[int]:
    """Return the IDs of all descendants of a process."""
    descendants = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text(encoding="utf-8").rpartition(") ")[2].split()
        except OSError:
            continue
        if int(fields[1]) == parent:
            pid = int(stat.parent.name)
            descendants += [pid, *descendant_pids(pid)]
    return descendants


def wait_until_exited(pids: list[int]) -> None:
    deadline = time.monotonic() + 20
    while any(Path(f"/proc/{pid}").exists() for pid in pids):
        assert time.monotonic() < deadline
        os.sched_yield()


def test_message_reader_resumes_after_timeout_and_limits_length() -> None:
    receiver, sender = loopback_pair()
    with receiver, sender:
        reader = MessageReader(receiver)
        write_message(sender, b"first")
        sender.sendall((6).to_bytes(8, "little") + b"sec")
        assert reader.read_message(100) == b"first"
        receiver.settimeout(0.01)
        with pytest.raises(TimeoutError):
            reader.read_message(100)
        sender.sendall(b"ond")
        assert reader.read_message(100) == b"second"
        write_message(sender, b"x" * 101)
        with pytest.raises(ProtocolError, match="message too long"):
            reader.read_message(100)


@pytest.mark.slow
def test_latency_is_paid_once_for_many_operations() -> None:
    alice, bob = p2pfl.workers("alice", "bob", latency_s=0.1)
    start_time = time.monotonic()
    x = p2pfl.sendable(torch.ones(2)).send(alice)
    for _ in range(100):
        x = x + 1
    assert x.get().tolist() == [101.0, 101.0]
    assert 0.2 <= time.monotonic() - start_time < 5  # waiting for each operation would take 10 s
    assert bob.name == "bob"


def test_worker_names_must_be_present_and_unique() -> None:
    with pytest.raises(UsageError, match=naming("worker", "name", "unique")):
        p2pfl.workers("alice", "alice")
    with pytest.raises(UsageError, match=naming("worker", "name", "missing")):
        p2pfl.workers()
