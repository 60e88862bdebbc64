"""Looks up the private names of other libraries, which any release of those libraries may remove.

`tests/support/private_names.py` lists every such name, and what happens without it.
"""

from types import ModuleType
from typing import Any

from p2pfl.errors import UsageError


def find_private(owner: object, path: str) -> Any:
    """Return the attribute at a dotted path, or None if it is missing."""
    for name in path.split("."):
        owner = getattr(owner, name, None)
    return owner


def require_private(owner: object, path: str, feature: str) -> Any:
    """Return the attribute at a dotted path, or raise `UsageError` with the feature that cannot work without it."""
    value = owner
    try:
        for name in path.split("."):
            value = getattr(value, name)
    except AttributeError:
        raise UsageError(describe_missing(owner, path, feature)) from None
    return value


def describe_missing(owner: object, path: str, feature: str) -> str:
    """Return the message for a feature that needs a missing attribute of a module or an object."""
    kind = type(owner)
    owner_name = owner.__name__ if isinstance(owner, ModuleType) else f"{kind.__module__}.{kind.__name__}"
    return (
        f"{feature} needs {owner_name}.{path}, which the installed release of that library lacks. Upgrade p2pfl, or "
        "install an earlier release of the library."
    )
