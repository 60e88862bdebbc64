"""Selects the samples to attack (canaries), and compares them with their reconstructions."""

from collections.abc import Mapping
from dataclasses import dataclass

import torch

from p2pfl.audit.attacks.labels import infer_labels
from p2pfl.audit.attacks.observed_step import ObservedStep
from p2pfl.audit.cells import TableRowDecoder
from p2pfl.audit.loop import TrainingLoop
from p2pfl.audit.report import Canary
from p2pfl.audit.similarity import Similarity, measure_similarity
from p2pfl.audit.step import simulate_worst_case_step
from p2pfl.data.examples import Examples
from p2pfl.privacy.differential import PrivacyPlan
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.problem import Problem


@dataclass(frozen=True)
class CanarySet:
    """The training samples of a peer that an audit tries to reconstruct.

    Attributes:
        loop: Training loop that produces the updates.
        plan: Differential privacy plan for the peer's full dataset, or None.
        dataset_indices: Indices of the canaries in the peer's dataset.
        inputs: Inputs of the canaries, with shape [k, …].
        targets: Targets of the canaries, with shape [k, …].
        mean: Mean of all inputs of the peer.
        span: Minimum and maximum possible input values.
        units: Decoder from model inputs to table cells, or None if the dataset is not a table.
        rows: All inputs of the peer if they are flat, with shape [n, d], or else None.
    """

    problem: Problem
    loop: TrainingLoop
    plan: PrivacyPlan | None
    dataset_indices: torch.Tensor
    inputs: torch.Tensor
    targets: torch.Tensor
    mean: torch.Tensor
    span: tuple[float, float]
    units: TableRowDecoder | None
    rows: torch.Tensor | None = None

    @classmethod
    def select(
        cls, problem: Problem, loop: TrainingLoop, plan: PrivacyPlan | None, samples: Examples, count: int
    ) -> "CanarySet":
        """Select `count` random samples of a peer's dataset as canaries, using the recipe's seed."""
        generator = torch.Generator().manual_seed(derive_seed(problem.recipe.seed, "canaries"))
        indices = torch.randperm(len(samples), generator=generator)[:count]
        all_inputs, _ = samples.batch(torch.arange(len(samples)))
        span = (0.0, 1.0) if samples.inputs.dtype == torch.uint8 else (float(all_inputs.min()), float(all_inputs.max()))
        units = TableRowDecoder.of(problem.data, samples)
        rows = all_inputs if all_inputs.ndim == 2 else None
        return cls(problem, loop, plan, indices, *samples.batch(indices), all_inputs.mean(0), span, units, rows)

    def __len__(self) -> int:
        return len(self.dataset_indices)

    def make_generator(self, attack: str, *indices: int) -> torch.Generator:
        return torch.Generator().manual_seed(derive_seed(self.problem.recipe.seed, attack, *indices))

    def observe_step(self, *indices: int) -> ObservedStep:
        """Return the training step on a canary as a neighbor observes it, summing the steps if there are several."""
        selection, key = list(indices), derive_seed(self.problem.recipe.seed, "audit", *indices)
        return simulate_worst_case_step(
            self.problem, self.loop, self.plan, self.inputs[selection], self.targets[selection], self.span, key
        )

    def infer_targets(self, observed: ObservedStep, count: int = 1) -> torch.Tensor:
        """Return the initial targets for an attack: class labels inferred from the update, or zeros for regression."""
        data = self.problem.data
        return infer_labels(observed, count) if data.labels else torch.zeros(count, data.outputs)

    def pairs(self) -> list[tuple[int, int]]:
        """Pair the canaries for joint attacks, preferring different classes since same-class samples get blended."""
        order = self.targets.reshape(len(self), -1)[:, 0].argsort(stable=True).tolist()
        half = len(self) // 2
        return list(zip(order[:half], order[-half:], strict=True))

    def compare(self, index: int, inferred_target: torch.Tensor, reconstructions: Mapping[str, torch.Tensor]) -> Canary:
        """Compare one canary sample with each attack's reconstruction, and return the results as a `Canary`."""
        class_names = self.problem.data.labels
        target = self.targets[index]
        original = self.inputs[index]
        units = self.units
        label = class_names[int(target)] if class_names else ", ".join(f"{number:.4g}" for number in target.tolist())
        inferred_label = class_names[int(inferred_target)] if class_names else None
        return Canary(
            position=int(self.dataset_indices[index]),
            original=original,
            label=label,
            guess=inferred_label,
            floor=self._similarity(index, self.mean),
            rebuilt=reconstructions,
            alike={
                attack: self._similarity(index, reconstruction) for attack, reconstruction in reconstructions.items()
            },
            cells={
                attack: units.compare(original, reconstruction, label, inferred_label)
                for attack, reconstruction in reconstructions.items()
            }
            if units is not None
            else {},
            p_value=self._p_value(index, reconstructions),
        )

    def _p_value(self, index: int, reconstructions: Mapping[str, torch.Tensor]) -> float | None:
        """Rank a canary among all samples by its distance to a reconstruction, relative to its distance to the mean."""
        if self.rows is None or not reconstructions:
            return None
        errors = torch.stack([(self.rows - each).square().sum(1) for each in reconstructions.values()])
        ratios = errors.nan_to_num(torch.inf).amin(0) / ((self.rows - self.mean).square().sum(1) + 1e-12)
        return float((ratios <= ratios[self.dataset_indices[index]]).double().mean())

    def _similarity(self, index: int, reconstruction: torch.Tensor) -> Similarity:
        return measure_similarity(reconstruction, self.inputs[index], self.span[1] - self.span[0])
