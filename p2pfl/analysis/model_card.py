"""Describes a saved model on one page of Markdown, stating only what the model file and its run folder record."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.budget.model_files import withholds_totals
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import DataError
from p2pfl.learning.decision import describe_decision
from p2pfl.learning.verdict.record import Verdict
from p2pfl.migrations.model_privacy import model_privacy
from p2pfl.printable import format_names, printable
from p2pfl.recipe.settings import SETTINGS, NetworkSettings
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.storage.run_layout import MODELS_DIR, PARTITION_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome_from_folder import load_outcome
from p2pfl.telemetry.run_folder.summary import comparison_rows

_UNKNOWN = "not recorded"
_MAX_NAMES = 30
_MAIN_SETTINGS = ("topology", "algorithm", "optimizer", "lr", "batch_size", "seed")
_OMITTED = ("model", "epsilon", "delta", "noise")  # the card takes these from the model file, not from the recipe
_NO_COMMON_MODEL = "This is not an agreed common model. Other sites may have saved other weights."
_NO_NOISE = "none, so the weights may reveal training samples"
_KNOWN_ORIGIN = "the model file lists the runs that they come from"
_UNKNOWN_ORIGIN = "unknown, so they may contain training that the model file does not list"
_MARKUP = re.compile(r"[\\`*\[\]<>|&~$]|(?<![^\W_])_|_(?![^\W_])|:(?=//)")  # an underscore inside a word is plain text
_FOLDERS = re.compile(r"(?<![\w.])(?:~|\.\.?)?/[^,;:=]*/")
_TABLE_CONTENTS = "all column names, classes and categories, and the center and scale of each numeric column"


def model_card(file: Path, facts: ModelMetadata, trained_on: ReleaseSource) -> str:
    """Return the card of a model file. Like the release gate, it withholds exact totals of private data."""
    run = next((RunFolder(each.parent) for each in file.resolve().parents[:2] if each.name == MODELS_DIR), None)
    summary = run.summary_or_empty() if run else {}
    settings = {}
    samples = None
    if any(summary.get(key, getattr(facts, key)) != getattr(facts, key) for key in ("network", "peer")):
        run, summary = None, {}  # the file was copied into the folder of another run
    with suppress(OSError, DataError, KeyError):
        settings = run.read_settings() if run else {}
    privacy = model_privacy(facts, has_noise=bool(settings.get("epsilon") or settings.get("noise")))
    is_private = withholds_totals(trained_on, privacy)
    with suppress(OSError, DataError, KeyError):
        samples = run.read_table(PARTITION_FILE)["count"].sum() if run and not is_private else None
    table = facts.preparation
    site = "this site" if "peer" in summary else "all sites"
    members = [*summary.get("members" if "peer" in summary else "by_peer", ())]
    units = {name: f" ({unit})" for name, unit in table.get("units", ())}
    columns = [column["name"] + units.get(column["name"], "") for column in table.get("columns", ())]
    shown = [
        f"{name}={_FOLDERS.sub('', str(settings[name]))}"
        for name in NetworkSettings.__struct_fields__
        if name in settings
        and name not in _OMITTED
        and (name in _MAIN_SETTINGS or settings[name] != SETTINGS[name].default)
    ]
    rule = "" if is_private else describe_decision(facts.labels, facts.decision_weights)
    best = summary.get("best") if file.resolve().parent.name == MODELS_DIR else None
    source = _selected_round(best, is_secure_result=bool(settings.get("secure") and facts.common_model))
    if not source and facts.round < facts.rounds_done:
        source = f"from round {facts.round}, "
    is_live = bool(summary.get("common_model"))
    saved = f"saved after round {facts.rounds_done or _UNKNOWN}"
    simulation_note = ", simulated on one machine" if "engine" in summary else ""
    has_ended_early = any(map(summary.get, ("error", "stopped", "stopped_by")))
    sections: dict[str, list[Any]] = {
        "Data": [
            f"Dataset: {Path(facts.data).name or _UNKNOWN}",
            f"Training samples at {site}: {'withheld' if is_private else samples or _UNKNOWN}",
            f"Inputs: {format_names(columns, _MAX_NAMES) or '×'.join(map(str, facts.input_shape)) or _UNKNOWN}",
            f"Task: {facts.task or _UNKNOWN}",
            columns and f"Target: {table.get('target')}{units.get(table.get('target'), '')}",
            facts.labels and f"Classes: {format_names(facts.labels, _MAX_NAMES)}",
            rule and f"{rule} This rule follows from the class frequencies in training, and may not suit another site.",
        ],
        "Sites": [
            f"Peers: {summary.get('peers', _UNKNOWN)}{simulation_note}",
            f"Names: {format_names(members, _MAX_NAMES) or _UNKNOWN} (saved by: {facts.peer or _UNKNOWN})",
            f"Agreed result: {facts.common_model}" if facts.common_model else is_live and _NO_COMMON_MODEL,
        ],
        "Settings": [
            f"Model: {_FOLDERS.sub('', facts.model) or _UNKNOWN}, {source}{saved}",
            f"Training: {', '.join(shown) or _UNKNOWN}",
        ],
        "Privacy": [
            f"Differential privacy: {privacy or (_NO_NOISE if settings else _UNKNOWN)}",
            privacy and privacy.epsilon and "A person with several rows is less well protected.",
            f"Origin of the weights: {_KNOWN_ORIGIN if facts.origin.is_complete else _UNKNOWN_ORIGIN}",
            f"Secure aggregation: {('yes' if settings.get('secure') else 'no') if settings else _UNKNOWN}",
            f"The exported file reveals the weights, {_TABLE_CONTENTS if columns else 'the classes and input size'}.",
            any(column.get("is_code") for column in table.get("columns", ()))
            and "Anyone with the model can look up the effect of a hashed code, even of one that a single row has.",
            any(column.get("has_words") for column in table.get("columns", ()))
            and "Anyone with the model can test whether a word, such as a name, occurs in the training texts.",
            facts.decision_weights and "The decision weights in the ONNX and model files show how rare a class is.",
        ],
        "Results": ["withheld, because epsilon does not cover test scores"]
        if is_private
        else _results(file, summary, settings),
        "Limits": [
            "The run ended early." if has_ended_early else "",
            "Test results hold for data like the test samples. Test the model again for another site, period or group.",
            columns and "The ONNX file has no warnings: it ignores unknown categories, and accepts a wrong unit.",
        ],
    }
    lists = {title: "".join(f"- {_escape(line)}\n" for line in lines if line) for title, lines in sections.items()}
    return "\n".join([f"# Model card: {_escape(file.stem)}\n", *(f"## {key}\n\n{text}" for key, text in lists.items())])


def _selected_round(best: dict[str, Any] | None, *, is_secure_result: bool) -> str:
    """Name the round that stopping has selected. An agreed secure result falls back to the last complete sum."""
    caveat = ", unless its secure sum was incomplete" if is_secure_result else ""
    return f"from round {best['round']} (the best by validation{caveat}), " if best and best.get("final") else ""


def _results(file: Path, summary: dict[str, Any], settings: dict[str, Any]) -> list[str]:
    """Return the test results, which a summary records only for the final models."""
    if file.resolve().parent.name != MODELS_DIR or not summary:
        return [_UNKNOWN]
    with suppress(msgspec.ValidationError):
        verdict = msgspec.convert(summary.get("verdict"), Verdict)
        (_, *metrics), *rows = verdict.table()
        scores = [f"{name}: {', '.join(map(' '.join, zip(metrics, cells, strict=True)))}" for name, *cells in rows]
        return [verdict.sentence, f"Test samples at this site: {verdict.rows}", *scores, *verdict.notes]
    metric, results = comparison_rows(summary, load_outcome(file.parent.parent, summary, settings))
    scope = "at this site" if "peer" in summary else "in the whole run, not of one peer"
    return [f"{name}: {metric} {mean} ({scope})" for name, mean, _ in results] or [_UNKNOWN]


def _escape(text: str) -> str:
    return _MARKUP.sub(r"\\\g<0>", printable(text))
