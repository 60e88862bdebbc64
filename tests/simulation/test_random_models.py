"""Tests that every fast path trains seeded random models as a plain PyTorch loop does."""

import pytest

from tests.support.random_models import TOLERANCE, differences


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.computes
@pytest.mark.parametrize("seed", range(12))
def test_fast_paths_match_plain_loop(seed: int) -> None:
    for path, difference in differences(seed).items():
        assert difference <= TOLERANCE, path
