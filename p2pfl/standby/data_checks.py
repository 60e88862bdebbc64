"""Checks that data may be used by a standby machine, which enforces neither privacy budgets nor policies."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from p2pfl.budget.ledger import Ledger, counted, name_of
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.budget.shared_budgets import strip_reader_options
from p2pfl.data.examples import Data, Examples
from p2pfl.data.sources.builtin import load_builtin_data
from p2pfl.data.tables.parsing.decoding import is_table
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.published_datasets import read_published_datasets
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.printable import format_names, pluralize
from p2pfl.recipe.read_options import read_options
from p2pfl.runtime.opened_files import OpenedFiles, watch_calls
from p2pfl.specs.matching import respell
from p2pfl.standby.record import RunRefused
from p2pfl.standby.terms import OWNER_POLICY, Terms
from p2pfl.types import AUTO

_ADVICE = "A standby machine returns scores without noise, so use p2pfl serve for this data."


def read_own_data(terms: Terms) -> Data:
    """Return the owner's data in its own encoding, or raise `UsageError` if it cannot be read."""
    return LearnerBuilder(data=terms.data, options=read_options(terms.read_settings), own_model=AUTO).read()


def check_own_data(terms: Terms, data: Data | None = None) -> str:
    """Check the owner's data, and return a line that describes it. Call it inside `refuse_protected_files`.

    Args:
        data: The result of `read_own_data`, if it has been read inside the same block.

    Raises:
        UsageError: The data cannot be read, is too small, or has a privacy budget or a policy.
    """
    if data is None:
        data = read_own_data(terms)
    _check_unprotected(terms.data, name_of(terms.data), (data.train, data.test))
    check_sample_count(len(data.train))
    unlisted = [label for label in respell(data.labels, terms.classes) if label not in terms.classes]
    if terms.classes and unlisted:
        raise UsageError(
            f"a standby machine trains on all classes of its data. Add {format_names(unlisted)} to --classes."
        )
    text = f"{data.name}: {pluralize(len(data.train), 'training sample')}, {pluralize(len(data.test), 'test sample')}"
    return text if data.train.rows is None else f"{text}, target {data.train.rows.schema.target!r}"


def check_sample_count(samples: int) -> None:
    """Raise `RunRefused` if a model would be trained on too few of the owner's samples."""
    if samples < OWNER_POLICY.min_samples:
        raise RunRefused(
            "too few samples",
            f"this machine has {pluralize(samples, 'training sample')}, but a standby machine needs at least "
            f"{OWNER_POLICY.min_samples}. For less data, use p2pfl serve with a policy that lowers min_samples.",
        )


def check_builtin_data(spec: str) -> None:
    """Raise `RunRefused` if the owner has given a built-in dataset a privacy budget or a policy."""
    if counted() or _published_names():
        data = load_builtin_data(spec)
        _check_unprotected(spec, strip_reader_options(spec), (data.train, data.test))


@contextmanager
def refuse_protected_files() -> Iterator[None]:
    """Raise `RunRefused` if the owner's code opens a file with a budget or a policy inside the block.

    A function can change the rows so that their hashes no longer match, but it has to read them first.
    """
    protected = {strip_reader_options(name) for name in counted() | _published_names().keys()}
    if not protected:
        yield
        return
    opened = OpenedFiles()
    with opened.record(), watch_calls():
        yield
    for file in map(Path.resolve, opened.states):
        names = protected.intersection(map(str, (file, *file.parents)))
        if file.is_file() and (is_table(file) or file.suffix == ".npz"):  # it may be a copy
            names.add(str(file))
        for name in sorted(names):
            _check_unprotected(f"the project's code reads {name}, which", name)


def _check_unprotected(subject: str, name: str, examples: Sequence[Examples] = ()) -> None:
    """Raise `RunRefused` if the dataset with this ledger name, or one with the same rows, has a budget or a policy."""
    published = _published_names()
    store_row_hashes(name, examples, spends=False, others=published)
    ledger = Ledger()
    if ledger.limit(name) is not None:
        raise RunRefused("protected data", f"{subject} has a privacy budget. {_ADVICE}")
    if related := sorted(ledger.overlapping_datasets(name) & published.keys()):
        problem = f"{subject} has a policy, because it is published as {published[related[0]]}"
        raise RunRefused("protected data", f"{problem}. {_ADVICE}")


def _published_names() -> dict[str, str]:
    """Return the name under which each dataset is published, by its name in the ledger."""
    return {name_of(dataset.ledger_name): dataset.name for dataset in read_published_datasets().values()}
