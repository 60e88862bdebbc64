"""Adds batched matrix products to stacked weights, for the fast paths that never materialize a weight gradient."""

import torch

_MAX_SCALAR_LOOP_ELEMENTS = 400  # PyTorch multiplies smaller matrices in a scalar loop, which is several times slower


def add_matrix_products(
    target: torch.Tensor, left: torch.Tensor, right: torch.Tensor, *, beta: float, alpha: float = 1.0
) -> None:
    """Compute `target.baddbmm_(left, right, beta=beta, alpha=alpha)`, but faster for small outer products."""
    _, rows, columns = target.shape
    if left.shape[2] > 1 or rows * columns >= _MAX_SCALAR_LOOP_ELEMENTS or beta == 0:
        target.baddbmm_(left, right, beta=beta, alpha=alpha)
        return
    if beta != 1:
        target.mul_(beta)
    target.addcmul_(left, right, value=alpha)
