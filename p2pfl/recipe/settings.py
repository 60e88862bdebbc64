"""Defines every setting of a run, with its type, bounds, default, help text and command-line flag.

`p2pfl.Recipe`, the command-line flags, the TOML template of `p2pfl recipe new` and their validation are all derived
from this module. To add a setting, add a field below and read it where it takes effect.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.types import Buffers, Missing, Setting, Unit

# Headings under which settings appear in `--help` and in error messages.
AVERAGING = "Averaging"
TRAINING = "Training"
DATA = "Data"
NETWORK = "Network"
PRIVACY = "Privacy"
ATTACK = "Byzantine attack"
SIMULATOR = "Simulator"
OUTPUT = "Output"

# Groups of commands that accept a setting as a flag.
SIMULATION_COMMANDS = ("simulate", "sweep", "audit")  # these accept every setting
LIVE_COMMANDS = (*SIMULATION_COMMANDS, "start", "demo")
PROPOSAL_COMMANDS = (*LIVE_COMMANDS, "propose")
DATASET_COMMANDS = ("dataset add", "dataset update", "dataset columns")
READING_COMMANDS = (
    *LIVE_COMMANDS,
    "describe",
    "evaluate",
    "predict",
    "recipe new",
    "topology compare",
    "statistics",
    *DATASET_COMMANDS,
)

MAX_SEED = 1 << 62
MAX_COUNT = 1 << 31  # upper bound for all counts
_PositiveInt: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_COUNT)]
_Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
_OptionalSeed: TypeAlias = Annotated[int, Meta(ge=-1, le=MAX_SEED)]
_NonNegativeFloat: TypeAlias = Annotated[float, Meta(ge=0)]
_PositiveFloat: TypeAlias = Annotated[float, Meta(gt=0)]


@dataclass(frozen=True)
class SettingInfo:
    """Metadata of a setting, other than its type and default value.

    Attributes:
        text: The help text for `--help` and TOML comments, including the effect of larger or smaller values.
        group: The heading under which `--help` lists the setting.
        commands: The commands that accept the setting as a flag.
        shown: The commands that list the flag in `--help`. The others list it only in `--help-all`.
        changeable: The kinds of run ("live", "simulated") in which the setting may change after the start.
        headline: Whether the setting affects averaging, so that a run's first output line shows a non-default value.
        needs_neighbors: Whether the setting has no effect on a peer that trains alone.
        listed: Whether the value is a comma-separated list of names, and the flag can be repeated.
        any_names: Whether those names may contain commas, as column names can. Each name then needs a separate flag.
        reads: Whether the setting controls how this machine reads its data file, and is an argument of `load_data`.
        metavar: The placeholder for the value in `--help`, or "" to derive it from the type.
        since: The release that introduced the setting, or "" for 0.1.0. For compatibility with earlier releases, a
            newer setting that has its default value is not sent to other peers or included in fingerprints.
    """

    text: str
    group: str
    commands: tuple[str, ...] = SIMULATION_COMMANDS
    shown: tuple[str, ...] = ()
    changeable: tuple[str, ...] = ()
    headline: bool = False
    needs_neighbors: bool = False
    listed: bool = False
    any_names: bool = False
    reads: bool = False
    metavar: str = ""
    since: str = ""


def _reading(
    text: str, metavar: str = "", *, listed: bool = False, shown: tuple[str, ...] = ("describe",)
) -> SettingInfo:
    """Return the metadata of a setting that controls how a data file is read."""
    return SettingInfo(
        text, DATA, READING_COMMANDS, shown, listed=listed, any_names=listed, reads=True, metavar=metavar, since="0.2.0"
    )


class NetworkSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, repr_omit_defaults=True):
    """The training settings that all peers of a network must agree on."""

    topology: Annotated[
        str,
        SettingInfo(
            "Communication graph: ring, torus, complete, random-regular:k=4, a file, mine.py:function, … (p2pfl "
            "topology list). With more edges, models reach consensus faster but traffic increases.",
            AVERAGING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
        ),
    ] = "ring"
    mixing: Annotated[
        str,
        SettingInfo(
            "Weights for averaging with neighbors: auto, metropolis, max-degree, uniform, lazy, best-constant or "
            "finite-time.",
            AVERAGING,
            LIVE_COMMANDS,
            needs_neighbors=True,
        ),
    ] = "auto"
    algorithm: Annotated[
        str,
        SettingInfo(
            "Algorithm: gossip (D-PSGD), d2, mine.py:function, … (p2pfl algorithm list).",
            AVERAGING,
            LIVE_COMMANDS,
            shown=LIVE_COMMANDS,
            headline=True,
        ),
    ] = "gossip"
    compressor: Annotated[
        str,
        SettingInfo(
            "Compression of the models that peers send: none, quantize:bits=8, top-k:fraction=.1, mine.py:function, "
            "… (p2pfl algorithm list).",
            AVERAGING,
            LIVE_COMMANDS,
            headline=True,
            needs_neighbors=True,
        ),
    ] = "none"
    robust: Annotated[
        str,
        SettingInfo(
            "Byzantine-robust aggregation rule: trimmed-mean, median, mine.py:function, … (mean is not robust). The "
            "prefix nnm+ improves a rule on non-IID data. Most rules need at least 3 neighbors.",
            AVERAGING,
            LIVE_COMMANDS,
            shown=("simulate", "sweep"),
            headline=True,
            needs_neighbors=True,
        ),
    ] = "mean"
    overlap: Annotated[
        bool,
        SettingInfo(
            "Send models during training, for slow links. Each peer averages the models from the start of the round "
            "and then adds its local update.",
            AVERAGING,
            LIVE_COMMANDS,
            shown=("start", "simulate"),
            headline=True,
            needs_neighbors=True,
            since="0.2.0",
        ),
    ] = False
    weighting: Annotated[
        Literal["peers", "examples"],
        SettingInfo(
            "Weight all peers equally (peers) or by their number of samples (examples). To give every sample the "
            "same influence, combine examples with --steps. With --epochs, a peer with more samples already takes "
            "more steps, so the weighting increases its influence a second time.",
            AVERAGING,
            LIVE_COMMANDS,
            needs_neighbors=True,
        ),
    ] = "peers"
    exact_average: Annotated[
        bool,
        SettingInfo(
            "With weighting examples on the complete topology, give every peer the exact weighted average in each "
            "round, as FedAvg does. Peers of unequal size then agree at once, but they trust each other's counts.",
            AVERAGING,
            LIVE_COMMANDS,
            needs_neighbors=True,
            since="0.2.0",
        ),
    ] = False
    share: Annotated[
        str,
        SettingInfo(
            "Average only the tensors whose names match this pattern, such as 'body.*'. Other tensors stay local to "
            "each peer. If empty, all trainable tensors are averaged.",
            AVERAGING,
            LIVE_COMMANDS,
            headline=True,
            needs_neighbors=True,
        ),
    ] = ""
    buffers: Annotated[
        Buffers,
        SettingInfo(
            "How to handle buffers such as BatchNorm statistics: reject the model (refuse), average them like "
            "parameters (mix), or keep them on each peer (local).",
            AVERAGING,
            LIVE_COMMANDS,
        ),
    ] = "refuse"
    prox: Annotated[
        _NonNegativeFloat,
        SettingInfo(
            "Strength of the FedProx proximal term, such as 0.1, which pulls local training toward the model from "
            "the start of the round. Use 0 to disable it.",
            AVERAGING,
            LIVE_COMMANDS,
            headline=True,
        ),
    ] = 0.0
    tune: Annotated[
        _Count,
        SettingInfo(
            "Number of fine-tuning steps that each peer takes on its local data after the last round. The "
            "personalized model is not sent to other peers.",
            TRAINING,
            LIVE_COMMANDS,
            changeable=("live", "simulated"),
            headline=True,
        ),
    ] = 0
    personalize: Annotated[
        bool,
        SettingInfo(
            "After the last round, each peer adapts the common model to its local data, and saves the result in "
            "models/tuned/ if its validation samples show a gain. That model is not sent to other peers.",
            TRAINING,
            LIVE_COMMANDS,
            since="0.2.0",
        ),
    ] = False
    rounds: Annotated[
        _Count,
        SettingInfo(
            "Number of rounds of local training and averaging, or auto to stop when converged. With 0, live peers "
            "run until they are stopped.",
            TRAINING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
            changeable=("live", "simulated"),
        ),
    ] = 15
    stop_after: Annotated[
        _Count,
        SettingInfo(
            "Stop once the peers' combined validation loss has not improved for this many rounds, and keep the best "
            "round. The setting rounds is then the maximum. With 0, all rounds run and the last is kept.",
            TRAINING,
            LIVE_COMMANDS,
            since="0.2.0",
        ),
    ] = 0
    rollback: Annotated[
        bool,
        SettingInfo(
            "If training diverges, return to the last good model and continue with a lower learning rate.",
            TRAINING,
            LIVE_COMMANDS,
            since="0.2.0",
        ),
    ] = False
    seed: Annotated[
        int,
        Meta(ge=0, le=MAX_SEED),
        SettingInfo(
            "Random seed for the data split, initial weights, sample order, dropout and random topologies.",
            TRAINING,
            LIVE_COMMANDS,
            shown=("simulate", "sweep", "demo"),
        ),
    ] = 0
    data_seed: Annotated[
        _OptionalSeed, SettingInfo("Random seed for the data split, or -1 to use the main seed.", TRAINING)
    ] = -1
    init_seed: Annotated[
        _OptionalSeed, SettingInfo("Random seed for the initial weights, or -1 to use the main seed.", TRAINING)
    ] = -1
    topology_seed: Annotated[
        _OptionalSeed,
        SettingInfo(
            "Random seed for random topologies that have no seed option, or -1 to use the main seed.", AVERAGING
        ),
    ] = -1
    model: Annotated[
        str,
        SettingInfo(
            "Model: auto (also chooses how to train), mlp, cnn, scattering, logistic, tabm, gru, transformer, "
            "resnet18, or module:function. Options follow a colon, as in mlp:hidden=256-128.",
            TRAINING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
        ),
    ] = "mlp"
    epochs: Annotated[
        _PositiveInt,
        SettingInfo(
            "Passes over the local data per round. With more epochs, the peers' models drift further apart.",
            TRAINING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
        ),
    ] = 1
    steps: Annotated[
        _Count,
        SettingInfo(
            "Number of local SGD steps per round, instead of epochs. With 0, epochs is used.",
            TRAINING,
            PROPOSAL_COMMANDS,
        ),
    ] = 0
    lr: Annotated[
        _PositiveFloat, SettingInfo("Learning rate.", TRAINING, PROPOSAL_COMMANDS, shown=PROPOSAL_COMMANDS)
    ] = 0.1
    optimizer: Annotated[
        str,
        SettingInfo(
            "Optimizer: sgd, sgd:momentum=.9,nesterov=true,weight_decay=1e-4, adam, adamw, or "
            "package.module:function. The optimizer state stays local to each peer. With adam and adamw, lr defaults "
            "to .001.",
            TRAINING,
            LIVE_COMMANDS,
            since="0.2.0",
        ),
    ] = "sgd"
    lr_schedule: Annotated[
        str,
        SettingInfo(
            "Learning rate schedule over rounds: constant, inverse-sqrt, inverse:after=5, cosine:warmup=2, "
            "steps:every=30,factor=.1, or package.module:function.",
            TRAINING,
            LIVE_COMMANDS,
            since="0.2.0",
        ),
    ] = "constant"
    loss: Annotated[
        str,
        SettingInfo(
            "Loss function: auto (chosen from the targets), cross-entropy:smoothing=.1, mse, mae, huber:delta=1, or "
            "mine.py:function, which receives outputs and targets.",
            TRAINING,
            ("simulate", "sweep", "start", "demo"),
            since="0.2.0",
        ),
    ] = "auto"
    class_weight: Annotated[
        str,
        SettingInfo(
            "Class weights in the training loss: balanced (by each peer's own class counts), or weights such as "
            "yes=5,no=1. Other classes have weight 1.",
            TRAINING,
            ("simulate", "sweep", "start", "demo"),
            since="0.2.0",
        ),
    ] = ""
    batch_size: Annotated[_PositiveInt, SettingInfo("Number of samples per batch.", TRAINING, PROPOSAL_COMMANDS)] = 32
    drop_last: Annotated[
        bool,
        SettingInfo(
            "Skip the last batch of an epoch if it is incomplete. A few leftover samples give a noisy step.",
            TRAINING,
            LIVE_COMMANDS,
            since="0.2.0",
        ),
    ] = False
    alpha: Annotated[
        _NonNegativeFloat,
        SettingInfo(
            "Dirichlet alpha for a non-IID split by label: 0.1 is very skewed, 100 nearly IID, 0 exactly IID.",
            DATA,
            LIVE_COMMANDS,
            shown=("simulate", "sweep", "demo"),
        ),
    ] = 0.0
    min_peers: Annotated[
        _PositiveInt,
        SettingInfo(
            "Number of peers required to start. Applies to live peers only, of which a network can have 4,096. The "
            "commands simulate, sweep and audit accept this flag but ignore it.",
            NETWORK,
            (*SIMULATION_COMMANDS, "start"),
            shown=("start",),
            changeable=("live",),
        ),
    ] = 2
    classes: Annotated[
        str,
        SettingInfo(
            "Classes to predict, such as no,yes. Defaults to the union of all peers' classes. Applies to "
            "live peers only.",
            DATA,
            (*SIMULATION_COMMANDS, "start"),
            since="0.2.0",
        ),
    ] = ""
    patience: Annotated[
        float,
        Meta(ge=1),
        SettingInfo(
            "Timeout for late neighbors, as a multiple of the time that the median neighbor took.",
            NETWORK,
            changeable=("live",),
        ),
    ] = 3.0
    min_deadline_s: Annotated[
        _PositiveFloat,
        SettingInfo("Minimum time in seconds to wait for late neighbors in each round.", NETWORK, changeable=("live",)),
    ] = 2.0
    max_wait_s: Annotated[
        _PositiveFloat,
        SettingInfo(
            "Maximum time in seconds to wait in a round while fewer than half of the neighbors' models have arrived.",
            NETWORK,
            changeable=("live",),
        ),
    ] = 600.0
    healing: Annotated[
        Literal["catch-up", "average"],
        SettingInfo(
            "How to recover from a network partition: the smaller group adopts the larger group's model (catch-up), "
            "or the groups average their models (average).",
            NETWORK,
            (*SIMULATION_COMMANDS, "start"),
            changeable=("live",),
        ),
    ] = "catch-up"
    secure: Annotated[
        bool,
        SettingInfo(
            "Use secure aggregation, so that a peer sees only the sum of its neighbors' models. Requires at least 3 "
            "neighbors per peer, as in topology complete or random-regular:k=4.",
            PRIVACY,
            PROPOSAL_COMMANDS,
            shown=("start", "demo", "propose"),
            needs_neighbors=True,
        ),
    ] = False
    recover: Annotated[
        bool,
        SettingInfo(
            "With secure aggregation, recover the sum of the remaining models if a neighbor drops out during a "
            "round, instead of skipping the round. This reveals slightly more information.",
            PRIVACY,
            LIVE_COMMANDS,
            needs_neighbors=True,
        ),
    ] = False
    epsilon: Annotated[
        _NonNegativeFloat,
        SettingInfo(
            "Differential privacy budget (DP-SGD) for all rounds: 1 is strong, 8 is weak. Changes the "
            "defaults to model scattering, lr 1 and batch_size 128.",
            PRIVACY,
            PROPOSAL_COMMANDS,
            shown=("start", "demo", "propose"),
        ),
    ] = 0.0
    noise: Annotated[
        _NonNegativeFloat,
        SettingInfo(
            "Noise multiplier of DP-SGD, relative to clip, as an alternative to epsilon. Off if omitted.",
            PRIVACY,
            PROPOSAL_COMMANDS,
        ),
    ] = 0.0
    delta: Annotated[
        float,
        Meta(gt=0, lt=1),
        SettingInfo(
            "Delta of differential privacy. It should be much smaller than 1 / (number of samples).",
            PRIVACY,
            PROPOSAL_COMMANDS,
        ),
    ] = 1e-5
    clip: Annotated[
        _PositiveFloat,
        SettingInfo(
            "Clipping norm for each sample's gradient, or for a peer's update, under differential privacy. A smaller "
            "norm needs less noise but discards more information.",
            PRIVACY,
            PROPOSAL_COMMANDS,
        ),
    ] = 1.0
    dp_unit: Annotated[
        Unit,
        SettingInfo(
            "Unit that differential privacy protects: each individual sample (sample) or all of a peer's data (peer).",
            PRIVACY,
            LIVE_COMMANDS,
        ),
    ] = "sample"


class RunSettings(NetworkSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The network-wide settings plus the simulation settings for peers, data, links, failures and the engine."""

    peers: Annotated[_PositiveInt, SettingInfo("Number of simulated peers.", NETWORK, shown=SIMULATION_COMMANDS)] = 16
    data: Annotated[
        str,
        SettingInfo(
            "Dataset: mnist10k (bundled), digits, a torchvision name, a .csv or .npz file, an image or text folder, "
            "quadratic:dim=10, or module:function.",
            DATA,
            shown=SIMULATION_COMMANDS,
        ),
    ] = "mnist10k"
    target: Annotated[
        str,
        SettingInfo(
            "Column of a table to predict.",
            DATA,
            READING_COMMANDS,
            shown=("start", "demo", "describe", "evaluate", "recipe new", *DATASET_COMMANDS),
            reads=True,
            metavar="COLUMN",
        ),
    ] = ""
    task: Annotated[
        Literal["auto", "classification", "regression"],
        _reading("Whether to predict the target as a class (classification) or as a number (regression)."),
    ] = "auto"
    missing: Annotated[
        Missing,
        _reading(
            "How to handle empty cells in a table: report an error (refuse), drop their rows (drop), fill in the "
            "mean of numeric columns (mean), or also treat empty text as a category (category).",
            shown=("describe", "evaluate", "predict", "dataset update"),
        ),
    ] = "refuse"
    ignore: Annotated[str, _reading("Columns of a table to exclude, such as id,name.", "COLUMN", listed=True)] = ""
    group: Annotated[
        str,
        _reading(
            "Column whose rows with equal values stay on one side of the test and validation splits, such as "
            "patient_id. Defaults to an ID column with repeated values. Use none to split single rows.",
            "COLUMN",
        ),
    ] = ""
    time: Annotated[
        str,
        _reading(
            "Column of dates or numbers by which the latest rows become the test set. With date:from=2025-01-01, "
            "the test set starts on that day.",
            "COLUMN",
        ),
    ] = ""
    sheet: Annotated[str, _reading("Name or number of the Excel sheet that contains the table.", "NAME")] = ""
    header_row: Annotated[
        int,
        Meta(ge=-1, le=MAX_COUNT),
        _reading("Row that contains the column names: 0 if there is none (column1, column2, …), -1 to detect it."),
    ] = -1
    missing_code: Annotated[
        str,
        _reading("Value that stands for an empty cell, such as -999, or weight=0 for one column.", "CODE", listed=True),
    ] = ""
    rename: Annotated[
        str, _reading("Name that a column has in the network, such as Alter=age.", "OLD=NEW", listed=True)
    ] = ""
    recode: Annotated[
        str, _reading("Replacements for the values of a column, such as diagnosis:B=benign,M=malignant.", listed=True)
    ] = ""
    factor: Annotated[
        str, _reading("Factor that converts a column to another unit, such as weight=0.4536.", "COLUMN=X", listed=True)
    ] = ""
    if_present: Annotated[
        bool, _reading("Skip options such as --ignore and --group if the table lacks their column.", shown=())
    ] = False
    image_size: Annotated[
        str,
        _reading(
            "Size in pixels that images are reduced to while they are read, such as 64 or 128x96.", "PIXELS", shown=()
        ),
    ] = ""
    preparation: Annotated[
        str,
        _reading(
            "TOML file that describes the columns of a table, as written by p2pfl describe --out. It can also declare "
            "scales, categories or an image shape, which --epsilon requires.",
            "FILE",
            shown=("describe", "evaluate", "predict"),
        ),
    ] = ""
    fold: Annotated[
        str,
        SettingInfo(
            "Cross-validation fold to hold out for testing, such as 2/5 for the second of five. Folds do not depend "
            "on the seed. With 2/5:by=patient, all rows of a patient stay in the same fold. To run all folds, use "
            "p2pfl sweep --folds.",
            DATA,
            since="0.2.0",
        ),
    ] = ""
    validation: Annotated[
        float,
        Meta(ge=0, lt=1),
        SettingInfo(
            "Fraction of the training samples to hold out for selecting the best round and settings, such as 0.1. "
            "The test set is then used only for the final evaluation.",
            DATA,
            since="0.2.0",
        ),
    ] = 0.0
    split: Annotated[
        str,
        SettingInfo(
            "How to partition the data among peers: auto (determined by alpha), iid, dirichlet:alpha=.1, "
            "shards:each=2, quantity:alpha=.5 or column:name=site.",
            DATA,
        ),
    ] = "auto"
    samples: Annotated[
        _Count,
        SettingInfo(
            "Number of samples per peer, drawn with replacement if the dataset is too small. With 0, all samples are "
            "distributed.",
            DATA,
        ),
    ] = 0
    engine: Annotated[
        Literal["auto", "event", "matrix", "scalars", "ray"],
        SettingInfo(
            "Simulation engine: auto, event (simulates delays), matrix (vectorized), ray (cluster) or scalars (no "
            "training). The event engine runs the code of live peers on a simulated clock. The matrix engine trains "
            "all peers as one array. The scalars engine only averages numbers.",
            SIMULATOR,
            shown=("simulate",),
            changeable=("simulated",),
        ),
    ] = "auto"
    dtype: Annotated[
        Literal["float32", "float64"],
        SettingInfo("Floating-point type. Use float64 to compare the results of different engines.", SIMULATOR),
    ] = "float32"
    device: Annotated[
        str, SettingInfo("Device for the matrix engine: cpu, cuda, mps or auto.", SIMULATOR, changeable=("simulated",))
    ] = "cpu"
    mixed_precision: Annotated[
        Literal["", "bfloat16", "float16"],
        SettingInfo(
            "Train with automatic mixed precision: bfloat16 or float16. This saves time and memory on most GPUs. The "
            "weights remain float32.",
            SIMULATOR,
            changeable=("simulated",),
            since="0.2.0",
        ),
    ] = ""
    workers: Annotated[
        _Count,
        SettingInfo(
            "Number of matrix engine processes or Ray actors, or 0 for one per core.",
            SIMULATOR,
            changeable=("simulated",),
        ),
    ] = 0
    evaluate_every: Annotated[
        _PositiveInt,
        SettingInfo(
            "Number of rounds between evaluations. The last round is always evaluated.",
            SIMULATOR,
            changeable=("simulated",),
        ),
    ] = 1
    test_samples: Annotated[
        _Count,
        SettingInfo("Number of test samples to evaluate on, or 0 for all.", SIMULATOR, changeable=("simulated",)),
    ] = 0
    step_s: Annotated[
        str,
        SettingInfo(
            "Simulated duration of an SGD step in seconds: a number, or a distribution sampled once per peer, such "
            "as lognormal:median=.01,sigma=.5.",
            NETWORK,
        ),
    ] = "0.01"
    latency: Annotated[
        str,
        SettingInfo(
            "Simulated link latency in seconds: a number, a distribution sampled for each message, or a .csv file.",
            NETWORK,
        ),
    ] = "0.01"
    bandwidth: Annotated[
        str,
        SettingInfo(
            "Simulated link bandwidth in MB/s: a number (0 is unlimited), a distribution sampled once per link, or a "
            ".csv file.",
            NETWORK,
        ),
    ] = "0"
    loss_rate: Annotated[
        float, Meta(ge=0, lt=1), SettingInfo("Probability that a model sent to a neighbor is lost.", NETWORK)
    ] = 0.0
    churn: Annotated[
        str,
        SettingInfo(
            "Simulated crashes, departures and joins of peers: a rate per second, such as crash:rate=.01, or a list "
            "of EVENT@SECOND=PEER, such as crash@3.5=4;leave@7=2;join@9=17.",
            NETWORK,
        ),
    ] = ""
    attack: Annotated[
        str,
        SettingInfo(
            "Attack that simulated Byzantine peers perform: sign-flip, gaussian, alie, … (p2pfl algorithm list).",
            ATTACK,
            shown=("simulate", "sweep"),
        ),
    ] = ""
    attackers: Annotated[
        _PositiveFloat,
        SettingInfo("Number of Byzantine peers, or their fraction if less than 1. Requires attack.", ATTACK),
    ] = 0.2
    metrics: Annotated[
        str,
        SettingInfo(
            "Custom metric functions, such as mine.py:norm, each of which adds a column to the results. The name of "
            "a function's first parameter selects its input: model, models (of all peers), average or outputs.",
            SIMULATOR,
            since="0.2.0",
            listed=True,
        ),
    ] = ""
    keep: Annotated[
        str,
        SettingInfo(
            "Rounds whose models are also saved, in folders such as models/round-10: 10,20 or every=10. Use best for "
            "the round with the best validation score.",
            SIMULATOR,
            changeable=("simulated",),
            since="0.2.0",
            listed=True,
        ),
    ] = ""
    batched: Annotated[
        bool,
        SettingInfo(
            "In the event engine, batch the peers that start training at the same simulated time. This is faster but "
            "changes floating-point rounding.",
            SIMULATOR,
        ),
    ] = True


@dataclass(frozen=True)
class SettingDefinition:
    """The definition of one setting: its name, type, default value and metadata.

    `kind` is str, int, float, bool or a `Literal` of strings.
    """

    name: str
    kind: Any
    default: Setting
    about: SettingInfo


def _collect_definitions(settings: type[msgspec.Struct]) -> dict[str, SettingDefinition]:
    definitions = {}
    for field in msgspec.structs.fields(settings):
        about = next(annotation for annotation in field.type.__metadata__ if isinstance(annotation, SettingInfo))
        definitions[field.name] = SettingDefinition(field.name, field.type.__origin__, field.default, about)
    return definitions


SETTINGS: Mapping[str, SettingDefinition] = _collect_definitions(RunSettings)


def drop_new_defaults(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Drop settings added after release 0.1.0 that have their default value, for compatibility with older peers."""
    return {
        name: value
        for name, value in settings.items()
        if not (SETTINGS[name].about.since and value == SETTINGS[name].default)
    }


def settings_in_group(group: str) -> tuple[str, ...]:
    """Return the names of all settings that are listed under the given help heading."""
    return tuple(name for name, entry in SETTINGS.items() if entry.about.group == group)
