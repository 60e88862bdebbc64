"""Tests that DP's check for layers that mix samples runs without TF32, and restores the user's settings."""

from contextlib import suppress
from operator import attrgetter

import pytest
import torch
from torch import nn

from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.privacy.differential import PrivacySettings
from tests.support import programs
from tests.support.emulated_gpu import on_gpu

OPERATIONS = ("cuda.matmul", "cudnn.conv", "cudnn.rnn", "mkldnn.matmul")
FLAGS = ("cuda.matmul.allow_tf32", "cudnn.allow_tf32", *(f"{name}.fp32_precision" for name in OPERATIONS))


def readable_settings() -> dict[str, object]:
    settings = {}
    for name in FLAGS:
        with suppress(RuntimeError):  # the older and the newer settings disagree
            settings[name] = attrgetter(name)(torch.backends)
    with suppress(RuntimeError):
        settings["matmul precision"] = torch.get_float32_matmul_precision()
    return settings


class RoundsBatches(nn.Linear):
    """Rounds differently for a batch than for one sample while reduced precision is on, as a GPU's kernels do."""

    bare_parameters = True

    def __init__(self) -> None:
        super().__init__(4, 2)
        self.readable = set(readable_settings())

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        settings = readable_settings()
        assert self.readable <= settings.keys()
        is_rounded = len(inputs) > 1 and {True, "tf32", "bf16"} & set(settings.values())
        return super().forward(inputs) * (1.005 if is_rounded else 1)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "statement",
    [
        "pass",
        "torch.backends.cuda.matmul.allow_tf32 = True",
        "torch.backends.cudnn.allow_tf32 = False",
        "torch.set_float32_matmul_precision('medium')",
        "torch.backends.cudnn.conv.fp32_precision = 'ieee'",
        "torch.backends.cuda.matmul.fp32_precision = 'tf32'",
        "torch.backends.fp32_precision = 'tf32'",
    ],
)
@on_gpu
def test_tf32_is_not_mistaken_for_mixing(statement: str) -> None:
    exec(statement)
    before = readable_settings()
    data = torch.eye(4), torch.arange(4) % 2
    TorchLearner(
        RoundsBatches(),
        data,
        privacy=PrivacySettings(epsilon=0.0, delta=1e-5, clip=1.0, noise=0.0, unit="sample"),
        device="gpu",
    )
    assert readable_settings() == before


@pytest.mark.slow
def test_user_can_still_turn_off_tf32_for_all_operations() -> None:
    program = """
import torch
from p2pfl.learning.precision import full_float32_precision

def convolution_precisions():
    with torch.backends.flags(fp32_precision="ieee"):
        inherited = torch.backends.cudnn.conv.fp32_precision
    return inherited, torch.backends.cudnn.conv.fp32_precision

before = convolution_precisions()
with full_float32_precision():
    pass
assert convolution_precisions() == before, convolution_precisions()
"""
    process = programs.python("-c", program, within_s=60)  # in this process, another test may have changed the settings
    assert process.returncode == 0, process.stderr
