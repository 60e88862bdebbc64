"""Tests for sharing only some layers: live peers match the event engine bitwise, and the matrix engine closely."""

import asyncio
import hashlib
from collections import Counter
from dataclasses import replace

import pytest
import torch

from p2pfl.averaging.method import make_method
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.events import RoundFinished, RunEvent
from p2pfl.live.driver.control_links import TrafficCounters
from p2pfl.live.driver.model_transfer import ModelTransfer
from p2pfl.live.local import LocalNetwork
from p2pfl.live.result import Result
from p2pfl.network.buffers import BufferPool
from p2pfl.protocol.participant import Serve
from p2pfl.runtime.run_sync import run_sync
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.vectors.layout import module_layout, module_to_vector
from tests.support.algorithm_cases import CASES, settings
from tests.support.event_runs import EventRecorder, make_dataset, module, problem, run, run_live

BODY, HEAD = slice(0, 30), slice(30, 44)  # 44 parameters: 4 × 6 + 6 in the body, 6 × 2 + 2 in the head


# Each case uses one of two layer patterns here, and the other pattern in the next test.
@pytest.mark.exhaustive
@pytest.mark.parametrize(("case", "share"), [(case, ("0.*", "*.weight")[k % 2]) for k, case in enumerate(CASES)])
def test_event_engine_matches_live_peers_and_resumes_bitwise(case: str, share: str) -> None:
    task = problem(share=share, **settings(case))
    result, recorder = run(task)
    assert torch.equal(result.vectors, run_live(task))
    resumed, _ = run(task, InitialState(4, recorder.vectors[4], recorder.memory[4]))
    assert torch.equal(resumed.vectors, result.vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("case", "share"), [(case, ("*.weight", "0.*")[k % 2]) for k, case in enumerate(CASES)])
