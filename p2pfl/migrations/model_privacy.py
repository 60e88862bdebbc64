"""Determines the protection of the models and model cards of earlier releases, which state none."""

from collections.abc import Mapping

from p2pfl.storage.models.model_metadata import SIMULATED, UNACCOUNTED, ModelMetadata, ModelPrivacy


def model_privacy(metadata: ModelMetadata, *, has_noise: bool) -> ModelPrivacy | None:
    """Return the protection that a model file states, or None if the model is not known to be trained with noise.

    Args:
        has_noise: Whether the recipe of the model's run asks for noise. Files of earlier releases do not record that.
    """
    if metadata.protection or not has_noise:
        return metadata.protection
    return UNACCOUNTED if metadata.network else SIMULATED


def card_corrections(epsilon: float, privacy: str) -> Mapping[str, object]:
    """Return the fields to replace in a model card. Without `privacy`, its epsilon was only copied from the recipe."""
    if privacy or not epsilon:
        return {}
    return {"epsilon": 0.0, "metrics": {}, "privacy": UNACCOUNTED.scope}
