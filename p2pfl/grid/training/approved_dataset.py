"""Looks up the dataset of a training request, when the owner approves the request and when training starts."""

from p2pfl.errors import Denied, UsageError
from p2pfl.grid.catalog.published_datasets import PublishedDataset, get_published_dataset
from p2pfl.grid.policy.queue import TrainingRequest
from p2pfl.grid.training.common_schema import schema_digest


def get_approved_dataset(request: TrainingRequest) -> PublishedDataset:
    """Return the published dataset of a training request, after checking that it has not changed since.

    Raises:
        Denied: If the data files have changed since publication, so that their contents are unknown.
        UsageError: If the dataset was withdrawn or replaced, or its schema has changed.
    """
    published = get_published_dataset(request.dataset)
    if published.ledger_name != request.data:
        raise UsageError(
            f"dataset {request.dataset!r} referred to {request.data} when the request was received, but now refers to "
            f"{published.ledger_name}. Publish the new data under another name, and publish the original data under "
            "this name again."
        )
    if changed := published.change_warning():
        raise Denied("data changed", changed)
    if request.schema and request.schema != schema_digest(published.schema):
        raise UsageError(
            f"the columns or classes of dataset {request.dataset!r} have changed since the request was received. The "
            "scientist must propose the training again."
        )
    return published
