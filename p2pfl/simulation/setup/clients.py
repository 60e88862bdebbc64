"""Resolves the `clients` setting, in any of its forms, into a dataset with one named partition per peer."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import msgspec

from p2pfl.data.clients.files import (
    describe_trained_test_data,
    describe_unclear_folder,
    find_clients,
    with_files_of_folder,
    with_test_file,
)
from p2pfl.data.clients.flower import read_partitions
from p2pfl.data.clients.forms import Client, ClientData, is_flat, is_path, to_clients
from p2pfl.data.clients.indices import divide_by_indices, is_selection
from p2pfl.data.clients.keys import OWNER, ClientIds, group_by_client, read_client_ids, take_key
from p2pfl.data.examples import Data
from p2pfl.data.from_python import loaded_paths
from p2pfl.data.model_call import TARGET_NAMES
from p2pfl.data.sources.fields import check_read_options, select_fields
from p2pfl.data.tables.declarations.schema_file import NO_TIME
from p2pfl.errors import DataError, RecipeError
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.recipe.auto import implies_encoding
from p2pfl.recipe.read_options import option_entries, read_options
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.user_code.loading import register_function
from p2pfl.runtime.input_paths import input_path
from p2pfl.simulation.setup.data_split import client_key
from p2pfl.simulation.setup.dataset import data_in, resolve_data
from p2pfl.simulation.setup.problem import OWN
from p2pfl.specs import create_from_spec, join_names, plugins, split_names
from p2pfl.specs.calling import describe_unknown_inputs, seeded

_POOLED_NAME = "the clients' data"
_FOLD_MESSAGE = (
    "cross-validation would change the samples of these clients. Remove the fold setting, or define the clients by "
    "files, by a column of a table or by a function of the labels."
)


def resolve_clients(
    recipe: Recipe, given: Any, train: Any, test: Any, *, reading_version: ReadingVersion = CURRENT_READING
) -> tuple[Recipe, ClientData]:
    """Load the clients, and return them with a recipe that has one peer for each.

    Args:
        given: The clients as a Python object, or None if the recipe's `clients` setting names them.
        train: The training data that indices, keys and functions divide, or None for the recipe's dataset.
        test: The test data on which all peers are evaluated, or None.
        reading_version: The rules for reading and splitting a table, which a resumed run keeps.

    Raises:
        RecipeError, DataError, UsageError: The clients are invalid, or another setting contradicts them.
    """
    for name in ("split", "alpha", "samples"):
        if getattr(recipe, name) != SETTINGS[name].neutral:
            raise RecipeError(f"clients and {name} both define each peer's data. Remove one of them.")
    if given is None and recipe.clients == OWN:
        raise RecipeError("the clients were Python objects, which a recipe cannot store. Pass them again as clients=.")

    if given is None:
        source = _Source(recipe, train, test, reading_version)
        clients = _divide_by_setting(source)
    else:
        source = _Source(msgspec.structs.replace(recipe, clients=OWN), train, test, reading_version)
        clients = _divide(source, given)

    if empty := [name for name, part in zip(clients.names, clients.parts, strict=True) if not len(part)]:
        raise DataError(f"client {empty[0]} has no training samples. Remove the client, or give it samples.")
    count = len(clients.names)
    if recipe.peers not in (SETTINGS["peers"].default, count):
        raise RecipeError(
            f"there are {count} clients, but the peers setting or the topology has {recipe.peers} peers. Each client "
            "is one peer, so remove the setting, or use a topology of that size."
        )
    data = recipe.data if train is None and clients.data.name != _POOLED_NAME else OWN
    return msgspec.structs.replace(source.recipe, peers=count, data=data), clients


@dataclass(frozen=True)
class _Source:
    """The dataset that the clients divide. It is loaded only if they do not bring their own data."""

    recipe: Recipe
    train: Any
    test: Any
    reading_version: ReadingVersion = CURRENT_READING

    @cached_property
    def data(self) -> Data:
        if self.test is not None and self.train is None:
            raise RecipeError("test= was passed without train=. Pass both, or select a dataset by name with data=.")
        return resolve_data(self.recipe, self.train, self.test, has_module=False, reading_version=self.reading_version)[
            1
        ]

    def hiding(self, key: str) -> "_Source":
        """Return the source with a key of its samples that is not an input, unless the key is the target."""
        if not key or key in ([self.recipe.target] if self.recipe.target else TARGET_NAMES):
            return self
        ignore = join_names([*option_entries(self.recipe.ignore), key])
        return replace(self, recipe=msgspec.structs.replace(self.recipe, ignore=ignore))

    def check_has_fixed_order(self) -> None:
        """Raise `RecipeError` unless the user can know the order of the training samples."""
        if self.recipe.fold:
            raise RecipeError(_FOLD_MESSAGE)
        if self.train is None and self.data.train.origin:
            raise RecipeError(
                f"p2pfl shuffles the samples of {self.recipe.data} and holds some out, so their positions cannot "
                "define the clients. Name a column as clients, pass a function of the labels, or pass arrays as train=."
            )

    def check_is_unused(self) -> None:
        """Raise `RecipeError` if a dataset was passed although the clients have their own data."""
        if self.train is not None or self.recipe.data not in (OWN, SETTINGS["data"].default):
            raise RecipeError(
                "the clients have their own data, so the dataset would be unused. Remove data or train, or pass the "
                "clients as indices into that dataset."
            )


def _divide_by_setting(source: _Source) -> ClientData:
    """Return the clients that the `clients` setting names: a partitioning function, files, or a key of the data."""
    recipe = source.recipe
    if plugins.split_function_spec(recipe.clients):
        return _divide_by_function(source)
    if not (key := client_key(recipe)):
        return _divide(source, find_clients(split_names(recipe.clients)))

    # The key, such as "writer_id", gives the client of every sample.
    if source.train is None or isinstance(source.train, Data):
        is_writer = source.data.preparation.get("kind") == "text" and "text=" in recipe.data
        return group_by_client(source.data, read_client_ids(source.data, recipe.data, OWNER if is_writer else key))
    train, train_ids = take_key(source.train, key)
    test, test_ids = take_key(source.test, key)
    if train_ids is None:
        raise DataError(
            f"the training data has no key {key!r}. Make it a key of each sample, a column of the inputs or an "
            "attribute of the Dataset, or pass the client of every sample as an array."
        )
    source = _Source(recipe, train, test).hiding(key)
    source.check_has_fixed_order()
    return group_by_client(source.data, ClientIds(train_ids, test_ids))


def _divide(source: _Source, given: Any) -> ClientData:
    """Return the clients for any object that users may pass, except a function."""
    if hasattr(given, "load_partition"):
        flower = read_partitions(given, source.train, lambda: source.data)
        if flower.are_indices:
            return divide_by_indices(source.data, to_clients(flower.partitions), source.train, source.test)
        source = _Source(source.recipe, None, flower.test if source.test is None else source.test).hiding(flower.key)
        given = flower.partitions
    if _are_client_ids(given):
        source.check_has_fixed_order()
        return group_by_client(source.data, ClientIds(given))
    clients = to_clients(given)
    if all(is_selection(client.train, [source.train]) for client in clients):
        source.check_has_fixed_order()
        return divide_by_indices(source.data, clients, source.train, source.test)
    source.check_is_unused()
    if not is_path(clients[0].train):
        check_read_options(clients[0].train, read_options(msgspec.structs.asdict(source.recipe)))
    return _pool(source, clients)


def _divide_by_function(source: _Source) -> ClientData:
    """Call a partitioning function with the arguments that it asks for by name, and return its clients."""
    recipe, spec = source.recipe, source.recipe.clients
    register_function("clients", spec)
    providers: dict[str, Callable[[], Any]] = {
        "labels": lambda: source.data.train.targets.numpy().copy(),
        "test_labels": lambda: source.data.test.targets.numpy().copy(),
        "train": lambda: source.data.train if source.train is None or recipe.fold else source.train,
    }
    arguments = partition_arguments(recipe, spec, providers)
    seeding = seeded("clients", seed=recipe.seed_for("data"))
    given: Any = create_from_spec("clients", spec, {}, seeding=seeding, **arguments)
    has_seen_data = "labels" in arguments or "train" in arguments
    if not has_seen_data:
        return _divide(source, given)

    # The function has returned the client of every sample, or each client's indices, or each client's own data.
    if _are_client_ids(given):
        return group_by_client(source.data, ClientIds(given))
    clients = to_clients(given)
    train = arguments.get("train", source.train)
    if all(is_selection(client.train, [train]) for client in clients):
        return divide_by_indices(source.data, clients, train, source.test, in_test_set="test_labels" in arguments)
    if source.test is None and len(source.data.test) > 0:
        source = replace(source, test=source.data.test)
    return _pool(source, clients)


def partition_arguments(recipe: Recipe, spec: str, data_providers: Mapping[str, Callable[[], Any]]) -> dict[str, Any]:
    """Return the arguments that a partitioning function asks for, or raise `RecipeError` if one is unknown."""
    providers = dict(data_providers)
    providers.update(peers=lambda: recipe.peers, seed=lambda: recipe.seed_for("data"))
    parameters = plugins.function_parameters(spec)
    required = [name for name, is_required in parameters.items() if is_required]
    if problem := describe_unknown_inputs(required, [*providers, "memory"]):
        raise RecipeError(f"the clients function {spec}: {problem}")
    arguments = {name: providers[name]() for name in parameters if name in providers}
    return {**arguments, "memory": {}} if "memory" in required else arguments


def _are_client_ids(given: Any) -> bool:
    """Return whether a value names the client of every sample. Unlike file names, IDs are numbers or are repeated."""
    return is_flat(given) and (not all(map(is_path, given)) or len(set(given)) < len(given))


def _pool(source: _Source, clients: Sequence[Client]) -> ClientData:
    """Join the clients' own files or datasets."""
    from p2pfl.data.clients.pooling import PoolingRules, pool_datasets, pool_loaded

    recipe = source.recipe
    if all(is_path(client.train) or isinstance(client.train, Data) for client in clients):
        return _pool_client_files(source, clients)
    if any(is_path(client.train) or is_path(client.test) for client in clients):
        raise DataError("some of the clients' data are files, and some are Python objects. Use one form for all.")
    if recipe.fold:
        raise RecipeError(_FOLD_MESSAGE)
    select = partial(select_fields, hidden=option_entries(recipe.ignore), target=recipe.target)
    selected = [Client(client.name, select(client.train), select(client.test)) for client in clients]
    test = select(source.test)
    pooled = None
    if source.reading_version.applies_corrections:
        pooled = pool_loaded(selected, test, _POOLED_NAME, PoolingRules(classes=recipe.class_names))
    pooled = pooled or pool_datasets(selected, test, _POOLED_NAME)
    return replace(pooled, source_paths=loaded_paths(*(client.train for client in clients)))


