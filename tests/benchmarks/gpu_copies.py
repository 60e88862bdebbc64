"""Counts the copies between main memory and the emulated GPU in one round of 100 peers with `cnn`.

Run `python -m tests.benchmarks.gpu_copies`. The counted round evaluates every peer, and has no verification.
"""

import p2pfl
from tests.support import emulated_gpu


def main() -> None:
    emulated_gpu.install(like_mps=False)
    counts = []
    p2pfl.simulate(
        peers=100,
        topology="ring",
        data="mnist10k",
        model="cnn",
        rounds=3,
        steps=2,
        batch_size=8,
        test_samples=50,
        evaluate_every=1,
        diagnostics=False,
        device="gpu",
        progress=lambda _: counts.append((emulated_gpu.read_count, emulated_gpu.write_count)),
    )
    reads, writes = (after - before for before, after in zip(*counts[:2], strict=True))
    print(f"{reads} copies from the GPU, {writes} copies to the GPU")


if __name__ == "__main__":
    main()
