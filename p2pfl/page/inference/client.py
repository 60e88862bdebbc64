"""Sends the web page's inference queries to a `worker` process, so that this process need not load PyTorch.

A query is a JSON object in one of these forms, with a model name listed by `InferenceClient.describe_models`:

    {"model": "alice", "strokes": [[[x, y], …], …]}     Classify a drawing.
    {"model": "alice", "image": BASE64, "invert": true} Classify an image. `invert` (optional) swaps black and white.
    {"model": "alice", "example": 7}                    Predict for a test sample, chosen with this seed.
    {"model": "alice", "row": {"age": "42", …}}         Predict for a table row entered by the user.
    {"model": "alice", "text": "how are"}               Predict for text entered by the user.
    {"model": "alice", "confusion": true}               Compute the confusion matrix on held-out samples.
    {"model": "alice", "ready": true}                   Preload the model to speed up the next query.
    {"models": true}                                    List the models and their inputs. See
    `InferenceClient.describe_models`.

`worker.run_inference` describes the responses.
"""

import math
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.errors import ModelError, UsageError
from p2pfl.printable import printable
from p2pfl.runtime.processes import Supervisor, nice, start_child
from p2pfl.runtime.worker_thread import run_in_daemon_thread
from p2pfl.specs import is_function_reference
from p2pfl.storage.models.model_metadata import (
    METADATA_KEY,
    MODEL_METADATA_KEY,
    ModelMetadata,
    has_graph,
    peek_model_metadata,
)
from p2pfl.storage.run_layout import CHECKPOINTS_DIR, LOCAL_ONLY_DIR, MEAN_MODEL, MODEL_SUFFIX, MODELS_DIR

_RESPONSE_TIMEOUT_S = 90.0  # loading PyTorch can take 30 s on a busy machine
_NICENESS = 5  # a third of the CPU time of training; at 10, queries take a minute if all cores are busy
_MAX_PENDING_QUERIES = 16  # concurrent queries from all pages
_MAX_FORM_COLUMNS = 500  # maximum number of fields in an input form
_BACKUP_SUFFIX = f".previous{MODEL_SUFFIX}"  # backup checkpoints, used if the newest one is corrupt
_HEART_DATASET, _VOICES_DATASET = (
    "heart",
    "spoken-digits",
)  # copied from `data.sources.heart_and_voices`, which imports PyTorch
_MISSING = "missing"  # copied from `data.tables.encoding.preprocessing`, which imports PyTorch
_MEDICAL_DISCLAIMER = "This is a demonstration, not medical advice."


@dataclass(frozen=True)
class _ModelEntry:
    """A saved model that is available for inference."""

    file: Path
    metadata: ModelMetadata
    baseline_file: Path | None  # the same peer's local-only baseline model


