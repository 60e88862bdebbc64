"""Measures the CPU time, rounding error, round time and traffic of secure aggregation against plain averaging."""

import os
import statistics
import time
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from typing import Any

import numpy as np

from p2pfl.bench.harness.children import run_children
from p2pfl.bench.harness.peers import make_learner_builder, ring_settings, run_timed_peer
from p2pfl.bench.harness.repetitions import Measurements
from p2pfl.privacy.aggregation.masks import (
    KEY_BYTES,
    KeyExchange,
    MaskedModel,
    SecureSumSender,
    SecureSumSpec,
    derive_masking,
)
from p2pfl.privacy.aggregation.sums import sum_masked_models

MODEL = "mlp:hidden=1256"  # 998,530 parameters on MNIST
SENDERS = (4, 6, 8)
_CHUNK_WORDS = 1 << 18  # chunk size in which payloads are sent, in 32-bit words
TITLES = {  # row labels of the `p2pfl bench secure` table
    title: text
    for senders in SENDERS
    for title, text in (
        (
            f"mask_ms_of_{senders}",
            f"time to mask a model for one receiver, {senders} senders, one thread (ms; target: at most 10)",
        ),
        (f"open_ms_of_{senders}", f"time to unmask the sum of {senders} models (ms)"),
        (f"error_of_{senders}", f"maximum error of the sum of {senders} models (target: at most {senders} x 2^-25)"),
    )
} | {
    "bytes_ratio": "bytes sent, including keys, relative to plain averaging (target: at most 1.02)",
    "cpu_s_ratio": "CPU time per round relative to plain averaging",
    "round_s_ratio": "round time relative to plain averaging",
}


def measure(parameters: int = 1_000_000, turns: int = 15, peers: int = 5, rounds: int = 8) -> dict[str, Any]:
    """Time the masking and unmasking of models, and compare secure aggregation rounds with plain averaging.

    The masking time is for one receiver on one thread and includes the key agreements. The rounds run in processes on
    loopback, with a complete topology and TLS in both variants. The byte counts cover everything that a peer sends in
    the run, including control messages and their keys.
    """
    masking_results = {senders: _measure_masking(parameters, senders, turns) for senders in SENDERS}
    peer_results = run_children(_peer_main, peers, peers, rounds, os.urandom(32))
    results: dict[str, Any] = {"parameters": parameters, "model": MODEL, "peers": peers, "rounds": rounds}
    for senders, result in masking_results.items():
        results |= {f"{name}_of_{senders}": value for name, value in result.items()}
    for metric in ("bytes", "round_s", "cpu_s"):
        secure, plain = (
            statistics.median(result[mode][metric] for result in peer_results) for mode in ("secure", "plain")
        )
        results |= {metric: secure, f"plain_{metric}": plain, f"{metric}_ratio": secure / plain}
    return results


def _measure_masking(parameters: int, senders: int, turns: int) -> dict[str, float]:
    """Time masking one model and summing all masked models, and measure the sum's largest rounding error."""
    rng = np.random.default_rng(senders)
    models = [rng.normal(0, 0.1, parameters).astype(np.float32) for _ in range(senders)]
    weights = [1 / (senders + 1)] * senders
    timings = Measurements()
    max_error = 0.0
    for turn in range(turns):
        keys = [KeyExchange(os.urandom(KEY_BYTES)) for _ in range(senders)]
        sender_records = tuple(SecureSumSender(f"{i}", key.public, weights[i]) for i, key in enumerate(keys))
        sum_spec = SecureSumSpec("bench", "receiver", turn, "layout", sender_records)

        # Each sender masks its model.
        masked_models = []
        for i, (key, model) in enumerate(zip(keys, models, strict=True)):
            words = np.empty(parameters, np.uint32)
            offset = 0
            with timings.timing("mask", time.thread_time):
                for chunk in MaskedModel(model, derive_masking(sum_spec, f"{i}", key)).pieces(_CHUNK_WORDS):
                    words[offset : offset + len(chunk)] = chunk  # simulates the copy to the socket
                    offset += len(chunk)
            masked_models.append(_words_to_tensor(words))

        # The receiver sums the masked models, which cancels the masks.
        with timings.timing("open", time.thread_time):
            total, _ = sum_masked_models(masked_models)
        exact = sum(weight * model.astype(np.float64) for weight, model in zip(weights, models, strict=True))
        max_error = max(max_error, float(np.abs(total.numpy() - exact).max()))
    milliseconds = {f"{name}_ms": 1e3 * seconds for name, seconds in timings.medians().items()}
    return {**milliseconds, "error": max_error, "error_bound": senders * 2.0**-25}


def _words_to_tensor(words: Any) -> Any:
    import torch

    return torch.from_numpy(words.view(np.int32))


def _peer_main(index: int, barrier: Barrier, pipe: Connection, peers: int, rounds: int, secret: bytes) -> None:
    builder = make_learner_builder(index, peers)
    result = {}
    for turn, mode in enumerate(("plain", "secure")):
        settings = {**ring_settings(MODEL, peers, rounds), "topology": "complete", "secure": mode == "secure"}
        barrier.wait()
        timings = run_timed_peer(index, peers, turn, builder, settings, secret)
        result[mode] = {
            "bytes": sum(timings["bytes"]),
            "round_s": statistics.median(timings["round_s"]),
            "cpu_s": statistics.median(timings["cpu_s"]),
        }
    pipe.send(result)
