"""Reads one peer's data, and converts it to the schema that the network has agreed on."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pfl.data.examples import JSON, Examples
from p2pfl.data.from_python import with_stream_length
from p2pfl.data.images.specification import DRAFT, image_preprocessing
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.scales import KeptScale
from p2pfl.data.schema.convert import (
    ConvertedData,
    check_class_names,
    convert_to_schema,
    left_out_note,
    renumber_classes,
    validation_keys,
)
from p2pfl.data.schema.numeral_codes import numeral_codes, with_codes_as_numbers
from p2pfl.data.schema.own_schema import summable_values
from p2pfl.data.schema.public_schema import check_split_is_declared, undeclared_schema_error, with_public_schema
from p2pfl.data.schema.saved_schema import without_rare_categories
from p2pfl.data.schema.scale_check import UnitCheck, fitting_scales
from p2pfl.data.schema.schema import (
    AUTO_TRAITS,
    TensorSchema,
    column_scales,
    decode_agreed_schema,
    decode_network_facts,
    decode_summed_rows,
)
from p2pfl.data.schema.second_version import needs_second_version
from p2pfl.data.sources.builtin import BUNDLED, is_builtin_data
from p2pfl.data.sources.load import Data, image_source, is_table_source, load_data, part_of
from p2pfl.data.tables.declarations.specification import TablePreprocessing
from p2pfl.data.validation import split_train_validation
from p2pfl.errors import DataError, RecipeError
from p2pfl.learning.models.named import data_profile
from p2pfl.learning.training.converged import validation_fraction
from p2pfl.learning.training.earlier_model import EarlierModel
from p2pfl.learning.training.local_schema import SchemaConditions, build_local_schema
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.protocol.schema_types import LocalSchema
from p2pfl.recipe.auto import DataProfile, is_auto
from p2pfl.recipe.read_options import ReadOptions, encoding_version
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.runtime.input_paths import input_path
from p2pfl.storage.models.training_records import TrainingRecord
from p2pfl.types import ENCODING_VERSION


@dataclass
class PeerData:
    """One peer's data, whose reading depends on the recipe, the privacy settings and the other peers' schemas."""

    data: str | Data = "mnist10k"  # a name, path or function for `load_data`, or a loaded dataset
    part: tuple[int, int] | None = None  # one-based: (2, 5) is the second of five; `Peer` deals (0, 5)
    options: ReadOptions = field(default_factory=ReadOptions)  # how a file is read, see `load_data`
    is_demo_data: bool = False  # the data is partitioned for a demo and has no real owner
    root: Path | None = None
    own_model: str | None = None  # the model specified by the local user
    validation: float = 0.0  # fraction of the training samples held out for validation
    reports_file_notes: bool = False  # whether `notes` includes those from reading the data
    corrects_table: bool = True  # false if the user has stated --missing refuse
    loaded: Data | None = field(default=None, init=False)
    local_schema: LocalSchema | None = field(default=None, init=False)  # the schema of the local data
    kept: Mapping[str, KeptScale] = field(default_factory=dict, init=False)  # scales that the network agreed on earlier
    notes: tuple[str, ...] = field(default=(), init=False)  # notes about the last conversion of the data
    schema_notes: tuple[str, ...] = field(default=(), init=False)  # those of `notes` that depend on the schema
    earlier: EarlierModel | None = field(default=None, init=False)  # the model that the run continues from
    record: TrainingRecord | None = field(default=None, init=False)  # the rows that this model was trained on
    record_rows: Callable[..., None] | None = field(default=None, init=False)  # adds the loaded rows to a record
    is_fresh: bool = field(default=False, init=False)  # whether any training row may serve for validation
    _full_dataset: Data | None = field(default=None, init=False)
    _encoding: Mapping[str, JSON] | None = field(default=None, init=False)  # the initial model's preprocessing
    _is_private: bool = field(default=False, init=False)  # with privacy noise, the schema must not be inferred
    _is_resumed: bool = field(default=False, init=False)  # a checkpoint has fixed the schema
    _request: NetworkRecipe | None = field(default=None, init=False)  # the recipe before `auto` is resolved
    _is_network_auto: bool | None = field(default=None, init=False)  # see `NetworkFacts`; None before an agreement

    @property
    def name(self) -> str:
        return self.data.name if isinstance(self.data, Data) else self.data

    @property
    def _is_declared(self) -> bool:
        """Whether the user has declared the encoding of the data, and not only described a table's file."""
        is_loaded_table = isinstance(self.data, Data) and self.data.train.rows is not None
        return ("preparation" in self.options or is_loaded_table) and "columns" not in self.read().measured

    @property
    def _is_partitioned(self) -> bool:
        return self.part is not None

    @property
    def _has_decision_weights(self) -> bool:
        return True

    @property
    def _reading_version(self) -> ReadingVersion:
        """The rules for reading the data. A run that continues from a model keeps the rules of that model."""
        return CURRENT_READING if self.earlier is None else self.earlier.metadata.reading_version

    @property
    def _asks_for_auto(self) -> bool:
        """Whether the recipe, the user or the model that the run continues from calls for the encoding of `auto`."""
        model = self.own_model if self._request is None else self._request.model
        saved = {} if self.earlier is None else self.earlier.metadata.preparation
        is_saved = saved.get("buckets") or any(column.keys() & AUTO_TRAITS for column in saved.get("columns", ()))
        return bool(is_auto(model) or encoding_version(self.options) or is_saved or needs_second_version(saved))

    @property
    def _encoding_version(self) -> int:
        """The version of the encoding of `auto`. A continued run and a resolved recipe keep theirs."""
        if version := self.options.get("encoding_version"):
            return version
        if self.earlier is not None:
            return self.earlier.metadata.encoding_version or 1
        return 1 if self.options.get("auto_encoding") and not is_auto(self.own_model) else ENCODING_VERSION

    @property
    def read_options(self) -> ReadOptions:
        """The options for reading the data, including those that `auto` implies."""
        options = self.options | ReadOptions(auto_encoding=True, encoding_version=self._encoding_version)
        if self._is_private or not self._is_automatic:
            del options["auto_encoding"], options["encoding_version"]
        return options

    @property
    def used_encoding_version(self) -> int:
        """The version that repeats the run. It is 1 if another member has kept the network from using version 2."""
        version = encoding_version(self.read_options)
        if version > 1 and self.loaded is not None and needs_second_version(self.read().preparation):
            return version if needs_second_version(self.loaded.preparation) else 1
        return version

    @property
    def _is_automatic(self) -> bool:
        return self._asks_for_auto if self._is_network_auto is None else self._is_network_auto

    def follow(self, request: NetworkRecipe, agreed_schema: bytes = b"") -> None:
        """Set the recipe that the members request and the schema that they have, which decide how the data is read."""
        before = self.read_options
        self._request = request
        self._is_network_auto = decode_network_facts(agreed_schema).is_auto if agreed_schema else None
        kind = self._full_dataset and self._full_dataset.preparation.get("kind")
        if before != self.read_options and kind in ("table", "text"):
            self._full_dataset = None

    def continue_from(self, earlier: EarlierModel | None) -> None:
        """Set the checkpoint or initial model that determines how the data is loaded."""
        if earlier is not None and earlier.metadata.rare_categories and not self._is_declared:
            earlier = replace(earlier, metadata=without_rare_categories(earlier.metadata))
        if earlier != self.earlier:
            self.earlier, self._full_dataset = earlier, None

    def initial_schema(self, recipe: NetworkRecipe) -> bytes:
        """Return the schema to adopt from the initial model, if any. See `EarlierModel.adopted_schema`."""
        if self.earlier is None or not self.earlier.is_init:
            return b""
        self._is_resumed = False
        self._set_privacy(recipe.privacy)
        data = self.read()
        if recipe.class_names and data.labels:
            data = renumber_classes(data, recipe.class_names)[0]
        is_declared = self._is_declared or "image_size" in self.options
        return self.earlier.adopted_schema(data, is_declared=is_declared, may_send=self.earlier.may_send(recipe))

    def read(self) -> Data:
        """Load and cache the full dataset, or raise `DataError` if it cannot be read."""
        if isinstance(self.data, Data):
            return self.data
        if (data := self._full_dataset) is None:
            data = self._full_dataset = self._load_usable(self.data)
        return data

    def _load_usable(self, name: str) -> Data:
        """Load the dataset. If a named model cannot use a table as it is, make the choices that `auto` would make."""
        options = self.read_options
        try:
            return self._load_dataset(name, options, self._encoding)
        except DataError:
            is_declared = self._is_private or self._encoding or "preparation" in options
            is_plain_table = not encoding_version(options) and is_table_source(name, options)
            if self.corrects_table and is_plain_table and not is_declared:
                from p2pfl.data.tables.usable_options import ignored_columns_notes, obvious_table_options

                with suppress(DataError):  # the first error is about the options that the user has passed
                    obvious = obvious_table_options(input_path(name), options)
                    data = self._load_dataset(name, options | obvious)
                    return replace(data, notes=(*ignored_columns_notes(obvious, options), *data.notes))
            raise

    def _load_dataset(self, name: str, options: ReadOptions, encoding: Mapping[str, JSON] | None = None) -> Data:
        return load_data(
            name,
            **options,
            encoding=encoding,
            one_class=not self.is_demo_data and is_table_source(name, self.options),
            root=self.root,
            private=self._is_private,
            reading_version=self._reading_version,
        )

    def load(self, recipe: NetworkRecipe) -> Data:
        """Load this peer's partition of the dataset, using the split defined by the recipe.

        Raises:
            DataError: The dataset cannot be read.
        """
        full_dataset = self.read()
        common = decode_agreed_schema(self.local_schema.common) if self.local_schema is not None else None
        shape = common.shape if isinstance(common, TensorSchema) else ()
        if self._has_fixed_shape and shape not in ((), full_dataset.input_shape):
            # Resizing twice would lose detail.
            resized = {**full_dataset.preparation, **image_preprocessing(shape)}
            full_dataset = self._load_dataset(self.name, self.read_options, resized)
        if recipe.alpha and full_dataset.train.rows is not None:  # a label skew needs classes
            from p2pfl.data.tables.encoding.samples import with_task

            full_dataset = with_task(full_dataset, "classification")
        self.notes = ()
        if isinstance(common, TablePreprocessing):  # the record must hold the cells as `evaluate` will read them
            self.notes += tuple(
                f"the network reads the codes in column {name!r} as numbers, as another peer or an earlier model does"
                for name in numeral_codes(full_dataset)
                if name in common.numeric_columns
            )
            full_dataset = with_codes_as_numbers(full_dataset, common.numeric_columns)
        if not is_builtin_data(full_dataset):
            from p2pfl.data.sources.seen_rows import record_split

            train, test = self._keep_sides(full_dataset.train, full_dataset.test, "test")
            full_dataset = replace(full_dataset, train=train, test=test)
            self.record_rows = partial(record_split, train=train, test=test)
        samples_per_round = recipe.steps * recipe.batch_size * (1 if self.part is None else self.part[1])
        full_dataset = replace(full_dataset, train=with_stream_length(full_dataset.train, samples_per_round))
        alpha = recipe.alpha if recipe.alpha > 0 else None
        return full_dataset if self.part is None else part_of(full_dataset, self.part, alpha, recipe.seed_for("data"))

    def _keep_sides(self, train: Examples, held_out: Examples, stage: str) -> tuple[Examples, Examples]:
        if self.record is not None:
            from p2pfl.data.sources.seen_rows import keep_sides

            train, held_out, notes = keep_sides(self.record, train, held_out, stage, per_row=self._is_private)
            self.notes += notes
        return train, held_out

    @property
    def _has_fixed_shape(self) -> bool:
        """Whether the dataset is an image folder whose images are resized to a declared or default shape."""
        data = self.read()
        origin = data.train.origin if isinstance(self.data, str) and data.preparation.get("kind") == "image" else ""
        is_folder = origin != "" and (Path(origin).is_dir() or is_table_source(origin, {}))
        is_resized = "image_size" in self.options or isinstance(data.train, LazyExamples)
        return is_folder and (self._is_private or self._is_declared or is_resized)

    def check(self, privacy: PrivacySettings | None, classes: Sequence[str] = (), *, resumed: bool = False) -> None:
        """Load the dataset and check that the run's privacy settings cover everything that other peers learn about it.

        Args:
            classes: The class names declared in the recipe.
            resumed: Whether the run resumes from a checkpoint, which contains its schema.

        Raises:
            RecipeError: The run uses differential privacy, and part of the schema is not declared.
            DataError: The dataset cannot be read.
        """
        self._is_resumed = resumed
        self._set_privacy(privacy)
        self._with_public_schema(self.read(), classes)

    def _set_privacy(self, privacy: PrivacySettings | None, *, keeps_schema: bool = False) -> None:
        """Select whether the dataset is loaded in private mode, in which its schema is not inferred from the data.

        Args:
            keeps_schema: Whether to load the dataset as in a non-private run, because the model in a checkpoint was
                built for that schema.

        Raises:
            RecipeError: The run is private, and the columns of a table are not declared.
        """
        is_private = privacy is not None and not self.is_demo_data
        # A resumed run keeps its scales. With peer-level privacy, the noise also covers how they encode the rows.
        may_infer_schema = self._is_resumed and privacy is not None and privacy.unit == "peer"
        encoding = self._initial_encoding(privacy is not None)
        is_undeclared = not encoding and "preparation" not in self.options and is_table_source(self.name, self.options)
        if is_private and not may_infer_schema and is_undeclared and not image_source(self.name, self.options, True):
            raise undeclared_schema_error("columns")
        is_private = is_private and not keeps_schema
        if (is_private, encoding) != (self._is_private, self._encoding):
            self._is_private = is_private
            self._encoding = encoding
            self._full_dataset = None

    def _initial_encoding(self, has_noise: bool) -> Mapping[str, JSON] | None:
        """Return the earlier model's preprocessing if the run needs a declaration and the user has given none."""
        earlier = self.earlier
        if earlier is None or self.options.keys() & {"preparation", "image_size"} or not isinstance(self.data, str):
            return None
        saved, is_public = earlier.metadata.preparation, earlier.may_share or not has_noise
        if saved.get("kind") == "image":
            applies = (earlier.is_init or DRAFT in saved) and bool(image_source(self.data, self.options, has_noise))
        else:  # a run that adopted its encoding keeps it when it is resumed
            has_encoding = saved.get("kind") == "table" and (
                earlier.is_init or earlier.metadata.reading_version.cleans_cells
            )
            applies = has_encoding and has_noise and is_table_source(self.data, self.options)
        return saved if applies and is_public else None

    def _with_public_schema(self, data: Data, classes: Sequence[str], common: bytes = b"") -> ConvertedData:
        """Return the dataset converted to a schema that may be disclosed to other peers."""
        if not self._is_private:
            return ConvertedData(data)
        agreed_labels = decode_agreed_schema(common).labels if common else ()
        if self._is_resumed:
            return with_public_schema(replace(data, measured=frozenset()), agreed_labels)
        converted = with_public_schema(data, classes, agreed_labels)
        if self.earlier is None or self.earlier.is_init:
            check_split_is_declared(data)
        return converted

    def apply_schema(
        self,
        agreed_schema: bytes,
        classes: Sequence[str] = (),
        *,
        decided: bool = False,
        privacy: PrivacySettings | None = None,
    ) -> None:
        """Set the shared schema to which the local data is converted from now on.

        Args:
            agreed_schema: The encoded schema (see `data.schema.schema`). If empty, the schema that this peer would
                choose without other peers is used.
            classes: The classes that the network has decided to predict.
            decided: Whether the schema was fixed by an earlier run that this run resumes.
            privacy: The privacy settings of the run. If set, no statistics of the data are sent to other peers.

        Raises:
            DataError: The dataset cannot be read or contains none of the classes.
            RecipeError: The run uses differential privacy, and part of the schema is not declared.
        """
        self._is_resumed = decided
        self._set_privacy(privacy)
        full_dataset = self._with_public_schema(self.read(), classes, agreed_schema).data
        if decided and agreed_schema:
            full_dataset = convert_to_schema(full_dataset, decode_agreed_schema(agreed_schema)).data
        is_text = full_dataset.preparation.get("kind") == "text"
        self.local_schema = build_local_schema(
            full_dataset,
            agreed_schema,
            classes,
            self._request or NetworkRecipe(),
            SchemaConditions(
                is_decided=decided,
                is_declared=self._is_private or self._is_declared,
                is_private=self._is_private,
                is_partitioned=self._is_partitioned,
                has_decision_weights=self._has_decision_weights,
                asks_for_auto=self._asks_for_auto and not (is_text and privacy),  # `auto` keeps a GRU under noise
                kept_scales=lambda: self.kept,
            ),
        )

    def scales(self, columns: Collection[str]) -> dict[str, KeptScale]:
        """Return the agreed scales of the given columns, except for those that the local values do not fit."""
        if self.local_schema is None:
            return {}
        common = decode_agreed_schema(self.local_schema.common)
        scales: dict[str, KeptScale] = {**column_scales(common)} if isinstance(common, TablePreprocessing) else {}
        for name, rows in decode_summed_rows(self.local_schema.common).items():
            scales[name] += (float(rows),)
        return fitting_scales(self.read(), {name: scales[name] for name in columns if name in scales})

    def column_values(self, columns: Collection[str]) -> dict[str, npt.NDArray[np.float64]]:
        """Return the numeric values of the given columns for all training rows."""
        return summable_values(self.read(), columns)

    def disable_schema(self) -> None:
        """Disable schema conversion, so that the local data is used unchanged regardless of other peers' schemas."""
        self.local_schema, self._is_resumed = None, True

    def profile(self) -> DataProfile:
        """Return the shape of the data in the agreed schema. Call `apply_schema` first."""
        if self.local_schema is None:
            return data_profile(self.read())
        common = decode_agreed_schema(self.local_schema.common)
        profile = data_profile(
            convert_to_schema(self._with_public_schema(self.read(), common.labels).data, common).data
        )
        facts = decode_network_facts(self.local_schema.common)
        return replace(
            profile, is_current=profile.is_current and facts.is_auto, has_split_classes=facts.has_split_classes
        )

    def _convert(self, recipe: NetworkRecipe) -> tuple[Data, Data]:
        """Return this peer's data in the agreed schema, and in its own."""
        self._set_privacy(recipe.privacy, keeps_schema=self._is_resumed and self.local_schema is None)
        public = self._with_public_schema(
            self.load(recipe), recipe.class_names, self.local_schema.common if self.local_schema else b""
        )
        data = public.data
        self.notes += (data.main_notes if self.reports_file_notes else ()) + public.notes
        if self.local_schema is not None:
            common = decode_agreed_schema(self.local_schema.common)
            is_subset = bool(recipe.class_names) or self._is_private  # the user has chosen the classes
            is_new_run = self.earlier is None or self.earlier.is_init
            if is_new_run and not is_subset:
                check_class_names(data, common.labels)
            is_strict = is_new_run and not self._is_partitioned  # the partitions of one file have the same units
            units = UnitCheck(decode_summed_rows(self.local_schema.common), is_strict)
            converted = convert_to_schema(data, common, units)
            data = replace(converted.data, left_out=None) if is_subset else converted.data
            self.schema_notes = (*converted.notes, *filter(None, [left_out_note(data)]))
            self.notes += self.schema_notes
            is_declared = self._is_declared and data.preparation.get("kind") == "table"
            if is_declared and self.local_schema.common != self.local_schema.standalone:
                self.notes += (
                    "the preprocessing declared by another peer is used instead of the one declared on this peer",
                )
        return data, public.data

    def _prepare(self, recipe: NetworkRecipe) -> tuple[Data, Examples | None]:
        """Return this peer's data in the agreed schema, and the validation samples that were held out of it."""
        data, local = self._convert(recipe)
        is_default = self._is_private and not self._is_declared and "image_size" not in self.options
        if self._has_fixed_shape and (is_default or data.input_shape != self.read().input_shape):
            self.notes += (
                f"images are resized to {'x'.join(map(str, data.input_shape))} (channels x height x width). To use "
                "another shape, pass the same --image-size or --image-shape to all peers.",
            )
        validation_set = None
        if self.validation and self._is_private and isinstance(data.train, LazyExamples):
            raise RecipeError(
                f"with differential privacy, validation samples are selected by their content, but "
                f"{data.train.reason}. Remove --validation."
            )
        if fraction := validation_fraction(data.train, self.validation, recipe):
            keys = validation_keys(data.train, local, data)
            train, validation_set = split_train_validation(data.train, fraction, recipe.seed_for("data"), keys)
            if self.record_rows is not None and not self.is_fresh:
                train, validation_set = self._keep_sides(train, validation_set, "validation")
                self.record_rows = partial(self.record_rows, validation=(train, validation_set))
            data = replace(data, train=train)
        return data, validation_set

    def _release_other_partitions(self, recipe: NetworkRecipe) -> None:
        """Drop the cached dataset if this peer uses one partition, and `read` can quickly load the same data again."""
        data = self.read()
        is_bundled = self.name in BUNDLED and is_builtin_data(data)
        if self.part is not None and is_bundled and data.preparation.get("kind") == "image" and not recipe.stops_early:
            self._full_dataset = None


def preprocessing_privacy_warning(data: str, privacy: PrivacySettings | None, target: str | None = None) -> str:
    """Return a warning if differential privacy does not cover the preprocessing of a CSV table, and "" otherwise.

    Means and standard deviations are computed from the rows. An outlier therefore changes the inputs of all rows, not
    just its own gradient.
    """
    if privacy is None or not is_table_source(data, {"target": target}):
        return ""
    return (
        "the privacy guarantee (epsilon) does not cover the means, standard deviations, categories, missing-value "
        "codes and test split that are computed from the rows of a .csv file"
    )
