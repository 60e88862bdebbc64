"""Measures the time that each optimization of simulated training saves, by turning it off.

    python -m tests.benchmarks.fast_paths gru-256                        # every piece on one workload
    python -m tests.benchmarks.fast_paths gru-256:vectorized,tracing     # some pieces
    python -m tests.benchmarks.fast_paths many-peers:planning+twister    # two pieces together

The workloads are those of the other benchmarks, some with fewer rounds or peers. The runs with and without a piece
alternate in one process. A gain is 1 - (time with the piece) / (time without it).

Name the `-wall` workloads first: after a trace, a CUDA build of PyTorch can no longer train in forked workers.
"""

import argparse
import statistics
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from unittest.mock import patch

import msgspec
import numpy as np
import torch
from torch import nn
from torch.nn import functional

import p2pfl
from p2pfl.bench import simulate as bench
from p2pfl.bench.harness.repetitions import measure_interleaved
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.training import trainers, vectorized
from tests.benchmarks import own_models, small_rounds

PACKAGE = "p2pfl.simulation.training"
NEVER = 10**12
load_data = cache(p2pfl.load_data)


def elapsed(work, workers=1):
    """Return the CPU time of a run with one worker, and otherwise its wall time."""
    clock = time.process_time if workers == 1 else time.perf_counter
    start = clock()
    work()
    return clock() - start


def own_model(name, workers=1):
    build, peers, _ = own_models.MODELS[name]
    run = partial(own_models.simulate, build, peers, own_models.ROUNDS, workers=workers, progress=False)
    return elapsed(run, workers)


def simulation(data, workers=1, **settings):
    return elapsed(partial(p2pfl.simulate, train=load_data(data), workers=workers, progress=False, **settings), workers)


def later_rounds(run, first, last):
    """Return the CPU time from the start of round `first` to the start of round `last`, which excludes the set-up."""
    starts = {}

    def train(self, round, *arguments, original=trainers.VerifiedTrainer.train):
        if round in (first, last):
            starts.setdefault(round, time.process_time())
        return original(self, round, *arguments)

    with patch.object(trainers.VerifiedTrainer, "train", train):
        run(last + 1)
    return starts[last] - starts[first]


