"""Attacks a data owner's model updates as an honest-but-curious neighbor could, to measure what they leak.

`resolve` builds the training problem of a recipe, and `audit.audit` attacks it and returns a `Report`.
"""

from typing import TYPE_CHECKING

from p2pfl.lazy_exports import lazy_getattr

if TYPE_CHECKING:
    from p2pfl.audit import audit
    from p2pfl.audit.report import Report
    from p2pfl.simulation.setup.resolve import resolve

__all__ = ["Report", "audit", "resolve"]

__getattr__ = lazy_getattr(
    __name__,
    {"Report": "p2pfl.audit.report", "audit": "p2pfl.audit.audit", "resolve": "p2pfl.simulation.setup.resolve"},
)
