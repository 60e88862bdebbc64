"""Joins the clients' own files or Python datasets into one dataset, in which all share one encoding."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader

from p2pfl.data.clients.forms import Client, ClientData
from p2pfl.data.examples import Data, Examples
from p2pfl.data.from_python import is_array_pair, to_data, to_examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.partition import Indices
from p2pfl.data.scales import KeptScale
from p2pfl.data.schema.agreement import (
    UNKNOWN_VALUE,
    classes_option,
    find_renamed_classes,
    merge_classes,
    recode_options,
)
from p2pfl.data.schema.convert import convert_to_schema
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema, local_scales, summable_values
from p2pfl.data.schema.scale_check import ScaleFinding, UnitCheck, check_scales, describe_findings, finding_remedies
from p2pfl.data.schema.schema import decode_agreed_schema, decode_summed_rows, encode_schema
from p2pfl.data.sources.fields import sample_fields
from p2pfl.data.sources.loaded_samples import (
    LoadedSamples,
    find_loaded_samples,
    have_same_encoding,
    with_loader_of,
    with_test_samples,
)
from p2pfl.data.tables.declarations.specification import TablePreprocessing, decode_table_preprocessing
from p2pfl.errors import DataError
from p2pfl.lazy_torch import on_cpu
from p2pfl.printable import format_names, printable
from p2pfl.specs.matching import unify_spellings

_EXAMPLE_CELLS = re.compile(r"^(column '.+?'(?:: read| is read as text\. If)) .+?(?=\. (?:To|If) | are measurements)")


CLIENT_SEPARATOR = "/"  # as in --factor north/weight=0.4536, which applies to one client's file


@dataclass(frozen=True)
class PoolingRules:
    """How the clients' files are compared and encoded.

    Attributes:
        is_auto: Whether the run chooses the encoding of the columns automatically.
        is_strict: Whether to refuse suspect units and names of classes. A run of an earlier release has accepted them.
        classes: The classes that the user has listed, which confirms their names.
        are_paths: Whether the run reads the files itself, so that its options apply to them.
    """

    is_auto: bool = False
    is_strict: bool = True
    classes: Sequence[str] = ()
    are_paths: bool = False

    def prefix(self, client: str) -> str:
        """Return what precedes a column in an option for one client."""
        return client + CLIENT_SEPARATOR if self.are_paths else ""


@dataclass(frozen=True)
class _JoinedSources:
    """Several sources of samples as one."""

    samples: Any  # an (inputs, targets) pair or a Dataset, or None if there are no sources
    parts: tuple[Indices, ...]  # the indices of each source's samples


def pool_datasets(clients: Sequence[Client], test: Any, name: str) -> ClientData:
    """Join Python datasets. All peers are evaluated on `test` or, if it is None, on all the clients' test data.

    Raises:
        DataError: A client's data is empty, is a stream, or has another shape than that of the others.
    """
    train = _join_sources({f"client {client.name}": client.train for client in clients})
    own_tests = {f"client {client.name}": client.test for client in clients}
    tests = _join_sources({**own_tests, "test": test})
    data = to_data(train.samples, tests.samples, name)
    data = replace(data, notes=(*data.notes, *_loader_notes(clients)))
    if isinstance(data.train, LazyExamples) and not data.train.is_standard:
        keys = sample_fields(clients[0].train)
        if keys:  # extend the explanation of why built-in models cannot use these samples
            data.train.reason += (
                f" (the keys are {format_names(keys)}; name the target with target=, and hide keys with ignore=)"
            )
    *test_parts, common_test = tests.parts
    has_own_tests = any(len(part) > 0 for part in test_parts)
    return ClientData(
        data,
        names=tuple(client.name for client in clients),
        parts=train.parts,
        test_parts=tuple(test_parts) if has_own_tests else (),
        common_test=None if test is None else common_test,
    )


def _loader_notes(clients: Sequence[Client]) -> Iterator[str]:
    """Yield a note for each option that differs between the clients' DataLoaders, because all peers share one value."""
    loaders = {client.name: client.train for client in clients if isinstance(client.train, DataLoader)}
    consequences = {
        "batch_size": "All peers train with the batch_size setting of the run.",
        "drop_last": "All peers treat an incomplete batch in the same way.",
        "collate_fn": "All peers use that of the first client. Move a client's own processing into its Dataset.",
    }
    if not loaders:
        return
    first, *others = loaders
    for option, consequence in consequences.items():
        for name in others:
            if getattr(loaders[name], option) != getattr(loaders[first], option):
                yield f"the DataLoaders of clients {first} and {name} differ in {option}. {consequence}"
                break


