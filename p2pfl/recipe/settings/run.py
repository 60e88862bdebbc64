"""Defines the settings that are not network-wide: how data is read, and how a simulation runs."""

from typing import Annotated, Literal

from msgspec import Meta

from p2pfl.migrations.table_reading import CURRENT_READING
from p2pfl.recipe.settings.conditions import (
    ALL_PEERS_DRAWN,
    NEVER_BATCHED,
    NO_ATTACK,
    NO_COLUMN_OPTIONS,
    NO_EVENT_ENGINE,
    NO_SERVER,
    NO_TABLE_OR_TEXT,
    NO_TEST_SAMPLES,
    Condition,
)
from p2pfl.recipe.settings.info import (
    ATTACK,
    DATA,
    DATASET_COMMANDS,
    LIVE_COMMANDS,
    MAX_COUNT,
    NETWORK,
    READING_COMMANDS,
    SIMULATION_COMMANDS,
    SIMULATOR,
    Count,
    NonNegativeFloat,
    PositiveFloat,
    PositiveInt,
    SettingInfo,
)
from p2pfl.recipe.settings.network import NetworkSettings
from p2pfl.types import ENCODING_VERSION, Missing


def _reading(
    text: str,
    metavar: str = "",
    *,
    listed: bool = False,
    shown: tuple[str, ...] = ("describe",),
    unused_if: tuple[Condition, ...] = (),
) -> SettingInfo:
    """Return the metadata of a setting that controls how a data file is read."""
    return SettingInfo(
        text,
        DATA,
        READING_COMMANDS,
        shown,
        listed=listed,
        any_names=listed,
        reads=True,
        metavar=metavar,
        unused_if=unused_if,
    )


