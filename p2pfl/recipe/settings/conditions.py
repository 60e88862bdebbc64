"""Defines the conditions under which a setting has no effect. A setting lists its own in `SettingInfo.unused_if`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class RunFacts:
    """What is known about a run. Each default stands for "unknown", and makes no condition true.

    Attributes:
        engine: The name of the simulation engine, or "live".
        settings: All settings of the recipe. `find_unused` fills in this field and derives the later ones from it.
    """

    engine: str = ""
    is_simulated: bool = False
    draws_all_peers: bool = False
    lacks_buffers: bool = False
    lacks_partition: bool = False
    has_given_weights: bool = False
    has_other_classes: bool = False
    has_tensor_data: bool = False
    lacks_test_samples: bool = False
    has_optimizer_object: bool = False
    has_other_rounds: bool = False
    settings: Mapping[str, Any] = field(default_factory=dict)
    has_stateless_optimizer: bool = False
    ignores_lr: bool = False
    ignores_topology_seed: bool = False
    names_columns: bool = True
    averages_pairs: bool = False
    averages_exactly: bool = False
    is_timed_without_server: bool = False


@dataclass(frozen=True)
class Condition:
    """A situation in which a setting has no effect.

    Attributes:
        reason: The words that follow "because" in the warning.
        advice: A sentence that names what the user probably wants, or "".
    """

    reason: str
    holds: Callable[[RunFacts], bool]
    advice: str = ""


def _lacks_privacy(run: RunFacts) -> bool:
    return not (run.settings["epsilon"] or run.settings["noise"])


def _never_averages(run: RunFacts) -> bool:
    return run.settings["algorithm"] in ("alone", "pooled")


def _ignores_topology(run: RunFacts) -> bool:
    # The recipes that p2pfl writes for baselines name the complete topology, which suits any number of peers.
    return _never_averages(run) and run.settings["topology"] != "complete"


def _ignores_server_limit(run: RunFacts) -> bool:
    # As the only setting of simulated time, the limit has an effect on any algorithm: it selects the event engine.
    return run.settings["algorithm"] != "fedavg" and run.is_timed_without_server


def _ignores_participation(run: RunFacts) -> bool:
    adds_server = run.settings["algorithm"] == "fedavg" and not run.settings["fair_baselines"]  # with other traffic
    return run.settings["participation"] < 1 and run.draws_all_peers and not adds_server


NO_PRIVACY = Condition("the run has no differential privacy", _lacks_privacy, "For privacy, set epsilon or noise.")
NO_PRIVACY_TO_CLIP_FOR = Condition(
    NO_PRIVACY.reason, _lacks_privacy, "For plain gradient clipping, set max_grad_norm instead."
)
STEPS_ARE_SET = Condition("steps is set", lambda run: bool(run.settings["steps"]))
NO_ATTACK = Condition("no attack is set", lambda run: not run.settings["attack"])
NO_AVERAGING = Condition("the algorithm does not average models", _ignores_topology)
NO_NEIGHBORS = Condition(NO_AVERAGING.reason, _never_averages)
FIXED_TOPOLOGY = Condition("the topology is not random, or has its own seed", lambda run: run.ignores_topology_seed)
STATELESS_OPTIMIZER = Condition(
    "the optimizer is sgd without momentum",
    lambda run: run.has_stateless_optimizer and not run.settings["prox"],  # see `NetworkRecipe.has_prox_in_loss`
    "For momentum, set optimizer to sgd:momentum=0.9.",
)
OWN_LEARNING_RATE = Condition(
    "the optimizer function sets the learning rate", lambda run: run.ignores_lr, "Change the rate in that function."
)
NO_BUFFERS = Condition("the model has no buffers, such as BatchNorm statistics", lambda run: run.lacks_buffers)
GIVEN_WEIGHTS = Condition("the model was passed with its weights", lambda run: run.has_given_weights)
NO_PARTITION = Condition("this peer trains on all of its data", lambda run: run.lacks_partition)
SIMULATED = Condition("the peers are simulated", lambda run: run.is_simulated)
CLASSES_FROM_DATA = Condition(
    "the peers are simulated, and take the classes from the data", lambda run: run.has_other_classes
)
SYNCHRONOUS_ENGINE = Condition(
    "the engine runs synchronous rounds without delays",
    lambda run: run.engine in ("matrix", "ray"),
    "To simulate delays, set engine to event.",
)
NO_EVENT_ENGINE = Condition("the engine is not event", SYNCHRONOUS_ENGINE.holds)
BASELINE_WAITS = Condition(
    "the baseline waits for all of its peers",
    lambda run: run.engine == "event" and run.settings["algorithm"] in ("fedavg", "all-reduce"),
)
NO_SERVER = Condition("the algorithm is not fedavg", _ignores_server_limit)
DURATION_IS_SET = Condition("duration_s is set", lambda run: bool(run.settings["duration_s"]) and run.has_other_rounds)
ALL_PEERS_DRAWN = Condition("the fraction rounds to all peers", _ignores_participation, "Use a smaller fraction.")
EXACT_AVERAGE = Condition(
    "the baseline computes the exact average",
    lambda run: run.averages_exactly,
    "For other weights, set algorithm to gossip.",
)
NEVER_BATCHED = Condition(
    "peers with privacy or pairwise averaging always train one at a time",
    lambda run: run.averages_pairs or not _lacks_privacy(run),
)
NO_COLUMN_OPTIONS = Condition("no other option names a column", lambda run: not run.names_columns)
NO_TABLE_OR_TEXT = Condition("the data is neither a table nor text", lambda run: run.has_tensor_data)
NO_TEST_SAMPLES = Condition("the run is not scored on test samples", lambda run: run.lacks_test_samples)
NO_TRAINING = Condition("the scalars engine only averages numbers", lambda run: run.engine == "scalars")
