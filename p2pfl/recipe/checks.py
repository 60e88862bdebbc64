"""Rejects recipe settings that contradict each other or would have no effect."""

from collections.abc import Callable

from p2pfl.averaging.algorithms.named import make_algorithm
from p2pfl.averaging.attacks.named import make_attack
from p2pfl.averaging.compression.named import NO_COMPRESSION, make_compressor
from p2pfl.averaging.method import Method
from p2pfl.averaging.robust.named import make_rule
from p2pfl.averaging.robust.rule import Rule
from p2pfl.errors import RecipeError
from p2pfl.graphs import named
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.weighting import MIXING_METHODS, SIGNED_MIXING_METHODS, apply_mixing_method
from p2pfl.optimization.losses import named_loss, parse_class_weights
from p2pfl.optimization.named import make_lr_schedule, make_optimizer, needs_fixed_rounds, optimizer_incompatibility
from p2pfl.recipe.settings import MAX_SEED, SETTINGS, NetworkSettings
from p2pfl.specs import parse_name, plugins
from p2pfl.vectors.layout import ModelLayout

NON_AVERAGING_ALGORITHMS = ("alone", "pooled")  # baselines that do not average models
ALL_REDUCE = "all-reduce"  # a baseline that only exists in simulations
NEIGHBOR_SETTINGS = tuple(name for name, entry in SETTINGS.items() if entry.about.needs_neighbors)
_SELF_CENTERED_RULES = ("clip", "balance", "ubar")  # which judge other models by the peer's own
_WEIGHT_TOLERANCE = 1e-3  # some mixing weights come from a numerical solver
_MAX_TOPOLOGY_OPTION = 10**6  # limit on numeric topology options, because every peer has to build the topology


def setting_error(setting: str, message: str, value: object = None) -> RecipeError:
    """Create a `RecipeError` whose message starts with the setting's name and, if provided, its value."""
    return RecipeError(f"{setting}{'' if value is None else f' = {value}'}: {message}", setting=setting)


def check_compatibility(settings: NetworkSettings, method: Method) -> None:
    """Raise `RecipeError` if any settings contradict each other or would have no effect.

    Args:
        settings: All settings of the network.
        method: The combination of algorithm, compressor and robust aggregation rule.
    """
    is_private = bool(settings.epsilon or settings.noise)
    if named.is_custom(settings.topology):
        plugins.check_registered("topology", settings.topology)
    if settings.secure and method.algorithm.exchange != "pairs":
        _check_secure_aggregation(settings, method)
    if settings.recover and not settings.secure:
        raise setting_error(
            "recover", "dropout recovery requires secure aggregation. Enable the secure setting, or remove recover."
        )
    if settings.common_model:
        _check_common_model(settings, method)
    if settings.weighting == "examples":
        _check_sample_weighting(settings, is_private)
    can_be_exact = (settings.weighting, settings.topology, settings.mixing) == ("examples", "complete", "auto")
    if settings.exact_average and not (can_be_exact and method.rule is None and not method.multiplied):
        raise setting_error(
            "exact_average",
            "the exact average needs weighting = examples and topology = complete, and an algorithm that averages with "
            "the default mixing weights and no robust rule. Change these settings, or remove exact_average.",
        )
    if method.rule is not None:
        _check_robust_rule(settings, method.rule, is_private)
    if method.algorithm.exchange == "pairs":
        _check_pairwise_averaging(settings)
    if is_private:
        _check_differential_privacy(settings)
    if settings.overlap:
        _check_overlap(settings, method, is_private)
    _check_optimizer(settings, method)
    parse_class_weights(settings.class_weight, is_private=is_private)
    _check_ignored_settings(settings, method)


def _check_common_model(settings: NetworkSettings, method: Method) -> None:
    """Raise `RecipeError` if the peers cannot end with the same weights."""
    if settings.tune:
        raise setting_error(
            "common_model", "tune changes each peer's final model. Use personalize instead, or remove common_model."
        )
    if settings.algorithm == "alone" or method.algorithm.exchange == "pairs":
        raise setting_error(
            "common_model",
            f"algorithm {settings.algorithm} has no common rounds. Set algorithm = gossip, or remove common_model.",
        )


