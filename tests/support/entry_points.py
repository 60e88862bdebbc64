"""Lists the settings in which a proposal of `auto` may differ from a peer's run, and writes tables to compare them."""

import msgspec
import numpy as np
import pandas as pd
from scipy import special

GROUPS = ("ward", "insurer", "region", "scanner")
COLUMNS = {"age": (20.0, 100.0), "bmi": (10.0, 40.0), **dict.fromkeys(GROUPS, ("a", "b", "c"))}

_PRIVATE_DIFFERENCES = {
    "owners release no final model to agree on": {"common_model"},
    "owners declare only ranges, for which momentum is more stable": {"optimizer", "lr"},
    "only owners publish their sizes": {"epochs"},
}
_PLAIN_DIFFERENCES = {
    "owners release no final model to agree on": {"common_model"},
    "owners release no validation loss": {"rounds", "stop_after", "rollback", "personalize"},
    "owners release no exact sample count": {"weighting", "exact_average"},
    "owners run only allowed operations, and do not stop early": {"model", "batch_size", "steps"},
    "Adam would undo the owners' clipping": {"optimizer", "lr"},
    "owners may run a release without this setting": {"drop_last"},
}


def intended_differences(*, is_private):
    return set().union(*(_PRIVATE_DIFFERENCES if is_private else _PLAIN_DIFFERENCES).values())


def recipe_differences(first, second):
    """Return the names of the settings in which two network recipes differ."""
    return {name for name, value in msgspec.structs.asdict(first).items() if value != getattr(second, name)}


def draw_patients(rows, rate, seed):
    """Return a table of `COLUMNS`, in which the fraction `rate` is ill, depending on age and BMI."""
    random = np.random.default_rng(seed)
    age, bmi = random.normal(size=(2, rows))
    score = 0.8 * age + 0.4 * bmi + special.logit(random.random(rows))
    ill = score > np.quantile(score, 1 - rate)
    groups = {name: random.choice(COLUMNS[name], rows) for name in GROUPS}
    numbers = {"age": (60 + 10 * age).round(1), "bmi": (25 + 4 * bmi).round(1)}
    return pd.DataFrame({**numbers, **groups, "ill": np.where(ill, "yes", "no")})
