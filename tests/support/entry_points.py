"""Runs a proposal, lists the settings in which it may differ from a peer's run, and draws tables to compare them."""

from contextlib import ExitStack

import msgspec
import numpy as np
import pandas as pd
from scipy import special

from p2pfl.grid.training.run_records import find_run
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.storage.models.model_metadata import peek_model_metadata
from tests.support.live import LOOPBACK, TIMEOUT_S, Live

GROUPS = ("ward", "insurer", "region", "scanner")
COLUMNS = {"age": (20.0, 100.0), "bmi": (10.0, 40.0), **dict.fromkeys(GROUPS, ("a", "b", "c"))}
SIZES = {"north": 400, "south": 200}
PREPARATION = """\
kind = "table"
target = "ill"
labels = ["no", "yes"]
columns = [
  { kind = "number", name = "age", low = 20, high = 100 },
  { kind = "number", name = "bmi", low = 10, high = 40 },
  { kind = "category", name = "ward", categories = ["a", "b", "c"] },
]
"""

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


def finish(*processes):
    for process in processes:
        assert process.wait_for_exit(2 * TIMEOUT_S) == 0, process.output_tail()


def propose(folder, reading, settings, policy, monkeypatch):
    """Return the recipe, the model's metadata, and the processes of `propose` and `runs show`."""
    with ExitStack() as stack:
        scientist = stack.enter_context(Live(folder / "scientist"))
        network = ("--network", scientist.network, "--interface", LOOPBACK)
        owners = {name: stack.enter_context(Live(folder / name, beside=scientist)) for name in SIZES}
        for name, live in owners.items():
            finish(
                live.command(
                    name, "dataset", "add", "patients", str(folder / f"{name}.csv"), *reading, "--policy", policy
                )
            )
        nodes = [live.command(name, "serve", "--name", name, "--no-page", *network) for name, live in owners.items()]
        scientist.wait_until("the nodes listen", lambda: all(node.output_contains(LOOPBACK) for node in nodes))
        process = scientist.command("sofia", "propose", "--data", "#patients", *settings, "--owners", "2", *network)
        finish(process)
        run_id = next((scientist.home / "proposals").iterdir()).name
        finish(*[live.command(name, "requests", "approve", run_id) for name, live in owners.items()])
        model = ("--model", str(folder / "proposed.safetensors"))
        finish(shown := scientist.command("sofia", "runs", "show", run_id, "--wait", *model, "--interface", LOOPBACK))
    monkeypatch.setenv("P2PFL_HOME", str(scientist.home))
    run = find_run(run_id)
    recipe = build_network_recipe(
        {**run.proposal.recipe, "model": run.proposal.name, "optimizer": run.proposal.optimizer}
    )
    return recipe, peek_model_metadata(folder / "proposed.safetensors"), process, shown
