"""Tests the exchange by slices between live peers, and compares it with simulations and predictions."""

import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.averaging.method import make_method
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.events import ShareReceived
from p2pfl.graphs import slicing
from p2pfl.live.driver.control_links import TrafficCounters
from p2pfl.live.driver.model_transfer import ModelTransfer
from p2pfl.live.driver.slice_buffers import SliceBuffers
from p2pfl.network.buffers import BufferPool
from p2pfl.protocol.messages import SliceHeader
from p2pfl.protocol.participant import Serve
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from p2pfl.vectors.layout import ModelLayout
from tests.support.event_runs import problem, run, run_live
from tests.support.loops import Loops, results, start


@pytest.fixture(autouse=True)
def slice_small_models(monkeypatch):
    monkeypatch.setattr(slicing, "MIN_SLICED_BYTES", 0)


def test_slot_of_unfinished_download_never_becomes_part_of_the_model():
    buffers, layout = SliceBuffers(BufferPool()), ModelLayout((("w", (8,)),))
    header = SliceHeader(b"owners", 3, 0)
    with suppress(TimeoutError), buffers.writing(layout, 0, header, is_average=False) as abandoned:
        raise TimeoutError
    with buffers.writing(layout, 0, header, is_average=True) as average:
        average.fill_(1)
    abandoned.fill_(2)
    assert average.tolist() == [1, 1, 1]
    assert buffers.pop_vector() is None


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [{}, {"algorithm": "outer-momentum"}, {"algorithm": "fedavg", "weighting": "examples"}, {"share": "0.*"}],
)
def test_live_peers_match_event_engine_and_whole_models(settings, monkeypatch):
    case = problem(peers=3, topology="complete", fair_baselines=False, **settings)
    case = replace(case, parts=(case.parts[0][:7], *case.parts[1:]))
    sliced, recorder = run(case)
    assert torch.equal(run_live(case), sliced.vectors)
    model_bytes = 4 * (30 if "share" in settings else 44)
    assert recorder.reports[1].bytes_sent.sum() == recorder.reports[1].bytes_received.sum() == 4 * model_bytes
    monkeypatch.setattr(slicing, "MIN_SLICED_BYTES", 1 << 20)
    assert torch.allclose(run(case)[0].vectors, sliced.vectors, atol=1e-6)


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["gossip", "outer-momentum", "quasi-global-momentum", "chebyshev"])
@pytest.mark.parametrize("settings", [{}, {"share": "0.*"}])
def test_served_slices_never_change(algorithm, settings, monkeypatch):
    serve, served = ModelTransfer.serve, []

    def record(self, effect):
        if effect.slice is not None:
            served.append((effect.vector, effect.vector.clone()))
        serve(self, effect)

    monkeypatch.setattr(ModelTransfer, "serve", record)
    case = problem(peers=3, topology="complete", algorithm=algorithm, **settings)
    models = run_live(case)
    assert served
    assert all(torch.equal(vector, offered) for vector, offered in served)
    assert torch.equal(models, run(case)[0].vectors)


def test_parts_are_more_urgent_than_averages_and_later_rounds():
    transfer = ModelTransfer("a", None, BufferPool(), TrafficCounters(), lambda peer: None, print, print)
    transfer.averaging = PeerAverager(make_method(), ModelLayout((("w", (9,)),)))
    phases = []
    for round in (9, 10):
        for header in (SliceHeader(b"owners", 3, 1), SliceHeader(b"owners", 3, 0, contributors=(0, 1, 2))):
            token = f"share-{round}.slice{header.index}"
            transfer.serve(Serve(token, torch.zeros(3), targets=("b",), slice=header))
            phases.append(transfer.response_body(token, "b").phase)
    assert phases == sorted(set(phases))


def average_in_loops(dtypes, values):
    """Let one loop per row of `values` average that row twice, and return the averages and the first loop's events."""
    loops = Loops(min_peers=len(values), topology="complete")

    def average(index):
        model = nn.ParameterList(nn.Parameter(torch.ones(7, dtype=dtype)) for dtype in dtypes)
        with p2pfl.gossip(model, **loops.options(f"site-{index}")) as peer:
            for _ in range(2):
                for parameter in model:
                    parameter.data.copy_(values[index])
                peer.average()
            return [parameter.detach().clone() for parameter in model]

    return results(*(start(average, index) for index in range(len(values)))), loops.events["site-0"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "dtypes", [(torch.float64,), (torch.bfloat16,), (torch.bfloat16, torch.float32, torch.float16)]
)
def test_loops_send_slices_in_their_own_dtype(dtypes):
    values = torch.rand(3, 7, generator=torch.Generator().manual_seed(0))
    averages, events = average_in_loops(dtypes, values)
    for average in averages:
        for tensor, dtype in zip(average, dtypes, strict=True):
            wide = values.to(dtype).to(torch.promote_types(dtype, torch.float32))
            assert torch.equal(tensor, sum(wide * (1 / 3)).to(dtype))
    received = sum(event.bytes for event in events if isinstance(event, ShareReceived) and event.round == 1)
    assert 0 < received <= 1.5 * sum(7 * dtype.itemsize for dtype in dtypes)


@pytest.mark.exhaustive
def test_loops_leave_out_a_model_that_has_diverged_in_one_slice():
    values = torch.tensor([[1.0] * 7, [2.0] * 7, [3.0] * 6 + [500.0]])
    averages, _ = average_in_loops([torch.float32], values)
    first_average = (1 + 2 + 1) / 3  # the third loop returns to its initial ones, and then discards its next update
    assert torch.allclose(averages[0][0], torch.full((7,), (1 + 2 + first_average) / 3))


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="forks the peers")
@pytest.mark.parametrize(("phase", "round"), [("part", 1), ("average", 3)])
def test_others_finish_with_one_model_if_one_of_eight_is_killed(phase, round, tmp_path):
    p2pfl.create_network("home")
    command = [sys.executable, "-m", "tests.support.killed_owner", phase, str(round), str(tmp_path)]
    subprocess.run(command, check=True, timeout=300, cwd=Path(__file__).parents[2])
    saved = [torch.load(tmp_path / f"{index}.pt") for index in range(7)]
    for index, each in enumerate(saved):
        assert torch.equal(each["final"], saved[0]["final"])
        *averaged, lost = each["averages"][round].tolist()
        assert lost == 10 + index
        assert averaged == pytest.approx([13.0 if phase == "part" else 13.5] * 7)
    assert saved[0]["final"][-1] == pytest.approx(13.0, abs=0.5)


@pytest.mark.exhaustive
def test_edges_of_a_live_peer_include_both_phases(tmp_path):
    sink = RunFolderSink(tmp_path, pytest.fail)
    network = p2pfl.LocalNetwork(topology="complete", rounds=3, sinks=[sink])
    for name in "abc":
        network.add(name, nn.Linear(2, 2), (torch.rand(8, 2), torch.arange(8) % 2))
    sink.open()
    with closing(sink):
        network.run()
    edges = pd.read_csv(tmp_path / "edges.csv").query("round == 1")
    expected = 2 * (3 - 1) / 3 * 24  # the traffic of an all-reduce of 24 bytes
    assert edges[edges["to"] == "a"]["bytes"].sum() == edges[edges["from"] == "a"]["bytes"].sum() == expected
