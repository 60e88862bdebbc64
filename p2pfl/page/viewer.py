"""Filters the data sent to read-only viewers, who may see run results but nothing else about the machine.

Fields are selected by allow-lists, so a new field is sent only to the owner until it is added here. Warnings and error
messages are omitted, because they can contain data, paths and addresses. Paths in settings are shortened to file names.
"""

from collections.abc import Collection, Mapping
from typing import Any

from p2pfl.page.runs.path_settings import strip_directories
from p2pfl.page.runs.run_view import RunViewUpdate
from p2pfl.page.runs.sweep_view import run_label
from p2pfl.printable import printable

_HOME_FIELDS = frozenset({"only", "only_sweep", "soon", "more"})
_LIST_ENTRY_FIELDS = frozenset({"id", "title", "kind", "state", "round", "rounds", "when", "accuracy", "done", "total"})
_SWEEP_FIELDS = frozenset(
    {"title", "compared", "measure", "metric", "quantity", "done", "total", "left_s"}
    | {"unranked", "absent", "warnings"}  # the caveats of the ranking, which quote neither errors nor folders
)
_SWEEP_RUN_FIELDS = frozenset(
    {"id", "label", "settings", "state", "round", "rounds", "curve", "accuracy", "loss", "own", "rounding"}
)
_RUN_FIELDS = frozenset(
    {"id", "kind", "title", "headline", "state", "round", "rounds", "topology", "measure", "settings", "me", "words"}
    | {"elapsed_s", "left_s", "written", "results", "members", "privacy", "resumed", "best_round", "common_model"}
    | {"auto_choices", "pause", "shared_machines"}
)
_PEER_FIELDS = frozenset({"name", "state", "round", "x", "y", "trouble", "classes", "me"})
_METRIC_COLUMNS = frozenset(
    {"round", "peer", "accuracy", "test_loss", "train_loss", "distance"}
    | {"train_s", "wait_s", "mix_s", "bytes_sent", "bytes_received"}
)
_EXACT_ON_TRAINING_DATA = frozenset({"classes", "train_loss"})  # not protected by differential privacy


def home_for_viewer(home: Mapping[str, Any]) -> Mapping[str, Any]:
    """Filter the result of `Site.home` for a read-only viewer.

    The added `viewer` key makes the page hide the owner's controls.
    """
    lists = {
        key: [_select_fields(entry, _LIST_ENTRY_FIELDS) for entry in home[key]]
        for key in ("runs", "sweeps")
        if key in home
    }
    return {**_select_fields(home, _HOME_FIELDS), **lists, "viewer": True}


def sweep_for_viewer(sweep: Mapping[str, Any]) -> Mapping[str, Any]:
    """Filter the result of `Site.sweep` for a read-only viewer."""
    return {**_select_fields(sweep, _SWEEP_FIELDS), "runs": [_filter_sweep_run(run) for run in sweep["runs"]]}


def update_for_viewer(update: RunViewUpdate, metadata: Mapping[str, Any]) -> RunViewUpdate:
    """Filter a run update for a read-only viewer.

    The added `viewer` field makes the page hide the owner's controls.

    Args:
        metadata: All metadata of the run, from `RunView.run_metadata`. The update contains only the changed fields.
    """
    run = _select_fields(update.run, _RUN_FIELDS)
    if update.whole:
        run["viewer"] = True
    if update.run.get("has_failed"):
        run["headline"] = "The run ended with an error."
    if "title" in run and (data := metadata.get("settings", {}).get("data")):  # a demo's title contains its dataset
        run["title"] = run["title"].replace(printable(str(data)), printable(strip_directories("data", str(data))))
    withheld = _EXACT_ON_TRAINING_DATA if _may_use_dp(metadata) else frozenset()
    return RunViewUpdate(
        whole=update.whole,
        run=run,
        peers={index: _filter_peer(peer, _PEER_FIELDS - withheld) for index, peer in update.peers.items()},
        links=update.links,
        cells=_select_fields(update.cells, _METRIC_COLUMNS - withheld),
        moves=update.moves,
        notices=[notice for notice in update.notices if notice.kind == "news"],
    )


def _may_use_dp(metadata: Mapping[str, Any]) -> bool:
    """Return whether a live run uses differential privacy, or may use it because its settings are unknown."""
    settings = metadata.get("settings")
    is_live = metadata.get("kind") not in ("demo", "simulation")
    return is_live and (not settings or bool(settings.get("epsilon") or settings.get("noise")))


def _filter_sweep_run(run: Mapping[str, Any]) -> dict[str, Any]:
    filtered = _select_fields(run, _SWEEP_RUN_FIELDS)
    if settings := filtered.get("settings"):  # the owner's label may be truncated in the middle of a path
        filtered["label"] = run_label(settings, list(settings))
    return {**filtered, "error": "failed" if run.get("error") else ""}


def _filter_peer(metadata: Mapping[str, Any], allowed: Collection[str]) -> dict[str, Any]:
    filtered = _select_fields(metadata, allowed)
    if metadata.get("state") == "died":  # "trouble" then contains the error message of the process
        filtered["trouble"] = ""
    return filtered


def _select_fields(fields: Mapping[str, Any], allowed: Collection[str]) -> dict[str, Any]:
    filtered = {key: value for key, value in fields.items() if key in allowed}
    if "settings" in filtered:
        filtered["settings"] = {key: _shorten_paths(key, value) for key, value in filtered["settings"].items()}
    return filtered


def _shorten_paths(setting: str, value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_shorten_paths(setting, item) for item in value]
    return strip_directories(setting, value) if isinstance(value, str) else value
