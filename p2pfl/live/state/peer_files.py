"""Manages a peer's output files: its final model and the checkpoints for resuming."""

import re
import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import islice, zip_longest
from pathlib import Path

import msgspec
from msgspec import structs

from p2pfl.errors import FolderInUse, ModelError, RecipeError, UsageError
from p2pfl.events import Listening, Started, Warn, from_json
from p2pfl.printable import pluralize, shell_quote
from p2pfl.protocol.messages import MemberRecord
from p2pfl.recipe.auto import without_auto
from p2pfl.recipe.from_settings import build_network_recipe, restore_settings
from p2pfl.recipe.saved_rounds import BEST_ROUND_METRICS, BestRound
from p2pfl.storage.files.file_lock import FileLock
from p2pfl.storage.files.home import home, make_private_folder
from p2pfl.storage.files.permissions import make_run_folder
from p2pfl.storage.models.checkpoint import CheckpointContents, CheckpointFiles
from p2pfl.storage.models.model_files import (
    CheckpointMetadata,
    ModelMetadata,
    read_checkpoint_metadata,
    read_layout,
    read_model_metadata,
    read_vector,
    save_model,
)
from p2pfl.storage.models.replaced_models import keep_replaced_model
from p2pfl.storage.models.training_records import TrainingRecord
from p2pfl.storage.run_layout import METRICS_FILE, MODEL_SUFFIX, PERSONALIZED_DIR
from p2pfl.telemetry.csv_text import read_records
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.types import PeerId, Setting
from p2pfl.vectors.layout import ModelLayout, Vector

# Maximum number of peer addresses in a checkpoint. A larger value helps to find a network that has moved, but wastes
# more time on dead addresses.
_MAX_STORED_ADDRESSES = 64


@dataclass(frozen=True)
class ModelSaveResult:
    """The result of saving a model: the file that was written, and any error message."""

    file: Path | None  # None if the model could not be saved anywhere
    error: str = ""  # why the model is not in the run folder, and what to do


