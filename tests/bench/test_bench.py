"""Tests that small benchmarks report complete and consistent metrics. Speed itself is not asserted."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from p2pfl.bench import averaging
from p2pfl.bench.harness.chromium import find_chromium
from p2pfl.bench.live import memory
from p2pfl.errors import UsageError
from tests.support import programs
from tests.support.messages import naming
from tests.support.slack import SLACK


def run_bench(folder: Path, *arguments: str) -> str:
    """Run `p2pfl bench …` and return its output. Benchmarks of interpreter startup get a fresh interpreter."""
    if arguments[0] in ("memory", "start"):
        command = [sys.executable, "-m", "p2pfl.cli.app", "bench", *arguments]
        return subprocess.run(
            command, cwd=folder, capture_output=True, text=True, timeout=180 * SLACK, check=True
        ).stdout
    process = programs.python("-m", "p2pfl.cli.app", "bench", *arguments, cwd=folder, within_s=180)
    assert process.returncode == 0, process.stderr
    return process.stdout


def bench_metrics(folder: Path, *arguments: str) -> dict[str, Any]:
    """Run `p2pfl bench … --json` and parse its output, which must be a single JSON object."""
    metrics: dict[str, Any] = json.loads(run_bench(folder, *arguments, "--json"))
    return metrics


@pytest.mark.exhaustive
def test_round_bench_compares_with_training_without_network(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "round", "--peers", "2", "--rounds", "4", "--turns", "1")
    assert metrics.keys() >= {"round_s", "training_only_s", "ratio"}
    assert (metrics["peers"], metrics["rounds"]) == (2, 1)  # of four rounds, only the last is timed
    assert min(metrics[key] for key in ("round_s", "training_only_s", "ratio", "mix_s", "samples")) > 0
    assert metrics["wait_s"] >= 0
    assert metrics["ratio"] == pytest.approx(metrics["round_s"] / metrics["training_only_s"])
    assert metrics["cpu_ratio"] == pytest.approx(metrics["cpu_s"] / metrics["training_only_cpu_s"])


def test_averaging_bench_suggests_only_its_own_flag_for_too_few_neighbors() -> None:
    with pytest.raises(UsageError, match=naming("3 neighbors", "only 2", "--neighbors")) as raised:
        averaging.measure(parameters=1000, neighbors=2)
    assert "topology" not in str(raised.value)


@pytest.mark.slow
def test_averaging_bench_compares_with_memory_copy(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "averaging", "--parameters", "100000", "--neighbors", "3", "--turns", "3")
    assert (metrics["parameters"], metrics["rule"], metrics["compressor"]) == (100_000, "median", "quantize:bits=8")
    codec_bytes = 4e5 + metrics["encoded_bytes"]
    for name, moved_bytes in (("mix", 5 * 4e5), ("robust", 5 * 4e5), ("encode", codec_bytes), ("decode", codec_bytes)):
        speed = moved_bytes / metrics[f"{name}_ms"] / 1e6
        assert metrics[f"{name}_ratio"] == pytest.approx(speed / metrics["copy_gb_per_s"])


@pytest.mark.exhaustive
def test_pace_bench_compares_with_and_without_slow_peer(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "pace", "--peers", "3", "--rounds", "5", "--slower", "4", "--step-s", "0.005")
    assert (metrics["peers"], metrics["steps"], metrics["slower"]) == (3, 50, 4.0)
    assert metrics["lost_pace"] == pytest.approx(1 - metrics["steps_per_s"] / metrics["steps_per_s_all_alike"])
    assert 0 < metrics["slow_steps_per_s"] < 1 / (4 * 0.005)
    assert metrics["lost_points"] == pytest.approx(100 * (metrics["accuracy_in_step"] - metrics["accuracy"]))


@pytest.mark.exhaustive
def test_page_bench_compares_no_page_closed_page_and_open_page(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "page", "--peers", "2", "--rounds", "1", "--turns", "1")
    assert min(metrics[key] for key in ("cpu_s", "closed_cpu_s", "open_cpu_s", "closed_ratio", "ratio")) > 0
    assert metrics["updates"] > 2  # more than the initial update of each page


@pytest.mark.exhaustive
def test_graphs_bench_compares_with_original_model(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "graphs", "--model", "mlp:hidden=8", "--batch-size", "4", "--turns", "3")
    assert (metrics["operations"], len(metrics["ratio_by_turn"])) == (4, 3)
    assert min(metrics[key] for key in ("export_s", "check_ms", "rebuild_ms", "step_ms", "original_step_ms")) > 0
    assert metrics["json_bytes"] < 1000
    assert metrics["ratio"] == metrics["ratio_by_turn"][1]


@pytest.mark.exhaustive
def test_trust_bench_compares_with_insecure_mode(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "trust", "--peers", "2", "--rounds", "4", "--turns", "2", "--hellos", "21")
    assert (metrics["peers"], metrics["turns"], metrics["hellos"], metrics["model"]) == (2, 2, 21, "mlp")
    assert (
        min(metrics[f"{prefix}{key}"] for prefix in ("", "insecure_") for key in ("round_s", "cpu_s", "hello_ms")) > 0
    )
    assert len(metrics["ratio_by_turn"]) == 2
    assert metrics["ratio"] == pytest.approx(sum(metrics["ratio_by_turn"]) / 2)
    assert metrics["cpu_ratio"] > 0
    assert metrics["hello_ms"] > metrics["insecure_hello_ms"]  # TLS adds a handshake and certificates
    assert not list(tmp_path.iterdir())


@pytest.mark.exhaustive
def test_transfer_bench_compares_with_sockets_and_reuses_buffers(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "transfer", "--model-mb", "8", "--repeats", "4")
    memory = {"transfer_peak_mb", "peer_peak_over_import_mb"}
    assert metrics.keys() >= {"model_mb", "mb_per_s", "socket_mb_per_s", "ratio", *memory}
    assert metrics["model_mb"] == pytest.approx(8.0, rel=1e-3)
    assert all(metrics[key] > 0 for key in metrics.keys() - {"ratio_by_turn"})
    assert metrics["ratio"] == pytest.approx(metrics["mb_per_s"] / metrics["socket_mb_per_s"])
    assert len(metrics["ratio_by_turn"]) == 2 * 4  # both directions
    assert min(metrics["ratio_by_turn"]) > 0
    assert metrics["buffers_allocated"] <= 3  # the local, received and averaged models


@pytest.mark.exhaustive
def test_remote_bench_compares_with_local_and_sequential_steps(
    tmp_path: Path,
) -> None:
    metrics = bench_metrics(tmp_path, "remote", "--steps", "1", "--turns", "1", "--latency-ms", "40")
    assert (metrics["parameters"], metrics["batch"], metrics["workers"]) == (431_080, 64, 4)
    assert min(metrics[key] for key in ("step_ms", "local_step_ms", "together_ms")) > 0
    assert metrics["ratio"] == pytest.approx(metrics["step_ms"] / metrics["local_step_ms"])
    assert metrics["in_turn_ms"] > 8 * 40  # a round trip to each of four workers
    assert metrics["times_faster"] == pytest.approx(metrics["in_turn_ms"] / metrics["together_ms"])


@pytest.mark.exhaustive
def test_memory_bench_shows_idle_peer_within_75_mb_of_imports(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "memory")
    assert metrics.keys() >= {"idle_over_import_mb"}
    assert metrics["idle_over_import_mb"] == pytest.approx(metrics["idle_mb"] - metrics["import_mb"])
    assert min(metrics.values()) > 0
    if sys.platform == "linux":  # other platforms report the peak, which is higher
        assert metrics["idle_over_import_mb"] <= 75  # measured 69 MB; importing networkx would add 12 MB


# A checkpoint that is written for longer than a round keeps one more model in memory. This makes the disk irrelevant.
WAIT_FOR_EVERY_CHECKPOINT = """
import asyncio
from p2pfl.live.driver.checkpoint_writer import CheckpointWriter

