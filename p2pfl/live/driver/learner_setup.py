"""Builds a peer's learner for the network's recipe, along with the model metadata that the protocol needs."""

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Protocol, TypeAlias, TypedDict, runtime_checkable
from weakref import WeakSet

import msgspec
import torch
from msgspec import structs
from torch import nn

from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.shares.frozen_weights import (
    without_frozen,
)
from p2pfl.data.examples import Data, Examples
from p2pfl.data.from_python import check_independent_rows, to_learner_datasets
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.scales import KeptScale
from p2pfl.data.schema.schema import decode_agreed_schema, have_same_meaning
from p2pfl.data.validation import split_train_validation
from p2pfl.errors import ModelError, RecipeError, UnsharedStatistics, UsageError
from p2pfl.learning.devices import DeviceChoice, explain_device_errors
from p2pfl.learning.learner import (
    DEFAULT_RNG_LOCK,
    DatasetLike,
    HasSampleCount,
    Learner,
    Loss,
    Metric,
    OptimizerFactory,
    ScheduleFactory,
)
from p2pfl.learning.modules import check_own_training
from p2pfl.learning.step.proximal_term import ProximalTerm
from p2pfl.learning.training.converged import validation_fraction
from p2pfl.learning.training.custom_metrics import CustomMetric
from p2pfl.learning.training.default_lr import TableShape, limit_default_lr, table_shape
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.learning.training.module_data import ModuleData
from p2pfl.learning.training.neighbor_loss import check_supports_local_loss
from p2pfl.learning.training.peer_data import PeerData
from p2pfl.learning.training.peer_metrics import attach_metrics
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.defaults import add_peer_defaults, can_measure_loss, profile_of_rows, relies_on_loss
from p2pfl.live.driver.frozen_setup import exclude_frozen, with_frozen_buffers, with_frozen_hashes
from p2pfl.live.driver.learner_checks import (
    check_noise,
    check_public_encoding,
    check_secure_aggregation,
    check_step_correction,
    check_steps_hidden,
)
from p2pfl.optimization.losses import AUTO
from p2pfl.privacy.aggregation.totals import Values
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.protocol.messages import Settings
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.schema_types import LocalSchema
from p2pfl.recipe.auto import (
    DataProfile,
    LearnerAbilities,
    choose_topology,
    is_auto,
    private_table_defaults,
    rules_out_default_auto,
)
from p2pfl.recipe.from_settings import build_network_recipe, effective_settings, resolve_auto
from p2pfl.recipe.protocol_rules import build_averaging, build_protocol_rules, build_slice_sizes
from p2pfl.recipe.recipe import NetworkRecipe, may_average_statistics
from p2pfl.recipe.settings.conditions import RunFacts
from p2pfl.recipe.unused import describe_unused, find_unused, given_settings
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS, import_user_function
from p2pfl.specs import is_function_reference, plugins
from p2pfl.storage.models.checkpoint import CheckpointContents, CheckpointFiles
from p2pfl.storage.models.model_files import CheckpointMetadata
from p2pfl.vectors.layout import Vector, vector_digest
from p2pfl.vectors.state import Stateful

Build: TypeAlias = Callable[[NetworkRecipe], Learner]  # called in a worker thread once the network's recipe is known


@runtime_checkable
class HasSchema(Protocol):
    """A learner builder that knows the schema of its data (columns, classes and shapes). See `LearnerBuilder`."""

    local_schema: LocalSchema | None
    notes: tuple[str, ...]
    kept: Mapping[str, KeptScale]

    def apply_schema(
        self,
        agreed_schema: bytes,
        classes: Sequence[str] = (),
        *,
        decided: bool = False,
        privacy: PrivacySettings | None = None,
    ) -> None: ...

    def disable_schema(self) -> None: ...

    def scales(self, columns: Collection[str]) -> Mapping[str, KeptScale]: ...

    def column_values(self, columns: Collection[str]) -> Mapping[str, Values]: ...

    def __call__(self, recipe: NetworkRecipe) -> Learner: ...


@runtime_checkable
class OpenEndedBuilder(Protocol):
    """A builder of a learner that decides when its training ends. See `ProtocolRules.is_open_ended`."""

    def complete_settings(self, settings: Settings) -> Settings:
        """Return the network's settings with this learner's defaults, or raise `RecipeError` if it cannot use them."""
        ...

    def __call__(self, recipe: NetworkRecipe) -> Learner: ...


