"""Connects a peer's standing, its resumed folder and the handover of results to the lobby and to the handshake."""

import dataclasses
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from p2pfl.events import Told
from p2pfl.extensions.agreement.consensus.notices import State, Tag, decode, majority_size, split_tags, tag_of
from p2pfl.extensions.agreement.consensus.timing import LONG_AGO
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.handover import END, RESULT_REPLY, RESULT_REQUEST, ResultReceiver, ResultSender
from p2pfl.extensions.agreement.runs.other_runs import OtherRuns
from p2pfl.extensions.agreement.runs.records import Lineage, ResumedFolder, RunEnd
from p2pfl.extensions.agreement.runs.restart import latest_state, voters_missing_for_majority
from p2pfl.extensions.agreement.runs.resumption import Resumption, list_members
from p2pfl.extensions.agreement.runs.standing import StandingTracker
from p2pfl.printable import without_period
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.messages import Extension, Hello, ModelReady, RunDescriptor, RunStanding
from p2pfl.protocol.participant import Effect, Emit, LinkId
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.types import PeerId

_POLL_S = 0.5
_INVITED = "joining an unfinished run that waits for members. To start a new run instead, add --run NAME."


@dataclasses.dataclass(frozen=True)
class _MissedResult:
    """The result of a run that has ended after this peer's last checkpoint."""

    model: RoundModel
    completed_rounds: int