class PeerFiles:
    """The model and checkpoint files of one peer in its output folder. Creating this object writes nothing."""

    def __init__(self, path: Path, name: str, warn: Warn) -> None:
        """Set up the file paths for the peer `name` in the folder `path`.

        Args:
            warn: Callback that shows a warning to the user. It is called in the thread that reads or saves.
        """
        self.folder = path
        self._run_folder = RunFolder(path)
        self._name = name
        self._warn = warn
        self.model_path = self._run_folder.model_file(file_stem(name))
        self.personalized_path = self._run_folder.model_file(file_stem(name), PERSONALIZED_DIR)
        self.generations = CheckpointFiles(self._run_folder.checkpoint_file(file_stem(name)), warn)
        self.record = TrainingRecord(warn)  # the rows that the saved models were trained on
        self._versions = self._read_versions()

    @contextmanager
    def locked(self, *, resume: bool) -> Iterator[None]:
        """Lock this peer's output files for the duration of the `with` block.

        Peers with different names use different files and may share the folder.

        Raises:
            FolderInUse: If a peer with the same name is using the files, or has written them since this object was
                created.
            UsageError: If the folder has this peer's files of an earlier run, and the peer does not resume it.
        """
        lock = FileLock(self.folder / f".{self.model_path.stem}.peer.lock")
        is_free = True
        with suppress(OSError):  # an unwritable folder is reported when a file is saved
            make_run_folder(self.folder)
            is_free = lock.acquire()
        if not is_free or self._read_versions() != self._versions:
            lock.release(remove=True)
            raise FolderInUse(
                f"{self.folder} is in use by another peer named {self._name!r}, whose model would be overwritten. "
                "Choose another output folder (out) or another peer name."
            )
        try:
            if self._versions and not resume:
                raise UsageError(
                    f"{self.folder} already contains a run of {self._name!r}. Choose another folder with --out, or add "
                    "--resume to continue that run."
                )
            yield
        finally:
            self._versions = self._read_versions()
            lock.release(remove=True)

    def _read_versions(self) -> dict[Path, tuple[int, int]]:
        """Return the inode and modification time of the model file and the newest checkpoint, to detect overwrites."""
        versions = {}
        for path in (self.model_path, self.generations.path):
            with suppress(OSError):
                stat = path.stat()
                versions[path] = stat.st_ino, stat.st_mtime_ns
        return versions

    def save_final_model(self, vector: Vector, layout: ModelLayout, facts: ModelMetadata) -> ModelSaveResult:
        """Save the final model, falling back to `P2PFL_HOME`/rescued if the output folder is not writable."""
        try:
            self._save(self.model_path, vector, layout, facts)
            return ModelSaveResult(self.model_path)
        except OSError as error:
            problem = f"cannot save the model in {self.model_path.parent}: {error.strerror or error}"
        fallback_path = home() / "rescued" / f"{self.model_path.stem}-{secrets.token_hex(4)}.safetensors"
        try:
            make_private_folder(fallback_path.parent)
            self._save(fallback_path, vector, layout, facts)
        except OSError, UsageError:
            return ModelSaveResult(None, f"{problem}. {self._recovery_hint(facts.rounds_done)}")
        return ModelSaveResult(
            fallback_path,
            f"{problem}. The model was saved as {fallback_path} instead. Move it once there is enough disk space.",
        )

    def _save(self, path: Path, vector: Vector, layout: ModelLayout, facts: ModelMetadata) -> None:
        save_model(path, vector, layout, facts)
        if path == self.model_path:
            with suppress(OSError):
                self.personalized_path.unlink()  # it was derived from the replaced model
        self.record.save_as(path)

    def saved_metadata(self) -> ModelMetadata | None:
        """Return the metadata of the final model in the folder, or None if there is no readable one."""
        try:
            return read_model_metadata(self.model_path)
        except ModelError, OSError:
            return None

    def has_model(self, round: int) -> bool:
        """Return whether a readable model file exists for `round` or a later round."""
        metadata = self.saved_metadata()
        return metadata is not None and metadata.rounds_done >= round

    def awaits_common_model(self, checkpoint: CheckpointMetadata) -> bool:
        """Return whether the checkpoint's run requires a common model that this peer lacks, or has one for others."""
        metadata = self.saved_metadata()
        if metadata is None or not checkpoint.ends_with(metadata):
            return bool(checkpoint.settings.get("common_model"))
        return bool(RunFolder(self.folder).summary_or_empty().get("without_model"))

    def _recovery_hint(self, round: int) -> str:
        """Return a message that explains how to recover a model that could not be saved anywhere."""
        checkpoint = self.generations.latest_valid_path
        try:
            checkpoint_round = read_checkpoint_metadata(checkpoint).round if checkpoint is not None else 0
        except ModelError:
            checkpoint_round = 0
        if not checkpoint_round:
            return "There is no checkpoint either, so the model is lost. Free some disk space and run again."
        if checkpoint_round < round:
            return (
                f"The checkpoint {checkpoint} contains the model from round {checkpoint_round}. Free some disk space "
                "and continue with --resume."
            )
        return f"The checkpoint {checkpoint} contains the model from the last round and can be used as a model file."

    def save_round_model(self, name: str, vector: Vector, layout: ModelLayout, facts: ModelMetadata) -> None:
        """Save the model of an intermediate round, for example as models/round-10/NAME.safetensors."""
        try:
            self._save(self._run_folder.model_file(self.model_path.stem, name), vector, layout, facts)
        except OSError as error:
            self._warn(f"cannot save the model of round {facts.round}: {error.strerror or error}. Training continues.")

    def best_round_before(self, round: int, *, by_loss: bool = False) -> BestRound | None:
        """Return the best round before `round` according to the run's metrics file, or None if there is none."""
        best: BestRound | None = None
        with suppress(OSError, ValueError, KeyError):
            for row in read_records((self.folder / METRICS_FILE).read_bytes()):
                if row["peer"] == self._name and int(row["round"]) < round:
                    cells = {name: float(row[name]) if row.get(name) else None for name in BEST_ROUND_METRICS}
                    candidate = BestRound.of({"round": int(row["round"]), **cells})
                    best = candidate if candidate is not None and candidate.beats(best, by_loss=by_loss) else best
        return best

    def save_checkpoint(self, saved: CheckpointContents, layout: ModelLayout) -> bool:
        """Write a checkpoint, and return whether the write succeeded.

        The run's logs are flushed to disk first, because the operating system may buffer them for half a minute.
        Otherwise, after a power failure, the run could resume from a round whose predecessors are missing from the
        logs.
        """
        self._run_folder.sync_live_files()
        return self.generations.save(saved, layout)

    def latest_checkpoint(self, network: str, run_name: str = "") -> CheckpointMetadata | None:
        """Return the newest checkpoint, or None if there is no run or it was killed before its first checkpoint.

        Raises:
            UsageError: If the folder belongs to another peer or network, or contains a run whose checkpoints are
                missing.
            ModelError: If no checkpoint can be read.
        """
        if not self.generations.exists:
            self._check_no_other_run()
            return None
        checkpoint = self.generations.read_latest_metadata()
        checkpoint = structs.replace(checkpoint, settings=restore_settings(checkpoint.settings, checkpoint.recipe))
        if checkpoint.network != network:
            raise UsageError(
                f"the checkpoint belongs to network {checkpoint.network!r}. Add --network "
                f"{shell_quote(checkpoint.network)} to resume from it."
            )
        if checkpoint.run_name != run_name:
            fix = f"Pass --run {shell_quote(checkpoint.run_name)}" if checkpoint.run_name else "Remove --run"
            raise UsageError(f"the checkpoint belongs to a run with another name. {fix} to resume from it.")
        return checkpoint

    def final_model(self, checkpoint: CheckpointMetadata) -> Path | None:
        """Return the path of a completed run's final model, recreating the file from the checkpoint if necessary.

        The file is missing or outdated if the peer was killed after its last checkpoint but before saving the model.
        The result is None if the checkpoint is not sufficient, for example because the run ends with local fine-tuning.

        Raises:
            ModelError: If the model or checkpoint is invalid.
            OSError: If a file cannot be read or written.
        """
        if self.model_path.exists() and read_model_metadata(self.model_path).rounds_done >= checkpoint.round:
            return self.model_path
        file = self.generations.latest_valid_path
        if file is None or build_network_recipe(checkpoint.settings).tune:
            return None
        layout = read_layout(file)
        facts = read_model_metadata(file)
        self.record.include_model(file, facts)
        keep_replaced_model(self.model_path, self._warn)
        self._save(self.model_path, read_vector(file, layout), layout, facts)
        self._versions = self._read_versions()
        return self.model_path

    def _check_no_other_run(self) -> None:
        """Raise `UsageError` if the output folder contains a run that this peer can neither resume nor restart."""
        other = next(self.generations.path.parent.glob(f"*{MODEL_SUFFIX}"), None)
        if other is not None:
            raise UsageError(
                f"{other} is the checkpoint of another peer or run. Pass that peer's --name, or choose another --out "
                "folder."
            )
        try:
            if self.has_model(2) or not _can_restart_run(self.folder, self._name):
                raise UsageError(
                    f"{self.folder} contains another run, or a run whose checkpoints are missing. Restore the "
                    "checkpoints, or start without --resume in another --out folder."
                )
        except OSError as error:
            raise UsageError(f"cannot read {self.folder}: {error.strerror}. Choose another --out folder.") from error

    def resume_settings(self, checkpoint: CheckpointMetadata, requested: Mapping[str, Setting]) -> dict[str, Setting]:
        """Return the checkpoint's settings, updated with the requested settings, for resuming a run.

        Only the settings for the run's length and timeouts may change.

        Raises:
            UsageError: If the run has already completed the requested number of rounds.
            RecipeError: If the run was trained with different settings.
        """
        requested = without_auto(requested)  # the checkpoint contains what `auto` chose
        rounds = requested.get("rounds")
        min_rounds = checkpoint.round if self.awaits_common_model(checkpoint) else checkpoint.round + 1
        if isinstance(rounds, int) and 0 < rounds < min_rounds:
            raise UsageError(
                f"the run in {self.folder} has already completed {pluralize(checkpoint.round, 'round')}. Set --rounds "
                "to a larger number, or omit it."
            )
        settings: dict[str, Setting] = {**checkpoint.settings, **requested}
        old_recipe, new_recipe = build_network_recipe(checkpoint.settings), build_network_recipe(settings)
        if old_recipe.resume_fingerprint != new_recipe.resume_fingerprint:
            key = next(
                key
                for key in requested
                if key not in old_recipe.adjustable_defaults and getattr(old_recipe, key) != requested[key]
            )
            raise RecipeError(
                f"the run in {self.folder} uses {key}={getattr(old_recipe, key)}, but you requested "
                f"{key}={requested[key]}; leave out --{key.replace('_', '-')} to resume it, or start a new run in "
                "another --out folder."
            )
        return settings