def pool_files(names: Sequence[str], files: Sequence[Data], name: str, rules: PoolingRules) -> ClientData:
    """Join loaded files, which agree on columns and classes as live peers do. Scales come from all training rows.

    Args:
        names: The client of each file.
        name: The name of the joined dataset.

    Raises:
        DataError: The files are incompatible. The message names the client and the difference.
    """
    agreement = merge_schemas(_schema_reports(names, files, rules.is_auto), classes=_all_classes(files))
    if agreement.refused:
        raise DataError("the clients' data does not match:\n" + "\n".join(agreement.differences))
    schema = decode_agreed_schema(agreement.common)
    suspicions = [_suspect_classes(names, files, rules)] if schema.labels and rules.is_strict else []
    if isinstance(schema, TablePreprocessing):
        check = UnitCheck(decode_summed_rows(agreement.common), rules.is_strict)
        suspicions.append(_suspect_units(names, [[*check_scales(data, schema, check)] for data in files], rules))
    _refuse_suspicions([each for each in suspicions if each.lines], rules)
    notes = list(agreement.remarks)
    converted = []
    own_notes = {}
    for client, data in zip(names, files, strict=True):
        try:
            result = convert_to_schema(data, schema)
        except DataError as error:
            raise DataError(f"client {client}: {error}") from error
        converted.append(result.data)
        own_guesses = _guess_notes(data)
        own_notes[client] = [note for note in (*data.notes, *result.notes) if note not in own_guesses]
    notes += (*_group_notes(own_notes), *_guess_notes(converted[0]))
    _check_same_shape({client: data.input_shape for client, data in zip(names, converted, strict=True)})

    pooled = replace(
        converted[0],
        name=name,
        train=_join_examples([data.train for data in converted]),
        test=_join_examples([data.test for data in converted]),
        notes=tuple(dict.fromkeys(notes)),  # without duplicates
        holders=(),
    )
    parts = _consecutive_ranges([len(data.train) for data in converted])
    test_parts = _consecutive_ranges([len(data.test) for data in converted])
    return ClientData(pooled, tuple(names), parts, test_parts, files=tuple(converted))


def pool_loaded(clients: Sequence[Client], test: Any, name: str, rules: PoolingRules) -> ClientData | None:
    """Join samples from `load_data` in one encoding. Return None if they already have one, or are other samples.

    Raises:
        DataError: The clients' files are incompatible, or the encoding of `test` is unknown.
    """
    loaded: list[LoadedSamples] = []
    for client in clients:
        if (samples := find_loaded_samples(client.train, client.test)) is None:
            return None
        loaded.append(samples)
    if all(have_same_encoding(samples.data, loaded[0].data) for samples in loaded):
        return None
    pooled = pool_files([client.name for client in clients], [samples.data for samples in loaded], name, rules)
    agreed = pooled.data
    if test is not None:
        with_test = None if find_loaded_samples(test) is None else with_test_samples(agreed, test)
        if with_test is None or with_test.labels != agreed.labels:
            raise DataError(
                "load_data has encoded the clients' files differently, so test must also come from load_data, and "
                "have only their classes. Pass load_data(…, whole=True).test, or give each client its own test data."
            )
        test = with_loader_of(test, with_test.test)
    converted = [
        Client(client.name, *samples.as_given(data))
        for client, samples, data in zip(clients, loaded, pooled.files, strict=True)
    ]
    joined = pool_datasets(converted, test, name)
    data = replace(joined.data, labels=agreed.labels, outputs=agreed.outputs, preparation=agreed.preparation)
    return replace(joined, data=replace(data, notes=(*agreed.notes, *data.notes), measured=agreed.measured))


class _Suspicion(NamedTuple):
    """A difference between the clients that has two readings. See `UsageError.resolved_by` for `remedies`."""

    lines: Sequence[str]
    remedies: Mapping[str, str]


def _refuse_suspicions(suspicions: Sequence[_Suspicion], rules: PoolingRules) -> None:
    """Raise `DataError` with all suspicions, if there are any."""
    if not suspicions:
        return
    lines = [line for suspicion in suspicions for line in suspicion.lines]
    if not rules.are_paths:
        lines.append("Pass an option for a column to the load_data call of that client.")
    error = DataError("\n".join(["the clients' data does not seem to match:", *lines]))
    raise error.resolved_by(suspicions[0].remedies if rules.are_paths else {})


