"""Makes metrics safe to disclose by adding noise to an accuracy and rounding up an epsilon."""

import math
from collections.abc import Callable

from p2pfl.storage.models.model_metadata import round_up_epsilon as round_up_epsilon


def noisy_accuracy(accuracy: float | None, samples: int, min_samples: int, draw: Callable[[], float]) -> float | None:
    """Add Laplace noise to a test accuracy (epsilon 1 per test sample), or return None if it is withheld.

    The accuracy is the only metric that is disclosed, because one sample changes it by at most 1 / `samples`. A loss or
    any other value computed by an untrusted model could depend entirely on a single sample.

    Args:
        samples: The number of test samples. They are not used for training, so this epsilon does not add to the
            training epsilon.
        min_samples: The minimum number of test samples required for disclosure. 0 disables disclosure.
        draw: A function that returns a secret random number in [0, 1).
    """
    if accuracy is None or not min_samples or samples < min_samples:
        return None
    # The difference of two exponential variables has a Laplace distribution. See Dwork and Roth, "The algorithmic
    # foundations of differential privacy", 2014, definition 3.2.
    noise = (math.log1p(-draw()) - math.log1p(-draw())) / samples
    return round(min(1.0, max(0.0, accuracy + noise)), 2)
