"""Resolves the `clients` setting, in any of its forms, into a dataset with one named partition per peer."""

import copy
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import msgspec
import numpy as np
import torch

from p2pfl.data.clients.forms import Client, ClientData, is_flat, is_path, list_client_files, to_clients, to_indices
from p2pfl.data.clients.keys import OWNER, group_by_key, keys_in_file, select_fields, take_key
from p2pfl.data.examples import Data
from p2pfl.data.partition import Indices
from p2pfl.errors import DataError, RecipeError
from p2pfl.recipe.auto import implies_encoding
from p2pfl.recipe.read_options import option_entries
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.user_code.loading import register_function
from p2pfl.simulation.setup.data_split import client_key, labels_of
from p2pfl.simulation.setup.dataset import data_in, resolve_data
from p2pfl.simulation.setup.problem import OWN
from p2pfl.specs import create_from_spec, join_names, plugins, split_names

_POOLED_NAME = "the clients' data"


def resolve_clients(recipe: Recipe, given: Any, train: Any, test: Any) -> tuple[Recipe, ClientData]:
    """Load the clients, and return them with a recipe that has one peer for each.

    Args:
        given: The clients as a Python object, or None if the recipe's `clients` setting names them.
        train: The training data that indices, keys and functions divide, or None for the recipe's dataset.
        test: The test data on which all peers are evaluated, or None.

    Raises:
        RecipeError, DataError, UsageError: The clients are invalid, or another setting contradicts them.
    """
    for name in ("split", "alpha", "samples"):
        if getattr(recipe, name) != SETTINGS[name].default:
            raise RecipeError(f"clients and {name} both define each peer's data. Remove one of them.")
    if given is None and recipe.clients == OWN:
        raise RecipeError("the clients were Python objects, which a recipe cannot store. Pass them again as clients=.")
    source = _Source(recipe if given is None else msgspec.structs.replace(recipe, clients=OWN), train, test)
    clients = source.divide(given) if given is not None else source.divide_by_setting()
    if empty := [name for name, part in zip(clients.names, clients.parts, strict=True) if not len(part)]:
        raise DataError(f"client {empty[0]} has no training samples. Remove the client, or give it samples.")
    if recipe.peers not in (SETTINGS["peers"].default, count := len(clients.names)):
        raise RecipeError(
            f"there are {count} clients, but the peers setting or the topology has {recipe.peers} peers. Each client "
            "is one peer, so remove the setting, or use a topology of that size."
        )
    data = OWN if clients.data.name == _POOLED_NAME else source.loaded[0].data
    return msgspec.structs.replace(source.recipe, peers=count, data=data), clients


