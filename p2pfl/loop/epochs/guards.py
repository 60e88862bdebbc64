"""Recognizes the training that must not be given a longer epoch."""

from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import OneCycleLR

from p2pfl.errors import UsageError
from p2pfl.loop.instances import find_instance

PRIVACY_REASON = "this site trains with differential privacy, and repeating its rows would exceed the planned epsilon."
_PRIVACY_ATTRIBUTES = {"autograd_grad_sample_hooks", "privacy_engine"}  # that Opacus and its forks attach


def is_private(model: nn.Module, optimizers: Sequence[object], loader: object = None) -> bool:
    """Return whether Opacus, or a library that works like it, takes part in a training."""
    for part in (loader, getattr(loader, "batch_sampler", None), *optimizers, *model.modules()):
        if any(kind.__module__.startswith("opacus.") for kind in type(part).__mro__):
            return True
        if not _PRIVACY_ATTRIBUTES.isdisjoint(getattr(part, "__dict__", ())):
            return True
    return False


def check_one_cycle(optimizers: Sequence[Optimizer], batches: int, length: int) -> None:
    """Refuse a `OneCycleLR` that was built for epochs of `batches`. Unlike other schedulers, it fails at its end."""
    cycled = [optimizer for optimizer in optimizers if "max_lr" in optimizer.param_groups[0]]
    if not cycled:
        return
    if find_instance(OneCycleLR, lambda scheduler: getattr(scheduler, "optimizer", None) in cycled):
        raise UsageError(
            f"OneCycleLR was created for epochs of {batches} batches, but the sites have agreed on {length}. Create "
            "the scheduler after `loader = peer.prepare(loader)`, from the new len(loader)."
        )
