"""Makes one peer of a site with several processes: rank 0 is in the network, and broadcasts what it receives."""

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Literal

import msgspec
import torch
from torch import nn

from p2pfl.errors import UsageError
from p2pfl.live.result import Result
from p2pfl.loop.member import LoopMember, RunState, SiteData
from p2pfl.loop.optimizers.copies import Replacement
from p2pfl.loop.optimizers.structure import is_dense_float
from p2pfl.loop.pace import Pace
from p2pfl.loop.peer.network import MemberSetup, NetworkMember
from p2pfl.loop.peer.rank_channel import RankChannel
from p2pfl.loop.peer.rank_means import add_up_with_ranks
from p2pfl.loop.weights import LoopWeights
from p2pfl.protocol.loop_roster import LoopNotice
from p2pfl.protocol.mean_request import MeanLayout, Sums
from p2pfl.telemetry.run_folder.endings import EndReason
from p2pfl.telemetry.run_folder.outcome import ModelKind, Participant
from p2pfl.types import Buffers
from p2pfl.vectors.layout import Vector


class _Call(IntEnum):
    WAIT = 0
    AVERAGE = 1
    FINISH = 2
    MEAN = 3


class _SharedResult(msgspec.Struct, frozen=True):
    """The fields of rank 0's `Result` that the other ranks receive."""

    name: str
    round: int
    members: tuple[str, ...]
    mixed: int
    extras: dict[str, Any]
    model_round: int | None
    model_kind: ModelKind
    stopped_by: str
    reason_code: EndReason | Literal[""]
    participants: tuple[Participant, ...]


class _Update(msgspec.Struct, frozen=True):
    """What rank 0 broadcasts after each call."""

    state: RunState
    is_open: bool
    buffers: Buffers
    includes_frozen: bool
    is_shared: bool  # whether another site has contributed to the latest average
    result: _SharedResult | None


def create_member(setup: MemberSetup, group: Any) -> LoopMember:
    """Return the member for this process. `group` is the site's process group, or None for a single process."""
    if group is None:
        return NetworkMember(setup)
    if group.rank() == 0:
        return LeadingRank(setup, RankChannel(group))
    return FollowingRank(setup, RankChannel(group))


class LeadingRank(NetworkMember):
    """The member in rank 0."""

    def __init__(self, setup: MemberSetup, channel: RankChannel) -> None:
        super().__init__(setup)
        self._channel = channel

    def join(self) -> None:
        self._channel.open()
        super().join()
        self._send_update()
        _broadcast_frozen(self._channel, self._setup.model)
        self._send_weights()

    def wait_for_others(self, is_ready: Callable[[LoopNotice], bool]) -> None:
        _check_same_call(self._channel, _Call.WAIT, self.roster.own)
        super().wait_for_others(is_ready)
        self._send_update()

    def average(self, steps: int, gain: float) -> None:
        _check_same_call(self._channel, _Call.AVERAGE, self.roster.own)
        super().average(steps, gain)
        self._send_update()
        self._send_weights()

    def add_up(self, layout: MeanLayout, sums: Sums) -> Sums:
        _check_same_call(self._channel, _Call.MEAN, self.roster.own)
        return add_up_with_ranks(self._channel, layout, sums, super().add_up)

    def finish(self, pace: Pace) -> None:
        _check_same_call(self._channel, _Call.FINISH, self.roster.own)
        super().finish(pace)
        self._send_update()
        self._send_weights()

    def leave(self, cause: str = "") -> None:
        self._channel.close(cause)
        super().leave(cause)

    def _send_update(self) -> None:
        result = None
        if self.result is not None:
            result = msgspec.convert(self.result, _SharedResult, from_attributes=True)
        update = _Update(
            self.state,
            self.is_open,
            self._learner.recipe.buffers,
            includes_frozen=self._learner.weights.layout is self._learner.weights.complete,
            is_shared=self.is_agreed or self.roster.last_shared is self.roster.latest_average,
            result=result,
        )
        self._channel.broadcast_bytes(msgspec.msgpack.encode(update))

    def _send_weights(self) -> None:
        vector = _new_vector(self._learner.weights)
        self._learner.weights.read(vector)
        self._channel.broadcast(vector)
        if not self.is_open:
            self._channel.close()
        elif self.state.has_overlap:  # the model is a round ahead of the average
            average = self.roster.latest_average
            self._channel.broadcast(vector if average is None else average)