def test_matrix_engine_matches_event_engine_on_all_paths(case: str, share: str) -> None:
    options = settings(case)
    if case == "choco":  # with two classes, the last layer's gradients differ only in sign, so top-k has ties
        options["compressor"] = "random-k:fraction=.3"
    task = problem(share=share, dtype="float64", workers=1, **options)
    expected, expected_recorder = run(task)
    for path in ("stacked", "vectorized", "learners"):
        recorder = EventRecorder()
        actual = MatrixEngine(path).run(task, recorder, InitialState(0))
        assert (actual.vectors - expected.vectors).abs().max() < 1e-10
        for report, expected_report in zip(recorder.reports, expected_recorder.reports, strict=True):
            assert report.consensus_distance == pytest.approx(expected_report.consensus_distance, rel=1e-9)
            assert report.norm == pytest.approx(expected_report.norm, rel=1e-9)
            assert report.bytes_sent.tolist() == expected_report.bytes_sent.tolist()
    resumed = MatrixEngine(path).run(task, EventRecorder(), InitialState(4, recorder.vectors[4], recorder.memory[4]))
    assert torch.equal(resumed.vectors, actual.vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize("share", ["0.*", "*.weight"])
def test_masked_sums_cover_only_shared_layers(share: str) -> None:
    task = problem(peers=5, topology="complete", secure=True, share=share, rounds=5)
    result = run(task)[0]
    assert torch.equal(result.vectors, run_live(task))
    plain = run(problem(peers=5, topology="complete", share=share, rounds=5))[0]
    assert 0 < (result.vectors - plain.vectors).abs().max() < 1e-4


@pytest.mark.exhaustive
def test_shared_body_converges_while_heads_differ_and_traffic_drops() -> None:
    case = problem(peers=2, rounds=30, share="0.*", lr=0.05)
    result, recorder = run(case)
    first, second = result.vectors
    assert torch.equal(first[BODY], second[BODY])
    assert (first[HEAD] - second[HEAD]).norm() > 0.1
    fully_shared = run(replace(case, recipe=problem(peers=2, rounds=1).recipe))[1]
    assert fully_shared.reports[0].share_bytes - recorder.reports[0].share_bytes >= 4 * 14
    assert recorder.reports[-1].consensus_distance == 0


@pytest.mark.exhaustive
@pytest.mark.usefixtures("one_peer_per_block")
def test_result_is_bitwise_independent_of_worker_count() -> None:
    serial = problem(share="*.weight", algorithm="gradient-tracking", rounds=5, workers=1)
    parallel = replace(
        serial, recipe=problem(share="*.weight", algorithm="gradient-tracking", rounds=5, workers=3).recipe
    )
    serial_result, parallel_result = (
        MatrixEngine().run(case, EventRecorder(), InitialState(0)) for case in (serial, parallel)
    )
    assert parallel_result.facts["workers"] == 3
    assert torch.equal(serial_result.vectors, parallel_result.vectors)


@pytest.mark.exhaustive
def test_joining_live_peer_receives_only_shared_layers() -> None:
    """The joining peer has no training data, so its private layers would change only if it received another peer's."""
    network, initial, finished = LocalNetwork(share="0.*", rounds=0, min_peers=2, lr=0.1), module(), Counter[str]()
    data = make_dataset()

    def on_event(event: RunEvent) -> None:
        if isinstance(event, RoundFinished):
            finished[event.peer] += 1
            if finished[event.peer] == 5:
                (started if event.peer != network.peers["c"].id else done).set()

    started, done = asyncio.Event(), asyncio.Event()
    for name, part in (("a", (data.train.inputs, data.train.targets)), ("b", None), ("c", None)):
        network.add(name, module(), part, device="cpu", sinks=(on_event,))

    async def run() -> dict[str, Result]:
        async with asyncio.TaskGroup() as group:
            tasks = {name: group.create_task(network.peers[name].run()) for name in "ab"}
            await started.wait()
            tasks["c"] = group.create_task(network.peers["c"].run())
            await done.wait()
            for peer in network.peers.values():
                peer.stop()
        return {name: task.result() for name, task in tasks.items()}

    async def run_with_timeout() -> dict[str, Result]:
        async with asyncio.timeout(60):
            return await run()

    vectors = {name: result.vector for name, result in run_sync(run_with_timeout).items()}
    initial_vector = module_to_vector(initial, module_layout(initial))
    assert all(vector is not None for vector in vectors.values())
    assert torch.equal(vectors["c"][HEAD], initial_vector[HEAD])
    assert not torch.equal(vectors["a"][HEAD], initial_vector[HEAD])
    assert (vectors["c"][BODY] - initial_vector[BODY]).norm() > 10 * (vectors["c"][BODY] - vectors["b"][BODY]).norm()


@pytest.mark.parametrize("share", ["0.*", "*.weight"])
def test_snapshot_for_joining_peer_contains_no_private_parameters(share: str) -> None:
    model, layout = torch.arange(44.0), module_layout(module())
    shared = select_shared_tensors(layout, share)
    averaging = PeerAverager(make_method(), layout, shared=shared)
    transfer = ModelTransfer(
        "a",
        None,
        BufferPool(),
        TrafficCounters(),
        lambda peer: None,
        print,
        print,  # type: ignore[arg-type]  # nothing is downloaded
    )
    transfer.averaging = averaging
    transfer.serve(Serve("snapshot", model))
    digest = asyncio.run(transfer.allow_download("snapshot", "newcomer"))
    body = transfer.response_body("snapshot", "newcomer")
    assert body is not None
    sent = b"".join(body.pieces())
    values = torch.frombuffer(bytearray(sent), dtype=torch.float32, offset=len(shared.layout.header))
    assert values.tolist() == shared.extract(model).tolist()
    assert (len(sent), hashlib.sha256(sent).digest()) == (shared.layout.framed_bytes, digest)


@pytest.mark.exhaustive
def test_joining_simulated_peer_starts_with_initial_private_layers() -> None:
    recorder = run(problem(rounds=40, steps=1, step_s="0.05", churn="join@0.5=5", share="0.*"))[1]
    join_round = next(report.round for report in recorder.reports if report.present[5])
    initial = module_to_vector(module(), module_layout(module()))
    head_drift = (recorder.vectors[join_round + 1] - initial)[:, HEAD].norm(dim=1)
    assert head_drift[5] < 0.5 * head_drift[:5].min()