class RunSettings(NetworkSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The network-wide settings plus the simulation settings for peers, data, links, failures and the engine."""

    peers: Annotated[PositiveInt, SettingInfo("Number of simulated peers.", NETWORK, shown=SIMULATION_COMMANDS)] = 16
    data: Annotated[
        str,
        SettingInfo(
            "Dataset: mnist10k (bundled), digits, a torchvision name, a .csv, .npz or LIBSVM file, an image or text "
            "folder, quadratic:dim=10, or module:function.",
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
            "patient_id. By default, repeated subjects are detected. Use none to split single rows.",
            "COLUMN",
        ),
    ] = ""
    time: Annotated[
        str,
        _reading(
            "Column of dates or numbers by which the latest rows become the test set. With date:from=2025-01-01, "
            "the test set starts on that day. By default, a sorted column is detected. Use none to prevent that.",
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
        _reading(
            "Value that stands for an empty cell, such as -1, or weight=0 for one column. Use off to keep outlying "
            "codes as numbers.",
            "CODE",
            listed=True,
        ),
    ] = ""
    rename: Annotated[
        str, _reading("Name that a column has in the network, such as Alter=age.", "OLD=NEW", listed=True)
    ] = ""
    recode: Annotated[
        str, _reading("Replacements for the values of a column, such as diagnosis:B=benign,M=malignant.", listed=True)
    ] = ""
    factor: Annotated[
        str,
        _reading(
            "Factor that converts a column's unit, such as weight=0.4536. 1 confirms it.", "COLUMN=X", listed=True
        ),
    ] = ""
    if_present: Annotated[
        bool,
        _reading(
            "Skip options such as --ignore and --group if the table lacks their column.",
            shown=(),
            unused_if=(NO_COLUMN_OPTIONS,),
        ),
    ] = False
    auto_encoding: Annotated[
        bool,
        SettingInfo(
            "Encode a table or texts as --model auto does: with dates, hashed codes and words, and inputs that mark "
            "empty cells. A recipe that auto has resolved needs this to repeat its run.",
            DATA,
            LIVE_COMMANDS,
            reads=True,
            unused_if=(NO_TABLE_OR_TEXT,),
        ),
    ] = False
    encoding_version: Annotated[
        int,
        Meta(ge=0, le=ENCODING_VERSION),
        SettingInfo(
            "Version of the encoding of auto, which this setting turns on. Version 2 adds the words of texts, the time "
            "of day and skewed targets. The default is 2 with --model auto, and 1 with --auto-encoding.",
            DATA,
            LIVE_COMMANDS,
            reads=True,
            unused_if=(NO_TABLE_OR_TEXT,),
        ),
    ] = 0
    reading_version: Annotated[
        int,
        Meta(ge=1, le=CURRENT_READING.value),
        SettingInfo(
            "Version of the rules for reading and splitting data. A stored run or sweep keeps its version.",
            DATA,
            SIMULATION_COMMANDS,
        ),
    ] = CURRENT_READING.value
    image_size: Annotated[
        str,
        _reading(
            "Size in pixels that images are reduced to while they are read, such as 64 or 128x96.", "PIXELS", shown=()
        ),
    ] = ""
    preparation: Annotated[
        str,
        _reading(
            "Preparation file (TOML) that describes the columns of a table, as written by p2pfl describe --out. It can "
            "also declare scales, categories or an image shape, which --epsilon requires.",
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
        ),
    ] = ""
    validation: Annotated[
        float,
        Meta(ge=0, lt=1),
        SettingInfo(
            "Fraction of the training samples to hold out for selecting the best round and settings, such as 0.1. "
            "The test set is then used only for the final evaluation.",
            DATA,
        ),
    ] = 0.0
    clients: Annotated[
        str,
        SettingInfo(
            "Your own clients, one per simulated peer: a file or folder for each client, a folder that contains "
            "these, a key of the data such as writer_id, or a function such as mine.py:partition. In a folder, "
            "a_test.csv or test/a.csv is the test set of a.csv or train/a.csv.",
            DATA,
            (*SIMULATION_COMMANDS, "topology compare"),
            shown=("topology compare",),
            listed=True,
            metavar="FILES|KEY",
        ),
    ] = ""
    participation: Annotated[
        float,
        Meta(gt=0, le=1),
        SettingInfo(
            "Fraction of the simulated peers that take part in each round, drawn from the seed. The others keep "
            "their models, and count as missing neighbors. With fedavg, a server samples them as its clients.",
            NETWORK,
            unused_if=(ALL_PEERS_DRAWN,),
        ),
    ] = 1.0
    fair_baselines: Annotated[
        bool,
        SettingInfo(
            "Compare with the baselines at equal cost: pooled trains on as many samples as all peers together, alone "
            "and fedavg keep the participation, and fedavg reports the traffic of a server.",
            SIMULATOR,
        ),
    ] = True
    split: Annotated[
        str,
        SettingInfo(
            "How to partition the data among peers: auto (determined by alpha), iid, dirichlet:alpha=.1, "
            "shards:each=2, quantity:alpha=.5 or column:name=site.",
            DATA,
        ),
    ] = "auto"
    samples: Annotated[
        Count,
        SettingInfo(
            "Number of samples per peer, which are repeated if the dataset is too small. With 0, all samples are "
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
        str, SettingInfo("Device that trains the peers: cpu, cuda, mps or auto.", SIMULATOR, changeable=("simulated",))
    ] = "cpu"
    mixed_precision: Annotated[
        Literal["", "bfloat16", "float16"],
        SettingInfo(
            "Train with automatic mixed precision: bfloat16 or float16. This saves time and memory on most GPUs. The "
            "weights remain float32.",
            SIMULATOR,
            changeable=("simulated",),
        ),
    ] = ""
    workers: Annotated[
        Count,
        SettingInfo(
            "Number of matrix engine processes or Ray actors, or 0 for one per core.",
            SIMULATOR,
            changeable=("simulated",),
        ),
    ] = 0
    evaluate_every: Annotated[
        PositiveInt,
        SettingInfo(
            "Number of rounds between evaluations. The last round is always evaluated.",
            SIMULATOR,
            changeable=("simulated",),
        ),
    ] = 1
    diagnostics: Annotated[
        bool,
        SettingInfo(
            "Measure the training objective of every model, and the gradient norm and the suboptimality of the "
            "averaged model. A measurement takes a pass over all training data, and does not affect training.",
            SIMULATOR,
            changeable=("simulated",),
        ),
    ] = True
    test_samples: Annotated[
        Count,
        SettingInfo(
            "Number of test samples to evaluate on, or 0 for all.",
            SIMULATOR,
            changeable=("simulated",),
            unused_if=(NO_TEST_SAMPLES,),
        ),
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
            ".csv file. In p2pfl topology compare, the flag is a peer's total upload instead.",
            NETWORK,
        ),
    ] = "0"
    upload_limit: Annotated[
        str,
        SettingInfo(
            "Simulated upload limit of a peer in MB/s, which its concurrent transfers share: a number (0 is "
            "unlimited), or a distribution sampled once per peer.",
            NETWORK,
        ),
    ] = "0"
    download_limit: Annotated[
        str,
        SettingInfo("Simulated download limit of a peer in MB/s, in the form of upload_limit.", NETWORK),
    ] = "0"
    network_file: Annotated[
        str,
        SettingInfo(
            "TOML file with the limits and step times of named peers, and capacities that several links share. "
            "p2pfl topology measure writes one from a live run.",
            NETWORK,
            metavar="FILE",
        ),
    ] = ""
    server_limit: Annotated[
        str,
        SettingInfo(
            "Simulated limit of the server of fedavg in MB/s, in each direction (0 is unlimited). With auto, the "
            "server has the highest upload and download limits of any peer.",
            NETWORK,
            unused_if=(NO_SERVER,),
        ),
    ] = "auto"
    duration_s: Annotated[
        NonNegativeFloat,
        SettingInfo(
            "Simulated seconds to run for, instead of a number of rounds. Peers that never wait for each other then "
            "all train until the end.",
            NETWORK,
        ),
    ] = 0.0
    loss_rate: Annotated[
        float, Meta(ge=0, lt=1), SettingInfo("Probability that a model sent to a neighbor is lost.", NETWORK)
    ] = 0.0
    churn: Annotated[
        str,
        SettingInfo(
            "Simulated crashes, departures and joins of peers: a rate per second, such as crash:rate=.01, or a list "
            'of EVENT@SECOND=PEER, such as "crash@3.5=4;join@9=17" or "leave@7=2".',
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
        PositiveFloat,
        SettingInfo(
            "Number of Byzantine peers, or their fraction if less than 1. Requires attack.",
            ATTACK,
            unused_if=(NO_ATTACK,),
        ),
    ] = 0.2
    metrics: Annotated[
        str,
        SettingInfo(
            "Custom metric functions, such as mine.py:norm, each of which adds a column to the results. The name of "
            "a function's first parameter selects its input: model, models (of all peers), average or outputs. In "
            "p2pfl start, the flag also takes a Prometheus port.",
            SIMULATOR,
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
            listed=True,
        ),
    ] = ""
    batched: Annotated[
        bool,
        SettingInfo(
            "In the event engine, batch the peers that start training at the same simulated time. This is faster but "
            "changes floating-point rounding.",
            SIMULATOR,
            unused_if=(NO_EVENT_ENGINE, NEVER_BATCHED),
        ),
    ] = True
