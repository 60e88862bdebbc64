"""Prints what stored files mean to a p2pfl in which one default is changed.

    python -m tests.support.changed_default FOLDER [NAME VALUE]

FOLDER has the formats 1, 2 and 7 of `stored_files`. VALUE is a Python literal.
"""

import ast
import contextlib
import json
import sys
import warnings
from importlib.machinery import SourceFileLoader
from pathlib import Path

import msgspec

from tests.support import stored_files

_PROPOSED_SETTINGS = (
    {},
    {"rounds": 3, "steps": 2, "epsilon": 4.0},
    {"rounds": 3, "min_peers": 3, "algorithm": "fedavg"},
)


def change_default(name: str, value: object) -> dict[str, object]:
    """Import p2pfl anew as if its source had another default, and return the original setting."""
    original = {}
    get_code = SourceFileLoader.get_code

    def get_changed_code(loader, module):
        if module not in ("p2pfl.recipe.settings.network", "p2pfl.recipe.settings.run"):
            return get_code(loader, module)
        tree = ast.parse(loader.get_source(module))
        for node in ast.walk(tree):
            if isinstance(node, ast.AnnAssign) and ast.unparse(node.target) == name:
                node.value = ast.copy_location(ast.Constant(value), node.value)
        return compile(tree, loader.path, "exec", dont_inherit=True)

    from p2pfl.recipe.settings import SETTINGS

    original[name] = SETTINGS[name].default
    for module in [module for module in sys.modules if module.partition(".")[0] == "p2pfl"]:
        del sys.modules[module]
    SourceFileLoader.get_code = get_changed_code

    from p2pfl.recipe.settings import SETTINGS

    assert SETTINGS[name].default == value != original[name]
    return original


def describe_proposal(settings: dict[str, object]) -> dict[str, object]:
    """Return the ID that an approval is bound to, and the recipe that an owner would train."""
    from p2pfl.grid.policy.proposal import Proposal
    from p2pfl.grid.training.owner_loop import run_settings
    from p2pfl.protocol.recipe_agreement import merge_settings
    from p2pfl.recipe.from_settings import RequestedSettings, build_network_recipe

    fields = {"name": "", "data": "", "graph": b"", "weights": "0" * 64, "weights_bytes": 0, "nonce": bytes(16)}
    proposal = Proposal(**fields, owners=("a", "b", "c"), settings=settings)
    requested = RequestedSettings.from_recipe(run_settings(proposal, "0" * 32))  # as the owner's peer does
    agreed = merge_settings([("a", requested.settings), ("b", requested.settings)])
    recipe = msgspec.structs.asdict(build_network_recipe(agreed))
    if "steps" in settings:
        del recipe["epochs"]
    return {"id": proposal.request_id("scientist"), **recipe}


def describe(parent: Path, original: dict[str, object]) -> dict[str, object]:
    import p2pfl
    from p2pfl.live.state.peer_files import PeerFiles
    from p2pfl.recipe.from_settings import convert_types
    from p2pfl.recipe.recipe import NetworkRecipe

    def final_loss(recipe, **settings):
        return p2pfl.simulate(recipe, **settings).summary["mean_model"]["loss"]

    facts = {f"proposal {settings}": describe_proposal(settings) for settings in _PROPOSED_SETTINGS}
    with contextlib.chdir(parent / "1"):
        facts["first recipe"] = msgspec.structs.asdict(p2pfl.load_run("sim").recipe)
    with contextlib.chdir(parent / "2"):
        facts["run"] = msgspec.structs.asdict(p2pfl.load_run("table-a").recipe.network)
        for run in ("table-a", "private-a"):
            checkpoint = PeerFiles(Path(run), "a", print).latest_checkpoint("wards")
            facts[f"checkpoint of {run}"] = msgspec.structs.asdict(convert_types(checkpoint.settings, NetworkRecipe))
        facts["resumed"] = final_loss("resumable/recipe.toml", rounds=6, out="resumable", resume=True)
    with contextlib.chdir(parent / "7"):
        facts["repeated"] = final_loss("timed/recipe.toml")
        arguments = stored_files.sweep_arguments(7)
        restored = {"attack": ""}  # which `attackers` needs
        restored |= {name: value for name, value in original.items() if name not in arguments["grid"]}
        if "fair_baselines" in restored:
            restored["fair_baselines"] = False  # the default of format 7, as the changelog says
        events = stored_files.sweep_events()
        p2pfl.sweep(**(restored | arguments))
        facts["sweep is recognized"] = stored_files.sweep_events() == events
    return facts


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    original = change_default(sys.argv[2], ast.literal_eval(sys.argv[3])) if sys.argv[2:] else {}
    print(json.dumps(describe(Path(sys.argv[1]), original)))