def file_stem(name: str) -> str:
    """Convert a peer name to a safe file name stem for its model files."""
    return re.sub(r"[^\w. -]+", "-", name).strip(".") or "peer"


def _can_restart_run(folder: Path, name: str) -> bool:
    """Return whether a folder contains no run, or only a run by the peer `name` with at most one round.

    Raises:
        OSError: If the folder cannot be read.
    """
    with suppress(FileNotFoundError), (folder / METRICS_FILE).open("rb") as rows:
        if len(list(islice(rows, 3))) > 2:  # one round can finish before the first checkpoint is written
            return False
    for part in RunFolder(folder).event_files()[:1]:
        with part.open("rb") as lines:
            for line in lines:
                try:
                    event = from_json(line)
                except msgspec.DecodeError, RecursionError:
                    return not line.endswith(b"\n")  # the process was killed while writing this line
                if isinstance(event, Listening | Started):  # simulated runs have no `Listening` event
                    return isinstance(event, Listening) and event.name == name
    return True


def other_member_addresses(members: Iterable[MemberRecord], me: PeerId) -> tuple[str, ...]:
    """Return the addresses of the other active members, for reconnecting in a later run.

    The first address of every member comes before any member's second address.
    """
    others = [m.addresses for m in members if m.peer != me and m.state not in ("dead", "left")]
    by_rank = [address for rank in zip_longest(*others) for address in rank if address is not None]
    return tuple(dict.fromkeys(by_rank))[:_MAX_STORED_ADDRESSES]