class RunIdentity:
    """Everything about a peer's run that reaches beyond the peer's process.

    Attributes:
        resumption: The resumed run with a common model, until the peer enters a run.
        next_update_at: The time from which `update` is due.
    """

    def __init__(self, config: AgreementConfig, components: PeerComponents) -> None:
        self._config = config
        self._components = components
        self._separation = components.separation
        folder = config.resumed or ResumedFolder()
        self._folder = folder
        self._other_runs = OtherRuns(components)
        self._names: dict[Tag, str] = {}
        self._was_delaying = False
        self._missed_result: _MissedResult | None = None
        self.result_sender = ResultSender(config, components)
        self.result_receiver = ResultReceiver(components)
        self.resumption: Resumption | None = None
        self.next_update_at = LONG_AGO  # the first update is due at once
        lineage = folder.run.lineage
        is_finished = folder.end is not None
        had_common_model = folder.run.state is not None or folder.unnamed_voters > 0
        wants_common_model = bool(config.requested) or config.is_optional(folder.run.state)
        if is_finished or (had_common_model and wants_common_model):
            self.resumption = Resumption(config, folder, components, self.result_sender, self.result_receiver)
        elif had_common_model:  # the user has turned it off, which makes this a new run
            lineage = Lineage(predecessor=lineage.id)
        self.tracker = StandingTracker(components, config.memory, lineage)
        self._separation.on_change = self._on_contacts_changed
        self._separation.on_bridge_message = self.on_message
        self._separation.refuses = self._refuses_peer_without_standing
        self._publish(self._describe_waiting_peer())

    @property
    def needs_timer(self) -> bool:
        """Whether `update` must run even without events: while the peer meets another run, resumes, or is invited."""
        is_invited = self.tracker.invitation is not None and self._components.lobby.running is None
        return bool(self._components.links.bridges) or self.resumption is not None or is_invited

    def describe_wait(self) -> str:
        """Return whom this peer waits for in the lobby, or an empty string if no other run is the reason."""
        if self.resumption is None:
            return self._other_runs.describe_wait()
        if self.resumption.stage in ("fetching", "saving") and not self.resumption.wait_message:
            return "the run has ended, and this peer is loading its data and downloading the common model"
        return without_period(self.resumption.wait_message)

    def participants(self) -> dict[Tag, str]:
        """Return the name of every peer that has taken part in the run, including before it was resumed."""
        is_resumed_run = self.tracker.lineage.includes(self._folder.run.lineage.id)
        if is_resumed_run:
            self._names = self._folder.run.names | self._names
        joined_members = [member for member in self._components.table if member.since is not None]
        self._names |= {tag_of(peer): name for peer, name in display_names(joined_members).items()}
        return dict(self._names)

    def _publish(self, standing: RunStanding) -> None:
        """Publish this peer's standing, together with the runs that it knows to have ended."""
        self._separation.publish(replace(standing, ended=self.tracker.update_ended_runs()))

    def _on_contacts_changed(self) -> None:
        """Publish the standing again with what the contacts report, and make an update due at once."""
        assert self._separation.own is not None  # published by `__init__`
        self._publish(self._separation.own)
        self._make_update_due()

    def _make_update_due(self) -> None:
        self.next_update_at = LONG_AGO

    def on_message(self, link: LinkId, message: Extension) -> None:
        """Handle a request for a finished run's result, the reply to one, or the announcement that a run has ended."""
        self._make_update_due()
        if message.kind == RESULT_REQUEST and not self.is_loading_result:  # an ignored request is repeated
            self.result_sender.on_request(link, message.body)
        elif message.kind == RESULT_REPLY:
            self.result_receiver.on_reply(link, message.body)
        elif message.kind == END:
            end = decode(message.body, RunEnd)
            if end is not None:
                self._on_end(link, end)

    def _on_end(self, link: LinkId, end: RunEnd) -> None:
        """Handle the announced end of this peer's own run, or of a run whose result this peer hands over."""
        is_own = end.lineage.includes(self.tracker.lineage.id) and self._is_credible(link, end)
        if is_own or end.lineage.id in self.result_sender.ends:
            self.result_sender.on_end(link, end)  # collects the signatures
        if is_own:
            self.result_receiver.on_end(link, end)

    def _is_credible(self, link: LinkId, end: RunEnd) -> bool:
        """Return whether a peer that has taken part in this peer's run has sent or signed its end."""
        known = self.participants().keys()
        if tag_of(self._separation.contacts[link].member.peer) in known:
            return True
        return any(signer in known for signer in end.valid_signatures(end.signatures))

    def _refuses_peer_without_standing(self, hello: Hello) -> bool:
        """Return whether a peer that never trains would take this one back into a run that has ended."""
        other_run = "" if hello.running is None else hello.running.id
        if other_run != self.tracker.lineage.id and self.tracker.has_ended(other_run):
            return True
        if not self._is_serving:
            return False
        # This peer only offers the result of its finished run, so it accepts nobody who would train in that run.
        is_acceptable = hello.me.state == "observer" or self._asks_for_successor(hello)
        return not is_acceptable

    def _asks_for_successor(self, hello: Hello) -> bool:
        """Return whether a peer resumes with another number of rounds than this one, and so asks for a new run."""
        own_rounds = self._components.config.member.requested_settings.get("rounds")
        settings = hello.asked if hello.running is None else hello.running.settings
        is_resumed = hello.keeps_identity or hello.round > 0
        return is_resumed and "rounds" in settings and settings["rounds"] != own_rounds

    # In the lobby

    @property
    def _lacks_result(self) -> bool:
        """Whether this peer resumes a run whose result it lacks, and so may take part in no other run."""
        return self.resumption is not None and not self.resumption.has_obtained_result

    @property
    def _is_serving(self) -> bool:
        """Whether this peer has resumed a finished run, and offers its result to the other members."""
        return self.resumption is not None and self.resumption.stage == "serving"

    @property
    def is_loading_result(self) -> bool:
        """Whether the resumed folder has a result that this peer has not read yet."""
        return self.resumption is not None and self._folder.end is not None and not self.resumption.has_read_disk

    @property
    def _own_resumed_state(self) -> State | None:
        """The latest state of the resumed run that this peer knows. None once it has obtained the result."""
        state = self._folder.run.state
        if state is None or self.resumption is None or self.resumption.has_obtained_result:
            return None
        if self.resumption.end is not None:
            return self.resumption.end.state
        last_vote = self._config.memory.votes.get(state.run)
        if last_vote is not None and last_vote.state.slot > state.slot:  # the vote is newer than the checkpoint
            return last_vote.state
        return state

    def resumed_state(self) -> State | None:
        """Return the latest state of the run to resume that this peer or another waiting member knows."""
        assert self._separation.own is not None  # published by `__init__`
        reported = latest_state(self._separation.own.id, self._components.lobby.ready_messages.values())
        states = [state for state in (self._own_resumed_state, reported) if state is not None]
        return max(states, key=lambda state: state.slot, default=None)

    def describe_model(self, ready: ModelReady) -> ModelReady:
        """Return this peer's lobby announcement with what it knows about the run that it resumes."""
        lineage = self.tracker.lineage
        state = self._own_resumed_state
        required_member_count = self._required_member_count()
        # The other peers must distinguish the settings chosen by the user from those that come from the checkpoint.
        has_checkpoint = self._config.resumed is not None
        settings_chosen_by_user = self._components.lobby.stated_names if has_checkpoint else None
        return replace(
            ready,
            awaits=required_member_count,
            run=lineage.id,
            predecessor=lineage.predecessor,
            has_ended=lineage.id in self._config.memory.ends,
            is_serving=self._is_serving,
            stated=settings_chosen_by_user,
            agreement=b"" if state is None else msgspec.msgpack.encode(state),
        )

    def with_missed_result(self, prepared: Prepared) -> Prepared:
        """Return `prepared` with the previous run's result if the peer had missed its last rounds, else unchanged."""
        if self._missed_result is None:
            return prepared
        result = self._missed_result.model
        rounds = self._missed_result.completed_rounds
        # The seats and the selection of the best round belong to the outdated checkpoint.
        return dataclasses.replace(
            prepared, vector=result.vector, round=rounds, model_round=result.round, seats=(), selection=None
        )

    def _replace_outdated_checkpoint(self, resumption: Resumption) -> list[Effect]:
        """Replace a checkpoint's model with the run's result if the checkpoint is older, and announce the change."""
        lobby = self._components.lobby
        result = resumption.result
        end = resumption.end
        if result is None or end is None or not resumption.has_obtained_result:
            return []
        if lobby.prepared is None or lobby.prepared.round >= end.rounds:
            return []
        self._missed_result = _MissedResult(result, end.rounds)
        lobby.prepared = self.with_missed_result(lobby.prepared)
        return self._components.messenger.broadcast(lobby.ready_message(lobby.prepared))

    def _required_member_count(self) -> int:
        """Return how many members a peer that does not know the voters needs to restart this run, or 0 for any number.

        Such a peer votes again from scratch, and could replace a result that is already agreed. Every majority
        includes a voter that has accepted that result, so it is enough that such a voter waits for all others.
        """
        if self.resumption is None or self.resumption.has_obtained_result:
            return 0
        state = self._own_resumed_state
        if state is None:
            run = self._folder.vote_key
            voter_count = self._folder.unnamed_voters
        else:
            run = state.run
            voter_count = len(split_tags(state.voters))
        if voter_count == 0:
            return 0
        saved = self._config.memory.votes.get(run)
        has_accepted = saved is not None and saved.record is not None
        return voter_count if has_accepted else majority_size(voter_count)

    def _describe_missing_members(self) -> str:
        """Return what the resumed run needs and lacks, or an empty string if enough members are present."""
        ready: Mapping[PeerId, ModelReady] = self._components.lobby.ready_messages
        state = self.resumed_state()
        if state is None:  # the voters are unknown, so members can only be counted
            quorums_of_others = [message.awaits for message in ready.values()]
            needed = max([self._required_member_count(), *quorums_of_others])
            return f"{needed} of the run's members" if self._components.table.active_count < needed else ""
        absent = voters_missing_for_majority(state, [self._components.table.me.peer, *ready])
        if not absent or self._config.is_optional(state):
            return ""
        voter_count = len(split_tags(state.voters))
        names = list_members(absent, self._folder.run.names)
        return f"{majority_size(voter_count)} of the run's {voter_count} voters (absent: {names})"

    @property
    def delays_start(self) -> bool:
        """Whether this peer must not start a run yet, because of the run that it resumes or is invited to."""
        lobby = self._components.lobby
        has_resuming_member = any(ready.round > 0 for ready in lobby.ready_messages.values())
        if self.tracker.invitation is not None and not has_resuming_member:
            return True  # the inviting peer is not linked yet
        if self._is_serving and not any(map(self._components.starter.asks_to_continue, lobby.ready_messages)):
            return True  # this peer only offers the result of its finished run, and nobody asks for more rounds
        if self.is_loading_result:
            return True
        state = self.resumed_state()
        has_ended = state is not None and state.record is not None
        return has_ended or bool(self._describe_missing_members())

    def _describe_waiting_peer(self) -> RunStanding:
        """Return this peer's standing in the lobby. Once it has a run's result, that run becomes its predecessor."""
        resumption = self.resumption
        settings = self._components.config.member.requested_settings
        if resumption is not None and resumption.end is not None and resumption.has_obtained_result:
            self.tracker.lineage = Lineage(predecessor=resumption.end.lineage.id)
            if resumption.stage == "serving":
                return self._describe_serving_peer(resumption.end)
        lineage = self.tracker.lineage
        if not (lineage.id or lineage.predecessor):
            return RunStanding("waiting", settings=settings)
        standing = RunStanding(
            "resuming", lineage.id, lineage.predecessor, settings=settings, is_bound=self._lacks_result
        )
        return self._with_invitations(standing)

    def _describe_serving_peer(self, end: RunEnd) -> RunStanding:
        """Return the standing of a peer that only offers the result of its finished run to the other members."""
        declines_more_rounds = self._folder.is_round_limit_reached(end)
        # A bound peer takes part in no other run, not even in one that continues this one.
        return RunStanding("serving", predecessor=end.lineage.id, is_bound=declines_more_rounds)

    def _with_invitations(self, standing: RunStanding) -> RunStanding:
        """Add to a resuming peer's standing who may join its run without a checkpoint."""
        state = self._own_resumed_state
        if state is None:  # there are no voters to wait for
            has_witnessed_end = standing.id in self._config.memory.ends
            has_missed_end = self.tracker.has_ended(standing.id) and not has_witnessed_end
            return replace(standing, invites_all=self._has_rounds_left() and not has_missed_end)
        if state.record is not None:  # the result is agreed, so nobody may join
            return standing
        # Voters may always return. Other peers may join once a majority of the voters is present.
        is_initialized = self._separation.own is not None  # false during `__init__`, when nobody can be counted yet
        has_majority = is_initialized and self._describe_missing_members() == ""
        return replace(standing, invited=state.voters, invites_all=has_majority)

    def _has_rounds_left(self) -> bool:
        prepared = self._components.lobby.prepared
        if prepared is None:
            return False
        is_unlimited = prepared.rules.rounds <= 0
        return is_unlimited or prepared.round < prepared.rules.rounds

    def _update_resumption(self, resumption: Resumption, now: float) -> list[Effect]:
        """Advance the resumption, given the run's latest state and the members that are still missing."""
        prepared = self._components.lobby.prepared
        missing = self._describe_missing_members()
        has_too_few_peers = prepared is not None and self._components.table.active_count < prepared.rules.min_peers
        if has_too_few_peers and missing == "" and not self._config.is_optional(self.resumed_state()):
            # Only --min-peers is unmet. The user reads "resuming needs {missing}, and at least --min-peers".
            missing = "a majority of the run's voters"
        return resumption.update(self.resumed_state(), missing, now)

    def _update_in_lobby(self, now: float) -> list[Effect]:
        """Advance the resumption, consider invitations, and notify the lobby once nothing delays the start."""
        components = self._components
        effects: list[Effect] = []
        if self.resumption is not None:
            effects = self._update_resumption(self.resumption, now)
        was_invited = self.tracker.invitation is not None
        self._publish(self.tracker.consider_invitations(self._describe_waiting_peer(), now))
        if self.resumption is not None:
            effects += self._replace_outdated_checkpoint(self.resumption)
        if self.tracker.invitation is not None and not was_invited:
            effects.append(Emit(Told(peer=components.table.me.peer, text=_INVITED)))
        return effects + self._notify_lobby_if_delay_ended(now)

    def _notify_lobby_if_delay_ended(self, now: float) -> list[Effect]:
        """Let the lobby try to start the run if `delays_start` has turned false since the last call."""
        is_delaying = self.delays_start
        has_delay_ended = self._was_delaying and not is_delaying
        self._was_delaying = is_delaying
        return self._components.starter.update_lobby(now) if has_delay_ended else []

    # In every state

    def enter(self, running: RunDescriptor) -> None:
        """Take the identity of the run that the lobby has started or adopted."""
        self.tracker.adopt(running)
        if self.resumption is not None and self.resumption.has_obtained_result:
            # The old receiver knows the end of the previous run, which must not be taken for the end of this one.
            self.result_receiver = ResultReceiver(self._components)
        self.resumption = None

    def publish_membership(self, state: State | None, has_majority: bool, now: float) -> None:
        """Publish this peer's standing in its run, if it is in one. `state` is None without a common model."""
        lobby = self._components.lobby
        if lobby.running is None:
            return
        self.enter(lobby.running)
        if lobby.prepared is not None and lobby.prepared.rules.totals:
            self.tracker.lineage = Lineage()  # a single secure sum of statistics gets no run ID
        self._publish(self.tracker.describe_member(state, has_majority, now))

    def update(self, state: State | None, has_majority: bool, now: float) -> list[Effect]:
        """Bring this peer's standing up to date, and react to the standings of others."""
        self.next_update_at = now + _POLL_S
        effects = self._update_in_lobby(now) if self._components.lobby.running is None else []
        if self._components.lifecycle.state == "left":
            return effects
        self.publish_membership(state, has_majority, now)
        assert self._separation.own is not None
        return effects + self._other_runs.update(self._separation.own, now)