async def wait_for_all(writer):
    while writer._pending or writer._is_writing:
        await asyncio.sleep(0.01)

CheckpointWriter.wait_for_first = wait_for_all
"""


@pytest.mark.exhaustive
def test_memory_bench_shows_training_peer_holds_four_model_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "_TRAINING_SCRIPT", WAIT_FOR_EVERY_CHECKPOINT + memory._TRAINING_SCRIPT)
    metrics = memory.measure_training(64)
    assert metrics["model_mb"] == pytest.approx(64, rel=1e-3)
    assert metrics["peak_over_import_mb"] == pytest.approx(metrics["peak_mb"] - metrics["import_mb"])
    assert metrics["ratio"] == pytest.approx(metrics["peak_over_import_mb"] / metrics["model_mb"])
    if sys.platform == "linux":
        assert 3 < metrics["ratio"] <= 4.2 + 90 / 64  # 80 MB of overhead; a fifth copy would exceed 6


@pytest.mark.exhaustive
def test_start_bench_compares_with_import_time(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "start", "--peers", "2")
    assert metrics.keys() >= {"start_s", "import_s", "over_import_s"}
    assert metrics["peers"] == 2
    assert min(metrics["start_s"], metrics["import_s"], metrics["first_round_s"]) > 0
    assert metrics["over_import_s"] == pytest.approx(metrics["start_s"] - metrics["import_s"])


@pytest.mark.exhaustive
def test_table_has_one_row_per_metric_with_unit(tmp_path: Path) -> None:
    lines = run_bench(tmp_path, "transfer", "--model-mb", "4", "--repeats", "1").splitlines()
    metrics = {line.rpartition("  ")[0].strip(): float(line.rpartition("  ")[2]) for line in lines if line.strip()}
    assert list(metrics) == [
        "model size (MB)",
        "p2pfl throughput per direction, sending both ways (MB/s)",
        "plain socket throughput per direction (MB/s)",
        "ratio of p2pfl to plain socket throughput",
        "time to check for NaN and infinity, measured separately (s)",
        "time to average two models, measured separately (s)",
        "peak memory for the local, received and averaged models (MB)",
        "peak memory of a training peer, excluding imports (MB)",
    ]
    model_mb, p2pfl_mb_per_s, socket_mb_per_s, ratio, *_ = metrics.values()
    assert model_mb == 4.0
    assert min(metrics.values()) > 0
    assert ratio == pytest.approx(p2pfl_mb_per_s / socket_mb_per_s, rel=2e-3)  # the table shows four digits


@pytest.mark.exhaustive
def test_simulate_bench_compares_with_loops_and_reports_scaling(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "simulate", "--quick")
    for name in ("mlp_256", "logistic_256"):
        case = metrics[name]
        rate_keys = {"steps_per_s", "loop_steps_per_s", "bare_loop_steps_per_s", "vmap_steps_per_s"}
        assert case.keys() >= rate_keys
        assert min(case[key] for key in rate_keys) > 0
        for ratio, numerator, denominator in (
            ("ratio", "steps_per_s", "loop_steps_per_s"),
            ("bare_ratio", "steps_per_s", "bare_loop_steps_per_s"),
            ("vmap_ratio", "vmap_steps_per_s", "loop_steps_per_s"),
        ):
            assert case[ratio] == pytest.approx(case[numerator] / case[denominator])
            assert case[f"{ratio}_by_turn"] == [case[ratio]]
    for name in ("small_cnn_256", "cnn_256", "gru_256", "transformer_256"):
        assert metrics[name]["path"] == "vectorized"
        assert metrics[name]["ratio"] == pytest.approx(metrics[name]["steps_per_s"] / metrics[name]["loop_steps_per_s"])
    growth = metrics["growth"]
    assert growth.keys() >= {"s_per_peer_256", "s_per_peer_4096", "ratio", "peak_mb", "budget_mb"}
    assert growth["ratio"] == pytest.approx(growth["s_per_peer_4096"] / growth["s_per_peer_256"])
    # 16 peers of 7,850 weights; 10,000 samples of 784 bytes and a label; 16 x 64 indices. 8,000 are training samples.
    assert growth["budget_mb"] == pytest.approx((4 * 16 * 7850 * 4 + 10_000 * (784 + 8) + 16 * 64 * 8) / 1e6)
    assert metrics["event_1000"].keys() >= {"wall_s", "peak_mb"}
    assert metrics["event_1000"]["wall_s"] > 0
    assert metrics["event_1000"]["peak_mb"] > 100  # includes imports


@pytest.mark.exhaustive
@pytest.mark.skipif(find_chromium() is None, reason="needs Chromium")
def test_playback_bench_compares_with_empty_page(tmp_path: Path) -> None:
    metrics = bench_metrics(tmp_path, "playback", "--peers", "6", "--rounds", "4")
    assert (metrics["peers"], metrics["rounds"]) == (6, 4)
    assert metrics["longest_frame_ms"] >= metrics["frame_ms"] > 0
    assert min(metrics[key] for key in ("load_s", "empty_frame_ms", "ratio", "heap_mb")) > 0
