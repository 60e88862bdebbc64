"""Leads one member of a run with a common model to the agreed result. `stages.table` has the stages and transitions.

A voter accepts a result only once it has the weights, so an agreed model survives the loss of any minority.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.board import Board
from p2pfl.extensions.agreement.consensus.notices import (
    MAX_LISTED,
    MAX_PRIVATE_SENDERS,
    STATUS_TOPIC,
    Phase,
    SavedVote,
    State,
    Status,
    Tag,
    describe_sum,
    split_tags,
    tag_of,
)
from p2pfl.extensions.agreement.consensus.own_sums import digest_large_sum
from p2pfl.extensions.agreement.consensus.quorum import Quorum
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.extensions.agreement.consensus.voting import Voter
from p2pfl.extensions.agreement.runs.config import SEARCH_S, AgreementConfig
from p2pfl.extensions.agreement.runs.identity import RunIdentity
from p2pfl.extensions.agreement.runs.records import RunEnd
from p2pfl.extensions.agreement.stages.closing import ClosingNeighbor, ClosingRounds, prefers_pairs
from p2pfl.extensions.agreement.stages.confirmation import Confirmation
from p2pfl.extensions.agreement.stages.download import ResultDownload, result_name
from p2pfl.extensions.agreement.stages.election import Election
from p2pfl.extensions.agreement.stages.final_models import FinalModels
from p2pfl.extensions.agreement.stages.table import TRANSITIONS, Milestone, Stage
from p2pfl.extensions.agreement.stages.transfers import NamedModel, Transfers
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.peer.lifecycle import LINGER_S
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.protocol.rounds.progress import VIEW_CHANGE_DELAY_ROUNDS
from p2pfl.types import PeerId, seat_order

_SLOW_ADVICE = "A slow machine or link only needs more time. Otherwise, check the output there."


class Ending:
    """The state of one member's agreement, from entering the run until it may leave.

    Attributes:
        problem: Why the peer has given up, in the stage `FAILED`.
        needed_links: The members to which this peer needs a link.
    """

    def __init__(
        self,
        state: State,
        config: AgreementConfig,
        components: PeerComponents,
        context: RoundContext,
        board: Board,
        quorum: Quorum,
        identity: RunIdentity,
    ) -> None:
        self._config = config
        self._components = components
        self._context = context
        self._board = board
        self._quorum = quorum
        self._identity = identity
        self._me = tag_of(context.me)

        # Consensus on the result
        saved = config.memory.votes.get(state.run)
        self.voter = Voter(self._me, state, saved, self._save_vote, board.post)
        self._models = FinalModels(context, config.weights, accepted=None if saved is None else saved.record)
        self._election = Election(self._me, context, board, quorum, self.voter, self._models)

        # Exchange of models
        self.transfers = Transfers(components, context)
        self._download = ResultDownload(
            components, context, quorum, self._models, self.transfers, identity.result_receiver
        )
        self._prefers_pairs = prefers_pairs(context.prepared.bytes)
        self.needed_links: list[PeerId] = []

        # Progress through the stages
        self.stage = Stage.TRAINING
        self._closing: ClosingRounds | None = None  # set when this peer starts its closing rounds
        self._confirmation: Confirmation | None = None  # set when the result is agreed
        self._join_timer = WaitTimer()  # runs while no member can admit this peer
        self._membership_timer = WaitTimer()  # runs from the first update
        self.problem = ""

    @property
    def is_over(self) -> bool:
        """Whether the agreement has reached a final stage: done or failed."""
        return self.stage in (Stage.DONE, Stage.FAILED)

    @property
    def is_optional(self) -> bool:
        """Whether this peer finishes with its own model if there is no agreed one."""
        return self._config.is_optional(self.voter.state)

    @property
    def _wait_limit_s(self) -> float:
        return self._config.optional_wait_s if self.is_optional else self._config.quorum_wait_s

    @property
    def end(self) -> RunEnd | None:
        """The end of the run, once it is agreed."""
        return None if self._confirmation is None else self._confirmation.end

    @property
    def result(self) -> RoundModel | None:
        """The agreed model, if this peer has it."""
        record = self.voter.state.record
        if record is None or record.hash not in self._models.by_hash:
            return None
        return RoundModel(self._models.by_hash[record.hash].vector, record.round)

    def update(self, now: float) -> list[Effect]:
        """Run the current stage and any that follow from it, publish this peer's status, and answer requests."""
        self._membership_timer.start_if_stopped(now)
        others = self._present_members(now)
        for tag, status in others.items():  # members without a link learn only here that the other has finished
            self.remove_from_topology(self._quorum.members[tag].peer, status.finished_in)
        self.needed_links = []
        effects = self._models.restore_accepted(self._config.load_kept_weights)
        effects += self._run_stages(others, now)
        self._board.post(STATUS_TOPIC, msgspec.msgpack.encode(self._own_status(others)))
        return effects + self.answer_requests()

    def _run_stages(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Run one stage after another, until one has to wait."""
        self._enter_next_stage()  # events since the last update may have completed the current stage
        effects = self._run_stage(others, now)
        while self._enter_next_stage():
            effects += self._run_stage(others, now)
        return effects

    def answer_requests(self) -> list[Effect]:
        """Answer the requests for models. A peer that stays after `is_over` keeps doing so."""
        return self.transfers.poll(self._model_for)

    def remove_from_topology(self, peer: PeerId, finished_in: int) -> None:
        """Take a finished member out of an open-ended run's topology, in which it could disconnect the others.

        Args:
            finished_in: The first round without the member, or 0 if it has not finished.
        """
        if self._context.rules.is_open_ended and finished_in > 0:
            self._components.table.retire(peer, finished_in + VIEW_CHANGE_DELAY_ROUNDS)

    def describe_wait(self, now: float) -> str:
        """Return whom this peer waits for and what to do, or an empty string if the agreement does not hold it up."""
        if self.stage is Stage.FETCHING:
            return "the run has ended. Waiting for a member to send its common model. Check that one is running."
        if self._confirmation is not None:
            if self.stage is not Stage.CONFIRMING:
                return ""
            names = self._quorum.list_names(self._confirmation.awaited) or "the other members"
            return f"this peer has the common model, and is waiting for {names} to confirm it. {_SLOW_ADVICE}"
        if self._quorum.pause_reason:
            return f"{self._quorum.pause_reason}. Check that they are running and connected."
        if self.stage is Stage.TRAINING:
            return ""
        return self._describe_wait_for_result(now)

    def _describe_wait_for_result(self, now: float) -> str:
        """Return what a finished peer waits for until the result is agreed: other members' training, or their votes."""
        present = self._present_members(now)
        if busy := [tag for tag, status in present.items() if status.phase in ("joining", "training")]:
            return f"waiting for {self._quorum.list_names(busy)} to finish training. {_SLOW_ADVICE}"
        finished = self._quorum.list_names([*present, self._me])
        return (
            f"waiting for a majority to receive and accept the common model. {finished} have finished training. "
            "Check their output for a full disk or a slow link."
        )

    # Transitions

    def _enter_next_stage(self) -> bool:
        """Make the transition that applies, and return whether there was one."""
        confirmation = self._confirmation
        reached = {
            Milestone.TRAINED: self._components.lifecycle.state == "finished",
            Milestone.CLOSERS_AGREED: bool(self.voter.state.closers),
            Milestone.RESULT_AGREED: self.voter.state.record is not None,
            Milestone.HAS_WEIGHTS: self.result is not None,
            Milestone.SAVE_ENDED: confirmation is not None and confirmation.has_save_ended,
            Milestone.CONFIRMED: confirmation is not None and confirmation.is_complete,
            Milestone.GAVE_UP: bool(self.problem),
        }
        for milestone, stage in TRANSITIONS[self.stage].items():
            if reached[milestone]:
                self.stage = stage
                return True
        return False

    def _run_stage(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Do the work of the current stage. `others` has the statuses of the other present members."""
        match self.stage:
            case Stage.TRAINING:
                return self._stop_joining_if_due(others, now) + self._vote(others, now)
            case Stage.VOTING:
                return self._finish_training(now) + self._vote(others, now)
            case Stage.CLOSING:
                return self._finish_training(now) + self._run_closing_rounds(others, now) + self._vote(others, now)
            case Stage.FETCHING:
                return self._finish_training(now) + self._fetch_result(others, now)
            case Stage.SAVING:
                assert self.result is not None  # this stage begins when the weights have arrived
                return self._collect_signatures(others).save(self.result.vector, self._config)
            case Stage.CONFIRMING:
                has_just_entered = not self._membership_timer.has_run_for(SEARCH_S, now)
                confirmation = self._collect_signatures(others)
                confirmation.update_wait(others, self._context.rules.max_wait_s, now, has_just_entered=has_just_entered)
        return []

    # The work of the stages

    def _stop_joining_if_due(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Finish without training if this peer is still joining, but no training member is left to admit it."""
        lifecycle = self._components.lifecycle
        phases = {status.phase for status in others.values()}
        is_paused = not (self._quorum.has_majority or self._quorum.has_given_up)
        is_stuck = lifecycle.state == "joining" and "training" not in phases and not is_paused
        self._join_timer.run_while(is_stuck, now)
        timeout_s = 0.0 if "finished" in phases else LINGER_S  # a finished member shows that training is over
        if self._join_timer.has_run_for(timeout_s, now):
            return lifecycle.finish(now)
        return []

    def _finish_training(self, now: float) -> list[Effect]:
        """Stop training, and offer this peer's final model as the result."""
        lifecycle = self._components.lifecycle
        effects = lifecycle.finish(now)
        if (local := lifecycle.final_model) is not None:
            effects += self._models.make_first_offer(local)
        return effects

    def _vote(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Check the quorum, cast the next vote, and download the proposed model. Set `problem` to give up."""
        statuses = self._with_own_status(others)
        limit_s = self._wait_limit_s
        is_loop_training = self._context.rules.is_open_ended and self._components.lifecycle.state == "running"
        needs_quorum = not is_loop_training  # a user's loop keeps training without a majority
        effects = (
            self._quorum.update(self.voter.state, limit_s, now, may_give_up=self.is_optional) if needs_quorum else []
        )
        effects += self._election.vote(statuses, now)
        pending_proposal = self.voter.awaiting_weights  # this peer accepts it only once it has the model
        needed_model = self.voter.state.record if pending_proposal is None else pending_proposal.record
        effects += self._download.advance(needed_model, statuses, now)
        self.needed_links += self._download.needed_links
        if needs_quorum:
            self.problem = self._election.find_problem(statuses, limit_s, self.transfers.is_busy, now)
        if self._quorum.has_given_up and self._components.lifecycle.state == "finished":
            self.problem = self._quorum.describe_absence(self.voter.state, now)
        is_stalled = bool(self.problem) and self._quorum.has_majority
        if is_stalled and pending_proposal is not None and pending_proposal.record is not None:
            self.problem = self._download.explain_refusal(pending_proposal.record, statuses) or self.problem
        return effects

    def _save_vote(self, saved: SavedVote) -> bool:
        """Store a vote, and return whether that succeeded. If the run can resume, store the accepted weights first."""
        record = saved.record
        can_resume = not self._context.rules.is_open_ended
        if can_resume and record is not None and record.hash in self._models.by_hash:
            self._config.keep_weights(record, self._models.by_hash[record.hash].vector)
        return self._config.memory.save_vote(saved)

    def _run_closing_rounds(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Advance the closing rounds if this peer takes part in them, and finally offer their average."""
        is_closer = self._me in split_tags(self.voter.state.closers)
        if not is_closer or self._context.rules.secure:  # closing rounds send models without masks
            return []
        own = self._models.own
        if own is None or not self._models.is_ready:
            return []
        if self._closing is None:
            self._closing = self._create_closing_rounds(own)
        neighbors = self._present_neighbors(self._closing, others)
        self.needed_links += [neighbor.peer for neighbor in neighbors.values()]
        self._closing.discard_delivered(self.transfers, neighbors)
        if self._closing.result is not None:
            return self._models.offer(self._closing.result)
        return self._closing.advance(self.transfers, neighbors, now)

    def _create_closing_rounds(self, own: NamedModel) -> ClosingRounds:
        """Set up the closing rounds. They run in pairs only if all known closers prefer that."""
        state = self.voter.state
        statuses = self._board.statuses
        closers = [statuses[tag] for tag in split_tags(state.closers) if tag in statuses]
        in_pairs = self._prefers_pairs and all(status.closes_in_pairs for status in closers)
        is_robust = self._context.rules.is_robust
        return ClosingRounds(state, self._me, own, self._config.weights, is_robust=is_robust, in_pairs=in_pairs)

    def _present_neighbors(self, closing: ClosingRounds, others: Mapping[Tag, Status]) -> dict[Tag, ClosingNeighbor]:
        """Return this peer's neighbors in the closing rounds that are present and offer a model."""
        neighbors = {}
        for tag in closing.neighbors:
            if tag in others and others[tag].model:
                peer = self._quorum.members[tag].peer
                neighbors[tag] = ClosingNeighbor(peer, others[tag], self._components.links.is_connected(peer))
        return neighbors

    def _fetch_result(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Download the agreed model. Set `problem` if it will not arrive."""
        if self._closing is not None:
            self._closing.discard_delivered(self.transfers, present={})  # no neighbor needs these models any more
        end = self._collect_signatures(others).end
        statuses = self._with_own_status(others)
        effects = self._download.advance(end.record, statuses, now)
        self.needed_links += self._download.needed_links
        if self.result is None:
            self.problem = self._download.find_problem(end.record, end.members, statuses, self._wait_limit_s, now)
        return effects

    def _collect_signatures(self, others: Mapping[Tag, Status]) -> Confirmation:
        """Return the confirmation, updated with the signatures from the members and from peers of other runs."""
        identity = self._identity
        if self._confirmation is None:
            self._confirmation = Confirmation(self._create_end(), self._components, self._board, self._quorum)
        confirmation = self._confirmation
        confirmation.collect(others)
        if identity.result_receiver.end is not None:
            confirmation.end = confirmation.end.combined_with(identity.result_receiver.end)
        if self.stage is Stage.CONFIRMING and self.result is not None:
            # From now on, hand the result over to members that have missed the end, and include their signatures.
            confirmation.end = identity.result_sender.add(confirmation.end, self.result.vector)
        return confirmation

    def _create_end(self) -> RunEnd:
        """Describe the end of the run from the agreed state, as yet without signatures."""
        state = self.voter.state
        assert state.record is not None  # only called once the result is agreed
        return RunEnd(
            lineage=self._identity.tracker.lineage,
            state=state,
            rounds=max(state.record.round, self._components.lifecycle.rounds_done),
            names=self._identity.participants(),
            members=frozenset(split_tags(state.voters)),
            planned_rounds=self._context.rules.rounds,
        )

    def _model_for(self, name: str, receiver: PeerId) -> NamedModel | None:
        """Return the proposed result or the closing round's model that a peer requests, or None if unavailable."""
        for digest in self._models.downloadable:
            if name == result_name(digest):
                return self._models.by_hash.get(digest)
        return None if self._closing is None else self._closing.model_for(name, tag_of(receiver))

    # Statuses

    def _present_members(self, now: float) -> dict[Tag, Status]:
        """Return the statuses of the other members of this run that show no sign of failure."""
        return {
            tag: status
            for tag, status in self._board.current_statuses().items()
            if status.run == self.voter.state.run and self._quorum.is_present(tag, now)
        }

    def _with_own_status(self, others: Mapping[Tag, Status]) -> dict[Tag, Status]:
        """Return the statuses of all present members, in seat order."""
        statuses = {**others, self._me: self._own_status(others)}
        order = sorted(statuses, key=lambda tag: (seat_order(self._quorum.members[tag].seat), tag))
        return {tag: statuses[tag] for tag in order}

    def _phase(self) -> Phase:
        """Return the phase for this peer's status. It is "closed" once the peer offers the closing rounds' average."""
        if self._components.lifecycle.state == "joining":
            return "joining"
        if not self._models.is_ready:
            return "training"
        offers_average = self._closing is not None and self._models.own is self._closing.result
        return "closed" if offers_average else "finished"

    def _own_status(self, others: Mapping[Tag, Status]) -> Status:
        """Build the status that this peer publishes: its phase, its offer, and the models that it holds or refuses."""
        models = self._models
        history = self._context.history
        lifecycle = self._components.lifecycle
        withheld = self._download.find_withheld(others, self.voter.state.record)
        private_sum = history.private_sum
        if private_sum is not None and len(private_sum.senders) > MAX_PRIVATE_SENDERS:
            private_sum = None  # this peer still checks it before it downloads a result
        offered_sum = None if models.own is None else history.find_sum(models.own.round)
        status = Status(
            self.voter.state.run,
            self._phase(),
            models.describe_offer(self.voter.state.run),
            holds=tuple(sorted(models.downloadable & models.by_hash.keys()))[:MAX_LISTED],
            refuses=tuple(sorted(models.refused | withheld))[:MAX_LISTED],
            partial_sums=_first_and_latest(history.partial_sums),
            private_sum=describe_sum(private_sum, self._context.me),
            sum_digest=digest_large_sum(offered_sum, self._context.me),
            closes_in_pairs=self._prefers_pairs,
            closing_round=None if self._closing is None else self._closing.round,
        )
        # With a robust rule, no single member may overrule the others by claiming to have seen more rounds.
        if status.model is not None and not self._context.rules.is_robust:
            status = replace(status, unscored_rounds=history.unscored_rounds)
        if self._confirmation is not None:
            status = self._confirmation.add_to_status(status)
        if self._context.rules.is_open_ended and lifecycle.state == "finished":
            status = replace(
                status,
                finished_in=lifecycle.round,
                rounds_alone=history.rounds_alone,
                is_indispensable=history.is_indispensable,
                idle_rounds=history.idle_rounds,
            )
        return status


def _first_and_latest(rounds: list[int]) -> tuple[int, ...]:
    """Shorten a list of rounds to `MAX_LISTED` entries: the first one, and the latest ones."""
    if len(rounds) <= MAX_LISTED:
        return tuple(rounds)
    latest_count = MAX_LISTED - 1
    return (rounds[0], *rounds[-latest_count:])
