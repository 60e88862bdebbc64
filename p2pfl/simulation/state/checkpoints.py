"""Saves the state of all simulated peers in one checkpoint file, and reads it to resume the simulation."""

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.averaging.robust.named import depends_on_total_rounds
from p2pfl.averaging.shares.frozen_weights import replace_frozen, without_frozen
from p2pfl.errors import DataError, RecipeError, UsageError
from p2pfl.graphs import named
from p2pfl.graphs.mixing import mixing_csr, push_sum_csr
from p2pfl.migrations.simulations import stored_share
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
    run_reading_version,
)
from p2pfl.printable import pluralize, without_period
from p2pfl.recipe.from_settings import build_recorded_recipe
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS
from p2pfl.simulation.setup.engine_interface import InitialState, StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.one_model import stored_rows
from p2pfl.simulation.state.resuming import read_replay_position
from p2pfl.specs import parse_name, plugins
from p2pfl.storage.files import atomic_files
from p2pfl.storage.models.model_files import (
    CheckpointMetadata,
    constant_buffers,
    read_checkpoint_metadata,
    read_extra_tensors,
    read_layout,
    read_vector,
    save_model,
)
from p2pfl.storage.run_layout import EVENTS_FILE, METRICS_FILE, ROUNDS_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.vectors.layout import ModelLayout

# The settings that may change on resume. They control the duration, execution and monitoring of a run, but not its
# results. Unlike for live peers, `patience` may not change, because in virtual time it determines which shares are
# late.
_CHANGEABLE_ON_RESUME = tuple(name for name, entry in SETTINGS.items() if "simulated" in entry.about.changeable)
_MISMATCH_FILE = "restarted.txt"
_FROZEN_PARAMETERS_KEY = "not trained"  # checkpoint key of the frozen parameters, stored next to the algorithm state


def checkpoint_path(folder: Path) -> Path:
    return RunFolder(folder).checkpoint_file("peers")


def write_mismatch(folder: Path, mismatch: str) -> None:
    """Store a run's `Problem.fast_path_mismatch`, so that it resumes on the same path. May raise `OSError`."""
    if mismatch:
        atomic_files.write(folder / _MISMATCH_FILE, mismatch.encode())
    else:
        (folder / _MISMATCH_FILE).unlink(missing_ok=True)


def read_mismatch(folder: Path) -> str:
    path = folder / _MISMATCH_FILE
    return path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""


def write(
    folder: Path,
    recipe: Recipe,
    layout: ModelLayout,
    round: int,
    vectors: torch.Tensor,
    memory: StateTensors | None = None,
) -> None:
    """Write a checkpoint with the models [peers, size] and the algorithm state at the start of `round`.

    A repeated model is stored once. For a run with churn, nothing is written if the checkpoint could not be resumed,
    so that a usable one is not replaced.

    Raises:
        OSError: The disk is full or not writable.
    """
    if recipe.churn and round < recipe.rounds and read_replay_position(memory or {}, recipe.rounds) is None:
        return
    metadata = CheckpointMetadata(
        peer="",
        seat="",
        name="all peers",
        network="simulation",
        incarnation=0,
        round=round,
        settings=msgspec.structs.asdict(recipe),
    )
    vectors = stored_rows(vectors)
    extra_tensors = dict(memory or {})
    if layout.frozen:
        extra_tensors[_FROZEN_PARAMETERS_KEY] = torch.cat([tensor.reshape(-1) for tensor in layout.frozen.values()])
        extra_tensors |= {key: buffer.cpu().contiguous() for key, buffer in _frozen_buffers(layout).items()}
    save_model(
        checkpoint_path(folder),
        vectors.contiguous().view(-1),
        _stacked_layout(layout, len(vectors)),
        metadata,
        extra_tensors,
    )


