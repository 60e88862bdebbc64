"""Tests vectors that read a module's tensors in place."""

import pytest
import torch

from p2pfl.errors import ModelError
from p2pfl.vectors import borrowed
from p2pfl.vectors.borrowed import BorrowedVector, Loan, can_borrow

VALUES = torch.arange(12.0)


@pytest.fixture
def tensors(monkeypatch):
    monkeypatch.setattr(borrowed, "_MAX_COPIED_ELEMENTS", 3)
    transposed = torch.tensor([[6.0, 9], [7, 10], [8, 11]]).T
    return [torch.arange(3.0), torch.empty(0), torch.tensor(3.0), torch.tensor([4, 5]).bfloat16(), transposed]


def overwrite(tensors):
    for tensor in tensors:
        tensor.fill_(-1)


def test_every_slice_keeps_its_values_when_the_module_changes(tensors):
    vector = BorrowedVector.from_loan(Loan(tensors, torch.float32))
    spans = [slice(start, stop) for start in range(13) for stop in range(14)]
    parts = [vector[span] for span in spans]
    for _ in range(3):
        for span, part in zip(spans, parts, strict=True):
            assert part.shape == VALUES[span].shape
            assert torch.equal(part, VALUES[span])
            assert torch.equal(part[1:-1], VALUES[span][1:-1])
        assert vector.loan.select(torch.tensor([0, 3, 3, 5, 11])).tolist() == [0, 3, 3, 5, 11]
        vector.loan.end()
        overwrite(tensors)


def test_operations_receive_the_values(tensors):
    vector = BorrowedVector.from_loan(Loan(tensors, torch.float32))
    assert vector.numpy().tolist() == vector.data.tolist() == VALUES.tolist()
    assert torch.equal(torch.cat([vector, vector[::2]]), torch.cat([VALUES, VALUES[::2]]))
    assert torch.equal(torch.add(VALUES, other=vector), 2 * VALUES)


def test_read_that_overlaps_the_end_returns_the_original_values(tensors, monkeypatch):
    loan = Loan(tensors, torch.float32)

    def end_first(out, start):
        monkeypatch.undo()
        loan.end()
        overwrite(tensors)
        return loan._copy_into(out, start)

    monkeypatch.setattr(loan, "_copy_into", end_first)
    assert torch.equal(loan.read(range(12)), VALUES)


def test_interrupted_end_makes_the_values_unavailable(tensors, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    loan = Loan(tensors, torch.float32)
    monkeypatch.setattr(loan, "_copy_into", interrupt)
    with pytest.raises(KeyboardInterrupt):
        loan.end()
    monkeypatch.undo()
    loan.end()
    with pytest.raises(ModelError):
        loan.read(range(2))


def test_only_private_main_memory_is_borrowed():
    assert can_borrow(torch.nn.Parameter(torch.ones(1)))
    assert not can_borrow(torch.ones(1, device="meta"))
    assert not can_borrow(torch.ones(1).share_memory_())


def test_tensor_that_cannot_be_flattened_without_a_copy_is_not_borrowed():
    assert not can_borrow(torch.ones(2, 2, 2, 2).to(memory_format=torch.channels_last))


def test_owner_can_free_its_tensors_after_the_loan():
    tensor = VALUES.clone()
    loan = Loan([tensor], torch.float32)
    loan.end()
    tensor.untyped_storage().resize_(0)  # as libraries for offloading do
    assert torch.equal(loan.read(range(12)), VALUES)
    assert loan.select(torch.tensor([1, 11])).tolist() == [1, 11]
