"""Maintains the training record of a live peer's run."""

from collections.abc import Callable, Iterable

from p2pfl.data.sources.builtin import NAMES
from p2pfl.learning.learner import Learner
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.state.config import PeerConfig
from p2pfl.protocol.messages import MemberRecord
from p2pfl.storage.models.training_records import TrainingRecord, member_name


class RunRecorder:
    """Collects the rows of the earlier model, of this peer, and of the run's other members on this machine."""

    def __init__(self, config: PeerConfig, peer: str, warn: Callable[[str], None]) -> None:
        self._config = config
        self._peer = peer
        self._members = {peer}
        self._earlier, earlier = TrainingRecord(warn), config.earlier
        if earlier is not None and not self._earlier.include_model(earlier.file, earlier.metadata):
            model, is_builtin = earlier.metadata, earlier.metadata.data.partition(":")[0] in NAMES
            if model.reading_version.cleans_cells and model.preparation and not is_builtin:
                warn(
                    f"this machine has no record of the rows that {earlier.file} was trained on. If this peer has "
                    "some of them, they may be in the test set, and the test scores may be too high."
                )
        if isinstance(config.training.model, LearnerBuilder):
            config.training.model.record = self._earlier

    def add_own_rows(self, learner: Learner) -> None:
        """Record the rows of a newly built learner, in place of those of the previous build."""
        model, files = self._config.training.model, self._config.output.files
        if files is None:
            return  # no model is saved
        files.record.ids = self._earlier.ids
        self._members = {self._peer}
        if isinstance(model, LearnerBuilder):
            if model.record_rows is not None:
                model.record_rows(files.record)
        elif (train := self._config.training.module_examples() or getattr(learner, "own_examples", None)) is not None:
            from p2pfl.data.sources.seen_rows import record_split

            record_split(files.record, train, getattr(learner, "test_examples", None))
        files.record.save_as(f"peer {self._peer}")

    def save(self, members: Iterable[MemberRecord]) -> None:
        """Add the rows of new members, and make the record available for checkpoints and those members' models."""
        files, new = self._config.output.files, [member for member in members if member.peer not in self._members]
        if files is None:
            return
        for member in new:
            self._members.add(member.peer)
            files.record.include_peer(member.peer)
            files.record.save_as(member_name(self._config.model_metadata(0), member.name))
        files.record.save_as(f"run {self._config.release.run_name}")