def least_squares(name, rounds):
    return later_rounds(partial(small_rounds.run_p2pfl, small_rounds.CASES[name]), rounds // 5, rounds)


@cache
def logistic_data(rows, features):
    generator = np.random.default_rng(0)
    inputs = generator.normal(scale=features**-0.5, size=(rows, features))
    targets = 4 * inputs @ generator.normal(size=features) + generator.logistic(size=rows) > 0
    return inputs.astype("f4"), targets.astype("f4")


def run_logistic(peers, rows, features, rounds):
    """Minimize a logistic loss on a ring, with one sample and one step per round."""
    inputs, targets = logistic_data(rows, features)
    with tempfile.TemporaryDirectory() as folder:
        p2pfl.simulate(
            model=nn.Linear(features, 1, bias=False),
            loss=functional.binary_cross_entropy_with_logits,
            train=(inputs, targets),
            test=(inputs[:9], targets[:9]),
            clients=np.array_split(np.argsort(targets), peers),
            topology="ring",
            steps=1,
            batch_size=1,
            rounds=rounds,
            evaluate_every=100,
            workers=1,
            progress=False,
            out=folder,
        )


def engine_step(model, peers, rounds, samples=96, full_rounds=14, path=None):
    """Return the time per step of `p2pfl bench simulate`, with the block size and the traces of its 256 peers."""
    data = bench._random_texts() if "words" in model else load_data("mnist10k")
    problem = bench._build_problem(data, model, peers, bench.BenchmarkSizes(peers, samples=samples, rounds=rounds))
    problem = replace(problem, recipe=msgspec.structs.replace(problem.recipe, workers=1))
    min_steps = vectorized._MIN_STEPS_FOR_TRACING * peers * rounds // (256 * full_rounds)
    with patch.multiple(vectorized, _EFFICIENT_BLOCK_PEERS=32, _MIN_STEPS_FOR_TRACING=min_steps):
        return 1 / bench._steps_per_s(MatrixEngine(path), problem)


OUTER_MOMENTUM = {"model": "mlp:hidden=32", "peers": 8, "optimizer": "adamw", "steps": 30, "evaluate_every": 20}
ONE_STEP = {"model": "mlp:hidden=32", "alpha": 0.1, "steps": 1, "evaluate_every": 20}
WORKLOADS = {
    **{name: partial(own_model, name) for name in own_models.MODELS},
    **{f"{name}-wall": partial(own_model, name, workers=0) for name in own_models.MODELS},
    "few-peers": partial(least_squares, "few-peers", 1500),
    "many-peers": partial(least_squares, "many-peers", 1000),
    "local-steps": partial(least_squares, "local-steps", 150),
    "logistic-9": partial(later_rounds, partial(run_logistic, 9, 3600, 1000), 200, 2200),
    "logistic-100": partial(later_rounds, partial(run_logistic, 100, 5000, 100), 100, 1100),
    "mlp-256": partial(engine_step, "mlp:hidden=100", 160, 2, samples=600, full_rounds=5),
    "logistic-256": partial(engine_step, "logistic", 256, 3, samples=600, full_rounds=5),
    "vmap-256": partial(engine_step, "logistic", 256, 3, samples=600, full_rounds=5, path="vectorized"),
    "small-cnn-256": partial(engine_step, bench.LARGER_MODELS["small_cnn_256"], 64, 3),
    "cnn-256": partial(engine_step, bench.LARGER_MODELS["cnn_256"], 16, 3, full_rounds=4),
    "gru-256": partial(engine_step, bench.LARGER_MODELS["gru_256"], 64, 3),
    "transformer-256": partial(engine_step, bench.LARGER_MODELS["transformer_256"], 64, 3),
    "event-1000": lambda: bench._measure_event_engine(1000, 5)["wall_s"],
    "four-peers": partial(simulation, "mnist10k", peers=4, alpha=1, rounds=8),
    "four-peers-wall": partial(simulation, "mnist10k", workers=0, peers=4, alpha=1, rounds=8),
    "default": partial(simulation, "mnist10k", rounds=10),
    "outer-momentum": partial(simulation, "mnist10k", rounds=10, lr=0.01, **OUTER_MOMENTUM),
    "diagnosis": partial(simulation, "digits", model="mlp:hidden=32", peers=4, steps=20, rounds=60, diagnostics=False),
    "base-graph": partial(simulation, "mnist10k", peers=25, rounds=100, **ONE_STEP),
    "voices": partial(simulation, "spoken-digits", peers=16, alpha=0.1, evaluate_every=1000),
    "topologies": partial(simulation, "digits", model="mlp:hidden=32", peers=64, alpha=0.1, rounds=20, steps=5),
}


def ignore(*arguments):
    return None


def copying_step_group(self, stack, group, indices, totals):
    inputs, targets = self._load_batches(indices[group.members, : group.size])
    index = torch.tensor(group.members)
    parameters = {name: values[index] for name, values in stack.items()}
    totals[index] += self._step(parameters, group.members, inputs, targets)
    for name, values in parameters.items():
        stack[name][index] = values


def copying_optimizer_step(self, parameters, gradients, selected, lr, tensor_indices):
    for peer in selected:
        self._block_steps[peer] += 1
    index = torch.tensor(selected)
    state = [[stack.tensors[k][index] for k in tensor_indices] for stack in self._stacks]
    self._optimizer.step(parameters, gradients, state, lr, [self._block_steps[peer] for peer in selected])
    for stack, updated in zip(self._stacks, state, strict=True):
        for k, rows in zip(tensor_indices, updated, strict=True):
            stack.tensors[k][index] = rows


PIECES = {  # the replacements that turn each piece off
    "stacked": {"trainers.extract_dense_layers": lambda *_: "turned off"},
    "vectorized": {"vectorized.VectorizedTrainer.is_faster_than_learners": False},
    "tracing": {"vectorized.VectorizedTrainer._shapes_to_trace": lambda _: set()},
    "graph-optimizer": {
        "traced.remove_redundant_nodes": ignore,
        "traced.fold_constants": ignore,
        "traced.convert_to_methods": lambda module: module.recompile(),
    },
    "fused-update": {"traced._bmm_operands": ignore},
    "twister": {"permutations._MIN_SEEDS": NEVER},
    "planning": {"batch_plan._MAX_PLANNED_ROUNDS": 1},
    "cheap-blocks": {"blocks._MAX_CHEAP_BLOCK_S": 0},
    "step-chunks": {"stacked._STEPS_PER_CHUNK": 1},
    "slices": {"vectorized.VectorizedTrainer._step_group": copying_step_group},
    "state-slices": {"optimizer_state.BlockOptimizerState.step": copying_optimizer_step},
    "grouped-conv": {"channel_groups.conv2d": lambda layout, *args: torch.conv2d(*args)},
    "grouped-pool": {"channel_groups.pool2d": lambda pool, *args, **options: pool(*args, **options)},
    "group-norm": {"channel_groups.group_norm": functional.group_norm},
    "training-layout": {"vectorized.image_layout": lambda *_: torch.contiguous_format},
    "evaluation-layout": {"fast_forward.image_layout": lambda *_: torch.contiguous_format},
    "evaluation-batches": {"fast_forward._MAX_BATCH_SIZE": 0},
    "logistic-loss": {"function_overrides._logistic_loss": functional.binary_cross_entropy_with_logits},
    "unfused-attention": {"function_overrides._unfused_attention": functional.multi_head_attention_forward},
}


def run_without(workload, pieces):
    with ExitStack() as patches:
        for piece in pieces:
            for target, replacement in PIECES[piece].items():
                patches.enter_context(patch(f"{PACKAGE}.{target}", replacement))
        return WORKLOADS[workload]()


def compare(workload, pieces, turns):
    """Print the median gain of each piece and its range."""
    variants = [(piece, partial(run_without, workload, piece.split("+"))) for piece in pieces]
    variants.insert(len(variants) // 2, ("all", WORKLOADS[workload]))
    WORKLOADS[workload]()  # loads the data and imports modules
    seconds = measure_interleaved(dict(variants), turns, alternate=True)
    print(f"{workload}: {statistics.median(seconds['all']):.3g} s")
    for piece in pieces:
        gains = [1 - ratio for ratio in seconds.ratios("all", piece)]
        spread = f"{min(gains):.0%} to {max(gains):.0%}"
        print(f"  {piece:24} {statistics.median(gains):5.0%}  ({spread})", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="+", metavar="WORKLOAD[:PIECE,...]")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    for case in options.cases:
        workload, _, pieces = case.partition(":")
        compare(workload, pieces.split(",") if pieces else list(PIECES), options.turns)


if __name__ == "__main__":
    main()