def _pool_client_files(source: _Source, clients: Sequence[Client]) -> ClientData:
    """Load each client's file, unless it is already loaded, and join the files into one dataset."""
    from p2pfl.data.clients.pooling import PoolingRules, pool_files

    recipe = source.recipe
    if source.test is not None:
        raise DataError("the clients' files provide the test samples. Remove test, or give each client a test file.")
    is_auto = recipe.auto_encoding or recipe.encoding_version > 0 or implies_encoding(msgspec.structs.asdict(recipe))
    names = [client.name for client in clients]
    files = [_load_file(_for_client(recipe, client.name, names), client, source.reading_version) for client in clients]
    are_paths = all(is_path(client.train) for client in clients)
    rules = PoolingRules(is_auto, source.reading_version.applies_corrections, recipe.class_names, are_paths)
    pooled = pool_files(names, files, _POOLED_NAME, rules)
    if note := describe_trained_test_data(pooled.names):
        pooled = replace(pooled, data=replace(pooled.data, notes=(note, *pooled.data.notes)))
    return pooled


def _for_client(recipe: Recipe, name: str, names: Sequence[str]) -> Recipe:
    """Return the recipe with the conversions that name no client, and those that name this one, without its name."""
    from p2pfl.data.clients.pooling import CLIENT_SEPARATOR

    def select(entries: str) -> str:
        selected = []
        for entry in option_entries(entries):
            client, separator, rest = entry.partition(CLIENT_SEPARATOR)
            if not separator or client not in names:
                selected.append(entry)
            elif client == name:
                selected.append(rest)
        return join_names(selected)

    return msgspec.structs.replace(recipe, factor=select(recipe.factor), recode=select(recipe.recode))


