"""Runs the privacy audit of one training request in a child process, and reports its progress and result."""

import base64
import io
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from multiprocessing.connection import Connection
from typing import Any

import msgspec
import torch
from PIL import Image

from p2pfl.audit.audit import DEFAULT, audit
from p2pfl.audit.findings import count_correct_cells, describe_cell_scoring, describe_worst_case, summarize_audit
from p2pfl.audit.report import Canary, Report
from p2pfl.errors import P2pflError
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.grid.training.auditing import load_audit_problem
from p2pfl.printable import printable

_NUM_CANARIES = 3
_TIME_LIMIT_S = 60.0
_MAX_CELLS = 60  # cells shown per table row
_THUMBNAIL_SIZE = 128  # maximum width and height of a displayed image


def run_audit_process(pipe: Connection, request_id: str) -> None:
    """Audit a training request, and send each state update as JSON through `pipe` (see `AuditRunner.state`)."""
    torch.set_num_threads(1)

    def send_state(**state: Any) -> None:
        pipe.send_bytes(msgspec.json.encode(state))

    with suppress(ConnectionError):  # the console has exited
        try:
            send_state(**audit_request(request_id, send_state))
        except P2pflError as error:
            send_state(state="failed", why=printable(str(error)))
        except MemoryError:
            send_state(state="failed", why="there is not enough memory to run the audit")


def audit_request(
    request_id: str, on_progress: Callable[..., None], time_limit_s: float = _TIME_LIMIT_S
) -> dict[str, Any]:
    """Run reconstruction attacks against a training request, and return the result for the console.

    Args:
        on_progress: Callback that receives the progress as keyword arguments after each step.
        time_limit_s: The time limit for all attacks combined.

    Raises:
        UsageError, DataError, ProtocolError, ModelError: If the request cannot be audited.
    """
    request = RequestQueue().get(request_id)
    problem, loop = load_audit_problem(request)
    train_samples = problem.data.train
    num_canaries = min(_NUM_CANARIES, len(train_samples))
    step = 0

    def on_step(text: str) -> None:
        nonlocal step
        step += 1
        on_progress(state="running", step=step, steps=num_canaries * len(DEFAULT))

    report = audit(problem, train_samples, loop=loop, canaries=num_canaries, seconds=time_limit_s, say=on_step)
    return report_to_json(report, loop.rounds * loop.steps, request.asked.summed)


def report_to_json(report: Report, uses_per_sample: int, secure_sum_size: int = 0) -> dict[str, Any]:
    """Convert a privacy audit report to JSON values for the console.

    Args:
        uses_per_sample: The number of training steps in which each sample is used.
        secure_sum_size: The number of models in the smallest secure sum, or 0 without secure aggregation.

    Returns:
        A dict with these keys:

        - "verdict", "finding", "notes": "pass" or "fail", a one-sentence summary, and explanatory sentences.
        - "rows": For tables, a list of {right, guessed, count, cells}, where each cell is a `cells.CellComparison`.
        - "pictures": For images, a list of {label, exposed, real, rebuilt, guess}. The last three are PNG data URLs.
    """
    notes = [
        describe_cell_scoring(report),
        describe_worst_case(uses_per_sample),
        _describe_guarantee(report, secure_sum_size),
    ]
    if report.ran_out:
        notes.append(
            "the time limit was reached before all attacks had finished, so p2pfl audit with a higher --seconds may "
            "recover more"
        )
    return {
        "state": "done",
        "verdict": report.verdict,
        "finding": summarize_audit(report, "a recipient of the model updates"),
        "notes": [note for note in notes if note],
        "rows": [_row_result(canary) for canary in report.canaries] if report.units is not None else [],
        "pictures": [_image_result(canary, report) for canary in report.canaries] if report.has_images else [],
    }


def _describe_guarantee(report: Report, secure_sum_size: int) -> str:
    if report.plan is not None and report.plan.guarantee is not None:
        return "the added noise limits what any attack can recover, including attacks stronger than these"
    if secure_sum_size and report.verdict == "pass":
        return (
            f"your model updates are hidden in a secure sum of {secure_sum_size} models, unless all other "
            "participants in the sum collude"
        )
    if report.verdict == "pass":
        return (
            "stronger attacks may recover more, because only differential privacy (noise with an epsilon) gives a "
            "guarantee"
        )
    return ""


def _row_result(canary: Canary) -> dict[str, Any]:
    num_correct, num_baseline_correct, count = count_correct_cells(canary)
    cells = canary.cells.get(canary.nearest, ())[:_MAX_CELLS]
    printable_cells = [{key: _printable_value(value) for key, value in asdict(cell).items()} for cell in cells]
    return {"right": num_correct, "guessed": num_baseline_correct, "count": count, "cells": printable_cells}


def _printable_value(value: str | bool) -> str | bool:
    return printable(value) if isinstance(value, str) else value


def _image_result(canary: Canary, report: Report) -> dict[str, Any]:
    reconstruction = canary.rebuilt.get(canary.nearest, report.mean)
    images = {"real": canary.original, "rebuilt": reconstruction, "guess": report.mean}
    urls = {name: _to_data_url(image, report.span) for name, image in images.items()}
    return {"label": printable(canary.label), "exposed": bool(canary.exposed), **urls}


def _to_data_url(image: torch.Tensor, value_range: tuple[float, float]) -> str:
    """Encode an image of shape [1 or 3, height, width] with values in the range `value_range` as a PNG data URL."""
    low, high = value_range
    pixels = ((image - low) / ((high - low) or 1.0) * 255).round().clamp(0, 255).to(torch.uint8).movedim(0, 2)
    thumbnail = Image.fromarray(pixels.squeeze(2).numpy())
    thumbnail.thumbnail((_THUMBNAIL_SIZE, _THUMBNAIL_SIZE))
    file = io.BytesIO()
    thumbnail.save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
