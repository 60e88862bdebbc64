"""Builds recipes from user settings by validating them and filling in defaults."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args, get_type_hints

import msgspec

from p2pfl.averaging.method import CustomComponent
from p2pfl.errors import RecipeError, UsageError
from p2pfl.optimization.named import optimizer_default_lr
from p2pfl.printable import shell_quote
from p2pfl.protocol.rounds.neighborhood import why_too_many_peers
from p2pfl.recipe.auto import (
    AUTOMATIC_SETTINGS,
    DataProfile,
    as_recipe_fields,
    choose_settings,
    explicit_settings,
    is_auto,
)
from p2pfl.recipe.checks import (
    NEIGHBOR_SETTINGS,
    check_attack,
    check_compatibility,
    check_component,
    check_mixing,
    check_runs_live,
    check_topology,
    setting_error,
)
from p2pfl.recipe.folds import parse_fold
from p2pfl.recipe.read_options import option_entries
from p2pfl.recipe.recipe import AVERAGING_SETTINGS, NetworkRecipe, Recipe
from p2pfl.recipe.saved_rounds import parse_keep_setting
from p2pfl.recipe.settings import ATTACK, SETTINGS, settings_in_group
from p2pfl.recipe.topology_writing import portable_topology
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS, register_custom_functions
from p2pfl.specs import did_you_mean_suffix, is_function_reference, join_names, plugins
from p2pfl.types import AUTO, Setting

# Defaults for DP-SGD. With noise, small models trained with large batches and a high learning rate outperform large
# models. The values were tuned on held-out training data (see docs/guides/differential_privacy.md).
DP_SGD_DEFAULTS: Mapping[str, Any] = {"model": "scattering", "lr": 1.0, "batch_size": 128}
ATTACK_SETTINGS = settings_in_group(ATTACK)
_LIST_SETTINGS = tuple(name for name, entry in SETTINGS.items() if entry.about.listed)
_STRING_SETTINGS = (
    "sheet",
    "missing_code",
    "image_size",
    "preparation",
    "step_s",
    "latency",
    "bandwidth",
    "upload_limit",
    "download_limit",
    "server_limit",
)
MAX_SETTING_LENGTH = 1 << 14  # maximum characters per setting, as limited by the `Hello` message


@dataclass(frozen=True)
class RequestedSettings:
    """The settings that the user of a live peer set explicitly. All others are adopted from the network."""

    settings: Mapping[str, Setting]

    @classmethod
    def from_arguments(cls, **settings: Setting | CustomComponent | None) -> "RequestedSettings":
        """Validate settings from flags or keyword arguments, ignoring any whose value is None.

        Raises:
            RecipeError: A value has the wrong type or is out of range, or settings contradict each other.
            UsageError: Custom code named in the settings cannot be imported.
        """
        return cls({}).with_overrides(**settings)

    @classmethod
    def from_recipe(cls, settings: Mapping[str, Setting]) -> "RequestedSettings":
        """Validate the complete settings of a run, in which an `epsilon` or `noise` of 0 means none."""
        return cls({})._extended(settings)

    def with_overrides(self, **settings: Setting | CustomComponent | None) -> "RequestedSettings":
        """Return a validated copy with additional settings, which override existing settings of the same name."""
        requested = _convert_numpy_scalars({key: value for key, value in settings.items() if value is not None})
        for key in ("epsilon", "noise"):
            if isinstance(value := requested.get(key), int | float) and value <= 0:
                raise RecipeError(
                    f"{key} must be greater than 0, got {value}. To train without differential privacy, remove the "
                    "setting."
                )
        return self._extended(requested)

    def _extended(self, requested: Mapping[str, Any]) -> "RequestedSettings":
        requested = register_custom_functions(requested)
        if any(plugins.split_function_spec(str(requested.get(key))) for key in PLUGIN_SETTINGS):
            plugins.forget_components()
        if "topology" in requested:
            requested["topology"] = portable_topology(requested["topology"])
        for key in ("model", *PLUGIN_SETTINGS):  # the folder of custom code differs between machines
            if key in requested:
                requested[key] = plugins.strip_directory(str(requested[key]))
        requested = {**self.settings, **requested}
        if requested.get("steps") and "epochs" in requested:
            raise RecipeError("--epochs and --steps cannot be used together")
        for key, value in requested.items():
            if isinstance(value, str) and len(value) > MAX_SETTING_LENGTH:
                raise RecipeError(
                    f"the setting {key} is {len(value)} characters long, but at most {MAX_SETTING_LENGTH} can be sent "
                    "to other peers"
                )
        if requested.get("epsilon") or requested.get("noise"):
            # The meaning of epsilon depends on `delta` and `dp_unit`, so they must never be adopted from another peer.
            defaults = NetworkRecipe()
            requested = {"delta": defaults.delta, "dp_unit": defaults.dp_unit, **requested}
        recipe = build_network_recipe(requested)
        check_runs_live(recipe)
        if problem := why_too_many_peers(recipe.min_peers):
            raise RecipeError(problem)
        check_topology(recipe.topology)
        check_mixing(recipe.mixing)
        return RequestedSettings(requested)


def build_network_recipe(settings: Mapping[str, Any]) -> NetworkRecipe:
    """Build a network's recipe from settings, using defaults for the rest.

    Raises:
        RecipeError: A setting is unknown, has the wrong type or is out of range.
    """
    return _convert_and_check(settings, NetworkRecipe)


def effective_settings(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return the effective settings of a running network, including defaults.

    Defaults that have no effect are omitted: `min_peers`, `classes`, and whichever of `epochs` and `steps` is unused.
    """
    recipe = build_network_recipe(settings)
    unused = "epochs" if recipe.steps else "steps"
    omitted = {key for key in ("min_peers", "classes", unused) if key not in settings}
    all_settings = {name: getattr(recipe, name) for name in NetworkRecipe.__struct_fields__ if name not in omitted}
    return {**all_settings, **settings}


