"""Negotiates a recipe with the waiting peers, requests a model for it, and decides when to start the run."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf

from p2pfl.errors import UsageError
from p2pfl.events import Warned
from p2pfl.printable import format_names
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.messages import MemberRecord, ModelReady, RunDescriptor, Settings
from p2pfl.protocol.participant import Prepare, PrepareDeferred
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.recipe_agreement import code_mismatch_message, find_conflict, has_noise, merge_settings
from p2pfl.protocol.rounds.placement import UnreachableByPeer
from p2pfl.protocol.schema_types import ScalesMasked
from p2pfl.protocol.starting.lobby_actions import KeepWaiting, LobbyAction, LobbyConflict, StartDecision
from p2pfl.protocol.starting.ready_peers import ReadyPeers
from p2pfl.protocol.starting.schema_agreement import UNSPECIFIED_SCHEMA, SchemaNegotiation, have_same_schema
from p2pfl.types import AUTO, PeerId
from p2pfl.vectors.layout_difference import describe_tensor_difference

# Time for which the set of peers must be stable before a run starts. Another peer may be about to start a run with the
# same peers.
QUIET_PERIOD_S = 0.3
_MAX_QUIET_WAIT_S = 3.0  # maximum wait for the set of peers to become stable
_CODE_MISMATCH_GRACE_S = 5.0  # grace period in which other peers may still build a model for a new peer's settings
SETTINGS_WAIT_S = 30.0  # time for finding a peer that requests a setting without which the model cannot be built
CONNECTIVITY_TIMEOUT_S = 12.0  # timeout of the connectivity check: two unanswered connection attempts plus a margin


@dataclass(frozen=True)
class LobbyConfig:
    """The user's requirements for the training settings, and the time limit for waiting until the run starts."""

    required_settings: Settings  # settings requested at this launch; the peer stops if the network uses other values
    custom_code_flags: str = ""  # flags that refer to the user's custom code
    # Returns the flags for custom code that is missing locally.
    missing_code_flags: Callable[[Settings], str] = lambda settings: ""
    wait_until: float | None = None  # deadline for the run to start, or None to wait forever
    wait_s: float = 0.0  # the same limit as a duration, for the error message


