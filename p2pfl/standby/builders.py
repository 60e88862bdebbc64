"""Builds the learners of a standby machine, and refuses a run whose data or model breaks the owner's limits."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from msgspec.structs import asdict

from p2pfl.data.examples import JSON, Data, Examples
from p2pfl.data.sources.builtin import load_builtin_data
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.printable import format_names, shell_quote
from p2pfl.recipe.read_options import ReadOptions
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.specs.matching import respell
from p2pfl.standby.data_checks import check_sample_count
from p2pfl.standby.record import RunRefused
from p2pfl.standby.terms import find_training_misfit

_MIN_BYTES_PER_ROUND = 1000  # that one peer adds to its events, its metrics and the record


@dataclass(kw_only=True)
class HostedBuilder(LearnerBuilder):
    """A builder for a peer that may write `allowed_bytes` to the disk."""

    allowed_bytes: int
    corrects_table: bool = False  # a sweep on the LAN reads a table as its simulation does

    def __call__(self, recipe: NetworkRecipe) -> TorchLearner:
        learner = super().__call__(recipe)
        needed_bytes = _count_saved_bytes(learner, recipe)
        if needed_bytes > self.allowed_bytes:
            raise RunRefused(
                "too large",
                f"a peer of this run would write {needed_bytes / 1e6:,.2f} MB, but only "
                f"{self.allowed_bytes / 1e6:,.2f} MB are left for it. Delete old runs or raise --max-gb.",
            )
        return learner


class BuiltinDataBuilder(HostedBuilder):
    """A builder that uses a built-in dataset as a simulation does. All peers have it, so they agree on no schema."""

    def apply_schema(self, *arguments: object, **options: object) -> None:
        self.disable_schema()

    def load(self, recipe: NetworkRecipe) -> Data:
        return replace(super().load(recipe), test=self.read().test)  # also where each writer has its own test samples

    def _load_dataset(self, name: str, options: ReadOptions, encoding: Mapping[str, JSON] | None = None) -> Data:
        return load_builtin_data(name)


@dataclass(kw_only=True)
class OwnDataBuilder(HostedBuilder):
    """A builder for the owner's data, which checks the recipe and the schema that the machines have agreed on."""

    accepted_classes: tuple[str, ...] = ()

    def _prepare(self, recipe: NetworkRecipe) -> tuple[Data, Examples | None]:
        """Prepare the data, or raise `RunRefused` if the run has settings or classes that this machine rejects."""
        if misfit := find_training_misfit(asdict(recipe), self.validation):  # another peer may have added settings
            raise RunRefused("refused", f"this machine refuses the settings of the other peers: {misfit}.")
        data, validation = super()._prepare(recipe)
        parts = [part for part in (data.train, validation) if part is not None]
        check_sample_count(sum(map(len, parts)))
        accepted = respell(self.accepted_classes, data.labels)
        added = _find_added_classes(self.read(), data, [*parts, data.test])
        if foreign := [label for label in added if label not in accepted]:
            raise RunRefused(
                "other classes",
                f"other machines have classes that this machine lacks: {format_names(foreign)}. To accept them, stand "
                f"by with --classes {shell_quote(','.join(data.labels))}",
            )
        return data, validation


def _count_saved_bytes(learner: TorchLearner, recipe: NetworkRecipe) -> int:
    """Return the size of the models that a peer saves, and of the logs of the rounds that it is sure to run."""
    tensors = {tensor.data_ptr(): tensor for tensor in (*learner.model.parameters(), *learner.model.buffers())}
    models = 2 if recipe.tune or recipe.personalize else 1
    models += 1  # a model is replaced through a temporary copy
    rounds = min(recipe.rounds, recipe.stop_after) if recipe.stop_after else recipe.rounds
    return models * sum(tensor.nbytes for tensor in tensors.values()) + rounds * _MIN_BYTES_PER_ROUND


def _find_added_classes(own: Data, agreed: Data, parts: list[Examples]) -> list[str]:
    """Return the classes of the agreed schema that the owner's data neither contains nor declares."""
    known = set(respell(own.labels, agreed.labels))
    if agreed.labels and not own.labels:  # the machines have agreed to read the numbers in the target as classes
        known = {agreed.labels[index] for part in parts for index in set(part.targets.tolist())}
    return [label for label in agreed.labels if label not in known]
