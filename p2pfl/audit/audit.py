"""Audits a recipe by selecting samples (canaries) from a data owner's dataset and attacking their model updates."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, TypeAlias, get_args

import torch

from p2pfl.audit.attacks.cosine import cosine_attack
from p2pfl.audit.attacks.dlg import dlg_attack
from p2pfl.audit.attacks.first_layer import first_layer_attack
from p2pfl.audit.attacks.membership import MembershipInferenceScores, membership_inference_attack, sample_losses
from p2pfl.audit.attacks.observed_step import ObservedStep
from p2pfl.audit.canaries import CanarySet
from p2pfl.audit.loop import TrainingLoop, recipe_training_loop
from p2pfl.audit.report import Report
from p2pfl.data.examples import Examples
from p2pfl.data.sources import quadratic
from p2pfl.errors import DataError, RecipeError, UsageError
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.printable import pluralize
from p2pfl.protocol.rounds.neighborhood import why_sums_are_unsafe
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.problem import Problem

Attack: TypeAlias = Literal["first-layer", "dlg", "cosine", "joint", "membership"]

ATTACKS: tuple[Attack, ...] = get_args(Attack)
DEFAULT: tuple[Attack, ...] = ("first-layer", "dlg", "cosine")

_SingleSampleAttack: TypeAlias = Callable[
    [ObservedStep, torch.Tensor, torch.Generator, Callable[[], bool]], torch.Tensor | None
]
_SINGLE_SAMPLE_ATTACKS: Mapping[str, _SingleSampleAttack] = {
    "first-layer": lambda seen, targets, generator, stopped: first_layer_attack(seen),
    "dlg": lambda seen, targets, generator, stopped: dlg_attack(seen, targets, generator, should_stop=stopped),
    "cosine": lambda seen, targets, generator, stopped: cosine_attack(seen, targets, generator, should_stop=stopped),
}


class TimeBudget:
    """A time limit shared by a sequence of attacks.

    Each attack may use up to twice an equal fraction of the remaining time, because most attacks finish early. The last
    attack may use all of the remaining time.

    Attributes:
        ran_out: Whether an attack was stopped early, in which case its result depends on the speed of the machine.
    """

    def __init__(self, seconds: float, attacks: int) -> None:
        """Start a time budget of `seconds` seconds, to be divided among `attacks` attacks."""
        self._deadline = time.perf_counter() + seconds
        self._remaining_attacks = attacks
        self.ran_out = False

    def start_attack(self) -> Callable[[], bool]:
        """Start timing the next attack, and return a function that reports whether its time limit has passed."""
        now = time.perf_counter()
        deadline = now + (self._deadline - now) * 2 / (max(1, self._remaining_attacks) + 1)
        self._remaining_attacks -= 1

        def is_expired() -> bool:
            expired = time.perf_counter() > deadline
            self.ran_out = self.ran_out or expired
            return expired

        return is_expired


@single_threaded()  # samples are processed one at a time, so more threads would only add overhead
def audit(
    problem: Problem,
    held: Examples,
    *,
    loop: TrainingLoop | None = None,
    canaries: int = 3,
    attacks: Sequence[Attack] = DEFAULT,
    seconds: float = 100.0,
    say: Callable[[str], None] = lambda text: None,
) -> Report:
    """Run privacy attacks on the model updates that a recipe would send, and report which samples are exposed.

    The same recipe and samples give the same results, unless the time limit is reached.

    Args:
        problem: The recipe with its model and dataset, as returned by `resolve`.
        held: All training samples of the audited peer.
        loop: Training loop to attack. Defaults to the recipe's training loop.
        canaries: Number of samples to attack.
        attacks: Names of the attacks to run, from `ATTACKS`.
        seconds: Total time limit for all attacks.
        say: Callback that receives progress messages.

    Raises:
        UsageError: If none of the attacks can reconstruct samples for this model.
        DataError: If the dataset has no inputs to reconstruct, or too few samples.
        RecipeError: If the recipe requires secure aggregation and its topology does not support it.
        MissingExtra: If the recipe adds noise and Opacus is not installed.
    """
    _validate_arguments(problem, held, canaries, attacks)
    loop = loop or recipe_training_loop(problem)
    # Building a learner on all samples determines the noise level, and raises if the model does not support noise.
    learner = loop.make_learner(held, problem.recipe, derive_seed(problem.recipe.seed, "audit"))
    canary_set = CanarySet.select(problem, loop, learner.plan, held, canaries)
    single_sample_attacks = [attack for attack in attacks if attack in _SINGLE_SAMPLE_ATTACKS]
    pairs = canary_set.pairs() if "joint" in attacks else []
    attack_count = canaries * len(single_sample_attacks) + len(pairs)
    if "membership" in attacks:
        attack_count += 1
    budget = TimeBudget(seconds, attack_count)
    inferred_targets, reconstructions = _attack_each_canary(canary_set, single_sample_attacks, budget, say)
    for pair in pairs:
        say(f"running the joint attack on samples {pair[0] + 1} and {pair[1] + 1} …")
        for index, image in zip(pair, _attack_pair(canary_set, pair, budget.start_attack()), strict=True):
            reconstructions[index]["joint"] = image
    if not any(reconstructions):
        raise UsageError(
            "none of the selected attacks can reconstruct samples for this model, so the audit has no result. Add "
            "dlg or cosine to --attacks."
        )
    membership_scores = None
    if "membership" in attacks:
        say("training the model for the membership inference attack …")
        membership_scores = _run_membership_inference(problem, learner, held, budget.start_attack())
    return Report(
        tuple(map(canary_set.compare, range(canaries), inferred_targets, reconstructions, strict=False)),
        mean=canary_set.mean,
        span=canary_set.span,
        samples=len(held),
        chance=float(held.targets.bincount().max()) / len(held) if problem.data.labels else None,
        membership=membership_scores,
        plan=learner.plan,
        ran_out=budget.ran_out,
        units=canary_set.units,
    )


def _validate_arguments(problem: Problem, samples: Examples, num_canaries: int, attacks: Sequence[Attack]) -> None:
    if problem.recipe.data.partition(":")[0] == quadratic.NAME:
        raise DataError(
            f"dataset {problem.recipe.data} has no input samples to reconstruct. Audit a different dataset."
        )
    if not 1 <= num_canaries <= len(samples):
        raise DataError(
            f"cannot select {pluralize(num_canaries, 'sample')} to attack from a dataset of "
            f"{pluralize(len(samples), 'sample')}. Set --canaries to a value from 1 to {len(samples)}."
        )
    if "joint" in attacks and num_canaries < 2:
        raise UsageError("the joint attack reconstructs two samples together. Set --canaries to 2 or more.")
    if "membership" in attacks and problem.test is None:
        raise DataError(
            "the membership inference attack compares training samples with held-out samples, but there is no test "
            "set. Provide test data."
        )
    if problem.recipe.secure:
        topology = problem.schedule.at(0)
        blocker = why_sums_are_unsafe(topology, static=problem.schedule.static)
        if blocker or not any(topology.sources(node) for node in range(topology.nodes)):
            raise RecipeError(
                "the recipe requires secure aggregation, but "
                f"{blocker or 'no peer in the topology sends its model to another peer'}"
            )


def _attack_each_canary(
    canary_set: CanarySet, attacks: Sequence[Attack], budget: TimeBudget, report_progress: Callable[[str], None]
) -> tuple[list[torch.Tensor], list[dict[str, torch.Tensor]]]:
    """Run the single-sample attacks on each canary, and return the inferred targets and the reconstructions."""
    inferred_targets: list[torch.Tensor] = []
    reconstructions: list[dict[str, torch.Tensor]] = []
    for index in range(len(canary_set)):
        observed = canary_set.observe_step(index)
        inferred_targets.append(canary_set.infer_targets(observed))
        reconstructions.append({})
        for attack in attacks:
            report_progress(f"running the {attack} attack on sample {index + 1} of {len(canary_set)} …")
            reconstruction = _SINGLE_SAMPLE_ATTACKS[attack](
                observed, inferred_targets[index], canary_set.make_generator(attack, index), budget.start_attack()
            )
            if reconstruction is not None:
                reconstructions[index][attack] = reconstruction[0]
    return inferred_targets, reconstructions


def _attack_pair(canary_set: CanarySet, pair: tuple[int, int], should_stop: Callable[[], bool]) -> torch.Tensor:
    """Reconstruct two canary samples from the sum of their updates, and return them in the order of `pair`."""
    observed = canary_set.observe_step(*pair)
    reconstructions = dlg_attack(
        observed,
        canary_set.infer_targets(observed, 2),
        canary_set.make_generator("joint", *pair),
        should_stop=should_stop,
    )
    originals, swapped = canary_set.inputs[list(pair)], reconstructions.flip(0)
    return reconstructions if (reconstructions - originals).norm() <= (swapped - originals).norm() else swapped


def _run_membership_inference(
    problem: Problem, learner: TorchLearner, samples: Examples, should_stop: Callable[[], bool]
) -> MembershipInferenceScores:
    """Train the model on local data only for all rounds, then run the membership inference attack on it."""
    for round in range(max(1, problem.recipe.rounds)):
        learner.train(round, None, should_stop)
        if should_stop():
            break
    assert problem.test is not None
    splits = (split.batch(torch.arange(len(split))) for split in (samples, problem.test))
    return membership_inference_attack(*(sample_losses(learner.model, problem.loss, *split) for split in splits))