def _load_file(recipe: Recipe, client: Client, reading_version: ReadingVersion) -> Data:
    """Load a client's file. Without a test file, a part of it is held out."""
    if client.test is not None and not (is_path(client.train) and is_path(client.test)):
        raise DataError(
            f"client {client.name}: with a training file, the test data must be a file too. Pass two paths."
        )
    if isinstance(client.train, Data):
        return client.train
    client = with_files_of_folder(client)

    def load(path: object, **options: Any) -> Data:
        of_file = msgspec.structs.replace(recipe, data=str(path), clients="")
        return data_in(of_file, one_class=True, reading_version=reading_version, **options)

    try:
        if client.test is None:
            return load(client.train)
        if recipe.fold or recipe.time not in ("", NO_TIME):
            setting = "fold" if recipe.fold else "time"
            raise DataError(f"its test file and the {setting} setting both choose the test samples. Remove one.")
        train = load(client.train, whole=True)
        is_array = train.preparation.get("kind") == "array"  # arrays need no encoding
        test = load(client.test, whole=True, encoding=None if is_array else train.preparation)
        for path, data in ((client.train, train), (client.test, test)):
            if len(data.train) > 1 and data.train.rows is None:  # see `hold_back`
                raise DataError(f"{path} is already divided into training and test samples. Pass it as the only file.")
        return with_test_file(train, test)
    except DataError as error:
        cause = describe_unclear_folder(input_path(client.train)) or error
        raise DataError(f"client {client.name}: {cause}") from error
