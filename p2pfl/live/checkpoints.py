"""Captures the checkpoints of a live run, and the models of the rounds that the user keeps."""

from collections import deque
from collections.abc import Callable
from functools import partial

from msgspec import structs

from p2pfl.live.driver.computation import device_lock
from p2pfl.live.extension import RunState
from p2pfl.live.state.peer_files import other_member_addresses
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_files import CheckpointMetadata
from p2pfl.vectors.layout import Vector
from p2pfl.vectors.state import State


class RunCheckpoints:
    """The `driver.CheckpointSource` of a run with an output folder."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._pending_writes: deque[Callable[[], None]] = deque()  # of per-round models

    def take(
        self, round: int, vector: Vector, state: State | None, algorithm: State | None, model_round: int = 0
    ) -> Callable[[], object]:
        """Capture a checkpoint for the start of `round`, and return a function that writes it. See `SaveCheckpoint`."""
        run, peer = self._run, self._run.config
        files, learner = peer.output.files, run.driver.learner
        assert files is not None
        assert learner is not None
        assert run.recipe is not None
        layout, peer_id = learner.layout, run.access.peer
        me = next((member for member in run.members if member.peer == peer_id), None)
        checkpoint = CheckpointMetadata(
            peer=peer_id,
            seat=peer.training.seat,
            name=peer.name,
            network=peer.connection.network,
            incarnation=me.incarnation if me else 0,
            round=round,
            settings=dict(run.settings),
            recipe=structs.asdict(run.recipe),
            run=peer.release.run_name,
            members=other_member_addresses(run.members, peer_id),
            given=tuple(sorted(run.access.origins.user_provided)),
            seats=run.core.seats(round - 1) if run.core is not None else (),
            meaning=run.schema,
            pretrained=peer.pretrained,
            run_name=peer.run_name,
            tally=run.counters.totals(run.isolation.mixed_rounds),
        )
        facts = peer.model_metadata(round, run.recipe, run.gate).of_round(model_round or round)
        is_best = run.best is not None and run.best.round == round
        for folder in peer.output.keep.folder_names(round, best=is_best):
            self._pending_writes.append(partial(files.save_round_model, folder, vector, layout, facts))
        saved = CheckpointContents(checkpoint, vector, state, algorithm, facts)
        for extension in run.extensions.values():
            saved = extension.on_checkpoint(saved)

        def write() -> bool:
            with device_lock(learner if layout.frozen or layout.rest else None):  # these are read from the device
                while self._pending_writes:
                    self._pending_writes.popleft()()
                return files.save_checkpoint(saved, layout)

        return write
