"""Tests for the progress display: a live chart in notebooks, and optional lines of text elsewhere."""

import asyncio
import base64
import re
import signal
import sys
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest
import torch

import p2pfl
from p2pfl.events import Finished, Listening, PeerGone, PeerJoined, RoundFinished, Started
from p2pfl.live.local_progress import LocalProgress, PeerProgressSink
from p2pfl.telemetry.line_chart import line_chart
from p2pfl.telemetry.progress import ProgressDisplay
from tests.support.messages import mentions

SAMPLES = (torch.eye(4, 2), torch.tensor([0, 1, 0, 1]))


@pytest.fixture
def cell(monkeypatch: pytest.MonkeyPatch) -> list[dict]:
    """Fake a notebook, and return a list that records each call to IPython's display publisher."""
    outputs = []

    def publish(data, *, transient, update):
        outputs.append({**data, **transient, "update": update})

    shell = SimpleNamespace(kernel=object(), display_pub=SimpleNamespace(publish=publish))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell, version_info=(9, 0)))
    return outputs


def network(**options: object) -> p2pfl.LocalNetwork:
    local = p2pfl.LocalNetwork(steps=1, **options)
    inputs, targets = SAMPLES
    for shift, name in enumerate(("ann", "<b>ob")):  # identical data would cause a warning
        local.add(name, torch.nn.Linear(2, 2), (inputs.roll(shift, 0), targets), SAMPLES, device="cpu")
    return local


@pytest.mark.slow
def test_chart_has_one_curve_per_peer_and_updates_in_place(cell: list[dict]) -> None:
    network().run(rounds=3)
    assert [output["update"] for output in cell] == [False] + [True] * (len(cell) - 1)
    assert len({output["display_id"] for output in cell}) == 1
    assert re.fullmatch(r"round 3 of 3, \d+ s: done; accuracy: ann [\d.]+ %, <b>ob [\d.]+ %", cell[-1]["text/plain"])
    assert "<b>" not in cell[-1]["text/html"]
    assert "&lt;b&gt;ob" in cell[-1]["text/html"]


@pytest.mark.slow
def test_interrupted_run_keeps_chart_and_shows_outcome(cell: list[dict]) -> None:
    interrupts = []

    def interrupt(event: object) -> None:
        if isinstance(event, RoundFinished) and event.round == 1 and not interrupts:
            interrupts.append(event)
            signal.raise_signal(signal.SIGINT)

    async def kernel() -> None:  # a notebook kernel runs cells inside its event loop
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with pytest.raises(KeyboardInterrupt):
            network(sinks=(interrupt,)).run(rounds=100_000)

    asyncio.run(kernel())
    assert re.match(r"round \d+ of 100000, \d+ s: interrupted; accuracy: ann", cell[-1]["text/plain"])


@pytest.mark.slow
def test_simulation_shows_mean_worst_and_baseline_curves(cell: list[dict]) -> None:
    run = p2pfl.simulate(data="digits", model="logistic", peers=3, rounds=2, steps=1, references=["alone"])
    mean, worst, alone = run.summary["accuracy"]["mean"], run.summary["accuracy"]["worst"], run.summary["alone"]["mean"]
    expected = f"mean of 3 peers {mean:.1%}, worst peer {worst:.1%}, each peer alone {alone:.1%}".replace("%", " %")
    assert cell[-1]["text/plain"].endswith(f": done; accuracy: {expected}")


