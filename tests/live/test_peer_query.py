"""Tests the error of a peer whose query differs from that of the others."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from p2pfl.errors import RecipeError
from p2pfl.live.statistics.peer_query import _retry_while_busy
from p2pfl.protocol.recipe_agreement import SettingConflict
from tests.support.messages import naming


def test_conflict_names_both_queries_and_no_training_setting() -> None:
    conflict = SettingConflict("model", "age", "ann", "model", "weight")
    run_sum = AsyncMock(
        side_effect=RecipeError(str(conflict), "others differ", query_detail=conflict.describe_for_query())
    )
    with pytest.raises(RecipeError, match=naming("ann", "age", "weight", "same query")) as raised:
        asyncio.run(_retry_while_busy(run_sum, "home", None))
    assert "model" not in str(raised.value)
    assert "--run" not in str(raised.value)
