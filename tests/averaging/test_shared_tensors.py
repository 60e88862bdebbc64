"""Tests for selecting the shared tensors of a model and locating them in its flat vector."""

import pytest
import torch

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.errors import RecipeError
from p2pfl.vectors.layout import ModelLayout
from tests.support.messages import mentions

LAYOUT = ModelLayout((("body.a", (2,)), ("body.b", ()), ("head", (3,)), ("norm.mean", (1,))), buffers=1)
MODEL = torch.arange(7.0)


@pytest.mark.parametrize(
    ("pattern", "buffers", "shared"),
    [
        ("", "mix", [0, 1, 2, 3, 4, 5, 6]),
        ("", "local", [0, 1, 2, 3, 4, 5]),
        ("body.*", "mix", [0, 1, 2]),
        ("body.?, norm.*", "mix", [0, 1, 2, 6]),
        ("body.?,norm.*", "local", [0, 1, 2]),
        ("*a*", "mix", [0, 1, 3, 4, 5, 6]),
        ("head", "refuse", [3, 4, 5]),
    ],
)
def test_patterns_select_tensors_by_name(pattern: str, buffers: str, shared: list[int]) -> None:
    # the test parameter is a plain str
    selection = select_shared_tensors(LAYOUT, pattern, buffers)  # type: ignore[arg-type]
    assert selection.extract(MODEL).tolist() == shared
    assert selection.mask.nonzero().flatten().tolist() == shared
    assert selection.layout.size == len(shared)
    assert selection.is_full_model == (len(shared) == 7)


def test_contiguous_selection_is_extracted_without_copy() -> None:
    body = select_shared_tensors(LAYOUT, "body.*").extract(MODEL)
    assert body.data_ptr() == MODEL.data_ptr()
    full = select_shared_tensors(LAYOUT, "*")
    assert full.extract(MODEL) is MODEL
    assert full.layout is LAYOUT


def test_shared_and_private_values_are_copied_into_model_or_batch() -> None:
    selection = select_shared_tensors(LAYOUT, "body.b,norm.*")
    for models in (torch.zeros(7), torch.zeros(2, 7)):
        selection.copy_into(torch.tensor([8.0, 9.0]).expand(*models.shape[:-1], 2), models)
        assert models.view(-1, 7).tolist() == [[0, 0, 8, 0, 0, 0, 9]] * (models.numel() // 7)
        selection.copy_private(MODEL.expand(models.shape), models)
        assert models.view(-1, 7).tolist() == [[0, 1, 8, 3, 4, 5, 9]] * (models.numel() // 7)


@pytest.mark.parametrize(
    ("pattern", "buffers", "facts"),
    [
        ("bodi.*", "mix", ("share", "'bodi.*'", "body.a, body.b, head, norm.mean")),
        ("head,tail", "mix", ("no tensor", "'tail'")),
        ("head,", "mix", ("no tensor", "''")),
        ("norm.*", "local", ("'norm.*'", "buffers", "local")),
    ],
)
def test_pattern_without_shareable_match_is_rejected(pattern: str, buffers: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError) as raised:
        select_shared_tensors(LAYOUT, pattern, buffers)  # type: ignore[arg-type]  # the test parameter is a plain str
    assert mentions(raised.value, *facts)


def test_error_truncates_long_list_of_tensor_names() -> None:
    layout = ModelLayout(tuple((f"layer{number}", (1,)) for number in range(40)))
    with pytest.raises(RecipeError, match="layer10, layer11 and 28 more"):
        select_shared_tensors(layout, "body")


def test_step_correction_is_expanded_to_full_model() -> None:
    selection = select_shared_tensors(LAYOUT, "body.b,norm.*")
    expanded = selection.expand_correction(StepCorrection(keep=0.5, momentum=0.9, velocity=torch.tensor([[1.0, 2.0]])))
    assert expanded is not None
    assert expanded.pull is not None
    assert expanded.velocity is not None
    assert expanded.only is not None
    assert expanded.pull.tolist() == [[0.0] * 7]
    assert expanded.velocity.tolist() == [[0, 0, 1, 0, 0, 0, 2]]
    assert expanded.only.tolist() == [False, False, True, False, False, False, True]
    assert (expanded.keep, expanded.momentum) == (0.5, 0.9)
