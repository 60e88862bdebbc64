"""Converts the samples that a user passes with a module to the agreed schema, and checks that the module fits it."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import torch
from torch import nn

from p2pfl.data.examples import Data
from p2pfl.data.feature_ranges import feature_indices
from p2pfl.data.from_python import to_examples
from p2pfl.data.model_call import extract_logits
from p2pfl.data.sources.loaded_samples import LoadedSamples, have_same_encoding
from p2pfl.errors import ModelError, RecipeError, suppress_warnings
from p2pfl.learning.learner import Loss, Metric
from p2pfl.learning.modules import copy_module, lazy_tensor_names, preserve_rng_state
from p2pfl.learning.step.dry_run import run_with_conversions, trial_batch
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.learning.training.peer_data import PeerData
from p2pfl.learning.training.task_metrics import task_metrics
from p2pfl.printable import format_names, pluralize
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.storage.models.model_files import ModelMetadata

MEASURED_COLUMNS_ERROR = (
    "this run uses differential privacy, but load_data has computed the scales and categories of the table from its "
    "rows, which epsilon does not cover. Declare them with load_data(…, preparation=FILE)."
)
_ENCODING_NOTE = (
    "the module is trained on the columns, scales and classes that the peers have agreed on. To encode its inputs, "
    "use Result.preparation and Result.labels instead of those of load_data."
)
_TRIAL_SAMPLES = 2


@dataclass(kw_only=True)
class ModuleData(PeerData):
    """The samples from `load_data` of a peer that trains the user's own module.

    Attributes:
        is_shared: Whether all peers are known to have this encoding, so that they need no agreement.
        datasets: The training and test samples of the last conversion.
    """

    samples: LoadedSamples
    is_shared: bool = False
    datasets: tuple[Any, Any] = field(default=(None, None), init=False)

    @property
    def _asks_for_auto(self) -> bool:
        return bool(self.read().encoding_version)

    @property
    def _is_partitioned(self) -> bool:
        return self.samples.is_partition

    @property
    def _has_decision_weights(self) -> bool:
        return False

    def _is_secret(self, privacy: PrivacySettings | None) -> bool:
        """Return whether the encoding was measured on private samples, so that it must be neither sent nor saved."""
        return privacy is not None and bool(self.read().measured)

    def initial_schema(self, recipe: NetworkRecipe) -> bytes:
        return b"" if self._is_secret(recipe.privacy) else super().initial_schema(recipe)

    def apply_schema(
        self,
        agreed_schema: bytes,
        classes: Sequence[str] = (),
        *,
        decided: bool = False,
        privacy: PrivacySettings | None = None,
    ) -> None:
        is_secret = self._is_secret(privacy)
        if is_secret and "columns" in self.read().measured and not (self.is_shared or self._is_partitioned):
            raise RecipeError(MEASURED_COLUMNS_ERROR)
        if is_secret or (self.is_shared and not decided):
            self.disable_schema()
        else:
            super().apply_schema(agreed_schema, classes, decided=decided, privacy=privacy)

    def check_stored_reading(self) -> None:
        """Raise `RecipeError` if `load_data` has corrected a table that the resumed run read without corrections."""
        rows = self.read().train.rows
        version = self._reading_version
        if rows is not None and rows.is_corrected and not version.applies_corrections:
            raise RecipeError(
                "cannot resume, because load_data now reads or splits this table differently than when the run "
                f"started. Load it with load_data(…, reading_version={version.value}), or start a new run."
            )

    def prepare(self, module: nn.Module, recipe: NetworkRecipe, *, is_final: bool) -> nn.Module:
        """Set `datasets` to the samples in the agreed schema, and return the module to build the learner from.

        Args:
            is_final: Whether the schema can no longer change. Until then, a module may have other sizes.

        Raises:
            DataError: The samples do not fit the schema.
            ModelError: The schema is final, and the module needs other sizes.
        """
        data = self.read() if self.local_schema is None else self._convert(recipe)[0]
        self.datasets = self.samples.as_given(data)
        self.loaded = None if self._is_secret(recipe.privacy) else data
        if self.local_schema is None:
            return module
        misfit = self._describe_misfit(module, data)
        is_lazy = bool(lazy_tensor_names(module))  # its first batch fixes its sizes
        if (misfit or is_lazy) and self._may_change_width and not is_final:
            self.local_schema = replace(self.local_schema, is_provisional=True)
            return copy_module(module) if is_lazy else module
        if misfit and self.encoding_note:  # otherwise, the learner's trial batch reports the cause
            raise ModelError(misfit)
        return module

    def metrics(self, loss: Loss | None) -> dict[str, Metric]:
        """Return the metrics that a named model would get for the last conversion."""
        return {} if self.loaded is None else task_metrics(self.loaded, loss)

    @property
    def encoding_note(self) -> str:
        """A sentence if the samples that the user holds no longer suit the module, or else ""."""
        return _ENCODING_NOTE if self.loaded is not None and not have_same_encoding(self.loaded, self.read()) else ""

    @property
    def _may_change_width(self) -> bool:
        """Whether the number of inputs depends on the other members."""
        data = self.read()
        has_columns = data.preparation.get("kind") == "table" or feature_indices(data.preparation, data.input_shape)
        return bool(has_columns)

    @property
    def is_provisional(self) -> bool:
        return self.local_schema is not None and self.local_schema.is_provisional

    def facts(self, given: ModelMetadata | None = None) -> ModelMetadata:
        """Return the metadata of the model file. Of the metadata that the user has `given`, replace the encoding."""
        own = ModelMetadata() if self.loaded is None else self.loaded.model_metadata()
        if given is None or not self.encoding_note:
            return given or own
        names = ("input_shape", "outputs", "task", "labels", "preparation", "reading", "encoding_version")
        return msgspec.structs.replace(given, **{name: getattr(own, name) for name in names})

    def _describe_misfit(self, module: nn.Module, data: Data) -> str:
        """Return the sizes that the module needs for the last conversion, or "" if it fits or cannot be tried."""
        try:
            outputs = _count_outputs(module, self.datasets[0])
        except ModelError as error:
            cause = f"As it is, {error}"
        else:
            has_new_classes = len(data.labels) > len(self.read().labels)
            is_one_logit = outputs == 1 and len(data.labels) == 2
            if outputs is None or outputs >= data.outputs or is_one_logit or not has_new_classes:
                return ""
            cause = f"It has {pluralize(outputs, 'output')}."
        shape = data.input_shape
        inputs = pluralize(shape[0], "input") if len(shape) == 1 else f"inputs of shape {list(shape)}"
        classes = f" ({format_names(data.labels)})" if data.labels else ""
        return (
            f"the module does not fit the columns and classes that the peers have agreed on. Build it with {inputs} "
            f"and {pluralize(data.outputs, 'output')}{classes} at all peers. {cause}"
        )


def _count_outputs(module: nn.Module, train: Any) -> int | None:
    """Return the number of scores per sample, or None if it is unknown. Raise `ModelError` if the inputs do not fit."""
    try:
        step = BatchLoss(copy_module(module).eval(), None)
    except Exception:  # a custom module can raise any exception, and still train without being copied
        return None
    with preserve_rng_state(step.device), suppress_warnings(), torch.no_grad():
        inputs, targets = step.prepare(*trial_batch(to_examples("train", train), _TRIAL_SAMPLES))
        logits = extract_logits(run_with_conversions(step, inputs, targets))
    if logits is None or logits.ndim not in (1, 2):
        return None
    return 1 if logits.ndim == 1 else logits.shape[1]
