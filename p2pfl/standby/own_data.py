"""Checks that the owner's data may be used by a standby machine, which enforces neither budgets nor policies."""

from p2pfl.budget.ledger import Ledger, name_of
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.published_datasets import read_published_datasets
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.printable import pluralize
from p2pfl.recipe.read_options import read_options
from p2pfl.standby.terms import Terms
from p2pfl.types import AUTO

_ADVICE = "A standby machine returns exact scores, so use p2pfl serve for this data."


def check_own_data(terms: Terms) -> str:
    """Read the owner's data, and return a line that describes it.

    Raises:
        UsageError: The data cannot be read, or it has a privacy budget or a policy. A copy of such data has them too.
    """
    data = LearnerBuilder(data=terms.data, options=read_options(terms.read_settings), own_model=AUTO).read()
    name = name_of(terms.data)
    published = {name_of(dataset.ledger_name): dataset.name for dataset in read_published_datasets().values()}
    store_row_hashes(name, (data.train,), spends=False, others=published)
    ledger = Ledger()
    if ledger.limit(name) is not None:
        raise UsageError(f"{terms.data} has a privacy budget. {_ADVICE}")
    if related := sorted(ledger.overlapping_datasets(name) & published.keys()):
        raise UsageError(f"{terms.data} has a policy, because it is published as {published[related[0]]}. {_ADVICE}")
    text = f"{data.name}: {pluralize(len(data.train), 'training sample')}, {pluralize(len(data.test), 'test sample')}"
    return text if data.train.rows is None else f"{text}, target {data.train.rows.schema.target!r}"