class FollowingRank(LoopMember):
    """The member in every other rank. It uses only the loop's side of its learner."""

    def __init__(self, setup: MemberSetup, channel: RankChannel) -> None:
        super().__init__(setup.learner.roster)
        self._model = setup.model
        self._learner = setup.learner
        self._channel = channel

    def join(self) -> None:
        self.is_open = True
        self._channel.open()
        update = self._receive_update()
        _broadcast_frozen(self._channel, self._model)
        self._learner.weights = LoopWeights(self._model, update.buffers)
        self._learner.leave_out_frozen(not update.includes_frozen)
        self._receive_weights(update, "start")
        self._learner.weights.check_unshared()

    def start_weighting(self, data: SiteData) -> None:
        """Do nothing, because the batches of rank 0 stand for the site."""

    def count_classes(self, batch: object) -> None:
        """Do nothing, for the same reason."""

    def wait_for_others(self, is_ready: Callable[[LoopNotice], bool]) -> None:
        _check_same_call(self._channel, _Call.WAIT, self.roster.own)
        self._receive_update()

    def average(self, steps: int, gain: float) -> None:
        _check_same_call(self._channel, _Call.AVERAGE, self.roster.own)
        self._learner.logged.pop_means()  # only the values of rank 0 are reported
        self._receive_weights(self._receive_update(), "average")

    def add_up(self, layout: MeanLayout, sums: Sums) -> Sums:
        _check_same_call(self._channel, _Call.MEAN, self.roster.own)
        return add_up_with_ranks(self._channel, layout, sums, None)

    def finish(self, pace: Pace) -> None:
        _check_same_call(self._channel, _Call.FINISH, self.roster.own)
        with self._channel.ignoring_first_interrupt():  # it reaches all ranks, and rank 0 then ends the wait
            update = self._receive_update()
        self._receive_weights(update, "result")

    def leave(self, cause: str = "") -> None:
        self.is_open = False
        self._channel.close(cause)
        self._learner.release_models()
        self.resources.close()

    def show_result(self) -> None:
        """Do nothing, because only rank 0 has a run folder and a page."""

    def _receive_update(self) -> _Update:
        update = msgspec.msgpack.decode(self._channel.broadcast_bytes(), type=_Update)
        self.state = update.state
        return update

    def _receive_weights(self, update: _Update, kind: Replacement) -> None:
        vector = _new_vector(self._learner.weights)
        self._channel.broadcast(vector)
        self._learner.write(vector, kind)
        if update.is_open and update.state.has_overlap:
            self._channel.broadcast(vector)
        self.roster.latest_average = vector
        if update.is_shared or kind == "start":
            self.roster.last_shared = vector
        if update.result is not None:
            self.result = Result(**msgspec.structs.asdict(update.result), model=self._model, vector=vector)
        if not update.is_open:
            self.leave()


def _check_same_call(channel: RankChannel, call: _Call, own: LoopNotice) -> None:
    if not channel.are_equal(call, own.epoch.batches if own.epoch else 0):
        raise UsageError(
            "the ranks of this site are at different points of their loops. Give all ranks equally many batches, as "
            "DistributedSampler does, and call prepare(), average() and mean() on every rank."
        )


def _new_vector(weights: LoopWeights) -> Vector:
    return torch.empty(weights.layout.size, dtype=weights.layout.torch_dtype, device="cpu")


def _broadcast_frozen(channel: RankChannel, model: nn.Module) -> None:
    """Give all ranks the frozen parameters of rank 0, which the run may have replaced."""
    for parameter in model.parameters():
        if not parameter.requires_grad and is_dense_float(parameter):
            values = parameter.detach().cpu().contiguous()
            channel.broadcast(values)
            parameter.detach().copy_(values)