def read(
    folder: Path, recipe: Recipe, layout: ModelLayout, peers: int, *, allow_finished: bool = False
) -> InitialState:
    """Load the state from which a simulation resumes, which is round 0 if the run has no checkpoint yet.

    `ModelLayout.frozen` is overwritten with the saved frozen parameters, because rebuilding a custom model may
    initialize them differently.

    Args:
        allow_finished: Whether to also accept a run that has completed all its rounds.

    Raises:
        UsageError: The folder contains no run, the run has a different recipe, or the run is already complete.
        ModelError: The checkpoint is corrupted.
    """
    if not (folder / EVENTS_FILE).exists():
        raise UsageError(f"{folder} does not contain a run to resume. Start a new run without the resume option.")
    path = checkpoint_path(folder)
    if not path.exists():
        return InitialState(0)
    checkpoint = read_checkpoint_metadata(path)

    # Only some settings may change on resume. The rounds may too, unless another setting depends on their number.
    saved_recipe = build_recorded_recipe(checkpoint.settings)
    fixing_setting = _setting_that_fixes_rounds(saved_recipe)
    total_rounds = saved_recipe.rounds if fixing_setting else recipe.rounds
    is_finished = checkpoint.round > total_rounds if allow_finished else checkpoint.round >= total_rounds
    changeable = set(_CHANGEABLE_ON_RESUME)
    if fixing_setting and not is_finished:
        changeable.discard("rounds")
    saved_layout = read_layout(path)
    settings = msgspec.structs.asdict(saved_recipe)
    rows = 1 if dict(saved_layout.tensors).get("peers", ())[:1] == (1,) else peers
    settings["share"] = stored_share(saved_recipe.share, recipe.share, saved_layout == _stacked_layout(layout, rows))
    for name, value in settings.items():
        current = getattr(recipe, name)
        if name in PLUGIN_SETTINGS and plugins.strip_directory(value) == plugins.strip_directory(current):
            continue  # at most the folder differs
        if current != value and name not in changeable:
            raise RecipeError(
                f"the run in {folder} was started with {name} = {value!r}, but the current value is {current!r}. "
                "Resume with the original value, or start a new run."
            )

    if is_finished:
        hint = "Increase the number of rounds to continue training."
        if fixing_setting:
            hint = f"A run that uses {fixing_setting} cannot be extended, so start a new run to train longer."
        raise UsageError(
            f"the run in {folder} has already completed its {pluralize(checkpoint.round, 'round')}. {hint}"
        )
    vectors, memory = _read_state(path, saved_layout, layout, rows)
    return InitialState(checkpoint.round, vectors.expand(peers, -1), memory)


def _read_state(
    path: Path, saved_layout: ModelLayout, layout: ModelLayout, rows: int
) -> tuple[torch.Tensor, StateTensors]:
    """Read the models [rows, size] and the algorithm's state, and restore the frozen tensors of `layout`."""
    memory = read_extra_tensors(path)
    if layout.whole is not None and saved_layout == _stacked_layout(layout.whole, rows):  # as a custom engine saves it
        vectors = read_vector(path, saved_layout).view(rows, layout.whole.size)
        replace_frozen(layout, layout.whole.views(vectors[0]))
        memory = without_frozen(layout, {"vectors": vectors, **memory})
        return memory.pop("vectors"), memory

    vectors = read_vector(path, _stacked_layout(layout, rows)).view(rows, layout.size)
    if (frozen := memory.pop(_FROZEN_PARAMETERS_KEY, None)) is not None:
        parts = torch.split(frozen, [tensor.numel() for tensor in layout.frozen.values()])
        for tensor, values in zip(layout.frozen.values(), parts, strict=True):
            tensor.copy_(values.view_as(tensor))
    for key, buffer in _frozen_buffers(layout).items():
        buffer.copy_(memory.pop(key, buffer))
    return vectors, memory


def _setting_that_fixes_rounds(recipe: Recipe) -> str:
    """Return the setting or robust rule because of which a run's number of rounds cannot change, or "" if none."""
    if recipe.epsilon:
        return "epsilon"  # the noise is calibrated for the number of rounds
    if recipe.duration_s:
        return "duration_s"
    if recipe.churn:
        return "churn"  # the events would be repeated
    if depends_on_total_rounds(recipe.robust):
        return recipe.robust  # the rule tightens its filter over the course of the run
    return ""


def _frozen_buffers(layout: ModelLayout) -> dict[str, torch.Tensor]:
    """Return the buffers that are saved with the frozen parameters, by checkpoint key. Engines save integer buffers."""
    buffers = constant_buffers(layout) if layout.frozen else {}
    return {f"{_FROZEN_PARAMETERS_KEY} {name}": each for name, each in buffers.items() if each.is_floating_point()}


def write_digests(folder: Path, digests: Mapping[str, str]) -> None:
    """Write the digests from `input_digests` next to the run's checkpoint. May raise `OSError`."""
    path = _digests_path(folder)
    path.parent.mkdir(parents=True, exist_ok=True)
    atomic_files.write(path, msgspec.json.encode(digests))


