"""Exports the scenarios of `p2pfl demo` and the model comparisons that are shown at the end of a demo."""

from typing import TYPE_CHECKING

from p2pfl.lazy_exports import lazy_getattr

if TYPE_CHECKING:
    from p2pfl.demo.keyboards import compare_keyboards
    from p2pfl.demo.members import compare_members
    from p2pfl.demo.scenarios import SCENARIOS

__all__ = ["SCENARIOS", "compare_keyboards", "compare_members"]
__getattr__ = lazy_getattr(  # the command reads the scenarios before it imports PyTorch
    __name__,
    {
        "SCENARIOS": f"{__name__}.scenarios",
        "compare_keyboards": f"{__name__}.keyboards",
        "compare_members": f"{__name__}.members",
    },
)
