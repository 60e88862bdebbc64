"""Benchmarks the averaging and compression of a large model against the memory bandwidth."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.mixing.kernel import mix
from p2pfl.averaging.robust.apply import aggregate_vectors
from p2pfl.averaging.robust.named import make_rule
from p2pfl.averaging.robust.tolerance import MajorityCheck
from p2pfl.bench.harness.repetitions import make_timer, measure_interleaved
from p2pfl.errors import UsageError
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.vectors.layout import ModelLayout


def measure(
    parameters: int = 10_000_000,
    neighbors: int = 4,
    robust: str = "trimmed-mean",
    compressor_spec: str = "quantize:bits=8",
    turns: int = 9,
) -> dict[str, Any]:
    """Time the averaging, robust aggregation, compression and decompression of a model on one thread.

    Each operation is reported in milliseconds and as a fraction of the memory bandwidth, which is measured with
    `Tensor.copy_` in the same repetitions. The throughput of an operation is based on the minimum number of bytes that
    it must read and write.

    Args:
        robust: Robust aggregation rule to measure. Unlike the mean, these rules sort or compare the models.
        compressor_spec: Compressor to measure.

    Raises:
        UsageError, RecipeError: If the rule or compressor is unknown or cannot be benchmarked.
    """
    robust_rule = make_rule(robust)
    row_count = -(-parameters // 1000)  # rounded up
    layout = ModelLayout((("weights", (row_count, 1000)),))
    codec = make_compressor(compressor_spec, layout)
    if robust_rule is None or robust_rule.asks_losses:
        raise UsageError(f"this benchmark does not support --robust {robust}. Use median, trimmed-mean or krum.")
    if codec is None:
        raise UsageError(
            f"--compressor {compressor_spec} does not compress, so there is nothing to measure. Use quantize, top-k or "
            "random-k."
        )
    if objection := robust_rule.objection(neighbors):
        # Omit the fixes in the objection, which apply to training runs only.
        if isinstance(robust_rule.objection, MajorityCheck):
            problem = robust_rule.objection.problem(neighbors)
        else:
            problem = objection.partition(". ")[0]  # a user's rule provides only its own text
        raise UsageError(f"--robust {robust}: {problem}. Increase --neighbors.")

    # Create random models with equal mixing weights.
    generator = torch.Generator().manual_seed(0)
    local_model, *neighbor_models = (torch.randn(layout.size, generator=generator) for _ in range(neighbors + 1))
    weight = 1 / (neighbors + 1)
    received = [(weight, neighbor_model) for neighbor_model in neighbor_models]
    out = torch.empty_like(local_model)
    codec_state = codec.begin(local_model)
    body, _ = codec.encode(neighbor_models[0], codec_state, 0, 1)

    # Each operation is listed with the number of bytes that it reads and writes.
    model_bytes = layout.vector_bytes
    mixing_bytes = (neighbors + 2) * model_bytes
    operations: dict[str, tuple[int, Callable[[], object]]] = {
        "copy": (2 * model_bytes, partial(out.copy_, local_model)),
        "mix": (mixing_bytes, partial(mix, local_model, weight, received, out)),
        "robust": (mixing_bytes, partial(aggregate_vectors, robust_rule, local_model, weight, received, out)),
        "encode": (model_bytes + len(body), partial(codec.encode, neighbor_models[0], codec_state, 0, 1)),
        "decode": (model_bytes + len(body), partial(codec.decode, body, out)),
    }
    with single_threaded():
        timers = {name: make_timer(operation) for name, (_, operation) in operations.items()}
        median_s = measure_interleaved(timers, turns, warm_up=1).medians()

    moved_bytes = {name: count for name, (count, _) in operations.items()}
    bytes_per_s = {name: moved_bytes[name] / seconds for name, seconds in median_s.items()}
    return {
        "parameters": layout.size,
        "neighbors": neighbors,
        "rule": robust_rule.name,
        "compressor": codec.name,
        "encoded_bytes": len(body),
        "copy_gb_per_s": bytes_per_s["copy"] / 1e9,
        **{f"{name}_ms": 1e3 * seconds for name, seconds in median_s.items()},
        **{f"{name}_ratio": bytes_per_s[name] / bytes_per_s["copy"] for name in operations if name != "copy"},
    }


def result_titles(results: Mapping[str, Any]) -> dict[str, str]:
    """Return the row labels of the `p2pfl bench averaging` table, keyed by measurement name."""
    return {
        "copy_gb_per_s": "memory bandwidth of a tensor copy, read + write (GB/s)",
        "mix_ms": f"time to average {results['neighbors'] + 1} models (ms)",
        "mix_ratio": "ratio of averaging throughput to memory bandwidth",
        "robust_ms": f"time to aggregate the models with {results['rule']} (ms)",
        "robust_ratio": "ratio of aggregation throughput to memory bandwidth",
        "encode_ms": f"time to encode a model with {results['compressor']} (ms)",
        "encode_ratio": "ratio of encoding throughput to memory bandwidth",
        "decode_ms": "time to decode the model (ms)",
        "decode_ratio": "ratio of decoding throughput to memory bandwidth",
    }