def input_digests(problem: Problem) -> dict[str, str]:
    """Return digests of the inputs that a recipe only refers to by name: the training set and any custom topology."""
    digests = {"training examples": problem.data.train.fingerprint(), **problem.reading_version.run_digests()}
    if problem.reading_version.excludes_client_column:
        clients = [problem.names, [part.tolist() for part in problem.parts]] if problem.recipe.clients else []
        digests["clients"] = hashlib.blake2b(msgspec.json.encode(clients), digest_size=16).hexdigest()
    if parse_name(problem.recipe.topology) not in named.NAMES:
        digest = hashlib.blake2b(digest_size=16)
        make_weights = push_sum_csr if problem.recipe.method.algorithm.exchange == "push" else mixing_csr
        for round in range(problem.schedule.period or 0):
            weights = make_weights(problem.schedule.at(round))
            for part in (weights.indptr, weights.indices):
                digest.update(part.astype("<i8").tobytes())
            digest.update(weights.data.round(9).astype("<f8").tobytes())
        digests["edges or weights"] = digest.hexdigest()
    return digests


def check_digests(folder: Path, digests: Mapping[str, str]) -> None:
    """Raise `RecipeError` if the training data or topology of a resumed run differs from the saved digests."""
    for name, digest in _read_digests(folder).items():
        if digests.get(name, digest) != digest:
            problem = f"the {name} of the run in {folder} have changed since it started."
            version = stored_reading_version(folder)
            if name == "training examples" and not version.applies_corrections:
                problem += f" If you pass them from load_data, add reading_version={version.value} to that call."
            raise RecipeError(f"{problem} Restore the originals, or start a new run.")


def stored_reading_version(folder: Path) -> ReadingVersion:
    """Return the rules by which the run in a folder reads its data. A run without a checkpoint starts again."""
    if not checkpoint_path(folder).exists():
        return CURRENT_READING
    return run_reading_version(_read_digests(folder))


def _read_digests(folder: Path) -> dict[str, str]:
    try:
        return msgspec.json.decode(_digests_path(folder).read_bytes(), type=dict[str, str])
    except OSError, msgspec.DecodeError, RecursionError:
        return {}  # the run was killed before this file was completely written


def read_totals(folder: Path, round: int, names: Sequence[str]) -> tuple[npt.NDArray[np.int64], dict[str, Any]]:
    """Read each peer's step count and the run's cumulative totals for the rounds before `round`, to resume the run.

    Raises:
        DataError: The run's CSV files are corrupted or have missing rows.
    """
    run = RunFolder(folder)
    try:
        rounds, peers = run.read_table(ROUNDS_FILE), run.read_table(METRICS_FILE)
        rounds, peers = rounds[rounds["round"] < round], peers[peers["round"] < round]
        expected_rows = rounds.set_index("round")["peers"].reindex(range(round))  # expected row counts in metrics.csv
        incomplete_rounds = expected_rows.index[
            expected_rows != peers["round"].value_counts().reindex(range(round), fill_value=0)
        ]
        last_steps = peers.groupby("peer")["step"].max()
        steps = last_steps.reindex(list(names)).fillna(0).to_numpy(dtype=np.int64)
        sums = {name: int(rounds[name].sum()) for name in ("bytes_sent", "bytes_received", "steps")}
        totals: dict[str, Any] = {"wall_s": float(rounds["wall_time_s"].sum()), **sums}
        if rounds["simulated_time_s"].notna().any():
            totals["simulated_s"] = float(rounds["simulated_time_s"].max())
    except (OSError, DataError, KeyError, ValueError, TypeError) as error:
        reason = error.__cause__ if isinstance(error, DataError) else error
        raise DataError(
            f"the CSV files of the run in {folder} are damaged: {without_period(reason)}. Start a new run in "
            "another folder."
        ) from error
    if len(incomplete_rounds):
        raise DataError(
            f"the run in {folder} has a checkpoint for round {round}, but its CSV files are missing rows of round "
            f"{incomplete_rounds[0] + 1}, so the totals of bytes and steps would be wrong. The rows were deleted, or "
            "the machine went down before they were written. Restore the rows, or start a new run in another folder."
        )
    summary = run.summary_or_empty()
    carried_keys = ("alone", "pooled", "fedavg", "failures", "warnings", "references")
    totals |= {name: summary[name] for name in carried_keys if summary.get(name)}
    return steps, totals


def read_rounds_before(folder: Path, round: int) -> list[dict[str, Any]]:
    """Return the rows of rounds.csv before `round`, with None for empty cells, or [] if the file is unreadable."""
    try:
        table = RunFolder(folder).read_table(ROUNDS_FILE)
        earlier = table[table["round"] < round]
        rows = earlier.astype(object).where(earlier.notna(), None).to_dict("records")
    except OSError, DataError, KeyError, ValueError:
        return []
    return [{str(name): cell for name, cell in row.items()} for row in rows]


def _digests_path(folder: Path) -> Path:
    return checkpoint_path(folder).with_name("contents.json")


def _stacked_layout(layout: ModelLayout, peers: int) -> ModelLayout:
    return ModelLayout((("peers", (peers, layout.size)),), layout.dtype)