class InferenceClient:
    """A client that runs inference on the models in a run folder, or on a single model file.

    The run may still be in progress. A single model has an empty name. Files are read and the worker process is started
    only on demand. The worker exits on `close`, after an idle period, or when this process exits.
    """

    def __init__(self, path: Path) -> None:
        """Create the client. `path` is the path of a run folder or a model file."""
        self._path = path
        # keyed by path, with the file's modification time and size
        self._metadata_cache: dict[Path, tuple[tuple[int, int], ModelMetadata | None]] = {}
        self._worker = _WorkerHandle()
        self._pending_count = 0

    def describe_models(self) -> dict[str, Any]:
        """Describe the available models and their inputs without loading PyTorch.

        This is fast enough to call once per second.

        Returns:
            models: [{name, round, alone}], empty before the first checkpoint. `alone` is true if the peer has a
                local-only baseline model. The average of all peers' models also has the key `average`.
            kind: "image", "table", "text" (text classification), "next word", "confusion" (evaluation on held-out
                samples only) or "other". For "other", `how` and `command` explain how to use the model outside the
                page.
            labels: The class names, or an empty list for regression.
            height, width, channels: The input shape of an image model.
            draw, files, examples: Whether the model accepts drawings, image files and test samples.
            target, unit: The predicted column of a table, and its unit if one is declared.
            fields: The input columns. A numeric column is {name, mean, std}, plus `low` and `high` if its range is
                declared. A binary column is {name, yes}, where `yes` is the fraction of ones. A categorical column is
                {name, values}. A column with a declared unit also has `unit`.
            caution: A disclaimer to display next to predictions.
        """
        models = self._find_models()
        if not models:
            return {"models": []}
        first = next(iter(models.values()))
        entries = [
            {
                "name": name,
                "round": model.metadata.round,
                "alone": model.baseline_file is not None,
                **({"average": True} if _is_average(name, model.metadata) else {}),
            }
            for name, model in models.items()
        ]
        return {
            "models": entries,
            "labels": [printable(label) for label in first.metadata.labels],
            **_describe_inputs(first),
        }

    async def infer(self, query: Mapping[str, Any]) -> Mapping[str, Any]:
        """Run an inference query in a background thread. The page displays any `UsageError` that is raised."""
        if "models" in query:
            return await run_in_daemon_thread(self.describe_models)
        if self._pending_count >= _MAX_PENDING_QUERIES:
            raise UsageError("too many predictions are in progress. Try again in a moment.")
        self._pending_count += 1
        try:
            return await run_in_daemon_thread(lambda: self.infer_blocking(query))
        finally:
            self._pending_count -= 1

    def infer_blocking(self, query: Mapping[str, Any]) -> Mapping[str, Any]:
        """Run an inference query and block until it completes. The page displays any `UsageError` that is raised."""
        if "models" in query:
            return self.describe_models()
        model = self._find_models().get(str(query.get("model")))
        if model is None:
            raise UsageError("this model is not available yet. Wait for the first checkpoint.")
        request = {"question": query, "file": str(model.file), "alone": str(model.baseline_file or "")}
        response = msgspec.json.decode(self._worker.request(msgspec.json.encode(request)), type=dict[str, Any])
        if "error" in response:
            raise UsageError(response["error"])
        return {**response, "model": query["model"], "round": model.metadata.round}

    def close(self) -> None:
        self._worker.terminate()

    def _find_models(self) -> dict[str, _ModelEntry]:
        """Return each peer's final model or newest checkpoint, keyed by file name without the suffix."""
        if self._path.is_file():
            metadata = self._read_metadata(self._path, METADATA_KEY)
            return {} if metadata is None else {"": _ModelEntry(self._path, metadata, None)}
        newest = self._scan_folder(CHECKPOINTS_DIR, MODEL_METADATA_KEY)
        for name, (file, metadata) in self._scan_folder(MODELS_DIR, METADATA_KEY).items():
            if name not in newest or metadata.rounds_done >= newest[name][1].rounds_done:
                newest[name] = file, metadata
        baselines = self._scan_folder(LOCAL_ONLY_DIR, METADATA_KEY)
        order = sorted(newest, key=lambda name: (_is_average(name, newest[name][1]), _numeric_sort_key(name)))
        return {name: _ModelEntry(*newest[name], baselines[name][0] if name in baselines else None) for name in order}

    def _scan_folder(self, folder: str, key: str) -> dict[str, tuple[Path, ModelMetadata]]:
        """Return the path and metadata of each readable model in a subfolder of the run."""
        models = {}
        with suppress(OSError):  # the folder does not exist, or the run is being deleted
            for path in (self._path / folder).iterdir():
                if path.name.endswith(MODEL_SUFFIX) and not path.name.endswith(_BACKUP_SUFFIX):
                    metadata = self._read_metadata(path, key)
                    if metadata is not None:
                        models[printable(path.name.removesuffix(MODEL_SUFFIX))] = path, metadata
        return models

    def _read_metadata(self, path: Path, key: str) -> ModelMetadata | None:
        try:
            stat = path.stat()
            stamp = stat.st_mtime_ns, stat.st_size
            if path not in self._metadata_cache or self._metadata_cache[path][0] != stamp:
                self._metadata_cache[path] = stamp, peek_model_metadata(path, key)
            return self._metadata_cache[path][1]
        except OSError, ModelError:
            return None


class _WorkerHandle:
    """A handle to the inference worker process, which is started on demand and restarted if it has exited."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._supervisor = Supervisor()

    def request(self, payload: bytes) -> bytes:
        """Send an encoded request to the worker and wait for the response. Raise `UsageError` if there is none."""
        with self._lock:
            for _ in range(2):  # retry once, because the idle worker may exit just as a request arrives
                response = self._try_request(payload)
                if response is not None:
                    return response
            raise UsageError("the inference process exited unexpectedly, possibly because it ran out of memory")

    def terminate(self) -> None:
        """Terminate the worker process, even if it is busy."""
        self._supervisor.terminate()

    def _try_request(self, payload: bytes) -> bytes | None:
        """Return the worker's response, or None if the worker has exited or cannot start."""
        supervisor = self._supervisor
        if supervisor.is_terminated:
            return None
        if not supervisor.children:
            try:
                supervisor.add(start_child(_worker_main, method="server if running"))
            except EOFError, OSError:
                return None
        try:
            response = supervisor.children[0].request(payload, _RESPONSE_TIMEOUT_S)
        except TimeoutError:
            supervisor.kill()
            raise UsageError(
                f"the model did not respond within {_RESPONSE_TIMEOUT_S:.0f} s because this machine is too busy"
            ) from None
        if response is None:
            supervisor.kill()
        return response


def _worker_main(pipe: Connection) -> None:
    """Run the inference worker at low priority, because loading PyTorch would take CPU time from training."""
    if "torch" not in sys.modules:
        nice(_NICENESS)
    from p2pfl.page.inference.worker import serve

    serve(pipe, _NICENESS)


class _Column(msgspec.Struct):
    """The preprocessing parameters of one table column (see `data.tables.encoding.preprocessing`)."""

    kind: str
    name: str
    mean: float = 0.0
    std: float = 1.0
    categories: tuple[str, ...] = ()
    is_date: bool = False
    is_code: bool = False
    has_words: bool = False


