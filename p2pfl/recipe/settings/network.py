"""Defines the settings that all peers of a network must agree on."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfl.limits import DEFAULT_MAX_WAIT_S, MAX_MEMBERS
from p2pfl.recipe.settings.conditions import (
    BASELINE_WAITS,
    CLASSES_FROM_DATA,
    DURATION_IS_SET,
    EXACT_AVERAGE,
    FIXED_TOPOLOGY,
    GIVEN_WEIGHTS,
    NO_AVERAGING,
    NO_BUFFERS,
    NO_NEIGHBORS,
    NO_PARTITION,
    NO_PRIVACY,
    NO_PRIVACY_TO_CLIP_FOR,
    OWN_LEARNING_RATE,
    SIMULATED,
    STATELESS_OPTIMIZER,
    STEPS_ARE_SET,
    SYNCHRONOUS_ENGINE,
)
from p2pfl.recipe.settings.info import (
    AVERAGING,
    DATA,
    LIVE_COMMANDS,
    MAX_SEED,
    NETWORK,
    PRIVACY,
    PROPOSAL_COMMANDS,
    SIMULATION_COMMANDS,
    TRAINING,
    Count,
    NonNegativeFloat,
    OptionalSeed,
    PositiveFloat,
    PositiveInt,
    SettingInfo,
)
from p2pfl.types import Buffers, Unit


class NetworkSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, repr_omit_defaults=True):
    """The training settings that all peers of a network must agree on."""

    topology: Annotated[
        str,
        SettingInfo(
            "Communication graph: ring, torus, complete, random-regular:k=4, a file, mine.py:function, … (p2pfl "
            "topology list). More edges mean faster consensus and more traffic. Live peers default to complete, or "
            "to expander:k=8 above 12 peers.",
            AVERAGING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
            unused_if=(NO_AVERAGING,),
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
            unused_if=(EXACT_AVERAGE,),
        ),
    ] = "auto"
    algorithm: Annotated[
        str,
        SettingInfo(
            "Algorithm: gossip (D-PSGD), d2, mine.py:function, … (p2pfl algorithm list). Simulations also have the "
            "baselines all-reduce, alone and pooled.",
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
        ),
    ] = False
    share: Annotated[
        str,
        SettingInfo(
            'Average only the tensors whose names match this pattern, such as "body.*". Other tensors stay local to '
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
            "parameters (mix), or keep them on each peer (local). If it is not set, a model with BatchNorm gets mix, "
            "except with differential privacy.",
            AVERAGING,
            LIVE_COMMANDS,
            unused_if=(NO_BUFFERS,),
        ),
    ] = "refuse"
    prox: Annotated[
        NonNegativeFloat,
        SettingInfo(
            "Strength of the FedProx proximal term, such as 0.1, which pulls local training toward the model from "
            "the start of the round. With reset_optimizer, the term is added to the loss. Otherwise, it is a proximal "
            "step after each optimizer step. Use 0 to disable it.",
            AVERAGING,
            LIVE_COMMANDS,
            headline=True,
        ),
    ] = 0.0
    tune: Annotated[
        Count,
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
        ),
    ] = False
    rounds: Annotated[
        Count,
        SettingInfo(
            "Number of rounds of local training and averaging, or auto to stop when converged, which is the default "
            "of live peers. With 0, they run until they are stopped.",
            TRAINING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
            changeable=("live", "simulated"),
            unused_if=(DURATION_IS_SET,),
        ),
    ] = 15
    stop_after: Annotated[
        Count,
        SettingInfo(
            "Stop once the peers' combined validation loss has not improved for this many rounds, and keep the best "
            "round. The setting rounds is then the maximum. With 0, all rounds run and the last is kept.",
            TRAINING,
            LIVE_COMMANDS,
        ),
    ] = 0
    common_model: Annotated[
        bool,
        SettingInfo(
            "End the run with one model that all members agree on and save. Without a majority of its members, such a "
            "run pauses. If it is not set, live peers have a common model unless the majority is gone.",
            TRAINING,
            LIVE_COMMANDS,
            changeable=("live", "simulated"),
        ),
    ] = False
    rollback: Annotated[
        bool,
        SettingInfo(
            "If training diverges, return to the last good model and continue with a lower learning rate. Live peers "
            "do so by default unless lr is set.",
            TRAINING,
            LIVE_COMMANDS,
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
        OptionalSeed, SettingInfo("Random seed for the data split, or -1 to use the main seed.", TRAINING)
    ] = -1
    init_seed: Annotated[
        OptionalSeed,
        SettingInfo(
            "Random seed for the initial weights, or -1 to use the main seed.",
            TRAINING,
            unused_if=(GIVEN_WEIGHTS,),
        ),
    ] = -1
    topology_seed: Annotated[
        OptionalSeed,
        SettingInfo(
            "Random seed for random topologies that have no seed option, or -1 to use the main seed.",
            AVERAGING,
            unused_if=(NO_NEIGHBORS, FIXED_TOPOLOGY),
        ),
    ] = -1
    model: Annotated[
        str,
        SettingInfo(
            "Model: auto (also chooses how to train), mlp, cnn, scattering, logistic, tabm, gru, transformer, "
            "resnet20, resnet18, module:function. Options follow a colon, as in mlp:hidden=256-128. On "
            "your own files, start defaults to auto.",
            TRAINING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
        ),
    ] = "mlp"
    epochs: Annotated[
        PositiveInt,
        SettingInfo(
            "Passes over the local data per round. With more epochs, the peers' models drift further apart.",
            TRAINING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
            unused_if=(STEPS_ARE_SET,),
        ),
    ] = 1
    steps: Annotated[
        Count,
        SettingInfo(
            "Number of local SGD steps per round, instead of epochs. With 0, epochs is used.",
            TRAINING,
            PROPOSAL_COMMANDS,
        ),
    ] = 0
    lr: Annotated[
        PositiveFloat,
        SettingInfo(
            "Learning rate. The default is lowered for a table, according to its number of columns.",
            TRAINING,
            PROPOSAL_COMMANDS,
            shown=PROPOSAL_COMMANDS,
            unused_if=(OWN_LEARNING_RATE,),
        ),
    ] = 0.1
    optimizer: Annotated[
        str,
        SettingInfo(
            "Optimizer: sgd, sgd:momentum=.9,nesterov=true, sgd:weight_decay=1e-4, adam, adamw, or "
            "package.module:function. The optimizer state stays local to each peer. With adam and adamw, lr defaults "
            "to .001.",
            TRAINING,
            LIVE_COMMANDS,
        ),
    ] = "sgd"
    reset_optimizer: Annotated[
        bool,
        SettingInfo(
            "Start every round with a new optimizer, without the momentum of earlier rounds, as most papers on "
            "federated learning do. The learning rate schedule continues.",
            TRAINING,
            LIVE_COMMANDS,
            unused_if=(STATELESS_OPTIMIZER,),
        ),
    ] = False
    max_grad_norm: Annotated[
        NonNegativeFloat,
        SettingInfo(
            "Clip the gradient of each batch to this norm, as torch.nn.utils.clip_grad_norm_ does. This gives no "
            "privacy. Use 0 to disable it.",
            TRAINING,
            LIVE_COMMANDS,
        ),
    ] = 0.0
    lr_schedule: Annotated[
        str,
        SettingInfo(
            "Learning rate schedule over rounds: constant, inverse-sqrt, inverse:after=5, cosine:warmup=2, "
            "steps:every=30,factor=.1, milestones:at=150-225,warmup=5, or package.module:function.",
            TRAINING,
            LIVE_COMMANDS,
        ),
    ] = "constant"
    loss: Annotated[
        str,
        SettingInfo(
            "Loss function: auto (chosen from the targets), cross-entropy:smoothing=.1, mse, mae, huber:delta=1, or "
            "mine.py:function, which receives outputs and targets.",
            TRAINING,
            ("simulate", "sweep", "start", "demo"),
        ),
    ] = "auto"
    class_weight: Annotated[
        str,
        SettingInfo(
            "Class weights in the training loss: balanced (by each peer's own class counts), or weights such as "
            "yes=5,no=1. Other classes have weight 1.",
            TRAINING,
            ("simulate", "sweep", "start", "demo"),
        ),
    ] = ""
    batch_size: Annotated[PositiveInt, SettingInfo("Number of samples per batch.", TRAINING, PROPOSAL_COMMANDS)] = 32
    drop_last: Annotated[
        bool,
        SettingInfo(
            "Skip the last batch of an epoch if it is incomplete. A few leftover samples give a noisy step.",
            TRAINING,
            LIVE_COMMANDS,
        ),
    ] = False
    alpha: Annotated[
        NonNegativeFloat,
        SettingInfo(
            "Dirichlet alpha for a non-IID split by label: 0.1 is very skewed, 100 nearly IID, 0 exactly IID.",
            DATA,
            LIVE_COMMANDS,
            shown=("simulate", "sweep", "demo"),
            unused_if=(NO_PARTITION,),
        ),
    ] = 0.0
    min_peers: Annotated[
        PositiveInt,
        SettingInfo(
            "Number of peers required to start. Applies to live peers only, of which a network can have "
            f"{MAX_MEMBERS:,}.",
            NETWORK,
            (*SIMULATION_COMMANDS, "start"),
            shown=("start",),
            changeable=("live",),
            unused_if=(SIMULATED,),
        ),
    ] = 2
    classes: Annotated[
        str,
        SettingInfo(
            "Classes to predict, such as no,yes. Defaults to the union of all peers' classes. Simulations and "
            "proposals only use it to confirm similar names.",
            DATA,
            (*SIMULATION_COMMANDS, "start", "propose"),
            unused_if=(CLASSES_FROM_DATA,),
        ),
    ] = ""
    patience: Annotated[
        float,
        Meta(ge=1),
        SettingInfo(
            "Timeout for late neighbors, as a multiple of the time that the median neighbor took.",
            NETWORK,
            changeable=("live",),
            unused_if=(SYNCHRONOUS_ENGINE, BASELINE_WAITS),
        ),
    ] = 3.0
    min_deadline_s: Annotated[
        PositiveFloat,
        SettingInfo(
            "Minimum time in seconds to wait for late neighbors in each round.",
            NETWORK,
            changeable=("live",),
            unused_if=(SYNCHRONOUS_ENGINE, BASELINE_WAITS),
        ),
    ] = 2.0
    max_wait_s: Annotated[
        PositiveFloat,
        SettingInfo(
            "Maximum time in seconds to wait in a round while fewer than half of the neighbors' models have arrived. "
            "It also limits the wait for a slow member in a run with a common model.",
            NETWORK,
            changeable=("live",),
            unused_if=(SYNCHRONOUS_ENGINE, BASELINE_WAITS),
        ),
    ] = DEFAULT_MAX_WAIT_S
    wait_for_all: Annotated[
        bool,
        SettingInfo(
            "Run textbook synchronous rounds: every peer takes all its steps, and waits for every connected neighbor "
            "without a deadline.",
            NETWORK,
            (*SIMULATION_COMMANDS, "start"),
            changeable=("live",),
            unused_if=(SYNCHRONOUS_ENGINE, BASELINE_WAITS),
        ),
    ] = False
    healing: Annotated[
        Literal["catch-up", "average"],
        SettingInfo(
            "How to recover from a network partition: the smaller group adopts the larger group's model (catch-up), "
            "or the groups average their models (average).",
            NETWORK,
            (*SIMULATION_COMMANDS, "start"),
            changeable=("live",),
            unused_if=(SIMULATED,),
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
        NonNegativeFloat,
        SettingInfo(
            "Differential privacy budget (DP-SGD) for all rounds: 1 is strong, 8 is weak. Changes the "
            "defaults to model scattering, lr 1 and batch_size 128.",
            PRIVACY,
            PROPOSAL_COMMANDS,
            shown=("start", "demo", "propose"),
        ),
    ] = 0.0
    noise: Annotated[
        NonNegativeFloat,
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
            unused_if=(NO_PRIVACY,),
        ),
    ] = 1e-5
    clip: Annotated[
        PositiveFloat,
        SettingInfo(
            "Clipping norm for each sample's gradient, or for a peer's update, under differential privacy. A smaller "
            "norm needs less noise but discards more information. Without privacy, use max_grad_norm.",
            PRIVACY,
            PROPOSAL_COMMANDS,
            unused_if=(NO_PRIVACY_TO_CLIP_FOR,),
        ),
    ] = 1.0
    dp_unit: Annotated[
        Unit,
        SettingInfo(
            "Unit that differential privacy protects: each individual sample (sample) or all of a peer's data (peer).",
            PRIVACY,
            LIVE_COMMANDS,
            unused_if=(NO_PRIVACY,),
        ),
    ] = "sample"
