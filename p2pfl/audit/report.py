"""Defines the results of a privacy audit and its pass or fail verdict."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

import torch

from p2pfl.audit.attacks.membership import MembershipInferenceScores
from p2pfl.audit.cells import CellComparison, TableRowDecoder, beats_baseline
from p2pfl.audit.similarity import Similarity
from p2pfl.privacy.differential import PrivacyPlan

MARGIN_DB = 3.0
MARGIN_SSIM = 0.2
_MIN_IMAGE_SIDE = 3  # minimum height and width, in pixels, for an input to count as an image


@dataclass(frozen=True)
class Canary:
    """A training sample that an audit attacked, together with its reconstructions.

    Attributes:
        position: Index of the sample in the peer's dataset.
        original: The true sample. The sample and its reconstructions have the shape of one model input.
        label: Class label of the sample, or its regression targets formatted as a string.
        guess: Class label inferred from the update, or None for regression.
        floor: Similarity between the sample and the dataset mean, a baseline that requires no update.
        rebuilt: Reconstruction of the sample, by attack name.
        alike: Similarity between the sample and each reconstruction, by attack name.
        cells: For tables, the cell-by-cell comparison of the row with each reconstruction, by attack name.
        p_value: For flat inputs, the fraction of the peer's samples that the reconstructions match at least as well.
    """

    position: int
    original: torch.Tensor
    label: str
    guess: str | None
    floor: Similarity
    rebuilt: Mapping[str, torch.Tensor]
    alike: Mapping[str, Similarity]
    cells: Mapping[str, tuple[CellComparison, ...]] = field(default_factory=dict)
    p_value: float | None = None

    @property
    def exposed(self) -> tuple[str, ...]:
        """The names of the attacks that reconstruct the sample clearly better than a guess made without any update."""
        return tuple(
            name
            for name, similarity in self.alike.items()
            if self._exceeds_baseline(similarity) or beats_baseline(self.cells.get(name, ()))
        )

    @property
    def nearest(self) -> str:
        """The name of the attack with the best reconstruction of the sample, or an empty string if there is none."""
        return max(self.alike, key=self._reconstruction_score, default="")

    def _reconstruction_score(self, attack: str) -> tuple[int, float]:
        return sum(cell.known for cell in self.cells.get(attack, ())), self.alike[attack].psnr

    def _exceeds_baseline(self, similarity: Similarity) -> bool:
        if similarity.psnr > self.floor.psnr + MARGIN_DB:
            return True
        return (
            similarity.ssim is not None
            and self.floor.ssim is not None
            and similarity.ssim > self.floor.ssim + MARGIN_SSIM
        )


@dataclass(frozen=True)
class Report:
    """The results of a privacy audit.

    Attributes:
        canaries: The attacked samples and their reconstructions.
        mean: Mean of all inputs of the peer.
        span: Minimum and maximum possible input values.
        samples: Number of samples in the peer's dataset.
        chance: Accuracy of always guessing the most frequent class, or None for regression.
        membership: Metrics of the membership inference attack, or None if that attack was not selected.
        plan: Differential privacy plan of the recipe, or None if it does not use differential privacy.
        ran_out: Whether the time limit stopped an attack early, in which case more time could reveal more.
        units: Decoder from model inputs to table cells, or None if the dataset is not a table.
    """

    canaries: tuple[Canary, ...]
    mean: torch.Tensor
    span: tuple[float, float]
    samples: int
    chance: float | None
    membership: MembershipInferenceScores | None
    plan: PrivacyPlan | None
    ran_out: bool
    units: TableRowDecoder | None = None

    @property
    def verdict(self) -> Literal["pass", "fail"]:
        """The outcome of the audit: `fail` if any attacked sample is exposed, and `pass` otherwise."""
        return "fail" if any(canary.exposed for canary in self.canaries) else "pass"

    @property
    def may_fail_by_chance(self) -> bool:
        """Whether the audit fails although the noise alone explains the matches, as is common with few columns."""
        from scipy.stats import combine_pvalues

        p_values = [canary.p_value for canary in self.canaries if canary.p_value is not None]
        if self.verdict == "pass" or self.plan is None or not self.plan.noise or not p_values:
            return False
        return bool(combine_pvalues(p_values).pvalue >= 0.05)

    @property
    def has_images(self) -> bool:
        """Whether the samples are images of shape [1 or 3, height, width]."""
        shape = self.mean.shape
        return len(shape) == 3 and shape[0] in (1, 3) and min(shape[1:]) >= _MIN_IMAGE_SIDE

    @property
    def correct_label_count(self) -> int:
        """The number of attacked samples whose class label was inferred correctly."""
        return sum(canary.guess == canary.label for canary in self.canaries)
