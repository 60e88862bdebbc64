"""Finds the settings that were swept together, such as an algorithm and its compressor, and names each bundle."""

from collections.abc import Mapping, Sequence
from typing import Any

from p2pfl.recipe.recipe import AVERAGING_SETTINGS, Recipe

METHOD = "method"  # the compared "setting" of a study of such bundles
WAITING_SETTINGS = ("wait_for_all", "min_deadline_s", "max_wait_s", "patience", "healing")
_NAMED_BY_VALUE = ("algorithm", "compressor", "robust", "topology", "mixing", "model", "optimizer")
_TRAINING_SETTINGS = ("lr", "lr_schedule", "steps", "epochs", "batch_size", "rounds", "share", "tune", "personalize")
# A method's label names these only if they differ from their default.
_OPTIONS = (
    *("weighting", "exact_average", "participation", "reset_optimizer", "max_grad_norm", "drop_last"),
    *("stop_after", "common_model", "rollback", "secure", "recover", "dtype", "mixed_precision", "fair_baselines"),
    *WAITING_SETTINGS,
)
# The other settings define the problem, such as the data or an attack, and always get separate panels.
_METHOD_SETTINGS = tuple(
    dict.fromkeys((*_NAMED_BY_VALUE, *AVERAGING_SETTINGS, *_TRAINING_SETTINGS, "buffers", *_OPTIONS))
)


def find_bundle(settings: Sequence[Mapping[str, Any]], compared: str, others: Sequence[str]) -> list[str]:
    """Return `compared` and those of `others` that are tied to it, or an empty list if none is."""
    if compared not in _METHOD_SETTINGS:
        return []
    bundle = [compared]
    free = [name for name in others if name in _METHOD_SETTINGS]
    while tied := [name for name in free if name not in bundle and _is_tied(settings, bundle, name)]:
        bundle += tied
    return sorted(bundle, key=_METHOD_SETTINGS.index) if len(bundle) > 1 else []


def _is_tied(settings: Sequence[Mapping[str, Any]], bundle: Sequence[str], name: str) -> bool:
    """Return whether a panel per value of a setting would leave a method alone, or keep two methods apart."""
    panels: dict[Any, set[tuple[Any, ...]]] = {}
    for entry in settings:
        panels.setdefault(entry[name], set()).add(tuple(entry[key] for key in bundle))
    methods = set().union(*panels.values())
    return methods not in panels.values() or any(len(panel) == 1 for panel in panels.values())


def method_label(method: Mapping[str, Any], names: Mapping[str, str]) -> str:
    """Return a label such as "choco, sign, lr=0.3". `names` has the display names of custom functions."""
    defaults = Recipe()
    parts = []
    for setting, value in method.items():
        if value == "" or (setting in ("compressor", *_OPTIONS) and value == getattr(defaults, setting)):
            continue
        name = names.get(value, value)
        parts.append(name if setting in _NAMED_BY_VALUE else f"{setting}={name}")
    return ", ".join(dict.fromkeys(parts)) or "default"
