"""Describes a saved model on one page of Markdown, stating only what the model file and its run folder record."""

import re
from contextlib import suppress
from dataclasses import dataclass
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
from p2pfl.storage.models.model_metadata import ModelMetadata, ModelPrivacy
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


@dataclass(frozen=True)
class _RunRecords:
    """What the run folder around a model file records. All fields are empty if the file is not in its run's folder."""

    folder: RunFolder | None
    summary: dict[str, Any]
    settings: dict[str, Any]


def model_card(file: Path, facts: ModelMetadata, trained_on: ReleaseSource) -> str:
    """Return the card of a model file. Like the release gate, it withholds exact totals of private data."""
    run = _read_run(file, facts)
    privacy = model_privacy(facts, has_noise=bool(run.settings.get("epsilon") or run.settings.get("noise")))
    is_private = withholds_totals(trained_on, privacy)
    if is_private:
        results = ["withheld, because epsilon does not cover test scores"]
    else:
        results = _results(file, run.summary, run.settings)
    sections = {
        "Data": _data(facts, run, is_private),
        "Sites": _sites(facts, run.summary),
        "Settings": [_describe_model(file, facts, run), _describe_training(run.settings)],
        "Privacy": [*_protections(facts, privacy, run.settings), *_disclosures(facts)],
        "Results": results,
        "Limits": _limits(facts, run.summary),
    }
    parts = [f"# Model card: {_escape(file.stem)}\n"]
    for title, lines in sections.items():
        bullets = "".join(f"- {_escape(line)}\n" for line in lines if line)
        parts.append(f"## {title}\n\n{bullets}")
    return "\n".join(parts)


def _read_run(file: Path, facts: ModelMetadata) -> _RunRecords:
    """Return the records of the run that has saved a model file in its folder `models`, or in a subfolder of that."""
    models_folders = [folder for folder in file.resolve().parents[:2] if folder.name == MODELS_DIR]
    if not models_folders:
        return _RunRecords(None, {}, {})
    run = RunFolder(models_folders[0].parent)
    summary = run.summary_or_empty()
    if summary.get("network", facts.network) != facts.network or summary.get("peer", facts.peer) != facts.peer:
        return _RunRecords(None, {}, {})  # the file was copied into the folder of another run
    try:
        return _RunRecords(run, summary, run.read_settings())
    except OSError, DataError, KeyError:
        return _RunRecords(run, summary, {})


def _data(facts: ModelMetadata, run: _RunRecords, is_private: bool) -> list[str]:
    """Return the lines on the training samples, the inputs and the target."""
    table = facts.preparation
    units = {name: f" ({unit})" for name, unit in table.get("units", ())}
    columns = [column["name"] + units.get(column["name"], "") for column in table.get("columns", ())]
    inputs = format_names(columns, _MAX_NAMES) or "×".join(map(str, facts.input_shape))
    site = "this site" if "peer" in run.summary else "all sites"
    samples = "withheld" if is_private else _count_samples(run.folder)
    lines = [
        f"Dataset: {Path(facts.data).name or _UNKNOWN}",
        f"Training samples at {site}: {samples or _UNKNOWN}",
        f"Inputs: {inputs or _UNKNOWN}",
        f"Task: {facts.task or _UNKNOWN}",
    ]
    if columns:
        target = table.get("target")
        lines.append(f"Target: {target}{units.get(target, '')}")
    if facts.labels:
        lines.append(f"Classes: {format_names(facts.labels, _MAX_NAMES)}")
    if not is_private and (rule := describe_decision(facts.labels, facts.decision_weights)):
        lines.append(f"{rule} This rule follows from the class frequencies in training, and may not suit another site.")
    return lines


def _count_samples(run: RunFolder | None) -> int:
    """Return a run's number of training samples, or 0 if it is not recorded."""
    if run is None:
        return 0
    try:
        return int(run.read_table(PARTITION_FILE)["count"].sum())
    except OSError, DataError, KeyError, ValueError:
        return 0