class _Table(msgspec.Struct):
    columns: tuple[_Column, ...]
    target: str
    units: tuple[tuple[str, str], ...] = ()


# The first column of the built-in heart dataset. It distinguishes that dataset from a user's file named heart.csv.
_HEART_AGE_COLUMN = _Column("number", "age", 55.0, 17.5)


def _describe_form(table: _Table, dataset: str) -> dict[str, Any]:
    """Describe the form in which the user enters one table row, with a field for each input column."""
    is_heart_dataset = dataset == _HEART_DATASET and table.columns[0] == _HEART_AGE_COLUMN
    units = {name: {"unit": printable(unit)} for name, unit in table.units}
    fields = [_describe_field(column, is_heart_dataset) | units.get(column.name, {}) for column in table.columns]
    form: dict[str, Any] = {"kind": "table", "target": table.target, **units.get(table.target, {}), "fields": fields}
    if is_heart_dataset:
        form |= {"examples": True, "caution": _MEDICAL_DISCLAIMER}
    return form


def _describe_inputs(model: _ModelEntry) -> dict[str, Any]:
    """Describe the inputs that a model accepts, in the format of `InferenceClient.describe_models`."""
    metadata, file = model.metadata, str(model.file)
    kind = metadata.preparation.get("kind")
    if _needs_code(model):
        spec = metadata.model or "package.module:function"
        example = "TABLE.csv" if kind == "table" else "IMAGE.png"
        return {
            "kind": "other",
            "how": "This model is defined by custom code, which the page does not load. To get predictions, run:",
            "command": command_line("predict", file, example, "--model", spec),
        }
    from p2pfl.learning.inference.drawings import STYLES  # imports NumPy, which is only needed once there is a model

    dataset, _, _ = metadata.data.partition(":")
    style = STYLES.get(dataset)
    if (kind == "image" or style) and len(metadata.input_shape) == 3:
        channels, height, width = metadata.input_shape
        return {
            "kind": "image",
            "channels": channels,
            "height": height,
            "width": width,
            "draw": style is not None,
            "files": kind == "image",
            "examples": style is not None and style.is_bundled,
        }
    if kind == "table":
        with suppress(msgspec.ValidationError):
            table = msgspec.convert(metadata.preparation, _Table)
            if len(table.columns) <= _MAX_FORM_COLUMNS:
                return _describe_form(table, dataset)
        instructions = (
            f"This model has more than {_MAX_FORM_COLUMNS} input columns, too many for a form. To get predictions, run:"
        )
        return {"kind": "other", "how": instructions, "command": command_line("predict", file, "TABLE.csv")}
    if "next word" in (kind, metadata.preparation.get("predicts")):
        return {"kind": "next word", "labels": []}  # the labels would be the entire vocabulary
    if kind == "text":
        return {"kind": "text"}
    if dataset == _VOICES_DATASET:
        return {"kind": "confusion"}
    return {
        "kind": "other",
        "how": "This model takes numeric arrays, not images or table rows. To get predictions, load it in Python:",
        "command": printable(f"p2pfl.load_model({file!r})"),
    }


def _needs_code(model: _ModelEntry) -> bool:
    """Return whether loading a model requires code that is not stored in the model file."""
    if model.metadata.model and not is_function_reference(model.metadata.model):
        return False
    with suppress(OSError, ModelError):  # the file was just deleted
        return not has_graph(model.file)
    return True


def _describe_field(column: _Column, has_declared_range: bool) -> dict[str, Any]:
    """Describe a table column as a field of the input form.

    If `has_declared_range` is true, the column's mean and standard deviation were derived from a declared range, not
    from the data.
    """
    if column.has_words:
        return {"name": column.name, "text": "any text"}
    if column.is_date or column.is_code:
        return {"name": column.name, "text": "a date such as 2024-01-31" if column.is_date else "a code"}
    if column.kind == "category":
        return {"name": column.name, "values": tuple(value for value in column.categories if value != _MISSING)}
    if has_declared_range:
        low, high = column.mean - 2 * column.std, column.mean + 2 * column.std  # see `scales.scale_from_range`
        return {"name": column.name, "mean": column.mean, "std": column.std, "low": low, "high": high}
    # The variance equals mean * (1 - mean) when all values are 0 or 1.
    if 0 < column.mean < 1 and math.isclose(column.std**2, column.mean * (1 - column.mean), rel_tol=1e-9):
        return {"name": column.name, "yes": column.mean}
    return {"name": column.name, "mean": column.mean, "std": column.std}


def _is_average(name: str, metadata: ModelMetadata) -> bool:
    return name == MEAN_MODEL and not metadata.peer


def _numeric_sort_key(name: str) -> tuple[int, str]:
    """Return a sort key that orders numeric names by value, so that "2" precedes "10"."""
    return (int(name) if name.isascii() and name.isdigit() else -1, name)
