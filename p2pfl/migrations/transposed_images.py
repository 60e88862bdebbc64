"""Recognizes the EMNIST models of release 0.1.0, which were trained on transposed images."""

from collections.abc import Mapping


def was_trained_on_transposed_images(data: str, preprocessing: Mapping[str, object]) -> bool:
    """Return whether a model was trained on transposed images.

    Args:
        data: The dataset name stored in the model file.
        preprocessing: The preprocessing specification stored in the model file.
    """
    return data.partition(":")[0] == "emnist" and not preprocessing.get("upright")