class Lobby:
    """The state of a peer that is waiting for a run to start and is negotiating the training settings."""

    def __init__(
        self, me: PeerId, network: str, config: LobbyConfig, extensions: Sequence[ProtocolExtension] = ()
    ) -> None:
        self._me, self._extensions = me, extensions
        self._config = config
        self._missing_code_warnings: dict[PeerId, str] = {}  # about peers that request code which is missing locally
        self._pending_warnings: list[str] = []
        self._code_unshared_since: float | None = None  # since when other peers have lacked this peer's custom code
        self._unshared_code_warning = ""  # warning about those peers
        self._network = network
        self.ready_messages: dict[PeerId, ModelReady] = {}
        self.data_fingerprints: dict[PeerId, str] = {}  # reported fingerprint of each peer's training data
        self._peers_with_same_data: set[PeerId] = set()
        self.target_settings: Settings | None = None  # settings of the model that is built or being built
        self.prepared: Prepared | None = None
        self._deferred: PrepareDeferred | None = None  # why no model could be built for `target_settings`
        self._model_mismatch = ""
        self._has_sent_ready = False  # whether a model was built while another peer was present
        self.schema_negotiation = SchemaNegotiation(network)
        self._summed_columns: tuple[str, ...] = ()  # this and the next two attributes are passed to `Prepare`
        self._shares_frozen_parameters = False
        self._common_schema = b""  # schema of the model that is built or being built; empty for the local schema
        self._is_schema_final = False
        self._present: list[PeerId] = []
        self._last_change_time = 0.0  # time at which a peer last joined or left
        self._startable_since: float | None = None  # time since which enough peers have been ready
        self.next_check_time: float | None = None  # time at which the decision to start is next evaluated
        self.running: RunDescriptor | None = None

    @property
    def stated_names(self) -> tuple[str, ...]:
        """The names of the settings for which this peer's user has stated a value."""
        return tuple(name for name, value in self._config.required_settings.items() if value != AUTO)

    # Waiting peers

    def record_ready(self, peer: PeerId, ready: ModelReady) -> None:
        """Store the message with which another peer announces that it has built its model."""
        self.ready_messages[peer] = ready

    def forget(self, peer: PeerId) -> None:
        """Discard the `ModelReady` message of a peer that is no longer reachable."""
        self.ready_messages.pop(peer, None)

    def detect_duplicate_data(self, peer: PeerId, fingerprint: str) -> bool:
        """Record a peer's dataset fingerprint, and return whether it is newly found to equal the local fingerprint.

        The result is True at most once per peer. An empty fingerprint means that the data is unknown.
        """
        self.data_fingerprints[peer] = fingerprint
        if (
            self.prepared is None
            or not fingerprint
            or fingerprint != self.prepared.data
            or peer in self._peers_with_same_data
        ):
            return False
        self._peers_with_same_data.add(peer)
        return True

    # Decisions

    def negotiate(
        self,
        present: Sequence[tuple[MemberRecord, Settings]],
        reachable: Callable[[PeerId], bool],
        now: float,
        *,
        run_has_started: bool = False,
        unreachable: UnreachableByPeer | None = None,
        is_connectivity_known: Callable[[frozenset[PeerId]], bool] = lambda peers: True,
        is_delayed: bool = False,
    ) -> LobbyAction:
        """Negotiate the settings with the waiting peers, and return the next action toward starting the run.

        The stages are the settings, the tensor names, the frozen parameters, custom code, the schema, the members and
        the start time. Each stage either returns an action or passes. This peer starts the run if all pass and it has
        the lowest seat.

        Args:
            present: The waiting members, including this peer, in seat order, each with its requested settings.
            reachable: A function that returns whether there is a connection to a peer.
            run_has_started: Whether a peer is already in a run, in which case the announcement should arrive soon.
            unreachable: The unreachable peers of this peer and of each connected peer.
            is_connectivity_known: A function that returns whether each of the given peers knows which of the others it
                can connect to.
            is_delayed: Whether an extension delays the start.
        """
        startable_since = self._startable_since
        self._startable_since = None
        self.next_check_time = None
        accepted = self._exclude_peers_with_unknown_code(present)
        order = [member.peer for member, _ in accepted]
        if order != self._present:
            self._present = order
            self._last_change_time = now
        requests = [(member.name, peer_settings) for member, peer_settings in accepted]
        settings = merge_settings(requests)
        if conflict := find_conflict(self._config.required_settings, settings, requests):
            return LobbyConflict(str(conflict), conflict)
        if request := self._request_model(settings, now, run_has_started):
            return request
        prepared = self.prepared
        if prepared is None or prepared.settings != settings:
            return KeepWaiting()
        self._has_sent_ready |= len(order) > 1
        ready = self._collect_ready_messages(prepared, reachable)
        peers = ReadyPeers(self._me, settings, prepared, [member for member, _ in accepted], ready)
        if action := self._agree_on_frozen_parameters(peers) or self._agree_on_code(peers, now):
            return action
        refused = self._agree_on_schema(peers, now, is_delayed)
        if not isinstance(refused, set):
            return refused
        chosen = peers.largest_compatible_group(refused)
        if chosen[0] != self._me or len(chosen) < prepared.rules.min_peers or is_delayed:
            return KeepWaiting()
        linked = [member.peer for member, _ in present if member.peer == self._me or reachable(member.peer)]
        if self._other_group_should_start(linked, prepared):
            return KeepWaiting()
        if not prepared.suits_peers(len(chosen)):
            self.prepared = None
            return replace(self._build_request(settings), peers=len(chosen))
        self._startable_since = now if startable_since is None else startable_since
        is_checked = partial(is_connectivity_known, frozenset(chosen))
        start_at = self._earliest_start(self._startable_since, now, run_has_started, is_checked)
        if now < start_at:
            self.next_check_time = start_at
            return KeepWaiting()
        return self._start(peers, chosen, unreachable or {})

    def _collect_ready_messages(
        self, prepared: Prepared, reachable: Callable[[PeerId], bool]
    ) -> dict[PeerId, ModelReady]:
        """Return the `ModelReady` messages of this peer and of the waiting peers that are reachable."""
        ready = {}
        for peer in self._present:
            if peer in self.ready_messages and reachable(peer):
                ready[peer] = self.ready_messages[peer]
        ready[self._me] = self.ready_message(prepared)
        return ready

    def _request_model(self, settings: Settings, now: float, run_has_started: bool) -> Prepare | None:
        """Request a model if the settings have changed, or if the wait for a missing setting is over."""
        if settings != self.target_settings:
            self._discard_data_statistics(settings)
            if settings.get("model") != (self.target_settings or {}).get("model"):
                self._common_schema = b""  # only some models can use the encoding of `auto`
            self.target_settings, self.prepared = settings, None
            self._summed_columns, self._shares_frozen_parameters = (), False
            return self._build_request(settings)
        if self._deferred is not None:
            is_decided = len(self._present) >= self._deferred.min_peers and not run_has_started
            final_at = self._last_change_time + (QUIET_PERIOD_S if is_decided else SETTINGS_WAIT_S)
            if now >= final_at:
                return self._build_request(settings, is_final=True)  # no peer has requested the missing setting
            self.next_check_time = final_at
        return None

    def _agree_on_frozen_parameters(self, peers: ReadyPeers) -> Prepare | None:
        """Request a new model if the decision whether frozen parameters are sent has changed."""
        frozen, messages = peers.prepared.frozen, [ready for _, ready in peers.with_same_recipe()]
        is_shared = self._shares_frozen_parameters
        if not frozen.complete or frozen.must_be_sent(messages) == is_shared:
            return None
        self._shares_frozen_parameters, self.prepared = not is_shared, None
        return self._build_request(peers.settings)

    def _agree_on_code(self, peers: ReadyPeers, now: float) -> KeepWaiting | LobbyConflict | None:
        """Compare this peer's custom code with that of the lowest seat, which takes precedence like its settings."""
        if not peers.are_lower_seats_ready():
            return KeepWaiting()
        name, code = next(((m.name, ready.code) for m, ready in peers.with_same_recipe() if ready.code), ("", None))
        if code and (text := code_mismatch_message(name, peers.settings, peers.prepared.code, code)):
            if now >= self._last_change_time + _CODE_MISMATCH_GRACE_S:
                return LobbyConflict(text)
            self.next_check_time = self._last_change_time + _CODE_MISMATCH_GRACE_S  # a lower seat may still appear
            return KeepWaiting()
        others = {peer for peer, ready in peers.ready.items() if ready.fingerprint != peers.prepared.lobby_fingerprint}
        self._warn_if_code_unshared([member.name for member in peers.members if member.peer in others], now)
        return None

    def _agree_on_schema(self, peers: ReadyPeers, now: float, is_delayed: bool) -> LobbyAction | set[PeerId]:
        """Return the next action toward a common data schema or, once it is agreed, the peers whose data do not fit."""
        prepared, members = peers.prepared, peers.with_same_recipe()
        if prepared.local_schema is None:
            return set()
        order = [member.peer for member, _ in members]
        has_enough_peers = len(members) >= prepared.rules.min_peers and not is_delayed
        step = self.schema_negotiation.negotiate(
            prepared.local_schema,
            order.index(self._me),
            members,
            has_enough_peers=has_enough_peers,
            is_stable=now >= self._last_change_time + QUIET_PERIOD_S,
        )
        if step.should_wait:
            self.next_check_time = self._last_change_time + QUIET_PERIOD_S
        if step.refusal:
            return LobbyConflict(step.refusal)
        if step.sum_request is not None:
            return step.sum_request
        needs_final_model = prepared.local_schema.is_provisional and has_enough_peers
        if step.common_schema and (step.common_schema != prepared.local_schema.common or needs_final_model):
            self._common_schema, self.prepared = step.common_schema, None
            self._is_schema_final = has_enough_peers
            self._summed_columns = self.schema_negotiation.summed_columns
            return self._build_request(peers.settings)
        if (updated_ready := self.ready_message(prepared)) != peers.ready[self._me]:
            return updated_ready
        if not step.common_schema:
            return KeepWaiting()  # the conflict is undecided, or other peers have yet to send more information
        return {order[index] for index in step.refused_indices}

    def _earliest_start(
        self, startable_since: float, now: float, run_has_started: bool, is_checked: Callable[[], bool]
    ) -> float:
        """Return the time before which the run must not start.

        Args:
            is_checked: Starts the connectivity check and returns whether it is complete.
        """
        stable_at = inf if run_has_started else self._last_change_time + QUIET_PERIOD_S
        start_at = min(stable_at, startable_since + _MAX_QUIET_WAIT_S)
        query_at = min(start_at, self._last_change_time + QUIET_PERIOD_S / 3)  # one query if many peers join together
        if now < query_at:
            return query_at
        wait_until = self._config.wait_until or inf
        timeout_at = min(startable_since + CONNECTIVITY_TIMEOUT_S, wait_until - QUIET_PERIOD_S)
        return start_at if is_checked() else max(start_at, timeout_at)

    def _start(
        self, peers: ReadyPeers, chosen: Sequence[PeerId], unreachable: UnreachableByPeer
    ) -> StartDecision | LobbyConflict:
        running = peers.describe_run(chosen, unreachable, self.schema_negotiation.is_merged)
        try:
            for extension in self._extensions:
                running = extension.describe_run(running, {peer: peers.ready[peer] for peer in chosen})
        except UsageError as error:
            return LobbyConflict(str(error))
        self.running = running
        return StartDecision(running, frozenset(chosen))

    def _discard_data_statistics(self, settings: Settings) -> None:
        """Discard the schemas, scales and sums measured on the data if the new settings enable differential privacy."""
        if self.target_settings is None or has_noise(self.target_settings) or not has_noise(settings):
            return
        self.schema_negotiation, self._common_schema = SchemaNegotiation(self._network), b""
        if self._has_sent_ready:
            self._pending_warnings.append(
                "another peer enabled differential privacy after this peer had sent its data schema, so the schema "
                "was not protected by noise. Next time, start this peer "
                "with --epsilon or --noise too."
            )
        self._has_sent_ready = False

    def _exclude_peers_with_unknown_code(
        self, present: Sequence[tuple[MemberRecord, Settings]]
    ) -> list[tuple[MemberRecord, Settings]]:
        """Return the waiting members without those whose settings require custom code that this user has not enabled.

        This peer cannot train with such members. Their settings are ignored too, because otherwise a single new peer
        could make all waiting peers fail.
        """
        compatible = []
        previous_warnings, self._missing_code_warnings = self._missing_code_warnings, {}
        for member, peer_settings in present:
            missing_flags = (
                ""
                if member.peer == self._me or peer_settings == self._config.required_settings
                else self._config.missing_code_flags(peer_settings)
            )
            if not missing_flags:
                compatible.append((member, peer_settings))
                continue
            self._missing_code_warnings[member.peer] = warning = (
                f"{member.name} requests {missing_flags}, which is third-party code, so this peer waits for peers "
                f"that do not use it. If you have the code and trust it, start this peer with {missing_flags} to "
                f"train with {member.name}."
            )
            if previous_warnings.get(member.peer) != warning:
                self._pending_warnings.append(warning)
        return compatible

    def _warn_if_code_unshared(self, peer_names: Sequence[str], now: float) -> None:
        """Warn the user if other peers appear to lack this peer's custom code because they keep another recipe."""
        if not self._config.custom_code_flags or not peer_names:
            self._code_unshared_since, self._unshared_code_warning = None, ""
            return
        self._code_unshared_since = now if self._code_unshared_since is None else self._code_unshared_since
        if now < self._code_unshared_since + _CODE_MISMATCH_GRACE_S:
            self.next_check_time = self._code_unshared_since + _CODE_MISMATCH_GRACE_S
        elif not self._unshared_code_warning:
            listed_names = format_names(peer_names, 3)
            self._unshared_code_warning = (
                f"you requested {self._config.custom_code_flags}, but this peer cannot send custom code to "
                f"{listed_names}. To train together, copy the code to each machine and start p2pfl there with the "
                "same options."
            )
            self._pending_warnings.append(self._unshared_code_warning)

    def _other_group_should_start(self, present: Sequence[PeerId], prepared: Prepared) -> bool:
        """Return whether another group of waiting peers, which uses a different recipe, should start the run instead.

        Recipes can differ if custom code is not available on every machine, and each group could then start its own
        run. The largest group starts. Ties go to the group with the lowest seat.
        """
        indices_by_recipe: dict[str, list[int]] = {prepared.lobby_fingerprint: [present.index(self._me)]}
        for index, peer in enumerate(present):
            if peer in self.ready_messages:
                indices_by_recipe.setdefault(self.ready_messages[peer].fingerprint, []).append(index)
        winning_recipe = max(
            indices_by_recipe, key=lambda recipe: (len(indices_by_recipe[recipe]), -min(indices_by_recipe[recipe]))
        )
        return (
            winning_recipe != prepared.lobby_fingerprint
            and len(indices_by_recipe[winning_recipe]) >= prepared.rules.min_peers
        )

    def _build_request(self, settings: Settings, *, is_final: bool = False) -> Prepare:
        self._deferred = None
        request = Prepare(settings, self._common_schema, self._summed_columns, self._shares_frozen_parameters, is_final)
        return replace(request, is_schema_final=self._is_schema_final and bool(self._common_schema))

    def defer_model(self, deferred: PrepareDeferred) -> None:
        """Wait without a model until the settings change, enough peers are present, or the time is up."""
        if deferred.settings == self.target_settings and self.running is None:
            self._deferred = deferred
            if len(self._present) < deferred.min_peers:
                summary = str(deferred.error).partition("\n")[0]  # the details follow if no such peer arrives
                self._pending_warnings.append(f"{summary} Waiting {SETTINGS_WAIT_S:g} s for a peer that sets this.")

    def pop_warnings(self) -> list[Warned]:
        """Return and clear the pending warnings about the waiting peers."""
        warnings = [Warned(peer=self._me, text=text) for text in self._pending_warnings]
        for warning in self.schema_negotiation.warnings:
            warnings.append(Warned(peer=self._me, text=warning.text, reason=warning.reason, member=warning.member))
        self._pending_warnings, self.schema_negotiation.warnings = [], []
        return warnings

    def model_mismatch_warning(self, present_count: int) -> str:
        """Return a one-time warning if differing models keep the run from starting, or else an empty string."""
        prepared = self.prepared
        if prepared is None or self._model_mismatch or len(self.ready_messages) + 1 < present_count:
            return ""
        local_ready = self.ready_message(prepared)
        if any(
            ready.fingerprint != local_ready.fingerprint or not have_same_schema(ready, local_ready)
            for ready in self.ready_messages.values()
        ):
            return ""  # some peers have not yet rebuilt their model for the agreed settings and schema
        matching_count = 1 + sum(ready.layout == prepared.layout for ready in self.ready_messages.values())
        mismatched = next((ready for ready in self.ready_messages.values() if ready.layout != prepared.layout), None)
        if mismatched is None or present_count < prepared.rules.min_peers or matching_count >= prepared.rules.min_peers:
            return ""
        self._model_mismatch = (
            "the waiting peers have different models "
            f"({describe_tensor_difference(prepared.tensors, mismatched.tensors, 'another peer')}). The run needs "
            f"{prepared.rules.min_peers} peers with the same model to start."
        )
        return self._model_mismatch

    def accept_model(self, prepared: Prepared) -> bool:
        """Store a newly built model if it still matches the agreed settings, and return whether it was stored."""
        has_other_schema = (
            self._common_schema
            and prepared.local_schema is not None
            and prepared.local_schema.common != self._common_schema
        )
        frozen = prepared.frozen
        if (
            prepared.settings != self.target_settings
            or has_other_schema
            or (frozen.complete and bool(frozen.digest) == self._shares_frozen_parameters)
        ):
            return False  # the requirements changed while the model was being built
        self.prepared = prepared
        return True

    def ready_message(self, prepared: Prepared) -> ModelReady:
        """Return the `ModelReady` message, which notifies other peers that this peer has built its model."""
        ready = self._describe_model(prepared)
        for extension in self._extensions:
            ready = extension.describe_model(ready, prepared)
        return ready

    def _describe_model(self, prepared: Prepared) -> ModelReady:
        local_schema = prepared.local_schema
        ready = partial(
            ModelReady,
            frozen=prepared.frozen.digest if prepared.round else "",
            buffers=prepared.frozen.buffers if prepared.round else "",
        )
        model_fields = prepared.lobby_fingerprint, prepared.layout, prepared.tensors, prepared.data, prepared.round
        layouts = prepared.frozen.trained, prepared.frozen.complete, dict(prepared.code)
        if local_schema is None:
            return ready(*model_fields, UNSPECIFIED_SCHEMA, b"", b"", b"", *layouts)
        schema, common_digest, masked_scales = self.schema_negotiation.ready_fields(local_schema)
        return ready(*model_fields, schema, common_digest, masked_scales.sum, masked_scales.share, *layouts)

    def on_scales_added(self, masked_scales: ScalesMasked) -> ModelReady | None:
        """Store this peer's masked column statistics, and return the `ModelReady` message that carries them.

        The result is None if the statistics are no longer needed.
        """
        return (
            self.ready_message(self.prepared)
            if self.schema_negotiation.store_contribution(masked_scales) and self.prepared is not None
            else None
        )

    def discard_model(self) -> None:
        """Discard the built model and keep waiting, because no run can start with the currently agreed settings."""
        self.prepared = None

    def release_model_vector(self) -> None:
        """Release the initial model vector to free memory once the run has started."""
        if self.prepared is not None and self.running is not None:
            # the peer now has the run's frozen parameters
            frozen = replace(self.prepared.frozen, digest=self.running.frozen)
            self.prepared = replace(self.prepared, vector=None, secure_average=None, frozen=frozen)

    def adopt_run(self, running: RunDescriptor, sender: str = "a member") -> LobbyConflict | Prepare | None:
        """Adopt the recipe of a run that has started, and return a request to build its model if one is needed.

        Args:
            sender: The name of the peer that has announced the run.

        Returns:
            The conflict between the run and the user's settings, a `Prepare` effect if a model must be built, or None
            if the existing model is suitable.
        """
        setting_conflict = find_conflict(self._config.required_settings, running.settings, [])
        if setting_conflict is not None:
            subject = f"{sender} in network {self._network!r}"
            conflict = replace(setting_conflict, requested_by=subject, verb="runs with")
            return LobbyConflict(str(conflict), conflict)
        self.running = running
        if self.prepared is not None and self._model_matches_run(self.prepared, running):
            return None
        self._discard_data_statistics(running.settings)
        self.target_settings = running.settings
        self._common_schema = running.meaning
        self.prepared = None
        self._summed_columns = ()
        self._shares_frozen_parameters = not running.frozen
        return self._build_request(running.settings, is_final=True)

    def code_mismatch_error(self) -> str:
        """Return an error message if this peer's custom code differs from the run's code, or else an empty string."""
        prepared, running = self.prepared, self.running
        if prepared is None or running is None:
            return ""
        return code_mismatch_message(f"network {self._network!r}", running.settings, prepared.code, running.code)

    @staticmethod
    def _model_matches_run(prepared: Prepared, running: RunDescriptor) -> bool:
        """Return whether a built model matches the recipe, the data schema and the shared parameters of a run."""
        if prepared.local_schema is not None and prepared.local_schema.is_provisional:
            return False
        schema = (
            prepared.local_schema.common if prepared.local_schema is not None and running.meaning else running.meaning
        )
        matches = (prepared.fingerprint, schema) == (running.fingerprint, running.meaning)
        return matches and prepared.frozen.matches_run(running)

    # Timeout

    @property
    def wait_until(self) -> float | None:
        """The deadline for finding enough peers, or None if there is no limit or a run is already known."""
        return self._config.wait_until if self.running is None else None

    def timeout_message(self, peer_count: int, rejections: Sequence[str], waiting_reason: str) -> str:
        """Return the error message to show when too few peers were found before the timeout.

        Args:
            peer_count: The largest number of peers that were connected at the same time.
            rejections: The reasons that other peers gave for rejecting the connection.
            waiting_reason: Why an extension delays the start, or an empty string.
        """
        if waiting_reason:
            return f"the run did not start within {round(self._config.wait_s, 2):g} s ({waiting_reason})."
        verb = "was" if peer_count == 1 else "were"
        summary = "no peer was found" if not peer_count else f"only {peer_count} of the required peers {verb} found"
        summary += f" within {round(self._config.wait_s, 2):g} s"  # a remaining time can have many digits
        reasons = [*rejections, *self.schema_negotiation.refusals, *self._missing_code_warnings.values()]
        reasons.append(self._unshared_code_warning)
        if self._deferred:
            reasons.append(self._deferred.error)
        reasons = [reason for reason in reasons if reason]
        if reasons:
            return f"{summary}: {'; '.join(reason.removesuffix('.') for reason in reasons)}."
        if self._model_mismatch:
            wait_s = round(self._config.wait_s, 2)
            return f"the run did not start within {wait_s:g} s, after this warning: {self._model_mismatch}"
        advice = (
            "Start a peer on another machine, or pass --peer HOST:PORT."
            " Run p2pfl doctor to diagnose connection problems."
        )
        return f"{summary}. {advice}"