@dataclass
class _Source:
    """The dataset that the clients divide. It is loaded only if they do not bring their own data."""

    recipe: Recipe
    train: Any
    test: Any
    hidden: Sequence[str] = ()  # keys of Python data that are not inputs

    @cached_property
    def loaded(self) -> tuple[Recipe, Data]:
        if self.test is not None and self.train is None:
            raise RecipeError("test= was passed without train=. Pass both, or select a dataset by name with data=.")
        ignore = join_names([*option_entries(self.recipe.ignore), *self.hidden]) if self.hidden else self.recipe.ignore
        return resolve_data(
            msgspec.structs.replace(self.recipe, ignore=ignore), self.train, self.test, has_module=False
        )

    @property
    def data(self) -> Data:
        return self.loaded[1]

    def divide_by_setting(self) -> ClientData:
        text = self.recipe.clients
        if plugins.split_function_spec(text):
            return self.divide(self._call(text))
        if not (key := client_key(self.recipe)):
            return self.divide(list_client_files(split_names(text)))
        if self.train is None or isinstance(self.train, Data):
            is_writer = self.data.preparation.get("kind") == "text" and "text=" in self.recipe.data
            return group_by_key(self.data, *keys_in_file(self.data, self.recipe.data, OWNER if is_writer else key))
        (self.train, train_keys), (self.test, test_keys) = take_key(self.train, key), take_key(self.test, key)
        if train_keys is None:
            raise DataError(
                f"the training data has no key {key!r}. Make it a key of each sample, a column of the inputs or an "
                "attribute of the Dataset, or pass the client of every sample as an array."
            )
        self.hidden = [key] if key != self.recipe.target else []
        return self._by_keys(train_keys, test_keys)

    def divide(self, given: Any) -> ClientData:
        """Return the clients for any object that users may pass, except a function."""
        if hasattr(given, "load_partition"):
            given = self._flower_partitions(given)
        elif is_flat(given) and len({str(item) for item in given}) < len(given):  # unlike files, keys are repeated
            return self._by_keys(given, None)
        clients = to_clients(given)
        if all(is_path(client.train) or isinstance(client.train, Data) for client in clients):
            return self._from_files(clients)
        is_view = [is_flat(client.train) or self._is_subset(client.train) for client in clients]
        return self._by_indices(clients) if all(is_view) else self._from_datasets(clients)

    def _is_subset(self, value: Any) -> bool:
        whole = self.data.train if self.train is None and "loaded" in vars(self) else self.train
        return isinstance(value, torch.utils.data.Subset) and value.dataset is whole

    def _by_keys(self, train_keys: Sequence[Any], test_keys: Sequence[Any] | None) -> ClientData:
        self._reject_fold()
        return group_by_key(self.data, train_keys, test_keys)

    def _by_indices(self, clients: Sequence[Client]) -> ClientData:
        if not plugins.split_function_spec(self.recipe.clients):  # a function divides the data of each fold
            self._reject_fold()
        data = self.data
        if not len(data.test) and any(client.test is not None for client in clients):
            sources, size = (self.train, data.train), len(data.train)
        else:
            sources, size = (self.test, data.test), len(data.test)
        parts = [_indices(c.train, (self.train, data.train), len(data.train), "training", c.name) for c in clients]
        tests = [_indices([] if c.test is None else c.test, sources, size, "test", c.name) for c in clients]
        if sources[1] is data.train:
            held_out = np.unique(np.concatenate(tests))
            if len(both := np.intersect1d(held_out, np.concatenate(parts))):
                raise DataError(f"sample {both[0]} is both a training sample and a test sample. Remove one of them.")
            data = replace(data, test=data.train.subset(torch.from_numpy(held_out)))
            tests = [np.searchsorted(held_out, part) for part in tests]
        names = tuple(client.name for client in clients)
        return ClientData(data, names, tuple(parts), tuple(tests) if any(map(len, tests)) else ())

    def _from_datasets(self, clients: Sequence[Client]) -> ClientData:
        from p2pfl.data.clients.pooling import pool_datasets

        self._reject_fold()
        self._reject_other_data()
        hidden, target = [*option_entries(self.recipe.ignore), *self.hidden], self.recipe.target
        clients = [
            Client(c.name, *(select_fields(part, hidden, target) for part in (c.train, c.test))) for c in clients
        ]
        test = self.test
        if test is None and "loaded" in vars(self) and len(self.data.test):  # a function has divided the dataset
            test = self.data.test
        return pool_datasets(clients, select_fields(test, hidden, target), _POOLED_NAME)

    def _from_files(self, clients: Sequence[Client]) -> ClientData:
        from p2pfl.data.clients.pooling import pool_files

        self._reject_other_data()
        if self.test is not None or any(client.test is not None for client in clients):
            raise DataError("each client's file provides its own test samples. Remove the other test data.")
        files = [client.train if isinstance(client.train, Data) else self._load(client) for client in clients]
        is_auto = self.recipe.auto_encoding or implies_encoding(msgspec.structs.asdict(self.recipe))
        return pool_files([client.name for client in clients], files, _POOLED_NAME, is_auto=is_auto)

    def _load(self, client: Client) -> Data:
        try:
            return data_in(msgspec.structs.replace(self.recipe, data=str(client.train), clients=""), one_class=True)
        except DataError as error:
            raise DataError(f"client {client.name}: {error}") from error

    def _call(self, spec: str) -> Any:
        """Call a partitioning function with the arguments that it asks for by name."""
        register_function("clients", spec)
        providers: dict[str, Callable[[], Any]] = {
            "labels": lambda: self.data.train.targets.numpy().copy(),
            "test_labels": lambda: self.data.test.targets.numpy().copy(),
            "train": lambda: self.data.train if self.train is None or self.recipe.fold else self.train,
            "peers": lambda: self.recipe.peers,
            "seed": lambda: self.recipe.seed_for("data"),
        }
        parameters = plugins.function_parameters(spec)
        if unknown := [name for name, is_required in parameters.items() if is_required and name not in providers]:
            raise RecipeError(
                f"the clients function has the parameter {unknown[0]!r}, for which there is no value. Give it a "
                f"default, or name it one of: {', '.join(providers)}."
            )
        arguments = {name: providers[name]() for name in parameters if name in providers}
        return create_from_spec("clients", spec, {}, **arguments)

    def _flower_partitions(self, partitioner: Any) -> dict[Any, Any]:
        """Return the partitions of a Flower Datasets `Partitioner` or `FederatedDataset` by client name."""
        if hasattr(partitioner, "partitioners"):
            federated, partitioner = partitioner, next(iter(partitioner.partitioners.values()))
            with suppress(ValueError):  # there is no such split
                partitioner = federated.partitioners.get("train", partitioner)
                self.test = federated.load_split("test") if self.test is None else self.test
        partitioner = copy.deepcopy(partitioner)  # it accepts a dataset only once
        by_index = not partitioner.is_dataset_assigned() and not hasattr(self.train, "column_names")
        if by_index:
            import datasets  # a dependency of Flower Datasets

            labels = labels_of(self.data)
            columns = {"index": np.arange(len(self.data.train)), **({} if labels is None else {"label": labels})}
            partitioner.dataset = datasets.Dataset.from_dict(columns)
        else:
            if not partitioner.is_dataset_assigned():
                partitioner.dataset = self.train
            self.train = None
        partitions = [partitioner.load_partition(index) for index in range(partitioner.num_partitions)]
        names = getattr(partitioner, "partition_id_to_natural_id", {})
        if names:  # Flower has no public attribute for the column that defines the clients
            self.hidden = [partitioner._partition_by]
        return {names.get(i, i): list(part["index"]) if by_index else part for i, part in enumerate(partitions)}

    def _reject_fold(self) -> None:
        if self.recipe.fold:
            raise RecipeError(
                "cross-validation would change the samples of these clients. Remove the fold setting, or define the "
                "clients by files, by a column of a table or by a function of the labels."
            )

    def _reject_other_data(self) -> None:
        has_data = self.train is not None or self.recipe.data not in (OWN, SETTINGS["data"].default)
        if has_data and "loaded" not in vars(self) and not plugins.split_function_spec(self.recipe.clients):
            raise RecipeError(
                "the clients have their own data, so the dataset would be unused. Remove data or train, or pass the "
                "clients as indices into that dataset."
            )


def _indices(value: Any, sources: Sequence[object], size: int, role: str, client: str) -> Indices:
    indices = to_indices(value, sources, size, f"the {role} data of client {client}")
    if indices is None:
        raise DataError(f"client {client} has training indices, so its test data must be indices too.")
    return indices
