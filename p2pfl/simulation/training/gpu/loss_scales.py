"""Scales each peer's loss for float16, by the rule and with the defaults of `torch.amp.GradScaler`."""

from collections.abc import Sequence

import numpy as np
import torch

_INITIAL_SCALE = 2.0**16
_GROWTH_INTERVAL = 2000  # steps without an overflow after which a scale doubles


class LossScales:
    """The loss scales of all peers."""

    def __init__(self, peers: int) -> None:
        self._scales = np.full(peers, _INITIAL_SCALE, dtype=np.float32)
        self._finite_steps = np.zeros(peers, dtype=np.int64)

    def of_peers(self, peers: Sequence[int]) -> torch.Tensor:
        return torch.from_numpy(self._scales[list(peers)])

    def scaler_state(self, peer: int) -> dict[str, float]:
        """Return the entries of `GradScaler.state_dict` that change in training."""
        return {"scale": float(self._scales[peer]), "_growth_tracker": int(self._finite_steps[peer])}

    def update(self, peer: int, is_finite: bool) -> None:
        """Adapt a peer's scale to whether its gradient was finite."""
        self._finite_steps[peer] += 1
        if not is_finite or self._finite_steps[peer] == _GROWTH_INTERVAL:
            self._scales[peer] *= 2 if is_finite else 0.5
            self._finite_steps[peer] = 0
