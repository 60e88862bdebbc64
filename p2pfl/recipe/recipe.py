"""Defines the recipe, an immutable record of the training settings that all peers of a run agree on."""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypedDict

import msgspec

from p2pfl.averaging.method import Method, make_method
from p2pfl.averaging.timetable import Timetable
from p2pfl.graphs import named
from p2pfl.graphs.sample_weighting import fedavg_weights, sample_weighted_row
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import apply_mixing_method
from p2pfl.migrations.settings import without_implied_settings
from p2pfl.optimization.losses import NamedLoss, named_loss
from p2pfl.optimization.named import make_lr_schedule, make_optimizer
from p2pfl.optimization.optimizer import OptimizerConfig
from p2pfl.printable import html_table, pluralize
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.recipe.checks import ALL_REDUCE, NON_AVERAGING_ALGORITHMS
from p2pfl.recipe.settings import SETTINGS, NetworkSettings, RunSettings
from p2pfl.specs import plugins
from p2pfl.types import Buffers

if TYPE_CHECKING:
    from torch import nn

    from p2pfl.vectors.layout import ModelLayout

# Settings that may change during a live run without preventing a model from being trained further.
MUTABLE_SETTINGS = tuple(name for name, entry in SETTINGS.items() if "live" in entry.about.changeable)
# Settings that control how peers average. Baselines use their default values.
AVERAGING_SETTINGS = tuple(name for name, entry in SETTINGS.items() if entry.about.headline)
_MAIN_SETTINGS = ("topology", "peers", "data", "model", "rounds", "epochs", "lr", "batch_size", "seed")
REFERENCE_ALGORITHMS = ("alone", "fedavg", "pooled")  # the baselines that can be run after a simulation
BASELINE_ALGORITHMS = (*REFERENCE_ALGORITHMS, ALL_REDUCE)  # live peers can also use fedavg
UNSUPPORTED_BY_SERVER = ("secure", "robust", "loss_rate", "epsilon", "noise")
EXACT_BASELINES = ("fedavg", ALL_REDUCE)
# The settings of simulated time, which require the event engine.
NETWORK_MODEL_SETTINGS = (
    *("step_s", "latency", "bandwidth", "upload_limit", "download_limit", "network_file", "server_limit"),
    *("loss_rate", "churn", "duration_s"),
)

AVERAGED_STATISTICS_NOTE = "the model's running statistics (BatchNorm) are averaged. --buffers local keeps them apart."


class LocalTraining(TypedDict):
    """The keyword arguments of `TorchLearner` that are determined by a recipe."""

    lr: float
    batch_size: int
    epochs: int
    steps: int | None
    seed: int
    privacy: PrivacySettings | None
    rounds: int
    buffers: Buffers
    stepping: NotRequired[OptimizerConfig]  # omitted for plain SGD with a constant `lr`
    named_loss: NotRequired[NamedLoss]  # omitted if the loss is `auto`
    rollback: NotRequired[bool]  # omitted if False
    drop_last: NotRequired[bool]  # omitted if False
    reset_optimizer: NotRequired[bool]  # omitted if False
    max_grad_norm: NotRequired[float]  # omitted if 0
    class_weight: NotRequired[str]  # omitted if the classes are not weighted


