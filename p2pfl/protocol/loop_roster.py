"""Defines what a user's loop and its peer's protocol know about the loops of a run."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, TypeAlias

import msgspec

from p2pfl.errors import ModelError
from p2pfl.protocol.mean_request import MeanPlace, MeanRequest
from p2pfl.protocol.messages import MAX_ROUND
from p2pfl.protocol.messages.fields import Count, ShortText
from p2pfl.protocol.messages.starting import Experiment
from p2pfl.vectors.layout import Vector

MAX_COUNTED_CLASSES = 2000
_MAX_BATCHES = 1 << 40
_Rows: TypeAlias = Annotated[int, msgspec.Meta(ge=1)]
Rounds: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=MAX_ROUND)]


class EpochNotice(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a loop publishes so that all loops can give their epochs one length. A trainer's batch is one step.

    Attributes:
        batches: The batches in one pass over the loop's data.
        every: The optimizer steps after which the loop wants to average.
        epochs: The number of epochs of a trainer, or 0 for a loop that has called `prepare`.
        length: The batches in the loop's epoch, or 0 until it has heard from the other loops.
        accumulation: The batches in one optimizer step, or 0 until the loop has observed that.
        has_default_every: Whether the script has left the choice of `every` to p2pfl.
    """

    batches: Annotated[int, msgspec.Meta(ge=1, le=_MAX_BATCHES)]
    every: Annotated[int, msgspec.Meta(ge=1)]
    epochs: Annotated[float, msgspec.Meta(ge=0, le=MAX_ROUND)] = 0.0
    length: Annotated[int, msgspec.Meta(ge=0, le=_MAX_BATCHES)] = 0
    accumulation: Count = 0
    has_default_every: bool = False

    @property
    def is_trainer(self) -> bool:
        return self.epochs > 0