def _suspect_classes(names: Sequence[str], files: Sequence[Data], rules: PoolingRules) -> _Suspicion:
    """Return a line for each client that seems to have other names for classes, and one on how to confirm them."""
    listed, *lists = unify_spellings([rules.classes, *(data.labels for data in files)])
    if all(set(labels) <= set(listed) for labels in lists):
        return _Suspicion([], {})
    lines = []
    recodings = []
    for index, pairs in find_renamed_classes(lists, is_table=files[0].preparation.get("kind") == "table").items():
        fix = f"rename them to {format_names([*pairs.values()])}"
        if target := str(files[index].preparation.get("target", "")):
            options = recode_options(rules.prefix(names[index]) + target, pairs)
            fix = f"add {options}"
            if UNKNOWN_VALUE not in pairs.values():
                recodings.append(options)
        lines.append(
            f"client {names[index]}: the classes {format_names([*pairs])} may have other names at the other clients. "
            f"If they mean the same, {fix}."
        )
    confirmation = f"If the classes differ, confirm that with {classes_option(lists)}."
    remedies = {"to rename the classes": " ".join(recodings)} if len(recodings) == len(lines) else {}
    remedies["to keep the classes"] = classes_option(lists)
    return _Suspicion([*map(printable, (*lines, confirmation))] if lines else [], remedies)


def _suspect_units(names: Sequence[str], findings: Sequence[Sequence[ScaleFinding]], rules: PoolingRules) -> _Suspicion:
    """Return the lines about suspect units. Of the findings on a column, keep those that need the least change."""
    by_column: dict[str, dict[str, ScaleFinding]] = {}
    for client, own in zip(names, findings, strict=True):
        for finding in own:
            by_column.setdefault(finding.column, {})[client] = finding
    selected: list[tuple[str, ScaleFinding]] = []
    for by_client in by_column.values():
        clear = {client: each for client, each in by_client.items() if each.factor or each.recoding} or by_client
        if len(clear) == len(names):  # the clients contradict each other, so the first one's unit stays
            first = clear[names[0]]
            clear = {client: each for client, each in clear.items() if each.is_larger != first.is_larger} or clear
        selected += clear.items()
    lines = [f"client {client}: {finding.describe(rules.prefix(client))}" for client, finding in selected]
    kept = [finding for _, finding in selected]
    prefixes = [rules.prefix(client) for client, _ in selected]
    return _Suspicion(describe_findings(kept, lines), finding_remedies(kept, prefixes))


def _guess_notes(data: Data) -> Sequence[str]:
    if data.preparation.get("kind") != "table":
        return ()
    from p2pfl.data.tables.encoding.auto import guess_notes

    table = decode_table_preprocessing(data.preparation)
    return guess_notes(table, table)