def _check_differential_privacy(settings: NetworkSettings) -> None:
    """Raise `RecipeError` if the settings would break the differential privacy guarantee."""
    if settings.epsilon and settings.noise:
        raise setting_error(
            "epsilon",
            "epsilon and noise cannot both be set, because each is computed from the other. Remove one of them.",
        )
    if settings.buffers != "refuse":
        raise setting_error(
            "buffers",
            "differential privacy protects individual samples, but layers such as BatchNorm store statistics of "
            "whole batches. Use GroupNorm instead, and remove the buffers setting.",
            settings.buffers,
        )
    if settings.max_grad_norm and settings.dp_unit == "sample":
        raise setting_error(
            "max_grad_norm", "DP-SGD clips each sample's gradient instead of a batch's. Set clip instead."
        )
    if settings.prox and settings.reset_optimizer and settings.dp_unit == "sample":
        raise setting_error(
            "prox",
            "with reset_optimizer, the proximal term is part of the loss, but DP-SGD only follows the clipped "
            "gradients of samples. Remove prox or reset_optimizer.",
        )
    for setting in ("stop_after", "rollback"):
        if getattr(settings, setting):
            raise setting_error(
                setting,
                "this setting reacts to exact losses on local data, so it would break differential privacy. Remove "
                f"{setting}, or remove epsilon and noise.",
            )
    if settings.tune or settings.personalize:
        name = "tune" if settings.tune else "personalize"
        raise setting_error(
            name,
            f"fine-tuning adds no noise, so it would break differential privacy. Remove {name}, or remove epsilon and "
            "noise.",
        )
    if settings.epsilon and not settings.rounds:
        raise setting_error(
            "epsilon",
            "a privacy budget requires a fixed number of rounds, but rounds = 0 means unlimited. Set rounds, or set "
            "noise instead of epsilon.",
        )


def _check_overlap(settings: NetworkSettings, method: Method, is_private: bool) -> None:
    """Raise `RecipeError` if the settings do not allow communication to overlap with local training."""
    if settings.algorithm not in NON_AVERAGING_ALGORITHMS and not method.algorithm.overlaps:
        raise setting_error(
            "overlap",
            f"algorithm {settings.algorithm} must finish local training before it can send, so communication cannot "
            "overlap with training. Use algorithm gossip or quasi-global-momentum, or remove overlap.",
        )
    if is_private:
        raise setting_error(
            "overlap",
            "privacy accounting assumes that a model is sent in the round in which it was trained, but with overlap "
            "it is sent one round later. Remove overlap, or remove epsilon and noise.",
        )


def _check_optimizer(settings: NetworkSettings, method: Method) -> None:
    """Raise `RecipeError` if the optimizer, learning rate schedule or loss is unknown or incompatible."""
    make_lr_schedule(settings.lr_schedule)
    named_loss(settings.loss)
    if needs_fixed_rounds(settings.lr_schedule) and not settings.rounds:
        raise setting_error(
            "lr_schedule",
            f"the schedule {settings.lr_schedule} requires a fixed number of rounds, but rounds = 0 means unlimited. "
            "Set rounds, or use inverse-sqrt.",
        )
    selected_optimizer, algorithm_name = make_optimizer(settings.optimizer), parse_name(settings.algorithm)
    if conflict := optimizer_incompatibility(
        parse_name(settings.optimizer), selected_optimizer, algorithm_name, method.algorithm
    ):
        raise setting_error("optimizer", conflict, settings.optimizer)


def _check_ignored_settings(settings: NetworkSettings, method: Method) -> None:
    """Raise `RecipeError` if the algorithm would ignore a setting that the user changed."""
    exchange = method.algorithm.exchange
    if exchange != "average" and settings.mixing != SETTINGS["mixing"].neutral:
        raise setting_error(
            "mixing",
            f"algorithm {settings.algorithm} computes its own mixing weights. Remove the mixing setting.",
            settings.mixing,
        )
    if settings.algorithm in NON_AVERAGING_ALGORITHMS:
        for key in NEIGHBOR_SETTINGS:
            if getattr(settings, key) != SETTINGS[key].neutral:
                raise setting_error(
                    key,
                    f"this setting has no effect, because algorithm {settings.algorithm} does not average models. "
                    "Remove the setting.",
                    getattr(settings, key),
                )