class NetworkRecipe(NetworkSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The training settings that all peers of a network must agree on, and values derived from them."""

    def _repr_html_(self) -> str:
        """Return an HTML table of the main settings and all non-default settings, for display in notebooks."""
        values = msgspec.structs.asdict(self)
        shown = [name for name, value in values.items() if name in _MAIN_SETTINGS or value != SETTINGS[name].default]
        rows = [(name, str(values[name]), SETTINGS[name].about.text) for name in shown]
        return html_table(
            "All other settings have their default values", ("setting", "value", "description"), rows, text_columns=3
        )

    @property
    def stops_early(self) -> bool:
        """Whether the run keeps the round with the best validation loss, and `rounds` is only a maximum."""
        return self.stop_after > 0

    @property
    def rounds_summary(self) -> str:
        """A display string with the number of rounds, such as "at most 300 rounds"."""
        limit = "at most " if 0 < self.stop_after < self.rounds else ""
        return limit + pluralize(self.rounds, "round") if self.rounds else "unlimited rounds"

    @property
    def class_names(self) -> tuple[str, ...]:
        """The names of the classes to predict, or an empty tuple if the `classes` setting is empty."""
        return tuple(name.strip() for name in self.classes.split(",") if name.strip())

    @property
    def fingerprint(self) -> str:
        """A hash of all settings, which is identical on every machine and in every release that supports them."""
        settings = without_implied_settings(msgspec.structs.asdict(self))
        return hashlib.blake2b(msgspec.json.encode(settings, order="sorted"), digest_size=16).hexdigest()

    @property
    def resume_fingerprint(self) -> str:
        """A hash of the settings that must not change during a run.

        A model can be trained further with any recipe that has the same hash.
        """
        return msgspec.structs.replace(self, **self.adjustable_defaults).fingerprint

    @property
    def adjustable_defaults(self) -> Mapping[str, Any]:
        """The default values of the settings that may change during a run.

        If `epsilon` is set, `rounds` is excluded, because the noise was calibrated for that number of rounds.
        """
        return {key: SETTINGS[key].default for key in MUTABLE_SETTINGS if key != "rounds" or not self.epsilon}

    @property
    def learner_kwargs(self) -> LocalTraining:
        """The local training settings, as keyword arguments for `TorchLearner`."""
        arguments = LocalTraining(
            lr=self.lr,
            batch_size=self.batch_size,
            epochs=self.epochs,
            steps=self.steps or None,
            seed=self.seed,
            privacy=self.privacy,
            rounds=self.rounds,
            buffers=self.buffers,
        )
        if (loss := named_loss(self.loss)) is not None:
            arguments["named_loss"] = loss
        if self.rollback:
            arguments["rollback"] = True
        if self.drop_last:
            arguments["drop_last"] = True
        if self.reset_optimizer:
            arguments["reset_optimizer"] = True
        if self.max_grad_norm:
            arguments["max_grad_norm"] = self.max_grad_norm
        if self.class_weight:
            arguments["class_weight"] = self.class_weight
        if self.optimizer != "sgd" or self.lr_schedule != "constant":
            arguments["stepping"] = self.optimizer_config
        return arguments

    @property
    def optimizer_config(self) -> OptimizerConfig:
        """The optimizer together with its learning rate schedule."""
        return OptimizerConfig(make_optimizer(self.optimizer), self.lr, self.lr_at)

    @property
    def has_prox_in_loss(self) -> bool:
        """Whether `prox` is a term of the training loss, instead of a proximal step after each optimizer step.

        No proximal step can match an optimizer whose state builds up anew in every round.
        """
        return bool(self.prox) and self.reset_optimizer

    @property
    def proximal_step_weight(self) -> float:
        """The weight of the proximal step that makes local training minimize loss + (prox / 2) ‖x − x₀‖².

        The proximal step bypasses the optimizer, so it must be amplified as much as momentum amplifies the gradient.
        """
        if not self.prox or self.has_prox_in_loss:
            return 0.0
        gain = make_optimizer(self.optimizer).gradient_gain
        return self.prox if gain is None else self.prox * gain

    @property
    def proximal_warning(self) -> str:
        """A warning if `prox` may not be the μ of FedProx with this optimizer, or an empty string."""
        if not self.proximal_step_weight or make_optimizer(self.optimizer).gradient_gain is not None:
            return ""
        return (
            f"with optimizer {self.optimizer}, prox pulls the weights after each step, as AdamW's weight decay does. "
            "This can be much weaker than FedProx's term in the loss. For FedProx, set reset_optimizer, or use the "
            "optimizer sgd or sgd:momentum=0.9."
        )

    @property
    def optimizer_summary(self) -> str:
        """A display string with the learning rate, plus the optimizer and schedule if they are not the defaults."""
        names = ("optimizer", "lr_schedule")
        non_defaults = [getattr(self, name) for name in names if getattr(self, name) != SETTINGS[name].default]
        return f"lr {self.lr:g}" + (f" ({', '.join(non_defaults)})" if non_defaults else "")

    def lr_at(self, round: int) -> float:
        """Return the learning rate for a zero-based round.

        Personalization steps after the last round use the base rate `lr`.
        """
        if self.rounds and round >= self.rounds:
            return self.lr
        return self.lr * make_lr_schedule(self.lr_schedule)(round, self.rounds)

    def model_layout(self, model: "nn.Module") -> "ModelLayout":
        """Return the layout of a model's tensors in its flat vector, excluding frozen parameters.

        If `share` is set, frozen parameters are included too, and tensors that do not match `share` stay local to each
        peer.
        """
        from p2pfl.vectors.layout import module_layout

        return module_layout(model, self.buffers, include_frozen=bool(self.share))

    @property
    def privacy(self) -> PrivacySettings | None:
        """The differential privacy settings, or None if differential privacy is disabled."""
        if not self.epsilon and not self.noise:
            return None
        return PrivacySettings(self.epsilon, self.delta, self.clip, self.noise, self.dp_unit)

    @property
    def method(self) -> Method:
        """The combination of algorithm, compressor and robust aggregation rule.

        Raises:
            RecipeError: The three are incompatible.
        """
        weight_by_samples = self.weighting == "examples"
        algorithm = "gossip" if self.algorithm in NON_AVERAGING_ALGORITHMS else self.algorithm
        if algorithm == ALL_REDUCE:  # which differs only in its traffic
            algorithm = "fedavg"
        return make_method(algorithm, self.compressor, self.robust, weight_by_samples, self.rounds)

    @property
    def timetable(self) -> Timetable:
        """The timetable that determines in which rounds peers train and exchange models."""
        return Timetable(self.rounds, self.overlap, self.method.algorithm.trains)

    @property
    def sample_weight_fn(self) -> Callable[[Topology, int, Mapping[int, int]], dict[int, float]] | None:
        """The function that computes mixing weights from sample counts, or None if the weights ignore the counts."""
        if self.weighting == "peers" or self.method.multiplied:
            return None
        return fedavg_weights if self.exact_average or self.algorithm in EXACT_BASELINES else sample_weighted_row

    @property
    def allows_slices(self) -> bool:
        """Whether peers on the complete graph all compute the same average, and may do so by slices."""
        if self.secure or self.overlap:
            return False
        return self.method.allows_slices and self.sample_weight_fn is not sample_weighted_row

    @property
    def objective(self) -> str:
        """A label for the loss that the peers jointly minimize: "mean over peers" or "mean over examples"."""
        return f"mean over {self.weighting}"

    @property
    def is_plain_dpsgd(self) -> bool:
        """Whether the recipe is plain D-PSGD, in which peers train and then average entire models with neighbors."""
        averages_entire_model = not self.share and self.buffers != "local"
        return self.method.plain and averages_entire_model and not self.overlap and not self.prox

    @property
    def averages_models(self) -> bool:
        """Whether the algorithm averages models with neighbors, as opposed to being a baseline."""
        return self.algorithm not in BASELINE_ALGORITHMS

    @property
    def averaging_summary(self) -> str:
        """A display string of the non-default averaging settings, such as "algorithm d2, robust median"."""
        defaults = NetworkRecipe()
        values = {key: getattr(self, key) for key in AVERAGING_SETTINGS}
        changed = {key: value for key, value in values.items() if value != getattr(defaults, key)}
        return ", ".join(key if value is True else f"{key} {value}" for key, value in changed.items())

    def seed_for(self, what: Literal["data", "init", "topology"]) -> int:
        """Return the random seed for the data split, the initial weights or the topology, defaulting to `seed`."""
        specific_seed: int = getattr(self, f"{what}_seed")
        return self.seed if specific_seed < 0 else specific_seed

    def schedule(self, nodes: int) -> Schedule:
        """Build the sequence of per-round topologies for `nodes` peers, with the recipe's mixing weights.

        Raises:
            TopologyError: The topology does not support this number of peers.
        """
        return _schedule(self.topology, nodes, self.seed_for("topology"), self.mixing)

    def unweighted_schedule(self, nodes: int) -> Schedule:
        """Build the sequence of per-round topologies for `nodes` peers, without applying the `mixing` setting."""
        return named.schedule(self.topology, nodes, self.seed_for("topology"))

    def build_topology(self, nodes: int, round: int = 0) -> Topology:
        """Build the weighted topology that `nodes` peers use in the given round."""
        return self.schedule(nodes).at(round)


@plugins.cache_per_revision(16)
def _schedule(topology: str, nodes: int, seed: int, mixing: str) -> Schedule:
    """Build the weighted topology schedule. The result is cached because every round needs it."""
    return apply_mixing_method(named.schedule(topology, nodes, seed), mixing)


class Recipe(NetworkRecipe, RunSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All settings of a run, including both the network-wide training settings and the simulation settings.

    Live peers use only the network-wide settings. The manual page "Settings" describes every setting.

    A recipe states all of them, including `lr`. To leave the learning rate to the data, pass a dict instead.
    """

    @property
    def has_server(self) -> bool:
        """Whether the run is FedAvg with a simulated server, instead of peers that send their models to each other."""
        return self.algorithm == "fedavg" and bool(self.server_settings)

    @property
    def server_settings(self) -> list[str]:
        """The names of the settings because of which fedavg would run with a server."""
        names = self.changed_settings(("participation", "fair_baselines", "compressor", *NETWORK_MODEL_SETTINGS))
        if self.fair_baselines and self.changed_settings(UNSUPPORTED_BY_SERVER):  # the peers then average
            names.remove("fair_baselines")
        return [*names, "engine"] if self.engine == "event" else names

    @property
    def has_server_or_ring(self) -> bool:
        """Whether a server or all-reduce computes the average for all peers."""
        return self.has_server or self.algorithm == ALL_REDUCE

    def changed_settings(self, names: Iterable[str]) -> list[str]:
        """Return those of the named settings that ask for something."""
        return [name for name in names if getattr(self, name) != SETTINGS[name].neutral]

    def participant_count(self, peers: int) -> int:
        """Return how many of `peers` peers take part in each round."""
        return max(1, int(self.participation * peers + 0.5))

    @property
    def network(self) -> NetworkRecipe:
        """The subset of the settings that the peers of a live network must agree on."""
        fields = msgspec.structs.asdict(self)
        return NetworkRecipe(**{name: fields[name] for name in NetworkRecipe.__struct_fields__})


class RecipeWithDefaultLr(Recipe, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A recipe whose `lr` the user has not set. Resolving it gives a plain recipe with a rate for the data."""


class RecipeWithDefaultClip(RecipeWithDefaultLr, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A recipe whose `lr` and `clip` the user has not set, so that a private table gets those of `auto`."""


def with_default_lr(recipe: Recipe) -> RecipeWithDefaultLr:
    """Return the same settings, marked as having a learning rate that the user has not set."""
    return RecipeWithDefaultLr(**msgspec.structs.asdict(recipe))


def may_average_statistics(recipe: NetworkRecipe) -> bool:
    """Return whether a model with running statistics gets `buffers = "mix"` by default. Noise cannot protect them."""
    return recipe.privacy is None


def to_toml(recipe: NetworkRecipe, *, has_secret_noise: bool = False) -> str:
    """Serialize all settings of a recipe as TOML, so that the run can be reproduced.

    Args:
        has_secret_noise: Whether to omit the default seed, from which a repetition would otherwise draw its noise.
    """
    import tomlkit

    document = tomlkit.document()
    document.add(tomlkit.comment("p2pfl recipe with all settings of this run"))
    for name, value in msgspec.structs.asdict(recipe).items():
        if name == "seed" and has_secret_noise and value == 0:
            document.add(tomlkit.comment("no seed: the privacy noise is secret"))
        else:
            document.add(name, value)
    return document.as_string()


def learning_rate_increase_warning(old_recipe: NetworkRecipe, new_recipe: NetworkRecipe, round: int) -> str:
    """Return a warning if extending a run makes its scheduled learning rate rise again, or "" otherwise.

    Args:
        old_recipe: The recipe that the run has used so far.
        new_recipe: The new recipe, which may have a different number of rounds.
        round: The zero-based index of the next round.
    """
    if old_recipe.rounds == new_recipe.rounds or not 0 < round < (new_recipe.rounds or round + 1):
        return ""
    old_lr, new_lr = old_recipe.lr_at(round - 1), new_recipe.lr_at(round)
    if new_recipe.lr_at(round - 1) == old_lr or new_lr <= old_lr:
        return ""
    return (
        f"the learning rate rises from {old_lr:.2g} to {new_lr:.2g}, because lr_schedule {new_recipe.lr_schedule} was "
        f"computed for {pluralize(old_recipe.rounds, 'round')} and now spans {new_recipe.rounds}. The model may "
        f"temporarily get worse. To avoid this, start a new run with rounds = {new_recipe.rounds}."
    )
