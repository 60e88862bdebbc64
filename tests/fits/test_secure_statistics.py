"""Tests for secure statistics within one process: results, consecutive queries and rejected queries."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import numpy as np
import pytest

from p2pfl.errors import NetworkError, RecipeError, UsageError
from p2pfl.fits.queries.secure_statistics import Statistics, secure_statistics, secure_statistics_async
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from p2pfl.privacy.aggregation.differencing import are_safe_to_compare
from tests.support.messages import mentions, naming

ROWS = {"a": [18, 30, 41] * 4, "b": [55, 60.5] * 6, "c": [70] * 10}
POOLED = np.concatenate(list(ROWS.values()))


@pytest.fixture
def query() -> Callable[..., Coroutine[Any, Any, dict[str, Statistics]]]:
    """Return a function that runs a query as one peer of an in-memory network."""
    memory, lan = MemoryNetwork(), MemoryLan()

    def ask(name: str, **options: Any) -> Coroutine[Any, Any, dict[str, Statistics]]:
        arguments = {"columns": {"age": ROWS.get(name, ROWS["a"])}, "min_peers": 3, "wait_s": 30.0, **options}
        return secure_statistics_async(
            name=name,
            transport=memory.create_transport(),
            discovery=lambda found, _: MemoryDiscovery(lan, "statistics", found),
            **arguments,
        )

    return ask


@pytest.mark.slow
def test_three_peers_get_statistics_of_pooled_rows(query: Callable[..., Any]) -> None:
    async def query_all() -> list[dict[str, Statistics]]:
        return await asyncio.gather(*(query(name, bins=(0, 100, 4)) for name in "abc"))

    answers = asyncio.run(query_all())
    assert answers[0] == answers[1] == answers[2]
    statistics = answers[0]["age"]
    assert (statistics.count, statistics.sum, statistics.mean) == (len(POOLED), POOLED.sum(), POOLED.mean())
    assert statistics.variance == pytest.approx(POOLED.var(), rel=1e-14)
    assert statistics.std == pytest.approx(POOLED.std(), rel=1e-14)
    assert statistics.edges == (0, 50, 75, 100)  # only 4 rows are below 25
    assert statistics.histogram == tuple(np.histogram(POOLED, statistics.edges)[0])
    assert statistics.members == ("a", "b", "c")


@pytest.mark.slow
def test_two_histograms_do_not_single_out_a_row() -> None:
    ages = {"a": range(20, 50), "b": range(50, 80), "c": range(80, 110)}  # one row for each age

    def ask_all(bins: tuple[int, int, int]) -> Statistics:
        memory, lan = MemoryNetwork(), MemoryLan()
        options = {"min_peers": 3, "wait_s": 30.0, "discovery": lambda found, _: MemoryDiscovery(lan, "s", found)}

        async def ask() -> list[dict[str, Statistics]]:
            queries = (
                secure_statistics_async(
                    {"age": rows}, name=name, bins=bins, transport=memory.create_transport(), **options
                )
                for name, rows in ages.items()
            )
            return await asyncio.gather(*queries)

        return asyncio.run(ask())[0]["age"]

    assert ask_all((21, 109, 2)).histogram == (45, 45)  # with the rows outside the range
    assert ask_all((22, 110, 2)).histogram == (90,)  # the edges 65 and 66 differ in one row


@pytest.mark.exhaustive
def test_consecutive_queries_each_include_all_peers(query: Callable[..., Any]) -> None:
    async def query_twice(name: str) -> list[int]:
        return [
            (await query(name, columns={column: range(rows)}))[column].count for column, rows in (("x", 10), ("y", 20))
        ]

    async def query_all() -> list[list[int]]:
        return await asyncio.gather(*(query_twice(name) for name in "abc"))

    assert asyncio.run(query_all()) == [[30, 60]] * 3


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("other", "facts"),
    [
        ({"columns": {"height": range(10)}}, ('"age"', '"height"')),
        ({"bins": (0, 9, 3)}, ('"age"', "bins 0:9:3")),
        ({"min_peers": 4}, ("min_peers=3", "min_peers=4")),
    ],
)
def test_peer_with_different_query_is_rejected_and_others_continue(
    query: Callable[..., Any], other: dict[str, Any], facts: tuple[str, ...]
) -> None:
    async def query_all() -> str:
        async with asyncio.TaskGroup() as group:
            first = group.create_task(query("a"))
            with pytest.raises(RecipeError) as rejection:
                await query("x", **other)
            others = [group.create_task(query(name)) for name in "bc"]
        assert first.result() == others[0].result()
        return str(rejection.value)

    message = asyncio.run(query_all())
    assert mentions(message, "a asked", *facts)
    assert "--run" not in message


@pytest.mark.slow
def test_canceled_peer_leaves_and_others_wait_for_replacement(query: Callable[..., Any]) -> None:
    async def query_all() -> tuple[str, ...]:
        joined = asyncio.Event()
        leaving = asyncio.create_task(
            query("x", sinks=(lambda event: joined.set() if type(event).__name__ == "PeerJoined" else None,))
        )
        async with asyncio.TaskGroup() as group:
            first = group.create_task(query("a"))
            await joined.wait()
            leaving.cancel()
            with pytest.raises(asyncio.CancelledError):
                await leaving
            group.create_task(query("b"))
            group.create_task(query("c"))
        return first.result()["age"].members

    assert asyncio.run(query_all()) == ("a", "b", "c")


@pytest.mark.slow
def test_query_fails_for_all_peers_if_one_leaves_after_start(query: Callable[..., Any]) -> None:
    async def query_all() -> list[Any]:
        def leave(event: object) -> None:
            if type(event).__name__ == "Started":
                leaving.cancel()

        leaving = asyncio.create_task(query("c", sinks=(leave,)))
        return await asyncio.gather(query("a"), query("b"), leaving, return_exceptions=True)

    *others, left = asyncio.run(query_all())
    assert isinstance(left, asyncio.CancelledError)
    for error in others:
        assert isinstance(error, NetworkError)
        assert mentions(error, "c", "lost", "cannot be computed")


@pytest.mark.exhaustive
def test_repeated_query_requires_same_peers(query: Callable[..., Any]) -> None:
    """Otherwise, a peer that withheld its contribution but received the others' could infer a newcomer's data."""

    async def query_all(names: str, leaving: str = "", **options: Any) -> dict[str, Any]:
        def leave(event: object) -> None:
            if type(event).__name__ == "Started":
                tasks[leaving].cancel()

        tasks = {
            name: asyncio.create_task(
                query(name, min_peers=len(names), sinks=(leave,) if name == leaving else (), **options)
            )
            for name in names
        }
        return dict(zip(names, await asyncio.gather(*tasks.values(), return_exceptions=True), strict=True))

    retry_hint = ("a, b, c, e", "--min-peers 4")
    first = asyncio.run(query_all("abce", leaving="e"))
    assert all(isinstance(first[name], NetworkError) and mentions(first[name], *retry_hint) for name in "abc")
    second = asyncio.run(query_all("abcde"))
    assert all(isinstance(error, UsageError) for error in second.values())
    assert all(mentions(error, "data of d", "a, b, c, e", "min_peers=4") for error in second.values())
    third = asyncio.run(query_all("abce"))
    assert [answer["age"].members for answer in third.values()] == [("a", "b", "c", "e")] * 4
    other = asyncio.run(query_all("abcde", columns={"height": range(10)}))
    assert [answer["height"].count for answer in other.values()] == [50] * 5


@pytest.mark.parametrize(
    ("first", "second", "allowed"),
    [
        ("abc", "abc", True),
        ("abce", "abc", False),
        ("abce", "abcde", False),
        ("abce", "abcdf", False),  # e may have rejoined as f
        ("abce", "abcdef", False),  # d can subtract its own contribution to get f's
        ("abce", "abcdefg", True),
        ("abce", "abcdfg", True),
        ("abcd", "abef", True),
        ("abc", "def", True),
    ],
)
def test_totals_are_safe_to_compare_if_differing_peers_hide_each_other(first: str, second: str, allowed: bool) -> None:
    assert are_safe_to_compare(set(first), set(second)) == are_safe_to_compare(set(second), set(first)) == allowed


@pytest.mark.exhaustive
def test_query_times_out_with_only_two_peers(query: Callable[..., Any]) -> None:
    async def query_both() -> None:
        answers = await asyncio.gather(query("a", wait_s=5.0), query("b", wait_s=5.0), return_exceptions=True)
        messages = [str(answer) for answer in answers if isinstance(answer, NetworkError)]
        assert [mentions(text, "only 1", "found") for text in messages] == [True, True]

    asyncio.run(query_both())


@pytest.mark.parametrize(
    ("columns", "options", "facts"),
    [
        ({"age": ROWS["a"]}, {"min_peers": 2}, ("two", "at least 3")),
        ({"age": [1, 2, 3]}, {}, ("'age'", "3 rows", "at least 10")),
        ({"age": ["a"] * 10}, {}, ("'age'", "numbers", "'a'")),
        ({"age": [[1, 2]] * 10}, {}, ("'age'", "not a list")),
        ({"id": [2**60] * 9 + [1 - 2**60]}, {}, ("'id'", 1 - 2**60, "float64")),
        ({"age": ROWS["a"]}, {"bins": {"height": (0, 1, 2)}}, ("bins", "'height'")),
        ({"age": ROWS["a"]}, {"bins": (0, 1, 201)}, ("200 bins", "201")),
        ({"age": ROWS["a"]}, {"bins": (0, 1)}, ("bins (0, 1)", "form")),
        ({}, {}, ("no columns",)),
        ({f"{index:0500}": ROWS["a"] for index in range(40)}, {}, ("40 columns", "too many")),
        ({"age": ROWS["a"]}, {"network": "nowhere"}, ("no key", "'nowhere'")),
    ],
)
def test_invalid_query_is_rejected_before_contacting_peers(
    columns: dict[str, Any], options: dict[str, Any], facts: tuple[str, ...]
) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        secure_statistics(columns, **{"min_peers": 3, **options})
