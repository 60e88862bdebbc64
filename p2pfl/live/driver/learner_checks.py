"""Checks that a live peer's learner can keep the promises of the network's recipe."""

from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.data.from_python import loaded_examples
from p2pfl.errors import RecipeError
from p2pfl.learning.learner import (
    Learner,
)
from p2pfl.learning.step_correction import SupportsStepCorrection
from p2pfl.learning.training.module_data import MEASURED_COLUMNS_ERROR
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.printable import pluralize
from p2pfl.recipe.recipe import NetworkRecipe


def check_public_encoding(learner: TorchLearner) -> None:
    """Raise `RecipeError` if p2pfl has encoded a module's samples with what it has measured on the private ones."""
    if any(part.has_measured_columns for part in loaded_examples(learner.own_examples, learner.training_examples)):
        raise RecipeError(MEASURED_COLUMNS_ERROR)
    if learner.local_class_names:
        raise RecipeError(
            "this run uses differential privacy, but the targets are strings, whose numbering would depend on the "
            "classes that occur. Pass class indices as the targets."
        )


def check_noise(learner: Learner, recipe: NetworkRecipe, has_real_data: bool) -> None:
    """Raise `RecipeError` if a custom learner would not add the differential privacy noise that the recipe requires."""
    plan, class_name = getattr(learner, "plan", None), type(learner).__name__
    has_noise_seed = isinstance(learner, TorchLearner) and learner.noise_seed is not None
    if has_real_data and has_noise_seed and plan and plan.noise:
        raise RecipeError(
            "anyone who knows noise_seed can remove the differential privacy noise. Set noise_seed only in simulations."
        )
    if recipe.privacy is None or (isinstance(learner, TorchLearner) and learner.only_mixes):
        return
    if plan is None or plan.wanted != recipe.privacy:
        raise RecipeError(
            f"the network trains with differential privacy, but this peer's {class_name} does not use the same "
            "privacy settings. Create the learner as TorchLearner(…, **recipe.learner_kwargs), or give it a `plan` "
            "attribute and add the noise yourself."
        )
    if recipe.epsilon and plan.rounds != recipe.rounds:
        raise RecipeError(
            f"this peer's {class_name} spreads its privacy budget (epsilon) over {pluralize(plan.rounds, 'round')}, "
            "but the network "
            f"trains for {pluralize(recipe.rounds, 'round')}. Create the learner with rounds=recipe.rounds."
        )


def check_steps_hidden(recipe: NetworkRecipe) -> None:
    """Raise `RecipeError` if model shares would reveal the number of local steps, and thus the dataset size."""
    if recipe.method.algorithm.step_correction is not None and not recipe.steps:
        raise RecipeError(
            f"--dp-unit peer hides the size of each peer's dataset, but {recipe.algorithm} scales its updates by the "
            "number of local steps, which reveals that size. Set the same number of steps for all peers, for example "
            "--steps 20."
        )


def check_secure_aggregation(learner: Learner, recipe: NetworkRecipe, is_encrypted: bool) -> None:
    """Raise `RecipeError` if secure aggregation is requested but impossible, or is needed but not requested."""
    if recipe.secure and not is_encrypted:
        raise RecipeError(
            "secure aggregation (--secure) requires authenticated connections. Start the peer without --insecure."
        )
    if learner.layout.digits and not recipe.secure:
        raise RecipeError(
            "this peer's totals can only be sent with secure aggregation, but the network does not use it. Set "
            "secure=True."
        )
    if recipe.secure and learner.layout.dtype != "float32":
        raise RecipeError(
            "secure aggregation (--secure) only supports float32 models. Convert the model with "
            "model.float(), or remove --secure."
        )


def check_step_correction(learner: Learner, recipe: NetworkRecipe, averaging: PeerAverager) -> None:
    """Raise `RecipeError` if the algorithm corrects each local step, but the learner cannot apply a correction."""
    if averaging.corrects_steps and not isinstance(learner, SupportsStepCorrection):
        raise RecipeError(
            f"algorithm {recipe.algorithm} applies a correction to each local step, but this peer's "
            f"{type(learner).__name__} does not support that. Add a `steer` method like that of TorchLearner, or "
            "use the algorithm gossip, d2 or exact-diffusion."
        )
