"""Imports zeroconf with its own random generator, so that its response delays do not advance Python's global one.

A seeded dataset may be drawing from the global generator at the same time. The library's compiled modules bind
`random.randint` when they are imported, so this module has no effect if the program has already imported zeroconf.
"""

import random
import sys
from types import ModuleType

__all__ = [
    "AsyncZeroconf",
    "DNSAddress",
    "DNSCache",
    "DNSOutgoing",
    "DNSPointer",
    "DNSQuestion",
    "DNSService",
    "zeroconf",
]

_substitute = ModuleType("random")
vars(_substitute).update(vars(random), randint=random.Random().randint)
sys.modules["random"] = _substitute
try:
    import zeroconf
    from zeroconf import (  # type: ignore[attr-defined]  # public, but missing from the library's `__all__`
        DNSAddress,
        DNSCache,
        DNSOutgoing,
        DNSPointer,
        DNSQuestion,
        DNSService,
    )
    from zeroconf.asyncio import AsyncZeroconf
finally:
    sys.modules["random"] = random
