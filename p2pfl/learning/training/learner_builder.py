"""Builds a learner from a dataset name and a model name once the network's recipe is known."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import msgspec

from p2pfl.data.schema.schema import decode_network_facts
from p2pfl.errors import RecipeError
from p2pfl.learning.decision import compute_decision_weights, counts_by_label
from p2pfl.learning.devices import DeviceChoice
from p2pfl.learning.learner import Loss
from p2pfl.learning.models.named import adapt_model_spec, build_model, check_training_memory
from p2pfl.learning.models.pretrained import hub_revision
from p2pfl.learning.step.device_fit import may_prefer_cpu, prefer_cpu_if_small
from p2pfl.learning.step.model_data import with_input_form
from p2pfl.learning.training.custom_metrics import CustomMetric
from p2pfl.learning.training.peer_data import PeerData
from p2pfl.learning.training.peer_data import preprocessing_privacy_warning as preprocessing_privacy_warning
from p2pfl.learning.training.peer_metrics import attach_metrics
from p2pfl.learning.training.task_metrics import task_metrics
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.optimization.losses import loss_for_model
from p2pfl.printable import shell_quote
from p2pfl.privacy.differential import PrivacyPlan
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.specs import is_file_function_reference, is_function_reference, strip_function_directory
from p2pfl.specs.dataset_names import QUADRATIC
from p2pfl.storage.models.model_files import ModelMetadata
from p2pfl.types import AUTO

_MAX_COUNTED_CLASSES = 1000  # more classes than this, such as words, would reveal too much about the data owner


@dataclass(kw_only=True)
class LearnerBuilder(PeerData):
    """A builder that stores one peer's data options and creates a `TorchLearner` when called with a recipe."""

    device: str | DeviceChoice = "cpu"  # a `DeviceChoice` may fall back to the CPU, depending on the model
    seat: str = "0"
    metrics: Sequence[CustomMetric] = ()  # user-defined metrics
    mixed_precision: str = ""  # see `TorchLearner`
    used_device: str = field(default="cpu", init=False)  # the description of the last learner's device
    _revision: Callable[[], str] = field(default=str, init=False)  # of the last model, whose weights may be replaced
    recipe: NetworkRecipe | None = field(default=None, init=False)
    plan: PrivacyPlan | None = field(default=None, init=False)  # differential privacy plan, if any
    plan_summary: str = field(default="", init=False)  # stored, since computing epsilon would block the event loop

    def __call__(self, recipe: NetworkRecipe) -> TorchLearner:
        """Load the data, build the recipe's model, and return a learner for them.

        Raises:
            RecipeError: The network's model is custom code that the local user did not specify, or the run's
                differential privacy would not cover the schema.
            DataError: The dataset cannot be loaded or converted.
            ModelError: The model cannot be built or trained.
        """
        model = self._resolve_model_name(recipe)
        data, validation_set = self._prepare(recipe)
        self.loaded, self.recipe = data, recipe
        model = adapt_model_spec(data, model)
        build_module = partial(build_model, model, data.input_shape, data.outputs)
        module = build_module(recipe.seed_for("init"))
        device = self.device if isinstance(self.device, DeviceChoice) else DeviceChoice(str(self.device))
        if may_prefer_cpu(device, model):
            device = prefer_cpu_if_small(device, module, data.train, recipe.batch_size)
        if device.name == "cpu":
            check_training_memory(module)
        learner = TorchLearner(
            module,
            data.train,
            data.test if len(data.test) else None,
            loss=_dataset_loss(self.name) or (loss_for_model(model) if recipe.loss == AUTO else None),
            metrics=task_metrics(data, weights=self._common_weights(data.labels, recipe)),
            class_names=data.labels,
            seat=self.seat,
            **recipe.learner_kwargs,
            device=device,
            mixed_precision=self.mixed_precision,
        )
        learner.build_module = build_module
        self.loaded = with_input_form(data, learner.training_examples)
        self.used_device = DeviceChoice(str(learner.device)).description
        self.plan = learner.plan
        self.plan_summary = "" if learner.plan is None else str(learner.plan)
        self._revision = partial(hub_revision, learner.model) if hub_revision(learner.model) else str
        attach_metrics(learner, self.metrics, validation_set or None)
        self._release_other_partitions(recipe)
        return learner

    def _resolve_model_name(self, recipe: NetworkRecipe) -> str:
        """Return the name of the model to build for a recipe.

        For a custom model, return the name that the local user specified, which includes its local folder.

        Raises:
            RecipeError: The recipe names custom code that the local user did not specify.
        """
        if not is_function_reference(recipe.model):
            return recipe.model
        if self.own_model is not None and not self.lacks_model_code({"model": recipe.model}):
            return self.own_model
        folder_hint = (
            " (include the folder that contains your copy)" if is_file_function_reference(recipe.model) else ""
        )
        raise RecipeError(
            f"the network trains {recipe.model}, which is custom code written by its members. If you have this code "
            f"and trust it, add --model {shell_quote(recipe.model)}{folder_hint}"
        )

    def lacks_model_code(self, settings: Mapping[str, object]) -> bool:
        """Return whether the settings name custom model code that the local user has not specified."""
        model = str(settings.get("model", ""))
        return is_function_reference(model) and strip_function_directory(
            self.own_model or ""
        ) != strip_function_directory(model)

    def facts(self) -> ModelMetadata:
        if self.loaded is None or self.recipe is None:
            return ModelMetadata()
        metadata = self.loaded.model_metadata(adapt_model_spec(self.loaded, self.recipe.model))
        weights = self._common_weights(metadata.labels, self.recipe)
        return msgspec.structs.replace(metadata, decision_weights=weights, revision=self._revision() or msgspec.UNSET)

    def _common_weights(self, labels: Sequence[str], recipe: NetworkRecipe) -> tuple[float, ...] | msgspec.UnsetType:
        counts = decode_network_facts(self.local_schema.common if self.local_schema else b"").class_counts
        if self.part is not None and recipe.stops_early:  # every member has the samples of all partitions
            counts = tuple(counts_by_label(self.read(), labels))
        return compute_decision_weights(counts, labels, recipe)

    def own_decision_weights(self) -> tuple[float, ...] | msgspec.UnsetType:
        """Return the decision weights for this peer's own samples, which suit a model that only it uses."""
        if self.loaded is None or self.recipe is None or self.part is not None:
            return self.facts().decision_weights
        labels = self.loaded.labels
        return compute_decision_weights(counts_by_label(self.loaded, labels), labels, self.recipe)

    def label_counts(self) -> dict[str, int]:
        """Return the number of training samples per class name.

        If there are no classes or too many, the total is returned under the key "examples".
        """
        if self.loaded is None:
            return {}
        if not 0 < len(self.loaded.labels) <= _MAX_COUNTED_CLASSES or self.loaded.train.targets.ndim > 1:
            return {"examples": len(self.loaded.train)}
        counts = Counter(self.loaded.train.targets.tolist())
        return {label: counts.get(index, 0) for index, label in enumerate(self.loaded.labels)}


def _dataset_loss(name: str) -> Loss | None:
    """Return the loss of a quadratic dataset, or None for any other dataset, whose targets determine the loss."""
    if name.partition(":")[0] != QUADRATIC:
        return None
    from p2pfl.data.sources.quadratic import loss_for_dataset

    return loss_for_dataset(name)
