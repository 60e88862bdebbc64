"""Tests for the terminal table of a live run or demo."""

import io

import pytest
from rich.console import Console

from p2pfl.cli.output.live_table import LiveTable
from p2pfl.events import RoundFinished, ShareSent


@pytest.mark.parametrize(("sent", "expected"), [(0, "0.0"), (18_720, "0.019"), (46_100_000, "46.1")])
def test_small_traffic_is_not_rounded_to_zero(sent, expected):
    console = Console(file=io.StringIO(), width=120, height=20, force_terminal=True, color_system=None)
    with LiveTable(console, ["north"], 3) as live_table:
        live_table.handle_event("north", ShareSent(peer="n", round=0, other="south", bytes=sent))
    row = next(line for line in console.file.getvalue().splitlines() if "north" in line)
    assert row.split()[-2:] == [expected, "0.0"]


@pytest.mark.parametrize(("width", "is_shown"), [(120, True), (45, False)])
def test_distance_is_shown_only_if_its_column_fits(width, is_shown):
    console = Console(file=io.StringIO(), width=width, height=20, force_terminal=True, color_system=None)
    event = RoundFinished(peer="n", round=0, steps=1, neighbors=1, missing=0, neighbor_distance=0.5)
    with LiveTable(console, ["north"], 3) as live_table:
        live_table.handle_event("north", event)
    assert ("neighbor distance" in console.file.getvalue()) == is_shown