def _with_random_seed(recipe: NetworkRecipe) -> NetworkRecipe:
    """Return a copy of the recipe with a fresh random seed, keeping the data and topology seeds.

    Otherwise two runs that differ by one peer would produce sums whose difference is exactly that peer's model.
    """
    fixed_seeds = {"data_seed": recipe.seed_for("data"), "topology_seed": recipe.seed_for("topology")}
    return msgspec.structs.replace(recipe, seed=1 + secrets.randbits(31), **fixed_seeds)


def _set_proximal_term(learner: Learner, recipe: NetworkRecipe) -> None:
    """Add the recipe's proximal term to the learner's loss, or raise `RecipeError` if the learner cannot use it."""
    if isinstance(learner, TorchLearner) and (learner.plan is None or learner.plan.wanted.unit != "sample"):
        learner.proximal_term = ProximalTerm(recipe.prox, recipe.share) if recipe.has_prox_in_loss else None
    elif recipe.has_prox_in_loss:
        raise RecipeError(
            f"with reset_optimizer, prox is a term of the loss, which this peer's {type(learner).__name__} does not "
            "support. Use a TorchLearner without DP-SGD, or remove prox or reset_optimizer."
        )


def _sample_count(learner: Learner, recipe: NetworkRecipe) -> int:
    """Return the learner's number of training samples, or 0 if the recipe does not weight peers by samples.

    Raises:
        RecipeError: If the count is needed, but the learner has no samples or does not report their number.
    """
    if recipe.weighting != "examples":
        return 0
    if not isinstance(learner, HasSampleCount):
        raise RecipeError(
            f"the network weights peers by their number of training samples, but this peer's {type(learner).__name__} "
            "does not report that number. Add an `examples` property like that of TorchLearner, or set weighting = "
            "peers."
        )
    if learner.examples < 1:
        raise RecipeError(
            "the network weights peers by their number of training samples, but this peer has no samples. Provide "
            "training data, or set weighting = peers."
        )
    return learner.examples


class LearnerOptions(TypedDict, total=False):
    """The arguments of `TorchLearner` that come from the user rather than from the recipe."""

    loss: Loss | None
    optimizer: OptimizerFactory | None
    schedule: ScheduleFactory | None
    metrics: Mapping[str, Metric]
    device: DeviceChoice
    mixed_precision: str


