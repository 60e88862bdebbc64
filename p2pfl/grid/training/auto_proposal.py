"""Applies `recipe.auto` to the owners' published descriptions, before the owners review a proposal."""

from collections.abc import Mapping, Sequence

from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.policy.policy import read_policy
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.recipe.auto import DataProfile, is_image_shape, private_table_defaults, unbiased_clip
from p2pfl.recipe.settings import SETTINGS
from p2pfl.specs import parse_name
from p2pfl.types import AUTO, Setting

DEFAULT_ROUNDS = 20  # every preset allows several such runs
DEFAULT_EPSILON = 4.0
_BIASED_RISKS = "If a class is rare, the model will underestimate its risk, often by half or more"
_BIASED_TOTALS = "If the target is skewed, as costs are, the model will underestimate it, often by a third or more"


def choose_for_proposal(
    schema: Schema, cards: Sequence[DatasetCard], optimizer: str | None, settings: Mapping[str, Setting]
) -> tuple[str, str, Mapping[str, Setting]]:
    """Return the model, the optimizer and the settings for one dataset per owner. Explicit values are kept."""
    from p2pfl.recipe.from_settings import dependent_defaults, resolve_auto  # lazy, since it imports PyTorch

    explicit = {**settings, "model": AUTO}
    policies = [read_policy(card.policy) for card in cards if card.policy in PRESETS]  # custom ones are not published
    limits = [policy.epsilon for policy in policies if policy.noise and "train" in policy.kinds]
    if limits and not settings.keys() & {"epsilon", "noise"}:
        explicit["epsilon"] = min(DEFAULT_EPSILON, *limits)
    if optimizer is not None:  # a proposal's optimizer has its own options, and is not part of the recipe
        explicit["optimizer"] = parse_name(optimizer)
    chosen = resolve_auto(explicit, _profile(schema), len(cards), owner_samples=[card.samples for card in cards])
    chosen = {**dependent_defaults(chosen), **chosen}
    model = chosen.pop("model")
    chosen_optimizer = chosen.pop("optimizer", "sgd")
    return model, optimizer or chosen_optimizer, chosen


def clipping_defaults(schema: Schema, optimizer: str, settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return the clipping norm of `auto` and its learning rate for another model on a private table, unless given."""
    if not schema.columns:
        return {}
    return private_table_defaults({**settings, "optimizer": optimizer}, _profile(schema))


def clipping_bias(schema: Schema) -> str:
    """Return a sentence, without its period, about the effect of a small clipping norm on a table's predictions."""
    return _BIASED_RISKS if schema.labels else _BIASED_TOTALS


def clip_to_recommend(schema: Schema, settings: Mapping[str, Setting]) -> float:
    """Return the clipping norm that a table needs if the proposed one leads to `clipping_bias`, or else 0.

    The distribution of the target is private, so the result depends only on the schema.
    """
    needed = unbiased_clip(_profile(schema)) if schema.columns else 0.0
    return needed if float(settings.get("clip", SETTINGS["clip"].default)) < needed else 0.0


def _profile(schema: Schema) -> DataProfile:
    columns = sum(1 for column in schema.columns if column.width)
    return DataProfile(
        "image" if is_image_shape(schema.shape) else "table", schema.shape, schema.outputs, columns=columns
    )