def _check_sample_weighting(settings: NetworkSettings, is_private: bool) -> None:
    """Raise `RecipeError` if weighting peers by their sample counts conflicts with the privacy settings."""
    if settings.secure:
        raise setting_error(
            "weighting",
            "weighting by sample count does not work with secure aggregation, because models are masked before the "
            "counts are known. Set weighting = peers, or remove the secure setting.",
        )
    if is_private:
        raise setting_error(
            "weighting",
            "weighting by sample count would break differential privacy, because peers would send their exact "
            "counts. Set weighting = peers, or remove epsilon and noise.",
        )


def _check_robust_rule(settings: NetworkSettings, rule: Rule, is_private: bool) -> None:
    """Raise `RecipeError` if a robust aggregation rule conflicts with the mixing weights or with privacy."""
    if parse_name(settings.mixing) in SIGNED_MIXING_METHODS:
        raise setting_error(
            "robust",
            f"the rule {rule.name} requires positive mixing weights, but mixing {settings.mixing} can produce "
            "negative weights. Set mixing = metropolis or robust = mean.",
        )
    if rule.asks_losses and is_private:
        raise setting_error(
            "robust",
            f"the rule {rule.name} would break differential privacy, because it selects models by their exact loss on "
            "local data. Use another rule, such as nnm+trimmed-mean, or remove epsilon and noise.",
        )


def _check_secure_aggregation(settings: NetworkSettings, method: Method) -> None:
    """Raise `RecipeError` if the algorithm, compressor or robust rule does not support secure aggregation."""
    if method.rule is not None:
        raise setting_error(
            "secure",
            "secure aggregation reveals only the sum of the neighbors' models, but the robust rule "
            f"{method.rule.name} needs the individual models. Remove either secure or robust.",
        )
    if method.compressor != NO_COMPRESSION:
        raise setting_error(
            "secure",
            f"secure aggregation masks the models, so they cannot be compressed with {method.compressor}. Set "
            "compressor = none.",
        )
    if method.algorithm.exchange != "average" or not method.algorithm.of_models or method.algorithm.own_as_sent:
        raise setting_error(
            "secure",
            f"secure aggregation sums plain models, but algorithm {settings.algorithm} sends other data. Set "
            "algorithm = gossip.",
        )


def _check_pairwise_averaging(settings: NetworkSettings) -> None:
    """Raise `RecipeError` if a setting is incompatible with an algorithm that averages models in pairs."""
    if settings.secure:
        raise setting_error(
            "secure",
            f"algorithm {settings.algorithm} averages two models at a time, so each peer could recover its partner's "
            "model from the sum. Set algorithm = gossip, or remove the secure setting.",
        )
    if settings.wait_for_all:
        raise setting_error(
            "wait_for_all",
            f"algorithm {settings.algorithm} has no common rounds. Set algorithm = gossip, or remove wait_for_all.",
        )
    if settings.stop_after:
        raise setting_error(
            "stop_after",
            f"algorithm {settings.algorithm} has no common rounds, so peers cannot stop together. Set rounds to a "
            "number without stop_after, or set algorithm = gossip.",
        )
    for setting, value in (("share", settings.share), ("buffers", settings.buffers == "local" and settings.buffers)):
        if value:
            message = (
                f"algorithm {settings.algorithm} can only average entire models. Set algorithm = gossip, or remove "
                f"the {setting} setting."
            )
            raise setting_error(setting, message, value)


def check_runs_live(settings: NetworkSettings) -> None:
    """Raise `RecipeError` if live peers would not compute the baseline that the settings name."""
    if settings.algorithm in (*NON_AVERAGING_ALGORITHMS, ALL_REDUCE):
        message = "this baseline only exists in simulations. Use p2pfl simulate, or set algorithm = fedavg or gossip."
        raise setting_error("algorithm", message, settings.algorithm)
    if settings.algorithm == "fedavg" and settings.compressor != NO_COMPRESSION:
        raise setting_error(
            "compressor",
            "fedavg compresses the updates for a server, which only exists in simulations. To compress the models of "
            "live peers, set algorithm = choco or gossip, with topology = complete.",
        )
    if settings.algorithm == "fedavg" and (setting := find_obstacle_to_global_model(settings)):
        raise no_global_model_error(settings, setting)