def _group_notes(notes_by_client: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield each note once with its clients. Of notes that differ only in their example cells, the first is shown."""
    groups: dict[str, dict[str, str]] = {}
    for client, notes in notes_by_client.items():
        for note in notes:
            groups.setdefault(_EXAMPLE_CELLS.sub(r"\1", note), {}).setdefault(client, note)
    for group in groups.values():
        clients = f"{'clients' if len(group) > 1 else 'client'} {format_names([*group])}"
        yield f"{'all clients' if len(group) == len(notes_by_client) > 1 else clients}: {next(iter(group.values()))}"


def _schema_reports(names: Sequence[str], files: Sequence[Data], is_auto: bool) -> tuple[tuple[str, bytes], ...]:
    """Return each client's name and encoded schema, as a live peer reports them, but with the scales of all files."""
    scales = _pooled_scales(files)
    reports = []
    for name, data in zip(names, files, strict=True):
        # Present the scales as already agreed (`kept`), and the data as known to all members (`dealt`).
        schema = build_peer_schema(data, kept=scales, dealt=True, is_sent=False)
        schema = msgspec.structs.replace(schema, is_auto=is_auto)
        reports.append((name, encode_schema(schema)))
    return tuple(reports)


def _pooled_scales(files: Sequence[Data]) -> dict[str, KeptScale]:
    """Return the scale and the number of values of each scaled column over all files. A deviation of 0 becomes 1."""
    columns_per_file = unify_spellings([list(local_scales(data)) for data in files])
    columns = {column for file_columns in columns_per_file for column in file_columns}
    values_per_file = [summable_values(data, columns) for data in files]
    scales: dict[str, KeptScale] = {}
    for column in columns:
        pooled = np.concatenate([values[column] for values in values_per_file])
        mean, std = float(pooled.mean()), float(pooled.std())
        scales[column] = (mean, std, float(len(pooled))) if std else (mean, 1.0)
    return scales


def _all_classes(files: Sequence[Data]) -> tuple[str, ...]:
    """Return the union of the files' classes, or () if a file has no classes.

    Unless all classes are declared, merging schemas takes clients without a class in common for a misspelling.
    Simulated clients often have disjoint classes on purpose.
    """
    if not all(data.labels for data in files):
        return ()
    return merge_classes(unify_spellings([data.labels for data in files]))


def _join_examples(examples: Sequence[Examples]) -> Examples:
    """Concatenate sets of samples in order. Joining by halves copies each sample only about log2(n) times."""
    if len(examples) == 1:
        return examples[0]
    middle = len(examples) // 2
    return _join_examples(examples[:middle]).followed_by(_join_examples(examples[middle:]))


def _join_sources(sources: Mapping[str, Any]) -> _JoinedSources:
    """Concatenate (inputs, targets) pairs or Datasets in order. A source that is None gets an empty part.

    Args:
        sources: The sources by their name in error messages.
    """
    present = {name: source for name, source in sources.items() if source is not None}
    samples: Any = None
    sizes: dict[str, int] = {}
    if present and all(map(is_array_pair, present.values())):
        sizes = {name: len(inputs) for name, (inputs, _) in present.items()}
        samples = _join_array_pairs(present)
    elif present:
        datasets = {name: to_examples(name, source) for name, source in present.items()}
        sizes = {name: len(dataset) for name, dataset in datasets.items()}
        samples = _join_datasets(list(datasets.values()))
    return _JoinedSources(samples, _consecutive_ranges([sizes.get(name, 0) for name in sources]))


def _join_array_pairs(pairs: Mapping[str, Any]) -> tuple[Any, Any]:
    """Concatenate named (inputs, targets) pairs into one, or raise `DataError` if lengths or shapes do not match."""
    for name, (inputs, targets) in pairs.items():
        if len(inputs) != len(targets):
            raise DataError(f"{name} has {len(inputs)} inputs but {len(targets)} targets. Provide one per input.")
    _check_same_shape({name: np.shape(inputs)[1:] for name, (inputs, _) in pairs.items()})
    all_inputs, all_targets = zip(*pairs.values(), strict=True)
    return _join_arrays(all_inputs), _join_arrays(all_targets)


def _join_datasets(datasets: Sequence[Examples]) -> LazyExamples:
    """Concatenate datasets without reading them. The first one that is read on demand provides the loader settings.

    Raises:
        DataError: A dataset is a stream.
    """
    lazy = [dataset for dataset in datasets if isinstance(dataset, LazyExamples)]
    if any(dataset.is_stream for dataset in lazy):
        raise DataError("a client's data cannot be an IterableDataset. Pass a Dataset that has a length.")
    if lazy:
        return LazyExamples.wrap(ConcatDataset(datasets), lazy[0].loader)
    return LazyExamples.wrap(ConcatDataset(datasets))


def _join_arrays(arrays: Sequence[Any]) -> Any:
    """Join tensors, arrays or DataFrames. DataFrames are matched by their column names."""
    arrays = on_cpu(arrays)
    if all(isinstance(array, torch.Tensor) for array in arrays):
        return torch.cat(list(arrays))
    if all(hasattr(array, "columns") for array in arrays):
        import pandas as pd

        return pd.concat(arrays)
    return np.concatenate([np.asarray(array) for array in arrays])


def _consecutive_ranges(sizes: Sequence[int]) -> tuple[Indices, ...]:
    """Return consecutive indices in groups of the given sizes, such as ([0, 1], [2, 3, 4]) for the sizes 2 and 3."""
    return tuple(np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1]))


def _check_same_shape(shape_by_client: Mapping[str, tuple[int, ...]]) -> None:
    """Raise `DataError` if the clients' input shapes differ. The message names one client per shape."""
    client_by_shape = {shape: client for client, shape in shape_by_client.items()}
    if len(client_by_shape) > 1:
        listing = ", ".join(f"{list(shape)} at {client}" for shape, client in client_by_shape.items())
        raise DataError(f"the clients' inputs have different shapes: {listing}. Convert them to one shape.")
