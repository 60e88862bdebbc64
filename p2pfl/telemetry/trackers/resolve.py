"""Resolves a tracker specification to TensorBoard or to a user-defined function."""

from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

from p2pfl.errors import UsageError
from p2pfl.recipe.user_code.loading import import_user_function
from p2pfl.specs import is_function_reference
from p2pfl.telemetry.trackers.tracker import LogCallback, TrackedRun, Tracker

_TENSORBOARD = "tensorboard"


def resolve_tracker(spec: str | Tracker) -> Tracker:
    """Return the experiment tracker for `tensorboard:DIR` or `FILE.py:FUNCTION`. A callable is returned as is.

    Raises:
        UsageError: The tracker cannot be found or is not installed.
    """
    if not isinstance(spec, str):
        return spec
    if _names_tensorboard(spec):
        return tensorboard_tracker(tensorboard_folder(spec))
    reason = "it is not the name of a tracker or a function"
    if is_function_reference(spec):
        try:
            return import_user_function(spec, keeps_state=True)
        except UsageError as error:
            reason = str(error)
    raise UsageError(
        f"cannot load the tracker {spec!r}: {reason.removesuffix('.')}. Use tensorboard:DIR, or a custom function such "
        "as mine.py:tracker."
    )


def _names_tensorboard(spec: str) -> bool:
    return spec.partition(":")[0].strip().lower() == _TENSORBOARD


def tensorboard_folder(spec: str) -> Path | None:
    """Return the folder of the tracker `tensorboard:DIR`, or None for any other tracker."""
    folder = spec.partition(":")[2]
    return Path(folder).expanduser() if folder and _names_tensorboard(spec) else None


def tensorboard_tracker(folder: Path | None) -> Tracker:
    """Return a tracker that logs each metric to TensorBoard, and the settings as text and as hyperparameters.

    Args:
        folder: The parent folder of the per-run log folders. If None, `tensorboard` inside the run folder is used.

    Raises:
        UsageError: TensorBoard is not installed.
    """
    try:
        from torch.utils.tensorboard import SummaryWriter
    except ImportError as error:
        raise UsageError(
            'TensorBoard is not installed. In the p2pfl source folder, run: pip install ".[tensorboard]"'
        ) from error

    def track(run: TrackedRun) -> Generator[LogCallback]:
        log_dir = folder if folder is not None or run.folder is None else run.folder / "tensorboard"
        if log_dir is None:
            raise UsageError(
                "this run has no output folder for the TensorBoard logs. Specify one with tensorboard:DIR."
            )
        # `purge_step` prevents duplicates of the rounds that a resumed run repeats.
        with SummaryWriter(str(log_dir / run.name), purge_step=run.round + 1 if run.round else None) as writer:
            writer.add_text("settings", _markdown_table(run.settings))
            has_logged_hparams = False

            def log(round: int, metrics: Mapping[str, float]) -> None:
                nonlocal has_logged_hparams
                if not has_logged_hparams:
                    has_logged_hparams = True
                    _log_hparams(writer, run, metrics)
                for name, value in metrics.items():
                    writer.add_scalar(name, value, round)
                writer.flush()  # makes each round visible during the run

            yield log

    return track


def _markdown_table(settings: Mapping[str, object]) -> str:
    """Format the settings as a Markdown table."""
    rows = "\n".join(f"| {name} | {str(value).replace('|', '&#124;')} |" for name, value in settings.items())
    return f"| setting | value |\n|---|---|\n{rows}"


def _log_hparams(writer: Any, run: TrackedRun, metrics: Mapping[str, float]) -> None:
    """Log a run's settings as TensorBoard hyperparameters, linked to the last values of its metrics."""
    from torch.utils.tensorboard import summary

    summary_module: Any = summary
    for record in summary_module.hparams(dict(run.settings), dict.fromkeys(metrics, 0.0)):
        writer.file_writer.add_summary(record)
