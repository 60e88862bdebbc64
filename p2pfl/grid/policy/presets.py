"""Provides the built-in policy presets as TOML text.

Never change the settings of a preset, because stored policy files are recognized by them (see `preset_name`). The
comments may change.
"""

from collections.abc import Mapping
from functools import lru_cache

from p2pfl.text_files import InvalidTomlError, parse_toml

PRESETS: Mapping[str, str] = {
    "locked": """\
# All requests are denied, so nothing is released.
recipes = []
""",
    "statistics": """\
# Counts, sums, means and histograms are released, but only as totals over at least 3 owners. No model is released.
recipes = ["statistics"]
who = ["members"]
min_samples = 100
secure = 3
""",
    "fits": """\
# Statistics, regressions, survival curves and baseline tables are released, but only over at least 3 owners. They are
# exact. Results that describe fewer than 10 rows are refused, but not every revealing formula can be detected.
recipes = ["statistics", "fits"]
who = ["members"]
min_samples = 50
secure = 3
releases = 100     # maximum number of statistics queries and fits per scientist
""",
    "research": """\
# Members may train on the dataset and query statistics without your approval. Training adds noise that protects each
# sample (differential privacy). Statistics are released only as totals over at least 3 owners.
recipes = ["train", "statistics"]
who = ["members"]
noise = true
epsilon = 8.0      # privacy budget per recipient (1 is strong, 8 is weak); statistics are exact and do not use it
delta = 1e-5
min_samples = 100
min_batch = 16
rounds = 100       # maximum number of rounds per run
releases = 500     # maximum number of model updates per proposer over all runs, and of answered statistics queries
model = "proposer" # the proposer also receives the trained model; use "owners" to restrict it to the data owners
metrics = 100      # minimum number of test samples required to release the accuracy
days = 30          # number of days for which an approval is valid
""",
    "train-dp": """\
# Members may train on the dataset without your approval. Noise protects each sample (differential privacy), and
# epsilon limits the total privacy loss per recipient.
recipes = ["train"]
who = ["members"]
noise = true
epsilon = 8.0      # privacy budget per recipient (1 is strong, 8 is weak)
delta = 1e-5
min_samples = 100
min_batch = 16
rounds = 100       # maximum number of rounds per run
releases = 500     # maximum number of model updates per proposer over all runs
model = "proposer" # the proposer also receives the trained model; use "owners" to restrict it to the data owners
metrics = 100      # minimum number of test samples required to release the accuracy
days = 30          # number of days for which an approval is valid
""",
    "train-ask": """\
# Members may request training on the dataset, and each request needs your approval. Noise protects each sample
# (differential privacy), and epsilon limits the total privacy loss per recipient.
recipes = ["train"]
who = []           # IDs of the peers whose requests are approved automatically, or "members" for all
noise = true
epsilon = 8.0      # privacy budget per recipient (1 is strong, 8 is weak)
delta = 1e-5
min_samples = 100
min_batch = 16
rounds = 100       # maximum number of rounds per run
releases = 500     # maximum number of model updates per proposer over all runs
model = "proposer" # the proposer also receives the trained model; use "owners" to restrict it to the data owners
metrics = 100      # minimum number of test samples required to release the accuracy
days = 30          # number of days for which an approval is valid
""",
    "train-clip": """\
# Training adds no noise. Models are more accurate, but there is no privacy guarantee, so each request needs your
# approval.
recipes = ["train"]
who = []           # peer IDs or "members"; approved automatically only if `recipes` lists their model graph's digest
noise = false
clip = 1.0         # maximum norm of each sample's gradient
min_samples = 100
min_batch = 16
rounds = 50
releases = 100     # maximum number of model updates for all proposers together; the only limit on what is revealed
model = "proposer"
metrics = 100
days = 30
""",
}


@lru_cache(maxsize=64)
def preset_name(text: str) -> str | None:
    """Return the name of the preset with the same settings as a policy's TOML text, or None if there is none.

    Comments, whitespace and the order of the settings are ignored.
    """
    try:
        settings = _settings(text)
    except InvalidTomlError:
        return None
    return next((name for name, preset in PRESETS.items() if _settings(preset) == settings), None)


def _settings(text: str) -> dict[str, str]:
    return {key: repr(value) for key, value in parse_toml(text).items()}  # repr distinguishes 1 from true