@dataclass(frozen=True)
class LearnerSetup:
    """The local inputs for building a peer's learner: the model, the data, and any initial weights or checkpoint."""

    model: nn.Module | Build
    datasets: tuple[DatasetLike | None, DatasetLike | None] = (None, None)  # a module's training and test data
    learner_options: LearnerOptions = field(default_factory=LearnerOptions)  # used if `model` is a module
    seat: str = "0"
    init: Path | None = None
    resumed: tuple[CheckpointMetadata, CheckpointFiles] | None = None
    encrypted: bool = True  # whether connections are encrypted and authenticated
    has_real_data: bool = False  # whether the data is real, rather than partitioned for a demo
    metrics: Sequence[CustomMetric] = ()  # custom metrics, used if `model` is a module
    validation: float = 0.0  # fraction of the training samples to hold out, if `model` is a module
    restores_device: bool = False  # whether the module returns to its original device, because the user chose none
    has_live_defaults: bool = True  # whether open settings get the choices of `auto`, or the defaults of a simulation
    module_data: ModuleData | None = None  # converts `datasets` if they come from `load_data`
    is_schema_final: bool = True  # otherwise, a module that does not fit the schema waits for the other members
    _learners: WeakSet[TorchLearner] = field(default_factory=WeakSet, compare=False)  # shared with modified copies

    @property
    def schema_source(self) -> HasSchema | ModuleData | None:
        """The part of this setup that agrees on a schema with the other peers, if there is one."""
        return self.model if isinstance(self.model, HasSchema) else self.module_data

    def with_converted_data(self) -> "LearnerSetup":
        """Return a setup that keeps a module's samples as the last build has converted them."""
        if self.module_data is None:
            return self
        return replace(self, datasets=self.module_data.datasets, module_data=None)

    def stop_workers(self) -> None:
        """Stop the DataLoader workers of all learners that were built."""
        for learner in list(self._learners):
            learner.stop_workers()

    def unused_setting_warnings(self, recipe: NetworkRecipe, requested: Settings, learner: object) -> list[str]:
        """Return warnings about the requested settings that have no effect under the network's recipe."""
        if not isinstance(self.model, nn.Module | LearnerBuilder) or not isinstance(learner, TorchLearner):
            return []  # a custom learner may read any setting
        facts = RunFacts(
            "live",
            lacks_buffers=not [*learner.model.buffers()],
            lacks_partition=isinstance(self.model, nn.Module) or self.model.part is None,
            has_given_weights=isinstance(self.model, nn.Module),
            has_optimizer_object=self.learner_options.get("optimizer") is not None,
        )
        return describe_unused(find_unused(recipe, given_settings(requested, requested), facts))

    def may_be_fixed_by_network(self, error: UsageError, settings: Settings) -> bool:
        """Return whether a build error can be fixed by a setting that another peer can still request."""
        follows_network = isinstance(self.model, HasSchema) and isinstance(error, ModelError)
        candidates = (error.setting, "model" if follows_network else "")
        return any(setting and setting not in settings for setting in candidates)

    @explain_device_errors()
    def build(
        self,
        settings: Settings,
        agreed_schema: bytes = b"",
        *,
        include_frozen: bool = False,
        peers: int = 0,
    ) -> tuple[Prepared, Learner]:
        """Build the learner for the network's settings, and return it with the `Prepared` event for the protocol.

        Intended to run in a worker thread.

        Args:
            agreed_schema: The encoded schema that all members agreed on. If empty, the schema of the local data is
                used.
            include_frozen: Whether to share frozen parameters too.
            peers: The number of peers that the topology is chosen for, if it exceeds `min_peers`.

        Raises:
            RecipeError: If the model or data is incompatible with the settings.
        """
        with DEFAULT_RNG_LOCK:  # a custom function may draw initial weights from the global random generator
            self.stop_workers()
            if isinstance(self.model, OpenEndedBuilder):  # as with `auto`, the defaults of the peer that starts win
                prepared, learner = self._build(self.model.complete_settings(settings), include_frozen)
                fingerprint = build_network_recipe(settings).fingerprint
                rules = replace(prepared.rules, is_open_ended=True)
                return replace(prepared, settings=settings, request_fingerprint=fingerprint, rules=rules), learner
            requested = build_network_recipe(settings)
            peers = max(peers, requested.min_peers)
            abilities = self._abilities()
            chosen = self._choose_settings(settings, agreed_schema, peers, abilities)
            prepared, learner = self._build_chosen(settings, chosen, include_frozen)
            if relies_on_loss(settings, chosen) and not self.uses_auto(settings) and not can_measure_loss(learner):
                chosen = self._choose_settings(settings, agreed_schema, peers, LearnerAbilities())
                prepared, learner = self._build_chosen(settings, chosen, include_frozen)
            if prepared.settings != settings:
                prepared = replace(prepared, settings=settings, request_fingerprint=requested.fingerprint)
            if "topology" in chosen and "topology" not in settings:
                prepared = replace(prepared, suits_peers=lambda count: choose_topology(count) == choose_topology(peers))
            return prepared, learner

    def uses_auto(self, settings: Settings) -> bool:
        """Return whether `auto` chooses the model: on request, or by default for the user's own files."""
        if rules_out_default_auto(settings):
            return False
        default = self.model.own_model if isinstance(self.model, LearnerBuilder) and self.resumed is None else None
        return is_auto(settings.get("model", default))

    def _abilities(self) -> LearnerAbilities:
        if not isinstance(self.model, nn.Module | LearnerBuilder):  # a function may return any learner
            return LearnerAbilities()
        has_own_schedule = self.learner_options.get("schedule") is not None
        return LearnerAbilities(
            measures_loss=True,
            may_lower_lr=self.learner_options.get("optimizer") is None and not has_own_schedule,
            may_change_rounds=not has_own_schedule,
            may_personalize=isinstance(self.model, LearnerBuilder),  # that needs a copy, which a module may not allow
        )

    def _choose_settings(
        self, requested: Settings, agreed_schema: bytes, peers: int, abilities: LearnerAbilities
    ) -> Settings:
        """Select the data's schema, and return the requested settings with the choices of `auto` or the defaults."""
        uses_auto = self.uses_auto(requested)
        has_defaults = self.has_live_defaults and self.resumed is None and not uses_auto
        settings = {"model": AUTO, **requested} if uses_auto else resolve_auto(requested, None, peers)
        if uses_auto and "model" not in requested and "lr" in requested:  # a default never changes a stated rate
            settings = {"rollback": False, **settings}
        if has_defaults:
            settings = add_peer_defaults(settings, peers, abilities)
        recipe = build_network_recipe(settings)
        if self.schema_source is not None:
            self._select_schema(self.schema_source, agreed_schema, recipe)
        if uses_auto:
            return resolve_auto(settings, self._profile() if isinstance(self.model, LearnerBuilder) else None, peers)
        if has_defaults and recipe.privacy is not None and (profile := self._profile()) is not None:
            return {**settings, **private_table_defaults(settings, profile)}
        return settings

    def _profile(self) -> DataProfile | None:
        """Return the shape of the data, or None if only the user's code knows it."""
        if isinstance(self.schema_source, PeerData):
            return self.schema_source.profile()
        return profile_of_rows(to_learner_datasets(*self.datasets).train) if isinstance(self.model, nn.Module) else None

    def _build_chosen(self, requested: Settings, chosen: Settings, include_frozen: bool) -> tuple[Prepared, Learner]:
        """Build the learner. A common model that no peer has asked for is only a preference."""
        is_required = is_auto(requested.get("model")) or "common_model" in requested
        if is_required or not chosen.get("common_model"):
            return self._build_with_statistics(chosen, include_frozen)
        settings = {name: value for name, value in chosen.items() if name != "common_model"}
        prepared, learner = self._build_with_statistics(settings, include_frozen)
        return replace(prepared, rules=replace(prepared.rules, prefers_common_model=True)), learner

    def _build_with_statistics(self, settings: Settings, include_frozen: bool) -> tuple[Prepared, Learner]:
        """Build the learner, and average the running statistics of its model unless a peer has set `buffers`."""
        try:
            return self._build_with_lr(settings, include_frozen)
        except UnsharedStatistics:
            if "buffers" in settings or not may_average_statistics(build_network_recipe(settings)):
                raise
        return self._build_with_lr({**settings, "buffers": "mix"}, include_frozen)

    def _build_with_lr(self, settings: Settings, include_frozen: bool) -> tuple[Prepared, Learner]:
        """Build the learner, with a lower learning rate if none is set and its data is a table that needs one."""
        prepared, learner = self._build(settings, include_frozen)
        if "lr" in settings or self.resumed is not None or self.learner_options.get("optimizer") is not None:
            return prepared, learner
        recipe = build_network_recipe(settings)
        lr = limit_default_lr(recipe, self._table_shape(learner))
        return (prepared, learner) if lr == recipe.lr else self._build({**settings, "lr": lr}, include_frozen)

    def _table_shape(self, learner: Learner) -> TableShape | None:
        data = self.model.loaded if isinstance(self.model, LearnerBuilder) else self.datasets[0]
        if isinstance(data, Data):
            return table_shape(data)
        if isinstance(self.model, nn.Module) and isinstance(learner, TorchLearner) and learner.own_examples is not None:
            return table_shape(learner.own_examples)
        return None

    def _build(self, settings: Settings, include_frozen: bool) -> tuple[Prepared, Learner]:
        """Build the learner for the network's settings, and the `Prepared` that describes it to the protocol."""
        recipe = build_network_recipe(settings)
        if recipe.steps and "epochs" in settings:
            raise RecipeError("the network's settings specify both epochs and steps. Set only one of the two.")
        learner = self._create_learner(recipe)
        check_secure_aggregation(learner, recipe, self.encrypted)
        sample_count = _sample_count(learner, recipe)
        frozen = exclude_frozen(learner, recipe, include_frozen, isinstance(self.model, nn.Module | HasSchema))
        averaging = build_averaging(recipe, learner.layout, self.seat, num_samples=sample_count)
        check_step_correction(learner, recipe, averaging)

        hides_size = recipe.privacy is not None and recipe.privacy.unit == "peer"
        if hides_size and self.resumed is None:
            check_steps_hidden(recipe)
        if averaging.method.rule is not None and averaging.method.rule.asks_losses:
            check_supports_local_loss(learner, averaging.method.rule.name)

        # Load the model that training starts from.
        vector, saved = self._load_initial_state(learner, averaging, recipe)
        averaging.store_private_tensors(vector)
        shared = averaging.shared  # other peers see only the shared layers, and the rest may differ
        if not include_frozen:  # the frozen weights now come from the checkpoint, if there is one
            frozen = with_frozen_hashes(frozen, learner, shared.layout)
        frozen = with_frozen_buffers(frozen, learner, shared.layout)

        prepared = Prepared(
            settings=settings,
            fingerprint=structs.replace(recipe, common_model=False).fingerprint,  # the agreement compares that
            rules=replace(
                build_protocol_rules(recipe),
                totals=learner.layout.digits,
                hides_size=hides_size,
                ends_with_extra_pairs=self.has_live_defaults,
            ),
            layout=shared.layout.digest,
            tensors=shared.layout.describe(),
            bytes=shared.layout.framed_bytes,
            # the data fingerprint is not protected by noise
            data="" if getattr(learner, "plan", None) or recipe.privacy else learner.data,
            vector=vector,
            init=vector_digest(shared.extract(vector)),
            effective_settings=effective_settings(settings),
            averaging=averaging,
            share_bytes=averaging.max_share_bytes,
            full_share_bytes=averaging.full_model_bytes,
            slice_bytes=build_slice_sizes(recipe, shared.layout),
            encoded=averaging.is_compressed,
            examples=sample_count,
            count_examples=partial(_sample_count, learner, recipe) if isinstance(learner, OpenEndedBuilder) else None,
            relayed=averaging.forwarded_neighbors,
            local_schema=None if self.schema_source is None else self.schema_source.local_schema,
            frozen=frozen,
            code=self._code_digests(recipe),
        )
        return _with_checkpoint(prepared, saved), learner

    def _create_learner(self, recipe: NetworkRecipe) -> Learner:
        """Create the learner for a recipe, and check that it can train on the local data as the recipe requires."""
        local_recipe = _with_random_seed(recipe) if self.has_real_data and recipe.secure else recipe
        if isinstance(self.model, nn.Module):
            module, options = self.model, self.learner_options
            if (samples := self.module_data) is not None:
                module = samples.prepare(module, recipe, is_final=self.is_schema_final)
                options = {**options, "metrics": {**samples.metrics(options.get("loss")), **options.get("metrics", {})}}
            train, test, validation_data = self.with_converted_data()._split_validation(recipe)
            learner: Learner = TorchLearner(
                module,
                train,
                test,
                seat=self.seat,
                **local_recipe.learner_kwargs,
                **options,
            )
        else:
            learner = self.model(local_recipe)
            check_noise(learner, recipe, self.has_real_data)
        if isinstance(learner, TorchLearner):
            self._learners.add(learner)
            if self.resumed is None:  # a resumed run cannot change its loss
                check_own_training(learner.model, learner.chosen_loss)
            if self.has_real_data and recipe.privacy is not None:
                if not isinstance(self.model, HasSchema):
                    check_public_encoding(learner)
                if recipe.privacy.unit != "peer":
                    check_independent_rows(learner.own_examples, learner.training_examples)
        _set_proximal_term(learner, recipe)
        if self.module_data is not None and self.module_data.is_provisional:
            return learner
        is_builtin = isinstance(self.model, HasSchema) and not is_function_reference(recipe.model)
        is_known_compatible = is_builtin and recipe.loss == AUTO  # so that no trial batch is needed
        if isinstance(learner, TorchLearner) and not is_known_compatible:
            learner.try_first_batch()
        if isinstance(self.model, nn.Module) and isinstance(learner, TorchLearner):
            attach_metrics(learner, self.metrics, validation_data)
        return learner

    def module_examples(self) -> Examples | None:
        """Return the training and validation samples of a module, if they are split from the same data."""
        if not self.validation or self.datasets[0] is None:
            return None
        with DEFAULT_RNG_LOCK:  # the tensors may be on a GPU that only one thread can use. See `device_lock`.
            return to_learner_datasets(*self.datasets).train

    def _code_digests(self, recipe: NetworkRecipe) -> dict[str, str]:
        """Return a source code digest for each custom function in the recipe, keyed by setting name.

        Peers compare these digests to detect that they run different code.
        """
        references = {key: plugins.split_function_spec(str(getattr(recipe, key))) for key in PLUGIN_SETTINGS}
        functions = {key: plugins.get_function(key, name[0]) for key, name in references.items() if name is not None}
        model = getattr(self.model, "own_model", None)
        if model is not None and is_function_reference(recipe.model):
            functions["model"] = import_user_function(model)
        if not functions:
            return {}
        from p2pfl.recipe.user_code.source_digests import hash_function_source

        digests = {key: hash_function_source(function) for key, function in functions.items()}
        return {key: digest for key, digest in digests.items() if digest}

    def _split_validation(
        self, recipe: NetworkRecipe
    ) -> tuple[DatasetLike | None, DatasetLike | None, Examples | None]:
        """Return the training, test and validation data. The validation data is None unless it was requested."""
        if not (self.validation or recipe.stops_early or recipe.personalize):
            return *self.datasets, None
        data = to_learner_datasets(*self.datasets)
        if not (fraction := validation_fraction(data.train, self.validation, recipe)):
            return *self.datasets, None
        if data.train is None or (self.validation and isinstance(data.train, LazyExamples)):
            raise RecipeError(
                "a validation split requires training data that is in memory. Pass train as a pair of tensors or "
                "arrays."
            )
        train, validation_data = split_train_validation(data.train, fraction, recipe.seed_for("data"))
        return train, data.test, validation_data

    def _select_schema(self, model: HasSchema | ModuleData, agreed_schema: bytes, recipe: NetworkRecipe) -> None:
        """Set the schema for building the model: the network's schema if there is one, or else the checkpoint's."""
        if isinstance(model, PeerData):
            model.follow(recipe, agreed_schema or (self.resumed[0].meaning.encode() if self.resumed else b""))
        if self.resumed is None:
            saved = model.initial_schema(recipe) if isinstance(model, PeerData) else b""
            model.apply_schema(agreed_schema or saved, recipe.class_names, decided=bool(saved), privacy=recipe.privacy)
        elif self.resumed[0].meaning:
            saved = self.resumed[0].meaning.encode()
            if agreed_schema and not have_same_meaning(*map(decode_agreed_schema, (agreed_schema, saved))):
                raise RecipeError(
                    "cannot resume, because the network uses different columns or classes than the checkpoint. Start "
                    "a new run without --resume, in a new --out folder."
                )
            model.apply_schema(agreed_schema or saved, recipe.class_names, decided=True, privacy=recipe.privacy)
        else:  # a checkpoint without a schema was trained on data that each peer scaled by itself
            if isinstance(model, ModuleData):
                model.check_stored_reading()
            model.disable_schema()

    def _load_initial_state(
        self, learner: Learner, averaging: PeerAverager, recipe: NetworkRecipe
    ) -> tuple[Vector, CheckpointContents | None]:
        """Initialize the learner from a checkpoint, if there is one, and return its parameters and that checkpoint."""
        if self.resumed is not None:
            checkpoint, generations = self.resumed
            if build_network_recipe(checkpoint.settings).resume_fingerprint != recipe.resume_fingerprint:
                raise RecipeError(
                    "cannot resume, because the network's training settings differ from those of the checkpoint. "
                    "Start a new run without --resume, in a new --out folder."
                )
            saved = generations.read(learner.layout)
            learner.load(saved.vector)
            if saved.learner is not None and isinstance(learner, Stateful):
                learner.restore(saved.learner)
            if saved.algorithm is not None:
                averaging.restore(without_frozen(learner.layout, saved.algorithm.tensors), saved.vector)
            return saved.vector, saved
        vector = torch.empty(learner.layout.size, dtype=learner.layout.torch_dtype)
        learner.parameters(vector)
        return vector, None


def _with_checkpoint(prepared: Prepared, saved: CheckpointContents | None) -> Prepared:
    """Add the progress of the run that the peer resumes, if any."""
    if saved is None:
        return prepared
    metadata, model_round = saved.metadata, saved.model_metadata.round if saved.model_metadata else None
    return replace(
        prepared,
        round=metadata.round,
        model_round=model_round,
        seats=metadata.seats,
        selection=saved.selection,
        secure_average=saved.secure_average,
    )
