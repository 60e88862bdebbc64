"""Loads the dataset of a simulation from its recipe or from Python objects."""

from collections.abc import Mapping
from functools import partial

import msgspec

from p2pfl.data.examples import JSON, Data
from p2pfl.data.folds import with_fold
from p2pfl.data.sources.fields import select_fields
from p2pfl.data.sources.load import load_data, to_data
from p2pfl.data.tables.declarations.schema_file import NO_GROUP
from p2pfl.data.tables.parsing.decoding import is_table
from p2pfl.data.text.reading import parse_text_source
from p2pfl.errors import DataError, RecipeError
from p2pfl.learning.learner import DatasetLike
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.recipe.auto import implies_encoding, needs_classes
from p2pfl.recipe.read_options import AUTO_OPTIONS, option_entries, read_options
from p2pfl.recipe.recipe import Recipe
from p2pfl.runtime.input_paths import input_path
from p2pfl.simulation.setup.data_split import client_key, fold_of, is_quadratic
from p2pfl.simulation.setup.problem import OWN
from p2pfl.specs import ParsedSpec, join_names, parse
from p2pfl.specs.matching import find_name


def resolve_data(
    recipe: Recipe,
    train: DatasetLike | None,
    test: DatasetLike | None,
    *,
    has_module: bool,
    reading_version: ReadingVersion = CURRENT_READING,
) -> tuple[Recipe, Data]:
    """Load the recipe's dataset or convert `train` and `test`, and return the data with the recipe that names it."""
    if train is not None:
        needs_classes = not has_module or bool(recipe.alpha or recipe.attack) or recipe.split not in ("auto", "iid")
        train, test = (select_fields(part, option_entries(recipe.ignore), recipe.target) for part in (train, test))
        data, fold = to_data(train, test, needs_classes=needs_classes or bool(recipe.clients)), fold_of(recipe)
        recipe = msgspec.structs.replace(recipe, data=train.name if isinstance(train, Data) else OWN)
        return recipe, data if fold is None else with_fold(data, fold)
    if recipe.data == OWN:
        raise RecipeError(
            "the recipe's dataset was passed as a Python object, which a recipe cannot store. Pass it again with "
            "train= and test=, or select a dataset by name with data=."
        )
    if not recipe.data:
        raise RecipeError(
            "the data setting is empty. Specify a dataset name or a file, or remove the setting to use the default."
        )
    if is_quadratic(recipe):
        recipe = with_quadratic_options(recipe)
    elif (
        recipe.target
        and not (is_table(recipe.data, recipe.target) or input_path(recipe.data).is_dir())
        and parse_text_source(recipe.data) is None
    ):
        raise RecipeError(
            f"the target setting selects a column of a .csv file, but the dataset is {recipe.data!r}. Remove the "
            "target setting."
        )
    return recipe, data_in(recipe, reading_version=reading_version)


def with_quadratic_options(recipe: Recipe) -> Recipe:
    """Write the implied options into the name of quadratic data, so that it identifies the same data in any recipe."""
    spec = parse(recipe.data)
    implied = {"groups": recipe.peers, "seed": recipe.seed_for("data")}
    if recipe.samples:
        implied["samples"] = recipe.samples
    options = {**{key: str(value) for key, value in implied.items()}, **spec.options}
    if options["groups"] != str(recipe.peers):
        raise DataError(
            f"the groups option of {recipe.data} does not match the number of peers ({recipe.peers}). Remove the "
            "groups option."
        )
    return msgspec.structs.replace(recipe, data=str(ParsedSpec(spec.name, options)))


def data_in(
    recipe: Recipe,
    *,
    reading_version: ReadingVersion = CURRENT_READING,
    one_class: bool = False,
    whole: bool = False,
    encoding: Mapping[str, JSON] | None = None,
) -> Data:
    """Load the dataset that a recipe specifies, or raise `DataError` if it cannot be loaded.

    The column that assigns the rows of a table to peers is not an input, because it often gives the target away.
    See `load_data` for the other arguments.
    """
    reload = partial(data_in, reading_version=reading_version, one_class=one_class, whole=whole, encoding=encoding)
    key = client_key(recipe) if reading_version.excludes_client_column else ""
    ignored = option_entries(recipe.ignore)
    if key and _is_text_column_without_writer(recipe):
        if recipe.clients:
            recipe = msgspec.structs.replace(recipe, data=f"{recipe.data},writer={key}")
    elif key and find_name(key, [recipe.target, *ignored]) is None and is_table(recipe.data, recipe.target):
        without_client_column = msgspec.structs.replace(recipe, ignore=join_names([*ignored, key]))
        try:
            return reload(without_client_column)
        except DataError as error:
            if error.absent_ignored_column != key:  # the split has its own message for a missing column
                raise

    settings = msgspec.structs.asdict(recipe)
    options = AUTO_OPTIONS | read_options(settings) if implies_encoding(settings) else read_options(settings)
    is_declared_table = bool(recipe.preparation) and is_table(recipe.data, recipe.target)
    data = load_data(
        recipe.data,
        **options,
        fold=fold_of(recipe),
        private=is_declared_table and recipe.privacy is not None and reading_version.applies_corrections,
        reading_version=reading_version,
        one_class=one_class,
        whole=whole,
        encoding=encoding,
        other_classes=encoding is not None,
    )
    if data.train.rows is not None and needs_classes(settings):
        from p2pfl.data.tables.encoding.samples import with_task

        data = with_task(data, "classification")

    detected_group = "" if data.train.rows is None or recipe.group else data.train.rows.schema.split_column("group")
    if detected_group and find_name(client_key(recipe), [detected_group]) and ":" not in recipe.fold:
        # Each peer gets the rows of one ID, so no ID can be held out entirely.
        return reload(msgspec.structs.replace(recipe, group=NO_GROUP))
    return data


def _is_text_column_without_writer(recipe: Recipe) -> bool:
    """Return whether the recipe's data names a column of texts, but no column of their writers."""
    source = parse_text_source(recipe.data, recipe.target or None)
    return source is not None and bool(source.text) and not source.writer
