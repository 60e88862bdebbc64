"""Tests that a ban or a withdrawal reaches the child processes of data owners, which have their own connections."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

import p2pfl
from p2pfl.grid.client import Network
from p2pfl.grid.messages.questions import TakePartInStudy
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.training.run_records import find_run, refresh_run
from tests.support.bans import store_ban
from tests.support.live import LOOPBACK, TIMEOUT_S, Live, LiveProcess

_POLICY = """
recipes = ["train", "fits"]
who = ["members"]
noise = false
min_samples = 30
rounds = 5000
releases = 5000
"""
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.computes,
    pytest.mark.filterwarnings("ignore::p2pfl.errors.ProposalWarning"),  # about the clipping norm of these proposals
]


class Grid:
    """Three owners with their own home folders, and a scientist in the test's process."""

    def __init__(self, stack: ExitStack, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        (folder / "policy.toml").write_text(_POLICY)
        (folder / "rows.csv").write_text("age,ill\n" + "".join(f"{20 + row},{row % 2}\n" for row in range(60)))
        self.scientist = stack.enter_context(Live(folder / "scientist"))
        self.machines = {
            name: stack.enter_context(Live(folder / name, self.scientist)) for name in ("ann", "ben", "eve")
        }
        self.nodes: dict[str, LiveProcess] = {}
        for name, live in self.machines.items():
            flags = ("--target", "ill", "--policy", str(folder / "policy.toml"))
            assert (
                live.command(name, "dataset", "add", "patients", str(folder / "rows.csv"), *flags).wait_for_exit() == 0
            )
            flags = ("--network", live.network, "--interface", LOOPBACK)
            self.nodes[name] = live.command(name, "serve", "--name", name, *flags)
        monkeypatch.setenv("P2PFL_HOME", str(self.scientist.home))
        self.network: Network = stack.enter_context(p2pfl.connect(live.network, name="sofia", interface=LOOPBACK))
        node = self.network.node
        assert self.network.run_coroutine(lambda: node.wait_until(lambda: len(node.table.datasets) == 3, TIMEOUT_S))
        self.ids = {member.name: member.peer for member in node.peers} | {"sofia": node.id}

    def ban_at_ann(self, name: str) -> None:
        with self._monkeypatch.context() as patch:
            patch.setenv("P2PFL_HOME", str(self.machines["ann"].home))
            store_ban(self.scientist.network, self.ids[name])

    def wait_for(self, text: str, *names: str) -> None:
        for name in names:
            self.machines[name].wait_until(text, partial(self.nodes[name].output_contains, text))


@pytest.fixture
def grid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Grid]:
    with ExitStack() as stack:
        yield Grid(stack, tmp_path, monkeypatch)


@pytest.mark.waits(20)
def test_training_continues_without_a_banned_owner_and_ends_without_its_proposer(grid: Grid) -> None:
    run = grid.network.propose(
        "logistic", data="#patients", rounds=5000, batch_size=16, topology="complete", ranges={"age": (0, 100)}
    )
    for name, live in grid.machines.items():
        assert live.command(name, "requests", "approve", run.id).wait_for_exit() == 0
    grid.wait_for("round 10 of", "ann", "ben")
    grid.wait_for("test accuracy", "eve")

    def rounds_without_eve() -> int:
        run.refresh()
        partners = run.averaged_with["ben"]
        return partners["ann"] - partners.get("eve", 0)

    before = rounds_without_eve()  # eve may have joined late
    grid.ban_at_ann("eve")
    grid.scientist.wait_until("ben averages only with ann", lambda: rounds_without_eve() > before + 10)
    grid.ban_at_ann("sofia")
    grid.wait_for("the proposer is banned", "ann", "ben")


@pytest.mark.waits(20)
def test_withdrawing_the_dataset_ends_an_owners_training_and_its_wait_for_others(grid: Grid) -> None:
    options = {"data": "#patients", "rounds": 2500, "batch_size": 16, "ranges": {"age": (0, 100)}}
    running, waiting = (grid.network.propose("logistic", name=name, **options) for name in ("running", "waiting"))
    for name, run in (("ann", running), ("ben", running), ("eve", running), ("ann", waiting)):
        assert grid.machines[name].command(name, "requests", "approve", run.id).wait_for_exit() == 0
    grid.wait_for("test accuracy", "ann")
    grid.wait_for(f"request {waiting.id[:8]}: training starts once", "ann")
    assert grid.machines["ann"].command("ann", "dataset", "remove", "patients").wait_for_exit() == 0
    for run in (running, waiting):
        grid.wait_for(f"request {run.id[:8]} has ended", "ann")
        record = grid.network.run_coroutine(partial(refresh_run, grid.network.node, find_run(run.id)))
        (status,) = (answer.standing for answer in record.answers if answer.name == "ann")
        assert (status.state, status.why) == ("failed", "the owner has removed the dataset")


@pytest.mark.waits(10)
def test_fit_that_waits_for_an_owner_ends_when_that_owner_is_banned(
    grid: Grid, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = GridNode.ask

    async def ban_eve_instead_of_asking(node, peer, request, **options):
        if isinstance(request, TakePartInStudy) and peer == grid.ids["eve"]:
            grid.ban_at_ann("eve")
            await asyncio.to_thread(grid.wait_for, "eve is banned", "ann", "ben")
        return await ask(node, peer, request, **options)

    monkeypatch.setattr(GridNode, "ask", ban_eve_instead_of_asking)
    with pytest.raises(p2pfl.P2pflError, match="only 2 of the required 3"):
        grid.network.search("#patients").fit("linear", "age ~ ill")
