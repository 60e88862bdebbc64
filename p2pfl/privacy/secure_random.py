"""Generates cryptographically secure uniform and normal noise with AES in counter mode.

PyTorch's generator is unsafe for noise that protects data. It uses only 32 bits of its seed, so an attacker can try all
seeds. In addition, wherever a gradient is zero, such as for a pixel that is black in every image, the published value
is the noise itself. With enough such values, an attacker can recover the generator's state and compute all other noise.
"""

import math
from collections.abc import Sequence

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR

from p2pfl.lazy_torch import Tensor, torch

KEY_BYTES = 32
_SIGNIFICAND_BITS = 53  # significand bits of a float64


class SecureGenerator:
    """A cryptographically secure random number generator whose output is determined by a key."""

    def __init__(self, key: bytes) -> None:
        """Initialize the generator with a key of `KEY_BYTES` random bytes, which must be used only once.

        Simulations may reuse a key, because their noise does not protect any data.
        """
        self.reseed(key)

    def reseed(self, key: bytes) -> None:
        """Restart the generator with a new key."""
        self._stream = Cipher(AES(key), CTR(bytes(16))).encryptor()

    def uniform(self, count: int) -> Tensor:
        """Return a float64 tensor of `count` values drawn uniformly from (0, 1]."""
        words = np.frombuffer(self._stream.update(bytes(8 * count)), dtype="<u8")
        return torch.from_numpy(((words >> np.uint64(64 - _SIGNIFICAND_BITS)) + np.uint64(1)) * 2.0**-_SIGNIFICAND_BITS)

    def normal(self, shape: Sequence[int]) -> Tensor:
        """Return a float64 tensor of standard normal values. Source: Box and Muller, 1958."""
        count = math.prod(shape)
        radius, angle = torch.tensor_split(self.uniform(count + count % 2), 2)
        radius.log_().mul_(-2).sqrt_()
        angle.mul_(2 * math.pi)
        return torch.cat((angle.cos().mul_(radius), angle.sin().mul_(radius)))[:count].view(tuple(shape))
