"""States how imprecise a score is if the test rows belong to only a few groups."""

import math

import torch

from p2pfl.data.examples import Examples
from p2pfl.learning.inference.binary_metrics import wilson_interval
from p2pfl.learning.verdict.difference import effective_size
from p2pfl.printable import pluralize

_ENOUGH_GROUPS = 30


def describe_few_groups(test: Examples, accuracy: float | None) -> str:
    """Return a sentence about the scores of a test set with few groups, such as patients or devices, or else "".

    The interval counts each group as one unit, so it also holds if a model is right on all rows of a group or on none.
    """
    if test.rows is None or test.rows.groups is None:
        return ""
    groups = torch.from_numpy(test.rows.groups)
    count = len(set(groups.tolist()))
    units = effective_size(groups)
    if count == len(groups) or units >= _ENOUGH_GROUPS:
        return ""
    finding = f"The test rows belong to only {pluralize(count, 'group')}"
    interval = None if accuracy is None else wilson_interval(accuracy * units, units)
    if interval is None:
        return f"{finding}, so the error on new groups may be very different."
    low = math.floor(100 * interval[0])
    high = math.ceil(100 * interval[1])
    return f"{finding}, so the accuracy on new groups may be {low} % to {high} % (95 % confidence interval)."