@pytest.mark.slow
def test_progress_false_displays_nothing(
    cell: list[dict], capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    network(progress=False).run(rounds=1)
    p2pfl.simulate(data="digits", model="logistic", peers=2, rounds=1, steps=1, progress=False)
    assert cell == []
    assert caplog.messages == []  # outside pytest, these go to stderr
    assert capfd.readouterr() == ("", "")


@pytest.mark.exhaustive
def test_progress_outside_notebook_is_printed_only_on_request(capfd: pytest.CaptureFixture[str]) -> None:
    network().run(rounds=1)
    assert capfd.readouterr() == ("", "")
    network(progress=True).run(rounds=1)
    out, err = capfd.readouterr()
    assert out == ""
    assert re.search(r"^round 1 of 1, \d+ s: done; accuracy: ann .*, <b>ob .* %$", err, re.MULTILINE)


@pytest.mark.exhaustive
def test_large_network_shows_mean_and_worst_curves(cell: list[dict]) -> None:
    local = p2pfl.LocalNetwork(steps=1, topology="complete")
    for number in range(9):
        local.add(f"peer {number}", torch.nn.Linear(2, 2), SAMPLES, SAMPLES, device="cpu")
    local.run(rounds=1)
    assert re.search(r"accuracy: mean of 9 peers [\d.]+ %, worst peer [\d.]+ %$", cell[-1]["text/plain"])


def test_skipping_or_stopped_peer_does_not_stall_chart() -> None:
    outputs = []
    progress = ProgressDisplay(lambda html, text: outputs.append(text), 3, interval_s=0)
    names = [f"peer {number}" for number in range(9)]
    local_progress = LocalProgress(progress, names)
    for round in range(3):
        for name in names:
            if name == "peer 4" and round == 2:
                local_progress.observe(name, Finished(peer="e", round=2, reason="stopped"))
            elif name != "peer 4" or round == 0:
                accuracy = 0.25 * (round + 1)
                event = RoundFinished(peer="a", round=round, steps=1, neighbors=1, missing=0, test_accuracy=accuracy)
                local_progress.observe(name, event)
    assert re.fullmatch(r"round 3 of 3, \d+ s; accuracy: mean of 9 peers 75.0 %, worst peer 75.0 %", outputs[-1])


def test_peer_display_shows_discovery_then_curve_and_failures(cell: list[dict]) -> None:
    sink = PeerProgressSink(None, "ann", "home")
    sink(Listening(peer="a", name="ann", seat="0", addresses=()))
    sink(PeerJoined(peer="a", other="b", name="bob", seat="1"))
    sink(PeerJoined(peer="a", other="c", name="<i>cem", seat="2"))
    sink(Started(peer="a", settings={"rounds": 2}, round=0, members=("ann", "bob")))
    for round in range(2):
        sink(RoundFinished(peer="a", round=round, steps=1, neighbors=1, missing=0, test_accuracy=0.5))
    sink(PeerGone(peer="a", other="b", name="bob", reason="dead"))
    sink(Finished(peer="a", round=2, reason="rounds"))
    texts = [re.sub(r", \d+ s", "", output["text/plain"]) for output in cell]
    assert mentions(texts[0], "ann", "waiting", "'home'")
    assert mentions(texts[1], "ann", "found bob")
    assert "cem" not in texts[1]
    assert mentions(texts[2], "ann", "found bob, <i>cem")
    assert mentions(texts[-1], "round 2 of 2", "done", "ann 50.0 %", "bob stopped")
    assert "<i>" not in "".join(output["text/html"] for output in cell)


@pytest.mark.exhaustive
def test_each_peer_run_creates_new_notebook_display(cell: list[dict]) -> None:
    peer = p2pfl.Peer("ann", torch.nn.Linear(2, 2), SAMPLES, SAMPLES, insecure=True, min_peers=1, steps=1)
    assert cell == []
    for _ in range(2):
        peer.run_sync(rounds=1)
    assert len({output["display_id"] for output in cell}) == 2
    assert re.match(r"round 1 of 1, \d+ s: done; accuracy: ann ", cell[-1]["text/plain"])


def test_finite_losses_are_plotted_if_accuracy_is_missing() -> None:
    outputs = []
    with ProgressDisplay(lambda html, text: outputs.append(text), 3, interval_s=0) as progress:
        progress.add("ann", 1, None, 0.5)
        progress.add("ann", 2, None, float("nan"))
    assert outputs[-1].endswith("s: stopped; loss: ann 0.5")


def test_chart_is_an_svg_image_whose_legend_is_text() -> None:
    curves = {"<b>$x^$ 李": [(1, 0.5), (2, 0.9)], "bob": [(1, 0.6)]}
    html = line_chart(curves, rounds=4, percent=True, description='round 2, "ann" first')
    assert 'alt="round 2, &quot;ann&quot; first"' in html
    assert "&lt;b&gt;$x^$ 李" in html
    svg = base64.b64decode(re.search(r'base64,([^"]+)', html)[1])
    assert ElementTree.fromstring(svg).tag.endswith("svg")
    assert b"90.0 %" in svg


def test_eight_curves_have_distinct_styles() -> None:
    html = line_chart({f"peer {number}": [(1, 0.5)] for number in range(8)}, rounds=2, percent=True, description="")
    styles = re.findall(r'color:(#\w+)">(.)<', html)
    assert len(set(styles)) == len(styles) == 8


def test_chart_of_a_long_run_stays_small() -> None:
    curve = list(enumerate(torch.rand(100_000, generator=torch.Generator().manual_seed(0)).tolist(), start=1))
    assert len(line_chart({"ann": curve}, rounds=0, percent=False, description="")) < 50_000
