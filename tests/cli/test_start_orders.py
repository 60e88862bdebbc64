"""Tests the files with which a user starts and ends a held run."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfl.errors import UsageError
from p2pfl.extensions.classroom.command import take_orders


@pytest.mark.slow
def test_early_order_is_repeated_and_one_from_an_earlier_run_is_dropped(tmp_path: Path) -> None:
    start, end = Mock(side_effect=[UsageError("not running yet"), RuntimeError("accepted")]), Mock()
    (tmp_path / "end").touch()
    orders = take_orders({"start": start, "end": end}, tmp_path, lambda text: (tmp_path / "start").touch())
    with pytest.raises(RuntimeError, match="accepted"):
        asyncio.run(asyncio.wait_for(orders, 5))
    end.assert_not_called()
