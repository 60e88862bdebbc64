"""Creates the synchronous or pairwise state machine that runs a peer's training rounds."""

from dataclasses import replace
from typing import TYPE_CHECKING, TypeAlias

from p2pfl.protocol.membership.membership import MembershipLayer
from p2pfl.protocol.messages import MAX_ROUND, RunDescriptor
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import ModelHistory
from p2pfl.protocol.rounds.pairwise.round import PairwiseRounds
from p2pfl.protocol.rounds.progress import PeerProgress
from p2pfl.protocol.rounds.synchronous.kinds import create_synchronous_round
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.rounds.tally import RoundTally
from p2pfl.protocol.rounds.working_members import WorkingMembers
from p2pfl.protocol.starting.introducer import Introducer
from p2pfl.protocol.starting.schema_agreement import run_recipe_id
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.protocol.rounds.secure import SecureSums

RoundMachine: TypeAlias = SynchronousRound | PairwiseRounds


class RoundFactory:
    """A factory that creates a new round state machine each time the peer enters or rejoins a run."""

    def __init__(
        self, config: CoreConfig, layer: MembershipLayer, introducer: Introducer, progress: PeerProgress
    ) -> None:
        self._config = config
        self._layer = layer
        self._table = layer.table
        self._messenger = layer.messenger
        self._disseminator = layer.disseminator
        self._introducer = introducer
        self._progress = progress
        self.history = ModelHistory()
        self.tally: RoundTally | None = None
        self._working = WorkingMembers()
        self._sums: SecureSums | None = None  # retained across rejoins, so that earlier sums stay known

    def create(self, prepared: Prepared, running: RunDescriptor) -> tuple[RoundMachine, RoundContext]:
        """Create the state machine for the training rounds of a run without starting it, and its context."""
        if prepared.rules.secure and self._sums is None:
            self._sums = self._create_secure_sums(prepared, running.start)
        is_pairwise = prepared.rules.exchange == "pairs"
        rounds: RoundMachine

        def reachable(peer: PeerId) -> bool:
            """Return whether the current round should wait for a peer."""
            has_finished = not is_pairwise and self._progress.is_done_before(peer, rounds.round)
            return not has_finished and self._disseminator.should_wait_for(
                peer, MAX_ROUND if is_pairwise else rounds.round, is_first_round=rounds.round == running.start
            )

        def finished_peers() -> frozenset[PeerId]:
            """Return the peers that have finished the run before the current round."""
            return frozenset(
                peer for peer, _ in self._progress.reported_rounds if self._progress.is_done_before(peer, rounds.round)
            )

        frozen = replace(prepared.frozen, digest=running.frozen)  # by the first round, the peer has the run's values
        prepared_for_run = replace(
            prepared,
            vector=None,
            secure_average=None,
            members_changed=running.anew,
            fingerprint=run_recipe_id(running),
            frozen=frozen,
        )
        context = RoundContext(
            me=self._table.me.peer,
            instance=self._config.member.instance,
            prepared=prepared_for_run,
            view=self._table.view,
            send=self._messenger.send,
            reachable=reachable,
            withholds=self._config.withholds_from,
            takes_part=self._table.may_participate,
            on_view_mismatch=self._sync_views,
            unreachable_by_peer=lambda: self._introducer.unreachable_by_peer,
            unlinked_peers=lambda: self._introducer.unlinked_peers,
            placement=running.places,
            unlinked_seats=running.unlinked,
            is_large=lambda: self._table.is_large,
            is_linked=self._layer.overlay.needs_link,
            active_peers=lambda: self._table.other_active_peers,
            history=self.history,
            finished_peers=finished_peers if prepared.rules.is_open_ended else frozenset,
            is_connected=self._messenger.is_connected,
            working=self._working,
            tally=self.tally,
        )
        rounds = PairwiseRounds(context) if is_pairwise else create_synchronous_round(context, self._sums)
        return rounds, context

    def _create_secure_sums(self, prepared: Prepared, first_round: int) -> "SecureSums":
        # Imported here, so that only runs with secure aggregation load its protocol.
        from p2pfl.privacy.aggregation.differencing import HISTORY_ROUNDS
        from p2pfl.protocol.rounds.secure import LiveMasks, SecureSums

        me = self._table.me.peer
        network = self._config.member.network
        rules = prepared.rules
        if self._config.exchange is None:
            raise ValueError("secure aggregation requires a key-agreement key, but CoreConfig.exchange is None")
        masks = LiveMasks(me, self._config.exchange, rules.recover)
        sums = SecureSums(me, network, prepared.layout, masks, recover=rules.recover, min_senders=rules.min_senders)
        if first_round > 0:
            sums.paused_until_round = first_round + HISTORY_ROUNDS
        return sums

    def _sync_views(self, peer: PeerId) -> list[Effect]:
        """Synchronize membership with a neighbor whose member list for the round differs from the local list.

        This peer sends its member table, and requests introductions to the peers that only this neighbor has reported,
        because they may not be directly reachable.
        """
        unconfirmed = self._disseminator.unconfirmed_peers_from(peer)
        return [*self._layer.gossip.sync(peer), *self._introducer.request_introductions(unconfirmed, peer)]