def find_obstacle_to_global_model(settings: NetworkSettings) -> str:
    """Return the setting because of which peers on the complete graph would get different models, or ""."""
    if any(parse_name(part) in _SELF_CENTERED_RULES for part in settings.robust.split("+")):
        return "robust"
    if settings.weighting == "examples":  # which replaces the mixing weights
        return ""
    weights = mixing_csr(apply_mixing_method(named.schedule("complete", 4), settings.mixing).at(0)).toarray()
    return "" if abs(weights - 1 / 4).max() < _WEIGHT_TOLERANCE else "mixing"


def no_global_model_error(settings: NetworkSettings, setting: str) -> RecipeError:
    """Create the error for a setting from `find_obstacle_to_global_model` in a run of fedavg."""
    message = (
        "each peer would get a different model, but fedavg has one global model. Remove this setting, or set "
        "algorithm = gossip and topology = complete."
    )
    return setting_error(setting, message, getattr(settings, setting))


def check_component(key: str, spec: str) -> None:
    """Raise `RecipeError` if a setting selects a component that is unknown or has invalid options."""
    factories: dict[str, Callable[[str], object]] = {
        "algorithm": lambda spec: spec in (*NON_AVERAGING_ALGORITHMS, ALL_REDUCE) or make_algorithm(spec),
        "compressor": lambda spec: make_compressor(spec, ModelLayout((("weight", (8, 8)),))),
        "robust": lambda spec: make_rule(spec, rounds=1),
        "attack": make_attack,
        "optimizer": make_optimizer,
        "lr_schedule": make_lr_schedule,
        "loss": named_loss,
    }
    if key in factories and spec != SETTINGS[key].neutral:
        factories[key](spec)


def check_attack(settings: NetworkSettings, method: Method, spec: str) -> None:
    """Raise `RecipeError` if the Byzantine attack is unknown or cannot be simulated with these settings."""
    make_attack(spec)  # raises if the attack is unknown
    algorithm = method.algorithm
    if algorithm.exchange != "average" or algorithm.own_as_sent or not algorithm.of_models:
        raise setting_error(
            "attack",
            f"simulated attacks replace plain models, but algorithm {settings.algorithm} sends other data. Set "
            "algorithm = gossip.",
        )
    if settings.secure:
        raise setting_error(
            "attack",
            "attacks cannot be simulated with secure aggregation, because the models are masked. Remove the secure "
            "setting.",
        )


def check_topology(topology: str) -> None:
    """Validate a topology's name and options, which may come from another peer, without building the graph.

    Raises:
        RecipeError: A numeric option is out of range.
        TopologyError: The name or an option is unknown, or a value has the wrong type.
        UsageError: The string is not of the form NAME or NAME:key=value,….
    """
    named.check_needs_no_clients(topology)
    for key, value in () if named.is_custom(topology) else named.parse_topology_options(topology).items():
        if isinstance(value, int | float):
            minimum, maximum = (0, MAX_SEED) if key == "seed" else (-_MAX_TOPOLOGY_OPTION, _MAX_TOPOLOGY_OPTION)
            if not minimum <= value <= maximum:  # also rejects NaN
                raise RecipeError(f"option {key!r} of topology {parse_name(topology)!r} is out of range: {value}")


def check_mixing(mixing: str) -> None:
    """Validate the name and options of the `mixing` setting, which selects the averaging weights.

    Raises:
        RecipeError: The name is unknown.
        TopologyError: An option is unknown or has an invalid value.
        UsageError: The string is not of the form NAME or NAME:key=value,….
    """
    if parse_name(mixing) not in MIXING_METHODS:
        raise setting_error("mixing", f"unknown mixing weights {mixing!r}. Choose from: {', '.join(MIXING_METHODS)}.")
    apply_mixing_method(named.schedule("complete", 2), mixing)  # every weighting supports this topology
