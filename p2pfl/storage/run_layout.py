"""Defines the file names in the folder of a run or sweep. `telemetry.run_folder` reads and writes these files."""

RECIPE_FILE = "recipe.toml"  # also used in project folders
TOPOLOGY_FILE = "topology.toml"  # exists only if the recipe uses a custom topology
SUMMARY_FILE = "summary.json"
ARGUMENTS_FILE = "arguments.json"  # of `p2pfl start`, by parameter
EVENTS_FILE = "events.jsonl"  # rotated in live runs (see `storage.files.rotation`)
METRICS_FILE = "metrics.csv"  # one row per peer and round
EDGES_FILE = "edges.csv"  # one row per model share
ROUNDS_FILE = "rounds.csv"  # one row per round (simulations only)
PARTITION_FILE = "partition.csv"  # one row per peer and label
VALIDATION_COLUMNS = ("validation_accuracy", "validation_loss")  # of metrics.csv and rounds.csv

# Files to which lines are appended in every round.
LIVE_FILES = (EVENTS_FILE, METRICS_FILE, EDGES_FILE)
SIMULATION_TABLES = (METRICS_FILE, EDGES_FILE, ROUNDS_FILE)
SIMULATION_FILES = (EVENTS_FILE, *SIMULATION_TABLES)

MODELS_DIR = "models"  # the final models, and one subfolder per saved round
PERSONALIZED_DIR = "tuned"  # the subfolder of MODELS_DIR with the personalized models
LOCAL_ONLY_DIR = "alone"  # models from local-only training, for comparison
CHECKPOINTS_DIR = "checkpoints"
BASELINES_DIR = "references"  # one run folder per baseline
MODEL_SUFFIX = ".safetensors"
MEAN_MODEL = "mean"  # name of a simulation's averaged model

SWEEP_RESULTS_FILE = "results.csv"
SWEEP_INPUTS_FILE = "observed.json"  # in the folder of each run of a sweep that uses custom code
SWEEP_RECORD_FILE = "sweep.json"  # in the folder of each run of a sweep
SWEEP_PLAN_FILE = "plan.json"
SWEEP_PLACEMENT_FILE = "placement.json"  # only in a sweep on the LAN
SWEEP_ATTEMPT_FILE = "attempt.txt"  # in the folder of a run on the LAN, until its record is complete
