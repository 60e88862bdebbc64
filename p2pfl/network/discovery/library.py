"""Imports zeroconf with a random generator of its own, so that its delays do not advance the user's global one.

The library's compiled modules bind `random.randint` when they are imported, so it cannot be replaced afterwards.
"""

import random
import sys
from types import ModuleType

__all__ = ["zeroconf"]

sys.modules["random"] = _substitute = ModuleType("random")
vars(_substitute).update(vars(random), randint=random.Random().randint)
try:
    import zeroconf
finally:
    sys.modules["random"] = random
