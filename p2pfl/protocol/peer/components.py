"""Builds the components of a training peer. Each owns its state and depends only on those built before it."""

from dataclasses import replace

import msgspec

from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.membership.detector import FailureDetector
from p2pfl.protocol.membership.ledgers import LedgerTracker
from p2pfl.protocol.membership.membership import MembershipLayer
from p2pfl.protocol.membership.offer_signing import OfferSigner
from p2pfl.protocol.membership.probing import Prober
from p2pfl.protocol.membership.table import is_active
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.lifecycle import Lifecycle
from p2pfl.protocol.peer.needed_links import NeededLinks
from p2pfl.protocol.peer.provenance_exchange import ProvenanceExchange
from p2pfl.protocol.peer.run_starter import RunStarter
from p2pfl.protocol.rounds.frontier import RoundFrontier
from p2pfl.protocol.rounds.progress import PeerProgress
from p2pfl.protocol.starting.connectivity_check import ConnectivityCheck
from p2pfl.protocol.starting.introducer import Introducer
from p2pfl.protocol.starting.lobby import Lobby
from p2pfl.protocol.starting.start_barrier import StartBarrier
from p2pfl.types import PeerId


class PeerComponents(MembershipLayer):
    """The components of a training peer: the membership layer, failure detection, the lobby and the lifecycle."""

    def __init__(self, config: CoreConfig) -> None:
        self.config = config
        self.extensions: list[ProtocolExtension] = []  # added by `PeerCore`
        member, me = config.member, config.member.me.peer
        if config.exchange is not None:
            member = replace(member, me=msgspec.structs.replace(member.me, exchange=config.exchange.public))
        detector = self.detector = FailureDetector(me, config.swim)
        self.offer_signer = OfferSigner(member.identity, member.network, lambda: self.table.me.incarnation)
        self.ledgers = LedgerTracker(member.identity, config.ledgers)
        self.provenance = ProvenanceExchange(config.provenance)
        super().__init__(
            member,
            remove_peer=self.declare_dead,
            fail=lambda error: self.lifecycle.fail(error),
            gossips=True,
            suspects=detector.suspects,
            max_change_round=lambda: self.lifecycle.max_change_round(),
            settings_error=config.settings_error,
            sign_offer=self.offer_signer.sign,
            before_offer=lambda link: (*self.ledgers.pending_updates(link), *self.provenance.pending_updates(link)),
        )
        table = self.table
        links = self.links
        messenger = self.messenger
        self.prober = Prober(self, detector, config.swim)
        self.progress = PeerProgress()
        self.frontier = RoundFrontier(table, messenger, self.notices)
        self.lobby = Lobby(me, member.network, config.lobby, self.extensions)
        self.introducer = Introducer(table, links, messenger)
        self.connectivity_check = ConnectivityCheck(me, self.introducer, messenger)
        self.barrier = StartBarrier(me, self.introducer.is_reachability_known)
        self.lifecycle: Lifecycle = Lifecycle(
            config,
            self,
            self.progress,
            self.frontier,
            self.lobby,
            self.introducer,
            self.barrier,
            self.extensions,
        )
        needed = NeededLinks(table, self.lobby, self.lifecycle)
        self.starter = RunStarter(
            self, self.lifecycle, self.lobby, self.introducer, self.barrier, self.connectivity_check, needed
        )
        self.overlay.neighbors = needed.neighbors
        self.overlay.contacts = lambda: (*needed.contacts(), *self.prober.verdicts.peers_to_check())
        table.observers.append(self._forget_departed)

    def _forget_departed(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        """Discard what a departed peer has published, since there may be no link whose loss would do so."""
        if self.table.is_large and is_active(old) and not is_active(new):
            self.lobby.forget(old.peer)
            self.introducer.forget_published_settings(old.peer)

    def member_record(self, peer: PeerId) -> MemberRecord:
        """Return the member record of a connected peer, from the member table or else from its hello message."""
        return self.table.get(peer) or self.links.latest_hello(peer).me  # type: ignore[union-attr]  # it is connected

    def is_timely(self, round: int) -> bool:
        """Return whether a membership change that is announced now can plausibly take effect in a round."""
        return self.frontier.round < round <= self.lifecycle.max_change_round()

    def declare_dead(self, peer: PeerId, now: float) -> list[Effect]:
        """Announce that a peer is dead, and continue the lobby or the run without it."""
        change_round = self.prober.verdicts.reported_end_round(peer) or self.lifecycle.earliest_change_round()
        effects = self.disseminator.declare_dead(peer, min(change_round, self.lifecycle.max_change_round()))
        return effects + self.starter.update_lobby(now) + self.lifecycle.leave_if_neighbors_done() if effects else []
