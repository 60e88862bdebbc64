"""Provides the options, validation and preview for the console's training proposal form."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from p2pfl.desk.scientist.datasets import DatasetGroup, policy_permissions
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.training.auto_proposal import (
    DEFAULT_EPSILON,
    DEFAULT_ROUNDS,
    choose_for_proposal,
    clip_to_recommend,
    clipping_bias,
    clipping_defaults,
)
from p2pfl.limits import MIN_OWNERS
from p2pfl.printable import format_names, pluralize
from p2pfl.types import AUTO, Setting


class FormOption(NamedTuple):
    """One option of a form field, with its `value`, a short `title` and a description (`says`)."""

    value: str | float
    title: str
    says: str


_AUTO_MODEL = FormOption(AUTO, "Chosen automatically", "Selects a model that suits the data and the privacy budget.")
_TABLE_MODELS = (
    FormOption(
        "logistic",
        "Linear model",
        "Computes a weighted sum of the columns. Works well with few rows and with strong noise.",
    ),
    FormOption(
        "mlp",
        "Neural network",
        "Also learns interactions between columns. Needs thousands of rows, or a large privacy budget.",
    ),
)
_IMAGE_MODELS = (
    FormOption(
        "scattering",
        "Fixed image features",
        "Extracts edges and textures with fixed filters, and trains a classifier on them. Works well with few images.",
    ),
    FormOption(
        "cnn",
        "Convolutional neural network",
        "Learns its own image features. Needs thousands of images, or a large privacy budget.",
    ),
)
_BUDGET_OPTIONS = (
    FormOption(1.0, "Strong protection", "Adds a lot of noise, so the model learns only the strongest patterns."),
    FormOption(2.0, "Good protection", "The model learns more, and each row or picture is still well protected."),
    FormOption(4.0, "Fair protection", "A common choice for training runs."),
    FormOption(8.0, "Weak protection", "Adds little noise, so the model learns the most. Some owners do not allow it."),
)
_NO_NOISE = FormOption(
    0.0, "No noise", "The model could reveal information about individuals, so each owner must approve it manually."
)


class ProposalForm(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of the console's training proposal form.

    Attributes:
        ids: The IDs of the selected datasets (see `datasets.dataset_id`).
        epsilon: The privacy budget, or 0 for no noise.
        ranges: The (low, high) range of each column for which the owners have not declared one.
    """

    ids: list[str]
    purpose: str = ""
    model: str = ""
    epsilon: float = 0.0
    rounds: int = DEFAULT_ROUNDS
    ranges: dict[str, tuple[float, float]] = {}


def proposal_options(cards: DatasetGroup, schema: Schema) -> dict[str, Any]:
    """Return the options and defaults of the proposal form for training on the given datasets.

    Args:
        schema: The schema for which the model is built.

    Returns:
        A dict with these keys:

        - "models", "budgets": The selectable options, as lists of {value, title, says}.
        - "epsilon", "rounds": The default privacy budget and number of rounds.
        - "ranges": The columns that have no declared range.
        - "needed": Whether these ranges are required even without noise, because too few owners answer statistics
          queries.
    """
    permissions = [policy_permissions(card.policy) for card in cards]
    max_epsilon = min((permission.epsilon for permission in permissions if permission.epsilon), default=0.0)
    budgets = [choice for choice in _BUDGET_OPTIONS if not max_epsilon or float(choice.value) <= max_epsilon]
    if not max_epsilon:
        budgets.append(_NO_NOISE)
    allowed_epsilons = [float(choice.value) for choice in budgets]
    default_epsilon: float = DEFAULT_EPSILON
    if default_epsilon not in allowed_epsilons:
        default_epsilon = max(allowed_epsilons, default=max_epsilon)
    return {
        "models": [choice._asdict() for choice in _model_options(schema)],
        "budgets": [choice._asdict() for choice in budgets],
        "epsilon": default_epsilon,
        "rounds": DEFAULT_ROUNDS,
        "ranges": list(schema.columns_without_range),
        "needed": bool(schema.columns_without_range) and not _can_query_statistics(cards),
    }


def validate_proposal_form(form: ProposalForm, cards: DatasetGroup, schema: Schema) -> None:
    """Raise `UsageError` if the training proposal form is incomplete or invalid. No owner is contacted."""
    if not form.purpose.strip():
        raise UsageError(
            "the purpose is empty. Describe in one sentence what the model is for, so that the owners can decide."
        )
    if not 1 <= form.rounds <= 1000:
        raise UsageError("the number of rounds must be between 1 and 1,000. A typical value is 20.")
    for name, (low, high) in form.ranges.items():
        if not low < high:
            raise UsageError(
                f"column {name!r} has the invalid range {low:g} to {high:g}. Enter the lower number first."
            )
    missing = [name for name in schema.columns_without_range if name not in form.ranges]
    if missing and form.epsilon:
        raise UsageError(
            f"no range is declared for {format_names(missing)}, and training with differential privacy may not query "
            "the exact means instead. Enter a range for each of these columns."
        )
    if missing and not _can_query_statistics(cards):
        raise UsageError(
            f"no range is declared for {format_names(missing)}, and fewer than {MIN_OWNERS} owners answer the "
            "statistics queries needed for scaling. Enter a range for each of these columns."
        )


def preview_for_owners(form: ProposalForm, schema: Schema, proposer: str) -> list[str]:
    """Return sentences that preview a training proposal from the data owners' point of view."""
    name = _model_and_settings(form, schema)[0].partition(":")[0]
    model = next((choice.title for choice in _model_options(schema) if choice.value == name), name)
    features_text = (
        (f"The model uses {format_names([column.name for column in schema.columns if column.width])}")
        if schema.columns
        else ""
    )
    return [
        f"{proposer} asks to train a model on your data for this purpose: “{form.purpose.strip()}”.",
        *([f"{features_text} to predict {schema.target}."] if features_text else []),
        f"The model ({model.lower()}) is trained for {pluralize(form.rounds, 'round')} on the owners' machines. No "
        "rows leave these machines.",
        f"Added noise protects each row, with a privacy budget (epsilon) of {form.epsilon:g}."
        if form.epsilon
        else "No noise is added, so the model could reveal information about individuals.",
        f"The participating owners and {proposer} receive the model.",
    ]


def warning_for_scientist(form: ProposalForm, schema: Schema) -> str:
    """Return a warning if the proposed model will make biased predictions, or else ""."""
    if not clip_to_recommend(schema, _model_and_settings(form, schema)[1]):
        return ""
    return f"{clipping_bias(schema)}. To avoid that, select a privacy budget."


def _model_and_settings(form: ProposalForm, schema: Schema) -> tuple[str, Mapping[str, Setting]]:
    settings = {"epsilon": form.epsilon} if form.epsilon else {}
    if form.model != AUTO:
        return form.model, {**settings, **clipping_defaults(schema, "adam", settings)}
    model, _, chosen = choose_for_proposal(schema, (), None, settings)  # the owners do not affect model and clip
    return model, chosen


def _model_options(schema: Schema) -> Sequence[FormOption]:
    return (_AUTO_MODEL, *(_IMAGE_MODELS if schema.is_image else _TABLE_MODELS))


def _can_query_statistics(cards: DatasetGroup) -> bool:
    return len({card.owner for card in cards if policy_permissions(card.policy).answers is not False}) >= MIN_OWNERS
