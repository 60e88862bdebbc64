"""Tests fits among peers of an in-memory network: the shared connections, the release log and a peer that leaves."""

import asyncio

import pandas as pd
import pytest

from p2pfl.errors import NetworkError, UsageError
from p2pfl.events import RoundFinished, Started
from p2pfl.fits.peers import secure_fit, secure_fit_async
from p2pfl.fits.requests.request import FitError
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from tests.support.fits import by_hospital, heart_table, run_fit
from tests.support.messages import mentions, naming

PARTS = dict(zip("abcd", by_hospital(heart_table()), strict=True))


def fit_together(formula, on_event=lambda name, event, tasks: None, parts=PARTS):
    """Run a linear regression at all peers, and return the result or the error of each."""

    async def run():
        memory, lan, tasks = MemoryNetwork(), MemoryLan(), {}
        for name, part in parts.items():
            fit = secure_fit_async(
                part,
                "linear",
                formula,
                min_peers=len(parts),
                name=name,
                transport=memory.create_transport(),
                discovery=lambda found, _: MemoryDiscovery(lan, "statistics", found),
                sinks=(lambda event, name=name: on_event(name, event, tasks),),
            )
            tasks[name] = asyncio.create_task(fit)
        return await asyncio.gather(*tasks.values(), return_exceptions=True)

    return asyncio.run(run())


@pytest.mark.exhaustive
def test_all_sums_are_rounds_of_one_run() -> None:
    events = []
    results = fit_together("age ~ sex", lambda name, event, _: events.append(type(event)) if name == "a" else None)
    expected = run_fit(heart_table(), "linear", "age ~ sex")
    for result in results:
        pd.testing.assert_frame_equal(result.table, expected.table, check_exact=True)
        assert result.owners == tuple("abcd")
    assert events.count(Started) == 1
    assert events.count(RoundFinished) <= expected.sums + 1


@pytest.mark.exhaustive
def test_refusal_by_one_peer_reaches_all() -> None:
    parts = PARTS | {"c": PARTS["c"].assign(age=-1.0)}
    for error in fit_together("top heart rate ~ log(age)", parts=parts):
        assert isinstance(error, FitError)
        assert mentions(error, "log(age)", "not positive")


@pytest.mark.exhaustive
@pytest.mark.parametrize("last_round", [2, 0, 4])
def test_fit_fails_for_all_peers_if_one_leaves(last_round: int) -> None:
    """The other three must not finish the fit, because their sums would differ from earlier ones by one peer."""

    def leave(name, event, tasks) -> None:
        if name == "c" and isinstance(event, RoundFinished) and event.round == last_round:
            tasks[name].cancel()

    *others, left, last = fit_together("age ~ sex", leave)
    assert isinstance(left, asyncio.CancelledError)
    for error in (*others, last):
        assert isinstance(error, NetworkError)
        assert mentions(error, "c left", "a, b, c, d")


@pytest.mark.parametrize(
    ("rows", "formula", "facts"),
    [(20, "age ~ sexx", ("'sexx'", "'sex'")), (9, "age ~ sex", ("9 rows", "10")), (20, "age ~ sex", ("3 peers",))],
)
def test_invalid_fit_is_rejected_before_contacting_peers(rows: int, formula: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        secure_fit(heart_table()[:rows], "linear", formula, min_peers=2)
