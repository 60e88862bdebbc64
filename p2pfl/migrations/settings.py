"""Gives stored settings a meaning that does not depend on the current defaults.

The tables have the value that stored settings mean if they omit one. Never change these values. Add each new setting to
a table of later settings, with the value that describes the runs that were stored before it existed.
"""

from collections.abc import Collection, Mapping

from p2pfl.specs import parse_name
from p2pfl.types import Setting

_FIRST_NETWORK_SETTINGS: Mapping[str, Setting] = {
    "topology": "ring",
    "mixing": "auto",
    "algorithm": "gossip",
    "compressor": "none",
    "robust": "mean",
    "weighting": "peers",
    "share": "",
    "buffers": "refuse",
    "prox": 0.0,
    "tune": 0,
    "rounds": 15,
    "seed": 0,
    "data_seed": -1,
    "init_seed": -1,
    "topology_seed": -1,
    "model": "mlp",
    "epochs": 1,
    "steps": 0,
    "lr": 0.1,
    "batch_size": 32,
    "alpha": 0.0,
    "min_peers": 2,
    "patience": 3.0,
    "min_deadline_s": 2.0,
    "max_wait_s": 600.0,
    "healing": "catch-up",
    "secure": False,
    "recover": False,
    "epsilon": 0.0,
    "noise": 0.0,
    "delta": 1e-05,
    "clip": 1.0,
    "dp_unit": "sample",
}
_LATER_NETWORK_SETTINGS: Mapping[str, Setting] = {
    "overlap": False,
    "exact_average": False,
    "personalize": False,
    "stop_after": 0,
    "common_model": False,
    "rollback": False,
    "optimizer": "sgd",
    "reset_optimizer": False,
    "max_grad_norm": 0.0,
    "lr_schedule": "constant",
    "loss": "auto",
    "class_weight": "",
    "drop_last": False,
    "classes": "",
    "wait_for_all": False,
}
_FIRST_SIMULATION_SETTINGS: Mapping[str, Setting] = {
    "peers": 16,
    "data": "mnist10k",
    "target": "",
    "split": "auto",
    "samples": 0,
    "engine": "auto",
    "dtype": "float32",
    "device": "cpu",
    "workers": 0,
    "evaluate_every": 1,
    "test_samples": 0,
    "step_s": "0.01",
    "latency": "0.01",
    "bandwidth": "0",
    "loss_rate": 0.0,
    "churn": "",
    "attack": "",
    "attackers": 0.2,
    "batched": True,
}
_LATER_SIMULATION_SETTINGS: Mapping[str, Setting] = {
    "task": "auto",
    "missing": "refuse",
    "ignore": "",
    "group": "",
    "time": "",
    "sheet": "",
    "header_row": -1,
    "missing_code": "",
    "rename": "",
    "recode": "",
    "factor": "",
    "if_present": False,
    "auto_encoding": False,
    "encoding_version": 0,
    "reading_version": 4,
    "image_size": "",
    "preparation": "",
    "fold": "",
    "validation": 0.0,
    "clients": "",
    "participation": 1.0,
    "fair_baselines": False,
    "mixed_precision": "",
    "diagnostics": True,
    "upload_limit": "0",
    "download_limit": "0",
    "network_file": "",
    "server_limit": "auto",
    "duration_s": 0.0,
    "metrics": "",
    "keep": "",
}
_LATER_SETTINGS = {**_LATER_NETWORK_SETTINGS, **_LATER_SIMULATION_SETTINGS}
FROZEN_DEFAULTS: Mapping[str, Setting] = {**_FIRST_NETWORK_SETTINGS, **_FIRST_SIMULATION_SETTINGS, **_LATER_SETTINGS}

_DP_SGD_SETTINGS: Mapping[str, Setting] = {"model": "scattering", "lr": 1.0, "batch_size": 128}
_LR_BY_OPTIMIZER = {"adam": 0.001, "adamw": 0.001}
_ALWAYS_STORED = _FIRST_NETWORK_SETTINGS.keys() - {"seed", "topology"}


def is_stored_recipe(names: Collection[str]) -> bool:
    """Return whether setting names are those of a recipe that a run has stored, which also lists the defaults."""
    return _ALWAYS_STORED.issubset(names)


def complete_settings(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Add the settings that a stored recipe's release did not have. Other settings are returned unchanged."""
    completed = dict(settings)
    if is_stored_recipe(settings):
        is_simulation = "peers" in settings
        later = _LATER_SETTINGS if is_simulation else _LATER_NETWORK_SETTINGS
        for name, value in later.items():
            completed.setdefault(name, value)
    return completed


def recipe_of_requests(requested: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return all settings of a live run up to format 7, whose checkpoints have only those that a peer requested."""
    settings = {**_FIRST_NETWORK_SETTINGS, **_LATER_NETWORK_SETTINGS}
    has_noise = requested.get("epsilon") or requested.get("noise")
    if has_noise and requested.get("dp_unit") != "peer":
        settings |= _DP_SGD_SETTINGS
    optimizer = parse_name(str(requested.get("optimizer", "sgd")))
    settings["lr"] = _LR_BY_OPTIMIZER.get(optimizer, settings["lr"])
    return {**settings, **requested}


def without_implied_settings(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Drop the settings that `complete_settings` would restore, so that a new setting changes no stored hash.

    `reading_version` is always dropped, because a run or sweep that is continued keeps its own.
    """
    return {
        name: value
        for name, value in settings.items()
        if name != "reading_version" and _LATER_SETTINGS.get(name) != value
    }
