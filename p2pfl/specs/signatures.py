"""Reads the signatures of the user's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def read_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return a function's signature, even if its annotations use names that are imported only for type checkers.

    Python allows such names without quotes, and `inspect.signature` then raises NameError by default.
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