class LoopNotice(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one loop publishes about itself. Positions count the run's rounds, and a part of a round as a fraction.

    Attributes:
        experiment: What keeps the loop apart from other experiments, or None if its run has a name.
        block: The number of blocks that the loop's process has completed before this one.
        run: The ID that the run had when the loop entered it.
        trained: The position up to which the loop has trained. It is published only once any loop has finished.
        planned: The position at which the loop would end without pacing, or 0 if it is unknown.
        is_finished: Whether the loop takes no more steps.
        is_distinct: Whether the finished loop has found that the others' training would undo its own.
        is_opposed: Whether it has also found that the others' data cannot make up for its own.
        shared: The number of the run's rounds up to the last one to which the finished loop has contributed.
        diverged_round: The latest round whose average lacks the loop's training because it has diverged, or 0.
        first_round: The index of the round in which the loop has entered the run.
        may_prepare: Whether the loop may still publish `epoch`.
        has_loader: Whether the script had a `DataLoader` at its first step, which it could have prepared.
        epoch: The loop's epoch, or None if it does not adapt to the other loops' epochs.
        rate: The learning rate that the loop's script has set, as a fraction of its peak.
        rate_round: The position at which the loop had that rate, or 0 if it has published none.
        step_limit: The optimizer steps after which the finished loop has broken off a prepared epoch, or 0.
        allows_complete: Whether the loop lets a small prepared run replace the default topology by the complete one.
        weighting: "adaptive" if the loop can use that rule, "peers" or "examples" if its user has chosen that,
            "unavailable" if it cannot use that rule, or else an empty string. The run is adaptive only if all loops
            are.
        rows: The number of an adaptive loop's training samples, or 0 if it is unknown.
        class_rows: An adaptive loop's rows in each class that is not rare, by the class's index or hashed name.
        weight: The number that the loop's offers carry as `ModelOffer.examples`.
        pass_steps: The steps in one pass over the data of a trainer that has agreed on no epoch, or 0.
    """

    experiment: Experiment | None = None
    block: Count = 0
    run: ShortText = ""
    trained: Rounds = 0.0
    planned: Rounds = 0.0
    is_finished: bool = False
    is_distinct: bool = False
    is_opposed: bool = False
    shared: Count = 0
    diverged_round: Count = 0
    first_round: Count = 0
    may_prepare: bool = False
    has_loader: bool = False
    epoch: EpochNotice | None = None
    rate: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
    rate_round: Count = 0
    step_limit: Count = 0
    allows_complete: bool = False
    weighting: ShortText = ""
    rows: Count = 0
    class_rows: Annotated[dict[int, _Rows], msgspec.Meta(max_length=MAX_COUNTED_CLASSES)] = {}
    weight: Count = 0
    pass_steps: Count = 0


@dataclass(frozen=True)
class LoggedScores:
    """The scores on held-out data that a loop has logged in one round, by name.

    Attributes:
        round: The number of rounds that the loop had trained or begun.
        is_of_average: Whether the model had the average of that round.
    """

    values: Mapping[str, float]
    round: int
    is_of_average: bool = False


@dataclass
class LoopRoster:
    """The state that the loop's thread and the protocol share. Each field has one writer, and is replaced as a whole.

    Attributes:
        own: The notice to publish. The loop writes it, and the protocol writes the fields from `others` on.
        shares_init: Whether the run should start from this loop's weights.
        completed_runs: The runs of this process's earlier blocks, which this block must not join.
        examples: The number of the loop's training samples, or 0 if it is unknown.
        idle_rounds: The finished loop's last rounds, in which it has hardly trained or has held the model back.
        scores: The latest scores that the loop has logged, or None.
        has_default_topology: Whether the recipe has the default topology, and would work on the complete one.
        unweighted_reason: Why the recipe cannot weight its members, or an empty string.
        chosen_weighting: The `weighting` that the loop's user has passed, or an empty string.
        is_robust: Whether the run guards against false models, so that no single member may end it.
        meaning: What the script exposes about the meaning of its weights, by field.
        mean_place: The place of the loop's latest call of `mean`, or None if its value has names.
        mean_request: The loop's latest call of `mean`.
        wake_loop: Called when `others` has changed, or `mean_request` has its answer.
        wake_peer: Makes the protocol read `own`. It may be called from any thread.
        others: The notices of the current round's other present members, by seat.
        compared_meaning: The latest `meaning` that has been compared with those of the other loops.
        refusal: The error for a loop whose `meaning` differs from another loop's.
        lost_site: Why this loop's further training would undo that of a finished site, or an empty string.
        has_all_notices: Whether `others` has a notice of each of those members.
        is_complete: Whether the latest round has averaged with all members.
        has_switched: Whether the current round has the complete topology instead of the recipe's.
        latest_average: The result of the latest round, or the run's initial weights.
        last_shared: The latest of those that another member has contributed to.
    """

    own: LoopNotice
    shares_init: bool = False
    completed_runs: tuple[str, ...] = ()
    examples: int = 0
    idle_rounds: int = 0
    scores: LoggedScores | None = None
    has_default_topology: bool = False
    unweighted_reason: str = ""
    chosen_weighting: str = ""
    is_robust: bool = False
    meaning: dict[str, str] = field(default_factory=dict)
    mean_place: MeanPlace | None = None
    mean_request: MeanRequest | None = None
    wake_loop: Callable[[], None] = lambda: None
    wake_peer: Callable[[], None] = lambda: None
    others: tuple[LoopNotice, ...] = ()
    compared_meaning: dict[str, str] = field(default_factory=dict)
    refusal: ModelError | None = None
    lost_site: str = ""
    has_all_notices: bool = False
    is_complete: bool = True
    has_switched: bool = False
    latest_average: Vector | None = None
    last_shared: Vector | None = None

    @property
    def described_others(self) -> list[LoopNotice]:
        """`others` without the loops that have just joined, and have yet to describe their data."""
        return [notice for notice in self.others if not notice.may_prepare]

    def publish(self, **changes: object) -> None:
        """Change fields of this loop's notice. It is sent with the peer's next event."""
        self.own = msgspec.structs.replace(self.own, **changes)

    def trained_by_others(self, round: int) -> float | None:
        """Return the largest part of a round that another loop trains, or None while that is not known."""
        others = self.others
        part = max((notice.trained - round for notice in others), default=0.0)
        if part >= 1:
            return 1.0
        return max(0.0, part) if all(notice.is_finished for notice in others) else None