def _sites(facts: ModelMetadata, summary: dict[str, Any]) -> list[str]:
    """Return the lines on who took part, and on whether all have the same weights."""
    members = list(summary.get("members" if "peer" in summary else "by_peer", ()))
    simulation_note = ", simulated on one machine" if "engine" in summary else ""
    lines = [
        f"Peers: {summary.get('peers', _UNKNOWN)}{simulation_note}",
        f"Names: {format_names(members, _MAX_NAMES) or _UNKNOWN} (saved by: {facts.peer or _UNKNOWN})",
    ]
    if facts.common_model:
        lines.append(f"Agreed result: {facts.common_model}")
    elif summary.get("common_model"):  # the live peers have tried to agree
        lines.append(_NO_COMMON_MODEL)
    return lines


def _describe_model(file: Path, facts: ModelMetadata, run: _RunRecords) -> str:
    """Return the line that names the architecture, and the round that the weights are from."""
    is_final_model = file.resolve().parent.name == MODELS_DIR
    best = run.summary.get("best") if is_final_model else None
    source = _selected_round(best, is_secure_result=bool(run.settings.get("secure") and facts.common_model))
    if not source and facts.round < facts.rounds_done:
        source = f"from round {facts.round}, "
    architecture = _FOLDERS.sub("", facts.model) or _UNKNOWN
    return f"Model: {architecture}, {source}saved after round {facts.rounds_done or _UNKNOWN}"


def _describe_training(settings: dict[str, Any]) -> str:
    """Return the line that lists the main settings and those that differ from their defaults, without folders."""
    shown = []
    for name in NetworkSettings.__struct_fields__:
        if name not in settings or name in _OMITTED:
            continue
        if name in _MAIN_SETTINGS or settings[name] != SETTINGS[name].default:
            shown.append(f"{name}={_FOLDERS.sub('', str(settings[name]))}")
    return f"Training: {', '.join(shown) or _UNKNOWN}"


def _protections(facts: ModelMetadata, privacy: ModelPrivacy | None, settings: dict[str, Any]) -> list[str]:
    """Return the lines on differential privacy, the origin of the weights and secure aggregation."""
    without_privacy = _UNKNOWN
    secure_aggregation = _UNKNOWN
    if settings:
        without_privacy = _NO_NOISE
        secure_aggregation = "yes" if settings.get("secure") else "no"
    lines = [f"Differential privacy: {privacy or without_privacy}"]
    if privacy and privacy.epsilon:
        lines.append("A person with several rows is less well protected.")
    lines.append(f"Origin of the weights: {_KNOWN_ORIGIN if facts.origin.is_complete else _UNKNOWN_ORIGIN}")
    lines.append(f"Secure aggregation: {secure_aggregation}")
    return lines


def _disclosures(facts: ModelMetadata) -> list[str]:
    """Return the lines on what the exported file reveals."""
    columns = facts.preparation.get("columns", ())
    contents = _TABLE_CONTENTS if columns else "the classes and input size"
    lines = [f"The exported file reveals the weights, {contents}."]
    if any(column.get("is_code") for column in columns):
        lines.append(
            "Anyone with the model can look up the effect of a hashed code, even of one that a single row has."
        )
    if any(column.get("has_words") for column in columns):
        lines.append("Anyone with the model can test whether a word, such as a name, occurs in the training texts.")
    if facts.decision_weights:
        lines.append("The decision weights in the ONNX and model files show how rare a class is.")
    return lines


def _limits(facts: ModelMetadata, summary: dict[str, Any]) -> list[str]:
    """Return the caveats for someone who uses the model."""
    lines = []
    if summary.get("error") or summary.get("stopped") or summary.get("stopped_by"):
        lines.append("The run ended early.")
    lines.append(
        "Test results hold for data like the test samples. Test the model again for another site, period or group."
    )
    if facts.preparation.get("columns"):
        lines.append("The ONNX file has no warnings: it ignores unknown categories, and accepts a wrong unit.")
    return lines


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