def pin_open_choices(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return a stored run's settings with the values that a peer without its checkpoint would choose anew."""
    chosen = {"model", *AUTOMATIC_SETTINGS} - {"common_model", "epochs", "steps"}
    pinned = {name: value for name, value in effective_settings(settings).items() if name in chosen}
    return {**pinned, **settings}


def restore_settings(requested: Mapping[str, Setting], stored: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return the settings that a stored run requested, and those that the current defaults would change.

    Args:
        stored: All settings of that run.
    """
    current = convert_types(requested, NetworkRecipe)
    restored = dict(requested)
    for name, value in stored.items():
        if name not in requested and getattr(current, name) != value:
            restored[name] = value
    is_topology_implied = "topology" not in requested and restored.get("topology") == SETTINGS["topology"].neutral
    if is_topology_implied and convert_types(restored, NetworkRecipe).method.algorithm.topology:
        del restored["topology"]  # the algorithm requires its own
    return restored


def resolve_auto(
    settings: Mapping[str, Any], data: DataProfile | None, peers: int, *, owner_samples: Sequence[int] | None = None
) -> dict[str, Any]:
    """Return explicit settings in which a `model` or `rounds` of "auto" is replaced with what it stands for.

    Args:
        data: The shape of the agreed data. It is only needed if the model is "auto".
        peers: The number of peers.
        owner_samples: For a proposal, the rounded number of samples that each data owner publishes.

    Raises:
        RecipeError: The model is "auto", but the data is not described.
    """
    if settings.get("model") != AUTO:
        return as_recipe_fields(settings)
    if data is None:
        raise setting_error(
            "model", "auto cannot choose for a custom module or learner. Use rounds = auto, or a model name.", AUTO
        )
    return choose_settings(settings, data, peers, lambda chosen: _convert_and_check(chosen, Recipe), owner_samples)


def build_run_recipe(settings: Mapping[str, Any]) -> Recipe:
    """Build the complete recipe of a simulated or live run from settings, using defaults for the rest.

    Raises:
        RecipeError: A setting is unknown, has the wrong type or is out of range.
    """
    return _convert_and_check(settings, Recipe)


def build_recorded_recipe(settings: Mapping[str, Any]) -> Recipe:
    """Build the recipe of a recorded run for inspection, without importing any custom functions it names.

    Raises:
        RecipeError: A setting is unknown, has the wrong type or is out of range.
    """
    return convert_types(settings, Recipe) if _names_custom_function(settings) else _convert_and_check(settings, Recipe)


def check_value(key: str, value: Any) -> None:
    """Raise `RecipeError` if a setting's value is invalid whatever the other settings are."""
    convert_types({key: value}, Recipe)
    check_component(key, value)


def check_attackers(settings: Mapping[str, Any]) -> None:
    """Raise `RecipeError` if `attackers` is set but `attack` is not.

    An empty `attack` is accepted, because a sweep over attacks may include a run without an attack.
    """
    if "attackers" in settings and "attack" not in settings:
        raise setting_error(
            "attackers",
            "this setting has no effect without an attack. Set one, such as attack = sign-flip, or remove attackers.",
        )


def recipe_to_settings(recipe: Recipe) -> dict[str, Setting]:
    """Return a recipe's settings as a dict, from which a modified recipe can be built.

    The topology is omitted if it is the default, because another algorithm may require its own topology.
    """
    settings = msgspec.structs.asdict(recipe)
    if is_auto(recipe.model):
        return explicit_settings(settings)
    return {key: value for key, value in settings.items() if key != "topology" or value != NetworkRecipe().topology}


def baseline_overrides(name: str, is_fair: bool = False) -> dict[str, Setting]:
    """Return the setting overrides that turn a recipe into the baseline "alone", "fedavg" or "pooled".

    Args:
        is_fair: The recipe's `fair_baselines`.
    """
    defaults = Recipe()
    neighbor_settings = NEIGHBOR_SETTINGS if name != "fedavg" else ("mixing",)
    reset = (*AVERAGING_SETTINGS, *ATTACK_SETTINGS, *neighbor_settings)
    settings = {key: getattr(defaults, key) for key in reset}
    if not is_fair:
        settings["participation"] = defaults.participation
    if name == "alone":  # a common model would be the average of the peers' models
        settings["common_model"] = False
    return {**settings, "algorithm": name, **({"topology": "complete"} if name == "fedavg" else {})}


def dp_defaults_hint(recipe: NetworkRecipe) -> str:
    """Return a hint if the recipe uses DP-SGD with the non-private default hyperparameters, or "" otherwise.

    This happens when the recipe comes from a file that lists all defaults.
    """
    defaults = NetworkRecipe()
    if not _uses_dp_sgd(msgspec.structs.asdict(recipe)) or any(
        getattr(recipe, key) != getattr(defaults, key) for key in DP_SGD_DEFAULTS
    ):
        return ""
    suggestion = ", ".join(f"{key} = {value}" for key, value in DP_SGD_DEFAULTS.items())
    return (
        "model, lr and batch_size have the defaults for training without differential privacy. DP-SGD usually learns "
        f"better with {suggestion}."
    )


def _uses_dp_sgd(settings: Mapping[str, Any]) -> bool:
    return bool(settings.get("epsilon") or settings.get("noise")) and settings.get("dp_unit") != "peer"


def _convert_numpy_scalars(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert NumPy scalars, such as values from `numpy.logspace`, to Python numbers."""
    return {key: value.item() if getattr(value, "ndim", None) == 0 else value for key, value in settings.items()}


def dependent_defaults(settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the defaults that depend on the selected optimizer and on the use of DP-SGD."""
    lr = optimizer_default_lr(str(settings.get("optimizer", "")))
    optimizer_defaults = {} if lr is None else {"lr": lr}
    return {**DP_SGD_DEFAULTS, **optimizer_defaults} if _uses_dp_sgd(settings) else optimizer_defaults


def _names_custom_function(settings: Mapping[str, Any]) -> bool:
    """Return whether any setting names a custom function."""
    return any(plugins.split_function_spec(str(settings.get(key, ""))) is not None for key in PLUGIN_SETTINGS)


def convert_types[R: NetworkRecipe](settings: Mapping[str, Any], recipe_type: type[R]) -> R:
    """Convert settings to a recipe, checking types and ranges but not whether the settings are compatible.

    Raises:
        RecipeError: A setting is unknown, has the wrong type or is out of range.
    """
    settings = _convert_numpy_scalars(settings)
    settings = as_recipe_fields(settings)
    if "epsilon" in settings or "noise" in settings:  # they exclude each other, so stating one decides both
        settings = {"epsilon": 0.0, "noise": 0.0, **settings}
    if "epochs" in settings:  # which any number of steps would override
        settings = {"steps": 0, **settings}
    if not is_auto(settings.get("model")):
        settings = {**dependent_defaults(settings), **settings}
    settings = {name: _to_setting(name, value) for name, value in settings.items()}
    try:
        recipe = msgspec.convert(dict(settings), recipe_type, strict=True)
    except msgspec.ValidationError as error:
        text = str(error)
        key = text.rsplit("`$.", 1)[-1].rstrip("`") if "`$." in text else ""
        message = text.split(" - at ")[0].lower()
        if "unknown field" in text:
            message += did_you_mean_suffix(text.split("`")[1], recipe_type.__struct_fields__)
        if key and "invalid enum value" in message:
            message = (
                f"invalid value {settings.get(key)!r}. Choose from: "
                f"{', '.join(filter(None, get_args(get_type_hints(recipe_type)[key])))}."
            )
            raise setting_error(key, message) from error
        if isinstance(value := settings.get(key), str | int | float):  # another object may contain private rows
            message += f", got {value!r}"
        raise (setting_error(key, message) if key else RecipeError(message)) from error
    for name, value in msgspec.structs.asdict(recipe).items():
        if isinstance(value, float) and not math.isfinite(value):
            raise setting_error(name, f"expected a finite number, got {value!r}")
    return recipe


def _to_setting(name: str, value: Any) -> Any:
    """Convert a list, mapping, path or number to a string for the settings that accept these forms."""
    if name in _LIST_SETTINGS and isinstance(value, list | tuple | Mapping):
        return join_names(option_entries(value))
    is_number = name in _STRING_SETTINGS and isinstance(value, int | float) and not isinstance(value, bool)
    return str(value) if is_number or isinstance(value, Path) else value


def _convert_and_check[R: NetworkRecipe](settings: Mapping[str, Any], recipe_type: type[R]) -> R:
    """Convert settings to a recipe, and raise `RecipeError` if any are invalid or incompatible."""
    recipe = convert_types(settings, recipe_type)
    check_compatibility(recipe, recipe.method)
    required_topology = recipe.method.algorithm.topology
    if required_topology and settings.get("topology", required_topology) != required_topology:
        requested_topology = settings["topology"]
        raise RecipeError(
            f"algorithm {recipe.algorithm} requires topology {required_topology}, but topology is set to "
            f"{requested_topology}. Remove one of the two settings."
        )
    if isinstance(recipe, Recipe) and recipe.fold:
        parse_fold(recipe.fold)
    if isinstance(recipe, Recipe) and recipe.keep:
        parse_keep_setting(recipe.keep, recipe.validation)
    if isinstance(recipe, Recipe) and recipe.attack:
        if not recipe.averages_models:
            raise setting_error(
                "attack",
                f"algorithm {recipe.algorithm} is a baseline and does not support attacks. Set algorithm = gossip.",
            )
        check_attack(recipe, recipe.method, recipe.attack)
    return msgspec.structs.replace(recipe, topology=required_topology) if required_topology else recipe


def peer_settings_error(settings: Mapping[str, Any]) -> str:
    """Return an error message if the settings that a live peer received are invalid, or "" otherwise.

    Custom functions that the local user has not specified do not make the settings invalid. If the network agrees on
    such functions, `LearnerSetup.build` reports which flags to pass.
    """
    unavailable_functions = plugins.unregistered_functions(str(settings.get(key, "")) for key in PLUGIN_SETTINGS)
    return (
        received_settings_error(settings, has_unavailable_code=True)
        if unavailable_functions
        else received_settings_error(settings)
    )


def custom_code_flags(settings: Mapping[str, Any], *, only_unspecified: bool = False) -> str:
    """Return the command-line flags for the settings that name custom code, or "" if there are none.

    Args:
        settings: The settings of this peer or of another peer.
        only_unspecified: Whether to skip functions that the local user has already specified. A custom model is always
            included.
    """
    keys = ["model"] if is_function_reference(str(settings.get("model", ""))) else []
    for key in PLUGIN_SETTINGS:
        text = str(settings.get(key, ""))
        if plugins.unregistered_functions([text]) if only_unspecified else plugins.split_function_spec(text):
            keys.append(key)
    return " ".join(f"--{key.replace('_', '-')} {shell_quote(settings[key])}" for key in keys)


def received_settings_error(settings: Mapping[str, Any], *, has_unavailable_code: bool = False) -> str:
    """Return an error message if the settings received from another peer are invalid, or "" otherwise.

    No topology is built, so large numbers in the settings cannot slow down the check.

    Args:
        settings: The unvalidated settings.
        has_unavailable_code: Whether the settings name custom functions that are unavailable here. If so, the
            compatibility of the settings is not checked.
    """
    try:
        for key, value in settings.items():
            if isinstance(value, str) and len(value) > MAX_SETTING_LENGTH:
                return f"the setting {key[:64]} is too long ({len(value)} characters)"
        recipe = convert_types(settings, NetworkRecipe) if has_unavailable_code else build_network_recipe(settings)
        check_topology(recipe.topology)
        check_mixing(recipe.mixing)
    except UsageError as error:
        return str(error)
    return ""
